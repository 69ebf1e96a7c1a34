package watch

import (
	"context"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "kv/go-client/harness"
)

func TestStartRevision(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	for _, value := range []string{"1", "2", "3", "4"} { // revisions 2 to 5
		Put(t, m, "a", value)
	}
	cases := []struct {
		name  string
		start int64
		want  string
	}{
		{"BeforeTheFirstWrite", 1, "PUT a=1 @2/2/1 | PUT a=2 @2/3/2 | PUT a=3 @2/4/3 | PUT a=4 @2/5/4 | PUT a=5 @2/6/5 | PUT a=6 @2/7/6"},
		{"Past", 4, "PUT a=3 @2/4/3 | PUT a=4 @2/5/4 | PUT a=5 @2/6/5 | PUT a=6 @2/7/6"},
		{"Current", 5, "PUT a=4 @2/5/4 | PUT a=5 @2/6/5 | PUT a=6 @2/7/6"},
		{"Next", 6, "PUT a=5 @2/6/5 | PUT a=6 @2/7/6"},
		{"Future", 7, "PUT a=6 @2/7/6"},
		{"ZeroIsFromNow", 0, "PUT a=5 @2/6/5 | PUT a=6 @2/7/6"},
	}
	streams := make([]*Stream, len(cases))
	for i, c := range cases {
		streams[i] = Open(t, m.Conn(t))
		answer := streams[i].Create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: c.start})
		Equal(t, "revision when created", answer.Header.Revision, 5)
		Equal(t, "canceled", answer.Canceled, false)
	}
	Put(t, m, "a", "5")
	last := Put(t, m, "a", "6")
	for i, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			var events []*mvccpb.Event
			for _, response := range streams[i].Settle(last) {
				events = append(events, response.Events...)
			}
			Equal(t, "events", Text(events), c.want)
		})
	}
}

func TestHeaderOfHistoryIsTheCurrentRevision(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Put(t, m, "a", "1")
	Put(t, m, "b", "1")
	Put(t, m, "b", "2")
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 1})
	response := s.Next()
	Equal(t, "events", Text(response.Events), "PUT a=1 @2/2/1")
	Equal(t, "header.revision", response.Header.Revision, 4)
}

func TestTenThousandRevisionsOfHistory(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	last := Fill(t, client, "a", "v", 10_000)
	Equal(t, "last revision", last, 10_001)
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 1})
	var events []*mvccpb.Event
	for len(events) < 10_000 {
		response := s.Next()
		if count := len(response.Events); count == 0 || count > 1000 {
			t.Fatalf("%d revisions in one response, want 1 to 1000", count)
		}
		// etcd always sends the current revision. kv's header stays below the next event.
		delivered := response.Events[len(response.Events)-1].Kv.ModRevision
		if header := response.Header.Revision; header != last && header != delivered {
			t.Errorf("header.revision is %d, want %d or %d", header, last, delivered)
		}
		events = append(events, response.Events...)
	}
	InOrder(t, events, 2, last)
	live := Put(t, m, "a", "live")
	response := s.Next()
	Equal(t, "live event", response.Events[0].Kv.ModRevision, live)
	Equal(t, "its header", response.Header.Revision, live)

	// The official client reads the same history.
	ctx, cancel := context.WithCancel(Context(t, Patience))
	defer cancel()
	events = nil
	for response := range client.Watch(ctx, "a", clientv3.WithRev(2)) {
		events = append(events, response.Events...)
		if len(events) == 10_001 {
			break
		}
	}
	InOrder(t, events, 2, live)
}

func TestHistoryRunsOnIntoLiveEventsWithoutASeam(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	Fill(t, client, "a", "v", 1500)
	var streams []*Stream
	var writers sync.WaitGroup
	for range 4 {
		writers.Go(func() { Fill(t, client, "a", "v", 750) })
		s := Open(t, m.Conn(t))
		s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 2})
		streams = append(streams, s)
	}
	for _, s := range streams {
		InOrder(t, s.Events(4500), 2, 4501)
	}
	writers.Wait()
}

func TestHistorySurvivesARestart(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	Put(t, m, "b", "1")
	Must(client.Txn(Context(t)).Then(clientv3.OpPut("c", "2"), clientv3.OpDelete("b"), clientv3.OpPut("a", "3")).Commit())(t)
	Put(t, m, "b", "4")
	Must(client.Delete(Context(t), "a", clientv3.WithPrefix()))(t)
	Must(client.Defragment(Context(t), m.ClientURL))(t)
	m.Kill()
	m.Start(t)
	m.AwaitReady(t)
	s := Open(t, m.Conn(t))
	answer := s.Create(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("z"), StartRevision: 1, PrevKv: true})
	Equal(t, "revision when created", answer.Header.Revision, 5)
	Equal(t, "events", Text(s.Events(6)), "PUT b=1 @2/2/1 | PUT c=2 @3/3/1 | DELETE b= @0/3/0 was b=1 @2/2/1 | "+
		"PUT a=3 @3/3/1 | PUT b=4 @4/4/1 | DELETE a= @0/5/0 was a=3 @3/3/1")
	Put(t, m, "b", "5")
	Equal(t, "live event", Text(s.Events(1)), "PUT b=5 @4/6/2 was b=4 @4/4/1")
}
