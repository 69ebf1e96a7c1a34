"""S14: a cluster of three members. Measures the total cost of a put, and how long writes stall when a member stops."""

import contextlib
import signal
import threading
import time
from pathlib import Path

import wire
from process import Failed
from process import Server
from process import Settling
from process import median
from scenarios import probed
from scenarios import put_words

ATTEMPT = 0.1
WRITERS = 12
REVISION = "etcd_debugging_mvcc_current_revision"


class Cluster(Settling):
    """Members that are measured together: what they use is added up."""

    def __init__(self, spec, directory, size, pin=False):
        self.directory = Path(directory)
        names = [f"m{number}" for number in range(1, size + 1)]
        self.members = [Server(spec, self.directory / name, pin, name=name) for name in names]
        for member in self.members:
            member.cluster = self.members
        self.asked = self.members

    def start(self):
        begun = [member.launch() for member in self.members]
        for member, since in zip(self.members, begun):
            member.wait(since)

    @property
    def endpoint(self):
        return ",".join(member.endpoint for member in self.asked)

    def ask(self, *members):
        """Says who the load goes to."""
        self.asked = members or self.members

    def leader(self, within=20):
        deadline = time.perf_counter() + within
        while time.perf_counter() < deadline:
            for member in self.members:
                with contextlib.suppress(OSError):
                    if member.process.poll() is None and member.metric("etcd_server_is_leader"):
                        return member
            time.sleep(0.02)
        raise Failed("no leader")

    def cpu(self):
        return sum(member.cpu() for member in self.members)

    def fsyncs(self):
        return sum(member.fsyncs() for member in self.members)

    def written(self):
        return self.members[0].written()

    def memory(self):
        each = [member.memory() for member in self.members]
        return {name: sum(memory[name] for memory in each) for name in each[0]}

    def remove(self):
        for member in self.members:
            member.remove()


class Writers:
    """Puts without a break, each given up after a tenth of a second, and notes when they are acknowledged."""

    def __init__(self, members):
        self.ports = [member.client_port for member in members]
        self.acknowledged, self.stop = [], threading.Event()
        self.threads = [threading.Thread(target=self.write, args=(number,), daemon=True) for number in range(WRITERS)]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stop.set()
        for thread in self.threads:
            thread.join()

    def write(self, number):
        port, channel = self.ports[number % len(self.ports)], None
        while not self.stop.is_set():
            try:
                channel = channel or wire.Channel(port, timeout=ATTEMPT)
                channel.call(wire.KV + "Put", wire.put(b"writer-%d" % number, b"v"))
                self.acknowledged.append(time.perf_counter())
            except (OSError, wire.Refused):
                if channel:
                    channel.close()
                channel = None
            time.sleep(0.002)

    def wait(self, since, within=30):
        """Waits until a put is acknowledged after `since`."""
        while not self.acknowledged or self.acknowledged[-1] <= since:
            if time.perf_counter() > since + within:
                raise Failed(f"no put in {within} s")
            time.sleep(0.01)

    def longest_break(self, since):
        moments = sorted([since, *(moment for moment in self.acknowledged if moment > since)])
        return max(later - earlier for earlier, later in zip(moments, moments[1:]))


def s14(trial):
    """three members: puts and reads through the leader and through all, a member that comes late, leaders that go"""
    total = trial.options(2000, 60_000)
    with trial.running(lambda directory: Cluster(trial.spec, directory, 3, trial.pin)) as cluster:
        leader = cluster.leader()
        cluster.ask(leader)
        trial.both(cluster, "cluster_put_leader", 10, 100, *put_words(total))
        trial.both(cluster, "cluster_put_1x1", 1, 1, *put_words(total // 20))
        cluster.ask()
        trial.both(cluster, "cluster_put_all", 10, 100, *put_words(total))
        for name, mode in (("lin", "l"), ("ser", "s")):
            trial.both(cluster, f"cluster_get_{name}", 10, 100, "range", "key", f"--consistency={mode}", f"--total={total}")
        with trial.attempt("catch-up"):
            catch_up(trial, cluster, trial.options(5000, 400_000))
        for label, number in (("killed", signal.SIGKILL), ("ended", signal.SIGTERM), ("silent", signal.SIGSTOP)):
            with trial.attempt(label):
                breaks = [without_leader(cluster, number) for _ in range(trial.options(1, 5))]
                trial.record(f"leader_{label}.ms", median(breaks) * 1000)
                trial.record(f"leader_{label}.most_ms", max(breaks) * 1000)


def without_leader(cluster, number):
    """Sends the leader a signal; returns the longest time in which no other member acknowledged a put."""
    leader = cluster.leader()
    others = [member for member in cluster.members if member is not leader]
    with Writers(others) as writers:
        writers.wait(time.perf_counter())
        time.sleep(0.5)
        begun = time.perf_counter()
        leader.process.send_signal(number)
        time.sleep(1)
        writers.wait(time.perf_counter())
        time.sleep(0.5)
    longest = writers.longest_break(begun)
    if number == signal.SIGSTOP:
        leader.process.send_signal(signal.SIGCONT)
    else:
        leader.process.wait()
        leader.start()
    cluster.settle()
    return longest


def catch_up(trial, cluster, keys):
    """One member is away while everything is written, and comes back to a cluster under load."""
    late = next(member for member in cluster.members if member is not cluster.leader())
    others = [member for member in cluster.members if member is not late]
    late.kill()
    cluster.ask(*others)
    trial.load_keys(others[0], keys, value_size=1024)
    written = others[0].metric(REVISION)

    def come_back():
        begun, there = late.launch(), 0
        while there < written:
            if time.perf_counter() > begun + 300:
                raise Failed("it has not caught up after 300 s")
            time.sleep(0.01)
            with contextlib.suppress(OSError, Failed):
                there = late.metric(REVISION)

    seconds = trial.options(1, 5)
    probed(trial, others[0], "before_catch_up", lambda: None, seconds)
    probed(trial, others[0], "catch_up", come_back, seconds)
    cluster.ask()
