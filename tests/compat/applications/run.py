#!/usr/bin/env python3
"""Runs prebuilt applications against three members: run.py DIRECTORY [APPLICATION…]

The applications are installed in DIRECTORY, in the versions of docs/reference/works-with.md. KV names the binary.
If ETCD names a real etcd, the members run that instead. This shows whether a failure is kv's.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from support import ISOLATED, VERSIONS, log_tail, run

HERE = Path(__file__).resolve().parent
CONSTRAINTS = HERE / "constraints.txt"
# Seconds for one application. Only a test that hangs takes this long.
TIME_LIMIT = 900
# The Python of the applications and their tests, from conda-forge. Mooncake has no wheel for a later one.
PYTHON = (HERE / ".python-version").read_text().strip()
# Vineyard has no wheel for a later Python than this one.
OLDER_PYTHON = {"vineyard": "3.12"}

# The packages of each application, from conda-forge and from PyPI. {} is the version on the page.
PACKAGES = {
    # etcd3 needs protobuf 3.
    "ansible": ("", "ansible=={} etcd3 protobuf==3.20.3"),
    "coredns": ("coredns=={}", "dnspython"),
    "mooncake": ("rdma-core=65.0 libnuma=2.0 libcurl=8", "mooncake-transfer-engine-non-cuda=={}"),
    "patroni": ("postgresql=18.6", "patroni[etcd3]=={} psycopg2-binary"),
    # This RabbitMQ does not run on Erlang 28.
    "rabbitmq": ("rabbitmq-server=={} erlang=27.3.4", ""),
    # Salt 3008.5 and later need certifi 2026.10.23, which the package index did not offer yet.
    "salt": ("", "salt=={} etcd3-py protobuf==7.37.1"),
    "traefik": ("traefik=={}", ""),
    "vault": ("vault=={}", ""),
    "vineyard": ("", "vineyard=={}"),
}


def install(name, home):
    """Installs an application in `home`, unless the same packages are already there."""
    conda, pypi = (packages.format(VERSIONS[name]).split() for packages in PACKAGES[name])
    conda.append(f"python={OLDER_PYTHON.get(name, PYTHON)}")
    stamp, wanted = home / "installed", repr([conda, pypi, pypi and CONSTRAINTS.read_text()])
    if stamp.exists() and stamp.read_text() == wanted:
        return
    print(f"{name}: installing", flush=True)
    shutil.rmtree(home, ignore_errors=True)
    run("micromamba", "create", "-y", "-p", home, "-c", "conda-forge", *conda)
    if pypi:
        run(sys.executable, "-m", "pip", "--python", home / "bin/python", "install", "--no-compile", "-c", CONSTRAINTS, *pypi)
    stamp.write_text(wanted)


def passes(name, home):
    """Runs one test in its own network and directory. All its processes end with it. A failed test keeps the directory."""
    top, began = Path(tempfile.mkdtemp(prefix=f"kv-{name}-")), time.monotonic()
    environment = {key: value for key, value in os.environ.items() if key in ("KV", "ETCD", "THREADS")}
    environment |= {"PATH": f"{home}/bin:{os.environ['PATH']}", "HOME": top, "LANG": "C.UTF-8"}
    # As process 1, the shell reaps orphans.
    words = [*ISOLATED, "--ipc", "sh", "-c", '"$@"; exit', "sh", "timeout", "--verbose", str(TIME_LIMIT), "python", HERE / f"test_{name}.py"]
    passed = subprocess.run(words, cwd=top, env=environment, stdin=subprocess.DEVNULL).returncode == 0
    if passed:
        shutil.rmtree(top)
    else:
        for log in sorted(top.glob("*.log")):
            print(f"--- {log}\n{log_tail(log, 10)}")
    print(f"{name} {VERSIONS[name]}: {'ok' if passed else 'FAILED'} in {time.monotonic() - began:.0f} s", flush=True)
    return passed


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    out, names = Path(sys.argv[1]).resolve(), sys.argv[2:] or list(PACKAGES)
    if different := VERSIONS.keys() ^ PACKAGES.keys():
        sys.exit(f"{', '.join(different)}: add it to both docs/reference/works-with.md and PACKAGES")
    if unknown := set(names) - PACKAGES.keys():
        sys.exit(f"unknown application {', '.join(unknown)}: choose from {', '.join(PACKAGES)}")
    for tool in ["micromamba", "ip", "unshare", "openssl"]:
        if not shutil.which(tool):
            sys.exit(f"{tool} is missing: install it, and put it in PATH")
    failed = 0
    for name in names:
        install(name, out / name)
        failed += not passes(name, out / name)
    print(f"applications: {len(names) - failed} passed, {failed} failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
