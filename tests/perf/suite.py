#!/usr/bin/env python3
"""Compares kv with a real etcd on this machine, and measures kv alone at a large scale.

    suite.py run --kv KV --etcd ETCD --only puts,reads --out first.json      prints a table, and writes only the raw file
    suite.py run --kv KV --etcd ETCD --only puts,reads --reuse first.json    the same, but only kv runs
    suite.py report first.json                                               writes the pages in docs/
    suite.py report docs/performance/raw/results.json first.json             the same, and keeps the other scenarios

The raw file is saved after each trial, so an interrupted run keeps its results.
"""

import argparse
import json
import os
import re
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import process
import production
import proxies
import report
import rows
import scale
import scenarios
import small
from tools import Tools
from trial import Trial

ROOT = Path(__file__).resolve().parents[2]
DIST = ROOT / "target/x86_64-unknown-linux-gnu/dist/kv"
PAIRS = production.PAIRS | small.PAIRS | scenarios.PAIRS | proxies.PAIRS
GROUPS = {
    "production": list(production.PAIRS),
    "small": list(small.PAIRS),
    "comparison": [*scenarios.PAIRS, *proxies.PAIRS],
    "scale": scale.SCENARIOS,
}
SCENARIOS = {scenario.__name__: scenario for group in GROUPS.values() for scenario in group}
# Nearly idle servers do not disturb each other.
SIDE_BY_SIDE = [scenarios.idle, *small.PAIRS]
# If other processes use more than this share of a core, a trial gets a warning.
DISTURBED = 0.1


def program(path):
    if not os.access(path, os.X_OK):
        raise argparse.ArgumentTypeError(f"{path} is not an executable file")
    return os.path.abspath(path)


def selection(text):
    chosen = []
    for name in text.split(","):
        if name not in GROUPS | SCENARIOS:
            raise argparse.ArgumentTypeError(f"unknown scenario {name}: choose from {', '.join(GROUPS | SCENARIOS)}")
        chosen += GROUPS.get(name) or [SCENARIOS[name]]
    return list(dict.fromkeys(chosen))


def raw_file(path):
    try:
        return json.loads(Path(path).read_text())
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"cannot read {path}: {error}") from None


def arguments():
    listing = "scenarios:\n" + "\n".join(f"  {name:14} {scenario.__doc__}" for name, scenario in SCENARIOS.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=listing, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="measure")
    run.add_argument("--kv", type=program, default=str(DIST), help="the name of its directory is recorded as the build profile")
    run.add_argument("--make-run", type=program, help="the binary of `make run`, which headline and command_line measure too")
    run.add_argument("--commit", help="the commit of the binaries (default: that of this checkout)")
    run.add_argument("--benchmark", type=program, help="etcd's load generator (default: the one beside --etcd)")
    run.add_argument("--etcd", type=program, help="without it, only kv runs")
    run.add_argument("--only", type=selection, default=",".join(GROUPS), help=f"scenarios, or the groups {', '.join(GROUPS)}")
    run.add_argument("--pairs", type=int, help="how often each scenario of the comparison runs on each server")
    run.add_argument("--reuse", type=raw_file, metavar="RAW", help="take etcd's figures from an earlier run, where it has them")
    run.add_argument("--quick", action="store_true", help="use tiny sizes, to test the benchmark itself")
    run.add_argument("--round-trips", type=int, nargs="+", default=production.ROUND_TRIPS, metavar="MS", help="for distance")
    run.add_argument("--sync", type=int, default=production.SLOW_SYNC, metavar="MS", help="the time that slow_disk adds to each sync")
    run.add_argument("--apiserver", type=program, default=os.environ.get("KUBE_APISERVER") or None, help="for api_server")
    run.add_argument("--window", type=int, default=small.WINDOW, metavar="SECONDS", help="how long api_server and trickle measure a load")
    run.add_argument("--scale-keys", type=float, metavar="MILLIONS", help="the size of many_keys (default: up to 100, as time allows)")
    run.add_argument("--scale-gb", type=float, metavar="GB", help="the size of much_data (default: up to 20, as time allows)")
    default = ROOT / time.strftime("target/bench/%Y%m%d-%H%M%S.json")
    run.add_argument("--out", type=Path, default=default, metavar="RAW", help="the raw file; the servers' data goes beside it")
    run.add_argument("--report", type=Path, metavar="ROOT", help="also write the pages below this directory")
    pages = commands.add_parser("report", help="write the pages from raw files")
    pages.add_argument("raw", type=raw_file, nargs="+", help="a later file replaces the scenarios of an earlier one")
    pages.add_argument("--root", type=Path, default=ROOT, help="the directory with docs/ and README.md")
    return parser.parse_args()


def spec(name, *words):
    return process.Spec(name, list(words), re.search(r"\d+\.\d+\S*", process.first_line(words[0], "--version"))[0])


def client(scenario, args):
    """Names the source of a scenario's load. No scenario has a choice of clients."""
    if scenario is production.headline:
        return "etcd's `benchmark`"
    if scenario is scenarios.command_line:
        return "`kv` and `etcdctl`"
    if scenario in production.PAIRS:
        return "etcd's Go library"
    if scenario is small.api_server:
        return f"the API server of {process.first_line(args.apiserver, '--version')}"
    if scenario in (small.trickle, *scale.SCENARIOS):
        return "Python"
    return "`kv bench` or Python"


def find_benchmark(args):
    path = args.benchmark or (args.etcd and Path(args.etcd).with_name("benchmark"))
    if not path or not os.access(path, os.X_OK):
        raise SystemExit("headline needs etcd's benchmark: put it beside --etcd, or pass --benchmark. tests/compat/migration/build.sh builds both")
    return path


def checkout_commit():
    commit = process.first_line("git", "-C", str(ROOT), "describe", "--always", "--dirty", "--exclude=*", "--abbrev=12")
    return "unknown" if " " in commit else commit


class Run:
    def __init__(self, args):
        if small.PAIRS.keys() & args.only:
            small.prepare(args)

        self.args = args
        self.tools = Tools(args.kv, find_benchmark(args) if production.headline in args.only else None)
        self.kv = spec("kv", args.kv, "server")
        self.make_run = args.make_run and spec(rows.MAKE_RUN, args.make_run, "server")
        self.etcd = args.etcd and spec("etcd", args.etcd)

        args.out.parent.mkdir(parents=True, exist_ok=True)
        machine = process.machine(args.out.parent)
        self.raw = {"quick": args.quick, "flags": process.FLAGS, "trials": []}
        # Each trial has these facts, because a page can combine several runs.
        self.facts = {"date": time.strftime("%Y-%m-%d"), "commit": args.commit or checkout_commit(), "machine": machine}

        earlier = args.reuse["trials"] if args.reuse else []
        self.reusable = [trial for trial in earlier if trial["server"] == "etcd" and not trial["failures"]]
        if any(args.reuse["quick"] != args.quick or trial["machine"]["cpu"] != machine["cpu"] for trial in self.reusable):
            raise SystemExit("the run of --reuse had other sizes or another processor: pass the same --quick, or measure etcd again")

    def scenario(self, scenario):
        if scenario in scale.SCENARIOS:
            self.trials(scenario, self.kv)
            return

        reused = [trial for trial in self.reusable if trial["scenario"] == scenario.__name__]
        self.raw["trials"] += reused
        specs = [self.etcd, self.kv] if self.etcd and not reused else [self.kv]
        if self.make_run and scenario in (production.headline, scenarios.command_line):
            specs.append(self.make_run)

        groups = [specs] if scenario in SIDE_BY_SIDE else [[it] for it in specs]
        for _ in range(self.args.pairs or (1 if self.args.quick else PAIRS[scenario])):
            for group in groups:
                self.trials(scenario, *group)

    def trials(self, scenario, *specs):
        """Runs a scenario on all these servers at once, and saves the results."""

        def measure(trial):
            with trial.attempt(scenario.__name__):
                scenario(trial)

        facts = self.facts | {"client": client(scenario, self.args)}
        if scenario in small.PAIRS:
            facts["machine"] = facts["machine"] | {"disk": small.DISK}

        trials = [Trial(it, self.tools, self.args) for it in specs]
        begun, foreign = time.perf_counter(), process.foreign_seconds()
        try:
            with ThreadPoolExecutor() as threads:
                for trial in trials[1:]:
                    threads.submit(measure, trial)
                measure(trials[0])
        finally:
            seconds = time.perf_counter() - begun
            others = max(0, process.foreign_seconds() - foreign) / seconds
            for trial in trials:
                profile = None if trial.spec is self.etcd else Path(trial.spec.words[0]).parent.name
                self.raw["trials"].append({
                    "scenario": scenario.__name__, "server": trial.spec.name, "version": trial.spec.version, "profile": profile, **facts,
                    "seconds": round(seconds, 1), "other_processes": round(others, 2), "figures": trial.figures, "failures": trial.failures,
                })
            self.args.out.write_text(json.dumps(self.raw, indent=1))
        warning = f", while other processes used {others:.0%} of a core" if others > DISTURBED else ""
        print(f"{scenario.__name__} on {' and '.join(it.name for it in specs)}: {seconds:.1f} s{warning}", flush=True)


def main():
    # The exception stops the servers, and deletes their data.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    args = arguments()
    if args.command == "report":
        results, root = rows.Results(rows.merge(args.raw)), args.root
    else:
        run = Run(args)
        print(f"raw results: {args.out}", flush=True)
        for scenario in args.only:
            run.scenario(scenario)
        results, root = rows.Results(run.raw), args.report
    report.print_table(results)
    if root:
        report.write(results, root)
    return int(any(trial["failures"] for trial in results.trials))


if __name__ == "__main__":
    sys.exit(main())
