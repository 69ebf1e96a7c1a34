"""`kv adopt follow` with failing members, a restored etcd, and Kubernetes. tests/cluster/follow.rs has the other tests.

KEYS is the size of the interrupted copy. KUBE_APISERVER names the API server, and OBJECTS the number of its objects.
"""

import http.client
import json
import os
import random
import signal
import socket
import socketserver
import ssl
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from support import KV, REAL, ROOT, TIMEOUT, Test, free_port, launch, post, run, scaled, until

APISERVER = os.environ.get("KUBE_APISERVER")
OBJECTS = scaled(10_000)
KEYS = scaled(20_000)
MAPS = "/api/v1/namespaces/default/configmaps"


class Balancer(socketserver.ThreadingTCPServer):
    """The address that the API server uses for etcd."""

    daemon_threads = True
    is_grpc_only = False

    def __init__(self, cluster):
        super().__init__(("127.0.0.1", free_port()), None)
        self.lock, self.sockets = threading.Lock(), []
        self.switch(cluster)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def switch(self, cluster):
        with self.lock:
            self.port = int(cluster.members[0].url.rsplit(":", 1)[1])
            while self.sockets:
                with suppress(OSError):
                    self.sockets.pop().shutdown(socket.SHUT_RDWR)

    def finish_request(self, client, _):
        def copy(source, target):
            with suppress(OSError):
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while data := source.recv(1 << 16):
                    target.sendall(data)
                target.shutdown(socket.SHUT_RDWR)

        if self.is_grpc_only and client.recv(3, socket.MSG_PEEK) == b"GET":
            return
        with self.lock:
            server = socket.create_connection(("127.0.0.1", self.port))
            self.sockets += [client, server]
        with server:
            threading.Thread(target=copy, args=(client, server), daemon=True).start()
            copy(server, client)


class ApiServer:
    def __init__(self, top, balancer):
        self.port, self.local, key = free_port(), threading.local(), top / "accounts.key"
        run("openssl", "genrsa", "-out", key, 2048)
        (top / "tokens").write_text("secret,admin,1,system:masters\n")
        flags = [f"--etcd-servers=http://127.0.0.1:{balancer.server_address[1]}", "--etcd-compaction-interval=20s"]
        # The advertised address is from the range for documentation: it is only stored.
        flags += ["--bind-address=127.0.0.1", "--advertise-address=192.0.2.1", f"--secure-port={self.port}"]
        flags += [f"--cert-dir={top}/certificates", f"--token-auth-file={top}/tokens", "--service-cluster-ip-range=10.0.0.0/24"]
        flags += ["--service-account-issuer=https://kubernetes.default.svc", f"--service-account-key-file={key}"]
        flags += [f"--service-account-signing-key-file={key}"]
        self.process = launch([APISERVER, *flags], top / "apiserver.log")

    def send(self, method, path, body=None):
        """Each thread has one connection."""
        if not hasattr(self.local, "connection"):
            context = ssl._create_unverified_context()
            self.local.connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=context, timeout=10 * TIMEOUT)
        headers = {"Authorization": "Bearer secret", "Content-Type": "application/json"}
        try:
            self.local.connection.request(method, path, body and json.dumps(body), headers)
            return self.local.connection.getresponse()
        except OSError:
            self.local.connection.close()
            raise

    def get(self, path):
        response = self.send("GET", path)
        text = response.read().decode()
        # The API server would close an idle connection after 90 s, and the next request would fail.
        self.local.connection.close()
        assert response.status == 200, text
        return text

    def create(self, name):
        """Returns the resource version of a new object. Retries, and the first attempt may have been applied."""

        def attempt():
            response = self.send("POST", MAPS, {"metadata": {"name": name}, "data": {"text": "x" * 1000}})
            text = response.read()
            assert response.status in (201, 409), text
            return json.loads(text if response.status == 201 else self.get(f"{MAPS}/{name}"))

        return until(attempt)["metadata"]["resourceVersion"]

    def cache_initializations(self):
        """A cache is initialized again each time that the API server has to list its resource."""
        lines = self.get("/metrics").splitlines()
        return [line for line in lines if line.startswith("apiserver_watch_cache_initializations_total")]


class Follow:
    def __init__(self, test, source, target):
        urls = [",".join(member.url for member in cluster.members) for cluster in (source, target)]
        self.log = source.top / "follow.log"
        words = [KV, "adopt", "follow", f"--from={urls[0]}", f"--to={urls[1]}", *source.client]
        env = {**os.environ, "TMPDIR": str(source.top)}
        self.log.unlink(missing_ok=True)
        self.process = launch(words, self.log, env=env)
        test.addCleanup(self.process.wait)
        test.addCleanup(self.process.kill)

    def cut_over(self):
        until(lambda: self.process.poll() is not None or "Equal at" in self.log.read_text())
        self.process.send_signal(signal.SIGUSR1)
        assert self.process.wait(TIMEOUT) == 0, self.log.read_text()
        print(self.log.read_text(), end="")


class Members(Test):
    def test_copy_continues_after_kills_and_failures_of_members(self):
        seed = int(os.environ.get("SEED", random.getrandbits(32)))
        print(f"SEED={seed}")
        chance, old, new = random.Random(seed), self.cluster(3), self.cluster(3)
        old.start("3.5")
        new.start("kv")
        revision = lambda cluster: int(post(cluster.members[2].url, "kv/range", key=b"a")["header"]["revision"])

        def change(transactions):
            for _ in range(transactions):
                keys = [b"%09d" % number for number in chance.sample(range(KEYS), 100)]
                ops = [{"request_put": {"key": key, "value": chance.randbytes(5000)}} for key in keys[:85]]
                ops += [{"request_delete_range": {"key": key}} for key in keys[85:]]
                post(old.members[2].url, "kv/txn", success=ops)

        change(KEYS // 50)
        old.kv("compaction", compacted := revision(old))
        change(KEYS // 500)
        interrupted = []
        for _ in range(3):
            before, follow = revision(new), Follow(self, old, new)
            until(lambda: revision(new) > before)
            follow.process.kill()
            follow.process.wait()
            interrupted.append(revision(new))
            change(1)
        self.assertLess(interrupted[0], compacted, "the first kill came too late")

        follow = Follow(self, old, new)
        until(lambda: "Equal at" in follow.log.read_text())
        for cluster in (old, new):
            cluster.members[0].process.kill()
            cluster.members[0].process.wait()
            until(lambda: revision(cluster))
            change(3)
            until(lambda: revision(new) == revision(old))
        follow.cut_over()
        new.members[0].start("kv", [new.initial()])
        last = revision(old)
        hashes = lambda members: {post(it.url, "maintenance/hashkv", revision=last)["hash"] for it in members}
        self.assertEqual(until(lambda: hashes(new.members)), hashes(old.members[1:]))
        print(f"{KEYS} keys, compacted at {compacted}, killed at {interrupted}")

    def test_users_of_3_4_are_followed(self):
        old, new = self.cluster(), self.cluster()
        old.start("3.4")
        new.start("kv")
        for words in ["user add root:secret", "role add root", "user grant-role root root", "user add late:first"]:
            old.kv(*words.split())
        old.client = new.client = [ROOT]
        follow = Follow(self, old, new)
        until(lambda: "Equal at" in follow.log.read_text())
        # Neither change is visible in the lists of users and roles.
        old.kv("auth", "enable")
        until(lambda: "true" in new.kv("auth", "status"))
        old.kv("user", "passwd", "late", "--interactive=false", input="second\n")
        until(lambda: post(new.members[0].url, "auth/authenticate", name="late", password="second"))
        follow.cut_over()

    def test_users_are_copied_in_the_cut_over_if_3_4_serves_no_metrics(self):
        old, new = self.cluster(), self.cluster()
        old.start("3.4")
        new.start("kv")
        old.enable_auth()
        new.client, balancer = old.client, Balancer(old)
        self.addCleanup(balancer.server_close)
        self.addCleanup(balancer.shutdown)
        balancer.is_grpc_only, old.members[0].url = True, f"http://127.0.0.1:{balancer.server_address[1]}"
        follow = Follow(self, old, new)
        until(lambda: "Equal at" in follow.log.read_text())
        old.kv("user", "add", "late:password")
        follow.cut_over()
        self.assertRegex(follow.log.read_text(), "Blocking writes.*\nCopying users")
        self.assertEqual(new.kv("user", "list"), "late\nroot\n")

    def test_etcd_that_is_restored_from_a_snapshot_follows_and_takes_over(self):
        old, new = self.cluster(), self.cluster()
        new.start("kv")
        lease = new.json("lease", "grant", 600)["ID"]
        for value in "abc":
            new.kv("put", "key", value, f"--lease={lease:x}")
        new.kv("compaction", 3)
        new.kv("snapshot", "save", snapshot := new.top / "snapshot.db", "--format=etcd")
        member = old.members[0]
        flags = [f"--name={member.name}", f"--data-dir={member.data}", f"--initial-advertise-peer-urls={member.peer_url}"]
        run(REAL / "3.7" / "etcdutl", "snapshot", "restore", snapshot, old.initial(), *flags)
        old.start("3.7")
        new.kv("put", "later", "d")
        Follow(self, new, old).cut_over()
        self.assertEqual(old.json("get", "--from-key", "a")["kvs"], new.json("get", "--from-key", "a")["kvs"])


class Kubernetes(Test):
    def test_api_server_moves_there_and_back_without_listing_again(self):
        self.assertTrue(APISERVER, "set KUBE_APISERVER to the path of kube-apiserver")
        old, new = self.cluster(3), self.cluster(3)
        # Threads end without closing their connections.
        warnings.simplefilter("ignore", ResourceWarning)
        # As with kubeadm. Otherwise the watch of an idle resource cannot resume after a compaction, on any cluster.
        old.flags = new.flags = ["--watch-progress-notify-interval=5s"]
        old.start("3.6")
        new.start("kv")
        balancer = Balancer(old)
        self.addCleanup(balancer.server_close)
        self.addCleanup(balancer.shutdown)
        api = ApiServer(old.top, balancer)
        self.addCleanup(api.process.wait)
        self.addCleanup(api.process.kill)
        until(lambda: api.get("/readyz") and api.get("/api/v1/namespaces/default"))
        with ThreadPoolExecutor(8) as pool:
            names = [f"object-{number}" for number in range(OBJECTS)]
            stored = dict(zip(names, pool.map(api.create, names)))
        until(lambda: not old.kv("get", "a", "--rev=2", "-w=json", codes=(0, 1)))
        start = json.loads(api.get(f"{MAPS}?limit=1"))["metadata"]["resourceVersion"]
        caches, written, events, waits, stop = api.cache_initializations(), {}, [], [], threading.Event()
        self.assertTrue(caches)

        def watch():
            # One request for the whole test. If it ends, events are missing.
            with suppress(OSError, http.client.HTTPException):
                for event in map(json.loads, api.send("GET", f"{MAPS}?watch=1&resourceVersion={start}")):
                    metadata = event["object"]["metadata"]
                    events.append((event["type"], metadata.get("name"), metadata.get("resourceVersion")))

        def write(writer):
            while not stop.wait(0.05):
                name, begin = f"live-{writer}-{len(written)}", time.monotonic()
                written[name] = api.create(name)
                waits.append(time.monotonic() - begin)

        def more_writes():
            before = len(written)
            until(lambda: len(written) > before + 50)

        threading.Thread(target=watch, daemon=True).start()
        with ThreadPoolExecutor(3) as pool:
            writers = [pool.submit(write, number) for number in range(3)]
            try:
                for source, target in [(old, new), (new, old)]:
                    follow = Follow(self, source, target)
                    more_writes()
                    follow.cut_over()
                    balancer.switch(target)
                more_writes()
            finally:
                stop.set()
            for writer in writers:
                writer.result()

        until(lambda: len(events) >= len(written))
        in_order = sorted(written.items(), key=lambda it: int(it[1]))
        self.assertEqual(events, [("ADDED", name, version) for name, version in in_order])
        prefix = "/registry/configmaps/default/"
        keys = old.kv("get", "--prefix", prefix, "--keys-only", "-w=fields").splitlines()
        field = lambda name: [line.split(" : ")[1].strip('"') for line in keys if line.startswith(f'"{name}"')]
        self.assertEqual(dict(zip([key[len(prefix) :] for key in field("Key")], field("ModRevision"))), stored | written)
        self.assertEqual(api.cache_initializations(), caches)
        print(f"{OBJECTS} objects, {len(written)} writes during the moves; the slowest took {max(waits):.2f} s")
