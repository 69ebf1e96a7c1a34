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
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

NATIVE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
PATH = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}


def run(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=120, **options).stdout


def free_urls():
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        return [f"http://127.0.0.1:{held.getsockname()[1]}" for held in (first, second)]


def check_server(server_command, client_command):
    """Starts a server with the flags from etcd's documentation, and writes and reads a key."""
    client, peer = free_urls()
    flags = {
        "name": "s1", "listen-client-urls": client, "advertise-client-urls": client,
        "listen-peer-urls": peer, "initial-advertise-peer-urls": peer, "initial-cluster": f"s1={peer}",
        "initial-cluster-token": "tkn", "initial-cluster-state": "new", "log-level": "info",
    }
    words = [word for name, value in flags.items() for word in (f"--{name}", value)]
    server = subprocess.Popen([*server_command, *words], env=PATH, stderr=subprocess.PIPE)
    try:
        if not any(b"ready to serve client requests" in line for line in server.stderr):
            sys.exit(f"the server exited with {server.wait()}")
        ctl = [*client_command, "--endpoints", client]
        assert run(*ctl, "put", "foo", "bar", env=PATH) == "OK\n"
        assert run(*ctl, "get", "foo", env=PATH) == "foo\nbar\n"
        assert run(*ctl, "endpoint", "health", "-w", "json", env=PATH).startswith('[{"endpoint"')
    finally:
        server.kill()
        server.wait()


def check_licenses(directory):
    text = (directory / "THIRD-PARTY-LICENSES").read_text()
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in text and "cargo build" in text, "glibc's license is missing"


def check_archive(path, root):
    run("tar", "-xzf", path, "--strip-components=1", "--wildcards", "*/THIRD-PARTY-LICENSES", cwd=root)
    check_licenses(root)
    run("sh", path.with_name("install.sh"), f"--prefix={root}", path)
    check_server([root / "bin/kv", "server", f"--data-dir={root}/data"], [root / "bin/kv", "ctl"])


def check_package(root):
    assert [path.name for path in (root / "usr/bin").iterdir()] == ["kv"], "the package would conflict with etcd"
    for path in ["usr/lib/systemd/system/kv.service", "etc/kv/kv.yaml", "usr/share/man/man1/kv.1.gz"]:
        assert (root / path).is_file(), path
    check_licenses(root / "usr/share/doc/kv")
    check_server([root / "usr/bin/kv", "server", f"--data-dir={root}/data"], [root / "usr/bin/kv", "ctl"])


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
    check_server([*inside, *config["config"]["Cmd"], "--data-dir", "/etcd-data"], [*inside, "/usr/local/bin/etcdctl"])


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
