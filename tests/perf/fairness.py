#!/usr/bin/env python3
"""Measures the latency of a quiet client beside a noisy one at the same address, with kv and with etcd.

Prints one table row for each load, quiet request and server. Fails if kv misses a target.
"""

import argparse
import itertools
import json
import math
import multiprocessing
import os
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import wire
from clusters import Cluster
from process import Failed
from process import Spec
from stalls import enable_auth
from wire import field

TXN = wire.KV + "Txn"
PRIORITY = "--priority=prefix:/registry/leases/=high,prefix:/registry/events/=low"
# The logins of a load must end within its warm-up.
CHEAP_LOGINS = "--bcrypt-cost=4"
# The target for the p99 of a renewal, in seconds.
RENEWAL_P99 = 0.05
# A quiet client starts a request this often, in seconds, unless its last one still runs.
INTERVAL = 0.01
# The seconds in which a load logs in and builds up its queues, before the measurement begins.
WARM_UP = 1
CONNECTIONS = 4
# The concurrent requests of a storm of events, on all connections together.
EVENTS = 1000
EVENT_LEASE = 7
# The requests of a flood in one system call. They must fit into the initial flow-control window of 64 KiB.
BATCH = 40
LIST = (b"/list/", b"/list0")


class Quiet:
    """A client with one request at a time. It records the latencies and errors from `begin` until `end`."""

    def __init__(self, name, path, message, begin, end):
        self.name, self.path, self.message, self.begin, self.end = name, path, message, begin, end
        self.latencies, self.errors = [], 0

    def note(self, start, response):
        """`response` is None after an error."""
        self.errors += response is None
        if time.monotonic() >= self.begin:
            self.latencies.append(time.monotonic() - start)

    def run(self, channel):
        while (start := time.monotonic()) < self.end:
            channel.start(self.path, self.message())
            while not (ended := channel.finish()):
                pass
            self.note(start, ended[1])
            time.sleep(max(0, start + INTERVAL - time.monotonic()))
        return self

    def percentile(self, percent):
        return sorted(self.latencies)[len(self.latencies) * percent // 100] if self.latencies else math.inf


class Renewals(Quiet):
    """Kubernetes' leader election: each transaction updates the object that the last one has written."""

    KEY = b"/registry/leases/kube-system/kube-scheduler"

    def __init__(self, begin, end):
        super().__init__("renewal", TXN, lambda: wire.update(self.KEY, self.revision, os.urandom(500)), begin, end)
        self.revision = 0

    def note(self, start, response):
        super().note(start, response)
        if response:
            self.revision = wire.parse(wire.parse(response)[1][0])[3][0]


# An event with zeros in place of its name and its value. Replacing them is much faster than encoding each event.
NAME, VALUE = b"0" * 16, bytes(1000)
EVENT = wire.update(b"/registry/events/default/" + NAME, 0, VALUE, EVENT_LEASE)


def event():
    return EVENT.replace(NAME, random.randbytes(8).hex().encode()).replace(VALUE, random.randbytes(len(VALUE)))


def flood(channel, path, message, in_flight, end, quiet=None):
    """Keeps requests in flight until `end`, and sends those of `quiet` between them. Returns the served and the failed."""
    running = served = failed = 0
    quiet_stream, quiet_start = None, 0
    while (now := time.monotonic()) < end or running or quiet_stream:
        if quiet and not quiet_stream and quiet_start + INTERVAL <= now < end:
            (quiet_stream,), quiet_start = channel.start(quiet.path, quiet.message()), now
        # Responses are read first. Otherwise that of the quiet client would wait in this process.
        elif running < in_flight and now < end and not channel.has_input():
            running += len(channel.start(path, *(message() for _ in range(min(BATCH, in_flight - running)))))
        elif ended := channel.finish():
            stream, response = ended
            if stream == quiet_stream:
                quiet.note(quiet_start, response)
                quiet_stream = None
            else:
                running, served, failed = running - 1, served + (response is not None), failed + (response is None)
    return served, failed


# A load takes the member and the time at which to stop. It returns its requests per second, and its errors.


def flood_from(channels, path, message, in_flight, end, quiet=None):
    start = time.monotonic()
    with ThreadPoolExecutor(len(channels)) as threads:
        counts = list(threads.map(lambda channel: flood(channel, path, message, in_flight // len(channels), end, quiet), channels))
    served, failed = map(sum, zip(*counts))
    return served / (time.monotonic() - start), failed


def kv_bench(kv, *words):
    def load(member, end):
        flags = [f"--endpoints={member.endpoint}", "--user=writer:writer", f"--conns={CONNECTIONS}", "--write-out=json"]
        flags += ["--dial-timeout=30s", f"--duration={end - time.monotonic():.3f}s"]
        done = subprocess.run([kv, "bench", *words, *flags], capture_output=True, text=True, stdin=subprocess.DEVNULL)
        if not done.stdout:
            raise Failed(f"kv bench has failed: {done.stderr}")
        report = json.loads(done.stdout.splitlines()[0])
        return report["rate"], sum(report["errors"].values())

    return load


def sorted_lists(member, end):
    channels = [member.channel().log_in(b"writer", b"writer") for _ in range(CONNECTIONS)]
    descending_by_value = wire.get(*LIST, limit=100) + field(5, 2) + field(6, 4)
    return flood_from(channels, wire.KV + "Range", lambda: descending_by_value, 32, end)


def events(member, end):
    return flood_from([member.channel() for _ in range(CONNECTIONS)], TXN, event, EVENTS, end)


def beside(load, member, end, clients):
    """Runs the quiet clients, each with its channel. The load gets a process of its own, so that it cannot delay them."""
    results = multiprocessing.SimpleQueue()
    loader = multiprocessing.get_context("fork").Process(target=lambda: results.put(load(member, end)))
    loader.start()
    with ThreadPoolExecutor(len(clients)) as threads:
        quiet = list(threads.map(Quiet.run, *zip(*clients)))
    loader.join()
    if loader.exitcode:
        raise Failed("the load has failed")
    return quiet, results.get()


def period(seconds):
    begin = time.monotonic() + WARM_UP
    return begin, begin + seconds


# A row takes the member and the seconds to measure. It returns the quiet clients, and the result of the load.


def noisy_user(load):
    def row(member, seconds):
        puts = (field(2, field(2, wire.put(LIST[0] + b"%05d" % number, os.urandom(1000)))) for number in range(10_000))
        member.channel().pipeline(TXN, (b"".join(itertools.islice(puts, 50)) for _ in range(200)), in_flight=8)
        enable_auth(member)
        writing, reading = (member.channel().log_in(b"quiet", b"quiet") for _ in range(2))
        member.settle()
        begin, end = period(seconds)
        put = Quiet("put", wire.KV + "Put", lambda: wire.put(b"/quiet", os.urandom(256)), begin, end)
        get = Quiet("get", wire.KV + "Range", lambda: wire.get(b"/quiet"), begin, end)
        return beside(load, member, end, [(put, writing), (get, reading)])

    return row


def storm(shares_connection):
    def row(member, seconds):
        channel = member.channel()
        channel.call(wire.LEASE + "LeaseGrant", wire.grant(3600, EVENT_LEASE))
        renewals = Renewals(*period(seconds))
        if shares_connection:
            return [renewals], flood_from([channel], TXN, event, EVENTS, renewals.end, renewals)
        return beside(events, member, renewals.end, [(renewals, channel)])

    return row


def rows(kv):
    puts = ["put", "--prefix=/noisy/", "--key-size=16", "--key-space-size=10000"]
    return {
        "small_puts": noisy_user(kv_bench(kv, *puts, "--val-size=256", "--clients=1000")),
        "large_puts": noisy_user(kv_bench(kv, *puts, "--val-size=100000", "--clients=200")),
        "large_lists": noisy_user(kv_bench(kv, "range", LIST[0].decode(), "--prefix", "--clients=32")),
        "sorted_lists": noisy_user(sorted_lists),
        "events": storm(shares_connection=False),
        "events_one_connection": storm(shares_connection=True),
    }


def measure(spec, row, args):
    with tempfile.TemporaryDirectory(dir=args.out) as directory:
        cluster = Cluster(spec, directory, args.members)
        try:
            cluster.start()
            return row(cluster.leader(), args.seconds)
        finally:
            cluster.remove()


def verdict(row, quiet, with_etcd):
    """Returns whether kv meets its target, and a text. `with_etcd` is the same client's result with etcd, or None."""
    if quiet.errors:
        return False, "no errors"
    if row == "events_one_connection":
        # A request cannot overtake the unread ones on its own connection.
        return True, "no errors"
    if isinstance(quiet, Renewals):
        return quiet.percentile(99) < RENEWAL_P99, f"under {RENEWAL_P99 * 1000:.0f} ms"
    if not with_etcd:
        return True, "no errors"
    ratio = quiet.percentile(99) / with_etcd.percentile(99)
    return ratio <= 1 / 3, f"a third of etcd's ({ratio:.2f})"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kv", required=True)
    parser.add_argument("--etcd", default=os.environ.get("ETCD"))
    parser.add_argument("--only", default=os.environ.get("ONLY", ""), help=f"some of {','.join(rows(None))}")
    parser.add_argument("--seconds", type=float, default=7, help="for each row and server")
    parser.add_argument("--members", type=int, default=1)
    parser.add_argument("--no-priority", action="store_true", help="start kv without --priority")
    parser.add_argument("--out", required=True, help="a directory on a real disk")
    args = parser.parse_args()
    known = rows(args.kv)
    names = args.only.split(",") if args.only else known
    if unknown := set(names) - set(known):
        parser.error(f"unknown row {unknown.pop()}: choose from {', '.join(known)}")
    print("| load | server | load's requests per second | its errors | quiet request | samples | errors | p50, ms | p99, ms | target |")
    print("|---" * 10 + "|")
    failed = False
    for name in names:
        priority = [PRIORITY] if name.startswith("events") and not args.no_priority else []
        specs = [Spec("etcd", [args.etcd, CHEAP_LOGINS], "")] if args.etcd else []
        specs.append(Spec("kv", [args.kv, "server", CHEAP_LOGINS, *priority], ""))
        with_etcd = {}
        for spec in specs:
            clients, (rate, errors) = measure(spec, known[name], args)
            for quiet in clients:
                if spec.name == "etcd":
                    with_etcd[quiet.name], target = quiet, ""
                else:
                    is_met, text = verdict(name, quiet, with_etcd.get(quiet.name))
                    failed, target = failed or not is_met, f"{text}: {'met' if is_met else 'MISSED'}"
                latencies = (f"{1000 * quiet.percentile(percent):.1f}" for percent in (50, 99))
                cells = [name, spec.name, f"{rate:.0f}", errors, quiet.name, len(quiet.latencies), quiet.errors, *latencies, target]
                print("|", " | ".join(map(str, cells)), "|", flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
