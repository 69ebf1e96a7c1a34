#!/usr/bin/env python3
"""Writes src/foundations/value-formats/kubernetes.txt, the fields of the objects that Kubernetes keeps in etcd.

    python3 proto/kubernetes.py API APIMACHINERY > src/foundations/value-formats/kubernetes.txt

API and APIMACHINERY are clones of github.com/kubernetes/api and github.com/kubernetes/apimachinery. A line is a
message, then number:name:type of each field. Types: s text, n number, b yes or no, y bytes, else a message; [] is a list,
{} a map by text, and ^ a message whose fields stand among those of its parent in JSON.
"""

import pathlib
import re
import sys

SCALARS = {"string": "s", "bool": "b", "bytes": "y"}
NUMBERS = {"int32", "int64", "uint32", "uint64"}


def short(package):
    return re.sub(r"^k8s\.io\.(api|apimachinery\.pkg\.apis|apimachinery\.pkg\.util|apimachinery\.pkg)\.", "", package)


def inlined(folder):
    """The fields that Go's types mark as part of their parent."""
    found = set()
    for path in folder.glob("types*.go"):
        struct = ""
        for line in path.read_text().splitlines():
            if match := re.match(r"type (\w+) struct", line):
                struct = match[1]
            # A field without a name of its own.
            if match := re.match(r'\s+[\w.]+ `json:"(?:,inline)?" protobuf:"[^"]*name=(\w+)', line):
                found.add((struct, match[1]))
    return found


def messages(path):
    text = re.sub(r"//.*", "", path.read_text())
    package = re.search(r"^package ([\w.]+);", text, re.M)[1]
    inside = inlined(path.parent)

    def named(kind):
        if kind in SCALARS:
            return SCALARS[kind]
        if kind in NUMBERS:
            return "n"
        return short(kind.lstrip(".") if "." in kind else f"{package}.{kind}")

    for name, body in re.findall(r"^message (\w+) \{(.*?)^\}", text, re.M | re.S):
        fields = []
        for label, kind, field, number in re.findall(
            r"(optional|repeated|map<string, ?)\s*([\w.]+)>?\s+(\w+) = (\d+)", body
        ):
            mark = {"optional": "", "repeated": "[]"}.get(label, "{}")
            mark = "^" if (name, field) in inside else mark
            fields.append(f"{number}:{field}:{mark}{named(kind)}")
        yield " ".join([f"{short(package)}.{name}", *fields])


def main(api, machinery):
    common = ["apis/meta/v1", "api/resource", "runtime", "util/intstr"]
    files = [path for path in pathlib.Path(api).glob("*/v*/generated.proto")]
    files += [pathlib.Path(machinery, "pkg", folder, "generated.proto") for folder in common]
    known = {line.split()[0]: line for path in files for line in messages(path)}
    # What is stored, and whatever that is made of.
    wanted = ["runtime.Unknown"]
    wanted += [name for name in known if re.match(r"\w+\.v\d+\.", name) and ":metadata:meta.v1.ObjectMeta" in known[name]]
    reached = {"other.Object": "other.Object 1:metadata:meta.v1.ObjectMeta"}
    while wanted:
        name = wanted.pop()
        if name in known and name not in reached:
            reached[name] = known[name]
            wanted += re.findall(r":(?:\[\]|\{\}|\^)?([\w.]+)(?= |$)", known[name])
    print("\n".join(reached[name] for name in sorted(reached)))


main(*sys.argv[1:])
