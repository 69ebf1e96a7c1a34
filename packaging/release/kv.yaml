# Settings of the service kv. Every flag of `kv server --help` can be set here, without its dashes.
# This is a single server for clients on this machine. For a member of a cluster, start from
# /usr/share/doc/kv/packaging/kv.yaml, before the first start of the service.
data-dir: /var/lib/kv/data
listen-client-urls: http://127.0.0.1:2379
advertise-client-urls: http://127.0.0.1:2379

# Keeps the old versions of keys for one hour.
auto-compaction-retention: '1'
