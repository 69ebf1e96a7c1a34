import etcd3
import grpc

tls = {"ca_cert": "ca.crt", "cert_cert": "app.crt", "cert_key": "app.key"}
etcd = etcd3.client(port=2379, host="127.0.0.1", **tls, user="app", password="secret")

etcd.put("app/color", "red")
value, about = etcd.get("app/color")
print("get:", value.decode())

# Watch from this revision, so that no change is missed.
changes, stop = etcd.watch("app/color", start_revision=about.mod_revision + 1)

# Write only if the value is unchanged.
swapped, _ = etcd.transaction(
    compare=[etcd.transactions.value("app/color") == "red"],
    success=[etcd.transactions.put("app/color", "blue")],
    failure=[],
)
print("txn:", str(swapped).lower())
print("watch:", next(changes).value.decode())
stop()

# The key is deleted when its lease expires or is revoked.
lease = etcd.lease(30)
etcd.put("app/session", "here", lease=lease)
lease.revoke()
print("lease: keys left:", len(list(etcd.get_prefix("app/session"))))

# The key of this lock is /locks/app.
with etcd.lock("app", ttl=30) as lock:
    print("lock:", "held" if lock.is_acquired() else "lost")

# This library has no elections: the client that creates the key leads until its lease expires.
lease = etcd.lease(30)
if etcd.put_if_not_exists("app/leader", "node-1", lease=lease):
    print("election:", etcd.get("app/leader")[0].decode(), "leads")
lease.revoke()

try:
    etcd.get("secrets")
except grpc.RpcError as error:
    print("elsewhere:", error.details())
