"""The scenarios that run only on kv, because their data is far beyond the size that etcd recommends."""

import shutil
import time

import data
import process
import wire
from process import Failed
from process import Server
from trial import LARGE_TXNS
from trial import SMALL_VALUE
from trial import compact
from trial import defragment
from trial import overwrites
from trial import require_keys
from trial import some_keys

NO_QUOTA = "--quota-backend-bytes=-1"
LARGE_VALUE = 4096
# Unless its size is given, a load ends after this many seconds. So both scenarios together take about 20 minutes.
MANY_KEYS_SECONDS, MUCH_DATA_SECONDS = 600, 150
JOIN_SECONDS = 1200
# The bytes that stay free on the disk, for the logs and for files that are being rewritten.
RESERVE = 4e9


def many_keys(trial):
    """up to 100 million keys on one member: memory, disk, restart, and the cost of requests"""
    step = trial.size(100_000, 1_000_000)
    last = max(step, round((trial.args.scale_keys or trial.size(1, 100)) * 1e6))
    trial.record("wanted", last)
    keys = seconds = 0
    with trial.server(LARGE_TXNS, NO_QUOTA) as server:
        while True:
            begun, first, keys = time.perf_counter(), keys, min(keys + step, last)
            data.load(server, first, keys, SMALL_VALUE)
            seconds += time.perf_counter() - begun
            limit = keys < last and reached_limit(server, 0 if trial.args.scale_keys else seconds)
            if limit or keys in (step, 10 * step, 30 * step, 100 * step, last):
                print(f"    {keys:,} keys after {seconds:.0f} s of loading", flush=True)
                trial.record(f"{keys}.load_rate", keys / seconds)
                trial.footprint(server, keys)
                with trial.attempt(f"requests at {keys} keys"):
                    requests(trial, server, keys)
                trial.restart(server, keys)
            if limit:
                trial.record(f"limit.{limit}", keys)
            if limit or keys == last:
                return


def reached_limit(server, seconds):
    """Returns the name of the resource that allows no more keys, or None."""
    # kv rejects writes near three quarters of the machine's memory.
    if server.rss() > 0.68 * process.machine(server.directory)["memory"]:
        return "memory"
    # A new checkpoint of the index is written beside the old one.
    if shutil.disk_usage(server.directory).free < RESERVE + server.disk_bytes() / 4:
        return "disk"
    return "time" if seconds > MANY_KEYS_SECONDS else None


def requests(trial, server, keys):
    count = trial.size(100, 2000)
    gets = [wire.get(key) for key in some_keys(keys, count)]
    pages = [wire.get(key, data.REGISTRY[1], limit=500) for key in some_keys(keys, count // 20)]
    with server.channel() as channel:
        # Fills the caches.
        channel.pipeline(wire.KV + "Range", gets + pages, in_flight=1)
    for _ in range(3):
        trial.one_by_one(server, f"{keys}.get", "Range", gets)
        trial.one_by_one(server, f"{keys}.page", "Range", pages)
    for _ in range(3):
        trial.one_by_one(server, f"{keys}.put", "Put", overwrites(keys, count))


def much_data(trial):
    """20 GB with 2 GiB of memory: a join, a compaction, a defragmentation and a backup, each beside puts"""
    wanted = (trial.args.scale_gb or trial.size(0.3, 20)) * 1e9
    # Each of two members also stores the keys, and a twentieth of the values twice.
    fits = (shutil.disk_usage(trial.args.out.parent).free - RESERVE) / 2.2
    last = round(min(wanted, fits) / LARGE_VALUE)
    if last <= 0:
        raise Failed(f"the disk has less than {RESERVE / 1e9:g} GB free")
    trial.record("wanted", wanted)
    flags = [LARGE_TXNS, NO_QUOTA, "--memory-limit=2GiB", "--snapshot-format=kv"]
    with trial.server(*flags) as first:
        keys, deadline = 0, time.perf_counter() + MUCH_DATA_SECONDS
        with trial.timed("load.time"):
            while keys < last and (trial.args.scale_gb or time.perf_counter() < deadline):
                loaded, keys = keys, min(keys + data.APPS, last)
                data.load(first, loaded, keys, LARGE_VALUE)
        trial.record("bytes", keys * LARGE_VALUE)
        if keys < last or fits < wanted:
            trial.record("limit.time" if keys < last else "limit.disk", keys)
        # Only a member with --join accepts joiners.
        first.stop()
        first.cluster = []
        first.extra += [f"--join={first.peer_url}", "--name=first"]
        first.start()
        trial.wait_for_deferred_work(first)
        second = Server(trial.spec, trial.directory(), [*flags, f"--join={first.peer_url}"], name="second")
        second.cluster = []
        try:
            with trial.attempt("join"), trial.beside_puts(first, "join"):
                join(first, second, keys)
            # A transaction in twenty leaves dead records in each file, so the defragmentation rewrites all of them.
            data.load(first, 0, keys, LARGE_VALUE, every=20)
            trial.wait_for_deferred_work(first)
            for step in (compact, defragment):
                with trial.attempt(step.__name__), trial.beside_puts(first, step.__name__):
                    step(first)
            with trial.attempt("backup"), trial.beside_puts(first, "backup"), first.channel() as channel:
                if (size := channel.download(wire.MAINTENANCE + "Snapshot")) < keys * LARGE_VALUE:
                    raise Failed(f"the snapshot has ended after {size} bytes")
            trial.record("peak_memory", max(member.memory()["VmHWM"] for member in (first, second)) * 2**20)
        finally:
            second.remove()


def join(first, second, keys):
    """Starts the second member, and waits until it votes and has all keys."""
    second.wait(second.launch(), JOIN_SECONDS)
    with first.channel() as channel:

        def voters():
            members = wire.parse(channel.call("/etcdserverpb.Cluster/MemberList", b""))[2]
            return sum(5 not in wire.parse(member) for member in members)

        process.until(lambda: voters() == 2, timeout=JOIN_SECONDS)
    require_keys(second, keys)


SCENARIOS = [many_keys, much_data]
