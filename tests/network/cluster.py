"""Members and proxies of kv or etcd, each on its own host."""

import os
import re
import time
from urllib.error import HTTPError

import wire
from launcher import DIRECT, THREADS, TIMEOUT, initial_cluster, launch, member_flags, post, run, until
from network import PEER_PORT, Host, NameServer, start_router

CLIENT_PORT = 2379

# The time between the last restart and the fault: the longest election timeout. Otherwise a case would measure both.
QUIET_SECONDS = 2

# A health check without a response fails after this many seconds, as in the probes of kubeadm.
CHECK_TIMEOUT = 15

# `openssl ca` is the only command of OpenSSL 3.0 that sets the end of a certificate to the second.
CA_CONFIG = """
[ca]
default_ca = authority
[authority]
database = issued
new_certs_dir = .
rand_serial = yes
default_md = sha256
copy_extensions = copy
policy = policy
[policy]
commonName = supplied
"""


class Server(Host):
    """A member or a proxy."""

    def __init__(self, name, number, logs):
        super().__init__(name, number)
        self.url = f"http://{self.address}:{CLIENT_PORT}"
        self.log = logs / f"{name}.log"
        self.peer_url = None
        self.command = None
        self.process = None

    def start(self):
        self.process = launch([*self.enter, *self.command], self.log, env={"PATH": os.environ["PATH"]} | THREADS)

    def stop(self):
        self.process.terminate()
        self.process.wait(TIMEOUT)
        self.process = None

    def kill(self):
        self.process.kill()
        self.process.wait()
        self.process = None

    def restart(self):
        self.stop()
        self.start()
        until(self.accepts_writes)

    def connect(self, timeout=TIMEOUT):
        return wire.Channel(CLIENT_PORT, timeout, self.address)

    def put(self, value_bytes=1, timeout=TIMEOUT):
        """Returns the revision of the write."""
        with self.connect(timeout) as channel:
            response = channel.call(wire.KV + "Put", wire.put(b"key", os.urandom(value_bytes)))
        (header,) = wire.parse(response)[1]
        return wire.parse(header)[3][0]

    def accepts_writes(self, value_bytes=1, timeout=1):
        try:
            self.put(value_bytes, timeout)
        except (OSError, wire.Refused):
            return False
        return True

    def status(self):
        return post(self.url, "maintenance/status")

    def passes(self, check):
        """Returns true if a check such as /health succeeds."""
        try:
            DIRECT.open(self.url + check, timeout=CHECK_TIMEOUT).close()
        except (HTTPError, TimeoutError):
            return False
        return True

    def metric(self, name):
        """Returns the sum over all labels."""
        with DIRECT.open(f"{self.url}/metrics", timeout=TIMEOUT) as response:
            values = re.findall(rf"^{name}\b.* (\S+)$", response.read().decode(), re.MULTILINE)
        return sum(map(float, values))


class Cluster:
    """`program` is a binary with the name etcd. The data is in memory, so that only the network delays a write."""

    def __init__(self, program, logs, size):
        self.program = program
        self.logs = logs
        self.data = logs / "data"
        self.data.mkdir()
        run("mount", "-t", "tmpfs", "data", self.data)

        start_router()
        self.members = [Server(f"m{number}", number, logs) for number in range(1, size + 1)]
        self.names = NameServer(self.members, self.data)

    def start(self, *flags, scheme="http", use_names=False):
        """Starts the members, and restarts each once. Returns the leader, and then the followers."""
        for member in self.members:
            member.peer_url = f"{scheme}://{member.domain if use_names else member.address}:{PEER_PORT}"
        for member in self.members:
            own = member_flags(member.name, self.data / member.name, member.url, member.peer_url)
            own[own.index("--listen-peer-urls") + 1] = f"{scheme}://{member.address}:{PEER_PORT}"
            member.command = [self.program, *own, initial_cluster(self.members), *flags]
            member.start()
        for member in self.members:
            until(member.accepts_writes)

        # An election opens connections that an older cluster may lack. So the followers restart after the last one.
        first, *others = self.members
        first.restart()
        until(lambda: self.move_leader(first))
        for member in others:
            member.restart()

        for member in self.members:
            until(lambda: member.metric("etcd_network_active_peers") == len(others))
        time.sleep(QUIET_SECONDS)

        leader = until(self.leader)
        return leader, *(member for member in self.members if member is not leader)

    def leader(self):
        for member in self.members:
            status = member.status()
            if status.get("leader") == status["header"]["member_id"]:
                return member
        return None

    def move_leader(self, member):
        target = member.status()["header"]["member_id"]
        post(until(self.leader).url, "maintenance/transfer-leadership", targetID=target)
        return self.leader() is member

    def term(self):
        return max(int(member.status()["raftTerm"]) for member in self.members)

    def start_proxy(self, members):
        proxy = Server("proxy", len(self.members) + 1, self.logs)
        proxy.command = [
            self.program, "grpc-proxy", "start", f"--data-dir={self.data}/proxy",
            f"--listen-addr={proxy.address}:{CLIENT_PORT}", f"--advertise-client-url={proxy.address}:{CLIENT_PORT}",
            "--endpoints=" + ",".join(member.url for member in members),
        ]
        proxy.start()
        until(proxy.accepts_writes)
        return proxy

    def issue_peer_certificate(self, expiry, names=None):
        """Returns the flags for a certificate that is valid until the Unix time `expiry`. By default, it names the addresses."""
        (self.data / "ca.conf").write_text(CA_CONFIG)
        (self.data / "issued").touch()

        names = names or ",".join(f"IP:{member.address}" for member in self.members)
        end = time.strftime("%y%m%d%H%M%SZ", time.gmtime(expiry))
        for command in [
            "req -newkey ed25519 -noenc -keyout ca.key -subj /CN=ca -x509 -out ca.crt",
            f"req -newkey ed25519 -noenc -keyout peer.key -subj /CN=peer -addext subjectAltName={names} -out peer.csr",
            f"ca -config ca.conf -batch -notext -cert ca.crt -keyfile ca.key -in peer.csr -enddate {end} -out peer.crt",
        ]:
            run("openssl", *command.split(), cwd=self.data)

        return [
            f"--peer-cert-file={self.data}/peer.crt", f"--peer-key-file={self.data}/peer.key",
            f"--peer-trusted-ca-file={self.data}/ca.crt", "--peer-client-cert-auth",
        ]

    def assert_no_crash(self):
        for member in self.members:
            assert member.process is None or member.process.poll() is None, f"{member.name} has exited"
