"""CoreDNS serves new records in each outage, and drops a record with its lease. This version sends an invalid `:authority`."""

import json
from pathlib import Path

import dns.message
import dns.query
import dns.rcode
from support import SETTINGS, TIMEOUT, Cluster, expect, launch, until


def resolve(name, kind="A"):
    """Returns the records of a name, or the response code if there are none."""
    response = dns.query.tcp(dns.message.make_query(name, kind), "127.0.0.1", TIMEOUT)
    return sorted(str(record) for records in response.answer for record in records) or dns.rcode.to_text(response.rcode())


cluster = Cluster(prefix="/skydns")
lease = cluster.kv("lease", "grant", 3600).split()[1]
cluster.kv("put", "/skydns/test/db", '{"host": "192.0.2.9", "port": 5432}', f"--lease={lease}")
Path("Corefile").write_text(f"test {{\nerrors\n{SETTINGS['coredns']}}}\n")
launch(["coredns"], "coredns.log")
expect(until(lambda: resolve("db.test", "SRV")), ["10 100 5432 db.test."])

addresses = []
for number in cluster.leader_kills():
    addresses.append(f"192.0.2.{number}")
    cluster.kv("put", f"/skydns/test/web/{number}", json.dumps({"host": addresses[-1]}))
    expect(resolve("web.test"), addresses)

expect(resolve("db.test"), ["192.0.2.9"])
cluster.kv("lease", "revoke", lease)
expect(resolve("db.test"), "NXDOMAIN")
