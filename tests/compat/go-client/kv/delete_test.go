package kv

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	. "kv/go-client/harness"
)

func TestDeleteRangeRemovesWhatRangeSelects(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	tests := []struct {
		rule, key, end string
		deleted        int64
		left           string
	}{
		{"one key", "a", "", 1, "a\x00 b b/1 b/2 c \xff"},
		{"one missing key", "aa", "", 0, "a a\x00 b b/1 b/2 c \xff"},
		{"range", "a\x00", "b/2", 3, "a b/2 c \xff"},
		{"prefix", "b/", "b0", 2, "a a\x00 b c \xff"},
		{"from a key on", "b/2", "\x00", 3, "a a\x00 b b/1"},
		{"everything", "\x00", "\x00", 7, ""},
		{"end equal to key", "b", "b", 0, "a a\x00 b b/1 b/2 c \xff"},
		{"end before key", "c", "a", 0, "a a\x00 b b/1 b/2 c \xff"},
	}
	for _, test := range tests {
		t.Run(test.rule, func(t *testing.T) {
			before := put(t, client, "a=", "a\x00=", "b=", "b/1=", "b/2=", "c=", "\xff=")
			r := Must(stub.DeleteRange(Context(t), &pb.DeleteRangeRequest{Key: []byte(test.key), RangeEnd: []byte(test.end)}))(t)
			Equal(t, "deleted", r.Deleted, test.deleted)
			Equal(t, "pairs when not asked for", len(r.PrevKvs), 0)
			Equal(t, "revision", r.Header.GetRevision(), before+min(1, test.deleted))
			Equal(t, "left", names(Must(client.Get(Context(t), "\x00", clientv3.WithFromKey()))(t).Kvs), test.left)
		})
	}
}

func TestDeleteRangePrevKvsAreWholeAndInKeyOrder(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	put(t, client, "c=3", "a=1", "b=2", "a=4")
	r := Must(client.Delete(Context(t), "a", clientv3.WithRange("z"), clientv3.WithPrevKV()))(t)
	Equal(t, "deleted", r.Deleted, 3)
	Equal(t, "pairs", len(r.PrevKvs), 3)
	for i, want := range []string{
		"a=4 create 3 mod 5 version 2 lease 0",
		"b=2 create 4 mod 4 version 1 lease 0",
		"c=3 create 2 mod 2 version 1 lease 0",
	} {
		Equal(t, fmt.Sprintf("pair %d", i), full(nth(r.PrevKvs, i)), want)
	}
	r = Must(client.Delete(Context(t), "a", clientv3.WithRange("z"), clientv3.WithPrevKV()))(t)
	Equal(t, "second time", fmt.Sprint(r.Deleted, len(r.PrevKvs), r.Header.GetRevision()), "0 0 6")
}

func TestDeleteRangeIsOneRevisionWithEventsInKeyOrder(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	put(t, client, "c=3", "a=1", "b=2")
	events := client.Watch(Context(t), "a", clientv3.WithRange("z"), clientv3.WithRev(5), clientv3.WithPrevKV())
	Must(client.Delete(Context(t), "missing"))(t)
	Must(client.Delete(Context(t), "a", clientv3.WithRange("z")))(t)
	r := <-events
	Equal(t, "revision", r.Header.GetRevision(), 5)
	var got []string
	for _, e := range r.Events {
		got = append(got, fmt.Sprintf("%v %s | %s", e.Type, full(e.Kv), full(e.PrevKv)))
	}
	Equal(t, "events", got, []string{
		"DELETE a= create 0 mod 5 version 0 lease 0 | a=1 create 3 mod 3 version 1 lease 0",
		"DELETE b= create 0 mod 5 version 0 lease 0 | b=2 create 4 mod 4 version 1 lease 0",
		"DELETE c= create 0 mod 5 version 0 lease 0 | c=3 create 2 mod 2 version 1 lease 0",
	})
}

func TestDeleteDetachesTheLease(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	lease := Must(client.Grant(Context(t), 600))(t).ID
	Must(client.Put(Context(t), "a", "1", clientv3.WithLease(lease)))(t)
	Must(client.Put(Context(t), "b", "1", clientv3.WithLease(lease)))(t)
	remove(t, client, "a")
	put(t, client, "a=2")
	r := Must(client.TimeToLive(Context(t), lease, clientv3.WithAttachedKeys()))(t)
	Equal(t, "attached", fmt.Sprintf("%s", r.Keys), "[b]")
	Must(client.Revoke(Context(t), lease))(t)
	Equal(t, "the second life", stored(t, client, "a"), "a=2 create 5 mod 5 version 1 lease 0")
	Equal(t, "revoke deleted at", current(t, client), 6)
}

func TestDeleteRangeNeedsAKey(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=1")
	for _, request := range []*pb.DeleteRangeRequest{{}, {RangeEnd: []byte{0}}, {RangeEnd: []byte("z"), PrevKv: true}} {
		_, err := stub.DeleteRange(Context(t), request)
		WantError(t, err, codes.InvalidArgument, emptyKey)
	}
	Equal(t, "revision", current(t, client), 2)
}
