package maintenance

import (
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func put(main, sub int64, key, value string, create, version, lease int64) Record {
	return Record{Main: main, Sub: sub, KV: &mvccpb.KeyValue{
		Key: []byte(key), Value: []byte(value), CreateRevision: create, ModRevision: main, Version: version, Lease: lease,
	}}
}

func TestHashKVIsTheDocumentedHashOfTheHistory(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	Must(client.Put(Context(t), "a", "1"))(t)
	lease := int64(Must(client.Grant(Context(t), 1000))(t).ID)
	Must(client.Put(Context(t), "b", "", clientv3.WithLease(clientv3.LeaseID(lease))))(t)
	Must(client.Put(Context(t), "a", "2"))(t)
	Must(client.Txn(Context(t)).Then(clientv3.OpPut("c", "3"), clientv3.OpPut("d", "4")).Commit())(t)
	Must(client.Delete(Context(t), "a"))(t)

	all := []Record{
		put(2, 0, "a", "1", 2, 1, 0),
		put(3, 0, "b", "", 3, 1, lease),
		put(4, 0, "a", "2", 2, 2, 0),
		put(5, 0, "c", "3", 5, 1, 0),
		put(5, 1, "d", "4", 5, 1, 0),
		{Main: 6, Tombstone: true, KV: &mvccpb.KeyValue{Key: []byte("a")}},
	}
	stub := Stub(t, m)
	for _, test := range []struct {
		revision, hashed int64
		records          []Record
	}{{0, 6, all}, {6, 6, all}, {5, 5, all[:5]}, {3, 3, all[:2]}, {2, 2, all[:1]}, {1, 1, nil}} {
		got := Must(stub.HashKV(Context(t), &pb.HashKVRequest{Revision: test.revision}))(t)
		Equal(t, "hash", got.Hash, HashOf(t, test.records))
		Equal(t, "hash revision", got.HashRevision, test.hashed)
		Equal(t, "compact revision", got.CompactRevision, -1)
		Equal(t, "revision in header", got.Header.Revision, 6)
	}
	m.Restart(t)
	got := Must(Stub(t, m).HashKV(Context(t), &pb.HashKVRequest{}))(t)
	Equal(t, "hash after a restart", got.Hash, HashOf(t, all))
}

func TestHashKVOutsideTheHistory(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, stub := m.Client(t), Stub(t, m)
	for range 5 {
		Must(client.Put(Context(t), "a", "1"))(t)
	}
	_, err := stub.HashKV(Context(t), &pb.HashKVRequest{Revision: 7})
	WantError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
	Must(client.Compact(Context(t), 4, clientv3.WithCompactPhysical()))(t)
	_, err = stub.HashKV(Context(t), &pb.HashKVRequest{Revision: 3})
	WantError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")
	got := Must(stub.HashKV(Context(t), &pb.HashKVRequest{}))(t)
	Equal(t, "compact revision", got.CompactRevision, 4)
	Equal(t, "hash revision", got.HashRevision, 6)
}

func TestHashKVIsEqualOnAllMembers(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	client := c.Client(t)
	var revision int64
	for _, key := range []string{"a", "b", "a", "c", "b"} {
		revision = Must(client.Put(Context(t), key, key+key))(t).Header.Revision
	}
	revision = Must(client.Delete(Context(t), "a"))(t).Header.Revision
	Must(client.Compact(Context(t), revision-2, clientv3.WithCompactPhysical()))(t)
	for _, at := range []int64{revision, revision - 1} {
		hashes := map[uint32]bool{}
		for _, m := range c.Members {
			Must(m.Client(t).Get(Context(t), "a"))(t) // has caught up, then
			got := Must(client.HashKV(Context(t), m.ClientURL, at))(t)
			hashes[got.Hash] = true
			Equal(t, "compact revision", got.CompactRevision, revision-2)
		}
		Equal(t, "different hashes", len(hashes), 1)
	}
}

func TestHashOfTheWholeStore(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, stub := m.Client(t), Stub(t, m)
	Must(client.Put(Context(t), "a", "1"))(t)
	first := Must(stub.Hash(Context(t), &pb.HashRequest{}))(t)
	Equal(t, "revision", first.Header.Revision, 2)
	Must(client.Put(Context(t), "a", "2"))(t)
	if second := Must(stub.Hash(Context(t), &pb.HashRequest{}))(t); second.Hash == first.Hash {
		t.Error("a put does not change the hash")
	}
}
