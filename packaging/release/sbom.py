"""Lists the software that is linked into the binary: as a CycloneDX document, and as the texts of its licenses."""

import json
import os
import re
import subprocess
import tomllib
from pathlib import Path

LICENSE_FILE = re.compile(r"LICEN[SC]E|COPYING|COPYRIGHT|NOTICE", re.IGNORECASE)
# On Debian, the notices for the parts of glibc that have other licenses than the LGPL.
GLIBC_NOTICES = Path("/usr/share/doc/libc6/copyright")
RELINKING = """\
kv contains the GNU C Library (glibc), which is copyright of the Free Software
Foundation and others, and licensed under the GNU Lesser General Public License,
version 2.1 or later. The text of that license follows.

You may change glibc, link kv with your version, and reverse engineer kv to
debug such changes. The source code of kv is published with each release, as
kv-VERSION-source.tar.gz. That of glibc is at https://sourceware.org/glibc/, and
with Debian's changes at https://snapshot.debian.org/package/glibc/. In the
source code of kv, link with the libc.a and libm.a in DIR:

    RUSTFLAGS="-C target-feature=+crt-static -L native=DIR" cargo build --release

Or build a binary that uses the shared glibc of the system that runs it:

    RUSTFLAGS="-C target-feature=-crt-static" cargo build --release
"""
# The web console embeds two npm packages. The files with this name record their versions and licenses.
PREACT = Path("src/commands/console/page/preact")


def cargo(*words):
    command = [os.environ.get("CARGO", "cargo"), *words, "--locked", "--color=never"]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def crates(target):
    """Returns the metadata of the linked third-party crates. Unlike Cargo.lock, this omits tests, macros and build scripts."""
    tree = cargo("tree", "--package=kv", "--edges=normal,no-proc-macro", "--prefix=none", f"--target={target}")
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    packages = json.loads(cargo("metadata", "--format-version=1", f"--filter-platform={target}"))["packages"]
    found = [crate for crate in packages if crate["source"] and (crate["name"], crate["version"]) in linked]
    return sorted(found, key=lambda crate: (crate["name"], crate["version"]))


def component(name, version, license, **fields):
    # Old crates write MIT/Apache-2.0, which is not an SPDX expression.
    licenses = [{"expression": re.sub(r" ?/ ?", " OR ", license)}]
    return {"type": "library", "name": name, "licenses": licenses, **fields} | ({"version": version} if version else {})


def components(linked, binary, glibc_version):
    locked = tomllib.loads(Path("Cargo.lock").read_text())["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}
    rust_version = re.search(rb"rustc version (\S+)", binary)[1].decode()
    found = [
        component("glibc", glibc_version, "LGPL-2.1-or-later"),
        component("rust-std", rust_version, "MIT OR Apache-2.0"),
    ]
    for package in json.loads(PREACT.with_suffix(".json").read_text())["packages"]:
        found.append(component(**package, purl=f"pkg:npm/{package['name']}@{package['version']}"))
    for crate in linked:
        name, version = crate["name"], crate["version"]
        hashes = [{"alg": "SHA-256", "content": checksums[name, version]}]
        purl = f"pkg:cargo/{name}@{version.replace('+', '%2B')}"
        found.append(component(name, version, crate["license"], purl=purl, hashes=hashes))
    return found


def document(version, libraries):
    kv = component("kv", version, "Apache-2.0", type="application")
    content = {"bomFormat": "CycloneDX", "specVersion": "1.5", "metadata": {"component": kv}, "components": libraries}
    return json.dumps(content, indent=1).encode() + b"\n"


def licenses(linked, libraries):
    """Returns a list of all libraries, followed by each distinct license text and the crates that use it."""
    lines = ["kv is linked statically with the following software.", ""]
    for item in libraries:
        lines.append(f"{item['name']} {item.get('version', '')}".strip() + ": " + item["licenses"][0]["expression"])
    glibc = [RELINKING, Path(__file__).with_name("LGPL-2.1").read_text()]
    if GLIBC_NOTICES.exists():
        glibc.append(GLIBC_NOTICES.read_text("utf-8", "replace"))
    users = {"\n".join(glibc).strip(): {"glibc"}}
    users[PREACT.with_suffix(".LICENSE").read_text().strip()] = {"htm", "preact"}
    for crate in linked:
        # Crates that bundle C code have its license in a subdirectory.
        for path in sorted(Path(crate["manifest_path"]).parent.rglob("*")):
            if LICENSE_FILE.match(path.name) and path.is_file():
                users.setdefault(path.read_text("utf-8", "replace").strip(), set()).add(crate["name"])
    for text, names in users.items():
        lines += ["", "=" * 80, ", ".join(sorted(names)), "", text]
    return "\n".join(lines).encode() + b"\n"
