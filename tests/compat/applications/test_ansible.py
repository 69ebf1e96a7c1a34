"""Ansible writes a key in each outage of another member, and reports a change only if the value differs."""

import re
import textwrap
from pathlib import Path

from support import SETTINGS, Cluster, expect, run

cluster = Cluster(prefix="/ansible/")
# The play has the task twice.
tasks = textwrap.indent(SETTINGS["ansible"] * 2, "  ")
Path("play.yml").write_text(f"- hosts: localhost\n  gather_facts: false\n  tasks:\n{tasks}")

for number in cluster.leader_kills([2, 3]):
    output = run("ansible-playbook", "play.yml", f"--extra-vars=release=v{number}")
    expect(re.findall(r"(\w+): \[localhost\]", output), ["changed", "ok"])
    expect(cluster.kv("get", "/ansible/release", "--print-value-only"), f"v{number}")
