"""Measures what archiving costs, what a disaster loses, and how fast a restore replays. Exits with 1 if a goal is missed."""

import json
import os
import re
import statistics
import sys
import time
from pathlib import Path

from stage import KV, TIMEOUT, Stage, scaled, until

MEGABYTES = scaled(1024)
CHANGES = scaled(1_000_000)
SECONDS = scaled(30)
INTERVAL = 10
PAIRS = 5
# The loaded keys are not overwritten, so the data keeps its size.
PUTS = ["bench", "put", "--prefix=load/", "--key-space-size=100000", "--conns=4", "--clients=64"]
STEADY = [*PUTS, "--rate=2000", "--val-size=256"]


def peak_mib(process):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) / 1024


def p99_ms(stage):
    report = stage.kv(*STEADY, f"--duration={SECONDS}s", "--write-out=json", stage.endpoints)
    return json.loads(report)["latency_ms"]["p99"]


def p99_ratio(stage):
    """Measures one pair: with an archiver that continues its chain, and then at once without one."""
    archiver = stage.start_archiver(f"--interval={INTERVAL}s", "--base-pause=24h")
    stage.wait_for_archive()
    archived = p99_ms(stage)

    archiver.terminate()
    archiver.wait()
    alone = p99_ms(stage)
    print(f"put p99: {alone:.2f} ms alone, {archived:.2f} ms with the archiver", flush=True)
    return archived / alone


def costs(stage):
    stage.start_cluster(3, flags=[f"--quota-backend-bytes={8 << 30}"])
    for batch in range(MEGABYTES * 8):
        puts = [{"request_put": {"key": b"data/%d/%d" % (batch, number), "value": os.urandom(1024)}} for number in range(128)]
        until(lambda: stage.call("kv/txn", success=puts))
    load = stage.launch([KV, *STEADY, "--duration=1h", stage.endpoints], "load")
    archiver = stage.start_archiver(f"--interval={INTERVAL}s", "--base-pause=10s")
    until(lambda: "begins with" in stage.log(), 10 * TIMEOUT)
    # The first test restore begins now.
    yield "peak memory without a test restore, MiB", peak_mib(archiver), "<", 256
    until(lambda: "has passed" in stage.log(), 10 * TIMEOUT)

    # A change of roles begins a new chain. The first one is then replayed and compared with it, which needs the most memory.
    stage.call("auth/role/add", name="reader")
    until(lambda: stage.log().count("has passed") >= 3, 20 * TIMEOUT)
    assert stage.chains()[0]["test"]["compared_with"]
    # This has no goal: it is the size of two indexes, which grows with the number of keys.
    print(f"peak memory with a test restore: {peak_mib(archiver):.1f} MiB")

    load.kill()
    archiver.terminate()
    archiver.wait()
    ratio = statistics.median(p99_ratio(stage) for _ in range(PAIRS))
    yield "rise of put p99, %", 100 * (ratio - 1), "<", 20

    # The archiver dies too, shortly before it would store the next segment.
    archiver = stage.start_archiver(f"--interval={INTERVAL}s", "--base-pause=24h")
    stage.wait_for_archive()
    stage.launch([KV, *STEADY, "--duration=1h", stage.endpoints], "load")
    start = stage.revision()
    until(lambda: stage.chains()[-1]["to"]["revision"] > start)
    end = time.monotonic() + INTERVAL - 1
    until(lambda: time.monotonic() > end)
    newest = stage.revision()
    for process in [archiver, *(member.process for member in stage.members)]:
        process.kill()
    killed, start = time.time(), time.monotonic()
    restored = stage.restore()[1]
    print(f"restore of {MEGABYTES} MiB: {time.monotonic() - start:.1f} s, up to revision {restored} of {newest}")
    last = max((chain["to"] for chain in stage.chains()), key=lambda end: end["revision"])
    assert last["revision"] == restored
    yield "writes lost with all members, s", killed - last["time_ms"] / 1000, "<", INTERVAL + 2


def replay(stage):
    """Each change is a revision of its own, which is the slowest case. The time is that of the whole command."""
    stage.start_cluster()
    archiver = stage.start_archiver("--base-pause=1h")
    stage.wait_for_archive()
    stage.kv(*PUTS, f"--total={CHANGES}", "--val-size=100", stage.endpoints)
    stage.wait_for_archive()
    archiver.kill()
    start = time.monotonic()
    changes = stage.restore()[1] - 1
    yield "replayed changes per second", changes / (time.monotonic() - start), ">", 200_000


def main():
    missed = False
    for scenario in [replay, costs]:
        stage = Stage(os.environ.get("MINIO"))
        try:
            for name, value, relation, goal in scenario(stage):
                is_met = value < goal if relation == "<" else value > goal
                missed |= not is_met
                print(f"{name}: {value:.1f} (goal {relation} {goal}){'' if is_met else ' MISSED'}", flush=True)
        finally:
            stage.close()
    sys.exit(missed)


main()
