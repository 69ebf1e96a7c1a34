# /etc/kv/kv.yaml for packaging/kv.service: the first of three members. Every flag of `kv server --help` can be set
# here, without its dashes. Durations are in nanoseconds, as in etcd.
name: kv-1
data-dir: /var/lib/kv/data

listen-client-urls: http://127.0.0.1:2379,http://192.0.2.11:2379
advertise-client-urls: http://192.0.2.11:2379
listen-peer-urls: http://192.0.2.11:2380
initial-advertise-peer-urls: http://192.0.2.11:2380
# For /metrics, /livez and /readyz.
listen-metrics-urls: http://127.0.0.1:2381

# Used only at the first start. With 'existing', the member joins a running cluster.
initial-cluster: kv-1=http://192.0.2.11:2380,kv-2=http://192.0.2.12:2380,kv-3=http://192.0.2.13:2380
initial-cluster-state: new
initial-cluster-token: production

# Keeps an hour of history.
auto-compaction-retention: '1'
quota-backend-bytes: 8589934592

# With https:// in the addresses above:
# client-transport-security: {cert-file: server.crt, key-file: server.key, trusted-ca-file: ca.crt, client-cert-auth: true}
# peer-transport-security: {cert-file: peer.crt, key-file: peer.key, trusted-ca-file: ca.crt, client-cert-auth: true}
