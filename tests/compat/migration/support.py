"""Runs clusters of kv and of the real etcd on loopback. KV_BIN names kv, and KV_REAL_ETCD the output of build.sh."""

import base64
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import unittest
import urllib.request
from pathlib import Path

KV = os.path.abspath(os.environ["KV_BIN"])
REAL = Path(os.environ["KV_REAL_ETCD"]).absolute()

# The versions that start on an export, and those whose files kv reads.
TARGETS = ["3.5", "3.6", "3.7"]
SOURCES = ["3.4", *TARGETS]

# Seconds to wait for a condition. Only a failing test waits this long.
TIMEOUT = 120

ROOT = "--user=root:secret"

# Below the kernel's ephemeral range and above the ports of `cargo test`. Each port is used only once.
PORTS = iter(random.sample(range(22_400, 32_300), 9000))


def free_port():
    for port in PORTS:
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
                return port
            except OSError:
                continue


def run(*words, input="", codes=(0,), env=None):
    """Returns the standard output of a program, and fails if its exit code is not in `codes`."""
    words = [str(word) for word in words]
    done = subprocess.run(words, input=input, capture_output=True, text=True, errors="replace", env=env, timeout=10 * TIMEOUT)
    assert done.returncode in codes, f"{words} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def until(check, timeout=None):
    """Retries `check` until it returns a true value without an exception, and returns that value."""
    deadline = time.monotonic() + (timeout or TIMEOUT)
    while True:
        try:
            result = check()
            assert result, "the condition is still false"
            return result
        except (AssertionError, OSError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def post(url, path, timeout=TIMEOUT, **request):
    """Calls the JSON gateway, which is faster than starting a client."""
    text = json.dumps(request, default=lambda data: base64.b64encode(data).decode())
    with urllib.request.urlopen(f"{url}/v3/{path}", text.encode(), timeout) as response:
        return json.load(response)


class Member:
    """The flags and the process of one member. kv and etcd get the same flags."""

    def __init__(self, top, name, scheme):
        self.name, self.data, self.log = name, top / name, top / f"{name}.log"
        self.url = f"{scheme}://127.0.0.1:{free_port()}"
        self.peer_url = f"http://127.0.0.1:{free_port()}"
        self.process = None

    def start(self, program, flags):
        """`program` is `kv` or a version of etcd."""
        words = [KV, "server"] if program == "kv" else [REAL / program / "etcd"]
        words += [f"--name={self.name}", f"--data-dir={self.data}", "--bcrypt-cost=4"]
        words += [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"]
        words += [f"--listen-peer-urls={self.peer_url}", f"--initial-advertise-peer-urls={self.peer_url}"]
        # etcd then checks its database against its log when it stops.
        env = os.environ if program == "kv" else {**os.environ, "ETCD_VERIFY": "all"}
        with open(self.log, "a") as log:
            self.process = subprocess.Popen(words + flags, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env)


class Cluster:
    def __init__(self, top, size, scheme="http"):
        self.top, self.program = top, None
        self.members = [Member(top, name, scheme) for name in "abc"[:size]]
        # Further flags of the servers, and of the client.
        self.flags, self.client = [], []

    def initial(self):
        return "--initial-cluster=" + ",".join(f"{it.name}={it.peer_url}" for it in self.members)

    def endpoints(self):
        return "--endpoints=" + ",".join(it.url for it in self.members)

    def start(self, program):
        """Starts all members, and waits until each one answers a linearizable read."""
        self.program = program
        for member in self.members:
            member.start(program, [self.initial(), *self.flags])
        for member in self.members:
            until(lambda: member.process.poll() is not None or self.kv("get", "ready", "-w=json", at=member))
            assert member.process.poll() is None, member.log.read_text()[-4000:]

    def stop(self, how=signal.SIGTERM):
        running = [it for it in self.members if it.process and it.process.poll() is None]
        # A leader of etcd that stops first waits seven seconds for a successor.
        in_order = how == signal.SIGTERM and len(running) > 1 and self.program != "kv"
        leaders = [it for it in running if in_order and self.leads(it)]
        for group in [it for it in running if it not in leaders], leaders:
            for member in group:
                member.process.send_signal(how)
            for member in group:
                assert member.process.wait(TIMEOUT) in (0, -how), member.log.read_text()[-4000:]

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
