"""The real etcd serves what kv exports, also after kv has imported it from etcd."""

import json
import signal

from support import KV, REAL, SOURCES, TARGETS, Test, free_port, launch, post, run, scaled, until

KEYS = scaled(20_000)
PUTS_PER_TXN = 125


def fill(cluster):
    """Writes one of everything that must survive, and enables authentication."""
    url = cluster.members[0].url
    put = lambda key, value, **more: post(url, "kv/put", key=key, value=value, **more)
    delete = lambda key: post(url, "kv/deleterange", key=key)["header"]["revision"]
    # With the default number of keys, the tree has three levels.
    for first in range(0, KEYS, PUTS_PER_TXN):
        numbers = range(first, min(KEYS, first + PUTS_PER_TXN))
        puts = [{"request_put": {"key": b"bulk/%09d" % it, "value": b"v" * (it % 400)}} for it in numbers]
        post(url, "kv/txn", success=puts)
    for key in [b"again", b"counter", b"counter", b"counter", b"gone"]:
        put(key, b"old")
    delete(b"again")
    put(b"again", b"first")
    put(b"again", b"second")
    post(url, "kv/compaction", revision=delete(b"gone"), physical=True)
    put(b"large", bytes(range(256)) * 4000)
    put(b"\x00\xff", b"")
    for lease in [7, -7, 2**63 - 1]:
        post(url, "lease/grant", ID=str(lease), TTL=9000)
        put(b"leased/%d" % lease, b"x", lease=str(lease))
    both = [{"request_put": {"key": b"app/a", "value": b"1"}}, {"request_delete_range": {"key": b"bulk/000000001"}}]
    post(url, "kv/txn", success=both)
    for command in [
        "user add alice:wonder",
        "user add robot --no-password",
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "role grant-permission app read again",
        "user grant-role alice app",
    ]:
        cluster.kv(*command.split())
    cluster.enable_auth()


def data(cluster, at=None):
    """Returns what a snapshot preserves."""
    call = lambda *words: {name: it for name, it in cluster.json(*words, at=at).items() if name != "header"}
    hash_at = lambda revision: cluster.json("endpoint", "hashkv", f"--rev={revision}", at=at)[0]["HashKV"]
    revision = cluster.json("get", "x", at=at)["header"]["revision"]
    compacted = hash_at(0)["compact_revision"]
    leases = sorted(it["id"] for it in call("lease", "list")["leases"])
    lease = lambda id: call("lease", "timetolive", "--keys", "--", f"{id:x}")
    return {
        "revision": revision,
        "compacted": compacted,
        # At the compacted revision itself, a server answers with a hash that it remembers until it restarts.
        "hashes": {it: hash_at(it)["hash"] for it in range(compacted + 1, revision + 1)},
        "oldest": cluster.json("get", "again", f"--rev={compacted}", at=at)["kvs"],
        "leases": {id: (it["granted-ttl"], it["keys"]) for id in leases for it in [lease(id)]},
        "users": {name: call("user", "get", name) for name in call("user", "list")["users"]},
        "roles": {name: call("role", "get", name) for name in ["app"]},
    }


def identity(cluster):
    """Returns what only a data directory preserves."""
    listed = cluster.json("member", "list")
    return listed["header"]["cluster_id"], sorted(listed["members"], key=lambda it: it["ID"]), cluster.kv("alarm", "list")


class Export(Test):
    def check_usable(self, cluster, version):
        """etcd continues the versions, checks passwords and permissions, and can rewrite the whole tree."""
        for key, versions in [("again", 3), ("counter", 4), ("gone", 1)]:
            cluster.kv("put", key, "new")
            self.assertEqual(cluster.json("get", key)["kvs"][0]["version"], versions, key)
        as_alice = lambda *words, code: run(KV, *words, cluster.endpoints(), "--user=alice:wonder", codes=[code])
        as_alice("put", "app/b", "2", code=0)
        as_alice("put", "again", "2", code=1)
        cluster.kv("lease", "revoke", "7")
        self.assertEqual(cluster.kv("get", "leased/7"), "")
        revision = cluster.json("del", "bulk/", "--prefix")["header"]["revision"]
        cluster.kv("compaction", "--physical", revision)
        member = next(it for it in cluster.json("member", "list")["members"] if it.get("name") == "a")
        cluster.kv("member", "update", f"{member['ID']:x}", f"--peer-urls={member['peerURLs'][0]}")
        cluster.stop()
        cluster.start(version)
        self.assertEqual(cluster.json("get", "again")["header"]["revision"], revision)
        cluster.stop()
        # This runs bbolt's own check of all pages.
        run(REAL / version / "etcdutl", "snapshot", "status", cluster.members[0].data / "member/snap/db")

    def restore(self, cluster, version, snapshot, program=None):
        member = cluster.members[0]
        member.data = cluster.top / f"restored-{version}-{snapshot.name}-{program}"
        flags = [f"--name={member.name}", f"--initial-advertise-peer-urls={member.peer_url}", cluster.initial()]
        run(REAL / version / "etcdutl", "snapshot", "restore", snapshot, f"--data-dir={member.data}", *flags)
        cluster.start(program or version)

    def test_each_etcd_restores_the_same_snapshot(self):
        cluster = self.cluster()
        cluster.start("kv")
        fill(cluster)
        before, snapshot = data(cluster), cluster.top / "saved.db"
        cluster.kv("snapshot", "save", "--format=etcd", snapshot)
        for version in TARGETS:
            with self.subTest(version):
                cluster.stop(signal.SIGKILL)
                status = json.loads(run(REAL / version / "etcdutl", "snapshot", "status", snapshot, "-w=json"))
                self.assertEqual(status["revision"], before["revision"])
                self.restore(cluster, version, snapshot)
                self.assertEqual(data(cluster), before)
                self.check_usable(cluster, version)

    def test_real_etcd_tools_save_check_and_restore_a_snapshot_of_kv(self):
        cluster, address = self.cluster(), f"127.0.0.1:{free_port()}"
        cluster.start("kv")
        fill(cluster)
        before = data(cluster)
        proxy = launch([KV, "proxy", cluster.endpoints(), f"--listen-addr={address}"], cluster.top / "proxy.log")
        self.addCleanup(proxy.wait)
        self.addCleanup(proxy.kill)
        until(lambda: run(KV, "get", "again", f"--endpoints={address}", *cluster.client))
        routes = {"member": cluster.members[0].url, "proxy": address}
        files = {(version, route): cluster.top / f"{version}-{route}.db" for version in TARGETS for route in routes}
        for (version, route), file in files.items():
            flags = [f"--endpoints={routes[route]}", "--dial-timeout=60s", *cluster.client]
            run(REAL / version / "etcdctl", "snapshot", "save", file, *flags)
        for (version, route), file in files.items():
            with self.subTest(version=version, route=route):
                status = json.loads(run(REAL / version / "etcdutl", "snapshot", "status", file, "-w=json"))
                self.assertEqual(status["revision"], before["revision"])
                # kv starts on the directory that the real etcdutl wrote.
                for program in [version, "kv"]:
                    cluster.stop(signal.SIGKILL)
                    self.restore(cluster, version, file, program)
                    self.assertEqual(data(cluster), before, program)

    def test_a_snapshot_of_etcd_is_saved_unchanged(self):
        cluster, snapshot = self.cluster(), "saved.db"
        cluster.start("3.6")
        cluster.kv("put", "a", "1")
        cluster.kv("snapshot", "save", "--format=etcd", cluster.top / snapshot)
        status = run(REAL / "3.6/etcdutl", "snapshot", "status", cluster.top / snapshot, "-w=json")
        self.assertEqual(json.loads(status)["version"], "3.6.0")

    def test_each_etcd_starts_on_the_export_of_a_killed_member(self):
        cluster = self.cluster()
        cluster.start("kv")
        fill(cluster)
        add_learner = lambda: cluster.json("member", "add", "x", "--learner", f"--peer-urls=http://127.0.0.1:{free_port()}")
        cluster.kv("member", "remove", f"{add_learner()['member']['ID']:x}")
        before, source = (data(cluster), identity(cluster)), cluster.members[0].data
        for version in TARGETS:
            with self.subTest(version):
                cluster.stop(signal.SIGKILL)
                cluster.members[0].data = source
                cluster.export(cluster.top / version)
                cluster.start(version)
                self.assertEqual((data(cluster), identity(cluster)), before)
                self.check_usable(cluster, version)

    def test_learners_and_alarms_are_exported(self):
        def check(version):
            cluster = self.cluster()
            cluster.start("kv")
            member = cluster.members[0]
            cluster.kv("member", "add", "x", "--learner", f"--peer-urls=http://127.0.0.1:{free_port()}")
            post(member.url, "maintenance/alarm", action="ACTIVATE", memberID="7", alarm="NOSPACE")
            before = identity(cluster)
            cluster.stop()
            cluster.export(cluster.top / "out")
            cluster.start(version)
            self.assertEqual(identity(cluster), before)
            cluster.kv("put", "a", "1", codes=[1])

        self.each(TARGETS, check)

    def test_three_members_go_from_etcd_to_kv_and_back(self):
        def check(version):
            cluster = self.cluster(3)
            cluster.start(version)
            fill(cluster)
            before, members = data(cluster), identity(cluster)
            cluster.stop(signal.SIGKILL)
            cluster.start("kv")
            self.assertEqual((data(cluster), identity(cluster)), (before, members))
            # The first member misses a write, so another member must be exported.
            cluster.members[0].process.kill()
            until(lambda: cluster.kv("put", "app/kv", "written by kv", at=cluster.members[1]))
            before = data(cluster, cluster.members[1])
            cluster.stop(signal.SIGKILL)
            cluster.export(cluster.top / "back")
            back = max(version, TARGETS[0])
            cluster.start(back)
            self.assertEqual(identity(cluster), members)
            for member in cluster.members:
                self.assertEqual(data(cluster, member), before)
            self.check_usable(cluster, back)

        self.each(SOURCES, check)
