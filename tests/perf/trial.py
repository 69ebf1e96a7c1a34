"""One run of a scenario on one server, and the measurements that scenarios share."""

import contextlib
import multiprocessing
import os
import random
import statistics
import tempfile
import time

import data
import wire
from clusters import Cluster
from process import Failed
from process import Server

# The value size of the data sets with many keys, in bytes.
SMALL_VALUE = 100
LARGE_TXNS = f"--max-txn-ops={data.MAX_TXN_OPS}"


class Trial:
    """Collects figures: each name has a list of samples, in seconds, bytes, or operations per second."""

    def __init__(self, spec, tools, args):
        self.spec, self.tools, self.args = spec, tools, args
        self.figures, self.failures = {}, []

    def size(self, quick, full):
        return quick if self.args.quick else full

    def record(self, name, value):
        self.figures.setdefault(name, []).append(float(f"{value:.6g}"))

    @contextlib.contextmanager
    def attempt(self, what):
        """Records a failure, so that the run continues with the next measurement."""
        try:
            yield
        except Exception as error:
            self.failures.append(f"{what}: {type(error).__name__}: {error}")
            print(f"    FAILED {self.failures[-1]}", flush=True)

    def directory(self):
        return tempfile.mkdtemp(prefix="data-", dir=self.args.out.parent)

    @contextlib.contextmanager
    def running(self, server):
        try:
            server.start()
            server.settle()
            yield server
        finally:
            server.remove()

    def server(self, *flags):
        return self.running(Server(self.spec, self.directory(), flags))

    def cluster(self):
        return self.running(Cluster(self.spec, self.directory(), 3))

    def wait_for_deferred_work(self, server, longest=10):
        # kv flushes its tables up to 5 s after a load, and uses no CPU time while it waits for that.
        time.sleep(self.size(0, 5.2))
        server.settle(longest)

    @contextlib.contextmanager
    def writes(self, server, count, prefix=""):
        """Records the CPU time and the bytes on the device for each of `count` writes, and the memory afterwards."""
        written, cpu = server.written(), server.cpu()
        yield
        self.wait_for_deferred_work(server)
        self.record(prefix + "cpu", (server.cpu() - cpu) / count)
        self.record(prefix + "written", (server.written() - written) / count)
        self.record(prefix + "memory", server.rss())

    def one_by_one(self, server, name, method, requests):
        """Records the mean CPU time and the median latency of requests from one client."""
        with server.channel() as channel:
            before = server.cpu()
            latencies = channel.pipeline(wire.KV + method, requests, in_flight=1)
            self.record(f"{name}.cpu", (server.cpu() - before) / len(requests))
            self.record(f"{name}.latency", statistics.median(latencies))

    @contextlib.contextmanager
    def timed(self, name):
        begun = time.perf_counter()
        yield
        self.record(name, time.perf_counter() - begun)

    @contextlib.contextmanager
    def beside_puts(self, server, name):
        """Records the time of an operation, and the longest put of another client meanwhile."""
        context = multiprocessing.get_context("fork")
        ours, theirs = context.Pipe()
        # A thread would wait for the interpreter's lock, which would count as latency.
        prober = context.Process(target=probe, args=(server, theirs))
        prober.start()
        theirs.close()
        try:
            ours.recv()
            with self.timed(f"{name}.time"):
                yield
            # The work may continue in the background.
            time.sleep(self.size(0.1, 1))
            ours.send("stop")
            self.record(f"{name}.longest_put", ours.recv())
        finally:
            prober.kill()
            prober.join()

    def footprint(self, server, keys):
        """Records the memory and the disk space of a server with so many keys."""
        self.wait_for_deferred_work(server, longest=20 + keys / 1e6 * 2)
        self.record(f"{keys}.memory", server.rss())
        self.record(f"{keys}.disk", server.disk_bytes())

    def restart(self, server, keys):
        """Kills the server right after some writes, and records the time until it serves all keys again."""
        with server.channel() as channel:
            channel.pipeline(wire.KV + "Put", overwrites(keys, 1000))
        server.kill()
        seconds = server.start()
        require_keys(server, keys)
        self.record(f"{keys}.restart", seconds)
        server.settle()
        self.record(f"{keys}.restarted_memory", server.rss())


def some_keys(keys, count):
    return [data.names().key(random.randrange(keys)) for _ in range(count)]


def overwrites(keys, count):
    return [wire.put(key, os.urandom(SMALL_VALUE)) for key in some_keys(keys, count)]


def require_keys(server, keys):
    with server.channel() as channel:
        if (found := channel.count(*data.REGISTRY)) != keys:
            raise Failed(f"the server has {found} keys instead of {keys}")


def probe(server, pipe):
    """Puts a key every 2 ms until `pipe` has a message, and then sends the longest wait. A rejected put is repeated."""
    channel, longest = server.channel(), None
    while not pipe.poll(0.002):
        begun = time.perf_counter()
        while True:
            try:
                channel.call(wire.KV + "Put", wire.put(b"probe", os.urandom(256)))
                break
            except wire.Refused:
                if time.perf_counter() > begun + 120:
                    raise
                time.sleep(0.002)
        if longest is None:
            pipe.send("ready")
        longest = max(longest or 0, time.perf_counter() - begun)
    pipe.send(longest)


def compact(server):
    """Compacts the whole history, and waits until it is deleted."""
    with server.channel(timeout=900) as channel:
        channel.call(wire.KV + "Compact", wire.compaction(channel.revision(), physical=True))


def defragment(server):
    with server.channel(timeout=900) as channel:
        channel.call(wire.MAINTENANCE + "Defragment", b"")
