"""In each outage, a new Mooncake client finds the master and the owner of an object. A standby replaces the killed master."""

import os
import shlex
import socket
import sys
from pathlib import Path

from support import SETTINGS, TIMEOUT, Cluster, expect, launch, until

FLAGS = shlex.split(SETTINGS["mooncake"])
URL = FLAGS[-1].replace("--etcd_endpoints=", "etcd://")
# The wheel lacks some shared libraries, and does not choose a loopback address by itself.
ENVIRONMENT = os.environ | {"LD_LIBRARY_PATH": f"{sys.prefix}/lib", "MC_TCP_BIND_ADDRESS": "127.0.0.1"}


def start_master(port):
    flags = [*FLAGS, "--rpc_address=127.0.0.1", f"--rpc_port={port}", f"--metrics_port={port + 1}"]
    return launch(["mooncake_master", *flags], f"master-{port}.log", env=ENVIRONMENT)


def wait_for_master(port):
    until(lambda: socket.create_connection(("127.0.0.1", port))).close()
    expect(cluster.kv("get", "mooncake-store/mooncake_cluster/master_view", "--print-value-only"), f"127.0.0.1:{port}")


def start_client(port, shared_bytes, code):
    setup = f"""
import os, signal, mooncake.store
store = mooncake.store.MooncakeDistributedStore()
assert store.setup("127.0.0.1:{port}", "{URL}", {shared_bytes}, 16 << 20, "tcp", "", "{URL}") == 0
"""
    return launch(["python", "-c", setup + code], f"client-{port}.log", env=ENVIRONMENT)


cluster = Cluster(tls=False)
active = start_master(5000)
wait_for_master(5000)
start_master(6000)
start_client(7000, 32 << 20, "assert store.put('key', b'value') == 0; open('stored', 'x'); signal.pause()")
until(Path("stored").exists)

for number in cluster.leader_kills():
    # A normal exit takes 30 s, with etcd too.
    reader = start_client(7000 + number, 0, "assert store.get('key') == b'value'; os._exit(0)")
    expect(reader.wait(TIMEOUT), 0)

active.kill()
wait_for_master(6000)
