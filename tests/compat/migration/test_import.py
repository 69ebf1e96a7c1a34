"""Starts kv on the directories of the real etcd. tests/cluster/etcd_import.rs has the cases that need no running etcd.

KEYS and MEGABYTES set the size of the large directory, and KILLS how often its import is interrupted.
"""

import hashlib
import itertools
import os
import random
import shutil
import signal
import threading
import time
from pathlib import Path

from support import KV, SOURCES, TIMEOUT, Test, post, run, scaled, until

KEYS, MEGABYTES, KILLS = scaled(20_000), scaled(80), scaled(6)


def hashkv(member, revision=0):
    reply = post(member.url, "maintenance/hashkv", timeout=1200, revision=revision)
    return reply["hash"], reply["header"]["revision"], reply["header"]["member_id"], reply["header"]["cluster_id"]


def digest(directory):
    def of(path):
        with open(path, "rb") as file:
            return hashlib.file_digest(file, "sha256").digest()

    return {path.relative_to(directory): of(path) for path in directory.rglob("*") if path.is_file()}


def start(cluster, program, *members):
    for member in members:
        member.start(program, [cluster.initial(), *cluster.flags])


def stop(*members, how=signal.SIGKILL):
    for member in members:
        member.process.send_signal(how)
        member.process.wait()


def let_etcd_in(member):
    """Puts etcd's files back into their first place."""
    if (member.data / "member.etcd").is_dir():
        run("sh", "-c", f"cd {member.data} && rm -r member && mv member.etcd member")


def is_imported(member):
    return (member.data / "kv").exists() or (member.data / "member.etcd").exists()


def serves(member):
    return post(member.url, "kv/range", timeout=2, key=b"ready")


class Writers:
    """Writes new keys to all members until the block ends, and remembers the acknowledged ones."""

    def __init__(self, cluster):
        self.acknowledged, self.numbers, self.done = set(), itertools.count(), threading.Event()
        self.threads = [threading.Thread(target=self.write, args=[it.url]) for it in cluster.members * 2]

    def write(self, url):
        while not self.done.is_set():
            key = f"key/{next(self.numbers)}"
            try:
                post(url, "kv/put", timeout=1, key=key.encode(), value=b"x")
                self.acknowledged.add(key)
            except Exception:
                time.sleep(0.05)

    def more(self):
        count = len(self.acknowledged)
        until(lambda: len(self.acknowledged) >= count + 50)

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.done.set()
        for thread in self.threads:
            thread.join()


class Import(Test):
    def assert_same_on_all(self, cluster, acknowledged):
        for member in cluster.members:
            until(lambda: serves(member))
            self.assertEqual(acknowledged - set(cluster.kv("get", "key/", "--prefix", "--keys-only", at=member).split()), set())
        until(lambda: len({hashkv(member)[:2] for member in cluster.members}) == 1)
        self.assertEqual(cluster.kv("alarm", "list"), "")

    def test_cluster_that_is_killed_under_load_loses_no_write(self):
        def check(version):
            cluster = self.cluster(3)
            # kubeadm sets the second flag.
            cluster.flags = ["--snapshot-count=40", *["--experimental-initial-corrupt-check=true"] * (version < "3.7")]
            cluster.start(version)
            members = cluster.kv("member", "list")
            with Writers(cluster) as writers:
                writers.more()
                for member in cluster.members:
                    self.assertIn("can be imported", run(KV, "adopt", "check", member.data))
                stop(*random.sample(cluster.members, 3))
                cluster.start("kv")
                writers.more()
            self.assert_same_on_all(cluster, writers.acknowledged)
            self.assertEqual(cluster.kv("member", "list"), members)

        self.each(SOURCES, check)

    def test_only_the_program_with_a_majority_serves(self):
        def check(version):
            cluster = self.cluster(3)
            a, b, c = cluster.members
            cluster.start(version)
            with Writers(cluster) as writers:
                for member in (a, b):
                    stop(member, how=signal.SIGTERM)
                    start(cluster, "kv", member)
                    until(lambda: is_imported(member))
                    writers.more()
                self.assertRaises(OSError, serves, c)
                stop(c)
                start(cluster, "kv", c)
                writers.more()
            self.assert_same_on_all(cluster, writers.acknowledged)

        self.each(SOURCES, check)

    def test_promoted_member_votes_and_learner_does_not(self):
        def check(version):
            cluster = self.cluster(3)
            first, promoted, learner = cluster.members
            cluster.members, cluster.flags = [first], ["--snapshot-count=7"]
            cluster.start(version)
            cluster.flags.append("--initial-cluster-state=existing")
            for member in (promoted, learner):
                added = until(lambda: cluster.json("member", "add", member.name, "--learner", f"--peer-urls={member.peer_url}"))
                cluster.members.append(member)
                start(cluster, version, member)
                until(lambda: "unstarted" not in cluster.kv("member", "list"))
                promote = ["member", "promote", f"{added['member']['ID']:x}"]
                if member is promoted:
                    until(lambda: cluster.kv(*promote))
            members = cluster.kv("member", "list")
            stop(*cluster.members)
            start(cluster, "kv", first, promoted)
            until(lambda: serves(first))
            self.assertEqual(cluster.kv("member", "list"), members)
            start(cluster, "kv", learner)
            until(lambda: cluster.kv(*promote))
            self.assert_same_on_all(cluster, set())

        self.each(SOURCES, check)

    def test_member_without_its_directory_joins_the_imported_ones(self):
        cluster = self.cluster(3)
        cluster.start("3.7")
        cluster.kv("put", "key/old", "x")
        stop(*cluster.members)
        shutil.rmtree(cluster.members[2].data)
        cluster.start("kv")
        self.assert_same_on_all(cluster, {"key/old"})

    def test_member_that_got_a_snapshot_from_etcds_leader(self):
        cluster = self.cluster(3)
        cluster.flags = ["--snapshot-count=10", "--snapshot-catchup-entries=5"]
        cluster.start("3.7")
        member = cluster.members[2]
        stop(member, how=signal.SIGTERM)
        snap = member.data / "member/snap"
        old = (snap / "db").read_bytes()
        with Writers(cluster) as writers:
            writers.more()
        start(cluster, "3.7", member)
        until(lambda: serves(member))
        cluster.stop()
        self.assertIn("applied snapshot", member.log.read_text())
        # As after a crash before etcd renames the received database.
        index = max(snap.glob("*.snap")).stem.split("-")[1]
        (snap / "db").rename(snap / f"{index}.snap.db")
        (snap / "db").write_bytes(old)
        cluster.start("kv")
        self.assert_same_on_all(cluster, writers.acknowledged)

    def test_etcd_refuses_to_start_once_kv_has_acknowledged_a_write(self):
        def check(version):
            for has_wal_dir in (False, True):
                cluster = self.cluster()
                member = cluster.members[0]
                cluster.flags = [f"--wal-dir={cluster.top / 'log'}"] * has_wal_dir
                for program in (version, "kv"):
                    cluster.start(program)
                    cluster.kv("put", "key", program)
                    stop(member)
                for cleanup in ("true", f"rm -rf {member.data}/member.etcd {cluster.top}/log/wal.etcd"):
                    run("sh", "-c", cleanup)
                    start(cluster, version, member)
                    self.assertNotEqual(member.process.wait(TIMEOUT), 0)
                cluster.start("kv")
                self.assertEqual(cluster.kv("get", "key"), "key\nkv\n")

        self.each(SOURCES, check)

    def test_member_returns_to_etcd_if_kv_never_had_a_majority(self):
        def check(version):
            cluster = self.cluster(3)
            member = cluster.members[0]
            cluster.start(version)
            cluster.kv("put", "key/old", "x")
            stop(member)
            start(cluster, "kv", member)
            until(lambda: is_imported(member))
            stop(member)
            start(cluster, version, member)
            self.assertEqual(until(lambda: cluster.kv("get", "key/old", at=member)), "key/old\nx\n")

        self.each(SOURCES, check)

    def test_return_to_the_day_of_the_migration_and_a_second_import(self):
        def check(version):
            cluster = self.cluster()
            member = cluster.members[0]
            for program, expected in ((version, ""), ("kv", "key\n0\n"), (version, "key\n0\n"), ("kv", "key\n0\n")):
                let_etcd_in(member)
                cluster.start(program)
                self.assertEqual(cluster.kv("get", "key"), expected)
                cluster.kv("put", "key", "1" if program == "kv" else "0")
                stop(member)

        self.each(SOURCES, check)

    def assert_replayed_alike(self, version, write, how=signal.SIGKILL):
        """Calls `write` on etcd. With SIGKILL, kv gets the database from before that."""
        cluster = self.cluster()
        member = cluster.members[0]
        cluster.start(version)
        cluster.kv("role", "add", "role")
        cluster.stop()
        before = (member.data / "member/snap/db").read_bytes()
        cluster.start(version)
        write(lambda path, **request: post(member.url, path, **request))

        def state():
            return cluster.json("get", "", "--prefix").get("kvs"), cluster.kv("role", "get", "role")

        expected = state()
        stop(member, how=how)
        if how == signal.SIGKILL:
            (member.data / "member/snap/db").write_bytes(before)
        cluster.start("kv")
        self.assertEqual(state(), expected)

    def test_write_that_3_4_rejected_during_an_alarm_stays_rejected(self):
        def write(call):
            call("kv/put", key=b"old")
            call("maintenance/alarm", action="ACTIVATE", alarm="NOSPACE", memberID=1)
            call("kv/deleterange", key=b"old")
            self.assertRaises(OSError, call, "kv/put", key=b"rejected")
            call("maintenance/alarm", action="DEACTIVATE", alarm="NOSPACE", memberID=1)

        self.assert_replayed_alike("3.4", write, signal.SIGTERM)

    def assert_refused_until_etcd_has_run(self, cluster, keys):
        member = cluster.members[0]
        start(cluster, "kv", member)
        self.assertEqual(member.process.wait(TIMEOUT), 1)
        self.assertIn("Start etcd on all members, write any key", member.log.read_text())
        cluster.start("3.4")
        cluster.kv("put", "any", "key")
        expected = cluster.json("get", "", "--prefix")["kvs"]
        self.assertGreaterEqual(len(expected), keys)
        cluster.stop()
        cluster.start("kv")
        self.assertEqual(cluster.json("get", "", "--prefix")["kvs"], expected)

    def test_transaction_that_only_old_releases_permit_is_not_lost(self):
        cluster = self.cluster()
        member, database = cluster.members[0], cluster.members[0].data / "member/snap/db"
        cluster.start("3.4")
        lease = f"--lease={cluster.json('lease', 'grant', 600)['ID']:x}"
        for words in [f"put other x {lease}", "user add u:p", "role add r", "role grant-permission r write own", "user grant-role u r"]:
            cluster.kv(*words.split())
        cluster.enable_auth()
        cluster.stop()
        before = database.read_bytes()
        cluster.start("3.4")
        run(KV, "txn", cluster.endpoints(), "--user=u:p", input=f"\nput own x {lease}\n\n\n")
        stop(member)
        database.write_bytes(before)
        self.assert_refused_until_etcd_has_run(cluster, 3)

    def test_put_that_3_4_rejected_before_the_grant_of_its_lease_stops_the_import(self):
        cluster = self.cluster()
        cluster.start("3.4")
        cluster.kv("put", "rejected", "x", "--lease=7", codes=(1,))
        post(cluster.members[0].url, "lease/grant", ID=7, TTL=600)
        cluster.stop()
        self.assert_refused_until_etcd_has_run(cluster, 1)

    def test_permission_for_an_empty_range_in_the_log_of_3_4_stops_the_import(self):
        cluster = self.cluster()
        member = cluster.members[0]
        cluster.start("3.4")
        cluster.kv("role", "add", "role")
        cluster.stop()
        before = (member.data / "member/snap/db").read_bytes()
        cluster.start("3.4")
        post(member.url, "auth/role/grant", name="role", perm={"key": b"z", "range_end": b"a"})
        stop(member, how=signal.SIGKILL)
        (member.data / "member/snap/db").write_bytes(before)
        self.assert_refused_until_etcd_has_run(cluster, 1)

    def test_requests_that_only_3_4_accepts_are_replayed(self):
        def write(call):
            call("maintenance/alarm", action="ACTIVATE", alarm="NOSPACE", memberID=1)
            call("kv/txn", success=[{"request_txn": {"success": [{"request_put": {"key": b"nested"}}]}}])

        self.assert_replayed_alike("3.4", write)

    def test_transactions_over_the_limits_of_kv_are_replayed(self):
        def write(call):
            for first in range(0, 12_800, 128):
                call("kv/txn", success=[{"request_put": {"key": b"a%d" % key, "value": b"x"}} for key in range(first, first + 128)])
            compare = {"key": b"a", "range_end": b"b", "target": "VALUE", "value": b"x"}
            self.assertTrue(call("kv/txn", compare=[compare] * 8, success=[{"request_put": {"key": b"z"}}])["succeeded"])

        self.assert_replayed_alike("3.6", write)

    def test_large_directory_with_interruptions(self):
        cluster = self.cluster()
        member = cluster.members[0]
        # With the defaults, etcd keeps thousands of these large entries on disk and in memory.
        cluster.flags = [f"--quota-backend-bytes={64 << 30}", "--snapshot-count=100", "--snapshot-catchup-entries=10"]
        cluster.start("3.6")
        size = (MEGABYTES << 20) // KEYS
        step = max(1, min(128, (1 << 20) // (size + 50)))
        for first in range(0, KEYS, step):
            keys = range(first, min(KEYS, first + step))
            puts = [{"request_put": {"key": b"key/%x" % (key * 2654435761 % 2**32), "value": os.urandom(size)}} for key in keys]
            post(member.url, "kv/txn", success=puts)
        revisions = [0, 2, 2 + KEYS // step // 2]
        expected = [hashkv(member, revision) for revision in revisions]
        stop(member)
        before, own = digest(member.data / "member"), member.data / "kv"
        print("\n" + run(KV, "adopt", "check", member.data))

        began = time.monotonic()
        start(cluster, "kv", member)
        while not is_imported(member):
            self.assertIsNone(member.process.poll())
            time.sleep(0.01)
        took = time.monotonic() - began
        until(lambda: serves(member), TIMEOUT + 2 * took)
        ticks = Path(f"/proc/{member.process.pid}/stat").read_text().split()[13:15]
        print(f"{sum(map(int, ticks)) / os.sysconf('SC_CLK_TCK'):.1f} s of CPU time")
        status = dict(line.split(":", 1) for line in Path(f"/proc/{member.process.pid}/status").read_text().splitlines())
        print(f"imported in {took:.1f} s, served after {time.monotonic() - began:.1f} s, peak memory {status['VmHWM'].strip()}")
        print(run("du", "-sh", member.data / "member.etcd/snap", member.data / "member"))
        self.assertEqual([hashkv(member, revision) for revision in revisions], expected)
        self.assertLess(int(status["VmHWM"].split()[0]) << 10, (600 << 20) + 300 * KEYS)

        print(f"SEED={(seed := int(os.environ.get('SEED', random.randrange(2**32))))}")
        delays = random.Random(seed)
        for _ in range(KILLS):
            stop(member)
            let_etcd_in(member)
            shutil.rmtree(own, ignore_errors=True)
            start(cluster, "kv", member)
            time.sleep(delays.uniform(0, took))
            self.assertIsNone(member.process.poll())
        stop(member)
        start(cluster, "kv", member)
        while not is_imported(member):
            self.assertIsNone(member.process.poll())
            time.sleep(0.1)
        until(lambda: serves(member), TIMEOUT + 2 * took)
        self.assertEqual([hashkv(member, revision) for revision in revisions], expected)
        self.assertEqual(digest(member.data / "member.etcd"), before)
