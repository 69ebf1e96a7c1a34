"""The page "Works with", and the cluster that it describes. run.py gives each test its own network and working directory."""

import json
import os
import re
import sys
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path.append(str(ROOT / "tests/harness"))
# The tests import some of these names from here.
from launcher import ISOLATED, THREADS, TIMEOUT, Member, initial_cluster, launch, log_tail, run, until  # noqa: F401

KV, ETCD = os.environ.get("KV"), os.environ.get("ETCD")


def code_block(text):
    return re.search(r"```\w+\n(.*?)```", text, re.DOTALL)[1]


# After the section about managers, each heading of the page is a name and a version.
INTRODUCTION, _, *SECTIONS = (ROOT / "docs/reference/works-with.md").read_text().split("\n## ")
VERSIONS = {section.split()[0].lower(): section.split()[1] for section in SECTIONS}
SETTINGS = {name: code_block(section) for name, section in zip(VERSIONS, SECTIONS)}


def http(url, body=None, headers=None):
    """Sends a GET, or a POST with `body` as JSON. Returns the parsed response, and raises OSError for an error status."""
    request = urllib.request.Request(url, body and json.dumps(body).encode(), headers or {})
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        return json.loads(response.read() or "null")


def expect(actual, expected):
    assert actual == expected, f"expected {expected!r}, but got {actual!r}"


def create_certificates():
    """Writes ca.crt, app.crt and app.key, and returns the flags with which a member requires them."""
    if not ETCD:
        run(KV, "cert", "init", "cluster.key")
        run(KV, *code_block(INTRODUCTION).split()[1:])
        return ["--cluster-key-file=cluster.key"]
    # etcd has no cluster key. Its members share the client's certificate.
    create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split()
    # Python rejects a CA without a key usage.
    run(*create, "-subj", "/O=ca", "-addext", "keyUsage=keyCertSign", "-keyout", "ca.key", "-out", "ca.crt")
    run(*create, "-subj", "/O=app", "-keyout", "app.key", "-out", "app.crt", "-CA", "ca.crt", "-CAkey", "ca.key",
        "-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:10.0.0.1,IP:10.0.0.2,IP:10.0.0.3")
    return ["--cert-file=app.crt", "--key-file=app.key", "--trusted-ca-file=ca.crt", "--client-cert-auth", "--peer-auto-tls"]


class Cluster:
    """Three running members. With a `prefix`, clients must log in, and the user `app` has access only to that prefix."""

    def __init__(self, tls=True, prefix=None):
        # Adding addresses must never change the host's network.
        assert not run("ip", "link", "show", "up"), "this test needs its own network: start it with run.py"
        run("ip", "link", "set", "lo", "up")
        scheme = "https" if tls else "http"
        self.members = [Member(Path.cwd(), f"member{number}") for number in (1, 2, 3)]
        for number, member in enumerate(self.members, 1):
            host = f"10.0.0.{number}"
            run("ip", "address", "add", host, "dev", "lo")
            member.url, member.peer_url = f"{scheme}://{host}:2379", f"{scheme}://{host}:2380"
        self.server_flags = [initial_cluster(self.members), "--bcrypt-cost=4"]
        self.client_flags = [f"--command-timeout={TIMEOUT}s"]
        if tls:
            self.server_flags += create_certificates()
            self.client_flags += ["--cacert=ca.crt", "--cert=app.crt", "--key=app.key"]
        self.start(*self.members)
        if prefix:
            self.enable_auth(prefix)

    def start(self, *members):
        for member in members:
            member.spawn([ETCD] if ETCD else [KV, "server"], self.server_flags, env=os.environ | THREADS)
        for member in members:
            member.wait_until(self.leader)

    def enable_auth(self, prefix):
        self.kv("role", "add", "app")
        self.kv("role", "grant-permission", "app", "readwrite", prefix, "--prefix")
        for user in ["app", "root"]:
            self.kv("user", "add", f"{user}:secret")
            self.kv("user", "grant-role", user, user)
        self.kv("auth", "enable")
        self.client_flags.append("--user=root:secret")

    def running(self):
        return [member for member in self.members if member.is_running()]

    def kv(self, *words):
        """Runs a client command as root, and returns its output."""
        endpoints = ",".join(member.url for member in self.running())
        return run(KV, *words, f"--endpoints={endpoints}", *self.client_flags).strip()

    def records(self, prefix):
        """Returns the keys under a prefix, with their revisions and leases."""
        return json.loads(self.kv("get", prefix, "--prefix", "-wjson")).get("kvs", [])

    def statuses(self):
        found = {row["Endpoint"]: row["Status"] for row in json.loads(self.kv("endpoint", "status", "-wjson"))}
        return {member: found[member.url] for member in self.running()}

    def leader(self):
        """Returns the running member that all running members follow, or None."""
        statuses = self.statuses()
        leaders = {status.get("leader") for status in statuses.values()}
        return next((member for member, status in statuses.items() if leaders == {status["header"]["member_id"]}), None)

    def leader_kills(self, numbers=(1, 2, 3)):
        """Makes each of these members the leader, and kills it. Yields its number after the election, and then restarts it.

        With all three, an application loses its connection, whichever member it uses.
        """
        for number in numbers:
            member = self.members[number - 1]
            if until(self.leader) is not member:
                self.kv("move-leader", f"{self.statuses()[member]['header']['member_id']:x}")
                until(lambda: self.leader() is member)
            member.kill()
            until(self.leader)
            yield number
            self.start(member)
            expect(len(self.running()), 3)

    def outlive_leases(self, ttl):
        """Waits until a new lease expires. An older lease with this TTL in seconds has then been renewed, or has expired too."""
        lease = self.kv("lease", "grant", ttl + 2).split()[1]
        until(lambda: "expired" in self.kv("lease", "timetolive", lease))
