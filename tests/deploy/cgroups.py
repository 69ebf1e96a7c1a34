"""Child cgroups for the machines. A group is a list of directories, one for each hierarchy."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from steps import wait


def of_process(pid):
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines() if " /sys/fs/cgroup" in line]
    group = []
    for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        for _, directory, kind, options, *_ in mounts:
            if controllers.split(",")[0] in options.split(",") if controllers else kind == "cgroup2":
                group.append(Path(directory + path))
    return group


def top():
    """Returns the parent for new groups. In cgroup v2, a group with processes cannot give controllers to children."""
    root = Path("/sys/fs/cgroup")
    return [root] if (root / "cgroup.controllers").exists() else of_process("self")


def create(parents, name):
    for parent in parents:
        (parent / name).mkdir()
        # In cgroup v1, a new cpuset has no processors and no memory.
        if (parent / "cpuset.effective_cpus").exists():
            for setting in ["cpuset.cpus", "cpuset.mems"]:
                (parent / name / setting).write_text((parent / setting).read_text())
    return [parent / name for parent in parents]


def delegate(group):
    """Gives the controllers of cgroup v2 to the group's children."""
    for directory in group:
        if (directory / "cgroup.controllers").exists():
            for controller in (directory / "cgroup.controllers").read_text().split():
                (directory / "cgroup.subtree_control").write_text(f"+{controller}")


def join(group):
    """Returns the commands that move a shell into the group."""
    return "".join(f"echo 0 >'{directory}/cgroup.procs'\n" for directory in group)


def remove(group):
    """Kills all processes in the group and its children, and removes the directories."""

    def removed():
        for root in group:
            for directory, _, _ in os.walk(root, topdown=False):
                # A directory is busy until its processes have exited.
                with suppress(OSError):
                    for pid in Path(directory, "cgroup.procs").read_text().split():
                        os.kill(int(pid), signal.SIGKILL)
                    os.rmdir(directory)
        return not any(root.exists() for root in group)

    wait(f"the removal of {group}", removed)
