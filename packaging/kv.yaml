# /etc/kv/kv.yaml for packaging/kv.service: one of three members with TLS. Every flag of `kv server --help` can be set
# here, without its dashes. Durations are in nanoseconds, as in etcd.
data-dir: /var/lib/kv/data

# The address or DNS name of this machine, and the name of its member. Only this line differs between the machines.
# Clients use port 2379, and members use port 2380.
host: 192.0.2.11
# From `kv cert init`. All members have the same file.
cluster-key-file: /etc/kv/cluster.key
# All members. To create their cluster, run this once, on one machine:
#   sudo -u kv kv server --config-file=/etc/kv/kv.yaml --init
join: 192.0.2.11,192.0.2.12,192.0.2.13

# For /metrics, /livez and /readyz.
listen-metrics-urls: http://127.0.0.1:2381

# Keeps an hour of history.
auto-compaction-retention: '1'
quota-backend-bytes: 8589934592

# To use your own certificates instead of the cluster key:
# client-transport-security: {cert-file: server.crt, key-file: server.key, trusted-ca-file: ca.crt, client-cert-auth: true}
# peer-transport-security: {cert-file: peer.crt, key-file: peer.key, trusted-ca-file: peer-ca.crt, allowed-cn: [peer]}
