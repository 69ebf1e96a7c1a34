package kv

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	. "kv/go-client/harness"
)

const (
	equal    = pb.Compare_EQUAL
	greater  = pb.Compare_GREATER
	less     = pb.Compare_LESS
	notEqual = pb.Compare_NOT_EQUAL
)

// operand is a comparison of the target with this number, or with this text if the target is the value.
func operand(target pb.Compare_CompareTarget, number int64, text string) *pb.Compare {
	c := &pb.Compare{Target: target}
	switch target {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: number}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: number}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: number}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: number}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: []byte(text)}
	}
	return c
}

// holds says whether a txn with just this comparison succeeds.
func holds(t testing.TB, stub pb.KVClient, c *pb.Compare) bool {
	t.Helper()
	return Must(stub.Txn(Context(t), &pb.TxnRequest{Compare: []*pb.Compare{c}}))(t).Succeeded
}

func TestCompareEveryTargetWithEveryOperator(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	Must(pb.NewLeaseClient(client.ActiveConnection()).LeaseGrant(Context(t), &pb.LeaseGrantRequest{ID: 50, TTL: 600}))(t)
	put(t, client, "other=", "k=a", "k=b", "k=c")
	Must(client.Put(Context(t), "k", "m", clientv3.WithLease(50)))(t) // create 3, mod 6, version 4
	targets := []struct {
		target          pb.Compare_CompareTarget
		less, same, big int64
	}{
		{pb.Compare_CREATE, 2, 3, 4},
		{pb.Compare_MOD, 5, 6, 7},
		{pb.Compare_VERSION, 3, 4, 5},
		{pb.Compare_LEASE, 49, 50, 51},
		{pb.Compare_VALUE, 0, 0, 0},
	}
	// Whether the stored value has this relation to a smaller, the same, a bigger operand.
	relations := map[pb.Compare_CompareResult][3]bool{
		equal: {false, true, false}, notEqual: {true, false, true}, greater: {true, false, false}, less: {false, false, true},
	}
	for _, target := range targets {
		operands := [3]*pb.Compare{
			operand(target.target, target.less, "lzz"),
			operand(target.target, target.same, "m"),
			operand(target.target, target.big, "m\x00"),
		}
		for relation, want := range relations {
			for i, c := range operands {
				c.Key, c.Result = []byte("k"), relation
				Equal(t, fmt.Sprintf("%v %v operand %d", target.target, relation, i), holds(t, stub, c), want[i])
			}
		}
	}
	Equal(t, "comparing makes no revision", current(t, client), 6)
}

func TestCompareOfAMissingKey(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "gone=x")
	remove(t, client, "gone")
	for _, key := range []string{"never", "gone"} {
		for _, target := range []pb.Compare_CompareTarget{
			pb.Compare_VERSION, pb.Compare_CREATE, pb.Compare_MOD, pb.Compare_LEASE} {
			for number, want := range map[int64]map[pb.Compare_CompareResult]bool{
				0:  {equal: true, notEqual: false, greater: false, less: false},
				1:  {equal: false, notEqual: true, greater: false, less: true},
				-1: {equal: false, notEqual: true, greater: true, less: false},
			} {
				for relation, holding := range want {
					c := operand(target, number, "")
					c.Key, c.Result = []byte(key), relation
					Equal(t, fmt.Sprintf("%s: %v %v %d", key, target, relation, number), holds(t, stub, c), holding)
				}
			}
		}
		for _, relation := range []pb.Compare_CompareResult{equal, notEqual, greater, less} {
			for _, text := range []string{"", "x"} {
				c := operand(pb.Compare_VALUE, 0, text)
				c.Key, c.Result = []byte(key), relation
				Equal(t, fmt.Sprintf("%s: value %v %q", key, relation, text), holds(t, stub, c), false)
			}
		}
	}
}

func TestCompareOfARangeMustHoldForEveryKey(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a1=x", "a2=x", "a3=y", "a1=x") // mod 5 3 4
	tests := []struct {
		rule, key, end string
		target         pb.Compare_CompareTarget
		relation       pb.Compare_CompareResult
		number         int64
		text           string
		want           bool
	}{
		{"all less", "a", "b", pb.Compare_MOD, less, 6, "", true},
		{"one not less", "a", "b", pb.Compare_MOD, less, 5, "", false},
		{"the last one differs", "a", "b", pb.Compare_VALUE, equal, 0, "x", false},
		{"without the last", "a", "a3", pb.Compare_VALUE, equal, 0, "x", true},
		{"not equal to all", "a", "b", pb.Compare_VALUE, notEqual, 0, "z", true},
		{"not equal to some", "a", "b", pb.Compare_VALUE, notEqual, 0, "y", false},
		{"from a key on", "a2", "\x00", pb.Compare_VERSION, equal, 1, "", true},
		{"everything", "\x00", "\x00", pb.Compare_VERSION, equal, 1, "", false},
		{"no key in range is 0", "b", "c", pb.Compare_CREATE, equal, 0, "", true},
		{"no key in range is not more than 0", "b", "c", pb.Compare_CREATE, greater, 0, "", false},
		{"no key in range has no value", "b", "c", pb.Compare_VALUE, notEqual, 0, "x", false},
		{"end before key is no key", "b", "a", pb.Compare_MOD, equal, 0, "", true},
	}
	for _, test := range tests {
		c := operand(test.target, test.number, test.text)
		c.Key, c.RangeEnd, c.Result = []byte(test.key), []byte(test.end), test.relation
		Equal(t, test.rule, holds(t, stub, c), test.want)
	}
	r := Must(client.Txn(Context(t)).If(clientv3.Compare(clientv3.CreateRevision("a"), ">", 0).WithPrefix()).Commit())(t)
	Equal(t, "client's prefix", r.Succeeded, true)
}

func TestCompareReadsTheOperandOfItsTarget(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "k=v", "empty=")
	tests := []struct {
		rule string
		c    *pb.Compare
		want bool
	}{
		{"number of another target is 0",
			&pb.Compare{Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_ModRevision{ModRevision: 1}}, false},
		{"... so it is greater",
			&pb.Compare{Target: pb.Compare_VERSION, Result: greater, TargetUnion: &pb.Compare_ModRevision{ModRevision: 9}}, true},
		{"no operand is 0", &pb.Compare{Target: pb.Compare_CREATE, Result: greater}, true},
		{"no operand is an empty value", &pb.Compare{Key: []byte("empty"), Target: pb.Compare_VALUE}, true},
		{"a number is an empty value",
			&pb.Compare{Target: pb.Compare_VALUE, Result: notEqual, TargetUnion: &pb.Compare_Version{Version: 1}}, true},
		{"no lease is 0", &pb.Compare{Target: pb.Compare_LEASE}, true},
	}
	for _, test := range tests {
		if test.c.Key == nil {
			test.c.Key = []byte("k")
		}
		Equal(t, test.rule, holds(t, stub, test.c), test.want)
	}
}

func TestAllComparesMustHold(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	put(t, client, "a=1", "b=2")
	yes, no := clientv3.Compare(clientv3.Value("a"), "=", "1"), clientv3.Compare(clientv3.Value("b"), "=", "1")
	for _, test := range []struct {
		compares []clientv3.Cmp
		want     bool
	}{{nil, true}, {[]clientv3.Cmp{yes}, true}, {[]clientv3.Cmp{yes, yes}, true}, {[]clientv3.Cmp{yes, no}, false},
		{[]clientv3.Cmp{no, yes}, false}, {[]clientv3.Cmp{no}, false}} {
		r := Must(client.Txn(Context(t)).If(test.compares...).Then(clientv3.OpGet("a")).Else(clientv3.OpGet("b")).Commit())(t)
		want := map[bool]string{true: "true range@3[a=1]", false: "false range@3[b=2]"}[test.want]
		Equal(t, fmt.Sprint(len(test.compares), " compares"), outcome((*pb.TxnResponse)(r)), want)
	}
}
