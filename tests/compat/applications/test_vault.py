"""Vault keeps its lock and stores secrets in each outage. After its own kill, the standby takes over with all secrets."""

from pathlib import Path

from support import SETTINGS, Cluster, expect, http, launch, until

ACTIVE, STANDBY = "127.0.0.1:8200", "127.0.0.1:8300"
# Vault's default, in seconds.
LOCK_TTL = 15
headers = {}


def call(address, path, **body):
    return http(f"http://{address}/v1/{path}", body or None, headers)


def start(name, address):
    Path(f"{name}.hcl").write_text(SETTINGS["vault"] + f"""
        disable_mlock = true
        api_addr = "http://{address}"
        listener "tcp" {{
          address = "{address}"
          tls_disable = true
        }}
    """)
    process = launch(["vault", "server", f"-config={name}.hcl"], f"{name}.log")
    until(lambda: call(address, "sys/seal-status"))
    return process


cluster = Cluster(prefix="/vault/")
active = start("active", ACTIVE)
keys = call(ACTIVE, "sys/init", secret_shares=1, secret_threshold=1)
headers["X-Vault-Token"] = keys["root_token"]
call(ACTIVE, "sys/unseal", key=keys["keys"][0])
# Only the active server is healthy.
until(lambda: call(ACTIVE, "sys/health"))
call(ACTIVE, "sys/mounts/secret", type="kv")
(lock,) = cluster.records("/vault/core/lock")
start("standby", STANDBY)
call(STANDBY, "sys/unseal", key=keys["keys"][0])
until(lambda: len(cluster.records("/vault/core/lock")) == 2)

names = []
for number in cluster.leader_kills():
    for name in [f"{number}-{index}" for index in range(10)]:
        call(ACTIVE, f"secret/{name}", password=name)
        names.append(name)
cluster.outlive_leases(LOCK_TTL)
assert lock in cluster.records("/vault/core/lock"), "the active server has lost its lock"

active.kill()
until(lambda: call(STANDBY, "sys/health"))
expect(call(STANDBY, "secret?list=true")["data"]["keys"], names)
expect([call(STANDBY, f"secret/{name}")["data"]["password"] for name in names], names)
