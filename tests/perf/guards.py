#!/usr/bin/env python3
"""Performance checks that do not depend on timing: compares counts and sizes of a running server with guards.json.

    guards.py KV            runs the checks; needs strace and valgrind
    guards.py KV --update   writes the measured instructions and allocations into guards.json

Under valgrind, a request takes about as long as a turn of the fair queue. So a slow or busy machine has more turns for
each request. The counts leave out their cost.

The cost of a page at 200k keys versus 2k keys is checked in src/data/state/mvcc/index/tests/mod.rs, by counting index nodes.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import process
import wire
from process import Server
from process import Spec
from tools import Tools

STORED = Path(__file__).with_name("guards.json")
CLIENTS, PUTS = 100, 5000
ATTEMPTS = 3
UNDER_VALGRIND = 300


def bench(kv, server, *words):
    return Tools(kv).bench(server, *words)[0]


def syncs(kv, server):
    """How many log syncs 1000 puts of 100 clients cost, as the server's own metric counts them."""
    before = server.fsyncs()
    words = ("put", "--val-size=256", "--key-space-size=10000", f"--total={PUTS}")
    done = bench(kv, server, 10, CLIENTS, *words)
    assert done["requests"] == PUTS, f"{done['requests']} of {PUTS} puts succeeded"
    return (server.fsyncs() - before) * 1000 / PUTS


def guard_syncs(kv, stored, new_server):
    limit = stored["syncs_per_1000_puts"]
    with new_server() as server:
        least = min(syncs(kv, server) for _ in range(ATTEMPTS))
        yield 0 < least <= limit, f"{least:.1f} log syncs for 1000 puts of {CLIENTS} clients, at most {limit}"


def guard_metric_is_true(kv, stored, new_server):
    if not shutil.which("strace"):
        yield False, "cannot count the syncs: install strace"
        return
    with new_server() as server:
        report = server.directory / "strace"
        words = ["strace", "-f", "-y", "-o", str(report), "-e", "trace=fdatasync,fsync", "-p", str(server.pid)]
        tracer = subprocess.Popen(words, stderr=subprocess.PIPE, text=True)
        try:
            if "attached" not in tracer.stderr.readline():
                yield False, "strace cannot attach: run as root, or set kernel.yama.ptrace_scope=0"
                return
            process.wait_all_traced(server.pid)
            before, puts = server.fsyncs(), 200
            channel = server.channel()
            channel.pipeline(wire.KV + "Put", [wire.put(b"guard", os.urandom(256)) for _ in range(puts)], in_flight=1)
            channel.close()
            told = server.fsyncs() - before
        finally:
            tracer.terminate()
            tracer.communicate()
        calls = [line for line in report.read_text().splitlines() if re.search(r"\bf(data)?sync\(\d+<[^>]*/wal/", line)]
        yield len(calls) >= puts, f"{puts} puts one by one, {len(calls)} syncs of log files seen by strace"
        close = abs(told - len(calls)) <= 0.02 * puts + 2
        yield close, f"the metric says {told:.0f} log syncs, strace {len(calls)}"


def guard_idle_memory(kv, stored, new_server):
    limit = stored["idle_rss_mib"]
    with new_server() as server:
        server.settle(5)
        memory = server.memory()["VmRSS"]
        yield memory <= limit, f"{memory:.0f} MiB without keys, at most {limit}"


def guard_memory(kv, stored, new_server):
    keys, limit = 200_000, stored["rss_mib_at_200k_keys"]
    with new_server() as server:
        words = ("txn-put", "--key-size=64", "--val-size=256", f"--key-space-size={keys}", "--txn-ops=100", f"--total={keys // 100}")
        bench(kv, server, 4, 8, *words)
        # The write buffer is freed after the next flush.
        deadline = time.perf_counter() + 20
        while (memory := server.memory()["VmRSS"]) > limit and time.perf_counter() < deadline:
            time.sleep(0.1)
        yield memory <= limit, f"{memory:.0f} MiB at {keys} keys of 320 bytes, at most {limit}"


def guard_bytes_written(kv, stored, new_server):
    """Counts the bytes in a member's write calls. One client sends the requests in turn, so timing cannot change the log's batches."""
    for batch, requests in ((1, 2000), (100, 200)):
        limit = stored[f"bytes_per_put_in_batches_of_{batch}"]
        puts = ([wire.put(os.urandom(8), os.urandom(256)) for _ in range(batch)] for _ in range(requests))
        txns = [b"".join(wire.field(2, wire.field(2, put)) for put in some) for some in puts]
        with new_server() as server, server.channel() as channel:
            io = Path(f"/proc/{server.pid}/io")
            before = int(re.search(r"wchar: (\d+)", io.read_text())[1])
            channel.pipeline(wire.KV + "Txn", txns, in_flight=1)
            # A defragmentation flushes the tables.
            channel.call(wire.MAINTENANCE + "Defragment", b"")
            written = (int(re.search(r"wchar: (\d+)", io.read_text())[1]) - before) / (batch * requests)
            yield written <= limit, f"{written:.0f} bytes written for each put of 256 bytes in batches of {batch}, at most {limit}"


def guard_instructions(kv, stored, new_server, update=False):
    if not shutil.which("valgrind"):
        yield False, "cannot count instructions and allocations: install valgrind"
        return
    measured = under_callgrind(kv)
    if update:
        stored.update(measured)
        STORED.write_text(json.dumps(stored, indent=2) + "\n")
    for name, value in measured.items():
        limit, allowed = stored[name], stored["tolerance"]
        # A count of zero means that callgrind's output was not understood.
        yield 0 < value <= limit * (1 + allowed), f"{name} {value:.1f}, at most {limit:.1f} and {allowed:.0%}"
        if value < limit * (1 - allowed):
            yield True, f"{name} became better: store it with --update"


class Callgrind(Server):
    """A server under callgrind, which can be asked for what was executed since it was last asked."""

    def command(self):
        words = ["valgrind", "--tool=callgrind", f"--callgrind-out-file={self.directory}/out", "--separate-threads=no"]
        # The threads of sled spin while they start. With the default scheduler of valgrind, that takes minutes.
        words.append("--fair-sched=yes")
        return [*words, *super().command()]

    def executed(self, has_requests=False):
        """Instructions since the last time, and calls of the allocator by whoever."""
        known = set(self.directory.glob("out.*"))
        subprocess.run(["callgrind_control", "--dump", str(self.pid)], check=True, capture_output=True)
        deadline = time.perf_counter() + 60
        while not (new := set(self.directory.glob("out.*")) - known):
            assert time.perf_counter() < deadline, "callgrind wrote no dump"
            time.sleep(0.05)
        text = new.pop().read_text()
        if has_requests:
            check_names(text)
        return instructions(text), allocations(text)


ALLOCATE = re.compile(r"mi_(malloc|zalloc|calloc|realloc|rezalloc)\w*$")
# Rust calls mimalloc through these functions, unless they are inlined.
RUST_ALLOCATE = re.compile(r".*__rust_(alloc|alloc_zeroed|realloc)$")
# A turn ends after a millisecond of work, so a slower machine has more turns for each request.
BY_THE_CLOCK = "<kv_overload::turns::Turns>::wait"
# Runs once for each turn, when the task that starts it ends.
TURN_STARTED = re.compile(r"core::ptr::drop_glue::<.*Turns>::dispatch")
# The slope of a get's instructions against its turns. Most of them are in tokio, so no function has them all.
TURN_INSTRUCTIONS = 4500


def calls(text):
    """Yields the caller, the callee and the count of each call in a callgrind file with compressed names."""
    names, caller, callee = {}, "", ""

    def name(word):
        number, _, rest = word.partition(" ")
        if rest:
            names[number] = rest
        return names.get(number, "")

    for line in text.splitlines():
        if line.startswith("fn="):
            caller = name(line[3:])
        elif line.startswith("cfn="):
            callee = name(line[4:])
        elif line.startswith("calls="):
            yield caller, callee, int(line[6:].split()[0])


def check_names(text):
    """Fails if the compiler names the functions of a turn differently. Their cost would then count as that of a request."""
    callees = {callee for _, callee, _ in calls(text)}
    similar = [name for name in callees if "Turns" in name]
    assert BY_THE_CLOCK in callees and any(map(TURN_STARTED.match, callees)), f"update the names in guards.py: {similar}"


def instructions(text):
    """Instructions that do not depend on the clock."""
    total = int(re.search(r"^(?:totals|summary): (\d+)", text, re.M)[1])
    turns = sum(count for _, callee, count in calls(text) if TURN_STARTED.match(callee))
    return total - turns * TURN_INSTRUCTIONS


def allocations(text):
    """Calls of the allocator that do not depend on the clock."""
    total = 0
    for caller, callee, count in calls(text):
        allocates = ALLOCATE.match(callee) or RUST_ALLOCATE.match(callee)
        is_inside = caller.startswith(("mi_", "_mi_")) or RUST_ALLOCATE.match(caller)
        if allocates and not is_inside and not caller.startswith(BY_THE_CLOCK):
            total += count
    return total


def phase(server, channel, method, messages):
    """Instructions and allocations of one of the requests; what the server does when idle is taken off."""
    server.executed()
    begun = time.perf_counter()
    channel.pipeline(wire.KV + method, messages, in_flight=1)
    seconds = time.perf_counter() - begun
    busy = server.executed(has_requests=True)
    time.sleep(1)
    idle = server.executed()
    return [(b - i * seconds) / len(messages) for b, i in zip(busy, idle)]


def under_callgrind(kv):
    """Instructions and allocations of one put and one get, each alone on an idle server; the least of a few tries."""
    with tempfile.TemporaryDirectory(dir=STORED.parents[2] / "target") as directory:
        # The tables are flushed by the clock, behind the acknowledged puts: a slow machine would count more of it.
        # With syncs, the count varies more between runs.
        server = Callgrind(Spec("kv", [kv, "server", "--backend-batch-interval=1h", "--unsafe-no-fsync"], ""), directory)
        try:
            server.start()
            channel = server.channel()
            requests = {"put": lambda: wire.put(b"guard-key", os.urandom(256)), "get": lambda: wire.get(b"guard-key")}
            measured = {}
            for what, method in (("put", "Put"), ("get", "Range")):
                message = [requests[what]() for _ in range(UNDER_VALGRIND)]
                channel.pipeline(wire.KV + method, message[:100], in_flight=1)
                server.settle(5)
                samples = [phase(server, channel, method, message) for _ in range(ATTEMPTS)]
                measured[f"{what}_instructions"] = round(min(sample[0] for sample in samples))
                measured[f"{what}_allocations"] = round(min(sample[1] for sample in samples), 1)
            channel.close()
            return measured
        finally:
            server.kill()


def main():
    kv = str(Path(sys.argv[1]).resolve())
    update = "--update" in sys.argv
    stored = json.loads(STORED.read_text())
    target = STORED.parents[2] / "target"
    target.mkdir(exist_ok=True)
    wrong = 0
    with tempfile.TemporaryDirectory(dir=target) as directory:
        made = iter(range(100))

        class Fresh(Server):
            def __init__(self):
                super().__init__(Spec("kv", [kv, "server"], ""), f"{directory}/{next(made)}")

            def __enter__(self):
                self.start()
                return self

            def __exit__(self, *_):
                self.remove()

        guards = [guard_syncs, guard_metric_is_true, guard_idle_memory, guard_memory, guard_bytes_written]
        for guard in guards:
            for result in guard(kv, stored, Fresh):
                wrong += show(result)
        for result in guard_instructions(kv, stored, Fresh, update):
            wrong += show(result)
    return 1 if wrong else 0


def show(result):
    good, text = result
    print("ok   " if good else "WRONG", text, flush=True)
    return not good


if __name__ == "__main__":
    sys.exit(main())
