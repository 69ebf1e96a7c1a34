#!/usr/bin/env python3
"""Upgrades three members one at a time, and downgrades them again: tests/cluster/upgrade.py PREVIOUS CURRENT

A client writes all the time. In every mix of the two binaries, each member becomes the leader once, and gets all kinds
of commands. It must have all acknowledged writes, the same hash, and the lease and the user from the start. Then each
binary restores a backup of the other. Migrations and lease checkpoints get two mixed clusters of their own.
"""

import http.client
import json
import os
import re
import sys
import tempfile
import threading
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))
from launcher import DIRECT, Member, initial_cluster, log_tail, post, run, until

# The members keep few log entries, so a member that misses this many writes needs a snapshot.
MISSED_WRITES = 100
FLAGS = ["--snapshot-count=20", "--snapshot-catchup-entries=5", "--bcrypt-cost=4", "--enable-v2",
         "--feature-gates=LeaseCheckpoint=true"]

# A leader writes the first checkpoint of a lease after 300 seconds.
CHECKPOINT_TIMEOUT = 400

USER_COMMANDS = """
user add root:secret
user grant-role root root
role add app
role grant-permission app readwrite app/ --prefix
user add bob:secret
user grant-role bob app
auth enable
put app/key value --user=bob:secret
auth disable --user=root:secret
role revoke-permission app app/ --prefix
user revoke-role bob app
role delete app
user delete bob
user delete root
"""


class Server(Member):
    def start(self, binary, members):
        self.binary = binary
        self.spawn([binary, "server"], [initial_cluster(members), *FLAGS])

    def ctl(self, *words):
        if not self.is_running():
            raise RuntimeError(f"{self.name} exited with {self.process.returncode}")
        return run(self.binary, "ctl", f"--endpoints={self.url}", *words)

    def status(self):
        return json.loads(self.ctl("endpoint", "status", "-w", "json"))[0]["Status"]

    def get(self, path):
        with DIRECT.open(self.url + path, timeout=10) as response:
            return response.read().decode()

    def applied_kinds(self):
        return set(re.findall(r'apply_duration_seconds_count\{.*op="(\w+)"', self.get("/metrics")))


class Writer(threading.Thread):
    """Writes new keys through all members in turn, and records those that were acknowledged."""

    def __init__(self, members):
        super().__init__(daemon=True)
        self.members, self.acknowledged, self.done = members, [], threading.Event()

    def run(self):
        number = 0
        while not self.done.wait(0.005):
            number += 1
            url = self.members[number % len(self.members)].url
            try:
                post(url, "kv/put", timeout=2, key=f"load/{number}".encode(), value=f"value-{number}".encode())
            except (OSError, http.client.HTTPException):
                continue
            self.acknowledged.append(number)

    def wait_for_writes(self, count):
        goal = len(self.acknowledged) + count
        until(lambda: len(self.acknowledged) >= goal)


def check_data(member, acknowledged, lease):
    lines = until(lambda: member.ctl("get", "--prefix", "load/")).split()
    stored = dict(zip(lines[::2], lines[1::2]))
    lost = [number for number in acknowledged if stored.get(f"load/{number}") != f"value-{number}"]
    assert not lost, f"{member.name} has lost acknowledged writes: {lost}"
    assert "[session]" in until(lambda: member.ctl("lease", "timetolive", lease, "--keys"))
    assert "alice" in until(lambda: member.ctl("user", "list"))


def transfer_leadership(members, to):
    """Returns true if `to` is the leader. Otherwise, asks the leader for a transfer."""
    status = to.status()
    target = status["header"]["member_id"]
    if status.get("leader") == target:
        return True
    for member in members:
        if member.status()["header"]["member_id"] == status.get("leader"):
            member.ctl("move-leader", f"{target:x}")
    return False


def send_commands(member):
    """Causes each kind of log entry, except for those of `migrate_and_checkpoint`."""
    def call(path, **request):
        return post(member.url, path, **request)

    v2 = os.environ | {"ETCDCTL_API": "2"}
    run(member.binary, "ctl", f"--endpoints={member.url}", "set", "/expiring", "value", "--ttl=1", env=v2)
    call("kv/put", key=b"expiring", lease=call("lease/grant", TTL=3)["ID"])
    call("lease/revoke", ID=call("lease/grant", TTL=60)["ID"])

    call("kv/txn", compare=[{"key": b"txn", "version": 0}], success=[{"request_put": {"key": b"txn"}}])
    deleted = call("kv/deleterange", key=b"txn")
    call("kv/compaction", revision=deleted["header"]["revision"])
    for action in ["ACTIVATE", "DEACTIVATE"]:
        call("maintenance/alarm", action=action, alarm="NOSPACE", memberID=1)

    call("auth/user/changepw", name="alice", password="other")
    for line in USER_COMMANDS.strip().splitlines():
        member.ctl(*line.split())

    learner = until(lambda: call("cluster/member/add", peerURLs=["http://127.0.0.1:1"], isLearner=True))["member"]
    call("cluster/member/update", ID=learner["ID"], peerURLs=["http://127.0.0.1:2"])
    call("cluster/member/remove", ID=learner["ID"])
    until(lambda: call("maintenance/downgrade", action="ENABLE", version="3.6"))
    call("maintenance/downgrade", action="CANCEL")
    until(lambda: not member.ctl("get", "expiring") and "expiring" not in member.get("/v2/keys/"))


def check_cluster(members, writer, lease):
    for member, follower in zip(members, members[1:] + members[:1]):
        until(lambda: transfer_leadership(members, member))
        send_commands(follower)
        writer.wait_for_writes(10)
        check_data(member, list(writer.acknowledged), lease)
    check_equal(members)


def check_equal(members):
    for member in members:
        # The leader compares a hash of all that the entries have stored.
        assert "members have different data" not in member.log.read_text(), f"{member.name} has found a difference"
    revision = members[0].status()["header"]["revision"]
    hashkv = ["endpoint", "hashkv", f"--rev={revision}", "-w", "json"]
    hashes = [json.loads(until(lambda: member.ctl(*hashkv)))[0]["HashKV"]["hash"] for member in members]
    assert len(set(hashes)) == 1, f"the members differ at revision {revision}: {hashes}"


def member_ids(member):
    listed = until(lambda: member.ctl("member", "list", "-w", "json"))
    return sorted(item["ID"] for item in json.loads(listed)["members"])


def snapshots_sent(members):
    return sum(member.log.read_text().count("sent database snapshot") for member in members)


def upgrade_and_downgrade(members, previous, current):
    for member in members:
        member.start(previous, members)
    first = members[0]
    lease = until(lambda: first.ctl("lease", "grant", "3600")).split()[1]
    until(lambda: first.ctl("put", "session", "open", f"--lease={lease}"))
    first.ctl("user", "add", "alice:secret")
    ids = member_ids(first)
    writer = Writer(members)
    writer.start()

    backups = []
    for step, binary, other in [("upgraded", current, previous), ("downgraded", previous, current)]:
        for member in members:
            member.stop()
            snapshots = snapshots_sent(members)
            # The first member gets a snapshot from the other binary. The others continue from their own files.
            writer.wait_for_writes(MISSED_WRITES if member is first else 1)
            member.start(binary, members)
            check_cluster(members, writer, lease)
            if member is first:
                until(lambda: snapshots_sent(members) > snapshots)
            # A member that cannot read its files would get new data and a new ID from the others.
            assert member_ids(member) == ids, f"{member.name} was replaced"
            print(f"{step} {member.name}, {len(writer.acknowledged)} writes are on all members", flush=True)
        backups.append((first.data.with_name(f"{step}.db"), other, list(writer.acknowledged)))
        first.ctl("snapshot", "save", backups[-1][0])
    writer.done.set()
    writer.join()
    for member in members:
        member.stop()

    for backup, binary, acknowledged in backups:
        first.data = backup.with_suffix(".restored")
        identity = [f"--name={first.name}", initial_cluster([first]), f"--initial-advertise-peer-urls={first.peer_url}"]
        run(binary, "utl", "snapshot", "restore", backup, f"--data-dir={first.data}", *identity)
        first.start(binary, [first])
        check_data(first, acknowledged, lease)
        first.stop()
    print("each binary restores the backup of the other")


def migrate_and_checkpoint(members, previous, current):
    """Moves data between two mixed clusters, and back. Each binary leads one of them."""
    clusters = [members[:2], members[2:]]
    for cluster, binaries in zip(clusters, [(previous, current), (current, previous)]):
        for member, binary in zip(cluster, binaries):
            member.start(binary, cluster)
        until(lambda: transfer_leadership(cluster, cluster[0]))

    one, other = (cluster[0] for cluster in clusters)
    for source, target in [(one, other), (other, one)]:
        lease = source.ctl("lease", "grant", "3600").split()[1]
        source.ctl("put", source.name, "value", f"--lease={lease}")
        source.ctl("user", "add", f"{source.name}:secret")
        run(target.binary, "adopt", "follow", f"--from={source.url}", f"--to={target.url}", "--cut-over")

    wanted = {"Follow", "LeaseCheckpoint", "ClusterVersionSet", "ClusterMemberAttrSet"}
    for member in members:
        until(lambda: wanted <= member.applied_kinds(), CHECKPOINT_TIMEOUT)
    for cluster in clusters:
        check_equal(cluster)
    print("mixed clusters apply migrations and lease checkpoints")


def main(previous, current):
    with tempfile.TemporaryDirectory() as directory:
        members = [Server(Path(directory), f"m{number + 1}") for number in range(7)]
        try:
            binaries = os.path.abspath(previous), os.path.abspath(current)
            upgrade_and_downgrade(members[:3], *binaries)
            migrate_and_checkpoint(members[3:], *binaries)
        except Exception:
            for log in sorted(Path(directory).glob("*.log")):
                print(f"== {log.name}", log_tail(log), sep="\n")
            raise
        finally:
            for member in members:
                member.close()


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) >= 3 else sys.exit(__doc__)
