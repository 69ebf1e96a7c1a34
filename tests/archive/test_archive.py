"""`kv archive` with real processes. tests/README.md lists the variables. The crate's own tests damage each kind of object."""

import contextlib
import datetime
import os
import random
import re
import shutil
import signal
import threading
import time
import unittest
from pathlib import Path
from urllib.request import Request

from stage import DIRECT, EVERYTHING, OWN, TIMEOUT, Stage, post, scaled, until

SEED = int(os.environ.get("SEED") or random.randrange(1 << 32))
KILLS = scaled(15)
RESTORES = scaled(15)
REAL_ETCD = os.environ.get("REAL_ETCD")
FAST = ["--interval=100ms", "--base-pause=0s"]
LONG_TTL, PROVISIONAL_TTL = 5000, 60


def real_etcd(version):
    return [f"{REAL_ETCD}/{version}/etcd"], [f"{REAL_ETCD}/{version}/etcdutl"]


@contextlib.contextmanager
def staged(needs_minio=False):
    minio = os.environ.get("MINIO")
    assert minio or not needs_minio, "this test needs MinIO: set MINIO to its path"
    print(f"SEED={SEED}", end=" ", flush=True)
    stage = Stage(minio)
    try:
        yield stage
    except BaseException:
        stage.close(keeps_files=True)
        raise
    stage.close()


@contextlib.contextmanager
def load(stage):
    """Puts keys on any member. Yields the list of acknowledged writes, each as its time and its revision."""
    acknowledged, done, choices = [], threading.Event(), random.Random(SEED)

    def write():
        while not done.wait(0.005):
            with contextlib.suppress(Exception):
                url, key = choices.choice(stage.members).url, b"load/%d" % choices.randrange(50)
                response = post(url, "kv/put", timeout=5, key=key, value=choices.randbytes(20))
                acknowledged.append((time.monotonic(), int(response["header"]["revision"])))

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield acknowledged
    finally:
        done.set()
        thread.join()


def put(stage, value, count):
    for number in range(count):
        stage.call("kv/put", key=b"key/%d" % (number % 7), value=value)


def stop(archiver):
    archiver.terminate()
    archiver.wait(TIMEOUT)


def random_step(stage, choices, leases):
    """Changes the cluster. `leases` are those that are not revoked, and do not expire."""
    keys = [b"key/%02d" % number for number in choices.sample(range(30), 4)]
    kind = choices.random()
    if kind < 0.1:
        leases.append(stage.call("lease/grant", TTL=LONG_TTL)["ID"])
    elif kind < 0.15 and leases:
        stage.call("lease/revoke", ID=leases.pop(choices.randrange(len(leases))))
    elif kind < 0.18:
        lease = stage.call("lease/grant", TTL=2)["ID"]
        # The lease may have expired already.
        with contextlib.suppress(OSError):
            stage.call("kv/put", key=keys[0], value=b"expires", lease=lease)
    elif kind < 0.25:
        stage.call("kv/deleterange", key=keys[0], range_end=keys[0][:-1] + b"9")
    else:
        steps = [{"request_put": {"key": key, "value": choices.randbytes(30), "lease": choices.choice([0, *leases])}} for key in keys[1:]]
        steps.insert(choices.randrange(3), {"request_delete_range": {"key": keys[0]}})
        stage.call("kv/txn", success=steps[: choices.randint(1, 4)])


class Archive(unittest.TestCase):
    def check_chain(self, stage, chain, keys_at):
        for revision in {chain["from"]["revision"], chain["to"]["revision"]}:
            file, restored = stage.restore(f"--chain={chain['id']}", f"--to={revision}")
            self.assertEqual((restored, stage.read_snapshot(file, revision)[0]), (revision, keys_at(revision)), chain)

    def check_random_revisions(self, source, target, flags, restores):
        with staged() as stage:
            choices, states, leases = random.Random(SEED), {}, []
            stage.start_cluster(programs=source)
            archiver = stage.start_archiver(*FAST)
            stage.wait_for_archive()
            for step in range(600):
                random_step(stage, choices, leases)
                state = stage.call("kv/range", **EVERYTHING)
                states[int(state["header"]["revision"])] = state.get("kvs", [])
                if step % 200 == 150:
                    stage.wait_for_archive()
                    stage.call("kv/compaction", revision=max(states) - 20)
                if step == 300:
                    # A change of users begins a new chain, with whose base the first one is compared.
                    stage.call("auth/role/add", name="reader")
                    if source != real_etcd("3.4"):
                        until(lambda: any((chain["test"] or {}).get("compared_with") for chain in stage.chains()))
            stage.wait_for_archive()
            stop(archiver)
            self.assertEqual((archiver.returncode, stage.status()["problems"]), (0, []))
            stage.kv("archive", "verify", stage.url)
            for revision in choices.sample(sorted(states), restores):
                file, restored = stage.restore(f"--to={revision}", *flags)
                keys, ttls = stage.read_snapshot(file, revision, target)
                self.assertEqual((restored, keys), (revision, states[revision]))
                for lease, ttl in ttls.items():
                    self.assertIn(ttl, [LONG_TTL] if lease in leases else [LONG_TTL, PROVISIONAL_TTL, 2, 0])

    def test_random_revisions_are_restored_exactly(self):
        self.check_random_revisions(OWN, OWN, [], RESTORES)

    @unittest.skipUnless(REAL_ETCD, "needs the real etcd")
    def test_real_etcd_is_archived_and_starts_on_a_restore(self):
        versions = sorted(path.parent.name for path in Path(REAL_ETCD).glob("*/etcd"))
        for source in [OWN, *map(real_etcd, versions)]:
            with self.subTest(source[0][0]):
                restores = RESTORES if source == real_etcd(versions[-1]) else max(1, RESTORES // 10)
                self.check_random_revisions(source, real_etcd(versions[-1]), ["--format=etcd"] * (source == OWN), restores)

    def test_time_selects_the_revision_before_a_mistake(self):
        with staged() as stage:
            stage.start_cluster()
            stage.start_archiver(*FAST)
            stage.wait_for_archive()
            put(stage, b"good", 10)
            good, before = stage.wait_for_archive(), datetime.datetime.now(datetime.UTC)
            until(lambda: time.time() > before.timestamp() + 0.002)
            stage.call("kv/deleterange", **EVERYTHING)
            stage.wait_for_archive()
            self.assertEqual(stage.restore(f"--to={before.isoformat()}")[1], good)

    def test_each_listed_period_is_restorable_after_kills(self):
        with staged() as stage:
            choices, flags = random.Random(SEED), [*FAST, "--chain-age=5s"]
            stage.env["ETCDCTL_COMMAND_TIMEOUT"] = "10s"
            stage.start_cluster(3, flags=["--heartbeat-interval=50", "--election-timeout=500"])
            archiver = stage.start_archiver(*flags)
            with load(stage) as acknowledged:
                for _ in range(KILLS):
                    wanted = len(acknowledged) + choices.randrange(1, 60)
                    until(lambda: len(acknowledged) >= wanted)
                    victim = choices.choice(["archiver", "leader", "store"] if stage.minio else ["archiver", "leader"])
                    if victim == "archiver":
                        archiver.kill()
                        archiver.wait()
                    elif victim == "leader":
                        until(lambda: [member for member in stage.members if is_leader(member)])[0].kill()
                        stage.start_members()
                    else:
                        stage.store.kill()
                        stage.store.wait()
                        stage.start_store()
                    # The archiver also exits if it starts while the cluster or the store is down.
                    if archiver.poll() is not None:
                        archiver = stage.start_archiver(*flags)
            stop(archiver)
            # Wait until the store answers again.
            stage.status()
            archiver = stage.start_archiver(*FAST)
            put(stage, b"last", 1)
            stage.wait_for_archive()
            stop(archiver)
            status = stage.status()
            self.assertEqual(status["problems"], [])
            self.assertEqual(len({chain["history"] for chain in status["chains"]}), 1)
            for chain in status["chains"]:
                self.check_chain(stage, chain, stage.keys)
            stage.kv("archive", "verify", stage.url)

    def test_loss_of_all_members_loses_at_most_the_interval_and_two_seconds(self):
        with staged() as stage:
            stage.start_cluster(3)
            stage.start_archiver("--interval=1s")
            stage.wait_for_archive()
            with load(stage) as acknowledged:
                until(lambda: acknowledged and acknowledged[-1][0] > acknowledged[0][0] + 5)
                killed = time.monotonic()
                for member in stage.members:
                    member.kill()
            needed = max(revision for moment, revision in acknowledged if moment < killed - 3)
            until(lambda: stage.chains()[-1]["to"]["revision"] >= needed)
            self.assertGreaterEqual(stage.restore()[1], needed)

    def check_histories(self, programs):
        with staged() as stage:
            stage.start_cluster(programs=programs)
            member, early = stage.members[0], stage.top / "early.db"
            put(stage, b"common", 10)
            stage.kv("snapshot", "save", early, stage.endpoints)
            # A restored etcd then has the same IDs before and after the second restore.
            member.kill()
            stage.restore_member(member, early, programs[1])
            stage.start_members()
            archivers = [stage.start_archiver(*FAST) for _ in range(2)]
            until(lambda: len(stage.chains()) == 2)
            put(stage, b"old", 20)
            last = stage.revision()
            until(lambda: [chain["to"]["revision"] for chain in stage.chains()] == [last] * 2)
            old, old_keys = stage.chains(), {revision: stage.keys(revision) for revision in range(last - 20, last + 1)}
            # The archivers see the restored cluster only when it is ahead of the archive.
            for archiver in archivers:
                archiver.send_signal(signal.SIGSTOP)
            member.kill()
            stage.restore_member(member, early, programs[1])
            stage.start_members()
            put(stage, b"new", 30)
            for archiver in archivers:
                archiver.send_signal(signal.SIGCONT)
            until(lambda: len(stage.chains()) == 4)
            for archiver in archivers:
                stop(archiver)
            chains = stage.chains()
            self.assertEqual(len({chain["history"] for chain in chains}), 2)
            for chain in chains:
                self.check_chain(stage, chain, old_keys.get if chain["history"] == old[0]["history"] else stage.keys)
            self.assertRaisesRegex(AssertionError, "does not have that point", stage.restore, f"--to={last + 1}")
            self.assertEqual(stage.restore(f"--to={last}")[1], last)
            # Only the old history has the old values.
            self.assertRaisesRegex(AssertionError, "choose a chain", stage.restore)

    def test_no_chain_mixes_histories(self):
        self.check_histories(OWN)

    @unittest.skipUnless(REAL_ETCD, "needs the real etcd")
    def test_no_chain_mixes_histories_of_real_etcd(self):
        self.check_histories(real_etcd("3.7"))

    @unittest.skipUnless(REAL_ETCD, "needs the real etcd")
    def test_real_etcd_that_is_founded_again_during_a_gap_replaces_no_chain(self):
        with staged() as stage:
            stage.start_cluster(programs=real_etcd("3.7"))
            put(stage, b"old", 5)
            archiver = stage.start_archiver(*FAST)
            stage.wait_for_archive()
            stop(archiver)

            stage.members[0].kill()
            shutil.rmtree(stage.members[0].data)
            stage.start_members()
            put(stage, b"new", 20)
            stage.call("kv/compaction", revision=stage.revision())
            stage.start_archiver(*FAST, "--keep=1ms", "--chain-age=1s")
            until(lambda: "has expired" in stage.log())
            self.assertEqual(stage.chains()[0]["to"]["revision"], 6)
            self.assertEqual(len({chain["history"] for chain in stage.chains()}), 2)

    def test_status_fails_while_the_archiver_follows_a_replaced_cluster(self):
        self.check_return_of_old_data(OWN)

    @unittest.skipUnless(REAL_ETCD, "needs the real etcd")
    def test_status_fails_while_the_archiver_follows_a_replaced_real_etcd(self):
        self.check_return_of_old_data(real_etcd("3.7"))

    @unittest.skipUnless(REAL_ETCD, "needs the real etcd")
    def test_second_archiver_of_a_compacted_real_etcd_raises_no_alarm(self):
        with staged() as stage:
            stage.start_cluster(programs=real_etcd("3.7"))
            put(stage, b"key", 5)
            stage.start_archiver(*FAST)
            stage.wait_for_archive()
            stage.call("kv/compaction", revision=stage.revision())
            stage.start_archiver(*FAST)
            until(lambda: len(stage.chains()) == 2)
            for _ in range(20):
                put(stage, b"more", 1)
                self.assertEqual(stage.status()["problems"], [])

    def test_cluster_that_has_the_last_keys_but_not_the_last_state_needs_a_choice(self):
        def delete_a_key(stage):
            stage.call("kv/deleterange", key=b"deleted")

        def add_a_user(stage):
            stage.call("auth/user/add", name="alice", password="secret")

        def set_a_v2_key(stage):
            DIRECT.open(Request(f"{stage.members[0].url}/v2/keys/old", b"value=1", method="PUT"), timeout=TIMEOUT).close()

        for change in delete_a_key, add_a_user, set_a_v2_key:
            with self.subTest(change.__name__), staged() as stage:
                stage.start_cluster(flags=["--enable-v2"])
                member, saved = stage.members[0], stage.top / "saved.db"
                for key in b"kept", b"deleted":
                    stage.call("kv/put", key=key)
                stage.kv("snapshot", "save", saved, stage.endpoints)
                change(stage)
                stage.start_archiver(*FAST)
                stage.wait_for_archive()

                member.kill()
                stage.restore_member(member, saved, OWN[1])
                stage.start_members()
                until(lambda: sum(bool(chain["test"]) for chain in stage.chains()) == 2)
                until(lambda: stage.chains()[0]["test"]["continued_in"])
                self.assertRaisesRegex(AssertionError, "choose a chain", stage.restore)

    @unittest.skipUnless(REAL_ETCD, "needs the real etcd")
    def test_real_etcd_that_is_restored_while_a_chain_is_due_begins_a_history(self):
        with staged() as stage:
            stage.start_cluster(programs=real_etcd("3.7"))
            member, saved = stage.members[0], stage.top / "saved.db"
            stage.kv("snapshot", "save", saved, stage.endpoints)
            put(stage, b"lost", 5)
            stage.start_archiver("--interval=100ms", "--base-pause=3s", "--chain-age=1s")
            stage.wait_for_archive()
            until(lambda: "the next chain begins in" in stage.log())

            member.kill()
            stage.restore_member(member, saved, stage.programs[1], "--bump-revision=1000", "--mark-compacted")
            stage.start_members()
            stage.wait_for_archive()
            self.assertEqual(len({chain["history"] for chain in stage.chains()}), 2)

    def check_return_of_old_data(self, programs):
        with staged() as stage:
            stage.start_cluster(programs=programs)
            member, saved, aside = stage.members[0], stage.top / "saved.db", stage.top / "aside"
            put(stage, b"old", 5)
            stage.start_archiver(*FAST)
            stage.wait_for_archive()
            stage.kv("snapshot", "save", saved, stage.endpoints)
            put(stage, b"lost", 2)
            stage.wait_for_archive()

            def swap_data():
                member.kill()
                for source, target in [(aside, stage.top / "swapped"), (member.data, aside), (stage.top / "swapped", member.data)]:
                    os.rename(source, target)
                stage.start_members()

            member.kill()
            os.rename(member.data, aside)
            stage.restore_member(member, saved, programs[1])
            stage.start_members()
            until(lambda: len(stage.chains()) == 2)
            put(stage, b"new", 3)
            stage.wait_for_archive()
            swap_data()
            until(lambda: "has replaced it" in "".join(stage.status()["problems"]))
            swap_data()
            until(lambda: not stage.status()["problems"])

    def test_restored_cluster_is_archived_without_a_pause(self):
        with staged() as stage:
            stage.start_cluster()
            member, flags = stage.members[0], ["--interval=100ms", "--base-pause=1h"]

            def restore():
                put(stage, b"key", 3)
                stage.kv("snapshot", "save", stage.top / "saved.db", stage.endpoints)
                member.kill()
                stage.restore_member(member, stage.top / "saved.db", OWN[1])
                stage.start_members()

            archiver = stage.start_archiver(*flags)
            stage.wait_for_archive()
            stop(archiver)
            archiver = stage.start_archiver(*flags)
            until(lambda: "The last snapshot is recent" in stage.log())
            restore()
            until(lambda: len(stage.chains()) == 2)
            stop(archiver)
            restore()
            stage.start_archiver(*flags)
            until(lambda: len(stage.chains()) == 3)

    def test_objects_reveal_data_only_without_a_key(self):
        for is_encrypted in [False, True]:
            with staged() as stage:
                # Random bytes stay readable in a compressed object.
                choices = random.Random(SEED)
                secrets, key_file = [choices.randbytes(2000) for _ in range(4)], stage.top / "key"
                key_file.write_text(choices.randbytes(32).hex())
                flags = [f"--key-file={key_file}"] * is_encrypted
                stage.start_cluster()
                stage.call("kv/put", key=secrets[0], value=secrets[1])
                archiver = stage.start_archiver(*FAST, *flags)
                stage.wait_for_archive()
                stage.call("kv/put", key=secrets[2], value=secrets[3])
                revision = stage.wait_for_archive()
                stop(archiver)
                files = [path for path in stage.objects.rglob("*") if ".minio.sys" not in path.parts and path.is_file()]
                stored = b"".join(path.read_bytes() for path in files)
                self.assertEqual(any(secret[100:132] in stored for secret in secrets), not is_encrypted)
                self.assertEqual(stage.read_snapshot(stage.restore(*flags)[0], revision)[0], stage.keys(revision))
                if is_encrypted:
                    key_file.write_text("0" * 64)
                    self.assertRaisesRegex(AssertionError, "another key", stage.restore, *flags)
                    for wrong in [flags, []]:
                        self.assertEqual(stage.start_archiver(*FAST, *wrong).wait(TIMEOUT), 1)
                    self.assertEqual((stage.log().count("another key"), len(stage.chains())), (2, 1))

    def test_old_key_opens_nothing_after_a_restart_with_a_new_one(self):
        with staged() as stage:
            old, both = stage.top / "old", stage.top / "both"
            old.write_text("1" * 64)
            both.write_text("2" * 64 + "\n" + "1" * 64)
            flags = ["--interval=100ms", "--base-pause=1h"]
            stage.start_cluster()
            put(stage, b"before", 3)
            archiver = stage.start_archiver(*flags, f"--key-file={old}")
            before = stage.wait_for_archive()
            stop(archiver)

            put(stage, b"meanwhile", 3)
            stage.start_archiver(*flags, f"--key-file={both}")
            stage.wait_for_archive()
            put(stage, b"after", 3)
            after = stage.wait_for_archive()
            self.assertEqual([chain["to"]["revision"] for chain in stage.chains()], [before, after])
            self.assertEqual(len({chain["history"] for chain in stage.chains()}), 1)
            self.assertRaisesRegex(AssertionError, "another key", stage.restore, f"--key-file={old}")
            for revision in [before, after]:
                self.assertEqual(stage.restore(f"--key-file={both}", f"--to={revision}")[1], revision)

    def test_compaction_of_unread_revisions_leaves_a_gap(self):
        with staged() as stage:
            stage.start_cluster()
            put(stage, b"before", 5)
            archiver = stage.start_archiver(*FAST)
            last = stage.wait_for_archive()
            archiver.send_signal(signal.SIGSTOP)
            stage.members[0].kill()
            stage.start_members()
            put(stage, b"after", 10)
            stage.call("kv/compaction", revision=last + 5)
            archiver.send_signal(signal.SIGCONT)
            self.assertEqual(stage.wait_for_archive(), stage.restore()[1])
            self.assertIn(f"gap from revision {last} ", stage.kv("archive", "status", stage.url))
            self.assertRaisesRegex(AssertionError, f"--to={last}\n", stage.restore, f"--to={last + 2}")

    def test_chain_survives_an_outage_of_the_store(self):
        with staged(needs_minio=True) as stage:
            stage.start_cluster()
            # The base has several parts.
            for number in range(20):
                stage.call("kv/put", key=b"large/%d" % number, value=os.urandom(1 << 20))
            metrics = f"http://127.0.0.1:{stage.ports.take()}"
            stage.start_archiver(*FAST, f"--listen-metrics-urls={metrics}")
            until(lambda: metric(metrics, "last_verified_timestamp_seconds") > 0)
            stage.store.kill()
            stage.store.wait()
            put(stage, b"buffered", 50)
            until(lambda: metric(metrics, "failures_total") > 0 and metric(metrics, "lag_seconds") > 1)
            stage.start_store()
            revision = stage.wait_for_archive()
            self.assertEqual(len(stage.chains()), 1)
            self.assertEqual(stage.read_snapshot(stage.restore()[0], revision)[0], stage.keys(revision))
            stage.env["AWS_SECRET_ACCESS_KEY"] = "wrong"
            self.assertRaisesRegex(AssertionError, "AWS_ variables", stage.restore)

    def test_old_chains_are_deleted(self):
        with staged() as stage:
            stage.start_cluster()
            stage.start_archiver(*FAST, "--chain-age=2s", "--keep=1s")
            until(lambda: "begins with" in stage.log())
            first = re.search(r"The chain (\S+) begins with", stage.log())[1]
            until(lambda: first not in [chain["id"] for chain in stage.chains()] and stage.chains())

    def test_restarted_archiver_leaves_no_gap_and_waits_before_the_next_base(self):
        with staged() as stage:
            stage.start_cluster()
            for value in [b"first", b"second", b"third"]:
                put(stage, value, 10)
                archiver = stage.start_archiver("--keep=7d")
                last = stage.wait_for_archive()
                archiver.kill()
            stage.start_archiver()
            until(lambda: "The last snapshot is recent" in stage.log())
            self.assertEqual(len(stage.chains()), 1)
            for revision in [last - 15, last]:
                self.assertEqual(stage.read_snapshot(stage.restore(f"--to={revision}")[0], revision)[0], stage.keys(revision))

    def test_archiver_replaces_a_chain_that_the_store_has_lost(self):
        with staged() as stage:
            stage.start_cluster()
            stage.start_archiver(*FAST)
            until(lambda: "passed" in stage.log())
            next(stage.objects.rglob("base")).rename(stage.top / "lost")
            until(lambda: "the store has lost data" in stage.log())
            put(stage, b"after", 5)
            self.assertEqual(stage.wait_for_archive(), stage.restore()[1])

    def test_archiver_needs_the_role_root(self):
        with staged() as stage:
            stage.start_cluster(flags=["--bcrypt-cost=4"])
            for words in ["user add root:secret", "user grant-role root root", "user add guest:secret", "auth enable"]:
                stage.kv(*words.split(), stage.endpoints)
            self.assertEqual(stage.start_archiver("--user=guest:secret").wait(TIMEOUT), 1)
            self.assertIn("permission denied", stage.log())
            stage.start_archiver(*FAST, "--user=root:secret")
            until(stage.chains)
            stage.kv("put", "a", "b", "--user=root:secret", stage.endpoints)
            until(lambda: stage.chains()[0]["to"]["revision"] == 2)


def is_leader(member):
    status = post(member.url, "maintenance/status")
    return status.get("leader") == status["header"]["member_id"]


def metric(url, name):
    with DIRECT.open(f"{url}/metrics", timeout=TIMEOUT) as response:
        return float(re.search(rf"^kv_archive_{name} (\S+)", response.read().decode(), re.MULTILINE)[1])
