"""Patroni keeps its primary, and shares new settings, in each outage. After the primary's kill, it promotes the replica."""

from pathlib import Path

from support import SETTINGS, Cluster, expect, http, launch, run, until

PRIMARY, REPLICA = "10.0.0.1", "10.0.0.2"
# The shortest that Patroni allows, in seconds.
TTL = 20


def start(host):
    Path(f"{host}.yml").write_text(SETTINGS["patroni"] + f"""
scope: test
name: {host}
restapi: {{listen: "{host}:8008", connect_address: "{host}:8008"}}
watchdog: {{mode: "off"}}
bootstrap:
  dcs: {{ttl: {TTL}, loop_wait: 1, retry_timeout: 9}}
  initdb: [no-sync]
postgresql:
  listen: {host}:5432
  connect_address: {host}:5432
  data_dir: {Path(host).resolve()}
  authentication: {{superuser: {{username: postgres}}, replication: {{username: replicator}}}}
  pg_hba: [host all all all trust, host replication all all trust]
  basebackup: [no-sync, checkpoint: fast]
  parameters: {{unix_socket_directories: "", dynamic_shared_memory_type: mmap}}
""")
    # PostgreSQL refuses to run as root.
    return launch(["unshare", "--map-user=nobody", "patroni", f"{host}.yml"], f"{host}.log")


def sql(host, statement):
    return run("psql", "-XAt", "-U", "postgres", "-h", host, "-c", statement).split()


cluster = Cluster(prefix="/service/")
primary = start(PRIMARY)
until(lambda: http(f"http://{PRIMARY}:8008/primary"))
sql(PRIMARY, "create table outages (number int)")
start(REPLICA)
until(lambda: http(f"http://{REPLICA}:8008/replica"))
(lock,) = cluster.records("/service/test/leader")

for number in cluster.leader_kills():
    sql(PRIMARY, f"insert into outages values ({number})")
    run("patronictl", "-c", f"{PRIMARY}.yml", "edit-config", "--force", "--quiet", "--pg", f"work_mem={number}MB")
    until(lambda: sql(PRIMARY, "show work_mem") == sql(REPLICA, "show work_mem") == [f"{number}MB"])
cluster.outlive_leases(TTL)
expect(cluster.records("/service/test/leader"), [lock])

until(lambda: sql(REPLICA, "select count(*) from outages") == ["3"])
primary.kill()
run("unshare", "--map-user=nobody", "pg_ctl", "stop", "--mode=immediate", "-D", PRIMARY)
until(lambda: sql(REPLICA, "select pg_is_in_recovery()") == ["f"])
expect(cluster.kv("get", "/service/test/leader", "--print-value-only"), REPLICA)
