#!/usr/bin/env python3
"""Runs kv and etcd on networks with faults, and fails if kv exceeds a limit of cases.py. SCALE is the number of runs."""

import argparse
import fnmatch
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / name) for name in ("harness", "perf")]
import report
from cases import CASES
from launcher import ISOLATED, launch, log_tail, run, scaled

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
PAGE = ROOT / "docs/reference/network-faults.md"
PAGE_RESULTS = ROOT / "docs/performance/raw/network.jsonl"

# Seconds for one run. Only a case that hangs takes this long.
TIME_LIMIT = 240
PACKAGES = {"ip": "iproute2", "tc": "iproute2", "nft": "nftables", "openssl": "openssl", "nsenter": "util-linux"}


class Runner:
    """Runs cases of one server, and adds them to `results`. A failed run keeps its directory."""

    def __init__(self, server, program, results):
        self.server = server
        self.program = program.resolve()
        self.version = re.search(r"\d+\.\d+\.\S+", run(program.absolute(), "--version"))[0]
        self.results = results

    def run_all(self, names, jobs):
        """Returns the number of failed runs."""
        runs = names * scaled(1)
        with ThreadPoolExecutor(jobs) as pool:
            passed = list(pool.map(self.passes, [name for name in runs if not CASES[name].runs_alone]))
        passed += [self.passes(name) for name in runs if CASES[name].runs_alone]
        return passed.count(False)

    def passes(self, name):
        directory = Path(tempfile.mkdtemp(prefix=f"kv-network-{name}-"))
        title = f"{self.server} {name}"
        result = self.measure(name, directory)
        if result is None:
            print(f"FAILED {title}: no result; see {directory}\n{log_tail(directory / 'case.log', 8)}", flush=True)
            return False

        self.results.append(result)
        violations = list(report.violations(result, self.results)) if self.server == "kv" else []
        if violations:
            print(f"FAILED {title}: {result.describe()}; {'; '.join(violations)}; see {directory}", flush=True)
            return False

        print(f"{title}: {result.describe()}", flush=True)
        shutil.rmtree(directory)
        return True

    def measure(self, name, directory):
        # With this name, kv takes the command lines of etcd and its proxy.
        (directory / "etcd").symlink_to(self.program)
        process = launch([*ISOLATED, sys.executable, "-u", HERE / "trial.py", name, directory], directory / "case.log")
        try:
            process.wait(TIME_LIMIT)
        except subprocess.TimeoutExpired:
            process.kill()
        if process.wait() != 0:
            return None

        values = json.loads((directory / "values.json").read_text())
        return report.Result(self.server, self.version, time.strftime("%F"), name, values)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("patterns", nargs="*", default=["*"], help="the cases to run, such as 'mtu_*'")
    parser.add_argument("--kv", type=Path, help="the binary to test")
    parser.add_argument("--etcd", type=Path, help="the etcd to compare with")
    parser.add_argument("--jobs", type=int, default=4, help="the number of concurrent cases")
    parser.add_argument("--out", type=Path, default=ROOT / "target/network.jsonl", help="the file for the raw results")
    parser.add_argument("--reuse", type=Path, help="earlier raw results, for the servers and cases that do not run now")
    parser.add_argument("--page", action="store_true", help="write the page of the book, and its raw results")
    arguments = parser.parse_args()

    if not any([arguments.kv, arguments.etcd, arguments.page]):
        parser.error("nothing to do: pass --kv, --etcd or --page")
    for pattern in arguments.patterns:
        if not fnmatch.filter(CASES, pattern):
            parser.error(f"no case matches {pattern}: choose from {' '.join(CASES)}")
    return arguments


def main():
    arguments = parse_arguments()
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    for program, package in PACKAGES.items():
        if not shutil.which(program):
            sys.exit(f"{program} is missing: install {package}")

    names = [name for name in CASES if any(fnmatch.fnmatch(name, pattern) for pattern in arguments.patterns)]
    results = report.load(arguments.reuse) if arguments.reuse else []
    arguments.out.parent.mkdir(parents=True, exist_ok=True)

    # etcd is first, because a limit can depend on its results.
    failed = 0
    for server, program in [("etcd", arguments.etcd), ("kv", arguments.kv)]:
        if program:
            results = [result for result in results if result.server != server or result.case not in names]
            failed += Runner(server, program, results).run_all(names, arguments.jobs)
            report.save(results, arguments.out)

    if arguments.page:
        PAGE.write_text(report.page(results))
        report.save(results, PAGE_RESULTS)
    if failed:
        sys.exit(f"failed runs: {failed}")


if __name__ == "__main__":
    main()
