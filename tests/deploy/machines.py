"""Boots Debian machines with systemd-nspawn, on a network without a route to the host.

All mounts, interfaces and firewall rules are in the network's own namespaces, and disappear with its process 1.
With KEEP=1, the machines stay up, and the next run uses them again. `machines.py NETWORK` removes them.
"""

import os
import platform
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import cgroups
import files
from steps import Failure, wait

NETWORKS = files.TARGET / "machines"
KEEP = bool(os.environ.get("KEEP"))
GATEWAY = "10.0.0.254"
ENVIRONMENT = "HOME=/root LANG=C.UTF-8 PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
# The container engines create overlays in these directories of /var/lib, which therefore cannot be on an overlay.
VOLUMES = ["containerd", "containers", "docker", "kubelet"]
# These would change settings of the host's kernel, or only use processor time.
MASKED = """systemd-sysctl.service systemd-binfmt.service systemd-modules-load.service systemd-pstore.service
    proc-sys-fs-binfmt_misc.automount console-getty.service timers.target""".split()
# Docker and the kubelet need these changes to what systemd-nspawn provides. The cgroups are the machine's own.
INIT = """
    for hierarchy in $(findmnt -nlo TARGET -t cgroup); do mount -o remount,bind,rw $hierarchy; done
    ln -sf null /dev/kmsg
    mount --make-rshared /
    exec /lib/systemd/systemd
"""


def child(pid, name):
    """Waits until a process has a child with this name, and returns the child's ID."""
    search = ["pgrep", "--parent", str(pid), "--exact", name]
    return int(wait(f"the start of {name}", lambda: subprocess.run(search, stdout=subprocess.PIPE).stdout, 60))


def write_script(path, text):
    draft = path.with_suffix(".new")
    draft.write_text(f"#!/bin/sh -e\n{text}\n")
    draft.chmod(0o755)
    draft.rename(path)


class Shell:
    """Runs commands through the script `enter` in a directory, which joins the right namespaces."""

    def __init__(self, directory):
        self.name, self.directory, self.enter = directory.name, directory, directory / "enter"
        self.fresh = not directory.exists()

    def attempt(self, script, timeout=120, input=None):
        command = ["sh", "-e", self.enter, "timeout", "-v", "-k5", str(timeout), "bash", "-eo", "pipefail", "-c", script]
        return subprocess.run(command, input=input or "", capture_output=True, errors="surrogateescape",
                              timeout=timeout + 30)

    def run(self, script, timeout=120, input=None):
        """Returns the output of a script that must succeed."""
        result = self.attempt(script, timeout, input)
        if result.returncode != 0:
            raise Failure(f"on {self.name}, exit code {result.returncode} from:\n{script}\n{result.stdout}{result.stderr}")
        return result.stdout.strip()

    def fails(self, script, timeout=120):
        """Returns the output and the errors of a script that must fail before the timeout."""
        result = self.attempt(script, timeout)
        if result.returncode == 0 or "timeout: sending signal" in result.stderr:
            raise Failure(f"on {self.name}, expected an error from:\n{script}\n{result.stdout}{result.stderr}")
        return result.stdout + result.stderr

    def wait(self, script, timeout=120):
        """Waits until a script succeeds, and returns its output."""
        return wait("a command", lambda: [self.run(script, timeout)], timeout)[0]

    def read(self, path):
        return self.run(f"cat {path}") + "\n"

    def write(self, path, content, mode=0o644):
        text = content if isinstance(content, str) else content.decode(errors="surrogateescape")
        self.run(f"install -D -m {mode:o} /dev/stdin {path}", input=text)


class Network(Shell):
    def __init__(self, name):
        super().__init__(NETWORKS / (name if KEEP else f"{name}-{os.getpid()}"))
        self.machines = []

    def __enter__(self):
        if os.geteuid() != 0:
            sys.exit("cannot boot machines: run the suite as root")
        for program, package in [("ip", "iproute2"), ("pgrep", "procps"), ("nsenter", "util-linux")]:
            files.require(program, package)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
        if self.fresh:
            try:
                self._create()
            except BaseException:
                remove(self.directory)
                raise
        return self

    def __exit__(self, error, *_):
        try:
            for machine in self.machines if error else []:
                log = files.TARGET / f"{self.name}-{machine.name}.log"
                log.write_text(machine.attempt("journalctl").stdout, errors="replace")
                print(f"the journal of {machine.name} is in {log}", file=sys.stderr)
        finally:
            if not KEEP:
                remove(self.directory)

    def _create(self):
        self.directory.mkdir(parents=True)
        group = cgroups.create(cgroups.top(), f"kv-{self.name}")
        (self.directory / "cgroups").write_text("\n".join(map(str, group)))
        cgroups.delegate(group)
        # `cat` exits when its pipe closes, so the machines end even if the test is killed.
        init = "sleep infinity" if KEEP else "cat"
        script = cgroups.join(cgroups.create(group, "network")) + f"exec unshare --net --pid --fork --mount-proc {init}"
        self._process = subprocess.Popen(["sh", "-ec", script], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL,
                                         stderr=subprocess.DEVNULL, start_new_session=True)
        write_script(self.enter, f'exec nsenter -t {child(self._process.pid, init.split()[0])} --net --pid --mount "$@"')
        self.run(f"""
            mount -t tmpfs tmpfs /run
            ip link add bridge0 address 02:00:00:00:00:01 up type bridge
            ip address add {GATEWAY}/24 dev bridge0
        """)

    def machine(self, name, address, binds=None):
        """Boots a machine in 10.0.0.0/24. `binds` maps paths of the host to read-only paths of the machine."""
        machine = Machine(self, name, address, binds or {})
        if machine.fresh:
            machine.install()
            machine.boot()
        self.machines.append(machine)
        return machine


class Machine(Shell):
    """Has the files of a release in /release, and the source code in /repository."""

    def __init__(self, network, name, address, binds):
        super().__init__(network.directory / name)
        self.network, self.address, self.binds = network, address, binds

    def install(self):
        debian, release = files.debian(), files.release()
        for name in ["root", "upper", "work", *VOLUMES]:
            (self.directory / name).mkdir(parents=True)
        (self.directory / "release").symlink_to(release)
        self.network.run(f"""
            cd '{self.directory}'
            mount -t overlay overlay -o 'lowerdir={debian},upperdir=upper,workdir=work' root
            cd root/etc
            echo {self.name} >hostname
            printf '127.0.0.1 localhost\\n{self.address} {self.name}\\n' >hosts
            echo nameserver {GATEWAY} >resolv.conf
            tr -d - </proc/sys/kernel/random/uuid >machine-id
            printf '%s\\n' [Match] Name=host0 [Network] Address={self.address}/24 Gateway={GATEWAY} \\
                LinkLocalAddressing=no >systemd/network/10-host0.network
            rm -r systemd/system/*.wants
            chroot .. systemctl enable systemd-networkd
            chroot .. systemctl mask {" ".join(MASKED)}
        """)

    def boot(self):
        binds = {(self.directory / "release").resolve(): "/release", files.REPOSITORY: "/repository", **self.binds}
        command = [
            self.network.enter, *nspawn(), f"--directory={self.directory}/root", f"--machine={self.name}",
            "--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--timezone=off",
            "--console=read-only", "--network-bridge=bridge0", "--system-call-filter=@keyring bpf",
            "--capability=all", "--drop-capability=CAP_SYS_MODULE,CAP_SYS_RAWIO,CAP_SYS_TIME",
            *(f"--bind={self.directory / name}:/var/lib/{name}" for name in VOLUMES),
            *(f"--bind-ro={source}:{path}:norbind" for source, path in binds.items()),
            "sh", "-ec", INIT,
        ]
        script = cgroups.join(cgroups.create(group_of(self.network.directory), self.name))
        console = self.directory / "console.log"
        with console.open("a") as log:
            process = subprocess.Popen(["sh", "-ec", f"{script}exec {shlex.join(map(str, command))}"],
                                       stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
        try:
            pid = child(child(process.pid, "ld-linux.*"), "systemd")
            wait("systemd", Path(f"/proc/{pid}/root/run/systemd/private").exists)
        except Failure as failure:
            raise Failure(f"cannot boot {self.name}: {failure}\n{console.read_text()}") from None
        write_script(self.enter, cgroups.join(cgroups.of_process(pid)) + f"exec nsenter -t {pid} --all "
                     f'setpriv --bounding-set=-sys_module,-sys_rawio,-sys_time env -i -C /root {ENVIRONMENT} "${{@:-bash}}"')
        self.wait("systemctl is-active basic.target && ip route | grep default")

    def power_off(self):
        # The shutdown can end this command before it returns.
        self.attempt("systemctl start --no-block poweroff.target")
        group = [directory / self.name for directory in group_of(self.network.directory)]
        # No command may enter the machine now: systemd would stop it with SIGSTOP, and nsenter would stop too, for good.
        wait(f"the shutdown of {self.name}", lambda: self.network.attempt(f"ip link show vb-{self.name}").returncode != 0)
        cgroups.remove(group)

    def reboot(self):
        self.power_off()
        self.boot()


def nspawn():
    """Returns the command for the machines' own systemd-nspawn, so that the host needs no systemd."""
    root = files.debian()
    libraries = root / f"usr/lib/{platform.machine()}-linux-gnu"
    [loader] = libraries.glob("ld-linux*")
    return [loader, "--library-path", f"{libraries}:{libraries}/systemd", root / "usr/bin/systemd-nspawn"]


def group_of(network):
    return [Path(line) for line in (network / "cgroups").read_text().splitlines()]


def remove(network):
    cgroups.remove(group_of(network))
    shutil.rmtree(network)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(f"usage: machines.py NETWORK, where NETWORK is the name of a directory in {NETWORKS}")
    remove(NETWORKS / sys.argv[1])
