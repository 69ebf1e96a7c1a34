"""The scenarios that run on both servers. rows.py names the figures that they record."""

import os
import signal
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import clusters
import data
import process
import tools
import wire
from process import Failed
from trial import LARGE_TXNS
from trial import SMALL_VALUE
from trial import compact
from trial import defragment

PUT = ["put", "--key-size=8", "--val-size=256", "--key-space-size=1000000"]
CLIENTS = (1, 10, 100, 1000)
PERCENTILES = ("p50", "p90", "p99", "p99.9")
# Kubernetes repeats a progress request after this many seconds without a notification.
PROGRESS_RETRY = 0.1


def at_rate(trial, server, rate):
    """Puts at a fixed rate. A latency starts when its request is due."""
    return trial.tools.bench(server, 4, 64, *PUT, f"--rate={rate}", f"--duration={trial.size(0.3, 3)}s")[0]


def put_rate(trial, server, total):
    with trial.writes(server, total):
        trial.record("rate", trial.tools.bench(server, 10, 100, *PUT, f"--total={total}")[0]["rate"])


def puts(trial):
    """puts of 100 clients"""
    with trial.server() as server:
        put_rate(trial, server, trial.size(2000, 40_000))


def cluster_puts(trial):
    """puts of 100 clients on three members, and 500 puts per second with one of them down"""
    with trial.cluster() as cluster:
        put_rate(trial, cluster, trial.size(2000, 20_000))
        leader = cluster.leader()
        next(member for member in cluster.members if member is not leader).kill()
        trial.record("member_down.p99", at_rate(trial, leader, 500)["p99"])


def footprint(trial):
    """memory and bytes written after 100,000 puts, on one member and on three"""
    total = trial.size(2000, 100_000)
    for prefix, start in (("one.", trial.server), ("three.", trial.cluster)):
        with trial.attempt(prefix), start() as server, trial.writes(server, total, prefix):
            trial.tools.bench(server, 10, 100, *PUT, f"--total={total}")


def one_client(trial):
    """bytes written by the first start, and by the puts of one client"""
    total = trial.size(500, 3000)
    before = process.written(trial.args.out.parent)
    with trial.server() as server:
        trial.wait_for_deferred_work(server)
        trial.record("start.written", server.written() - before)
        with trial.writes(server, total):
            trial.record("p50", trial.tools.bench(server, 1, 1, *PUT, f"--total={total}")[0]["p50"])
    # strace slows the server down, so it gets a server of its own.
    with trial.server() as server, process.zeros_written(server) as sizes:
        trial.tools.bench(server, 1, 1, *PUT, f"--total={total}")
    trial.record("zeros", sum(sizes) / total)


def lone_puts(trial):
    """CPU time per put of one client, whose puts share no batch"""
    total = trial.size(200, 3000)
    with trial.server() as server, trial.writes(server, total):
        trial.tools.bench(server, 1, 1, *PUT, f"--total={total}")


def large_puts(trial):
    """puts of 64 KiB"""
    total = trial.size(100, 3000)
    with trial.server() as server, trial.writes(server, total):
        words = ["put", "--val-size=65536", "--key-space-size=1000000", f"--total={total}"]
        trial.record("rate", trial.tools.bench(server, 10, 100, *words)[0]["rate"])


def reads(trial):
    """linearizable reads of 100 clients"""
    total = trial.size(2000, 50_000)
    with trial.server() as server, server.channel() as channel:
        channel.call(wire.KV + "Put", wire.put(b"key", os.urandom(256)))
        before = server.cpu()
        trial.record("rate", trial.tools.bench(server, 10, 100, "range", "key", f"--total={total}")[0]["rate"])
        trial.record("cpu", (server.cpu() - before) / total)


def curves(trial):
    """the rate of puts against the number of clients, and latencies at 2000 puts per second"""
    with trial.server() as server:
        report = at_rate(trial, server, 2000)
        for name in PERCENTILES:
            trial.record(name, report[name])
        for clients in CLIENTS:
            report = trial.tools.bench(server, min(clients, 10), clients, *PUT, f"--duration={trial.size(0.2, 2)}s")[0]
            trial.record(f"{clients}.rate", report["rate"])


def idle(trial):
    """CPU and memory of an empty member"""
    with trial.server() as server:
        time.sleep(trial.size(0, 6))
        before, seconds = server.cpu(), trial.size(1, 10)
        time.sleep(seconds)
        trial.record("cpu", (server.cpu() - before) / seconds)
        trial.record("memory", server.rss())


def leases(trial):
    """memory per lease"""
    total = trial.size(2000, 100_000)
    with trial.server() as server, server.channel() as channel:
        before = server.rss()
        channel.pipeline(wire.LEASE + "LeaseGrant", [wire.grant(7200)] * total)
        trial.wait_for_deferred_work(server)
        trial.record("memory", (server.rss() - before) / total)


def progress(trial):
    """from a progress request to its notification, beside 2000 puts per second on the watched keys"""
    with trial.server() as server, server.channel() as channel, ThreadPoolExecutor() as threads:
        stream, latencies = channel.watch(b"\0", b"\0"), []
        writer = threads.submit(at_rate, trial, server, 2000)
        if channel.next_message(stream, time.perf_counter() + 10) is None:
            raise Failed("the watcher has received no event")
        while not writer.done():
            latencies.append(wait_for_progress(channel, stream))
            # Events are read during the pause too. Otherwise the next notification would wait behind them.
            pause = time.perf_counter() + 0.002
            while channel.next_message(stream, pause):
                pass
        writer.result()
    trial.record("p99", statistics.quantiles(latencies, n=100, method="inclusive")[98])


def wait_for_progress(channel, stream):
    """Returns the seconds from a progress request to a response without events."""
    begun = time.perf_counter()
    for _ in range(100):
        channel.request_progress(stream)
        retry = time.perf_counter() + PROGRESS_RETRY
        while message := channel.next_message(stream, retry):
            if 11 not in wire.parse(message):
                return time.perf_counter() - begun
    raise Failed("100 progress requests had no answer")


def watchers(trial):
    """50 puts per second to 1000 watchers"""
    total = trial.size(10, 100)
    words = ["watch-latency", "--streams=100", "--watchers-per-stream=10", "--put-rate=50", f"--put-total={total}", "--val-size=1024"]
    with trial.server() as server:
        before = server.cpu()
        _, events = trial.tools.bench(server, 10, 10, *words)
        trial.record("cpu", (server.cpu() - before) / events["requests"])
        trial.record("p99", events["p99"])


def kubernetes(trial):
    """creates real objects of Kubernetes, and then lists and updates them twice, beside a watcher"""
    objects, rounds = data.kubernetes_objects(trial.size(600, 5000)), 3
    with trial.server() as server, server.channel() as channel:
        watcher = process.launch(trial.tools.ctl(server, "watch", "/registry/", "--prefix", "--prev-kv"), stdout=subprocess.DEVNULL)
        try:
            process.until(lambda: server.metric("etcd_debugging_mvcc_watcher_total"), timeout=10)
            with trial.writes(server, rounds * len(objects)):
                for _ in range(rounds):
                    revisions = list_revisions(channel)
                    channel.pipeline(wire.KV + "Txn", (wire.update(key, revisions.get(key, 0), new()) for key, new in objects.items()))
        finally:
            watcher.kill()
            watcher.wait()
        if channel.revision() != 1 + rounds * len(objects):
            raise Failed("a comparison of an update has failed")


def list_revisions(channel):
    """Lists all objects in pages of 500, and returns the mod revision of each key."""
    (start, end), revisions = data.REGISTRY, {}
    while True:
        page = wire.parse(channel.call(wire.KV + "Range", wire.get(start, end, limit=500)))
        for pair in map(wire.parse, page.get(2, [])):
            revisions[pair[1][0]], start = pair[3][0], pair[1][0] + b"\0"
        if 3 not in page:
            return revisions


def failover(trial):
    """the longest time without a write after the leader of three members gets a signal"""
    with trial.cluster() as cluster:
        for number in (signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP):
            for _ in range(trial.size(1, 3 if number == signal.SIGKILL else 5)):
                trial.record(number.name, clusters.without_leader(cluster, number))


def million(trial):
    """a million keys: memory, restart, latency, pages, HashKV, snapshots, compaction and defragmentation"""
    keys = 0
    with trial.server(LARGE_TXNS) as server:
        for point in trial.size((2000, 20_000), (10_000, 100_000, 1_000_000)):
            data.load(server, keys, point, SMALL_VALUE)
            keys = point
            trial.footprint(server, keys)
            trial.restart(server, keys)
        for name in ("memory", "disk", "restart"):
            trial.record(name, *trial.figures[f"{keys}.{name}"])
        for step in (latency, pages, hash_kv, snapshots):
            with trial.attempt(step.__name__):
                for _ in range(trial.size(1, 3)):
                    step(trial, server)
        data.load(server, 0, keys, SMALL_VALUE, every=2)
        trial.wait_for_deferred_work(server)
        for step in (compact, defragment):
            with trial.attempt(step.__name__), trial.beside_puts(server, step.__name__):
                step(server)


def latency(trial, server):
    # Few keys, so that the data set keeps its size.
    words = ["put", "--val-size=256", "--key-space-size=1000", "--rate=500", f"--duration={trial.size(0.3, 3)}s"]
    trial.record("p99", trial.tools.bench(server, 4, 64, *words)[0]["p99"])


def pages(trial, server):
    trial.one_by_one(server, "page", "Range", [wire.get(*data.PODS, limit=500)] * 5)
    trial.one_by_one(server, "count", "Range", [wire.get(*data.PODS, count_only=True)] * 5)


def hash_kv(trial, server):
    with server.channel() as channel:
        # At a new revision, no server can return a stored hash.
        channel.call(wire.KV + "Put", wire.put(b"probe", os.urandom(256)))
        with trial.timed("hash"):
            channel.call(wire.MAINTENANCE + "HashKV", b"")


def snapshots(trial, server):
    file = server.directory / "snapshot"
    formats = {"native": "kv", "etcd": "etcd"} if trial.spec.name == "kv" else {"native": "kv"}
    for figure, form in formats.items():
        with trial.timed(f"snapshot.{figure}"):
            tools.run(*trial.tools.ctl(server, "snapshot", "save", file, f"--format={form}"))
        file.unlink()
        os.sync()


def command_line(trial):
    """`kv get` and `etcdctl get` as whole processes, both with a member of kv"""
    program = trial.spec.words[0]
    formats = ["simple", "json", "fields", "protobuf"]
    if trial.spec.name == "etcd":
        program = Path(program).with_name("etcdctl")
    else:
        formats += ["table", "pretty-json", "yaml"]

    member = process.Spec("kv", [trial.args.kv, "server"], "")
    with trial.running(process.Server(member, trial.directory(), [LARGE_TXNS])) as server:
        keys = [b"app/%012d" % number for number in range(trial.size(1000, 100_000))]
        puts = [wire.field(2, wire.field(2, wire.put(key, os.urandom(32).hex().encode()))) for key in keys]
        with server.channel() as channel:
            channel.pipeline(wire.KV + "Txn", [b"".join(puts[at : at + 1000]) for at in range(0, len(puts), 1000)], in_flight=1)
        trial.wait_for_deferred_work(server)

        def get(*words):
            line = [program, "get", f"--endpoints={server.endpoint}", *words]
            subprocess.run(line, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)

        # The first read fills the caches.
        get("app/", "--prefix")
        for form in formats:
            with trial.timed(form):
                get("app/", "--prefix", f"--write-out={form}")
        for _ in range(trial.size(2, 20)):
            with trial.timed("small"):
                get(keys[0])


# Each scenario, and how often it runs on each server.
PAIRS = {
    puts: 3, cluster_puts: 3, footprint: 1, one_client: 1, large_puts: 3, reads: 3, curves: 1, idle: 1, leases: 1, progress: 3,
    watchers: 3, kubernetes: 3, failover: 1, million: 1, lone_puts: 3, command_line: 5,
}
