#!/usr/bin/env python3
"""Runs etcd's own end-to-end tests, unchanged: run.py PROGRAMS DIRECTORY [LEFT-OUT TEST…]

PROGRAMS is a directory with etcd, etcdctl and etcdutl. The tests are compiled into DIRECTORY, which also gets their logs.
ONLY selects tests by patterns such as e2e/TestCtlV3Get*, even if they are left out.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1] / "harness"))
from launcher import ISOLATED, THREADS, log_tail, run

MODULE = "go.etcd.io/etcd/tests/v3"
PACKAGES = ["common", "e2e"]
# These tests measure delays, or need all processors to end in time. So no other test runs beside them.
ALONE = ("e2e/TestWatchDelay", "e2e/TestCtlV3AuthCertCNWithWithConcurrentOperation")
# With E2E_TEST_MINIMAL, `common` uses one member without TLS and three with TLS, and leaves out the cluster with automatic TLS.
ENVIRONMENT = {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin", "E2E_TEST_MINIMAL": "true"} | THREADS


def isolated(*words):
    """The tests use fixed ports, and some dial outside addresses. As process 1, the shell reaps orphans."""
    return [*ISOLATED, "sh", "-c", 'ip link set lo up && "$@"; exit', "sh", *words]


def build(out):
    """Compiles the tests, and returns their names."""
    run("go", "test", "-c", "-vet=off", "-tags=e2e", "-o", f"{out}/", *(f"{MODULE}/{name}" for name in PACKAGES), cwd=HERE)

    tests = []
    for package in PACKAGES:
        listed = run(*isolated(out / f"{package}.test", "-test.list=^Test"), env=ENVIRONMENT)
        tests += [f"{package}/{name}" for name in listed.split()]
    return tests


def outcome(programs, source, out, test):
    """Runs one test in its own process and network. Returns PASS, SKIP or FAIL."""
    package, name = test.split("/")
    log = out / f"{package}.{name}.log"
    words = isolated(out / f"{package}.test", f"-test.run=^{name}$", "-test.v", "-test.timeout=15m", f"-bin-dir={programs}")

    # The tests read ../fixtures. They also write to their working directory, so that must not be in Go's module cache.
    with tempfile.TemporaryDirectory(prefix="kv-") as top, log.open("wb") as file:
        Path(top, "fixtures").symlink_to(source / "fixtures")
        Path(top, package).mkdir()
        environment = ENVIRONMENT | {"HOME": top, "TMPDIR": top}
        subprocess.call(words, cwd=Path(top, package), env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    # The exit code also reports goroutines that are left. Some tests do not wait for theirs, which shows only if no other test follows.
    found = re.search(rf"(?ms)--- (PASS|SKIP): {name} .*^PASS$", log.read_text(errors="replace"))
    result = found[1] if found else "FAIL"
    print(f"{result} {test}" + (f": see {log}\n{log_tail(log)}" if result == "FAIL" else ""), flush=True)
    return result


def main():
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    programs, out = (Path(path).resolve() for path in sys.argv[1:3])
    left_out = set(sys.argv[3:])
    for tool in ["go", "ip", "unshare", "curl", *(programs / name for name in ["etcd", "etcdctl", "etcdutl"])]:
        if not shutil.which(tool, path=ENVIRONMENT["PATH"]):
            sys.exit(f"{tool} is missing: install it")

    tests = build(out)
    if unknown := left_out - set(tests):
        sys.exit(f"etcd has no test {', '.join(sorted(unknown))}: remove it from tests/compat/left-out.txt")
    if patterns := os.environ.get("ONLY", "").split():
        tests = [test for test in tests if any(fnmatch(test, pattern) for pattern in patterns)]
        left_out = set()
    tests = [test for test in tests if test not in left_out]

    source = Path(run("go", "list", "-m", "-f", "{{.Dir}}", MODULE, cwd=HERE).strip())
    run_test = partial(outcome, programs, source, out)
    with ThreadPoolExecutor(int(os.environ.get("JOBS") or 4)) as threads:
        counts = Counter(threads.map(run_test, [test for test in tests if not test.startswith(ALONE)]))
    counts.update(run_test(test) for test in tests if test.startswith(ALONE))

    print(f"upstream: {counts['PASS']} passed, {counts['FAIL']} failed, {counts['SKIP']} skipped themselves, {len(left_out)} left out")
    sys.exit(counts["FAIL"] > 0 or counts["PASS"] == 0)


if __name__ == "__main__":
    main()
