#!/usr/bin/env python3
"""Renders the chart and holds what comes out against the schemas of Kubernetes; needs what is in tests/packaging/chart.txt.

Writes what is kept of that: packaging/statefulset.yaml, the chart with its own values, and tests/packaging/kubernetes.txt,
the fields that its objects may have, with which `cargo test` looks at it without a network.

    chart.py KV    also runs the rendered pods with this binary, each in its own network namespace
"""

import base64
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

import helm_python
import kubernetes_validate
import yaml

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/harness"))
from launcher import DIRECT, ISOLATED, TIMEOUT, launch, run, until

CHART = ROOT / "packaging/chart"
PLAIN = ROOT / "packaging/statefulset.yaml"
FIELDS = ROOT / "tests/packaging/kubernetes.txt"
VERSIONS = ["1.25", "1.37"]
HEAD = """\
# Three members with TLS, in the namespace `default`:
#
#     kv cert init cluster.key
#     kubectl create secret generic kv-cluster-key --from-file=cluster.key
#     kubectl apply -f statefulset.yaml
#
# Clients use https://kv.default.svc:2379, with a certificate from `kv cert client`.
# `make test-packaging SUITE=chart` writes this file from the chart beside it.
"""
# A published manifest must not contain a key.
PLAIN_VALUES = {"tls": {"clusterKey": "kv-cluster-key"}}
CASES = [
    {},
    {"replicas": 4, "state": "existing", "storage": {"class": "fast"}, "config": {"quota-backend-bytes": 8589934592}},
    {"replicas": 7, "tls": {"clusterKey": "own-key", "clients": "for-clients"}, "resources": {"limits": {"memory": "2Gi"}}},
    {"archive": {"url": "s3://a/b"}},
]
# Refused before anything is installed.
WRONG = [{"replicas": 2}, {"replicas": 8}, {"replica": 3}, {"config": {"--data-dir": "data"}}]


def render(values):
    """Returns the text of all manifests."""
    with helm_python.Chart.load(CHART) as chart:
        rendered = chart.render(values=values, name="kv", namespace="default")
    return "\n---\n".join(text.strip() for name, text in sorted(rendered.items()) if name.endswith(".yaml") and text.strip())


def objects(values):
    return {document["kind"]: document for document in yaml.safe_load_all(render(values))}


def fields(types, schema, value, path, found):
    """Notes which fields each object in `value` may have; `*` if any."""
    while "$ref" in schema:
        schema = types[schema["$ref"].rsplit("/")[-1]]
    if isinstance(value, list):
        for item in value:
            fields(types, schema["items"], item, path + "[]", found)
    elif isinstance(value, dict):
        known = schema.get("properties", {})
        found[path] = " ".join(sorted(known)) or "*"
        for name, inner in value.items():
            fields(types, known.get(name, {}), inner, f"{path}.{name}", found)


def check_schemas():
    found = {}
    schemas = pathlib.Path(kubernetes_validate.__file__).parent / f"kubernetes-json-schema/v{VERSIONS[-1]}.0-local-strict"
    types = json.loads((schemas / "_definitions.json").read_text())["$defs"]
    for values in CASES:
        for document in yaml.safe_load_all(render(values)):
            for version in VERSIONS:
                kubernetes_validate.validate(document, version, strict=True)
            name = next(name for name in types if name.endswith("." + document["apiVersion"].split("/")[-1] + "." + document["kind"]))
            fields(types, types[name], document, document["kind"], found)
    for values in WRONG:
        try:
            render(values)
        except helm_python.HelmError:
            continue
        sys.exit(f"the chart takes {values}")
    PLAIN.write_text(HEAD + render(PLAIN_VALUES) + "\n")
    FIELDS.write_text("".join(f"{path}: {names}\n" for path, names in sorted(found.items())))


def check_growth_restarts_no_pod():
    three, five = objects({}), objects({"replicas": 5})
    assert three["ConfigMap"] == five["ConfigMap"]
    assert three["StatefulSet"]["spec"]["template"] == five["StatefulSet"]["spec"]["template"]


class Pod:
    """A pod of the rendered chart, as a process on a machine of harness/machines.sh. Its volumes are directories."""

    def __init__(self, kv, number, release):
        self.kv, self.name, self.address = kv, f"kv-{number}", f"10.0.0.{number + 1}"
        self.root = pathlib.Path(self.address).resolve()
        self.container = release["StatefulSet"]["spec"]["template"]["spec"]["containers"][0]
        self.volumes = {mount["name"]: pathlib.Path(self.expand(mount["mountPath"])) for mount in self.container["volumeMounts"]}
        for volume in self.volumes.values():
            volume.mkdir(parents=True)
        for name, text in release["ConfigMap"]["data"].items():
            (self.volumes["config"] / name).write_text(self.expand(text))
        for name, data in release["Secret"]["data"].items():
            (self.volumes["key"] / name).write_bytes(base64.b64decode(data))
            (self.volumes["key"] / name).chmod(0o440)
        self.env = os.environ | {entry["name"]: self.expand(entry["value"]) for entry in self.container["env"] if "value" in entry}
        with open("/etc/hosts", "a") as hosts:
            print(self.address, f"{self.name}.kv-members.default.svc", file=hosts)
        self.execute("cert", "client", "root", self.expand("--cluster-key-file=/etc/kv/key/cluster.key"), self.expand("--out=/run/kv"))
        self.start()

    def expand(self, text):
        """Replaces the pod's name, and the paths of its volumes."""
        for mount in self.container["volumeMounts"]:
            text = text.replace(mount["mountPath"], f"{self.root}/{mount['name']}")
        return text.replace("$(NAME)", self.name)

    def start(self):
        flags = map(self.expand, self.container["command"][1:])
        self.process = launch(["ip", "netns", "exec", self.address, self.kv, "server", *flags], f"{self.name}.log", env=self.env)

    def execute(self, *words):
        """Like `kubectl exec POD -- kv`."""
        return run("ip", "netns", "exec", self.address, self.kv, *words, env=self.env)

    def lose_volume(self):
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.volumes["data"])
        self.volumes["data"].mkdir()
        self.start()

    def is_ready(self):
        probe = self.container["readinessProbe"]["httpGet"]
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == probe["port"])
        with DIRECT.open(f"http://{self.address}:{port}{probe['path']}", timeout=TIMEOUT) as response:
            return response.status == 200

    def voters(self):
        members = json.loads(self.execute("member", "list", "--write-out=json"))["members"]
        return sorted(member.get("name", "") for member in members if not member.get("isLearner"))


def wait_for_cluster(pods):
    for pod in pods:
        until(pod.is_ready)
        until(lambda: pod.voters() == [other.name for other in pods])


def check_pods(kv):
    """Runs in its own namespaces and directory."""
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    run("bash", ROOT / "tests/harness/machines.sh")
    pathlib.Path("hosts").write_text("127.0.0.1 localhost\n10.0.0.1 kv.default.svc\n")
    run("mount", "--bind", "hosts", "/etc/hosts")

    installed = objects({})
    pods = [Pod(kv, number, installed) for number in range(3)]
    wait_for_cluster(pods)
    # The certificate of a member is also valid for the name of the Service.
    client = pods[0].env | {"ETCDCTL_ENDPOINTS": "https://kv.default.svc:2379"}
    until(lambda: run(kv, "put", "greeting", "hello", env=client))

    # Without a cluster, `lookup` does not find the installed Secret.
    upgraded = objects({"replicas": 4}) | {"Secret": installed["Secret"]}
    pods.append(Pod(kv, 3, upgraded))
    wait_for_cluster(pods)

    # A founder, and a member that has joined.
    for pod in pods[0], pods[3]:
        pod.lose_volume()
        wait_for_cluster(pods)
        assert until(lambda: pod.execute("get", "greeting")) == "greeting\nhello\n"


def main():
    if sys.argv[1] == "--pods":
        return check_pods(sys.argv[2])
    check_schemas()
    check_growth_restarts_no_pod()
    directory = tempfile.mkdtemp(prefix="kv-chart-")
    inside = [sys.executable, pathlib.Path(__file__).resolve(), "--pods", pathlib.Path(sys.argv[1]).resolve()]
    if subprocess.run([*ISOLATED, *inside], cwd=directory).returncode:
        sys.exit(f"the logs of the pods are in {directory}")
    shutil.rmtree(directory)
    print(f"chart: {len(CASES) + len(WRONG) + 2} passed, 0 failed")


main()
