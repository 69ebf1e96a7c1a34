"""A cluster of several members, and how long its writes stall when the leader stops."""

import contextlib
import shutil
import signal
import threading
import time
from pathlib import Path

import wire
from process import Failed
from process import Server
from process import Settling

ATTEMPT = 0.1
WRITERS = 12


class Cluster(Settling):
    """Members that are measured together: what they use is added up."""

    def __init__(self, spec, directory, size):
        self.directory = Path(directory)
        self.idle_share *= size
        names = [f"m{number}" for number in range(1, size + 1)]
        self.members = [Server(spec, self.directory / name, name=name) for name in names]
        for member in self.members:
            member.cluster = self.members

    def start(self):
        begun = [member.launch() for member in self.members]
        for member, since in zip(self.members, begun):
            member.wait(since)

    @property
    def endpoint(self):
        """A load goes to the leader."""
        return self.leader().endpoint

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

    def written(self):
        return self.members[0].written()

    def rss(self):
        return sum(member.rss() for member in self.members)

    def remove(self):
        for member in self.members:
            member.remove()
        shutil.rmtree(self.directory, ignore_errors=True)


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


def without_leader(cluster, number):
    """Sends the leader a signal; returns the longest time in which no other member acknowledged a put."""
    leader = cluster.leader()
    others = [member for member in cluster.members if member is not leader]
    with Writers(others) as writers:
        writers.wait(time.perf_counter())
        time.sleep(0.3)
        begun = time.perf_counter()
        leader.process.send_signal(number)
        time.sleep(0.5)
        writers.wait(time.perf_counter())
        time.sleep(0.2)
    longest = writers.longest_break(begun)
    if number == signal.SIGSTOP:
        leader.process.send_signal(signal.SIGCONT)
    else:
        leader.process.wait()
        leader.launch()
    leader.wait(time.perf_counter())
    return longest
