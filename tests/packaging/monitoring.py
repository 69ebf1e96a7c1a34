#!/usr/bin/env python3
"""Whether what people watch etcd with finds its figures here.

    tests/packaging/monitoring.py PROGRAM [FILE…]     # needs prometheus and user namespaces

Three members, a little of everything that clients do, a member that is killed, and a real Prometheus that scrapes them
all. Each series that an expression of the FILEs names has to be there: dashboards of Grafana and rules of Prometheus, as
JSON. Without a FILE it is our own dashboard and alerts.
"""

import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "harness"))
from launcher import ISOLATED, launch, run

DEPLOY = pathlib.Path(__file__).resolve().parents[2] / "packaging"
ALERTS = DEPLOY / "alerts.yaml"
# In our alerts, a comment behind an expression says that its series is not always there.
ALERT = re.compile(r"^ *expr: (.*?)(  #.*)?$", re.MULTILINE)
PROMETHEUS = "http://127.0.0.1:9090/api/v1/"
# The last port is that of a second cluster, which starts at the end.
PORTS = [2379, 22379, 32379, 4000]
PATIENCE = 90
SETTINGS = {
    "global": {"scrape_interval": "1s", "scrape_timeout": "1s"},
    "rule_files": [str(ALERTS)],
    "scrape_configs": [{"job_name": "etcd", "static_configs": [{"targets": [f"127.0.0.1:{port}" for port in PORTS]}]}],
}
# What a dashboard's variables stand for, and windows that are full soon.
VARIABLES = {"$job": "etcd", "$cluster": "etcd", "$instance": ".*", "$__rate_interval": "5s"}
# What is between names of series: labels that are grouped by, and what may be missing because it is none.
BETWEEN = re.compile(r"\b(?:by|without)\s*\([^)]*\)|.* or vector\(0\)$")
SERIES = re.compile(r"[a-z_][a-z0-9_]*\{[^}]*\}|\b(?:etcd|grpc|process|kv)_[a-z0-9_]+\b(?!\{)")


def expressions(value):
    if isinstance(value, dict):
        for name, inner in value.items():
            if name == "expr":
                yield inner
            else:
                yield from expressions(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from expressions(inner)


def ask(query):
    """The result of a query; a query that is wrong ends the run."""
    with urllib.request.urlopen(PROMETHEUS + "query?" + urllib.parse.urlencode({"query": query}), timeout=10) as answer:
        return json.load(answer)["data"]["result"]


def use(kv):
    """Some of all that clients do."""
    def call(*words):
        subprocess.run([kv, *words], check=False, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    for number in range(5):
        call("put", "a", str(number))
    call("get", "a")
    call("get", "a", "--rev=999999")
    lease = run(kv, "lease", "grant", "1").split()[1]
    call("put", "b", "c", f"--lease={lease}")


def check(kv, files):
    place = tempfile.mkdtemp()
    os.chdir(place)
    pathlib.Path("prometheus.yml").write_text(json.dumps(SETTINGS))
    started = []

    def start(*words):
        started.append(launch(words, f"{len(started)}.log"))

    start(kv, "local", "up", "--members", "3", "--", "--metrics=extensive")
    start("prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=series")
    os.environ["ETCDCTL_ENDPOINTS"] = ",".join(f"127.0.0.1:{port}" for port in PORTS[:3])
    os.environ["ETCDCTL_COMMAND_TIMEOUT"] = "60s"
    start(kv, "watch", "a")
    wanted = set()
    for file in files:
        text = pathlib.Path(file).read_text()
        own = [expression for expression, comment in ALERT.findall(text) if not comment]
        for expression in own if file.endswith(".yaml") else expressions(json.loads(text)):
            for name, value in VARIABLES.items():
                expression = expression.replace(name, value)
            wanted.add(expression)
    names = sorted({name for expression in wanted for name in SERIES.findall(BETWEEN.sub("", expression))})

    deadline = time.monotonic() + PATIENCE
    missing = names
    killed = False
    while missing and time.monotonic() < deadline:
        use(kv)
        if len(missing) < len(names) and not killed:
            # What goes wrong is counted only then.
            killed = subprocess.run([kv, "local", "kill", "infra3"], check=False).returncode == 0
        try:
            missing = [name for name in missing if not ask(name)]
        except OSError as error:
            print(error, file=sys.stderr)
    # As a whole an alert finds nothing, but Prometheus has to understand it.
    for expression in wanted:
        ask(expression)

    splits = {name: ALERT.search(ALERTS.read_text().split(f"alert: {name}")[1])[1] for name in ["TwoClusters", "OtherCluster"]}
    assert not any(map(ask, splits.values())), "an alert fires for one cluster"

    # The first cluster calls the second once it has a member at that address. Only a healthy cluster adds one.
    start(kv, "server", f"--port={PORTS[3]}")
    run(kv, "local", "start", "infra3")
    deadline = time.monotonic() + PATIENCE
    while not run(kv, "member", "add", "other", "--learner", f"--peer-urls=http://localhost:{PORTS[3] + 1}", codes=(0, 1)):
        assert time.monotonic() < deadline, "the cluster adds no member"
        use(kv)

    for name, expression in splits.items():
        while not ask(expression):
            assert time.monotonic() < deadline, f"{name} does not fire"
            use(kv)

    for process in reversed(started):
        process.terminate()
        process.wait()
    for name in missing:
        print("no such series:", name)
    print(f"series: {len(names) - len(missing)} passed, {len(missing)} failed")
    sys.exit(bool(missing))


if __name__ == "__main__":
    program, *rest = sys.argv[1:]
    # The program starts itself again, as the first process of its own namespaces.
    if os.getpid() == 1:
        run("ip", "link", "set", "lo", "up")
        check(program, rest)
    words = [str(pathlib.Path(word).resolve()) for word in [__file__, program, *(rest or [DEPLOY / "grafana.json", ALERTS])]]
    sys.exit(subprocess.run([*ISOLATED, sys.executable, *words], check=False).returncode)
