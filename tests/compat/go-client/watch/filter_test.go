package watch

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "kv/go-client/harness"
)

func TestFilters(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	const noPut, noDelete = pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE
	type filters = []pb.WatchCreateRequest_FilterType
	cases := []struct {
		name    string
		filters filters
		want    string
	}{
		{"None", nil, "a -a / b c / -b d"},
		{"NoPut", filters{noPut}, "-a / -b"},
		{"NoDelete", filters{noDelete}, "a / b c / d"},
		{"NoPutTwice", filters{noPut, noPut}, "-a / -b"},
		{"Both", filters{noPut, noDelete}, ""},
		{"Unknown", filters{17}, "a -a / b c / -b d"},
		{"UnknownAndNoPut", filters{17, noPut}, "-a / -b"},
	}
	live := make([]*Stream, len(cases))
	request := func(f filters, start int64) *pb.WatchCreateRequest {
		return &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("z"), Filters: f, StartRevision: start}
	}
	for i, c := range cases {
		live[i] = Open(t, m.Conn(t))
		live[i].Watch(request(c.filters, 0))
	}
	client := m.Client(t)
	Put(t, m, "a", "1")
	Must(client.Delete(Context(t), "a"))(t)
	Must(client.Txn(Context(t)).Then(clientv3.OpPut("b", ""), clientv3.OpPut("c", "")).Commit())(t)
	last := Must(client.Txn(Context(t)).Then(clientv3.OpDelete("b"), clientv3.OpPut("d", "")).Commit())(t).Header.Revision
	for i, c := range cases {
		// The history may come in fewer responses, so only the live run compares where one ends.
		t.Run(c.name+"/Live", func(t *testing.T) {
			want := strings.ReplaceAll(c.want, "a -a", "a / -a")
			Equal(t, "keys", keysByResponse(live[i].Settle(last), " / "), want)
		})
		t.Run(c.name+"/History", func(t *testing.T) {
			s := Open(t, m.Conn(t))
			s.Watch(request(c.filters, 1))
			Equal(t, "keys", keysByResponse(s.Settle(last), " "), strings.ReplaceAll(c.want, " / ", " "))
		})
	}
}

func TestPreviousKeyValue(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	conn := m.Conn(t)
	with := &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("c"), PrevKv: true}
	live := Open(t, conn)
	live.Watch(with)
	Put(t, m, "a", "1")
	Put(t, m, "a", "2")
	Must(client.Txn(Context(t)).Then(clientv3.OpPut("b", "x"), clientv3.OpDelete("a")).Commit())(t)
	Put(t, m, "a", "3")
	Must(client.Delete(Context(t), "a", clientv3.WithPrefix()))(t)

	want := []string{
		"PUT a=1 @2/2/1",
		"PUT a=2 @2/3/2 was a=1 @2/2/1",
		"PUT b=x @4/4/1 | DELETE a= @0/4/0 was a=2 @2/3/2",
		"PUT a=3 @5/5/1",
		"DELETE a= @0/6/0 was a=3 @5/5/1",
	}
	t.Run("Live", func(t *testing.T) { Equal(t, "events", Text(live.Events(6)), strings.Join(want, " | ")) })
	t.Run("History", func(t *testing.T) {
		s := Open(t, conn)
		s.Watch(&pb.WatchCreateRequest{Key: with.Key, RangeEnd: with.RangeEnd, PrevKv: true, StartRevision: 1})
		Equal(t, "events", Text(s.Events(6)), strings.Join(want, " | "))
	})
	t.Run("OnlyForTheWatchThatAsked", func(t *testing.T) {
		s := Open(t, conn)
		s.Watch(&pb.WatchCreateRequest{Key: []byte("b")})
		s.Watch(&pb.WatchCreateRequest{Key: []byte("b"), PrevKv: true})
		s.Watch(&pb.WatchCreateRequest{Key: []byte("b")})
		Put(t, m, "b", "y")
		for range 3 {
			response, want := s.Next(), "PUT b=y @4/7/2"
			if response.WatchId == 1 {
				want += " was b=x @4/4/1"
			}
			Equal(t, "events", Text(response.Events), want)
		}
	})
}

func TestPreviousKeyValueIsGoneWithItsRevision(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	for _, value := range []string{"1", "2", "3"} {
		Put(t, m, "a", value)
	}
	Must(client.Compact(Context(t), 3, clientv3.WithCompactPhysical()))(t)
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), PrevKv: true, StartRevision: 3})
	Equal(t, "events", Text(s.Events(2)), "PUT a=2 @2/3/2 | PUT a=3 @2/4/3 was a=2 @2/3/2")
}

func keysByResponse(responses []*pb.WatchResponse, separator string) string {
	var parts []string
	for _, response := range responses {
		parts = append(parts, Keys(response.Events))
	}
	return strings.Join(parts, separator)
}
