package kv

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	. "kv/go-client/harness"
)

func repeat[T any](n int, one func(i int) T) []T {
	all := make([]T, n)
	for i := range all {
		all[i] = one(i)
	}
	return all
}

func puts(n int) []*pb.RequestOp {
	return repeat(n, func(i int) *pb.RequestOp { return putOp(fmt.Sprintf("k%d", i), "") })
}

func compares(n int) []*pb.Compare {
	return repeat(n, func(i int) *pb.Compare { return absent(fmt.Sprintf("absent%d", i)) })
}

func TestTxnOperationLimit(t *testing.T) {
	t.Parallel()
	_, stub := open(t)
	tests := []struct {
		rule    string
		request *pb.TxnRequest
		fits    bool
	}{
		{"128 of each", &pb.TxnRequest{Compare: compares(128), Success: puts(128), Failure: puts(128)}, true},
		{"129 compares", &pb.TxnRequest{Compare: compares(129)}, false},
		{"129 in success", &pb.TxnRequest{Success: puts(129)}, false},
		{"129 in failure", &pb.TxnRequest{Failure: puts(129)}, false},
		{"nested has what the outer one leaves", &pb.TxnRequest{
			Compare: compares(28), Success: []*pb.RequestOp{txnOp(then(puts(100)...))}}, true},
		{"one more nested", &pb.TxnRequest{
			Compare: compares(28), Success: []*pb.RequestOp{txnOp(then(puts(101)...))}}, false},
		{"nested compares count", &pb.TxnRequest{
			Compare: compares(100), Success: []*pb.RequestOp{txnOp(&pb.TxnRequest{Compare: compares(29)})}}, false},
		{"nested in the other branch counts", &pb.TxnRequest{
			Failure: []*pb.RequestOp{txnOp(then(puts(128)...))}}, false},
		{"each nested txn has the whole rest", then(txnOp(then(puts(126)...)),
			txnOp(then(repeat(126, func(i int) *pb.RequestOp { return deleteOp(fmt.Sprintf("d%d", i), "") })...))), true},
		{"a level inside the nested one", then(txnOp(then(txnOp(then(puts(126)...))))), true},
		{"too much inside the nested one", then(txnOp(then(txnOp(then(puts(127)...))))), false},
	}
	for _, test := range tests {
		_, err := stub.Txn(Context(t), test.request)
		if test.fits {
			wantRefusal(t, test.rule, err, codes.OK, "")
		} else {
			wantRefusal(t, test.rule, err, codes.InvalidArgument, tooManyOps)
		}
	}
}

func TestTxnOperationLimitIsAFlag(t *testing.T) {
	t.Parallel()
	_, stub := open(t, "--max-txn-ops", "3")
	Equal(t, "3 operations", run(t, stub, then(puts(3)...)), "true put@2 put@2 put@2, revision 2")
	_, err := stub.Txn(Context(t), then(puts(4)...))
	WantError(t, err, codes.InvalidArgument, tooManyOps)
	_, err = stub.Txn(Context(t), then(putOp("a", ""), txnOp(then(puts(3)...))))
	WantError(t, err, codes.InvalidArgument, tooManyOps)
}

func TestTxnChecksEveryOperation(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	sorted := rangeOp("a", "")
	sorted.GetRequestRange().SortTarget = 7
	ignored := putOp("a", "v")
	ignored.GetRequestPut().IgnoreValue = true
	leased := putOp("a", "")
	leased.GetRequestPut().IgnoreLease, leased.GetRequestPut().Lease = true, 5
	tests := []struct {
		rule    string
		op      *pb.RequestOp
		message string
	}{
		{"range without key", rangeOp("", "z"), emptyKey},
		{"put without key", putOp("", "v"), emptyKey},
		{"delete without key", deleteOp("", "z"), emptyKey},
		{"unknown sort", sorted, badSort},
		{"value to be ignored", ignored, valueProvided},
		{"lease to be ignored", leased, leaseProvided},
		{"no operation set", &pb.RequestOp{}, keyNotFound},
		{"nested compare without key", txnOp(&pb.TxnRequest{Compare: []*pb.Compare{{}}}), emptyKey},
	}
	for _, test := range tests {
		for place, request := range map[string]*pb.TxnRequest{
			"success":        then(putOp("side", "effect"), test.op),
			"failure":        {Success: []*pb.RequestOp{putOp("side", "effect")}, Failure: []*pb.RequestOp{test.op}},
			"nested success": then(putOp("side", "effect"), txnOp(then(test.op))),
			"nested failure": {Failure: []*pb.RequestOp{txnOp(&pb.TxnRequest{Failure: []*pb.RequestOp{test.op}})}},
		} {
			_, err := stub.Txn(Context(t), request)
			wantRefusal(t, test.rule+" in "+place, err, codes.InvalidArgument, test.message)
		}
	}
	_, err := stub.Txn(Context(t), &pb.TxnRequest{Compare: []*pb.Compare{absent("a"), {RangeEnd: []byte{0}}}})
	WantError(t, err, codes.InvalidArgument, emptyKey)
	Equal(t, "revision", current(t, client), 1)
}

func TestTxnKeyMayBeWrittenOnce(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	a, b := putOp("a", ""), putOp("b", "")
	tests := []struct {
		rule string
		ops  []*pb.RequestOp
		fine bool
	}{
		{"two keys", []*pb.RequestOp{a, b}, true},
		{"put twice", []*pb.RequestOp{a, b, a}, false},
		{"put, then delete", []*pb.RequestOp{a, deleteOp("a", "")}, false},
		{"delete, then put", []*pb.RequestOp{deleteOp("a", ""), a}, false},
		{"put at the start of a deleted range", []*pb.RequestOp{a, deleteOp("a", "c")}, false},
		{"put inside a deleted range", []*pb.RequestOp{deleteOp("a", "c"), b}, false},
		{"put at the end of a deleted range", []*pb.RequestOp{deleteOp("a", "b"), b}, true},
		{"delete of another key", []*pb.RequestOp{a, deleteOp("b", "")}, true},
		{"delete twice", []*pb.RequestOp{deleteOp("a", ""), deleteOp("a", ""), deleteOp("a", "z")}, true},
		{"read what is written", []*pb.RequestOp{rangeOp("a", ""), a, rangeOp("a", "z"), rangeOp("a", "")}, true},
		{"put outside and nested", []*pb.RequestOp{a, txnOp(then(a))}, false},
		{"put nested and outside", []*pb.RequestOp{txnOp(then(a)), a}, false},
		{"put in two nested", []*pb.RequestOp{txnOp(then(a)), txnOp(then(a))}, false},
		{"put in two nested, one in failure",
			[]*pb.RequestOp{txnOp(then(a)), txnOp(&pb.TxnRequest{Failure: []*pb.RequestOp{a}})}, false},
		{"put in both branches of one nested",
			[]*pb.RequestOp{txnOp(&pb.TxnRequest{Success: []*pb.RequestOp{a}, Failure: []*pb.RequestOp{a}})}, true},
		{"put nested, deleted outside", []*pb.RequestOp{txnOp(then(b)), deleteOp("a", "c")}, false},
		{"deleted nested, put outside", []*pb.RequestOp{b, txnOp(then(deleteOp("a", "c")))}, false},
		{"deleted in a nested failure, put outside",
			[]*pb.RequestOp{b, txnOp(&pb.TxnRequest{Failure: []*pb.RequestOp{deleteOp("b", "")}})}, false},
		{"two levels down", []*pb.RequestOp{a, txnOp(then(txnOp(then(a))))}, false},
	}
	for _, test := range tests {
		for branch, request := range map[string]*pb.TxnRequest{"success": then(test.ops...), "failure": {Failure: test.ops}} {
			_, err := stub.Txn(Context(t), request)
			if test.fine {
				wantRefusal(t, test.rule+" in "+branch, err, codes.OK, "")
			} else {
				wantRefusal(t, test.rule+" in "+branch, err, codes.InvalidArgument, duplicateKey)
			}
		}
	}
	next := current(t, client) + 1
	Equal(t, "put in success and failure", run(t, stub, &pb.TxnRequest{Success: []*pb.RequestOp{a}, Failure: []*pb.RequestOp{a}}),
		fmt.Sprintf("true put@%[1]d, revision %[1]d", next))
}

func TestTxnWhichErrorWins(t *testing.T) {
	t.Parallel()
	_, stub := open(t)
	a, noKey := putOp("a", ""), putOp("", "")
	future := rangeOp("a", "")
	future.GetRequestRange().Revision = 99
	tests := []struct {
		rule    string
		request *pb.TxnRequest
		code    codes.Code
		message string
	}{
		{"too many before empty key", &pb.TxnRequest{Compare: []*pb.Compare{{}}, Failure: append(puts(128), noKey)},
			codes.InvalidArgument, tooManyOps},
		{"compare before success", &pb.TxnRequest{Compare: []*pb.Compare{{}}, Success: []*pb.RequestOp{{}}},
			codes.InvalidArgument, emptyKey},
		{"success before failure", &pb.TxnRequest{Success: []*pb.RequestOp{{}}, Failure: []*pb.RequestOp{noKey}},
			codes.InvalidArgument, keyNotFound},
		{"operations in order", then(noKey, &pb.RequestOp{}), codes.InvalidArgument, emptyKey},
		{"nested too many after an earlier fault", then(noKey, txnOp(then(puts(128)...))), codes.InvalidArgument, emptyKey},
		{"fault in failure before duplicate in success",
			&pb.TxnRequest{Success: []*pb.RequestOp{a, a}, Failure: []*pb.RequestOp{noKey}}, codes.InvalidArgument, emptyKey},
		{"duplicate in the branch not taken before a future revision",
			&pb.TxnRequest{Success: []*pb.RequestOp{future}, Failure: []*pb.RequestOp{a, a}}, codes.InvalidArgument, duplicateKey},
		{"future revision when all else is well", then(future, a), codes.OutOfRange, futureRev},
	}
	for _, test := range tests {
		t.Run(test.rule, func(t *testing.T) {
			_, err := stub.Txn(Context(t), test.request)
			WantError(t, err, test.code, test.message)
		})
	}
}
