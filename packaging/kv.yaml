# /etc/kv/kv.yaml for packaging/kv.service: one of three members with TLS. Every flag of `kv server --help` can be set
# here, without its dashes. Durations are in nanoseconds, as in etcd.
name: kv-1
data-dir: /var/lib/kv/data

# The address or DNS name of this machine. Clients use port 2379, and members use port 2380.
host: 192.0.2.11
# From `kv cert init`. All members have the same file.
cluster-key-file: /etc/kv/cluster.key
# The other members. Leave this line out for the first start of the first member, which founds the cluster. Then put it
# back: with it, a member that has lost its data never founds a second cluster.
join: 192.0.2.12,192.0.2.13

# For /metrics, /livez and /readyz.
listen-metrics-urls: http://127.0.0.1:2381

# Keeps an hour of history.
auto-compaction-retention: '1'
quota-backend-bytes: 8589934592

# To use your own certificates instead of the cluster key:
# client-transport-security: {cert-file: server.crt, key-file: server.key, trusted-ca-file: ca.crt, client-cert-auth: true}
# peer-transport-security: {cert-file: peer.crt, key-file: peer.key, trusted-ca-file: ca.crt, client-cert-auth: true}
