"""Hosts in network namespaces, and the faults between them.

This process is their router and their name server. Rules apply only to forwarded packets, so its own clients reach every host.
"""

import json
import socket
import struct
import subprocess
import threading
from datetime import UTC, datetime
from ipaddress import ip_address

from launcher import launch, run

ROUTER = "10.0.0.254"
PEER_PORT = 2380

# Parts of nftables rules.
DROP = "counter name hits drop"
RESET = "counter name hits reject with tcp reset"
IS_SYN = "tcp flags & (syn | ack) == syn"


class Host:
    """A network namespace with one link to the router."""

    def __init__(self, name, number):
        self.name = name
        self.address = f"10.0.{number}.1"
        self.domain = f"{name}.kv.test"

        holder = launch(["unshare", "--net", "sh", "-c", "echo ready; exec sleep infinity"], stdout=subprocess.PIPE)
        holder.stdout.readline()
        self.enter = ["nsenter", "--net", f"--target={holder.pid}"]

        outside = [
            f"link add name to-{name} up type veth peer name uplink netns {holder.pid}",
            f"route add {self.address} dev to-{name} src {ROUTER}",
        ]
        inside = [
            "link set lo up",
            # Otherwise the router would see many TCP segments as one large packet.
            "link set dev uplink gso_max_segs 1 up",
            f"address add {self.address} peer {ROUTER} dev uplink",
            # The recovery from packet loss must not depend on the machine's default congestion control.
            f"route add default via {ROUTER} congctl cubic",
        ]
        run("ip", "-batch", "-", input="\n".join(outside))
        run(*self.enter, "ip", "-batch", "-", input="\n".join(inside))

    def throttle(self, rate):
        """Limits the traffic to this host."""
        run("tc", "qdisc", "add", "dev", f"to-{self.name}", "root", "tbf", "rate", rate, "burst", "8kb", "latency", "100ms")


def log(message):
    """Prints a line that can be matched with the logs of the members."""
    print(datetime.now(UTC).isoformat(timespec="milliseconds"), message)


def start_router():
    run("ip", "-batch", "-", input=f"link set lo up\naddress add {ROUTER} dev lo")
    with open("/proc/sys/net/ipv4/ip_forward", "w") as setting:
        setting.write("1")
    run("nft", "add table router; add counter router hits; add chain router faults { type filter hook forward priority 0; }")


def set_rules(*rules):
    """Replaces all rules of the router in one step."""
    run("nft", "; ".join(["flush chain router faults", *(f"add rule router faults {rule}" for rule in rules)]))
    log(f"rules: {rules}")


def hits():
    """Returns the number of packets that rules have dropped or rejected."""
    listing = json.loads(run("nft", "--json", "list counter router hits"))
    return listing["nftables"][-1]["counter"]["packets"]


def between(some, others):
    """Matches the packets between two groups of hosts, in both directions."""
    links = {(a.address, b.address) for a in some for b in others}
    pairs = ", ".join(f"{a} . {b}, {b} . {a}" for a, b in links)
    return f"ip saddr . ip daddr {{ {pairs} }}"


def drop_open_connections(links):
    """Acts as a firewall that has lost its state: only new connections work on these links."""
    set_rules(f"{IS_SYN} ct mark set 1", "ct mark 1 accept", f"{links} {DROP}")


class NameServer:
    """Resolves the domains of the hosts. While `is_failing` is set, it answers SERVFAIL. A reverse lookup takes `reverse_seconds`."""

    HEADER_BYTES = 12
    TYPE_A = CLASS_IN = 1
    TYPE_PTR = 12
    RESPONSE_FLAGS = 0x8180
    SERVFAIL = 2

    def __init__(self, hosts, directory):
        self.addresses = {host.domain: host.address for host in hosts}
        self.domains = {ip_address(host.address).reverse_pointer: host.domain for host in hosts}
        self.is_failing = False
        self.reverse_seconds = 0

        for name, text in [("resolv.conf", f"nameserver {ROUTER}\n"), ("nsswitch.conf", "hosts: files dns\n")]:
            (directory / name).write_text(text)
            run("mount", "--bind", directory / name, f"/etc/{name}")

        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((ROUTER, 53))
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        while True:
            query, client = self.socket.recvfrom(512)
            delay = self.reverse_seconds if b"in-addr" in query else 0
            threading.Timer(delay, self.socket.sendto, (self.respond(query), client)).start()

    def respond(self, query):
        labels = []
        at = self.HEADER_BYTES
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        name = query[self.HEADER_BYTES : at + 1]
        kind, _ = struct.unpack_from(">HH", query, at + 1)
        question = name + struct.pack(">HH", kind, self.CLASS_IN)

        flags = self.RESPONSE_FLAGS
        records = []
        address = self.addresses.get(".".join(labels))
        if self.is_failing:
            flags |= self.SERVFAIL
        elif address and kind == self.TYPE_A:
            # A record repeats the question, and adds a lifetime of 0 s and 4 bytes of data.
            records.append(question + struct.pack(">IH4s", 0, 4, socket.inet_aton(address)))
        elif kind == self.TYPE_PTR and (domain := self.domains.get(".".join(labels))):
            encoded = b"".join(bytes([len(label)]) + label.encode() for label in [*domain.split("."), ""])
            records.append(question + struct.pack(">IH", 0, len(encoded)) + encoded)

        return query[:2] + struct.pack(">5H", flags, 1, len(records), 0, 0) + question + b"".join(records)
