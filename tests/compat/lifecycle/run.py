#!/usr/bin/env python3
"""Performs the same operator's steps on the real etcd and on kv, and fails if kv ends worse.

machines.py describes the steps, plans.py draws random plans, and cases.py has the fixed ones.
"""

import argparse
import fnmatch
import json
import os
import random
import re
import shutil
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[1] / "harness"))
from cases import CASES, DIFFERENCES, REPORTED, WORSE
from launcher import ISOLATED, run
from machines import evidence
from plans import Plan, generate, generate_copies

# Seconds that a check waits for a machine which runs, but does not serve. A short wait keeps the suite quick, and can
# mistake a slow start for a failure. So a plan that ends worse runs again with the long one, and only that run counts.
QUICK, PATIENT = 5, 20


@dataclass
class Outcome:
    # same, better, worse, or expected: worse with a cause in DIFFERENCES.
    verdict: str
    detail: str = ""
    observed: str = ""
    logs: Path | None = None


def serving(check):
    return set("".join(check["histories"]))


def compare_check(etcd, kv, common):
    """Compares one observation. `common` has the markers that both sides have acknowledged."""
    etcd_count, kv_count = len(etcd["histories"]), len(kv["histories"])
    etcd_markers, kv_markers = set(etcd["markers"]) & common, set(kv["markers"]) & common

    if kv_count > max(etcd_count, 1):
        return "worse", "more histories"
    if etcd_count > kv_count > 0:
        return ("worse", "wrong side") if etcd_markers - kv_markers else ("better", "fewer histories")
    if serving(etcd) - serving(kv):
        return "worse", "fewer machines"
    if etcd_markers - kv_markers:
        return "worse", "lost writes"
    if serving(kv) - serving(etcd):
        return "better", "more machines"
    if kv_markers - etcd_markers:
        return "better", "more writes"
    return None


def compare(plan, etcd, kv):
    pairs = list(zip(etcd["checks"], kv["checks"]))
    # A side that ends a split must give up some of the markers that were written during it.
    whole = [(one, other) for one, other in pairs if len(one["histories"]) == 1]
    common = {marker for one, other in whole for marker in one["acknowledged"] if marker in other["acknowledged"]}

    found = [difference for pair in pairs if (difference := compare_check(*pair, common))]
    if kv["failed"] and not etcd["failed"]:
        found.append(("worse", "failed step"))

    # After a mistake, the first difference leaves the two sides in states for which the later steps were not written.
    worse = [difference for difference in found if difference[0] == "worse" and plan.is_correct]
    return next(iter(worse + found), ("same", ""))


def compare_with_promises(kv):
    """Judges a plan that etcd cannot perform."""
    for check in kv["checks"]:
        if len(check["histories"]) > 1:
            return "worse", "more histories"
        if serving(check) != set(check["expected"]):
            return "worse", "other machines"
        if set(check["promised"]) - set(check["markers"]):
            return "worse", "lost writes"
    return ("worse", "failed step") if kv["failed"] else ("same", "")


def describe(side, result):
    checks = ["|".join(check["histories"]) or "-" for check in result["checks"]]
    return f"{side}: {' '.join(checks)}" + (f", failed {result['failed']}" if result["failed"] else "")


class Runner:
    def __init__(self, programs, real, jobs):
        self.sides = {"etcd": real, "kv": programs}
        self.jobs = jobs

    def perform(self, plan, side, logs, patience):
        folder = logs / side
        folder.mkdir()
        awaited = (DIFFERENCES | REPORTED)[plan.name].evidence if side == "kv" and plan.name in WORSE else ""
        words = [HERE / "machines.py", plan.line, self.sides[side], self.sides["etcd"], patience, awaited]
        try:
            return json.loads(run(*ISOLATED, sys.executable, *words, cwd=folder))
        finally:
            for data in filter(Path.is_dir, folder.iterdir()):
                shutil.rmtree(data)

    def attempt(self, plan, patience):
        logs = Path(tempfile.mkdtemp(prefix=f"kv-lifecycle-{plan.name}-"))
        sides = ["kv"] if plan.needs_kv() else ["etcd", "kv"]
        with ThreadPoolExecutor(len(sides)) as pool:
            results = list(pool.map(lambda side: self.perform(plan, side, logs, patience), sides))

        verdict, detail = compare_with_promises(*results) if plan.needs_kv() else compare(plan, *results)
        if verdict == "worse" and not plan.is_correct and detail != "lost writes":
            found = evidence(logs / "kv", results[-1]["failed"])
            allowed = REPORTED if detail == "more histories" else DIFFERENCES
            causes = [name for name, difference in allowed.items() if re.search(difference.evidence, found)]
            if causes:
                verdict, detail = "expected", causes[-1]

        if verdict != "worse":
            shutil.rmtree(logs)
        return Outcome(verdict, detail, "; ".join(map(describe, sides, results)), logs)

    def judge(self, plan):
        outcome = self.attempt(plan, PATIENT if plan.name in WORSE else QUICK)
        if outcome.verdict == "worse" and outcome.detail not in ("more histories", "lost writes"):
            shutil.rmtree(outcome.logs)
            outcome = self.attempt(plan, PATIENT)
        if plan.name in WORSE and outcome.detail != plan.name:
            outcome = replace(outcome, verdict="worse", detail=f"{outcome.verdict} {outcome.detail}, but cases.py expects {plan.name}")

        lines = [f"{plan.name}: {outcome.verdict} {outcome.detail}".rstrip()]
        if outcome.verdict != "same":
            lines += [plan.line, outcome.observed]
        if outcome.verdict == "worse":
            lines.append(f"see {outcome.logs}")
        print("\n    ".join(lines), flush=True)
        return outcome

    def shrink(self, plan, outcome):
        """Leaves out steps for as long as the plan ends worse in the same way."""

        def fails(steps):
            tried = self.attempt(replace(plan, line=" ".join(steps)), PATIENT)
            shutil.rmtree(tried.logs, ignore_errors=True)
            return (tried.verdict, tried.detail) == (outcome.verdict, outcome.detail)

        # The founding and the last check stay. kv's own ways promise nothing without all their steps.
        steps = plan.line.split()
        while not plan.needs_kv():
            positions = range(len(steps) - 2, 0, -1)
            with ThreadPoolExecutor(self.jobs) as pool:
                results = pool.map(lambda at: fails(steps[:at] + steps[at + 1 :]), positions)
                needless = [at for at, is_needless in zip(positions, results) if is_needless]
            if not needless:
                break

            shortest = [step for at, step in enumerate(steps) if at not in needless]
            steps = shortest if fails(shortest) else steps[: needless[0]] + steps[needless[0] + 1 :]
        return " ".join(steps)


def check_entries():
    page = (HERE.parents[2] / "docs/differences.md").read_text()
    for name, difference in (DIFFERENCES | REPORTED).items():
        assert difference.entry in page, f"docs/differences.md has no entry for {name}: {difference.entry}"
    assert (DIFFERENCES | REPORTED).keys() == WORSE.keys(), "each expected difference needs a plan"


def select(options):
    if options.plan:
        return [Plan("plan", options.plan, is_correct=not options.mistake)]
    if options.random:
        first = int(os.environ.get("SEED") or random.randrange(10**9))
        print(f"SEED={first}")
        assert options.only in ([], ["copies"]), "the only other kind of random plan is: copies"
        draw = generate_copies if options.only else generate
        return [draw(seed) for seed in range(first, first + options.random)]

    plans = [plan for plan in CASES if any(fnmatch.fnmatch(plan.name, pattern) for pattern in options.only or "*")]
    assert plans, f"no case matches {options.only}"
    return plans


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="a directory with kv under etcd's three names")
    parser.add_argument("real", type=Path, help="a directory with the real etcd, etcdctl and etcdutl")
    parser.add_argument("only", nargs="*", help="patterns for the names of fixed cases; with --random, `copies` selects that kind of plan")
    parser.add_argument("--random", type=int, metavar="COUNT", help="run random plans from SEED on, instead of the fixed cases")
    parser.add_argument("--plan", default=os.environ.get("PLAN"), help="run only this line")
    parser.add_argument("--mistake", action="store_true", help="that line may end worse with an expected cause")
    parser.add_argument("--shrink", type=int, default=1, metavar="COUNT", help="shrink at most this many failed random plans")
    parser.add_argument("--jobs", type=int, default=6)
    options = parser.parse_intermixed_args()

    plans = select(options)
    runner = Runner(options.programs.absolute(), options.real.absolute(), options.jobs)
    with ThreadPoolExecutor(options.jobs) as pool:
        outcomes = list(pool.map(runner.judge, plans))

    failed = [(plan, outcome) for plan, outcome in zip(plans, outcomes) if outcome.verdict == "worse"]
    for plan, outcome in failed[: options.shrink if options.random else 0]:
        print(f"{plan.name}, shrunk: PLAN='{runner.shrink(plan, outcome)}'", flush=True)

    counts = Counter(outcome.verdict for outcome in outcomes)
    causes = Counter(outcome.detail for outcome in outcomes if outcome.verdict == "expected")
    print(f"expected differences: {', '.join(f'{count} {cause}' for cause, count in causes.most_common()) or 'none'}")
    print(f"lifecycle: {counts['same']} same, {counts['better']} better, {counts['expected']} worse as expected, {counts['worse']} worse")
    check_entries()
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
