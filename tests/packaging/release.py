#!/usr/bin/env python3
"""Checks the files that `make dist` wrote: tests/packaging/release.py DIRECTORY

Unpacks each format with its own tools, and uses the binary for this machine. The image needs user namespaces.
"""

import gzip
import hashlib
import io
import json
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))
from launcher import Member, run

NATIVE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
PATH = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}


def check_server(root, server_command, client_command, data=None):
    """Starts a server with the flags from etcd's documentation, and writes and reads a key."""
    member = Member(root, "s1")
    member.data = data or member.data
    flags = [
        "--initial-cluster", f"s1={member.peer_url}", "--initial-cluster-token", "tkn",
        "--initial-cluster-state", "new", "--log-level", "info",
    ]
    try:
        member.spawn(server_command, flags, env=PATH)
        member.wait_until(lambda: "ready to serve client requests" in member.log.read_text())
        ctl = [*client_command, "--endpoints", member.url]
        assert run(*ctl, "put", "foo", "bar", env=PATH) == "OK\n"
        assert run(*ctl, "get", "foo", env=PATH) == "foo\nbar\n"
        assert run(*ctl, "endpoint", "health", "-w", "json", env=PATH).startswith('[{"endpoint"')
    finally:
        member.close()


def check_licenses(directory):
    text = (directory / "THIRD-PARTY-LICENSES").read_text()
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in text and "cargo build" in text, "glibc's license is missing"


def check_archive(path, root):
    run("tar", "-xzf", path, "--strip-components=1", "--wildcards", "*/THIRD-PARTY-LICENSES", cwd=root)
    check_licenses(root)
    run("sh", path.with_name("install.sh"), f"--prefix={root}", path)
    check_server(root, [root / "bin/kv", "server"], [root / "bin/kv", "ctl"])


def check_package(root):
    assert [path.name for path in (root / "usr/bin").iterdir()] == ["kv"], "the package would conflict with etcd"
    for path in ["usr/lib/systemd/system/kv.service", "etc/kv/kv.yaml", "usr/share/man/man1/kv.1.gz"]:
        assert (root / path).is_file(), path
    check_licenses(root / "usr/share/doc/kv")
    check_server(root, [root / "usr/bin/kv", "server"], [root / "usr/bin/kv", "ctl"])


def check_deb(path, root):
    assert run("dpkg-deb", "--field", path, "Architecture") == f"{NATIVE}\n"
    if shutil.which("lintian"):
        subprocess.run(["lintian", "--allow-root", "--fail-on=error", path], check=True)
    run("dpkg-deb", "--extract", path, root)
    check_package(root)


def check_rpm(path, root):
    assert run("rpm", "--query", "--package", "--queryformat=%{ARCH}", path) == platform.machine()
    run("sh", "-c", 'rpm2archive - <"$0" | tar -xz', path, cwd=root)
    check_package(root)


def check_image(path, root):
    with tarfile.open(path) as archive:
        def read(descriptor):
            data = archive.extractfile("blobs/" + descriptor["digest"].replace(":", "/")).read()
            assert "sha256:" + hashlib.sha256(data).hexdigest() == descriptor["digest"]
            assert len(data) == descriptor["size"]
            return data

        index = json.loads(read(json.load(archive.extractfile("index.json"))["manifests"][0]))
        [manifest] = [json.loads(read(item)) for item in index["manifests"] if item["platform"]["architecture"] == NATIVE]
        config = json.loads(read(manifest["config"]))
        layer = gzip.decompress(read(manifest["layers"][0]))
    assert config["rootfs"]["diff_ids"] == ["sha256:" + hashlib.sha256(layer).hexdigest()]
    tarfile.open(fileobj=io.BytesIO(layer)).extractall(root, filter="tar")
    check_licenses(root / "usr/share/doc/kv")
    # In its own process namespace, the server has PID 1, as in a container.
    inside = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "chroot", root]
    check_server(root, [*inside, *config["config"]["Cmd"]], [*inside, "/usr/local/bin/etcdctl"], data="/etcd-data")


def main(dist):
    run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=dist)
    checks = {f"{NATIVE}.tar.gz": check_archive, f"{NATIVE}.deb": check_deb, f"{NATIVE}.rpm": check_rpm, "oci.tar": check_image}
    found = [(path, check) for ending, check in checks.items() for path in dist.glob(f"*-{ending}")]
    assert found, f"{dist} has no files for {NATIVE}"
    for path, check in found:
        with tempfile.TemporaryDirectory() as root:
            check(path, Path(root))
        print(f"{path.name}: the server starts, and stores a key")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve()) if len(sys.argv) == 2 else sys.exit(__doc__)
