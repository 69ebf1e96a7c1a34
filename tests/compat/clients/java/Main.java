import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;

void main() throws Exception {
    try (var etcd = Client.builder()
            .endpoints("https://127.0.0.1:2379")
            .user(bytes("app"))
            .password(bytes("secret"))
            .sslContext(tls -> tls.trustManager(new File("ca.crt"))
                    .keyManager(new File("app.crt"), new File("app.key")))
            .build()) {
        var kv = etcd.getKVClient();
        var leases = etcd.getLeaseClient();

        kv.put(bytes("app/color"), bytes("red")).get();
        var got = kv.get(bytes("app/color")).get();
        IO.println("get: " + got.getKvs().getFirst().getValue());

        // Watch from this revision, so that no change is missed.
        var changed = new CompletableFuture<ByteSequence>();
        var since = WatchOption.builder().withRevision(got.getHeader().getRevision() + 1).build();
        var watcher = etcd.getWatchClient().watch(bytes("app/color"), since,
                response -> changed.complete(response.getEvents().getFirst().getKeyValue().getValue()),
                changed::completeExceptionally);

        // Write only if the value is unchanged.
        var swapped = kv.txn()
                .If(new Cmp(bytes("app/color"), Cmp.Op.EQUAL, CmpTarget.value(bytes("red"))))
                .Then(Op.put(bytes("app/color"), bytes("blue"), PutOption.DEFAULT))
                .commit().get();
        IO.println("txn: " + swapped.isSucceeded());
        IO.println("watch: " + changed.get());
        watcher.close();

        // The key is deleted when its lease expires or is revoked.
        long lease = leases.grant(30).get().getID();
        kv.put(bytes("app/session"), bytes("here"), PutOption.builder().withLeaseId(lease).build()).get();
        leases.revoke(lease).get();
        IO.println("lease: keys left: " + kv.get(bytes("app/session")).get().getCount());

        // If the lease expires, the lock and the leadership are released.
        lease = leases.grant(30).get().getID();
        var lock = etcd.getLockClient().lock(bytes("app/lock"), lease).get();
        IO.println("lock: held");
        etcd.getLockClient().unlock(lock.getKey()).get();

        var elections = etcd.getElectionClient();
        var won = elections.campaign(bytes("app/leader"), lease, bytes("node-1")).get();
        IO.println("election: " + elections.leader(bytes("app/leader")).get().getKv().getValue() + " leads");
        elections.resign(won.getLeader()).get();
        leases.revoke(lease).get();

        try {
            kv.get(bytes("secrets")).get();
        } catch (ExecutionException error) {
            IO.println("elsewhere: " + error.getCause().getMessage());
        }
    }
}

ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
}
