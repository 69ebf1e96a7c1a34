"""kv's tools work with the real etcd, with TLS, client certificates and passwords."""

import os
import pty
import re
import select
import signal
import subprocess
import time

from support import KV, REAL, SOURCES, TARGETS, TIMEOUT, Test, free_port, launch, run, secure_cluster, until


def logins(cluster):
    """Returns the number of logins that all members have handled."""
    certificates = [word.replace("=", " ").split() for word in cluster.client[:3]]
    pages = "".join(run("curl", "-sS", *sum(certificates, []), f"{it.url}/metrics") for it in cluster.members)
    lines = [it for it in pages.splitlines() if it.startswith('grpc_server_started_total{grpc_method="Authenticate"')]
    return sum(float(line.split()[-1]) for line in lines)


class Tools(Test):
    def test_tools_work_with_each_etcd(self):
        def check(version):
            cluster = secure_cluster(self, version)
            for tool in [self.bench, self.shell, self.decode, self.du, self.top, self.doctor]:
                with self.subTest(tool.__name__):
                    tool(cluster)

        self.each(TARGETS, check)

    def bench(self, cluster):
        # One member, because etcd's other members can reject a new token for a watch, and kv's client does not retry that.
        report = run(KV, "bench", "--total=500", "--clients=4", f"--endpoints={cluster.members[0].url}", *cluster.client)
        self.assertIn("put-to-watch", report)
        self.assertNotIn("failed", report)

    def shell(self, cluster):
        self.assertEqual(cluster.kv("shell", input="put a 'b c'\nget a\n"), "OK\na\nb c\n")

    def decode(self, cluster):
        cluster.kv("put", "json", '{"a":1}')
        self.assertEqual(cluster.kv("get", "--decode=auto", "json"), 'json\n{\n  "a": 1\n}\n')

    def du(self, cluster):
        for _ in range(3):
            cluster.kv("put", "du/a/key", "x" * 92)
        (row,) = cluster.json("du", "du/")
        self.assertEqual((row["prefix"], row["keys"], row["bytes"], row["writes"]), ("du/a/", 1, 100, 3))
        self.assertEqual((row["old_versions"], row["old_bytes"]), (2, 200))

    def top(self, cluster):
        page = cluster.kv("top")
        rows = [re.split(r"  +", line.strip()) for line in page.splitlines()]
        members = [dict(zip(rows[0], row)) for row in rows[1:4]]
        self.assertEqual(sorted(it["ROLE"] for it in members), ["follower", "follower", "leader"])
        self.assertEqual({it["CERT DAYS"] for it in members}, {"20"})
        self.assertRegex(page, r"CALLS/S +METHOD.*\n +\d+  \w+")
        # In a terminal, top polls again and again. Each login would be an entry in the cluster's log.
        before, (ours, theirs) = logins(cluster), pty.openpty()
        words = [KV, "top", cluster.endpoints(), *cluster.client]
        process = subprocess.Popen(words, stdin=theirs, stdout=theirs, env={**os.environ, "TERM": "xterm"})
        self.addCleanup(lambda: (process.kill(), process.wait(), os.close(ours), os.close(theirs)))
        shown, deadline = b"", time.monotonic() + TIMEOUT
        while shown.count(b"3 of 3 members answer") < 3:
            self.assertTrue(select.select([ours], [], [], max(0, deadline - time.monotonic()))[0], shown)
            shown += os.read(ours, 65536)
        process.send_signal(signal.SIGINT)
        self.assertEqual(process.wait(TIMEOUT), 0)
        # A member that a busy machine delays causes another login.
        self.assertLessEqual(logins(cluster) - before, 3)

    def doctor(self, cluster):
        # A member on a loopback address gets the password only if --endpoints names it.
        report = lambda: cluster.json("doctor", cluster.endpoints(), codes=[0, 1])
        conditions = lambda: {it["condition"]: it for it in report()["findings"]}
        found = conditions()
        self.assertIn("expires in 20 days", found["certificate"]["problem"])
        self.assertFalse({"not-compared", "no-redundancy", "nearly-full"} & set(found), found)
        # Restart with a quota just above the size of the database, and without one member.
        for number in range(5):
            cluster.kv("put", f"large/{number}", input="x" * 1_000_000)
        cluster.stop()
        cluster.flags.append("--quota-backend-bytes=6400000")
        cluster.start(cluster.program)
        cluster.members[2].process.send_signal(signal.SIGTERM)
        cluster.members[2].process.wait(TIMEOUT)
        cluster.kv("get", "a")
        self.assertLessEqual({"no-redundancy", "nearly-full"}, set(conditions()))


class Probes(Test):
    def start(self, log, *words):
        process = launch(words, log)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)

    def archive(self, cluster, name, endpoint, wanted):
        log = cluster.top / f"{name}.log"
        self.start(log, KV, "archive", "run", cluster.top / name, f"--endpoints={endpoint}")
        until(lambda: wanted in log.read_text())

    def test_archiver_raises_no_alarm_in_a_full_etcd(self):
        def check(version):
            cluster = self.cluster()
            cluster.start(version)
            cluster.kv("put", "large", input="x" * 1_000_000)
            cluster.stop()
            cluster.flags.append("--quota-backend-bytes=500000")
            cluster.start(version)

            self.archive(cluster, "store", cluster.members[0].url, "has passed")
            self.assertEqual(cluster.kv("alarm", "list"), "")

        self.each(SOURCES, check)

    def test_archiver_recognizes_a_namespace_in_the_proxy_of_etcd(self):
        def check(version):
            cluster = self.cluster()
            cluster.start(version)
            for name, flags, wanted in [("plain", [], "has passed"), ("inside", ["--namespace=app/"], "connect to the members")]:
                address = f"127.0.0.1:{free_port()}"
                words = ["grpc-proxy", "start", cluster.endpoints(), f"--listen-addr={address}", f"--data-dir={cluster.top}/proxy"]
                self.start(cluster.top / "proxy.log", REAL / version / "etcd", *words, *flags)
                until(lambda at=address: run(KV, "get", "a", "-w=json", f"--endpoints={at}"))
                self.archive(cluster, name, address, wanted)

        self.each(SOURCES, check)
