package lease

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

const notFound = "etcdserver: requested lease not found"

func TestWhichLeaseAKeyHas(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	Grant(t, m, 1, 600)
	Grant(t, m, -2, 600)
	const one, two = clientv3.LeaseID(1), clientv3.LeaseID(-2)
	for _, step := range []struct {
		name         string
		do           clientv3.Op
		lease        int64
		ofOne, ofTwo []string
	}{
		{"NoneAtFirst", clientv3.OpPut("a", "v"), 0, nil, nil},
		{"PutAttaches", clientv3.OpPut("a", "v", clientv3.WithLease(one)), 1, []string{"a"}, nil},
		{"PutAgainChangesNothing", clientv3.OpPut("a", "v", clientv3.WithLease(one)), 1, []string{"a"}, nil},
		{"AnotherLeaseTakesIt", clientv3.OpPut("a", "v", clientv3.WithLease(two)), -2, nil, []string{"a"}},
		{"IgnoreLeaseKeepsIt", clientv3.OpPut("a", "w", clientv3.WithIgnoreLease()), -2, nil, []string{"a"}},
		{"IgnoreValueWithALeaseMovesIt", clientv3.OpPut("a", "", clientv3.WithIgnoreValue(), clientv3.WithLease(one)), 1, []string{"a"}, nil},
		{"IgnoreBothKeepsIt", clientv3.OpPut("a", "", clientv3.WithIgnoreValue(), clientv3.WithIgnoreLease()), 1, []string{"a"}, nil},
		{"IgnoreValueAloneDetaches", clientv3.OpPut("a", "", clientv3.WithIgnoreValue()), 0, nil, nil},
		{"IgnoreLeaseOfNone", clientv3.OpPut("a", "v", clientv3.WithIgnoreLease()), 0, nil, nil},
		{"InATransaction", clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("a", "v", clientv3.WithLease(two)),
			clientv3.OpPut("b", "v", clientv3.WithLease(two)), clientv3.OpPut("c", "v", clientv3.WithLease(one))}, nil), -2, []string{"c"}, []string{"a", "b"}},
		{"PlainPutDetaches", clientv3.OpPut("a", "v"), 0, []string{"c"}, []string{"b"}},
		{"DeleteDetaches", clientv3.OpDelete("b", clientv3.WithFromKey()), 0, nil, nil},
		{"ANewLifeHasNone", clientv3.OpPut("b", "v"), 0, nil, nil},
	} {
		t.Run(step.name, func(t *testing.T) {
			Must(client.Do(Context(t), step.do))(t)
			Equal(t, "lease of a", Must(client.Get(Context(t), "a"))(t).Kvs[0].Lease, step.lease)
			Equal(t, "keys of the first lease", Names(Find(t, m, 1).Keys), step.ofOne)
			Equal(t, "keys of the second lease", Names(Find(t, m, -2).Keys), step.ofTwo)
		})
	}
}

func TestAWriteWithABadLeaseChangesNothing(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	kv := pb.NewKVClient(m.Conn(t))
	Grant(t, m, 1, 600)
	before := Put(t, m, "a", 1)
	put := func(key string, lease int64) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Lease: lease}}}
	}
	nested := func(ops ...*pb.RequestOp) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: ops}}}
	}
	for _, c := range []struct {
		name    string
		put     *pb.PutRequest
		txn     []*pb.RequestOp
		code    codes.Code
		message string
	}{
		{name: "Unknown", put: &pb.PutRequest{Key: []byte("a"), Lease: 404}, code: codes.NotFound, message: notFound},
		{name: "UnknownNegative", put: &pb.PutRequest{Key: []byte("a"), Lease: -1}, code: codes.NotFound, message: notFound},
		{name: "UnknownAndIgnoreValue", put: &pb.PutRequest{Key: []byte("none"), Lease: 404, IgnoreValue: true}, code: codes.NotFound, message: notFound},
		{name: "GivenAndIgnored", put: &pb.PutRequest{Key: []byte("a"), Lease: 1, IgnoreLease: true}, code: codes.InvalidArgument, message: "etcdserver: lease is provided"},
		{name: "IgnoredOnAMissingKey", put: &pb.PutRequest{Key: []byte("none"), IgnoreLease: true}, code: codes.InvalidArgument, message: "etcdserver: key not found"},
		{name: "LastInATransaction", txn: []*pb.RequestOp{put("a", 0), put("b", 1), put("c", 404)}, code: codes.NotFound, message: notFound},
		{name: "DeepInATransaction", txn: []*pb.RequestOp{put("a", 0), nested(put("b", 1), nested(put("c", 404)))}, code: codes.NotFound, message: notFound},
	} {
		t.Run(c.name, func(t *testing.T) {
			var err error
			if c.put != nil {
				_, err = kv.Put(Context(t), c.put)
			} else {
				_, err = kv.Txn(Context(t), &pb.TxnRequest{Success: c.txn})
			}
			WantError(t, err, c.code, c.message)
			all := Must(kv.Range(Context(t), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))(t)
			Equal(t, "revision", all.Header.Revision, before)
			Equal(t, "number of keys", all.Count, 1)
			Equal(t, "keys of the lease", Names(Find(t, m, 1).Keys), []string{"a"})
		})
	}
	t.Run("UnlessItsBranchIsNotTaken", func(t *testing.T) {
		done := Must(kv.Txn(Context(t), &pb.TxnRequest{Success: []*pb.RequestOp{put("d", 1)}, Failure: []*pb.RequestOp{put("d", 404)}}))(t)
		Equal(t, "succeeded", done.Succeeded, true)
		Equal(t, "keys of the lease", Names(Find(t, m, 1).Keys), []string{"a", "d"})
	})
}
