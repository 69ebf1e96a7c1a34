#!/usr/bin/env python3
"""Checks that the static binary resolves host names without a library of the host: host_names.py KV CACHE

The programs run in small root directories of Debian, which are kept in CACHE. Needs debootstrap and user namespaces.
"""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))
from launcher import ISOLATED, Member, launch, run, until

RELEASES = {"bookworm": "Debian 12", "trixie": "Debian 13"}
MODULES = {"myhostname": "libnss-myhostname", "resolve": "libnss-resolve", "mdns4_minimal": "libnss-mdns"}
PACKAGES = ["libc6", "libc-bin", "libcap2", "libgcc-s1", *MODULES.values()]

# Only the name server knows the name of the machine. The hosts file has `localhost`.
MACHINE = "node1"
UNKNOWN = "unknown.example.test"
PROXY_PORT = 23790


def download(release, root):
    """Creates a root directory with the C library and the modules."""
    if not shutil.which("debootstrap"):
        sys.exit("debootstrap is missing. On Debian: apt-get install debootstrap debian-archive-keyring")

    with tempfile.TemporaryDirectory(dir=root.parent) as scratch:
        selection = ["--variant=minbase", "--no-resolve-deps", f"--include={','.join(PACKAGES)}"]
        run("debootstrap", "--download-only", *selection, release, scratch)

        new = Path(scratch, "new")
        for name in PACKAGES:
            (package,) = Path(scratch, "var/cache/apt/archives").glob(f"{name}_*.deb")
            run("dpkg-deb", "--extract", package, new)
        for name in ["lib", "lib64"]:
            if not (new / name).exists():
                (new / name).symlink_to(f"usr/{name}")
        new.rename(root)


def serve_dns(server):
    """Answers that MACHINE has the address 127.0.0.1, and that no other name exists."""
    while True:
        query, client = server.recvfrom(512)
        name, _, rest = query[12:].partition(b"\0")
        question = name + b"\0" + rest[:4]

        is_known = name[1:] == MACHINE.encode()
        has_answer = is_known and rest[:2] == b"\0\1"
        header = query[:2] + bytes([0x81, 0x80 if is_known else 0x83, 0, 1, 0, has_answer, 0, 0, 0, 0])
        answer = bytes.fromhex("c00c 0001 0001 00000000 0004 7f000001") if has_answer else b""
        server.sendto(header + question + answer, client)


def enter(root, kv):
    """Makes `root` the root directory of this process, with the binary as /scratch/kv."""
    for kind, name in [("proc", "proc"), ("tmpfs", "scratch"), ("tmpfs", "etc"), ("tmpfs", "dev")]:
        (root / name).mkdir(exist_ok=True)
        run("mount", "-t", kind, name, root / name)
    (root / "dev/null").touch()
    run("mount", "--bind", "/dev/null", root / "dev/null")
    shutil.copy(kv, root / "scratch/kv")

    run("ip", "link", "set", "lo", "up")
    socket.sethostname(MACHINE)
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))
    threading.Thread(target=serve_dns, args=[server], daemon=True).start()

    os.chroot(root)
    os.chdir("/scratch")


def assert_module_is_used(module):
    """Shows that a dynamic program loads the module. Otherwise this test could not fail."""
    lookup = subprocess.run(["/usr/bin/getent", "hosts", UNKNOWN], env={"LD_DEBUG": "files"}, capture_output=True, text=True)
    started = [line for line in lookup.stderr.splitlines() if "calling init" in line]
    assert any(f"libnss_{module}.so" in line for line in started), lookup.stderr


def ctl(host, port, *words, **options):
    return run("./kv", "ctl", f"--endpoints={host}:{port}", *words, **options)


def check_programs(top):
    """Lets server, proxy and client resolve a name of the hosts file, a name in DNS, and an unknown name."""
    member = Member(top, "m1")
    port = member.client_port
    member.url = f"http://localhost:{port}"
    peer_url = member.peer_url.replace("127.0.0.1", MACHINE)
    flags = [f"--initial-advertise-peer-urls={peer_url}", f"--initial-cluster=m1={member.peer_url}"]
    member.spawn(["./kv", "server"], flags)
    member.wait_until(lambda: "ready to serve client requests" in member.log.read_text())

    assert ctl(MACHINE, port, "put", "a", "1") == "OK\n"
    ctl(UNKNOWN, port, "get", "a", "--dial-timeout=200ms", "--command-timeout=200ms", codes=(1, 2))
    ctl("localhost", port, "member", "add", "m2", "--learner", f"--peer-urls=http://{UNKNOWN}:2380")
    member.wait_until(lambda: "lookup" in member.log.read_text())

    flags = [f"--endpoints={UNKNOWN}:{port},{MACHINE}:{port}", f"--listen-addr=localhost:{PROXY_PORT}"]
    proxy = launch(["./kv", "proxy", *flags], top / "proxy.log")
    until(lambda: proxy.poll() is not None or ctl(MACHINE, PROXY_PORT, "get", "a") == "a\n1\n")

    for process in [member.process, proxy]:
        assert process.poll() is None, f"{process.args} exited with {process.returncode}"
        mapped = Path(f"/proc/{process.pid}/maps").read_text()
        assert ".so" not in mapped, f"{process.args} has loaded a library:\n{mapped}"

    proxy.kill()
    proxy.wait()
    member.close()


def check_root(kv, root):
    enter(root, kv)
    for module in MODULES:
        for sources in [f"{module} files dns", f"files {module} dns"]:
            Path("/etc/nsswitch.conf").write_text(f"hosts: {sources}\n")
            assert_module_is_used(module)

            with tempfile.TemporaryDirectory(dir="/scratch") as top:
                check_programs(Path(top))
            print(f"ok: {RELEASES[root.name]}, hosts: {sources}", flush=True)


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    kv = sys.argv[1]
    directory = Path(sys.argv[2]).resolve()
    os.environ["PATH"] += ":/usr/sbin:/sbin"

    # This script runs again for each release, as the first process of new namespaces.
    if os.getpid() == 1:
        return check_root(kv, directory)

    directory.mkdir(parents=True, exist_ok=True)
    for release in RELEASES:
        root = directory / release
        if not root.exists():
            download(release, root)
        subprocess.run([*ISOLATED, "--uts", sys.executable, __file__, kv, root], check=True)


if __name__ == "__main__":
    main()
