"""The small loads that most clusters have, and the bytes that they write to a file system with a journal.

Each member has its own device, so that all servers can run side by side. Mounting the devices needs root.
A window starts after a warm-up under the same load, so that it inherits deferred work as well as leaving some behind.
"""

import contextlib
import http.client
import json
import os
import secrets
import ssl
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import process
import production
import wire
from clusters import Cluster
from process import Failed, Server
from rows import TRICKLES
from tools import run

# In seconds. Linux writes a changed page back after 30 s.
WARM_UP = 30
WINDOW = 300
DAY = 24 * 3600
DISK = "ext4 with a journal on a loop device in memory"

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"
PODS = "/api/v1/namespaces/kube-system/pods"


def prepare(args):
    """Fails before the first measurement if something is missing."""
    if os.geteuid() != 0:
        raise SystemExit("api_server and trickle mount file systems: run them as root, or choose other scenarios with --only")

    if api_server in args.only:
        if not args.apiserver:
            raise SystemExit("api_server needs a kube-apiserver: set KUBE_APISERVER, or pass --apiserver")
        # Otherwise the threads of both servers would create them at once.
        production.certificates()


@contextlib.contextmanager
def own_device(member):
    """Gives a member a new ext4 for its data. The image is in memory, so that no member waits for the syncs of another."""
    with tempfile.TemporaryDirectory(prefix="kv-bench-", dir="/dev/shm") as top:
        image = Path(top, "image")
        mount = Path(top, "mount")
        mount.mkdir()

        # Lazy initialization would write during the measurement.
        run("mkfs.ext4", "-q", "-b", 4096, "-O", "has_journal", "-E", "lazy_itable_init=0,lazy_journal_init=0", image, "2G")
        run("mount", "-o", "loop", image, mount)
        try:
            member.data = mount / "data"
            yield
        finally:
            run("umount", mount)


def paced(write, rate, seconds):
    """Calls `write` with a counter, `rate` times per second. Returns the seconds that have passed."""
    begun = time.monotonic()
    for number in range(max(1, round(rate * seconds))):
        write(number)
        due = begun + (number + 1) / rate
        time.sleep(max(0, due - time.monotonic()))
    return time.monotonic() - begun


def measure(trial, name, members, write, rate, warm_up=WARM_UP):
    """Records what the mean member uses under a steady load."""

    def counters():
        with members[0].channel() as channel:
            return {
                "writes": channel.revision(),
                "cpu": statistics.mean(member.cpu() for member in members),
                "written": statistics.mean(process.device_bytes(member.data) for member in members),
            }

    # The kernel would write the files of the start during the window. A later sync would add a commit of the journal.
    run("sync", "--file-system", *(member.data for member in members))
    paced(write, rate, trial.size(1, warm_up))

    window = trial.size(5, trial.args.window)
    before = counters()
    seconds = paced(write, rate, window)
    per_second = {counter: (value - before[counter]) / seconds for counter, value in counters().items()}
    if seconds > 1.05 * window and not trial.args.quick:
        raise Failed(f"the writes of {window} s took {seconds:.0f} s: measure on an idle machine")

    trial.record("window", window)
    trial.record(f"{name}.writes", per_second["writes"])
    trial.record(f"{name}.cpu", per_second["cpu"])
    trial.record(f"{name}.daily", per_second["written"] * DAY)
    trial.record(f"{name}.memory", statistics.mean(member.rss() for member in members))


def trickle(trial):
    """bytes written per day at 0.2, 1 and 5 puts per second"""

    def at_rate(rate):
        server = Server(trial.spec, trial.directory())
        with own_device(server), trial.running(server), server.channel() as channel:

            def put(number):
                channel.call(wire.KV + "Put", wire.put(b"%08d" % number, os.urandom(256)))

            measure(trial, rate, [server], put, rate)

    with ThreadPoolExecutor(len(TRICKLES)) as threads:
        list(threads.map(at_rate, TRICKLES))


class ApiServer:
    """A kube-apiserver, and one connection to it."""

    def __init__(self, trial, cluster):
        pki = production.certificates()
        port = cluster.members[0].ports.take()
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=60, context=ssl.create_default_context(cafile=pki / "ca.crt"))

        self.token = secrets.token_hex()
        tokens = cluster.directory / "tokens"
        tokens.write_text(f"{self.token},admin,1,system:masters\n")

        flags = {
            "etcd-servers": production.secure_urls(cluster.members),
            "etcd-cafile": pki / "ca.crt",
            "etcd-certfile": pki / "own.crt",
            "etcd-keyfile": pki / "own.key",
            # Each window has one compaction, even if it is shorter than the default of five minutes.
            "etcd-compaction-interval": f"{trial.size(5, trial.args.window)}s",
            "bind-address": "127.0.0.1",
            "secure-port": port,
            # This address is from the range for documentation. It is only stored.
            "advertise-address": "192.0.2.1",
            "tls-cert-file": pki / "own.crt",
            "tls-private-key-file": pki / "own.key",
            "token-auth-file": tokens,
            "service-cluster-ip-range": "10.0.0.0/24",
            "service-account-issuer": "https://kubernetes.default.svc",
            "service-account-key-file": pki / "own.crt",
            "service-account-signing-key-file": pki / "own.key",
            # No controller creates the service account of the pods.
            "disable-admission-plugins": "ServiceAccount",
        }
        self.log = cluster.directory / "apiserver.log"
        self.process = process.launch([trial.args.apiserver, *(f"--{name}={value}" for name, value in flags.items())], self.log)

    def close(self):
        self.connection.close()
        self.process.kill()
        self.process.wait()

    def call(self, method, path, body=None):
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type}
        self.connection.request(method, path, body and json.dumps(body), headers)

        response = self.connection.getresponse()
        text = response.read()
        if response.status >= 300:
            raise Failed(f"{method} {path} has returned {response.status}: {text[:300]}")

    def is_ready(self):
        if self.process.poll() is not None:
            raise Failed(f"the API server has exited: {process.log_tail(self.log)}")

        try:
            self.call("GET", "/readyz")
            self.call("GET", "/api/v1/namespaces/kube-system")
        except (OSError, Failed):
            self.connection.close()
            return False
        return True


def pod(name):
    container = {
        "name": "app",
        "image": "registry.example/app:1",
        "env": [{"name": f"SETTING_{number}", "value": secrets.token_hex()} for number in range(20)],
    }
    return {"metadata": {"name": name}, "spec": {"containers": [container]}}


def timestamp():
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def api_server(trial):
    """CPU, memory and bytes written per day under a real API server, at rest and at 20 writes per second"""
    objects = trial.size(10, 100)
    cluster = Cluster(trial.spec, trial.directory(), 3)

    with contextlib.ExitStack() as stack:
        for member in cluster.members:
            production.use_tls(member)
            stack.enter_context(own_device(member))
        stack.enter_context(trial.running(cluster))

        api = stack.enter_context(contextlib.closing(ApiServer(trial, cluster)))
        process.until(api.is_ready)
        for number in range(objects):
            api.call("POST", LEASES, {"metadata": {"name": f"lease-{number}"}, "spec": {"holderIdentity": f"node-{number}"}})
            api.call("POST", PODS, pod(f"pod-{number}"))

        def renew(number):
            api.call("PATCH", f"{LEASES}/lease-{number % objects}", {"spec": {"renewTime": timestamp()}})

        def renew_or_update(number):
            if number % 2:
                renew(number // 2)
            else:
                api.call("PATCH", f"{PODS}/pod-{number // 2 % objects}/status", {"status": {"message": timestamp()}})

        measure(trial, "rest", cluster.members, renew, rate=1)
        # A compaction keeps the history of one interval. After this warm-up, the one in the window deletes writes of this load.
        measure(trial, "busy", cluster.members, renew_or_update, rate=20, warm_up=trial.args.window)


# Each scenario, and how often it runs on each server.
PAIRS = {api_server: 1, trickle: 1}
