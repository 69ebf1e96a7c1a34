#!/usr/bin/env python3
"""Sends expensive requests to three members, and measures what they do to another client's writes.

Prints one table row for each request and server. Fails if kv holds an election.
"""

import argparse
import contextlib
import multiprocessing
import os
import sys
import tempfile
import threading
import time

import wire
from clusters import Cluster
from process import Failed
from process import Spec
from wire import field

MANY = (b"/many/", b"/many0")
# The shortest time for which a load runs, in seconds.
DURATION = 10


def key(number):
    return b"/many/%09d" % number


def fill(member, keys, lease=0):
    batches = (range(first, first + 100) for first in range(0, keys, 100))
    txns = (b"".join(field(2, field(2, wire.put(key(it), os.urandom(100), lease))) for it in batch) for batch in batches)
    member.channel().pipeline(wire.KV + "Txn", txns, in_flight=8)


def enable_auth(member):
    """Adds root, a reader and two writers of all keys. Each password is the user's name."""
    channel = member.channel()
    for name, kind in ((b"root", 2), (b"reader", 0), (b"writer", 2), (b"quiet", 2)):
        channel.call(wire.AUTH + "UserAdd", field(1, name) + field(2, name))
        channel.call(wire.AUTH + "RoleAdd", field(1, name))
        permission = field(1, kind) + field(2, b"/") + field(3, b"0")
        channel.call(wire.AUTH + "RoleGrantPermission", field(1, name) + field(2, permission))
        channel.call(wire.AUTH + "UserGrantRole", field(1, name) + field(2, name))
    channel.call(wire.AUTH + "AuthEnable", b"")


def restart(cluster):
    """Empties the caches. The cluster's own check for readiness has no token, so this one waits for a leader."""
    for member in cluster.members:
        member.kill()
        member.launch()
    cluster.leader(within=120)


def repeat(member, user, path, message, clients=3, pause=0):
    """Sends a request again and again from several clients, whether or not it is rejected."""
    end = time.perf_counter() + DURATION

    def send():
        channel = member.channel().log_in(user, user) if user else member.channel()
        while time.perf_counter() < end:
            with contextlib.suppress(wire.Refused):
                channel.call(path, message)
            time.sleep(pause)

    threads = [threading.Thread(target=send) for _ in range(clients)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def once(member, path, message):
    with contextlib.suppress(wire.Refused):
        member.channel().call(path, message)


def wait_for_key(member, name, within=600):
    channel, deadline = member.channel(timeout=within), time.perf_counter() + within
    while time.perf_counter() < deadline:
        with contextlib.suppress(wire.Refused):
            if 2 in wire.parse(channel.call(wire.KV + "Range", wire.get(name))):
                return
        time.sleep(0.1)
    raise Failed(f"{name} is not written after {within} s")


def values_differ(keys):
    return field(1, 3) + field(2, 3) + field(3, key(0)) + field(7, b"x") + field(64, key(keys))


# Each case prepares the cluster, and returns the load for the leader, and whether authentication is enabled.


def comparison(cluster, keys):
    fill(cluster.leader(), 300_000)
    enable_auth(cluster.leader())
    restart(cluster)
    # The empty nested transaction sends it through the log.
    txn = field(1, values_differ(keys)) + field(2, b"\x22\x00")
    return lambda leader: repeat(leader, b"reader", wire.KV + "Txn", txn), True


def compare(cluster):
    """three readers compare the values of 300,000 keys, after a restart"""
    return comparison(cluster, 300_000)


def compare_few(cluster):
    """the same with 1000 keys"""
    return comparison(cluster, 1000)


def expensive_txn(cluster):
    """one transaction that compares the values of 300,000 keys 13 times, and then puts a key"""
    fill(cluster.leader(), 300_000)
    txn = field(1, values_differ(300_000)) * 13 + field(2, field(2, wire.put(b"/done", b"v")))

    def load(leader):
        once(leader, wire.KV + "Txn", txn)
        # The call can time out while the members still apply it.
        for member in cluster.members:
            wait_for_key(member, b"/done")

    return load, False


def range_in_write(cluster):
    """three readers list 300,000 keys in a transaction that goes through the log, after a restart"""
    _, has_auth = comparison(cluster, 0)
    txn = field(2, field(1, wire.get(*MANY))) + field(2, b"\x22\x00")
    return lambda leader: repeat(leader, b"reader", wire.KV + "Txn", txn), has_auth


def nested_ranges(cluster):
    """three readers send transactions with 7936 nested ranges"""
    _, has_auth = comparison(cluster, 0)
    txn = field(2, field(1, wire.get(b"/m", b"/n") + field(9, 1))) * 64
    for count in (31, 4):
        txn = field(2, field(4, txn)) * count
    return lambda leader: repeat(leader, b"reader", wire.KV + "Txn", txn), has_auth


def delete(cluster):
    """one deletion of 1,000,000 keys"""
    fill(cluster.leader(), 1_000_000)
    return lambda leader: once(leader, wire.KV + "DeleteRange", wire.delete(*MANY)), False


def delete_prev_kv(cluster):
    """one deletion of 200,000 keys with `prev_kv`, after a restart"""
    fill(cluster.leader(), 200_000)
    restart(cluster)
    return lambda leader: once(leader, wire.KV + "DeleteRange", wire.delete(*MANY) + field(3, 1)), False


def large_lease(cluster):
    """500 puts on a lease with 100,000 keys, by a normal user"""
    cluster.leader().channel().call(wire.LEASE + "LeaseGrant", wire.grant(3600, 7))
    fill(cluster.leader(), 100_000, lease=7)
    enable_auth(cluster.leader())

    def load(leader):
        channel = leader.channel(timeout=30).log_in(b"writer", b"writer")
        with contextlib.suppress(wire.Refused, OSError):
            channel.pipeline(wire.KV + "Put", [wire.put(key(it), b"w", 7) for it in range(500)], in_flight=500)

    return load, True


def member_add(cluster):
    """25 unauthenticated `MemberAdd` requests per second, each with 5,000 addresses"""
    enable_auth(cluster.leader())
    urls = field(1, b"http://a:1") * 5000
    return lambda leader: repeat(leader, None, "/etcdserverpb.Cluster/MemberAdd", urls, clients=1, pause=0.04), True


def dead_member(cluster):
    """a dead member and 300,000 leases"""
    leader = cluster.leader()
    next(member for member in cluster.members if member is not leader).kill()
    leader.channel().pipeline(wire.LEASE + "LeaseGrant", (wire.grant(3600, it + 1) for it in range(300_000)), in_flight=200)
    return lambda _: time.sleep(DURATION), False


CASES = [
    compare, compare_few, expensive_txn, range_in_write, nested_ranges, delete, delete_prev_kv, large_lease, member_add, dead_member,
]


def term(channel):
    header = wire.parse(channel.call(wire.KV + "Range", wire.get(b"/probe")))[1][0]
    return wire.parse(header)[4][0]


def measure(cluster, load, has_auth):
    """Returns the elections, the seconds of the load, and the seconds that each put beside it waited until it succeeded."""
    channel = cluster.leader().channel(timeout=600)
    if has_auth:
        channel.log_in(b"root", b"root")
    before, waits = term(channel), []
    # A thread would hold the interpreter's lock while it copies large responses, and so delay the measured puts.
    loader = multiprocessing.get_context("fork").Process(target=load, args=[cluster.leader()])
    begun = time.perf_counter()
    loader.start()
    while loader.is_alive() or not waits:
        start = time.perf_counter()
        while time.perf_counter() < start + 60:
            with contextlib.suppress(wire.Refused):
                channel.call(wire.KV + "Put", wire.put(b"/probe", b"v"))
                break
        waits.append(time.perf_counter() - start)
        loader.join(0.005)
    assert loader.exitcode == 0, "the load has failed"
    took = time.perf_counter() - begun
    for _ in range(10):
        with contextlib.suppress(wire.Refused):
            return term(channel) - before, took, sorted(waits)
    return "?", took, sorted(waits)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kv", required=True)
    parser.add_argument("--etcd", default=os.environ.get("ETCD"))
    parser.add_argument("--only", default=os.environ.get("ONLY", ""), help="names of cases, separated by commas")
    parser.add_argument("--out", required=True, help="a directory on a real disk")
    args = parser.parse_args()
    specs = [Spec("kv", [args.kv, "server"], "")] + ([Spec("etcd", [args.etcd], "")] if args.etcd else [])
    print("| request | server | elections | load, s | put p99, ms | longest put, ms |\n|---|---|---|---|---|---|")
    failed = False
    for case in CASES:
        if args.only and case.__name__ not in args.only.split(","):
            continue
        for spec in specs:
            with tempfile.TemporaryDirectory(dir=args.out) as directory:
                cluster = Cluster(spec, directory, 3)
                try:
                    cluster.start()
                    load, has_auth = case(cluster)
                    cluster.leader().settle()
                    elections, took, waits = measure(cluster, load, has_auth)
                finally:
                    cluster.remove()
            p99, longest = (1000 * waits[at] for at in (len(waits) * 99 // 100, -1))
            print(f"| {case.__doc__} | {spec.name} | {elections} | {took:.1f} | {p99:.0f} | {longest:.0f} |", flush=True)
            failed |= spec.name == "kv" and elections != 0
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
