"""Salt writes keys through the JSON gateway in each outage of another member. It then lists and deletes them."""

import json
from pathlib import Path

from support import SETTINGS, Cluster, expect, run


def call(*words):
    return json.loads(run("salt-call", "--local", f"--config-dir={Path.cwd()}", "--out=json", *words))["local"]


cluster = Cluster()
Path("minion").write_text(SETTINGS["salt"] + f"id: test\nroot_dir: {Path.cwd()}\nenable_fqdns_grains: false\n")

for number in cluster.leader_kills([2, 3]):
    expect(call("etcd.set", f"/salt/key{number}", f"v{number}", "ttl=3600"), f"v{number}")

expect(call("etcd.tree", "/salt"), {"key2": "v2", "key3": "v3"})
expect(call("etcd.rm", "/salt", "recurse=True"), True)
expect(cluster.records("/salt"), [])
