#!/usr/bin/env python3
"""Upgrades three members one at a time, and downgrades them again: tests/cluster/upgrade.py PREVIOUS CURRENT

A client writes all the time. In every mix of the two binaries, each member becomes the leader once, and must have all
acknowledged writes, the same hash, and the lease and the user from the start. Finally, each binary restores a backup
of the other.
"""

import http.client
import json
import os
import sys
import tempfile
import threading
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))
from launcher import Member, initial_cluster, log_tail, post, run, until

# The members keep few log entries, so a member that misses this many writes needs a snapshot.
MISSED_WRITES = 100
FLAGS = ["--snapshot-count=20", "--snapshot-catchup-entries=5"]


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


def check_cluster(members, writer, lease):
    for member in members:
        until(lambda: transfer_leadership(members, member))
        writer.wait_for_writes(10)
        check_data(member, list(writer.acknowledged), lease)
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


def main(previous, current):
    for name in [name for name in os.environ if name.startswith("ETCD")]:
        del os.environ[name]
    with tempfile.TemporaryDirectory() as directory:
        members = [Server(Path(directory), f"m{number + 1}") for number in range(3)]
        try:
            upgrade_and_downgrade(members, os.path.abspath(previous), os.path.abspath(current))
        except Exception:
            for log in sorted(Path(directory).glob("*.log")):
                print(f"== {log.name}", log_tail(log), sep="\n")
            raise
        finally:
            for member in members:
                member.close()


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) >= 3 else sys.exit(__doc__)
