"""The scenario that compares `kv proxy` with `etcd grpc-proxy`. Both are in front of a member of kv, so only the proxy differs."""

import os
import resource

import wire
from process import Proxy
from process import Server
from process import Spec
from scenarios import PUT

# etcd's proxy answers a repeated serializable read from its cache, but not one in a transaction. The ratio leaves no writes.
LOADS = {
    "put": PUT,
    "linearizable": ["range", "key"],
    "serializable": ["txn-mixed", "key", "--rw-ratio=1e18", "--consistency=s"],
    "repeated": ["range", "key", "--consistency=s"],
}


def proxy(trial):
    """puts, reads and watches through the proxy"""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))

    kv = Spec("kv", [trial.args.kv, "server"], "")
    command = ["proxy"] if trial.spec.name == "kv" else ["grpc-proxy", "start"]
    with trial.running(Server(kv, trial.directory())) as member:
        # Each part has a new process, so that its memory is its own.
        for measure in (requests, events, idle_clients):
            front = Proxy("proxy", [trial.spec.words[0], *command], member)
            try:
                measure(trial, front)
            finally:
                front.kill()


def requests(trial, front):
    with front.channel() as channel:
        channel.call(wire.KV + "Put", wire.put(b"key", os.urandom(256)))

    total = trial.size(2000, 40_000)
    for name, words in LOADS.items():
        trial.tools.bench(front, 10, 100, *words, f"--total={total // 10}")
        front.settle()

        before = front.cpu()
        trial.record(f"{name}.rate", trial.tools.bench(front, 10, 100, *words, f"--total={total}")[0]["rate"])
        front.settle()
        trial.record(f"{name}.cpu", (front.cpu() - before) / total)
    trial.record("memory", front.rss())


def events(trial, front):
    words = ["watch-latency", "--streams=100", "--watchers-per-stream=10", "--put-rate=20", "--val-size=256"]
    before = front.cpu()
    _, received = trial.tools.bench(front, 10, 10, *words, f"--put-total={trial.size(10, 200)}")

    trial.record("event.cpu", (front.cpu() - before) / received["requests"])
    trial.record("event.p99", received["p99"])
    trial.record("event.memory", front.rss())


def idle_clients(trial, front):
    front.settle()
    before = front.rss()
    channels = [front.channel() for _ in range(trial.size(200, 2000))]
    for channel in channels:
        channel.call(wire.KV + "Range", wire.get(b"key"))
        channel.watch(b"key")

    front.settle()
    trial.record("client.memory", (front.rss() - before) / len(channels))
    for channel in channels:
        channel.close()


PAIRS = {proxy: 3}
