package kv

import (
	"fmt"
	"math"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	. "kv/go-client/harness"
)

const (
	none    = pb.RangeRequest_NONE
	ascend  = pb.RangeRequest_ASCEND
	descend = pb.RangeRequest_DESCEND

	byKey     = pb.RangeRequest_KEY
	byVersion = pb.RangeRequest_VERSION
	byCreate  = pb.RangeRequest_CREATE
	byMod     = pb.RangeRequest_MOD
	byValue   = pb.RangeRequest_VALUE
)

// unequal writes four keys that every sort target puts in another order.
func unequal(t *testing.T, c clientv3.KV) {
	t.Helper()
	put(t, c, "c=x", "a=x", "d=x", "b=x") // created c a d b at 2 to 5
	put(t, c, "b=9", "b=9")               // versions: b 3, then d 2 ...
	put(t, c, "a=2", "a=2", "a=2", "a=2") // ... and a 5
	put(t, c, "d=")                       // modified c (2), b (7), a (11), d (12)
}

func TestRangeSortsByEveryTarget(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	unequal(t, client)
	orders := []struct {
		target  pb.RangeRequest_SortTarget
		up      string
		down    string
		noOrder string
	}{
		{byKey, "a b c d", "d c b a", "a b c d"},
		{byVersion, "c d b a", "a b d c", "c d b a"},
		{byCreate, "c a d b", "b d a c", "c a d b"},
		{byMod, "c b a d", "d a b c", "c b a d"},
		{byValue, "d a b c", "c b a d", "d a b c"},
	}
	for _, order := range orders {
		for sort, want := range map[pb.RangeRequest_SortOrder]string{ascend: order.up, descend: order.down, none: order.noOrder} {
			for _, keysOnly := range []bool{false, true} {
				r := Must(stub.Range(Context(t), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0},
					SortTarget: order.target, SortOrder: sort, KeysOnly: keysOnly}))(t)
				Equal(t, fmt.Sprintf("by %v %v", order.target, sort), names(r.Kvs), want)
			}
		}
	}
}

func TestRangeSortsBeforeItCuts(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	unequal(t, client)
	tests := []struct {
		target pb.RangeRequest_SortTarget
		order  pb.RangeRequest_SortOrder
		want   string
	}{
		{byKey, ascend, "a b"}, {byKey, descend, "d c"}, {byVersion, descend, "a b"}, {byVersion, ascend, "c d"},
		{byCreate, ascend, "c a"}, {byCreate, descend, "b d"}, {byMod, descend, "d a"}, {byValue, ascend, "d a"},
	}
	for _, test := range tests {
		r := Must(stub.Range(Context(t), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}, Limit: 2,
			SortTarget: test.target, SortOrder: test.order}))(t)
		got := fmt.Sprintf("%s, more %t, count %d", names(r.Kvs), r.More, r.Count)
		Equal(t, fmt.Sprintf("by %v %v", test.target, test.order), got, test.want+", more true, count 4")
	}
	first := func(options []clientv3.OpOption) string {
		return names(Must(client.Get(Context(t), "", options...))(t).Kvs)
	}
	Equal(t, "first created", first(clientv3.WithFirstCreate()), "c")
	Equal(t, "last created", first(clientv3.WithLastCreate()), "b")
	Equal(t, "first changed", first(clientv3.WithFirstRev()), "c")
	Equal(t, "last changed", first(clientv3.WithLastRev()), "d")
	Equal(t, "first key", first(clientv3.WithFirstKey()), "a")
	Equal(t, "last key", first(clientv3.WithLastKey()), "d")
}

func TestRangeSortLosesNoKeyToATie(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	for i := range 30 {
		for range i%3 + 1 {
			put(t, client, fmt.Sprintf("k%02d=%d", i, i%3)) // versions 1, 2, 3 and values 0, 1, 2
		}
	}
	for _, target := range []pb.RangeRequest_SortTarget{byVersion, byValue} {
		for order, want := range map[pb.RangeRequest_SortOrder]string{
			ascend:  "111111111122222222223333333333",
			descend: "333333333322222222221111111111",
		} {
			for _, limit := range []int64{0, 5, 15, 30} {
				r := Must(stub.Range(Context(t), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Limit: limit,
					SortTarget: target, SortOrder: order}))(t)
				versions, keys := "", map[string]bool{}
				for _, kv := range r.Kvs {
					versions += fmt.Sprint(kv.Version)
					keys[string(kv.Key)] = true
				}
				what := fmt.Sprintf("by %v %v, limit %d", target, order, limit)
				if limit != 0 {
					Equal(t, what, versions, want[:limit])
				} else {
					Equal(t, what, versions, want)
				}
				Equal(t, what+": different keys", len(keys), len(r.Kvs))
			}
		}
	}
}

func TestRangeFiltersByRevision(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=", "b=", "c=", "d=") // created 2 3 4 5
	put(t, client, "a=", "c=")             // mod: a 6, b 3, c 7, d 5
	tests := []struct {
		rule    string
		request *pb.RangeRequest
		want    string
	}{
		{"from mod", &pb.RangeRequest{MinModRevision: 6}, "a c"},
		{"up to mod", &pb.RangeRequest{MaxModRevision: 5}, "b d"},
		{"one mod", &pb.RangeRequest{MinModRevision: 5, MaxModRevision: 5}, "d"},
		{"from create", &pb.RangeRequest{MinCreateRevision: 4}, "c d"},
		{"up to create", &pb.RangeRequest{MaxCreateRevision: 3}, "a b"},
		{"one create", &pb.RangeRequest{MinCreateRevision: 3, MaxCreateRevision: 3}, "b"},
		{"mod and create", &pb.RangeRequest{MinModRevision: 5, MaxCreateRevision: 4}, "a c"},
		{"contradiction", &pb.RangeRequest{MinModRevision: 6, MaxModRevision: 5}, ""},
		{"beyond the present", &pb.RangeRequest{MinModRevision: 100}, ""},
		{"negative minimum keeps all", &pb.RangeRequest{MinModRevision: -5, MinCreateRevision: -1}, "a b c d"},
		{"negative maximum drops all", &pb.RangeRequest{MaxModRevision: -1}, ""},
		{"greatest maximum", &pb.RangeRequest{MaxModRevision: math.MaxInt64}, "a b c d"},
		{"with a past revision", &pb.RangeRequest{Revision: 6, MinModRevision: 4}, "a c d"},
		{"with a sort", &pb.RangeRequest{MinModRevision: 5, SortTarget: byMod, SortOrder: descend}, "c a d"},
		{"with keys only", &pb.RangeRequest{MinModRevision: 6, KeysOnly: true}, "a c"},
	}
	for _, test := range tests {
		test.request.Key, test.request.RangeEnd = []byte("a"), []byte{0}
		r := Must(stub.Range(Context(t), test.request))(t)
		got := fmt.Sprintf("%s, more %t, count %d", names(r.Kvs), r.More, r.Count)
		Equal(t, test.rule, got, test.want+", more false, count 4")
	}
	r := Must(stub.Range(Context(t), &pb.RangeRequest{Key: []byte("b"), MinModRevision: 4}))(t)
	Equal(t, "one key that is filtered out", fmt.Sprint(len(r.Kvs), r.Count), "0 1")
}

func TestRangeFiltersBeforeItCuts(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=", "b=", "c=", "d=", "e=", "a=") // a is the newest
	tests := []struct {
		limit, minMod int64
		want          string
		more          bool
	}{
		{1, 4, "a", true}, {2, 4, "a c", true}, {3, 5, "a d e", false}, {4, 4, "a c d e", false}, {1, 7, "a", false},
		{2, 8, "", false},
	}
	for _, test := range tests {
		r := Must(stub.Range(Context(t), &pb.RangeRequest{
			Key: []byte("a"), RangeEnd: []byte("z"), Limit: test.limit, MinModRevision: test.minMod}))(t)
		got := fmt.Sprintf("%s, more %t, count %d", names(r.Kvs), r.More, r.Count)
		Equal(t, fmt.Sprintf("limit %d from %d", test.limit, test.minMod), got,
			fmt.Sprintf("%s, more %t, count 5", test.want, test.more))
	}
}
