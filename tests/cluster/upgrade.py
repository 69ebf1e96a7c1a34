#!/usr/bin/env python3
"""Upgrades three members one at a time, and downgrades them again: tests/cluster/upgrade.py PREVIOUS CURRENT [ENGINE…]

A client writes all the time. In every mix of the two binaries, each member becomes the leader once, and must have all
acknowledged writes, the same hash, and the lease and the user from the start. Finally, each binary restores a backup
of the other.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

# The members keep few log entries, so a member that misses this many writes needs a snapshot.
MISSED_WRITES = 100
FLAGS = ["--snapshot-count=20", "--snapshot-catchup-entries=5"]


def wait_for(what, condition):
    """Returns the first true result of `condition`. A failed command counts as false."""
    deadline, last = time.monotonic() + 120, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except subprocess.CalledProcessError as error:
            last = error.stderr
        time.sleep(0.05)
    raise AssertionError(f"timeout while waiting for {what}\n{last}")


def run(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


class Member:
    def __init__(self, name, directory, ports):
        self.name, self.data, self.log = name, directory / name, directory / f"{name}.log"
        self.client, self.peer = (f"http://127.0.0.1:{port}" for port in ports)
        self.binary = self.process = None

    def identity(self, members):
        cluster = ",".join(f"{member.name}={member.peer}" for member in members)
        return [f"--name={self.name}", f"--data-dir={self.data}", f"--initial-cluster={cluster}",
                f"--initial-advertise-peer-urls={self.peer}"]

    def start(self, binary, members, engine):
        urls = [f"--listen-client-urls={self.client}", f"--advertise-client-urls={self.client}", f"--listen-peer-urls={self.peer}"]
        command = [binary, "server", *self.identity(members), *urls, *FLAGS, f"--storage-engine={engine}"]
        with self.log.open("a") as log:
            self.binary, self.process = binary, subprocess.Popen(command, stderr=log)

    def stop(self):
        self.process.terminate()
        self.process.wait(120)

    def ctl(self, *words):
        assert self.process.poll() is None, f"{self.name} exited with {self.process.returncode}"
        return run(self.binary, "ctl", f"--endpoints={self.client}", *words)

    def status(self):
        return json.loads(self.ctl("endpoint", "status", "-w", "json"))[0]["Status"]


class Writer(threading.Thread):
    """Writes new keys through all members in turn, and records those that were acknowledged."""

    def __init__(self, members):
        super().__init__(daemon=True)
        self.members, self.acknowledged, self.done = members, [], threading.Event()

    def run(self):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        number = 0
        while not self.done.wait(0.005):
            number += 1
            url = f"{self.members[number % len(self.members)].client}/v1/kv/load/{number}"
            try:
                opener.open(urllib.request.Request(url, f"value-{number}".encode(), method="PUT"), timeout=2).close()
            except OSError:
                continue
            self.acknowledged.append(number)

    def wait_for_writes(self, count):
        goal = len(self.acknowledged) + count
        wait_for(f"{count} writes", lambda: len(self.acknowledged) >= goal)


def check_data(member, acknowledged, lease):
    lines = wait_for(f"a read on {member.name}", lambda: member.ctl("get", "--prefix", "load/")).split()
    stored = dict(zip(lines[::2], lines[1::2]))
    lost = [number for number in acknowledged if stored.get(f"load/{number}") != f"value-{number}"]
    assert not lost, f"{member.name} has lost acknowledged writes: {lost}"
    assert "[session]" in wait_for("the lease", lambda: member.ctl("lease", "timetolive", lease, "--keys"))
    assert "alice" in wait_for("the users", lambda: member.ctl("user", "list"))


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
        wait_for(f"{member.name} to lead", lambda: transfer_leadership(members, member))
        writer.wait_for_writes(10)
        check_data(member, list(writer.acknowledged), lease)
    revision = members[0].status()["header"]["revision"]
    hashkv = ["endpoint", "hashkv", f"--rev={revision}", "-w", "json"]
    hashes = [json.loads(wait_for("a hash", lambda: member.ctl(*hashkv)))[0]["HashKV"]["hash"] for member in members]
    assert len(set(hashes)) == 1, f"the members differ at revision {revision}: {hashes}"


def member_ids(member):
    listed = wait_for("the members", lambda: member.ctl("member", "list", "-w", "json"))
    return sorted(item["ID"] for item in json.loads(listed)["members"])


def snapshots_sent(members):
    return sum(member.log.read_text().count("sent database snapshot") for member in members)


def upgrade_and_downgrade(members, previous, current, engine):
    for member in members:
        member.start(previous, members, engine)
    first = members[0]
    lease = wait_for("a leader", lambda: first.ctl("lease", "grant", "3600")).split()[1]
    wait_for("a put", lambda: first.ctl("put", "session", "open", f"--lease={lease}"))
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
            member.start(binary, members, engine)
            check_cluster(members, writer, lease)
            if member is first:
                wait_for("a snapshot transfer", lambda: snapshots_sent(members) > snapshots)
            # A member that cannot read its files would get new data and a new ID from the others.
            assert member_ids(member) == ids, f"{member.name} was replaced"
            print(f"{engine}: {step} {member.name}, {len(writer.acknowledged)} writes are on all members", flush=True)
        backups.append((first.data.with_name(f"{step}.db"), other, list(writer.acknowledged)))
        first.ctl("snapshot", "save", backups[-1][0])
    writer.done.set()
    writer.join()
    for member in members:
        member.stop()

    for backup, binary, acknowledged in backups:
        first.data = backup.with_suffix(".restored")
        run(binary, "utl", "snapshot", "restore", backup, *first.identity([first]), f"--storage-engine={engine}")
        first.start(binary, [first], engine)
        check_data(first, acknowledged, lease)
        first.stop()
    print(f"{engine}: each binary restores the backup of the other")


def main(previous, current, *engines):
    for name in [name for name in os.environ if name.startswith("ETCD")]:
        del os.environ[name]
    for engine in engines or ["sled", "redb"]:
        sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(6)]
        ports = [held.getsockname()[1] for held in sockets]
        for held in sockets:
            held.close()
        with tempfile.TemporaryDirectory() as directory:
            members = [Member(f"m{number + 1}", Path(directory), ports[number::3]) for number in range(3)]
            try:
                upgrade_and_downgrade(members, os.path.abspath(previous), os.path.abspath(current), engine)
            except Exception:
                for log in sorted(Path(directory).glob("*.log")):
                    print(f"== {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
                raise
            finally:
                for member in members:
                    if member.process:
                        member.process.kill()
                        member.process.wait()


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) >= 3 else sys.exit(__doc__)
