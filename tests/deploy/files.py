"""Builds what the machines need, and caches it in target/deploy."""

import fcntl
import hashlib
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
TARGET = REPOSITORY / "target/deploy"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]

# The release of Debian determines the versions.
DEBIAN = "bookworm"
PACKAGES = """systemd systemd-sysv systemd-container dbus sudo procps curl openssl ca-certificates iproute2 iptables
    conntrack ethtool socat containerd runc containernetworking-plugins docker.io podman skopeo""".split()
# The machines have no network access, but can install these from apt's cache.
DOWNLOADS = ["etcd-server", "etcd-client"]


def require(program, package):
    if not shutil.which(program):
        sys.exit(f"{program} is missing: install {package}")


def cached(name, inputs, build):
    """Returns a directory that `build(directory)` has created. Builds another one when `inputs` change."""
    directory = TARGET / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:8]}"
    TARGET.mkdir(parents=True, exist_ok=True)
    with open(f"{directory}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        done = Path(f"{directory}.done")
        if not (done.exists() and directory.exists()):
            print(f"building {directory}", flush=True)
            done.unlink(missing_ok=True)
            shutil.rmtree(directory, ignore_errors=True)
            build(directory)
            done.touch()
    return directory


def debian():
    """Returns the root directory that all machines start from."""

    def build(root):
        require("debootstrap", "debootstrap")
        script = f"""
            debootstrap --variant=minbase {DEBIAN} "$0"
            install='apt-get install -y --no-install-recommends -o Dpkg::Options::=--force-unsafe-io'
            printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin "$0/usr/sbin/policy-rc.d"
            mount -t proc -o ro proc "$0/proc"
            cp /etc/hosts "$0/etc/hosts"
            chroot "$0" $install {" ".join(PACKAGES)}
            chroot "$0" apt-get clean
            chroot "$0" $install --download-only {" ".join(DOWNLOADS)}
            rm -f "$0"/usr/sbin/policy-rc.d "$0"/var/lib/dbus/machine-id
        """
        subprocess.run(["unshare", "--mount", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", script, root],
                       env=os.environ | {"DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C"}, check=True, timeout=1800)

    return cached("debian", (DEBIAN, PACKAGES, DOWNLOADS), build)


def conda(name, *packages):
    """Installs packages such as "coredns=1.8.4" from conda-forge, and returns the directory that contains `bin`."""

    def build(prefix):
        require("micromamba", "micromamba")
        subprocess.run(["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", *packages],
                       check=True, timeout=1800)

    return cached(name, packages, build)


def release():
    """Returns a directory with the binary that KV names, as `kv`, and with its archive, package and image."""
    binary = Path(os.environ["KV"]).resolve()
    packaging = REPOSITORY / "packaging"
    sources = [binary, packaging / "install.sh", *packaging.glob("kv*"), *packaging.glob("release/*.*")]

    def build(out):
        subprocess.run([sys.executable, packaging / "release/dist.py", f"{ARCHITECTURE}={binary}", f"--out={out}",
                        "--formats", "tar", "deb", "oci"], cwd=REPOSITORY, stdout=subprocess.DEVNULL, check=True,
                       timeout=900)
        shutil.copy(binary, out / "kv")

    return cached("release", sorted(hashlib.sha256(path.read_bytes()).digest() for path in sources), build)
