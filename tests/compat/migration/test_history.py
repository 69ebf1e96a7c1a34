"""`kv history`, `log`, `blame` and `undo` work with the real etcd, without authors and times."""

import base64
import json

from support import SOURCES, Test, post


def records(cluster, command, *words):
    return [json.loads(line) for line in cluster.kv(command, "-w=json", *words).splitlines()]


def put(cluster, key, value):
    return int(post(cluster.members[0].url, "kv/put", key=key, value=value)["header"]["revision"])


def contents(cluster, revision=0):
    return [(it["key"], it.get("value")) for it in cluster.json("get", "--prefix", "app/", f"--rev={revision}")["kvs"]]


class History(Test):
    def test_changes_are_listed_and_undone_with_each_etcd(self):
        def check(version):
            cluster = self.cluster()
            cluster.flags.append("--unsafe-no-fsync")
            cluster.start(version)
            for step in [self.versions, self.bulk_undo, self.leases, self.compaction, self.permissions]:
                with self.subTest(step.__name__):
                    step(cluster, version)

        self.each([*SOURCES, "kv"], check)

    def versions(self, cluster, version):
        put(cluster, b"key", b"1")
        put(cluster, b"key", b"2")
        cluster.kv("del", "key")
        # More revisions than etcd sends in one watch response, and none of them changes the key.
        for number in range(2100):
            put(cluster, b"other/%d" % (number % 7), b"")
        found = records(cluster, "history", "key")
        self.assertEqual([(it["revision"], it["type"]) for it in found], [(4, "delete"), (3, "update"), (2, "create")])
        self.assertEqual({it["origin"] is None for it in found}, {version != "kv"})
        self.assertEqual([it["revision"] for it in records(cluster, "log", "--limit=0")], list(range(2104, 1, -1)))
        self.assertEqual([it["revision"] for it in records(cluster, "log", "--type=delete")], [4])
        self.assertEqual(len(records(cluster, "blame", "other/")), 7)
        self.assertIn("create key (it existed then)\n  + 2\n", cluster.kv("undo", "key", "--yes"))
        if version != "kv":
            for words in [("get", "key", "--at=1s"), ("undo", "key", "--to=1s", "--yes"), ("log", "--author=root")]:
                self.assertEqual(cluster.kv(*words, codes=[1]), "")

    def bulk_undo(self, cluster, version):
        for number in range(300):
            before = put(cluster, b"app/\x00\x1b\xff%03d" % number, b"\xff" * (1_000_000 if number % 100 < 2 else 10))
        cluster.kv("del", "--prefix", "app/")
        put(cluster, b"app/\x00\x1b\xff150", b"later")
        put(cluster, b"app/new", b"later")
        done = cluster.json("undo", f"--revision={before + 1}", "--yes")
        self.assertEqual((len(done["changes"]), len(done["skipped"])), (299, 1))
        self.assertEqual([value for _, value in contents(cluster)].count(base64.b64encode(b"later").decode()), 2)
        done = cluster.json("undo", "--prefix", "app/", f"--to={before}", "--yes")
        self.assertEqual([it["type"] for it in done["changes"]], ["update", "delete"])
        self.assertEqual(contents(cluster), contents(cluster, before))
        cluster.kv("del", "--prefix", "app/")
        cluster.kv("undo", "--prefix", "app/", f"--to={before}", "--yes")
        self.assertEqual(contents(cluster), contents(cluster, before))

    def leases(self, cluster, version):
        cluster.kv("put", "lock", "me", "--ttl=1h")
        cluster.kv("del", "lock")
        cluster.kv("undo", "lock", "--yes")
        cluster.kv("lease", "revoke", "lock")
        self.assertIn("skip lock (its lease has ended)", cluster.kv("undo", "lock", "--yes", codes=[1]))
        cluster.kv("undo", "lock", "--yes", "--without-lease")
        self.assertEqual(cluster.kv("get", "lock"), "lock\nme\n")

    def compaction(self, cluster, version):
        cluster.kv("compaction", oldest := put(cluster, b"key", b"3"))
        put(cluster, b"key", b"4")
        self.assertEqual([it["revision"] for it in records(cluster, "history", "key")], [oldest + 1, oldest])
        self.assertEqual([it["revision"] for it in records(cluster, "log")], [oldest + 1])
        cluster.kv("undo", "key", f"--to={oldest - 1}", "--yes", codes=[1])

    def permissions(self, cluster, version):
        cluster.kv("user", "add", "alice:pass")
        cluster.kv("role", "add", "mine")
        cluster.kv("role", "grant-permission", "mine", "readwrite", "--prefix", "mine/")
        cluster.kv("user", "grant-role", "alice", "mine")
        before = put(cluster, b"mine/a", b"1")
        cluster.kv("del", "mine/a")
        cluster.enable_auth()
        cluster.client = ["--user=alice:pass"]
        cluster.kv("undo", "--prefix", "mine/", f"--to={before}", "--yes")
        self.assertEqual(cluster.kv("get", "mine/a"), "mine/a\n1\n")
        # Before 3.4.31, the log needs permission for all keys. It is never incomplete.
        log = cluster.kv("log", "mine/", "-w=json", codes=[0, 1] if version == "3.4" else [0])
        self.assertIn(len(log.splitlines()), [0, 3] if version == "3.4" else [3])
        cluster.client = []
