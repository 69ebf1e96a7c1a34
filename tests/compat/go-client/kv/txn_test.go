package kv

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	. "kv/go-client/harness"
)

// run sends a txn that must succeed and returns its outcome and the revision in the header.
func run(t testing.TB, stub pb.KVClient, request *pb.TxnRequest) string {
	t.Helper()
	r := Must(stub.Txn(Context(t), request))(t)
	return fmt.Sprintf("%s, revision %d", outcome(r), r.Header.GetRevision())
}

func TestTxnRunsTheBranchThatItsComparesChoose(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	request := &pb.TxnRequest{
		Compare: []*pb.Compare{absent("a")},
		Success: []*pb.RequestOp{putOp("a", "created")},
		Failure: []*pb.RequestOp{rangeOp("a", ""), putOp("b", "late")},
	}
	Equal(t, "first", run(t, stub, request), "true put@2, revision 2")
	Equal(t, "second", run(t, stub, request), "false range@2[a=created] put@3, revision 3")
	remove(t, client, "a")
	Equal(t, "after a delete", run(t, stub, request), "true put@5, revision 5")
	Equal(t, "no branch to run", run(t, stub, &pb.TxnRequest{Compare: request.Compare}), "false, revision 5")
	Equal(t, "nothing at all", run(t, stub, &pb.TxnRequest{}), "true, revision 5")
}

func TestTxnOperationsSeeTheOnesBefore(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=0", "d1=", "d2=")
	Equal(t, "outcome", run(t, stub, then(
		rangeOp("a", "c"), putOp("b", "1"), rangeOp("a", "c"),
		deleteOp("d", "e"), rangeOp("\x00", "\x00"), deleteOp("d1", ""), putOp("a", "2"), rangeOp("a", ""),
	)), "true range@4[a=0] put@5 range@5[a=0 b=1] delete@5(2) range@5[a=0 b=1] delete@5(0) put@5 range@5[a=2], revision 5")
	Equal(t, "a", stored(t, client, "a"), "a=2 create 2 mod 5 version 2 lease 0")
	Equal(t, "b", stored(t, client, "b"), "b=1 create 5 mod 5 version 1 lease 0")
}

func TestTxnDeletesMayOverlap(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=", "b=", "c=", "d=")
	Equal(t, "outcome", run(t, stub, then(deleteOp("b", ""), deleteOp("a", "d"), deleteOp("b", ""), deleteOp("\x00", "\x00"))),
		"true delete@6(1) delete@6(2) delete@6(0) delete@6(1), revision 6")
}

func TestTxnIsOneRevisionWithEventsInOrder(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "d=", "e=")
	events := client.Watch(Context(t), "\x00", clientv3.WithFromKey(), clientv3.WithRev(4))
	run(t, stub, then(putOp("z", ""), deleteOp("d", "f"), txnOp(then(putOp("b", ""))), putOp("a", "")))
	r := <-events
	var got []string
	for _, e := range r.Events {
		got = append(got, fmt.Sprintf("%v %s %d", e.Type, e.Kv.Key, e.Kv.ModRevision))
	}
	Equal(t, "events", got, "[PUT z 4 DELETE d 4 DELETE e 4 PUT b 4 PUT a 4]")
	Equal(t, "store", current(t, client), 4)
}

func TestTxnThatChangesNothingMakesNoRevision(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=1")
	tests := []struct {
		rule    string
		request *pb.TxnRequest
		want    string
	}{
		{"reads", then(rangeOp("a", "")), "true range@2[a=1], revision 2"},
		{"deletes nothing", then(deleteOp("b", "c")), "true delete@2(0), revision 2"},
		{"nested reads", then(txnOp(then(rangeOp("a", "")))), "true txn@0{true range@2[a=1]}, revision 2"},
		{"put in the branch not taken", &pb.TxnRequest{Compare: []*pb.Compare{absent("a")}, Success: []*pb.RequestOp{putOp("a", "")}},
			"false, revision 2"},
		{"delete of nothing, then a put", then(deleteOp("b", ""), putOp("a", "2"), deleteOp("b", "")),
			"true delete@2(0) put@3 delete@3(0), revision 3"},
	}
	for _, test := range tests {
		Equal(t, test.rule, run(t, stub, test.request), test.want)
	}
}

func TestTxnHeaderIsFilledOnlyOutside(t *testing.T) {
	t.Parallel()
	_, stub := open(t)
	r := Must(stub.Txn(Context(t), then(putOp("a", ""), rangeOp("a", ""), deleteOp("b", ""), txnOp(then(putOp("c", ""))))))(t)
	if h := r.Header; h.GetClusterId() == 0 || h.GetMemberId() == 0 || h.GetRaftTerm() == 0 || h.GetRevision() != 2 {
		t.Errorf("outer header: %v", h)
	}
	nestedTxn := nth(r.Responses, 3).GetResponseTxn()
	inner := []*pb.ResponseHeader{
		nth(r.Responses, 0).GetResponsePut().GetHeader(),
		nth(r.Responses, 1).GetResponseRange().GetHeader(),
		nth(r.Responses, 2).GetResponseDeleteRange().GetHeader(),
		nth(nestedTxn.GetResponses(), 0).GetResponsePut().GetHeader(),
	}
	for i, h := range inner {
		got := fmt.Sprint(h.GetClusterId(), h.GetMemberId(), h.GetRaftTerm(), h.GetRevision())
		Equal(t, fmt.Sprintf("inner header %d", i), got, "0 0 0 2")
	}
	nested := nestedTxn.GetHeader()
	if nested == nil || nested.ClusterId != 0 || nested.MemberId != 0 || nested.RaftTerm != 0 || nested.Revision != 0 {
		t.Errorf("nested txn's header is %v, want present and empty", nested)
	}
}

func TestTxnOperationsTakeTheOptionsOfTheirRequests(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	put(t, client, "a=1", "b=2", "c=3", "a=4")
	r := Must(client.Txn(Context(t)).Then(
		clientv3.OpGet("a", clientv3.WithPrefix(), clientv3.WithRev(2)),
		clientv3.OpGet("a", clientv3.WithRange("z"), clientv3.WithLimit(2),
			clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortDescend)),
		clientv3.OpGet("a", clientv3.WithRange("z"), clientv3.WithCountOnly()),
		clientv3.OpGet("a", clientv3.WithRange("z"), clientv3.WithMinModRev(4), clientv3.WithKeysOnly()),
		clientv3.OpPut("a", "", clientv3.WithIgnoreValue(), clientv3.WithPrevKV()),
		clientv3.OpDelete("b", clientv3.WithRange("z"), clientv3.WithPrevKV()),
	).Commit())(t).Responses
	if len(r) != 6 {
		t.Fatalf("%d responses", len(r))
	}
	Equal(t, "past", contents(r[0].GetResponseRange().GetKvs()), "a=1")
	sorted := r[1].GetResponseRange()
	Equal(t, "sorted and cut", fmt.Sprintf("%s, more %t, count %d", names(sorted.Kvs), sorted.More, sorted.Count),
		"a c, more true, count 3")
	Equal(t, "counted", fmt.Sprint(len(r[2].GetResponseRange().GetKvs()), r[2].GetResponseRange().GetCount()), "0 3")
	Equal(t, "filtered, no values", contents(r[3].GetResponseRange().GetKvs()), "a= c=")
	Equal(t, "put's former pair", full(r[4].GetResponsePut().GetPrevKv()), "a=4 create 2 mod 5 version 2 lease 0")
	Equal(t, "deleted pairs", contents(r[5].GetResponseDeleteRange().GetPrevKvs()), "b=2 c=3")
	Equal(t, "a", stored(t, client, "a"), "a=4 create 2 mod 6 version 3 lease 0")
}

func TestNestedTxnComparesTheStateBeforeTheOuterOne(t *testing.T) {
	t.Parallel()
	_, stub := open(t)
	nested := &pb.TxnRequest{Compare: []*pb.Compare{absent("a")},
		Success: []*pb.RequestOp{rangeOp("a", ""), putOp("was", "absent")}, Failure: []*pb.RequestOp{putOp("was", "present")}}
	Equal(t, "a is new", run(t, stub, then(putOp("a", "1"), txnOp(nested))),
		"true put@2 txn@0{true range@2[a=1] put@2}, revision 2")
	Equal(t, "a is deleted just before", run(t, stub, then(deleteOp("a", ""), txnOp(nested))),
		"true delete@3(1) txn@0{false put@3}, revision 3")
}

func TestNestedTxnsGoDepthFirst(t *testing.T) {
	t.Parallel()
	_, stub := open(t)
	all := func() *pb.RequestOp { return rangeOp("\x00", "\x00") }
	request := &pb.TxnRequest{
		Compare: []*pb.Compare{absent("x")},
		Success: []*pb.RequestOp{
			txnOp(&pb.TxnRequest{
				Success: []*pb.RequestOp{putOp("a", "1"), txnOp(then(putOp("b", "2"), all())), all()},
			}),
			all(),
			txnOp(&pb.TxnRequest{
				Compare: []*pb.Compare{{Key: []byte("a"), Target: pb.Compare_VERSION, Result: greater}},
				Success: []*pb.RequestOp{putOp("never", "")},
				Failure: []*pb.RequestOp{putOp("c", "3")},
			}),
			putOp("d", "4"), all(),
		},
	}
	Equal(t, "outcome", run(t, stub, request), "true "+
		"txn@0{true put@2 txn@0{true put@2 range@2[a=1 b=2]} range@2[a=1 b=2]} range@2[a=1 b=2] "+
		"txn@0{false put@2} put@2 range@2[a=1 b=2 c=3 d=4], revision 2")
}

func TestTxnFailsAsAWhole(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=1", "a=2", "a=3")
	Must(client.Compact(Context(t), 3))(t)
	revisionOp := func(revision int64) *pb.RequestOp {
		op := rangeOp("a", "")
		op.GetRequestRange().Revision = revision
		return op
	}
	putWith := func(change func(*pb.PutRequest)) *pb.RequestOp {
		op := putOp("new", "")
		change(op.GetRequestPut())
		return op
	}
	tests := []struct {
		rule    string
		op      *pb.RequestOp
		code    codes.Code
		message string
	}{
		{"future revision", revisionOp(5), codes.OutOfRange, futureRev},
		{"compacted revision", revisionOp(2), codes.OutOfRange, compacted},
		{"unknown lease", putWith(func(r *pb.PutRequest) { r.Lease = 7 }), codes.NotFound, leaseNotFound},
		{"ignore_value of a missing key", putWith(func(r *pb.PutRequest) { r.IgnoreValue = true }), codes.InvalidArgument, keyNotFound},
		{"ignore_lease of a missing key", putWith(func(r *pb.PutRequest) { r.IgnoreLease = true }), codes.InvalidArgument, keyNotFound},
	}
	for _, test := range tests {
		for _, request := range []*pb.TxnRequest{
			then(putOp("b", "side effect"), deleteOp("a", ""), test.op),
			then(putOp("b", "side effect"), txnOp(then(test.op))),
		} {
			_, err := stub.Txn(Context(t), request)
			wantRefusal(t, test.rule, err, test.code, test.message)
		}
		// The branch that is not taken may hold what would fail.
		Equal(t, "not taken: "+test.rule, run(t, stub, &pb.TxnRequest{Failure: []*pb.RequestOp{test.op}}), "true, revision 4")
	}
	Equal(t, "b", stored(t, client, "b"), "absent")
	Equal(t, "a", stored(t, client, "a"), "a=3 create 2 mod 4 version 3 lease 0")
}

func TestReadOnlyTxnReadsEveryRangeAtOneRevision(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=1", "b=1")
	stop, done := make(chan struct{}), make(chan struct{})
	defer func() { close(stop); <-done }()
	ctx := Context(t)
	go func() {
		defer close(done)
		for i := 0; ; i++ {
			select {
			case <-stop:
				return
			default:
			}
			value := fmt.Sprint(i)
			if _, err := client.Txn(ctx).Then(clientv3.OpPut("a", value), clientv3.OpPut("b", value)).Commit(); err != nil {
				t.Error(err)
				return
			}
		}
	}()
	for range 300 {
		r := Must(stub.Txn(ctx, then(rangeOp("a", ""), rangeOp("b", ""))))(t)
		a := nth(nth(r.Responses, 0).GetResponseRange().GetKvs(), 0)
		b := nth(nth(r.Responses, 1).GetResponseRange().GetKvs(), 0)
		if string(a.GetValue()) != string(b.GetValue()) || r.Header.GetRevision() != max(a.GetModRevision(), b.GetModRevision()) {
			t.Errorf("at %d: a is %s, b is %s", r.Header.GetRevision(), full(a), full(b))
		}
	}
}
