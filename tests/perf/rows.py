"""The measures, and the raw results from which they are calculated.

A figure is named SCENARIO.NAME. Its value is the median of all its samples.
"""

import math
import statistics
from dataclasses import dataclass, replace

# The server name of the binary of `make run`, if it is measured beside another build of kv.
MAKE_RUN = "kv (release)"

# The multiples of each unit, from the largest.
UNITS = {
    "s": [(1, " s"), (1e-3, " ms"), (1e-6, " µs")],
    "B": [(2**30, " GiB"), (2**20, " MiB"), (2**10, " KiB"), (1, " B")],
    "GB": [(1e9, " GB")],
    "/s": [(1, "/s")],
    "%": [(0.01, " %")],
    "": [(1, "")],
}


def show(value, unit="", digits=3):
    """Formats a value with so many significant digits."""
    if value is None:
        return "–"
    factor, name = next((it for it in UNITS[unit] if abs(value) >= it[0]), UNITS[unit][-1])
    rounded = float(f"{value / factor:.{digits}g}")
    decimals = max(0, digits - 1 - math.floor(math.log10(abs(rounded)))) if rounded else 0
    return f"{rounded:,.{decimals}f}{name}"


def show_keys(count):
    return f"{count / 1e6:g} million" if count >= 1e6 else f"{count:,}"


class Results:
    def __init__(self, raw):
        self.raw, self.trials = raw, raw["trials"]
        self.samples = {}
        for trial in self.trials:
            for name, values in trial["figures"].items():
                self.samples.setdefault((trial["server"], f"{trial['scenario']}.{name}"), []).extend(values)

    def get(self, figure, server="kv"):
        values = self.samples.get((server, figure))
        return statistics.median(values) if values else None

    def curve(self, scenario, name, server="kv"):
        """Returns the figures SCENARIO.NUMBER.NAME by their number, in ascending order."""
        parts = (figure.split(".", 2) for owner, figure in self.samples if owner == server)
        numbers = sorted(int(it[1]) for it in parts if it[0] == scenario and it[1].isdigit() and it[2] == name)
        return {number: self.get(f"{scenario}.{number}.{name}", server) for number in numbers}

    def trial(self, figure, server="kv"):
        """Returns a trial of a figure's scenario, or None. All those trials are from one run."""
        scenario = figure.partition(".")[0]
        return next((it for it in self.trials if it["scenario"] == scenario and it["server"] == server), None)


def merge(runs):
    """Combines raw results. A run replaces its scenarios for all servers, so that no ratio compares two machines."""
    trials = []
    for run in runs:
        replaced = {trial["scenario"] for trial in run["trials"]}
        trials = [trial for trial in trials if trial["scenario"] not in replaced] + run["trials"]
    return {**runs[-1], "quick": any(run["quick"] for run in runs), "trials": trials}


def divide(value, base):
    return value / base if value is not None and base else None


@dataclass
class Row:
    """A measure. For a rate, more is better. Otherwise less is."""

    title: str
    figure: str
    unit: str
    # The figure of etcd, if it has another name.
    etcd_figure: str = None
    # The build of kv.
    server: str = "kv"

    def values(self, results):
        """Returns the value of etcd, that of kv, and their ratio."""
        etcd, kv = results.get(self.etcd_figure or self.figure, "etcd"), results.get(self.figure, self.server)
        return etcd, kv, divide(kv, etcd)

    def etcd_wins(self, results):
        etcd, kv, _ = self.values(results)
        return None not in (etcd, kv) and (etcd > kv if self.unit == "/s" else etcd < kv)


def compared(results):
    """Returns all measures that both servers have."""
    return [*HEADLINE, *API_SERVER, *TRICKLE, *MODEL, *production(results), *HISTORY, *LOOPBACK, *PROXY, *COMMAND_LINE]


def production(results):
    """Yields the measures of production.py, for each condition that has run."""
    for scenario, condition in (("distance", "round trip"), ("slow_disk", "per sync")):
        for time in results.curve(scenario, "leader.paced.p50"):
            for title, figure, unit in WRITES:
                for role in ("leader", "follower"):
                    yield Row(f"{time} ms {condition}: {title}, {role}", f"{scenario}.{time}.{role}.{figure}", unit)
    yield Row("30 ms round trip: new watch at a follower", "distance.30.watch.p50", "s")
    yield Row("50 ms round trip: failures of 200 puts of 140 kB at once", "distance.50.burst.failed", "")
    for time in (0, 50):
        yield Row(f"{time} ms round trip: catch up by a snapshot of 131 MB", f"catch_up.{time}.time", "s")
    yield Row("5 ms per sync at the receiver: catch up by a snapshot of 131 MB", "catch_up.slow.time", "s")
    yield Row("40 lists of 5 MB on one connection: median put", "one_connection.put.p50", "s")
    yield Row("40 lists of 5 MB on one connection: put p99", "one_connection.put.p99", "s")
    yield Row("40 lists of 5 MB on one connection: lists", "one_connection.put.rate", "/s")
    yield Row("quiet watches cancelled in 30 catch-ups", "quiet_watch.watch.failed", "")


HEADLINE = [
    Row("three members with TLS: puts", "headline.put.rate", "/s"),
    Row("three members with TLS: CPU per put", "headline.put.cpu", "s"),
    Row("three members with TLS: reads", "headline.read.rate", "/s"),
    Row("three members with TLS: CPU per read", "headline.read.cpu", "s"),
    Row("one member without TLS: puts", "headline.single.rate", "/s"),
    Row("one member without TLS: CPU per put", "headline.single.cpu", "s"),
]
HEADLINE += [replace(row, title=f"{row.title}, `make run`", server=MAKE_RUN) for row in HEADLINE]

API_SERVER = [
    Row(f"API server {condition}: {title}", f"api_server.{load}.{figure}", unit)
    for load, condition in (("rest", "at rest"), ("busy", "at 20 writes/s"))
    for title, figure, unit in (("share of a core", "cpu", "%"), ("memory", "memory", "B"), ("written per day", "daily", "GB"))
]

# In puts per second.
TRICKLES = (0.2, 1, 5)
TRICKLE = [Row(f"puts at {rate}/s: written per day", f"trickle.{rate}.daily", "GB") for rate in TRICKLES]

MODEL = [Row("model of Kubernetes: updates", "updates.rate", "/s")]

HISTORY = [
    Row("30 quiet watches of one key, 25,000 revisions: last event", "resume.short.time", "s"),
    Row("30 quiet watches of one key, 200,000 revisions: last event", "resume.long.time", "s"),
    Row("30 quiet watches of 1,000 keys, 200,000 revisions: last event", "resume.wide.time", "s"),
    Row("300 prefix watches replay on one stream", "replay.watches.time", "s"),
]

WRITES = [("median put at 500/s", "paced.p50", "s"), ("puts of 1 KiB", "small.rate", "/s"), ("puts of 64 KiB", "large.rate", "/s")]

LOOPBACK = [
    Row("puts of 100 clients: rate", "puts.rate", "/s"),
    Row("puts of 100 clients: CPU per put", "puts.cpu", "s"),
    Row("puts on three members: rate", "cluster_puts.rate", "/s"),
    Row("puts on three members: CPU per put", "cluster_puts.cpu", "s"),
    Row("puts of 64 KiB: rate", "large_puts.rate", "/s"),
    Row("puts of 64 KiB: CPU per put", "large_puts.cpu", "s"),
    Row("reads of 100 clients: rate", "reads.rate", "/s"),
    Row("reads of 100 clients: CPU per read", "reads.cpu", "s"),
    Row("put p99 at 500/s, a million keys", "million.p99", "s"),
    Row("put p99 at 500/s, one of three members down", "cluster_puts.member_down.p99", "s"),
    Row("progress notification beside writes, p99", "progress.p99", "s"),
    Row("memory after 100,000 puts, one member", "footprint.one.memory", "B"),
    Row("memory after 100,000 puts, three members", "footprint.three.memory", "B"),
    Row("memory per lease", "leases.memory", "B"),
    Row("idle member: memory", "idle.memory", "B"),
    Row("idle member: share of a core", "idle.cpu", "%"),
    Row("written per put, 100 clients, one member", "footprint.one.written", "B"),
    Row("written per put, 100 clients, three members", "footprint.three.written", "B"),
    Row("written per put, one client", "one_client.written", "B"),
    Row("HashKV of a million keys", "million.hash", "s"),
    Row("snapshot save, kv's format", "million.snapshot.native", "s"),
    Row("snapshot save, etcd's format", "million.snapshot.etcd", "s", etcd_figure="million.snapshot.native"),
    Row("longest put during a compaction", "million.compact.longest_put", "s"),
    Row("failover after SIGTERM", "failover.SIGTERM", "s"),
    Row("failover after a network failure", "failover.SIGSTOP", "s"),
    Row("Kubernetes objects: CPU per write", "kubernetes.cpu", "s"),
    Row("Kubernetes objects: written per write", "kubernetes.written", "B"),
    Row("Kubernetes objects: memory", "kubernetes.memory", "B"),
    Row("a million keys: memory", "million.memory", "B"),
    Row("a million keys: disk space", "million.disk", "B"),
    Row("a million keys: first page of 500 pods", "million.page.latency", "s"),
    Row("a million keys: count of the pods", "million.count.latency", "s"),
    Row("a million keys: restart after `kill -9`", "million.restart", "s"),
    Row("longest put during a defragmentation", "million.defragment.longest_put", "s"),
    Row("1000 watchers: CPU per event", "watchers.cpu", "s"),
    Row("1000 watchers: from put to event, p99", "watchers.p99", "s"),
    Row("failover after `kill -9`", "failover.SIGKILL", "s"),
    Row("one client: CPU per put", "lone_puts.cpu", "s"),
    Row("one client: put p50", "one_client.p50", "s"),
    Row("one client: zeros for preallocation, per put", "one_client.zeros", "B"),
    Row("written by the first start", "one_client.start.written", "B"),
]

PROXY = [
    Row("proxy: puts", "proxy.put.rate", "/s"),
    Row("proxy: CPU per put", "proxy.put.cpu", "s"),
    Row("proxy: linearizable reads", "proxy.linearizable.rate", "/s"),
    Row("proxy: CPU per linearizable read", "proxy.linearizable.cpu", "s"),
    Row("proxy: serializable reads", "proxy.serializable.rate", "/s"),
    Row("proxy: CPU per serializable read", "proxy.serializable.cpu", "s"),
    Row("proxy: repeated serializable reads", "proxy.repeated.rate", "/s"),
    Row("proxy: CPU per repeated serializable read", "proxy.repeated.cpu", "s"),
    Row("proxy: memory after these requests", "proxy.memory", "B"),
    Row("proxy, 1000 watchers: CPU per event", "proxy.event.cpu", "s"),
    Row("proxy, 1000 watchers: from put to event, p99", "proxy.event.p99", "s"),
    Row("proxy, 1000 watchers: memory", "proxy.event.memory", "B"),
    Row("proxy: memory per idle connection with a watch", "proxy.client.memory", "B"),
]

COMMAND_LINE = [
    Row("one small `get`", "command_line.small", "s"),
    *(Row(f"`get -w {form}`, 100,000 keys", f"command_line.{form}", "s") for form in ("simple", "json", "fields", "protobuf")),
    # etcdctl lacks these formats for a `get`.
    *(
        Row(f"`get -w {form}`, 100,000 keys, against `{other}`", f"command_line.{form}", "s", etcd_figure=f"command_line.{other}")
        for form, other in (("table", "simple"), ("pretty-json", "json"), ("yaml", "json"))
    ),
]
COMMAND_LINE += [replace(row, title=f"{row.title}, `make run`", server=MAKE_RUN) for row in COMMAND_LINE]

REQUESTS = {"put": "put", "get": "get", "page": "page of 500"}
OPERATIONS = {"join": "join of the second member", "compact": "compaction", "defragment": "defragmentation", "backup": "backup"}
