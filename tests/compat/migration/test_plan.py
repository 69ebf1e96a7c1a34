"""Follows docs/guides/cluster-from-etcd.md on three members of the real etcd, while clients write."""

import itertools
import shlex
import subprocess
import threading
import time

from support import KV, SOURCES, Test, post, run, scaled, secure_cluster, until

KEYS = scaled(20_000)


class Writer(threading.Thread):
    """Writes new keys through one member, and records the revision and the time of each acknowledged write."""

    def __init__(self, member):
        super().__init__(daemon=True)
        self.member, self.revisions, self.times, self.stopping = member, {}, [], False

    def run(self):
        for number in itertools.takewhile(lambda _: not self.stopping, itertools.count()):
            key = f"written/{self.member.name}/{number}"
            try:
                reply = post(self.member.url, "kv/put", timeout=1, key=key.encode(), value=b"x")
                self.revisions[key] = int(reply["header"]["revision"])
                self.times.append(time.monotonic())
            except Exception:
                # The outcome is unknown, so the key may exist or not.
                pass
            time.sleep(0.02)


class Plan(Test):
    def switch(self, writers, title, change):
        """Calls `change` between two periods of writes, and prints the longest time without an acknowledged write."""

        def more_writes():
            counts = [len(it.times) for it in writers]
            until(lambda: all(len(it.times) > count + 10 for it, count in zip(writers, counts)))

        more_writes()
        start = time.monotonic()
        change()
        more_writes()
        times = [start, *sorted(at for it in writers for at in it.times if at > start)]
        print(f"\n{title}: no write for {max(b - a for a, b in zip(times, times[1:])):.1f} s", end=" ", flush=True)

    def test_no_acknowledged_write_is_lost_there_and_back(self):
        def check(version):
            cluster = self.cluster(3)
            cluster.start(version)
            for first in range(0, KEYS, 125):
                puts = [{"request_put": {"key": b"bulk/%09d" % it, "value": b"v" * 1000}} for it in range(first, first + 125)]
                post(cluster.members[0].url, "kv/txn", success=puts)
            writers = [Writer(member) for member in cluster.members]
            for writer in writers:
                writer.start()
                self.addCleanup(setattr, writer, "stopping", True)

            plan = cluster.kv("adopt", "plan").splitlines()
            checks = dict(line.strip().split(":  ") for line in plan if ":  kv adopt check " in line)
            cluster.kv("snapshot", "save", cluster.top / "before-kv.db")
            for member in cluster.members:
                run(KV, *shlex.split(checks[member.name])[1:])

            def to_kv():
                cluster.stop()
                cluster.start("kv")

            def to_etcd():
                cluster.stop()
                cluster.export(cluster.top / "back")
                cluster.start(max(version, "3.5"))

            self.switch(writers, f"etcd {version} to kv, {KEYS} keys", to_kv)
            until(lambda: cluster.kv("doctor"))
            self.assertIn("already runs kv", cluster.kv("adopt", "plan"))
            self.switch(writers, f"kv to etcd, {KEYS} keys", to_etcd)
            for writer in writers:
                writer.stopping = True
                writer.join()
            acknowledged = {key: revision for it in writers for key, revision in it.revisions.items()}
            for member in cluster.members:
                lines = cluster.kv("get", "written/", "--prefix", "-w=fields", at=member).splitlines()
                field = lambda name: [line.split(" : ")[1].strip('"') for line in lines if line.startswith(f'"{name}"')]
                stored = dict(zip(field("Key"), map(int, field("ModRevision"))))
                self.assertEqual({key: stored.get(key) for key in acknowledged}, acknowledged)

        self.each(SOURCES, check)

    def test_the_plan_reads_the_flags_of_a_secure_cluster(self):
        cluster = secure_cluster(self, "3.6", size=1)
        plan = cluster.kv("adopt", "plan")
        self.assertIn(f"kv adopt check {cluster.members[0].data}\n", plan)
        self.assertNotIn("secret", plan)

    def test_a_peer_certificate_that_kv_rejects_is_found_before_the_move(self):
        cluster = self.cluster(1)
        member, key = cluster.members[0], "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split()
        ca, ca_key, cert, cert_key = (cluster.top / name for name in ["ca.crt", "ca.key", "peer.crt", "peer.key"])
        run("openssl", "req", "-x509", *key, "-subj", "/CN=authority", "-keyout", ca_key, "-out", ca)
        run("openssl", "req", "-x509", *key, "-subj", "/CN=peer", "-CA", ca, "-CAkey", ca_key, "-keyout", cert_key, "-out", cert)
        member.peer_url = member.peer_url.replace("http:", "https:")
        cluster.flags += [f"--peer-cert-file={cert}", f"--peer-key-file={cert_key}", f"--peer-trusted-ca-file={ca}"]
        cluster.start("3.7")
        self.assertIn("marked as a CA", cluster.kv("adopt", "plan", codes=[1]))
        self.assertIn("marked as a CA", cluster.kv("doctor"))
        self.assertIn("marked as a CA", subprocess.run([KV, "adopt", "check", member.data], capture_output=True, text=True).stderr)

    def test_each_peer_url_is_checked_against_its_certificate(self):
        cluster = self.cluster(2)
        cert, key = cluster.top / "peer.crt", cluster.top / "peer.key"
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=peer", "-addext", "subjectAltName=IP:127.0.0.1",
            "-keyout", key, "-out", cert)
        for member in cluster.members:
            member.peer_url = member.peer_url.replace("http:", "https:")
        cluster.flags += [f"--peer-cert-file={cert}", f"--peer-key-file={key}", f"--peer-trusted-ca-file={cert}"]
        cluster.start("3.7")
        self.assertIn("No problem was found", cluster.kv("adopt", "plan"))

        url = cluster.members[0].peer_url
        cluster.kv("member", "update", "a", f"--peer-urls={url},{url.replace('127.0.0.1', 'localhost')},https://127.0.0.1:1")
        plan = until(lambda: cluster.kv("adopt", "plan", codes=[1]))
        self.assertIn("valid for 127.0.0.1, not localhost", plan)
        self.assertIn("Not checked: the certificate at https://127.0.0.1:1,", plan.splitlines()[-1])

    def test_generated_peer_certificates_need_no_names(self):
        cluster = self.cluster(2)
        for member in cluster.members:
            member.peer_url = member.peer_url.replace("http:", "https:")
        cluster.flags += ["--peer-auto-tls"]
        cluster.start("3.7")
        cluster.kv("member", "update", "a", f"--peer-urls={cluster.members[0].peer_url.replace('127.0.0.1', 'localhost')}")
        self.assertIn("No problem was found", cluster.kv("adopt", "plan"))

    def test_a_missing_member_stops_the_plan(self):
        cluster = self.cluster(3)
        cluster.start("3.5")
        cluster.members[2].process.kill()
        self.assertIn("c: it does not answer", cluster.kv("adopt", "plan", codes=[1]))
