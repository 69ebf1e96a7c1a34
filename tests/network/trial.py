"""Runs one case, and writes its measurements to DIRECTORY/values.json: trial.py CASE DIRECTORY

run.py starts this program as process 1 of new namespaces, so all servers, mounts and rules end with it.
"""

import json
import os
import sys
import threading
import traceback
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / name) for name in ("harness", "perf")]
from cases import CASES
from cluster import Cluster


def abort(failure):
    """Fails the case if a thread fails. A client that has stopped would count no more errors."""
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main():
    if os.getpid() != 1:
        sys.exit("this program changes the network, and needs its own namespaces: use run.py")
    threading.excepthook = abort
    case = CASES[sys.argv[1]]
    directory = Path(sys.argv[2])

    cluster = Cluster(directory / "etcd", directory, case.members)
    measured = case.run(cluster)
    cluster.assert_no_crash()

    values = {limit.name: round(value, 2) for limit, value in zip(case.limits, measured, strict=True)}
    (directory / "values.json").write_text(json.dumps(values))


if __name__ == "__main__":
    main()
