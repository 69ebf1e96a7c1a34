// Package kv is about the KV service: Put, Range, RangeStream, DeleteRange, Txn and Compact, the revisions they
// make, and what three members promise about reads and writes.
package kv

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	. "kv/go-client/harness"
)

const (
	emptyKey      = "etcdserver: key is not provided"
	keyNotFound   = "etcdserver: key not found"
	valueProvided = "etcdserver: value is provided"
	leaseProvided = "etcdserver: lease is provided"
	leaseNotFound = "etcdserver: requested lease not found"
	tooManyOps    = "etcdserver: too many operations in txn request"
	duplicateKey  = "etcdserver: duplicate key given in txn request"
	badSort       = "etcdserver: invalid sort option"
	tooLarge      = "etcdserver: request is too large"
	compacted     = "etcdserver: mvcc: required revision has been compacted"
	timedOut      = "etcdserver: request timed out"
	futureRev     = "etcdserver: mvcc: required revision is a future revision"
)

// open starts one member and returns its official client and its bare stub.
func open(t *testing.T, flags ...string) (*clientv3.Client, pb.KVClient) {
	t.Helper()
	m := Start(t, Options{Flags: flags}).Members[0]
	return m.Client(t), pb.NewKVClient(m.Conn(t))
}

// wantRefusal is WantError for one row of many.
func wantRefusal(t testing.TB, what string, err error, code codes.Code, message string) {
	t.Helper()
	gotCode, gotMessage := Refusal(err)
	Equal(t, what, fmt.Sprintf("%v %q", gotCode, gotMessage), fmt.Sprintf("%v %q", code, message))
}

// put writes "key=value" pairs in order, each in its own revision, and returns the last revision.
func put(t testing.TB, c clientv3.KV, pairs ...string) int64 {
	t.Helper()
	var revision int64
	for _, pair := range pairs {
		key, value, _ := strings.Cut(pair, "=")
		revision = Must(c.Put(Context(t), key, value))(t).Header.GetRevision()
	}
	return revision
}

// remove deletes one key that exists and returns the revision.
func remove(t testing.TB, c clientv3.KV, key string) int64 {
	t.Helper()
	r := Must(c.Delete(Context(t), key))(t)
	Equal(t, "deleted", r.Deleted, 1)
	return r.Header.GetRevision()
}

// current is the revision of the store.
func current(t testing.TB, c clientv3.KV) int64 {
	t.Helper()
	return Must(c.Get(Context(t), "current"))(t).Header.GetRevision()
}

// names are the keys, separated by spaces.
func names(kvs []*mvccpb.KeyValue) string {
	var all []string
	for _, kv := range kvs {
		all = append(all, string(kv.Key))
	}
	return strings.Join(all, " ")
}

// contents are the pairs "key=value", separated by spaces.
func contents(kvs []*mvccpb.KeyValue) string {
	var all []string
	for _, kv := range kvs {
		all = append(all, fmt.Sprintf("%s=%s", kv.Key, kv.Value))
	}
	return strings.Join(all, " ")
}

// nth is the zero value where a list is shorter, so that a wrong answer fails one test and panics in none.
func nth[T any](list []T, i int) T {
	var zero T
	if 0 <= i && i < len(list) {
		return list[i]
	}
	return zero
}

// full is every field of a KeyValue, or "absent".
func full(kv *mvccpb.KeyValue) string {
	if kv == nil {
		return "absent"
	}
	return fmt.Sprintf("%s=%s create %d mod %d version %d lease %d",
		kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
}

// stored is full of the key as it is now.
func stored(t testing.TB, c clientv3.KV, key string) string {
	t.Helper()
	return full(nth(Must(c.Get(Context(t), key))(t).Kvs, 0))
}

// outcome is the branch that a txn took and what each operation answered: kind@header.revision, then the result.
func outcome(r *pb.TxnResponse) string {
	var parts []string
	for _, op := range r.GetResponses() {
		var part string
		switch x := op.Response.(type) {
		case *pb.ResponseOp_ResponsePut:
			part = fmt.Sprintf("put@%d", x.ResponsePut.GetHeader().GetRevision())
		case *pb.ResponseOp_ResponseRange:
			part = fmt.Sprintf("range@%d[%s]", x.ResponseRange.GetHeader().GetRevision(), contents(x.ResponseRange.GetKvs()))
		case *pb.ResponseOp_ResponseDeleteRange:
			part = fmt.Sprintf("delete@%d(%d)", x.ResponseDeleteRange.GetHeader().GetRevision(), x.ResponseDeleteRange.GetDeleted())
		case *pb.ResponseOp_ResponseTxn:
			part = fmt.Sprintf("txn@%d{%s}", x.ResponseTxn.GetHeader().GetRevision(), outcome(x.ResponseTxn))
		}
		parts = append(parts, part)
	}
	return strings.TrimSpace(fmt.Sprintf("%t %s", r.GetSucceeded(), strings.Join(parts, " ")))
}

func putOp(key, value string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
		RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}}}
}

func rangeOp(key, end string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{
		RequestRange: &pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end)}}}
}

func deleteOp(key, end string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
		RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}}}
}

func txnOp(txn *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}
}

// then is a txn without compares, so its success branch runs.
func then(ops ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: ops} }

// absent compares that the key does not exist.
func absent(key string) *pb.Compare {
	return &pb.Compare{Key: []byte(key), Target: pb.Compare_CREATE, Result: pb.Compare_EQUAL}
}

// leaseText is how full shows this lease.
func leaseText(id clientv3.LeaseID) string { return fmt.Sprintf("lease %d", id) }
