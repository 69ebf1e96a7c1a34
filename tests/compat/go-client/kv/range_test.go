package kv

import (
	"fmt"
	"math"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	. "kv/go-client/harness"
)

func TestRangeOfAnEmptyStore(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	status := Must(m.Client(t).Status(Context(t), m.ClientURL))(t)
	for _, serializable := range []bool{false, true} {
		r := Must(pb.NewKVClient(m.Conn(t)).Range(Context(t),
			&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Serializable: serializable}))(t)
		Equal(t, "kvs", len(r.Kvs), 0)
		Equal(t, "count", r.Count, 0)
		Equal(t, "more", r.More, false)
		Equal(t, "revision", r.Header.GetRevision(), 1)
		Equal(t, "member id", r.Header.GetMemberId(), status.Header.GetMemberId())
		Equal(t, "cluster id", r.Header.GetClusterId(), status.Header.GetClusterId())
		Equal(t, "term", r.Header.RaftTerm, status.RaftTerm)
	}
}

func TestRangeSelectsByKeyAndEnd(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "\x00=", "a=", "a\x00=", "ab=", "b=", "b/1=", "b/2=", "c=", "\x7f=", "\x80=", "\xff=", "\xff\xff=")
	tests := []struct{ rule, key, end, want string }{
		{"one key", "a", "", "a"},
		{"one missing key", "aa", "", ""},
		{"one key is not a prefix", "b/", "", ""},
		{"end is excluded", "a", "b", "a a\x00 ab"},
		{"start need not exist", "aa", "b/2", "ab b b/1"},
		{"prefix", "b/", "b0", "b/1 b/2"},
		{"just the key and its zero successor", "a", "a\x01", "a a\x00"},
		{"end equal to key", "b", "b", ""},
		{"end before key", "c", "a", ""},
		{"from a key on", "c", "\x00", "c \x7f \x80 \xff \xff\xff"},
		{"from beyond all keys", "\xff\xff\xff", "\x00", ""},
		{"everything", "\x00", "\x00", "\x00 a a\x00 ab b b/1 b/2 c \x7f \x80 \xff \xff\xff"},
		{"bytes are unsigned", "\x7f", "\xff", "\x7f \x80"},
		{"an end of two zeros is an ordinary end", "\x00", "\x00\x00", "\x00"},
		{"an end of two zeros is before the key", "a", "\x00\x00", ""},
	}
	for _, test := range tests {
		r := Must(stub.Range(Context(t), &pb.RangeRequest{Key: []byte(test.key), RangeEnd: []byte(test.end)}))(t)
		if got := names(r.Kvs); got != test.want || r.Count != int64(len(r.Kvs)) || r.More {
			t.Errorf("%s: [%q, %q) is %q, count %d, more %t\nwant %q", test.rule, test.key, test.end, got, r.Count, r.More, test.want)
		}
	}
	r := Must(client.Get(Context(t), "b", clientv3.WithPrefix()))(t)
	Equal(t, "client's prefix", names(r.Kvs), "b b/1 b/2")
	r = Must(client.Get(Context(t), "", clientv3.WithPrefix(), clientv3.WithCountOnly()))(t)
	Equal(t, "client's empty prefix", r.Count, 12)
}

func TestRangeMoreIsSetWhenLimitCuts(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=", "b=", "c=", "d=", "e=", "x=")
	remove(t, client, "c")
	tests := []struct {
		limit int64
		keys  string
		more  bool
	}{
		{0, "a b d e", false}, {1, "a", true}, {3, "a b d", true}, {4, "a b d e", false}, {5, "a b d e", false},
		{-1, "a b d e", false}, {math.MaxInt64, "a b d e", false}, {math.MinInt64, "a b d e", false},
	}
	for _, test := range tests {
		for _, keysOnly := range []bool{false, true} {
			r := Must(stub.Range(Context(t), &pb.RangeRequest{
				Key: []byte("a"), RangeEnd: []byte("f"), Limit: test.limit, KeysOnly: keysOnly}))(t)
			got := fmt.Sprintf("%s, more %t, count %d", names(r.Kvs), r.More, r.Count)
			Equal(t, fmt.Sprintf("limit %d", test.limit), got, fmt.Sprintf("%s, more %t, count 4", test.keys, test.more))
		}
	}
}

func TestRangeCountOnlyCountsAndNothingElse(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=1", "b=2", "c=3", "d=4")
	requests := map[string]*pb.RangeRequest{
		"plain":     {},
		"limit":     {Limit: 1},
		"filter":    {MinModRevision: 4},
		"sort":      {SortTarget: pb.RangeRequest_MOD, SortOrder: pb.RangeRequest_DESCEND},
		"keys only": {KeysOnly: true},
		"all":       {Limit: 2, MaxCreateRevision: 2, KeysOnly: true, SortOrder: pb.RangeRequest_DESCEND},
	}
	for name, request := range requests {
		request.CountOnly, request.Key, request.RangeEnd = true, []byte("b"), []byte{0}
		r := Must(stub.Range(Context(t), request))(t)
		Equal(t, name, fmt.Sprintf("%d kvs, count %d, more %t", len(r.Kvs), r.Count, r.More), "0 kvs, count 3, more false")
	}
	for revision, want := range map[int64]int64{1: 0, 2: 1, 4: 3, 0: 4} {
		r := Must(client.Get(Context(t), "a", clientv3.WithFromKey(), clientv3.WithCountOnly(), clientv3.WithRev(revision)))(t)
		Equal(t, fmt.Sprintf("count at revision %d", revision), r.Count, want)
	}
	Equal(t, "one key", Must(client.Get(Context(t), "a", clientv3.WithCountOnly()))(t).Count, 1)
	Equal(t, "missing key", Must(client.Get(Context(t), "z", clientv3.WithCountOnly()))(t).Count, 0)
}

func TestRangeKeysOnlyLeavesOutTheValue(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	put(t, client, "a=1", "b=2", "a=3")
	r := Must(client.Get(Context(t), "a", clientv3.WithFromKey(), clientv3.WithKeysOnly()))(t)
	Equal(t, "keys", len(r.Kvs), 2)
	Equal(t, "a", full(nth(r.Kvs, 0)), "a= create 2 mod 4 version 2 lease 0")
	Equal(t, "b", full(nth(r.Kvs, 1)), "b= create 3 mod 3 version 1 lease 0")
	r = Must(client.Get(Context(t), "a", clientv3.WithKeysOnly(), clientv3.WithRev(3)))(t)
	Equal(t, "one key of the past", full(nth(r.Kvs, 0)), "a= create 2 mod 2 version 1 lease 0")
}

func TestRangeReadsAnyRevisionThatIsKept(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=1", "b=1", "a=2") // 2, 3, 4
	remove(t, client, "b")              // 5
	put(t, client, "b=2", "c=1")        // 6, 7
	for revision, want := range map[int64]string{
		1: "", 2: "a=1", 3: "a=1 b=1", 4: "a=2 b=1", 5: "a=2", 6: "a=2 b=2", 7: "a=2 b=2 c=1",
		0: "a=2 b=2 c=1", -1: "a=2 b=2 c=1", math.MinInt64: "a=2 b=2 c=1",
	} {
		r := Must(stub.Range(Context(t), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), Revision: revision}))(t)
		Equal(t, fmt.Sprintf("contents at %d", revision), contents(r.Kvs), want)
		Equal(t, fmt.Sprintf("count at %d", revision), r.Count, len(r.Kvs))
		Equal(t, "header is the present", r.Header.GetRevision(), 7)
	}
	r := Must(client.Get(Context(t), "a", clientv3.WithRev(3)))(t)
	Equal(t, "the pair as it was", full(nth(r.Kvs, 0)), "a=1 create 2 mod 2 version 1 lease 0")

	for _, revision := range []int64{8, math.MaxInt64} {
		_, err := client.Get(Context(t), "a", clientv3.WithRev(revision))
		WantError(t, err, codes.OutOfRange, futureRev)
		_, err = client.Get(Context(t), "a", clientv3.WithRev(revision), clientv3.WithSerializable())
		WantError(t, err, codes.OutOfRange, futureRev)
		_, err = client.Get(Context(t), "a", clientv3.WithRev(revision), clientv3.WithCountOnly())
		WantError(t, err, codes.OutOfRange, futureRev)
	}
}

func TestRangeRefuses(t *testing.T) {
	t.Parallel()
	_, stub := open(t)
	a := []byte("a")
	tests := []struct {
		rule    string
		request *pb.RangeRequest
		code    codes.Code
		message string
	}{
		{"no key", &pb.RangeRequest{}, codes.InvalidArgument, emptyKey},
		{"no key but an end", &pb.RangeRequest{RangeEnd: []byte{0}}, codes.InvalidArgument, emptyKey},
		{"no key comes first", &pb.RangeRequest{SortOrder: 9, Revision: 99}, codes.InvalidArgument, emptyKey},
		{"unknown order", &pb.RangeRequest{Key: a, SortOrder: 3}, codes.InvalidArgument, badSort},
		{"negative order", &pb.RangeRequest{Key: a, SortOrder: -1}, codes.InvalidArgument, badSort},
		{"unknown target", &pb.RangeRequest{Key: a, SortTarget: 5}, codes.InvalidArgument, badSort},
		{"negative target", &pb.RangeRequest{Key: a, SortTarget: -1}, codes.InvalidArgument, badSort},
		{"bad sort before future revision", &pb.RangeRequest{Key: a, SortTarget: 5, Revision: 99},
			codes.InvalidArgument, badSort},
		{"bad sort even if only counted", &pb.RangeRequest{Key: a, SortTarget: 5, CountOnly: true},
			codes.InvalidArgument, badSort},
		{"future even if empty", &pb.RangeRequest{Key: a, RangeEnd: a, Revision: 2}, codes.OutOfRange, futureRev},
	}
	for _, test := range tests {
		for _, serializable := range []bool{false, true} {
			test.request.Serializable = serializable
			_, err := stub.Range(Context(t), test.request)
			wantRefusal(t, test.rule, err, test.code, test.message)
		}
	}
}
