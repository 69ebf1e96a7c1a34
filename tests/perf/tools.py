"""The load generators: `kv bench` and etcd's `benchmark`. A report has a rate per second, and latencies in seconds."""

import json
import re
import subprocess

from process import Failed

# In seconds.
TIMEOUT = 900


def run(*words):
    """Runs a program, and returns its output."""
    words = [str(word) for word in words]
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", timeout=TIMEOUT)
    if done.returncode != 0:
        raise Failed(f"{' '.join(words[1:])} exited with {done.returncode}: {(done.stdout + done.stderr).strip()[-300:]}")
    return done.stdout


class Tools:
    def __init__(self, kv, benchmark=None):
        self.kv = kv
        self.benchmark = benchmark

    def bench(self, server, conns, clients, *words):
        """Runs `kv bench`, and returns one report for each type of request."""
        text = run(self.kv, "bench", *client_flags(server, conns, clients), "--write-out=json", *words)
        return [parse_kv_report(line) for line in text.splitlines() if line.startswith("{")]

    def etcd_benchmark(self, *words):
        """Runs etcd's `benchmark`, and returns its report."""
        return parse_etcd_report(run(self.benchmark, *words))

    def ctl(self, server, *words):
        """Returns the command line of a client command."""
        return [self.kv, "ctl", f"--endpoints={server.endpoint}", f"--command-timeout={TIMEOUT}s", *map(str, words)]


def client_flags(server, conns, clients):
    return [f"--endpoints={server.endpoint}", f"--conns={conns}", f"--clients={clients}"]


def parse_kv_report(line):
    report = json.loads(line)
    if report["errors"]:
        raise Failed(f"requests have failed: {report['errors']}")
    latencies = {name: milliseconds / 1000 for name, milliseconds in report["latency_ms"].items()}
    return {"rate": report["rate"], "requests": report["requests"], **latencies}


def parse_etcd_report(text):
    if errors := text.partition("Error distribution:")[2].strip():
        raise Failed(f"requests have failed: {errors[:300]}")
    rate = re.search(r"Requests/sec:\s+(\d[\d.e+]*)", text)
    if not rate:
        raise Failed(f"etcd's benchmark has printed no rate: {text[-300:]}")
    return {"rate": float(rate[1])}
