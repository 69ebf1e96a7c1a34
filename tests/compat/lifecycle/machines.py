"""Performs one plan on four machines and two spare ones, and prints what it has observed as JSON: machines.py PLAN PROGRAMS REAL PATIENCE AWAITED

A plan is a line of steps. A step is `action`, `action:MACHINES` or `action:MACHINES/CLUSTER`, such as `restore:1/123`.
The actions are the methods of `Operator`. Machine N has the address 127.0.0.N, and the data directory dN.
After the last step, the servers keep running until their evidence matches the regular expression AWAITED.

This program runs in its own network and process namespaces, so all servers end with it.
"""

import base64
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "harness"))
from launcher import launch, member_flags, post, run

MACHINES = "1234"

# Machines for copies of the data. A check does not observe them.
SPARES = "56"

# Half of the defaults, because a plan mostly waits.
TIMEOUTS = ["--heartbeat-interval=50", "--election-timeout=500"]

# Seconds for which a check lets the servers find each other. A member that has just begun to serve may still stop.
SETTLE = 2.5

# How often the service manager restarts a member during one check.
RESTARTS = 3

# Seconds within which a member logs why it does not serve. A founder searches for its cluster for 30 s before it gives up.
EXPLAINS_WITHIN = 90

# The keys that Pacemaker's agent writes, and that etcd 3.7 does not know.
AGENT_KEYS = {
    "socket-reuse-address": True,
    "force-new-cluster-bump-amount": 1000000000,
    "experimental-initial-corrupt-check": True,
    "experimental-max-learners": 1,
}

# The texts of a log that tell Bitnami's script whether a member still belongs to its cluster.
CONNECTED = "established TCP streaming connection with remote peer"
STALE = 'permanently removed from the cluster|ignored streaming request; ID mismatch|"error":"cluster ID mismatch"|"level":"fatal"'


def peer_url(machine):
    return f"http://127.0.0.{machine}:2380"


def client_url(machine):
    return f"http://127.0.0.{machine}:2379"


def listing(machines):
    return ",".join(f"m{machine}={peer_url(machine)}" for machine in machines)


def without(machines, others):
    return "".join(machine for machine in machines if machine not in others)


def call(machine, path, timeout=2, **request):
    """Returns the response of a machine's JSON gateway, or None."""
    try:
        return post(client_url(machine), path, timeout, **request)
    except (OSError, ValueError, HTTPException):
        return None


def within(seconds, probe):
    """Repeats `probe` until it returns a true value, and returns its last result. Running out of time is an observation here."""
    deadline = time.monotonic() + seconds
    while not (result := probe()) and time.monotonic() < deadline:
        time.sleep(0.2)
    return result


def on_each(machines, probe):
    with ThreadPoolExecutor(len(MACHINES)) as pool:
        return dict(zip(machines, pool.map(probe, machines)))


def serves(machine):
    return call(machine, "kv/range", 0.7, key=b"x") is not None


def put(machine, key):
    return any(call(machine, "kv/put", key=key.encode()) for _ in range(2))


def markers(machine):
    response = within(2, lambda: call(machine, "kv/range", key=b"c", range_end=b"d")) or {}
    return [base64.b64decode(pair["key"]).decode() for pair in response.get("kvs", [])]


def evidence(folder, failed):
    """Returns the logs and the failed step, in which cases.py looks for the cause of a difference."""
    return "".join(log.read_text() for log in folder.glob("*.log")) + f"failed step: {failed}"


class Site:
    """The processes, and the unit of each machine: the flags with which it always starts."""

    def __init__(self, programs, real):
        self.programs, self.real = programs, real
        self.units, self.processes = {}, {}
        self.forced, self.on_real_etcd, self.with_file = set(), set(), set()
        # The machines that the service manager restarts.
        self.supervised = MACHINES

    def runs(self, machine):
        return machine in self.processes and self.processes[machine].poll() is None

    def is_ready(self, machines):
        return all(on_each(machines, lambda machine: not self.runs(machine) or serves(machine)).values())

    def program(self, machine, name):
        return (self.real if machine in self.on_real_etcd else self.programs) / name

    def command(self, machine):
        program = self.program(machine, "etcd")
        own = member_flags(f"m{machine}", f"d{machine}", client_url(machine), peer_url(machine))
        flags = [f"{name}={value}" for name, value in zip(own[::2], own[1::2])] + TIMEOUTS + self.units[machine]
        if machine in self.forced:
            flags.append("--force-new-cluster=true")
        if machine not in self.with_file:
            return [program, *flags]

        settings = dict(flag.removeprefix("--").split("=", 1) for flag in flags)
        typed = {key: json.loads(value) if re.fullmatch(r"\d+|true", value) else value for key, value in settings.items()}
        Path(f"m{machine}.yaml").write_text(json.dumps(typed | AGENT_KEYS))
        return [program, f"--config-file=m{machine}.yaml"]

    def spawn(self, machine):
        environment = os.environ | {"ETCD_WAIT_FOR_DISK": "0s"}
        self.processes[machine] = launch(self.command(machine), f"m{machine}.log", env=environment)

    def end(self, machines, number):
        ended = [self.processes.pop(machine) for machine in machines if machine in self.processes]
        for process in ended:
            process.send_signal(number)
        within(8, lambda: all(process.poll() is not None for process in ended))

        for process in ended:
            process.kill()
            process.wait()

    def tool(self, *words):
        return launch(["timeout", "60", *words], "tools.log").wait() == 0

    def settle(self, patience):
        """Waits until each started machine serves or keeps exiting, but at most for `patience` seconds."""
        restarts = {machine: RESTARTS for machine in self.processes if machine in self.supervised}
        deadline = time.monotonic() + SETTLE + patience
        quiet_since = time.monotonic()

        while time.monotonic() < deadline:
            is_ready = self.is_ready(MACHINES)
            exited = [machine for machine, left in restarts.items() if left and not self.runs(machine)]
            for machine in exited:
                restarts[machine] -= 1
                self.spawn(machine)

            if exited:
                time.sleep(1)
            if exited or not is_ready:
                quiet_since = time.monotonic()
            elif time.monotonic() > quiet_since + SETTLE:
                return
            time.sleep(0.3)


class Operator:
    """Each public method is a step. A step has failed if it returns False."""

    def __init__(self, site, patience):
        self.site, self.patience = site, patience
        self.cluster_token = "etcd-cluster"
        # The machine that was last founded, forced or restored. Commands go there.
        self.home = "1"
        # The machines that can get a command.
        self.targets = MACHINES
        self.checks, self.failed = [], None
        # The markers that the operator has not given up, and those in the snapshot.
        self.promised, self.saved = [], []
        # The markers that nothing on a spare machine may take away.
        self.kept = []

    def perform(self, plan):
        """After a failed step, the operator only checks where that has left the cluster."""
        for step in plan.split():
            action, *arguments = re.split("[:/]", step)
            if self.failed and action != "check":
                continue

            if getattr(self, action.replace("-", "_"))(*arguments) is False and self.targets == MACHINES:
                self.failed = step
            elif self.failed:
                return

    # Units

    def _unit(self, machine, cluster, state):
        self.site.units[machine] = [
            f"--initial-cluster={cluster}",
            f"--initial-cluster-state={state}",
            f"--initial-cluster-token={self.cluster_token}",
        ]

    def flags(self, machines, cluster=None):
        """Gives the machines the flags of founders."""
        for machine in machines:
            self._unit(machine, listing(cluster or machines), "new")

    def existing(self, machines, cluster=None):
        for machine in machines:
            self._unit(machine, listing(cluster or machines), "existing")

    def token(self):
        """Later units and restores get another token."""
        self.cluster_token += "-new"

    def force(self, machines):
        """Restarts with --force-new-cluster. The flag stays in the unit until `unforce`."""
        self.home = machines[0]
        self.site.forced |= set(machines)
        self.restart(machines)

    def unforce(self, machines):
        self.site.forced -= set(machines)

    def etcd(self, machines):
        """These machines run the real etcd until `migrate`."""
        self.site.on_real_etcd |= set(machines)

    def migrate(self, machines):
        self.site.on_real_etcd -= set(machines)

    def file(self, machines):
        """These machines get their settings in a file, as Pacemaker's agent writes it."""
        self.site.with_file |= set(machines)

    # Processes

    def start(self, machines):
        for machine in machines:
            if machine in self.site.units and not self.site.runs(machine):
                self.site.spawn(machine)
        within(2.5, lambda: self.site.is_ready(machines))

    def kill(self, machines):
        self.site.end(machines, signal.SIGKILL)

    def stop(self, machines):
        self.site.end(machines, signal.SIGTERM)

    def restart(self, machines):
        self.stop(machines)
        self.start(machines)

    def wait(self, seconds):
        time.sleep(int(seconds))

    def found(self, machines, cluster=None):
        self.home, self.promised = machines[0], []
        self.flags(machines, cluster)
        self.start(machines)

    def trial(self, machine):
        """Bitnami's trial start. It waits for a known text in the log, and deletes stale data."""
        log = Path(f"m{machine}.log")
        known = log.stat().st_size
        self.site.spawn(machine)
        found = within(15, lambda: re.search(f"{CONNECTED}|{STALE}", log.read_text()[known:]))
        self.stop(machine)

        if found and found[0] != CONNECTED:
            self.wipe(machine)
        return bool(found)

    # Disks

    def wipe(self, machines):
        self.kill(machines)
        run("rm", "-rf", *(f"d{machine}" for machine in machines))

    def drop(self, machines):
        """Deletes only the directory `member`, as several managers do."""
        self.kill(machines)
        run("rm", "-rf", *(f"d{machine}/member" for machine in machines))

    def _copy(self, source, target):
        shutil.rmtree(target, ignore_errors=True)
        return self.site.tool("cp", "-a", "--sparse=always", source, target)

    def copy(self, pair):
        """Copies the data directory of the first machine to the second."""
        self.kill(pair[1])
        return self._copy(f"d{pair[0]}", f"d{pair[1]}")

    def keep(self, machine):
        """Takes an image of the disk, for `putback`."""
        self.stop(machine)
        self._copy(f"d{machine}", f"image{machine}")
        self.start(machine)

    def putback(self, machine, target=None):
        """Puts the image of a machine back, or onto the `target`."""
        target = target or machine
        self.kill(target)
        return self._copy(f"image{machine}", f"d{target}")

    def has_db(self, machine):
        """k0s and Pacemaker's agent test for this file."""
        return Path(f"d{machine}/member/snap/db").is_file()

    # Members

    def _endpoint(self, avoid=""):
        order = without(self.home + without(self.targets, self.home), avoid)
        serving = (machine for machine in order if within(3, lambda: self.site.is_ready(machine)) and self.site.runs(machine))
        return next(serving, self.home)

    def _change(self, verb, machine, endpoint=None, **request):
        """Changes the member at a machine's address. etcd refuses changes for 5 s after a member has connected."""
        endpoint = endpoint or self._endpoint(avoid=machine)
        listed = within(self.patience, lambda: call(endpoint, "cluster/member/list")) or {}
        members = listed.get("members", [])
        at_address = [member for member in members if peer_url(machine) in member["peerURLs"]]
        named = [member for member in members if member.get("name") == f"m{machine}"]

        if verb == "add":
            is_possible = members and not at_address
        else:
            is_possible = at_address + named
            request["ID"] = is_possible and is_possible[0]["ID"]
        return is_possible and within(5 + self.patience, lambda: call(endpoint, f"cluster/member/{verb}", **request)) or False

    def announce(self, machine, is_learner=False):
        """`member add`. Its output goes into the machine's unit, which gives kubeadm's flags."""
        response = self._change("add", machine, peerURLs=[peer_url(machine)], isLearner=is_learner)
        if not response:
            return False

        urls = [(member.get("name"), member["peerURLs"][0]) for member in response["members"]]
        self._unit(machine, ",".join(f"{name or 'm' + url[-6]}={url}" for name, url in urls), "existing")

    def announce_learner(self, machine):
        return self.announce(machine, is_learner=True)

    def promote(self, machine):
        return self._change("promote", machine)

    def remove(self, machine):
        return self._change("remove", machine)

    def update(self, machine):
        """Gives a member the address of its machine."""
        return self._change("update", machine, machine, peerURLs=[peer_url(machine)])

    def move(self, pair):
        """`member update`. Then the disk and the unit go from the first machine to the second."""
        old, new = pair
        if not self._change("update", old, self._endpoint(), peerURLs=[peer_url(new)]):
            return False

        call(old, "kv/put", key=b"x")
        self.stop(old)
        self.copy(pair)
        self.wipe(old)
        self.site.units[new] = [flag.replace(listing(old), listing(new)) for flag in self.site.units.pop(old, [])]
        self.start(new)

    # Backups

    def save(self):
        self.saved = list(self.promised)
        endpoints = f"--endpoints={client_url(self._endpoint())}"
        return self.site.tool(self.site.programs / "etcdctl", endpoints, "snapshot", "save", "snapshot.db")

    def restore(self, machines, cluster=None):
        """`etcdutl snapshot restore` into an empty directory. With the cluster `bare`, it gets no other flag."""
        self.wipe(machines)
        self.home, self.promised = machines[0], list(self.saved)

        for machine in machines:
            flags = [f"--data-dir=d{machine}"]
            if cluster != "bare":
                flags += [
                    f"--name=m{machine}",
                    f"--initial-advertise-peer-urls={peer_url(machine)}",
                    f"--initial-cluster={listing(cluster or machines)}",
                    f"--initial-cluster-token={self.cluster_token}",
                ]
            if not self.site.tool(self.site.program(machine, "etcdutl"), "snapshot", "restore", "snapshot.db", *flags):
                return False

    # kv's own ways

    def join(self, machines, cluster=None):
        """Gives the machines --join."""
        for machine in machines:
            self.site.units[machine] = [f"--join={','.join(map(peer_url, cluster or machines))}"]

    def _once(self, machine, *flags):
        self.home = machine
        return self.site.tool(*self.site.command(machine), *flags)

    def init(self, machine):
        self.promised = []
        return self._once(machine, "--init")

    def recover(self, machine):
        return self._once(machine, "--recover")

    def recover_from(self, machine, cluster=None):
        """The guide asks for all members in this command, if the unit lacks some."""
        self.promised = list(self.saved)
        members = [f"--initial-cluster={listing(cluster)}"] if cluster else []
        return self._once(machine, "--recover-from=snapshot.db", *members)

    def relist(self, recovered):
        """Gives the recovered member's address to each added member whose flags lack it, as the recovery prints it."""
        for machine, unit in self.site.units.items():
            if "--initial-cluster-state=existing" in unit and peer_url(recovered) not in unit[0]:
                self.existing(machine, recovered + machine)

    # Spare machines

    def aside(self):
        """From here on, commands go only to the spare machines, and may fail. A member that exits is not restarted."""
        self.targets, self.home, self.site.supervised = SPARES, SPARES[0], ""
        self.kept = list(self.promised)

    def back(self):
        """Commands go to production again. Its members are still not restarted."""
        self.targets, self.home = MACHINES, MACHINES[0]

    def write(self, machines):
        for machine in machines:
            put(machine, "x")

    # Observation

    def check(self, expected=None):
        """Writes a marker through each machine. Machines that then read the same new markers have one history.

        `expected` names the machines that must serve. It is for plans that etcd cannot perform.
        """
        self.site.settle(self.patience)
        prefix = f"c{len(self.checks)}m"
        written = on_each(MACHINES, lambda machine: self.site.runs(machine) and put(machine, prefix + machine))
        acknowledged = [prefix + machine for machine in MACHINES if written[machine]]
        read = on_each([marker[-1] for marker in acknowledged], markers)

        histories = {}
        for machine in filter(read.get, read):
            new = tuple(marker for marker in read[machine] if marker in acknowledged)
            histories[new] = histories.get(new, "") + machine

        # After this write, each disk knows that the markers are committed.
        on_each(list(read), lambda machine: put(machine, "x"))
        self.promised += acknowledged
        self.checks.append({
            "histories": list(histories.values()),
            "acknowledged": acknowledged,
            "markers": sorted(set().union(*read.values())),
            "promised": self.kept + self.promised,
            "expected": expected,
        })


def main(plan, programs, real, patience, awaited):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    operator = Operator(Site(Path(programs), Path(real)), int(patience))
    operator.perform(plan)
    within(EXPLAINS_WITHIN, lambda: re.search(awaited, evidence(Path(), operator.failed)))
    print(json.dumps({"checks": operator.checks, "failed": operator.failed}))


if __name__ == "__main__":
    main(*sys.argv[1:])
