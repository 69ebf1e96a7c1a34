#!/usr/bin/env python3
"""Checks the chart without Kubernetes: chart.py KV. It needs the packages in chart.txt.

Also writes packaging/statefulset.yaml, and kubernetes.txt with the fields that manifest.rs allows in it.
tests/deploy/chart.py runs the chart in a real Kubernetes.
"""

import base64
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time

import helm_python
import kubernetes_validate
import yaml

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/harness"))
from launcher import ISOLATED, TIMEOUT, launch, run, until

CHART = ROOT / "packaging/chart"
PLAIN = ROOT / "packaging/statefulset.yaml"
FIELDS = ROOT / "tests/packaging/kubernetes.txt"
# The oldest and the latest Kubernetes for which kubernetes-validate has schemas.
VERSIONS = ["1.25", "1.37"]
HEAD = """\
# Three members with TLS, in the namespace `default`:
#
#     kv cert init cluster.key
#     kubectl create secret generic kv-cluster-key --from-file=cluster.key
#     kubectl apply -f statefulset.yaml
#     kubectl exec kv-0 -- kv server --init    # once, when the pods run
#
# Clients use https://kv.default.svc:2379, with a certificate from `kv cert client`.
# `make test-packaging SUITE=chart` writes this file from the chart beside it.
"""
# A published manifest must not contain a key.
PLAIN_VALUES = {"tls": {"clusterKey": "kv-cluster-key"}}
NOW = int(time.time())
ARCHIVE = {"archive": {"url": "s3://a/b", "key": "key", "trust": "trust", "environment": "s3", "serviceAccount": "s3"}}
SURVIVOR = {"recover": {str(NOW): {"member": "kv-0"}}}
RESTORE = ARCHIVE | {"recover": {str(NOW): {"archive": "2"}}}
CASES = [
    {},
    {"replicas": 4, "storage": {"class": "fast"}, "config": {"quota-backend-bytes": 8589934592}},
    {"replicas": 7, "tls": {"clusterKey": "own-key", "clients": "for-clients"}, "resources": {"limits": {"memory": "2Gi"}}},
    {"archive": {"url": "s3://a/b"}},
    RESTORE,
]
# Refused before anything is installed.
WRONG = [
    {"replicas": 2},
    {"replicas": 8},
    {"replica": 3},
    {"config": {"--data-dir": "data"}},
    {"config": {"auto-compaction-retention": 8}},
    {"config": {"force-new-cluster": True}},
    {"config": {"initial-cluster": "a=http://a:2380"}},
    {"recover": {"member": "kv-0"}},
    {"recover": {str(NOW): {"member": "kv-5"}}},
    {"recover": {str(NOW): {"archive": "latest"}}},
    {"recover": {str(NOW + 3600): {"member": "kv-0"}}},
]


def namespace(claims=0, pods=False, record=None):
    """Returns the result of Helm's `lookup` for each kind."""
    items = [{"metadata": {"name": f"data-kv-{number}"}, "status": {"phase": "Bound"}} for number in range(claims)]
    return {
        "PersistentVolumeClaim": {"items": items},
        "StatefulSet": {"kind": "StatefulSet"} if pods else {},
        "ConfigMap": {} if record is None else {"data": {"recovery": str(record)}},
    }


RUNNING = namespace(claims=3, pods=True, record=0)


def render(values, existing=None, version=VERSIONS[0]):
    """Returns the text of all manifests. Without the `existing` objects of a namespace, this is `helm template`."""
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(CHART, copy, dirs_exist_ok=True)
        template = pathlib.Path(copy, "templates/bootstrap.yaml")
        for kind, found in (existing or {}).items():
            template.write_text(re.sub(rf'lookup \S+ "{kind}" [^}}]*', f"fromJson `{json.dumps(found)}` ", template.read_text()))
        template = pathlib.Path(copy, "templates/members.yaml")
        template.write_text(template.read_text().replace(".Capabilities.KubeVersion.Version", f'"{version}"'))
        with helm_python.Chart.load(copy) as chart:
            rendered = chart.render(values=values, name="kv", namespace="default")
    return "\n---\n".join(text.strip() for name, text in sorted(rendered.items()) if name.endswith(".yaml") and text.strip())


def objects(values, existing=None):
    return {document["kind"]: document for document in yaml.safe_load_all(render(values, existing))}


def containers(workload):
    pod = workload["spec"]["template"]["spec"]
    return pod.get("initContainers", []) + pod["containers"]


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
        for version in VERSIONS:
            for document in yaml.safe_load_all(render(values, RUNNING if "recover" in values else namespace(), version)):
                kubernetes_validate.validate(document, version, strict=True)
    for document in yaml.safe_load_all(render(PLAIN_VALUES)):
        name = next(name for name in types if name.endswith("." + document["apiVersion"].split("/")[-1] + "." + document["kind"]))
        fields(types, types[name], document, document["kind"], found)
    for values in WRONG:
        try:
            render(values, RUNNING)
        except helm_python.HelmError:
            continue
        sys.exit(f"the chart takes {values}")
    PLAIN.write_text(HEAD + render(PLAIN_VALUES) + "\n")
    FIELDS.write_text("".join(f"{path}: {names}\n" for path, names in sorted(found.items())))


def check_growth_and_recovery_restart_no_pod():
    for values in {"replicas": 5}, SURVIVOR, RESTORE:
        assert objects(values, RUNNING)["StatefulSet"]["spec"]["template"] == objects({})["StatefulSet"]["spec"]["template"]


def check_job_runs_only_once():
    expired = {"recover": {str(NOW - 600): {"archive": "latest"}}}
    for case, values, existing, expected in [
        ("first installation", {}, namespace(), "--init"),
        ("after a failed installation", {}, namespace(claims=1), "--init"),
        ("helm template", {}, None, None),
        ("helm template with a request", RESTORE, None, None),
        ("upgrade without volumes or record", {}, namespace(pods=True), None),
        ("reinstallation", {}, namespace(claims=1, record=0), None),
        ("reinstallation without the record", {}, namespace(claims=3), None),
        ("reinstallation without volumes", {}, namespace(record=0), "error"),
        ("new request", SURVIVOR, RUNNING, "--recover"),
        ("second request", {"recover": expired["recover"] | SURVIVOR["recover"]}, RUNNING, "--recover"),
        ("recorded request", RESTORE, namespace(claims=3, pods=True, record=NOW), None),
        ("expired request", expired, RUNNING, None),
        ("new request in a new namespace", RESTORE, namespace(), "--recover-from=/tmp/snapshot.db"),
        ("expired request in a new namespace", expired, namespace(), "error"),
    ]:
        try:
            job = objects(values, existing).get("Job")
            found = job and containers(job)[-1]["command"][2]
        except helm_python.HelmError as error:
            found = "error" if "its volumes are gone" in str(error) else error
        assert found == expected, f"{case}: {found}"


def check_command_lines(kv):
    """Runs each container's command for kv-0. Volumes and the archive are below the current directory."""

    def local(text):
        text = re.sub(r"/(etc/kv|run/kv|var/lib/etcd|tmp)\b", r".\g<0>", text)
        return text.replace("$(NAME)", "kv-0").replace(ARCHIVE["archive"]["url"], "archive")

    def write(path, text):
        path = pathlib.Path(local(path))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o440)

    def environment(container):
        return {entry["name"]: local(entry["value"]) for entry in container.get("env", []) if "value" in entry}

    def start(container):
        for mount in container["volumeMounts"]:
            os.makedirs(local(mount["mountPath"]), exist_ok=True)
        return launch([kv, *map(local, container["command"][1:])], f"{container['name']}.log", env=environment(container))

    def finish(*steps):
        for container in steps:
            assert start(container).wait(TIMEOUT) == 0, container["command"]

    def client(*words):
        return until(lambda: run(kv, *words, env=environment(member)))

    release = objects(ARCHIVE, namespace())
    [member], [certificate, archiver] = containers(release["StatefulSet"]), containers(release["Deployment"])
    write("/etc/kv/config/kv-0.yaml", local(release["ConfigMap"]["data"]["kv-0.yaml"]))
    write("/etc/kv/key/cluster.key", base64.b64decode(release["Secret"]["data"]["cluster.key"]).decode())
    write("/etc/kv/archive/archive.key", os.urandom(32).hex())
    write("hosts", "127.0.0.1 localhost kv-0.kv-members.default.svc\n")
    run("sh", "-ec", "PATH=$PATH:/usr/sbin:/sbin; ip link set lo up; mount --bind hosts /etc/hosts")
    # The member has this port.
    archiver["command"] = [word.replace(":2381", ":2382") for word in archiver["command"]]

    os.mkdir("archive")
    finish(*containers(release["Job"]), certificate)
    server = start(member)
    client("get", "greeting", "--write-out=json")
    client("put", "greeting", "hello")
    start(archiver)
    client("archive", "status", "archive")
    assert start(containers(release["Job"])[0]).wait(TIMEOUT) == 1, "a backup must prevent a new cluster"
    for values in SURVIVOR, RESTORE:
        server.kill()
        server.wait()
        if values is RESTORE:
            shutil.rmtree(local("/var/lib/etcd"))
        finish(*containers(objects(values, namespace(claims=1, record=0))["Job"]))
        server = start(member)
        assert client("get", "greeting") == "greeting\nhello\n"


def main():
    if sys.argv[1] == "--commands":
        return check_command_lines(sys.argv[2])
    checks = [check_job_runs_only_once, check_growth_and_recovery_restart_no_pod, check_schemas]
    for check in checks:
        check()
    directory = tempfile.mkdtemp(prefix="kv-chart-")
    inside = [sys.executable, pathlib.Path(__file__).resolve(), "--commands", pathlib.Path(sys.argv[1]).resolve()]
    if subprocess.run([*ISOLATED, *inside], cwd=directory).returncode:
        sys.exit(f"the logs of the containers are in {directory}")
    shutil.rmtree(directory)
    print(f"chart: {len(checks) + 1} passed, 0 failed")


main()
