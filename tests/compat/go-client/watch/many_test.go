package watch

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "kv/go-client/harness"
)

func TestAThousandWatchesOnOneStream(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	s := Open(t, m.Conn(t))
	for i := range 1000 {
		Equal(t, "watch id", s.Watch(&pb.WatchCreateRequest{Key: fmt.Appendf(nil, "k%03d", i)}), i)
	}
	t.Run("EachSeesItsKeyOnly", func(t *testing.T) {
		for first := 0; first < 1000; first += 100 {
			var ops []clientv3.Op
			for i := first; i < first+100; i++ {
				ops = append(ops, clientv3.OpPut(fmt.Sprintf("k%03d", i), "v"))
			}
			Must(client.Txn(Context(t)).Then(ops...).Commit())(t)
		}
		seen := map[int64]bool{}
		for range 1000 {
			response := s.Next()
			if want := fmt.Sprintf("k%03d", response.WatchId); Keys(response.Events) != want || seen[response.WatchId] {
				t.Fatalf("watch %d has event %q", response.WatchId, Keys(response.Events))
			}
			seen[response.WatchId] = true
		}
	})
	t.Run("AllSeeTheSameKey", func(t *testing.T) {
		same := Open(t, m.Conn(t))
		for range 1000 {
			same.Watch(&pb.WatchCreateRequest{Key: []byte("same")})
		}
		revision := Put(t, m, "same", "v")
		seen := map[int64]bool{}
		for range 1000 {
			response := same.Next()
			Equal(t, "keys", Keys(response.Events), "same")
			Equal(t, "revision", response.Header.Revision, revision)
			seen[response.WatchId] = true
		}
		Equal(t, "watches", len(seen), 1000)
	})
}

func TestTwoHundredStreamsSeeTheSame(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	conn := m.Conn(t)
	var streams []*Stream
	for range 200 {
		s := Open(t, conn)
		s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b")})
		streams = append(streams, s)
	}
	Fill(t, m.Client(t), "a", "v", 50)
	for _, s := range streams {
		InOrder(t, s.Events(50), 2, 51)
	}
}

func TestWatchesOfOneStreamMoveTogether(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	s.Watch(&pb.WatchCreateRequest{Key: []byte("b")})
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("c")})
	for i := range 50 {
		Must(client.Put(Context(t), string("ab"[i%2]), "v"))(t)
	}
	revision, last := int64(0), map[int64]int64{}
	for range 100 {
		response := s.Next()
		if response.Header.Revision < revision {
			t.Fatalf("revision %d after %d", response.Header.Revision, revision)
		}
		revision = response.Header.Revision
		last[response.WatchId] = response.Events[0].Kv.ModRevision
	}
	Equal(t, "last revision by watch", last, map[int64]int64{0: 50, 1: 51, 2: 51})
}

func TestAReaderThatSleepsThroughTwentyThousandEvents(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	asleep, awake := Open(t, m.Conn(t)), Open(t, m.Conn(t))
	asleep.Watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b")})
	awake.Watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b")})

	const revisions, each = 2000, 10
	value := strings.Repeat("v", 200)
	for range revisions {
		var ops []clientv3.Op
		for key := range each {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("a%d", key), value))
		}
		Must(client.Txn(Context(t)).Then(ops...).Commit())(t)
	}
	wantAll := func(name string, s *Stream) {
		var events []*mvccpb.Event
		for len(events) < revisions*each {
			batch := s.Next().Events
			if len(batch) == 0 || len(batch)%each != 0 {
				t.Fatalf("%s: %d events in a response, want whole revisions of %d", name, len(batch), each)
			}
			events = append(events, batch...)
		}
		for i, event := range events {
			wantKey, wantRevision := fmt.Sprintf("a%d", i%each), int64(2+i/each)
			if string(event.Kv.Key) != wantKey || event.Kv.ModRevision != wantRevision {
				t.Fatalf("%s: event %d is %s of revision %d, want %s of %d", name, i, event.Kv.Key, event.Kv.ModRevision, wantKey, wantRevision)
			}
		}
	}
	wantAll("awake", awake)
	wantAll("asleep", asleep)
	last := Put(t, m, "a", "live")
	Equal(t, "the sleeper is live again", asleep.Events(1)[0].Kv.ModRevision, last)
}
