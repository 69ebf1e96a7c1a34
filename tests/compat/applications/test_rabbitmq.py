"""A RabbitMQ node stays registered through the outages, so that a second node joins it. A killed node's registration expires."""

import os
import signal
from pathlib import Path

from support import SETTINGS, Cluster, expect, launch, run, until

# Seconds. The default of 61 would make the test slow.
TTL = 15


def start(name, port):
    variables = {
        "NODENAME": f"{name}@localhost",
        "NODE_PORT": str(port),
        "CONFIG_FILE": Path("rabbitmq.conf").resolve(),
        "ENABLED_PLUGINS_FILE": Path("plugins").resolve(),
        "MNESIA_BASE": Path.cwd(),
        "LOG_BASE": Path.cwd(),
        "LOGS": "-",
    }
    environment = os.environ | {f"RABBITMQ_{key}": value for key, value in variables.items()}
    process = launch(["rabbitmq-server"], f"{name}.log", env=environment, start_new_session=True)
    until(lambda: process.poll() is not None or "Server startup complete" in Path(f"{name}.log").read_text())
    expect(process.poll(), None)
    return process


def registered():
    return [key.split("/")[-1] for key in cluster.kv("get", "/rabbitmq/discovery/", "--prefix", "--keys-only").split()]


cluster = Cluster()
Path("plugins").write_text("[rabbitmq_peer_discovery_etcd].\n")
settings = SETTINGS["rabbitmq"].replace("/etc/rabbitmq", os.getcwd())
Path("rabbitmq.conf").write_text(settings + f"cluster_formation.etcd.node_ttl = {TTL}\n")
start("first", 5672)

for _ in cluster.leader_kills():
    expect(registered(), ["first@localhost"])
cluster.outlive_leases(TTL)

second = start("second", 5673)
expect(registered(), ["first@localhost", "second@localhost"])
assert "second@localhost" in run("rabbitmqctl", "-n", "first@localhost", "eval", "rabbit_nodes:list_running().")

os.killpg(second.pid, signal.SIGKILL)
until(lambda: registered() == ["first@localhost"])
