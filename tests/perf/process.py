"""The servers and proxies that are measured, and their resource usage as the kernel reports it."""

import contextlib
import os
import platform
import re
import resource
import shutil
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import wire

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))
from launcher import Member, initial_cluster, launch, log_tail
from launcher import until as until  # For the scenarios, which do not have the harness in their path.

NOT_A_DISK = {"tmpfs", "ramfs", "devtmpfs", "overlay", "squashfs"}
READY_WITHIN = 300
SETTLE = 2.0
# The same for both servers.
FLAGS = ["--quota-backend-bytes=8589934592", "--snapshot-count=10000", "--log-level=error"]


class Failed(Exception):
    """A scenario could not be carried out."""


# The machine ---------------------------------------------------------------------------------------------


def mount_of(path):
    """Device and kind of the file system that `path` is on."""
    path, best = os.path.realpath(path), ("", "?", "?")
    for line in Path("/proc/mounts").read_text().splitlines():
        device, point, kind = line.split()[:3]
        inside = path == point or path.startswith(point.rstrip("/") + "/")
        if inside and len(point) >= len(best[0]):
            best = (point, device, kind)
    return best[1], best[2]


def require_disk(path):
    _, kind = mount_of(path)
    if kind in NOT_A_DISK:
        raise SystemExit(f"{path} is on {kind}, which is not a disk: choose another --out")
    return kind


def first_line(*words):
    try:
        done = subprocess.run(words, capture_output=True, text=True, timeout=20)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return (done.stdout + done.stderr).strip().split("\n")[0].strip()


def machine(directory):
    info = Path("/proc/cpuinfo").read_text()
    model = re.search(r"model name\s*: (.*)", info)
    memory = int(re.search(r"MemTotal:\s+(\d+)", Path("/proc/meminfo").read_text())[1])
    return {
        "cpu": model[1] if model else platform.machine(),
        "cores": os.cpu_count(),
        "memory": memory * 1024,
        "kernel": platform.release().partition("-")[0],
        "disk": file_system(directory),
    }


def file_system(path):
    """Names the file system of `path`. Without a journal, a sync writes fewer bytes."""
    kind = require_disk(path)
    if kind != "ext4":
        return kind

    device = os.stat(path).st_dev
    name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve().name
    has_journal = any(Path("/proc/fs/jbd2").glob(f"{name}-*"))
    return "ext4 with a journal" if has_journal else "ext4 without a journal"


def foreign_seconds():
    """CPU time of all processes but this one, its children that have ended, and the kernel's threads."""
    words = Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]
    return sum(int(word) for word in words[:3]) / os.sysconf("SC_CLK_TCK") - kernel_seconds() - own_seconds()


def kernel_seconds():
    """CPU time of the kernel's threads, which write back what servers wrote."""
    ticks = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            words = path.read_text().rpartition(")")[2].split()
            ticks += int(words[11]) + int(words[12]) if words[1] == "2" else 0
    return ticks / os.sysconf("SC_CLK_TCK")


def written(directory):
    """Syncs all files, and returns the bytes that all processes have written to the device of `directory`.

    A process's own write_bytes would count a whole folio of the page cache, up to half a MiB, for a small overwrite.
    """
    os.sync()
    return device_bytes(directory)


def device_bytes(directory):
    """Returns the bytes that have reached the device of `directory`."""
    device = os.stat(directory).st_dev
    sectors = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]
    return int(sectors) * 512


def own_seconds():
    """CPU time of this process and of the tools it has waited for."""
    total = 0.0
    for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN):
        used = resource.getrusage(who)
        total += used.ru_utime + used.ru_stime
    return total


# Servers -------------------------------------------------------------------------------------------------


class Spec:
    """Which server: a name for the table, the words that start it, whether it is ours."""

    def __init__(self, name, words, version):
        self.name, self.words, self.version = name, words, version


class Settling:
    """Something that uses CPU, and may go on for a while when a load has ended."""

    # Below this share of a core, it counts as idle.
    idle_share = 0.02

    def settle(self, longest=SETTLE):
        """Waits until it is idle, so that what it put off is counted with what caused it."""
        deadline = time.perf_counter() + longest
        while time.perf_counter() < deadline:
            before = self.cpu()
            time.sleep(0.2)
            if (self.cpu() - before) / 0.2 < self.idle_share:
                return


class Server(Member, Settling):
    """A running server with data of its own."""

    def __init__(self, spec, directory, flags=(), name="default"):
        self.spec, self.directory = spec, Path(directory)
        super().__init__(self.directory, name)
        self.data = self.directory / "data"
        self.extra = list(flags)
        # The members of its cluster, including itself. Empty for a member that starts with --join.
        self.cluster = [self]
        self.directory.mkdir(parents=True, exist_ok=True)

    def command(self):
        return self.spec.words

    def start(self):
        """Starts the process; returns the seconds from exec until it serves."""
        return self.wait(self.launch())

    def launch(self):
        begun = time.perf_counter()
        members = [initial_cluster(self.cluster)] if self.cluster else []
        self.spawn(self.command(), [*members, *FLAGS, *self.extra])
        return begun

    def wait(self, begun, within=READY_WITHIN):
        """Waits until it says it is ready and a linearizable get succeeds; returns the seconds since `begun`."""
        while True:
            if self.process.poll() is not None:
                raise Failed(f"{self.spec.name} ended with {self.process.returncode}: {log_tail(self.log)}")
            if time.perf_counter() - begun > within:
                raise Failed(f"{self.spec.name} is not ready after {within} s: {log_tail(self.log)}")
            try:
                with self.channel(timeout=10) as channel:
                    channel.call(wire.KV + "Range", wire.get(b"ready"))
                if b"true" in self.http("/health"):
                    return time.perf_counter() - begun
            except (OSError, wire.Refused):
                pass
            # A pause of 1 % of the time so far keeps the result accurate, and leaves the CPU to a long start.
            time.sleep(max(0.001, (time.perf_counter() - begun) / 100))

    def http(self, path):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.client_port}{path}", timeout=10) as answer:
            return answer.read()

    @property
    def pid(self):
        return self.process.pid

    @property
    def endpoint(self):
        return f"127.0.0.1:{self.client_port}"

    def channel(self, timeout=120):
        return wire.Channel(self.client_port, timeout=timeout)

    def remove(self):
        self.close()
        shutil.rmtree(self.directory, ignore_errors=True)

    # What the kernel says.

    def cpu(self):
        """CPU seconds of the process, all threads, those that have ended too, to the nanosecond."""
        return time.clock_gettime((~self.pid << 3) | 2)

    def memory(self):
        """RSS, its peak and its anonymous part, in MiB."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        return {name: int(re.search(rf"{name}:\s+(\d+)", status)[1]) / 1024 for name in ("VmRSS", "VmHWM", "RssAnon")}

    def rss(self):
        """RSS in bytes."""
        return round(self.memory()["VmRSS"] * 2**20)

    def written(self):
        return written(self.directory)

    def metric(self, name):
        for line in self.http("/metrics").decode().splitlines():
            if line.startswith(name + " "):
                return float(line.split()[1])
        raise Failed(f"{self.spec.name} has no metric {name}")

    def fsyncs(self):
        return self.metric("etcd_disk_wal_fsync_duration_seconds_count")

    def disk_bytes(self):
        total = 0
        for path in self.data.rglob("*"):
            # The server may delete a file at any time.
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_blocks * 512
        return total


class Proxy(Settling):
    """A proxy before a member. It looks like a server to the tools."""

    def __init__(self, name, words, member):
        self.name, self.directory = name, member.directory
        self.client_port = member.ports.take()
        log = self.directory / f"{name}.log"
        self.process = launch([*words, f"--listen-addr={self.endpoint}", f"--endpoints={member.endpoint}"], log)
        deadline = time.perf_counter() + 30
        while True:
            try:
                self.channel().call(wire.KV + "Range", wire.get(b"ready"))
                return
            except (OSError, wire.Refused):
                if time.perf_counter() > deadline:
                    raise Failed(f"{name} is not ready: {log_tail(log)}") from None
                time.sleep(0.01)

    pid, cpu, memory, rss = Server.pid, Server.cpu, Server.memory, Server.rss
    endpoint, channel, kill = Server.endpoint, Server.channel, Server.kill


@contextlib.contextmanager
def zeros_written(server):
    """Traces the server with strace. Yields a list, which gets the size of each write that starts with 64 zero bytes."""
    sizes, prefix = [], server.directory / "strace"
    words = ["strace", "-ff", "-s", "64", "-o", str(prefix), "-e", "trace=/^p?write", "-p", str(server.pid)]
    tracer = launch(words, stderr=subprocess.PIPE, text=True)
    try:
        if "attached" not in (line := tracer.stderr.readline()):
            raise Failed(f"strace cannot attach: {line}")
        wait_all_traced(server.pid)
        yield sizes
    finally:
        tracer.terminate()
        tracer.communicate()
    for path in server.directory.glob("strace.*"):
        sizes += map(int, re.findall(r'^[^"\n]*"(?:\\0){64}".* = (\d+)$', path.read_text(), re.M))


def wait_all_traced(pid, within=10):
    deadline = time.perf_counter() + within
    while time.perf_counter() < deadline:
        states = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/status")]
        if all(re.search(r"TracerPid:\t[1-9]", state) for state in states):
            return
        time.sleep(0.02)
