"""Starts servers and other programs for all suites that are written in Python. kv and etcd get the same flags."""

import base64
import json
import os
import random
import re
import socket
import subprocess
import time
import urllib.request
from pathlib import Path
from urllib.error import HTTPError

# Seconds to wait for a condition. Only a failing test waits this long.
TIMEOUT = 120

# Runs a command in its own network, where all ports are free after `ip link set lo up`. Its children end with it.
ISOLATED = ["unshare", "-rn", "--pid", "--fork", "--kill-child", "--mount-proc"]

# Gives kv several threads for clients, as on a real server. etcd ignores the variable.
THREADS = {"ETCD_THREADS": os.environ.get("THREADS", "3")}


def clean_environment():
    """Removes the variables that kv reads from this process, so that no child inherits them."""
    lines = Path(__file__).with_name("variables.txt").read_text().splitlines()
    names = re.compile("|".join(line for line in lines if not line.startswith("#")))
    for name in list(filter(names.fullmatch, os.environ)):
        del os.environ[name]


clean_environment()


def scaled(size):
    """Multiplies a count or a duration by SCALE."""
    return max(1, round(size * float(os.environ.get("SCALE", 1))))


class Ports:
    """Ports on loopback that no other test uses until they are released.

    An abstract socket claims each port. The Go tests in compat/go-client/harness use the same socket names.
    """

    def __init__(self):
        self.claims = []

    def take(self):
        while True:
            # Above the ports of `cargo test`, and below the kernel's ephemeral range.
            port = random.randrange(22_400, 32_000)
            claim = socket.socket(socket.AF_UNIX)
            try:
                claim.bind(f"\0kv-conformance-port-{port}")
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            except OSError:
                claim.close()
                continue
            self.claims.append(claim)
            return port

    def release(self):
        while self.claims:
            self.claims.pop().close()


def launch(words, log=None, **options):
    """Starts a program in the background. If `log` names a file, the output is appended to it."""
    options = {"stdin": subprocess.DEVNULL} | options
    if log is None:
        return subprocess.Popen(words, **options)
    with open(log, "ab") as file:
        return subprocess.Popen(words, stdout=file, stderr=file, **options)


def log_tail(log, lines=20):
    return "\n".join(Path(log).read_text(errors="replace").splitlines()[-lines:])


def run(*words, input="", codes=(0,), timeout=10 * TIMEOUT, **options):
    """Returns the standard output of a program, and fails if its exit code is not in `codes`."""
    words = [str(word) for word in words]
    done = subprocess.run(words, input=input, capture_output=True, text=True, errors="replace", timeout=timeout, **options)
    assert done.returncode in codes, f"{words} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def until(check, timeout=None):
    """Retries `check` until it returns a true value without an exception, and returns that value."""
    deadline = time.monotonic() + (timeout or TIMEOUT)
    while True:
        try:
            result = check()
            assert result, "the condition is still false"
            return result
        except (AssertionError, OSError) as error:
            if isinstance(error, HTTPError):
                error.close()
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


# Ignores http_proxy in the environment.
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def post(url, path, timeout=TIMEOUT, **request):
    """Calls the JSON gateway, which is faster than starting a client."""
    text = json.dumps(request, default=lambda data: base64.b64encode(data).decode())
    with DIRECT.open(f"{url}/v3/{path}", text.encode(), timeout) as response:
        return json.load(response)


def member_flags(name, data, url, peer_url):
    """Returns the flags that each member needs. Values are separate words, as compat/behind_proxy.py expects."""
    return [
        "--name", name, "--data-dir", str(data), "--listen-client-urls", url, "--advertise-client-urls", url,
        "--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url,
    ]


def initial_cluster(members):
    return "--initial-cluster=" + ",".join(f"{member.name}={member.peer_url}" for member in members)


class Member:
    """The addresses, files and process of one member. Its data and its log are in the directory `top`."""

    def __init__(self, top, name, scheme="http"):
        self.name, self.data, self.log = name, top / name, top / f"{name}.log"
        self.ports = Ports()
        self.client_port = self.ports.take()
        self.url = f"{scheme}://127.0.0.1:{self.client_port}"
        self.peer_url = f"http://127.0.0.1:{self.ports.take()}"
        self.process = None

    def spawn(self, program, flags, **options):
        """Starts the process, and does not wait. `program` is a list, such as [KV, "server"]."""
        words = [*program, *member_flags(self.name, self.data, self.url, self.peer_url), *flags]
        self.process = launch(words, self.log, **options)

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def wait_until(self, is_ready):
        """Waits until `is_ready` returns true. Fails at once if the process exits."""
        until(lambda: not self.is_running() or is_ready())
        assert self.is_running(), f"{self.name} exited with {self.process.returncode}:\n{log_tail(self.log)}"

    def stop(self):
        self.process.terminate()
        self.process.wait(TIMEOUT)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def close(self):
        """Kills the process, and releases the ports."""
        self.kill()
        self.ports.release()
