"""Two Vineyard daemons share objects and their names in each outage. Their C++ client sends all members as its `:authority`."""

import shlex
from pathlib import Path

import vineyard
import vineyard.bdist
from support import SETTINGS, Cluster, expect, launch, until


def start(name, port):
    """Starts a daemon, and returns its client."""
    program, socket = Path(vineyard.bdist.__path__[0], "vineyardd"), Path(f"{name}.sock").resolve()
    launch([program, *shlex.split(SETTINGS["vineyard"]), f"--socket={socket}", f"--rpc_socket_port={port}", "--size=64M"], f"{name}.log")
    until(socket.exists)
    return vineyard.connect(str(socket))


cluster = Cluster(tls=False)
writer, reader = start("writer", 9600), start("reader", 9601)

for number in cluster.leader_kills():
    writer.put(number, name=f"object-{number}", persist=True)
    expect(reader.get(reader.get_name(f"object-{number}", wait=True)), number)

late = start("late", 9602)
expect([late.get(late.get_name(f"object-{number}")) for number in (1, 2, 3)], [1, 2, 3])
# A daemon that finds no server starts its own etcd.
assert "object-3" in cluster.kv("get", "vineyard", "--prefix", "--keys-only"), "the daemons have not used the cluster"
