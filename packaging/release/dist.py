#!/usr/bin/env python3
"""Builds the files of a release. docs/reference/releases.md describes them."""

import argparse
import hashlib
import os
import platform
import re
import shutil
import struct
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import image
import packages
import sbom
from archives import compress, file, tar

# The name in Debian and OCI: the name in Rust and RPM, and the machine type in the ELF header.
ARCHITECTURES = {"amd64": ("x86_64", 62), "arm64": ("aarch64", 183)}
# Each format, and the program that it needs.
FORMATS = {"tar": None, "deb": "dpkg-deb", "rpm": "rpmbuild", "oci": None}
INSTALLER = Path("packaging/install.sh")
# The guides link to the unit, the chart and the dashboards in packaging/.
DOCUMENTS = [
    "README.md", "CHANGELOG.md", "LICENSE", "docs", ":!docs/performance/raw",
    "packaging/chart", ":(glob)packaging/*.yaml", "packaging/grafana.json", "packaging/kv.service",
    "packaging/kv-archive.service",
]


def output(*command, input=None):
    return subprocess.run(command, input=input, check=True, stdout=subprocess.PIPE, text=True).stdout


def tracked(*patterns):
    return {path: Path(path).read_bytes() for path in output("git", "ls-files", "--", *patterns).splitlines()}


def release_notes(version, etcd_version):
    heading = re.escape(f"## {version} (etcd {etcd_version})")
    section = re.search(rf"^{heading}.*?(?=^## |\Z)", Path("CHANGELOG.md").read_text(), re.MULTILINE | re.DOTALL)
    if not section:
        sys.exit(f"cannot write the release notes: add the section '## {version} (etcd {etcd_version})' to CHANGELOG.md")
    return "# kv " + section[0].removeprefix("## ").strip() + "\n"


def compile_binary(cpu):
    """Returns the path of the binary, and the version of the glibc in it."""
    subprocess.run(["packaging/release/compile", cpu], check=True)
    compiler = "cc" if cpu == platform.machine() else f"{cpu}-linux-gnu-gcc"
    macros = output(compiler, "-E", "-P", "-include", "features.h", "-", input="__GLIBC__ __GLIBC_MINOR__")
    return Path(f"target/compile/{cpu}-unknown-linux-gnu/dist/kv"), ".".join(macros.split()[-2:])


def is_dynamic(binary):
    """Returns true if a 64-bit ELF file names a dynamic loader."""
    loader_kind = 3
    table, entry_bytes, entries = struct.unpack_from("<32xQ14xHH", binary)
    kinds = [struct.unpack_from("<I", binary, table + entry * entry_bytes)[0] for entry in range(entries)]
    return loader_kind in kinds


def read_binary(path, architecture, title):
    binary = path.read_bytes()
    if binary[:4] != b"\x7fELF" or int.from_bytes(binary[18:20], "little") != ARCHITECTURES[architecture][1]:
        sys.exit(f"cannot package {path}: it is not a program for {architecture}; pass another binary")
    if is_dynamic(binary):
        sys.exit(f"cannot package {path}: it is linked dynamically; install a static glibc 2.34 or newer, and run cargo clean")
    if f"{title}\n".encode() not in binary:
        sys.exit(f"cannot package {path}: it is not {title}; build it from this commit")
    return binary


def build(options, out):
    version = tomllib.loads(Path("Cargo.toml").read_text())["workspace"]["package"]["version"]
    etcd_version = re.search(r'const VERSION: &str = "(.*)"', Path("src/foundations/api/release.rs").read_text())[1]
    (out / "RELEASE-NOTES.md").write_text(release_notes(version, etcd_version))
    shutil.copy(INSTALLER, out)
    # glibc's license requires that users can link kv again.
    source = ["git", "archive", "--format=tar.gz", f"--prefix=kv-{version}/", "HEAD"]
    output(*source, f"--output={out}/kv-{version}-source.tar.gz")

    layers = {}
    for architecture, ready in options.binaries:
        cpu, name = ARCHITECTURES[architecture][0], f"kv-{version}-linux-{architecture}"
        path, glibc_version = (Path(ready), None) if ready else compile_binary(cpu)
        binary = read_binary(path, architecture, f"kv {version} (etcd {etcd_version})")

        crates = sbom.crates(f"{cpu}-unknown-linux-gnu")
        libraries = sbom.components(crates, binary, glibc_version)
        (out / f"{name}.cdx.json").write_bytes(sbom.document(version, libraries))
        licenses = tracked("LICENSE") | {"THIRD-PARTY-LICENSES": sbom.licenses(crates, libraries)}
        documents = tracked(*DOCUMENTS) | licenses
        documents["docs/SECURITY.md"] += f"\n## Maintainer of this release\n\n{options.maintainer}\n".encode()

        if "tar" in options.formats:
            entries = {path: file(content) for path, content in (documents | tracked("man/*.1", "completions")).items()}
            entries |= {"kv": file(binary, 0o755), "install.sh": file(INSTALLER.read_bytes(), 0o755)}
            (out / f"{name}.tar.gz").write_bytes(compress(tar({f"{name}/{key}": entries[key] for key in entries})))
        for kind, package, machine in [("deb", packages.deb, architecture), ("rpm", packages.rpm, cpu)]:
            if kind in options.formats:
                with tempfile.TemporaryDirectory() as scratch:
                    packages.stage(Path(scratch, "root"), path, documents)
                    package(Path(scratch, "root"), out / f"{name}.{kind}", version, machine, options.maintainer)
        layers[architecture] = image.layer(binary, licenses)

    if "oci" in options.formats:
        (out / f"kv-{version}-oci.tar").write_bytes(image.image(layers, version, etcd_version))
    sums = [f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in sorted(out.iterdir())]
    (out / "SHA256SUMS").write_text("".join(sums))


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="directory for the files; replaces an earlier release")
    parser.add_argument("--formats", nargs="+", choices=FORMATS, default=list(FORMATS))
    parser.add_argument("--maintainer", help="NAME <ADDRESS> for the packages and SECURITY.md; default: the commit's author")
    parser.add_argument("binaries", nargs="+", metavar="ARCH[=BINARY]", type=lambda word: word.partition("=")[::2],
                        help="amd64 or arm64; without a binary, it is compiled")
    options = parser.parse_args()
    for architecture, _ in options.binaries:
        if architecture not in ARCHITECTURES:
            parser.error(f"unknown architecture {architecture}: use amd64 or arm64")
    options.maintainer = options.maintainer or output("git", "log", "-1", "--format=%an <%ae>").strip()
    if not re.fullmatch(r".+ <\S+@\S+>", options.maintainer):
        parser.error(f"invalid maintainer {options.maintainer!r}: write NAME <ADDRESS>")
    if "noreply" in options.maintainer:
        print(f"warning: users cannot write to {options.maintainer}; set MAINTAINER to publish", file=sys.stderr)
    for kind in options.formats:
        if FORMATS[kind] and not shutil.which(FORMATS[kind]):
            sys.exit(f"cannot build the .{kind} package: {FORMATS[kind]} is missing; install it, or set FORMATS")
    if any(options.out.glob("*")) and not (options.out / "RELEASE-NOTES.md").exists():
        sys.exit(f"cannot replace {options.out}: it contains other files than a release; choose another directory")
    return options


def main():
    options = parse_options()
    if output("git", "status", "--porcelain"):
        print("warning: the tree has uncommitted changes, so others cannot reproduce these files", file=sys.stderr)
    os.umask(0o022)
    os.environ.setdefault("SOURCE_DATE_EPOCH", output("git", "log", "-1", "--format=%ct").strip())
    shutil.rmtree(options.out, ignore_errors=True)
    options.out.mkdir(parents=True)
    build(options, options.out.resolve())
    for path in sorted(options.out.iterdir()):
        print(f"{path.stat().st_size / 1e6:6.1f} MB  {path}")


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot build the release: {error}")
