"""Runs clusters of kv and of the real etcd on loopback. KV names kv, and REAL_ETCD the output of build.sh."""

import json
import os
import shutil
import signal
import sys
import tempfile
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "harness"))
# The tests import some of these names from here.
from launcher import THREADS, TIMEOUT, Member, Ports, initial_cluster, launch, log_tail, post, run, scaled, until  # noqa: F401

KV = os.path.abspath(os.environ["KV"])
REAL = Path(os.environ["REAL_ETCD"]).absolute()

# The versions that start on an export, and those whose files kv reads.
TARGETS = ["3.5", "3.6", "3.7"]
SOURCES = ["3.4", *TARGETS]

ROOT = "--user=root:secret"

# For servers other than members. These ports stay claimed until the tests end.
free_port = Ports().take


class Server(Member):
    def start(self, program, flags):
        """`program` is `kv` or a version of etcd."""
        flags = ["--bcrypt-cost=4", *flags]
        if program == "kv":
            self.spawn([KV, "server"], flags, env=os.environ | THREADS)
        else:
            # etcd then checks its database against its log when it stops.
            self.spawn([REAL / program / "etcd"], flags, env={**os.environ, "ETCD_VERIFY": "all"})


class Cluster:
    def __init__(self, top, size, scheme="http"):
        self.top, self.program = top, None
        self.members = [Server(top, name, scheme) for name in "abc"[:size]]
        # Further flags of the servers, and of the client.
        self.flags, self.client = [], []

    def initial(self):
        return initial_cluster(self.members)

    def endpoints(self):
        return "--endpoints=" + ",".join(it.url for it in self.members)

    def start(self, program):
        """Starts all members, and waits until each one answers a linearizable read."""
        self.program = program
        for member in self.members:
            member.start(program, [self.initial(), *self.flags])
        for member in self.members:
            member.wait_until(lambda: self.kv("get", "ready", "-w=json", at=member))

    def stop(self, how=signal.SIGTERM):
        running = [it for it in self.members if it.is_running()]
        # A leader of etcd that stops first waits seven seconds for a successor.
        in_order = how == signal.SIGTERM and len(running) > 1 and self.program != "kv"
        leaders = [it for it in running if in_order and self.leads(it)]
        for group in [it for it in running if it not in leaders], leaders:
            for member in group:
                member.process.send_signal(how)
            for member in group:
                assert member.process.wait(TIMEOUT) in (0, -how), log_tail(member.log)

    def leads(self, member):
        status = self.json("endpoint", "status", at=member)[0]["Status"]
        return status.get("leader") == status["header"]["member_id"]

    def kv(self, *words, at=None, **options):
        url = (at or self.members[0]).url
        flags = [f"--endpoints={url}", f"--command-timeout={TIMEOUT // 4}s", *self.client]
        return run(KV, words[0], *flags, *words[1:], **options)

    def json(self, command, *words, **options):
        return json.loads(self.kv(command, "-w=json", *words, **options))

    def enable_auth(self):
        self.kv("user", "add", "root:secret")
        self.kv("role", "add", "root")
        self.kv("user", "grant-role", "root", "root")
        self.kv("auth", "enable")
        self.client.append(ROOT)

    def export(self, to):
        """Follows docs/guides/back-to-etcd.md for a stopped cluster of kv."""

        def end_of_log(member):
            words = run(KV, "utl", "export", f"--data-dir={member.data}", "--dry-run").split()
            return int(words[-3].rstrip(",")), int(words[-1].rstrip("."))

        (term, index), source = max((end_of_log(it), it.data) for it in self.members)
        run(KV, "utl", "export", f"--data-dir={source}", f"--to={to}", f"--log-end={term}:{index}")
        for member in self.members:
            member.data = to if (to / "member").exists() else to / member.name


class Test(unittest.TestCase):
    maxDiff = None

    def cluster(self, size=1, scheme="http"):
        """Returns a cluster that is not started."""
        cluster = Cluster(top := Path(tempfile.mkdtemp(prefix="kv-migration-")), size, scheme)
        self.addCleanup(shutil.rmtree, top)
        for member in cluster.members:
            self.addCleanup(member.close)
        self.addCleanup(cluster.stop, signal.SIGKILL)
        return cluster

    def each(self, versions, check):
        """Runs `check` for each version, and stops its servers before the next one."""
        for version in versions:
            with self.subTest(version):
                check(version)
            self.doCleanups()


def secure_cluster(test, version, size=3):
    """Starts a cluster that needs TLS, a client certificate and a password. The certificate expires in 20 days."""
    cluster = test.cluster(size, "https")
    top, key = cluster.top, "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split()
    ca, ca_key, cert, cert_key = (top / name for name in ["ca.crt", "ca.key", "both.crt", "both.key"])
    run("openssl", "req", "-x509", *key, "-days", 365, "-subj", "/CN=authority", "-keyout", ca_key, "-out", ca)
    extensions = ["subjectAltName=IP:127.0.0.1", "extendedKeyUsage=serverAuth,clientAuth", "basicConstraints=CA:FALSE"]
    extensions = [word for extension in extensions for word in ("-addext", extension)]
    signed = ["-CA", ca, "-CAkey", ca_key, "-keyout", cert_key, "-out", cert]
    run("openssl", "req", "-x509", *key, "-days", 20, "-subj", "/CN=nobody", *extensions, *signed)
    cluster.flags += [f"--cert-file={cert}", f"--key-file={cert_key}", f"--trusted-ca-file={ca}", "--client-cert-auth"]
    cluster.client += [f"--cacert={ca}", f"--cert={cert}", f"--key={cert_key}"]
    cluster.start(version)
    cluster.enable_auth()
    return cluster
