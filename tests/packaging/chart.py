#!/usr/bin/env python3
"""Renders the chart and holds what comes out against the schemas of Kubernetes; needs what is in tests/packaging/chart.txt.

Writes what is kept of that: packaging/statefulset.yaml, the chart with its own values, and tests/packaging/kubernetes.txt,
the fields that its objects may have, with which `cargo test` looks at it without a network.
"""

import json
import pathlib
import sys

import helm_python
import kubernetes_validate
import yaml

ROOT = pathlib.Path(__file__).resolve().parents[2]
CHART = ROOT / "packaging/chart"
PLAIN = ROOT / "packaging/statefulset.yaml"
FIELDS = ROOT / "tests/packaging/kubernetes.txt"
VERSIONS = ["1.25", "1.37"]
HEAD = """\
# Three members on Kubernetes: kubectl apply -f statefulset.yaml
#
# This is the chart beside it with its own values; `make test-packaging SUITE=chart` writes it. Clients in the cluster use http://kv:2379.
"""
CASES = [
    {},
    {"replicas": 1, "state": "existing", "storage": {"class": "fast"}, "flags": []},
    {"replicas": 5, "tls": {"clients": "for-clients", "members": "for-members"}, "resources": {"limits": {"memory": "2Gi"}}},
]
# Refused before anything is installed.
WRONG = [{"replicas": 2}, {"replica": 3}, {"flags": ["data-dir"]}]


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


def main():
    found = {}
    schemas = pathlib.Path(kubernetes_validate.__file__).parent / f"kubernetes-json-schema/v{VERSIONS[-1]}.0-local-strict"
    types = json.loads((schemas / "_definitions.json").read_text())["$defs"]
    with helm_python.Chart.load(CHART) as chart:
        for values in CASES:
            rendered = chart.render(values=values, name="kv")
            text = next(text for name, text in rendered.items() if name.endswith("members.yaml"))
            documents = list(yaml.safe_load_all(text))
            for document in documents:
                for version in VERSIONS:
                    kubernetes_validate.validate(document, version, strict=True)
                name = next(name for name in types if name.endswith("." + document["apiVersion"].split("/")[-1] + "." + document["kind"]))
                fields(types, types[name], document, document["kind"], found)
            if not values:
                PLAIN.write_text(HEAD + text.strip() + "\n")
        for values in WRONG:
            try:
                chart.render(values=values, name="kv")
            except helm_python.HelmError:
                continue
            sys.exit(f"the chart takes {values}")
    FIELDS.write_text("".join(f"{path}: {names}\n" for path, names in sorted(found.items())))
    print(f"chart: {len(CASES) + len(WRONG)} passed, 0 failed")


main()
