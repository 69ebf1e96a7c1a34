package watch

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "kv/go-client/harness"
)

func TestWhichKeysAWatchSees(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	selections := []struct{ name, key, end, want string }{
		{"OneKey", "b", "", "b -b"},
		{"OneKeyThatNeverIs", "nothing", "", ""},
		{"Range", "b", "c", "b ba bb -b"},
		{"RangeEndIsOutside", "a", "b", "a a\xff"},
		{"Prefix", "b", "c", "b ba bb -b"},
		{"PrefixThatEndsIn0xff", "a\xff", "b", "a\xff"},
		{"FromKey", "bb", "\x00", "c bb \xff"},
		{"EmptyKeyIsTheKeyZero", "", "", "\x00"},
		{"EmptyKeyAndZeroEndIsEverything", "", "\x00", "a c b ba bb a\xff \xff \x00 -b"},
		{"ZeroAndZeroIsEverything", "\x00", "\x00", "a c b ba bb a\xff \xff \x00 -b"},
		{"EmptyKeyStartsARange", "", "b", "a a\xff \x00"},
	}
	streams := make([]*Stream, len(selections))
	for i, c := range selections {
		streams[i] = Open(t, m.Conn(t))
		streams[i].Watch(&pb.WatchCreateRequest{Key: []byte(c.key), RangeEnd: []byte(c.end)})
	}
	for _, key := range []string{"a", "c", "b", "ba", "bb", "a\xff", "\xff", "\x00"} {
		Put(t, m, key, "1")
	}
	last := Must(m.Client(t).Delete(Context(t), "b"))(t).Header.Revision
	for i, c := range selections {
		t.Run(c.name, func(t *testing.T) {
			var seen []string
			for _, response := range streams[i].Settle(last) {
				seen = append(seen, Keys(response.Events))
			}
			Equal(t, "keys", fmt.Sprintf("%q", strings.Join(seen, " ")), fmt.Sprintf("%q", c.want))
		})
	}
}

func TestWhatAnEventCarries(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	grant := Must(client.Grant(Context(t), 600))(t)
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})

	steps := []struct {
		name string
		do   clientv3.Op
		want string
	}{
		{"Create", clientv3.OpPut("a", "1"), "PUT a=1 @2/2/1"},
		{"Update", clientv3.OpPut("a", "2"), "PUT a=2 @2/3/2"},
		{"SameValue", clientv3.OpPut("a", "2"), "PUT a=2 @2/4/3"},
		{"EmptyValue", clientv3.OpPut("a", ""), "PUT a= @2/5/4"},
		{"Lease", clientv3.OpPut("a", "3", clientv3.WithLease(grant.ID)), fmt.Sprintf("PUT a=3 @2/6/5 lease %d", grant.ID)},
		{"IgnoreValue", clientv3.OpPut("a", "", clientv3.WithIgnoreValue()), "PUT a=3 @2/7/6"},
		{"Delete", clientv3.OpDelete("a"), "DELETE a= @0/8/0"},
		{"CreateAgain", clientv3.OpPut("a", "4"), "PUT a=4 @9/9/1"},
	}
	for _, step := range steps {
		t.Run(step.name, func(t *testing.T) {
			Must(client.Do(Context(t), step.do))(t)
			response := s.Next()
			Equal(t, "events", Text(response.Events), step.want)
			Equal(t, "header.revision", response.Header.Revision, response.Events[0].Kv.ModRevision)
			Equal(t, "created", response.Created, false)
			Equal(t, "compact revision", response.CompactRevision, 0)
		})
	}
}

func TestWritesWithoutEffectAreSilent(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	never := clientv3.Compare(clientv3.Version("a"), ">", 100)
	Must(client.Delete(Context(t), "absent"))(t)
	Must(client.Delete(Context(t), "absent", clientv3.WithPrefix()))(t)
	Must(client.Txn(Context(t)).If(never).Then(clientv3.OpPut("a", "1")).Commit())(t)
	Must(client.Txn(Context(t)).Then(clientv3.OpGet("a")).Commit())(t)
	Must(client.Txn(Context(t)).Then(clientv3.OpDelete("absent")).Commit())(t)
	Must(client.Txn(Context(t)).Commit())(t)
	if _, err := client.Put(Context(t), "a", "1", clientv3.WithLease(404)); err == nil {
		t.Error("a put with an unknown lease succeeds")
	}
	Put(t, m, "sentinel", "1")
	Equal(t, "first event", Text(s.Events(1)), "PUT sentinel=1 @2/2/1")
}

func TestEventsOfOneRevisionComeInOneResponse(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	Put(t, m, "b", "old")
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("f")})

	t.Run("InTheOrderOfTheOperations", func(t *testing.T) {
		Must(client.Txn(Context(t)).Then(clientv3.OpPut("c", "1"), clientv3.OpPut("x", "unseen"), clientv3.OpPut("a", "2"),
			clientv3.OpDelete("b"), clientv3.OpPut("e", "3")).Commit())(t)
		response := s.Next()
		Equal(t, "events", Text(response.Events), "PUT c=1 @3/3/1 | PUT a=2 @3/3/1 | DELETE b= @0/3/0 | PUT e=3 @3/3/1")
		Equal(t, "header.revision", response.Header.Revision, 3)
	})
	t.Run("DeletedRangesByKey", func(t *testing.T) {
		Must(client.Delete(Context(t), "", clientv3.WithFromKey()))(t)
		Equal(t, "events", Text(s.Next().Events), "DELETE a= @0/4/0 | DELETE c= @0/4/0 | DELETE e= @0/4/0")
	})
	t.Run("AlsoWhenReadFromHistory", func(t *testing.T) {
		again := Open(t, m.Conn(t))
		again.Watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("f"), StartRevision: 3})
		Equal(t, "keys", Keys(again.Events(7)), "c a -b e -a -c -e")
	})
	t.Run("EachWatchSeesItsPart", func(t *testing.T) {
		parts := Open(t, m.Conn(t))
		parts.Watch(&pb.WatchCreateRequest{Key: []byte("p1")})
		parts.Watch(&pb.WatchCreateRequest{Key: []byte("p3")})
		parts.Watch(&pb.WatchCreateRequest{Key: []byte("p"), RangeEnd: []byte("q")})
		Must(client.Txn(Context(t)).Then(clientv3.OpPut("p3", ""), clientv3.OpPut("p1", ""), clientv3.OpPut("p2", "")).Commit())(t)
		seen := map[int64]string{}
		for range 3 {
			response := parts.Next()
			seen[response.WatchId] = Keys(response.Events)
		}
		Equal(t, "keys by watch", seen, map[int64]string{0: "p1", 1: "p3", 2: "p3 p1 p2"})
	})
}

func TestABigTransactionIsOneResponse(t *testing.T) {
	t.Parallel()
	m := Start(t, Options{Flags: []string{"--max-txn-ops", "3000"}}).Members[0]
	var ops []clientv3.Op
	for i := range 3000 {
		ops = append(ops, clientv3.OpPut(fmt.Sprintf("k%04d", 2999-i), "v"))
	}
	live := Open(t, m.Conn(t))
	live.Watch(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	Must(m.Client(t).Txn(Context(t, Patience)).Then(ops...).Commit())(t)
	past := Open(t, m.Conn(t))
	past.Watch(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: 1})
	for name, s := range map[string]*Stream{"live": live, "past": past} {
		response := s.Next()
		Equal(t, name+": number of events", len(response.Events), 3000)
		for i, event := range response.Events {
			if want := fmt.Sprintf("k%04d", 2999-i); string(event.Kv.Key) != want {
				t.Fatalf("%s: event %d is of %s, want %s", name, i, event.Kv.Key, want)
			}
		}
	}
}

func TestARevokedLeaseDeletesInOneRevisionByKey(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	Must(client.Put(Context(t), "other", ""))(t)
	grant := Must(client.Grant(Context(t), 600))(t)
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true})
	for _, key := range []string{"c", "a", "b"} {
		Must(client.Put(Context(t), key, "v", clientv3.WithLease(grant.ID)))(t)
	}
	s.Events(3)
	revoke := Must(client.Revoke(Context(t), grant.ID))(t)
	Equal(t, "revision of the revoke", revoke.Header.Revision, 6)
	response := s.Next()
	Equal(t, "header.revision", response.Header.Revision, 6)
	want := strings.ReplaceAll("DELETE a= @0/6/0 was a=v @4/4/1 lease L | DELETE b= @0/6/0 was b=v @5/5/1 lease L | DELETE c= @0/6/0 was c=v @3/3/1 lease L",
		"lease L", fmt.Sprintf("lease %d", grant.ID))
	Equal(t, "events", Text(response.Events), want)
}
