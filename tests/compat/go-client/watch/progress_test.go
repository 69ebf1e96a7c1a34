package watch

import (
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "kv/go-client/harness"
)

func TestProgressOnRequest(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Put(t, m, "other", "1")

	t.Run("OneAnswerForTheWholeStream", func(t *testing.T) {
		s := Open(t, m.Conn(t))
		for range 3 {
			s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
		}
		now := Put(t, m, "other", "2")
		s.AskProgress()
		answer := s.Next()
		Equal(t, "revision", answer.Header.Revision, now)
		if answer.Header.ClusterId == 0 || answer.Header.MemberId == 0 {
			t.Errorf("incomplete header: %v", answer.Header)
		}
		answer.Header = nil
		Equal(t, "the rest", answer, &pb.WatchResponse{WatchId: -1})
		Equal(t, "next id", s.Watch(&pb.WatchCreateRequest{Key: []byte("a")}), 3) // so there was one answer only
	})
	t.Run("NoneWithoutAWatch", func(t *testing.T) {
		s := Open(t, m.Conn(t))
		s.AskProgress()
		s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
		s.Cancel(0)
		Equal(t, "cancelled", s.Next().Canceled, true)
		s.AskProgress()
		Equal(t, "next id", s.Watch(&pb.WatchCreateRequest{Key: []byte("a")}), 1)
	})
	t.Run("NoneWhileAWatchLiesInTheFuture", func(t *testing.T) {
		now := Put(t, m, "other", "3")
		s := Open(t, m.Conn(t))
		s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
		s.Watch(&pb.WatchCreateRequest{Key: []byte("b"), StartRevision: now + 2})
		s.AskProgress()
		Put(t, m, "a", "1") // revision now+1: still not there
		Equal(t, "first response", Keys(s.Next().Events), "a")
		s.AskProgress()
		Put(t, m, "a", "2")
		Equal(t, "second response", Keys(s.Next().Events), "a")
		Equal(t, "before progress", len(s.Settle(now+2)), 0)
	})
	t.Run("OfTheOfficialClientReachesEveryWatch", func(t *testing.T) {
		client := m.Client(t)
		ctx := Context(t, Patience)
		one, other := client.Watch(ctx, "a", clientv3.WithCreatedNotify()), client.Watch(ctx, "b", clientv3.WithCreatedNotify())
		<-one
		<-other
		now := Put(t, m, "other", "4")
		if err := client.RequestProgress(ctx); err != nil {
			t.Fatal(err)
		}
		for _, channel := range []clientv3.WatchChan{one, other} {
			response := <-channel
			Equal(t, "is progress", response.IsProgressNotify(), true)
			Equal(t, "revision", response.Header.Revision, now)
		}
	})
}

func TestProgressNeverOvertakesEvents(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	const history, writes = 1500, 1500
	Fill(t, client, "a", "v", history)
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 2})

	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		for {
			select {
			case <-stop:
				return
			case <-time.After(2 * time.Millisecond):
				s.AskProgress()
			}
		}
	}()
	defer func() { close(stop); <-stopped }()
	// The last event can arrive before the response to its put, and the end of the test would cancel that put.
	var writer sync.WaitGroup
	writer.Go(func() { Fill(t, client, "a", "v", writes) })
	defer writer.Wait()

	const last = 1 + history + writes
	seen, progress := map[int64]int64{0: 1 + history, 1: 1}, int64(0)
	for progress < last {
		response := s.Next()
		for _, event := range response.Events {
			if revision := event.Kv.ModRevision; revision != seen[response.WatchId]+1 {
				t.Fatalf("watch %d: revision %d after %d", response.WatchId, revision, seen[response.WatchId])
			}
			if event.Kv.ModRevision <= progress {
				t.Fatalf("watch %d: event of revision %d after progress %d", response.WatchId, event.Kv.ModRevision, progress)
			}
			seen[response.WatchId]++
		}
		if response.WatchId == -1 {
			if response.Header.Revision < progress {
				t.Fatalf("progress went back from %d to %d", progress, response.Header.Revision)
			}
			progress = response.Header.Revision
			for id, revision := range seen {
				if revision < progress {
					t.Fatalf("progress %d while watch %d has got no further than %d", progress, id, revision)
				}
			}
		}
	}
}

func TestProgressByTheClock(t *testing.T) {
	t.Parallel()
	m := Start(t, Options{Flags: []string{"--watch-progress-notify-interval", "200ms"}}).Members[0]
	s := Open(t, m.Conn(t))
	s.Ask(&pb.WatchCreateRequest{Key: []byte("a")})
	s.Ask(&pb.WatchCreateRequest{Key: []byte("a"), ProgressNotify: true})
	s.Ask(&pb.WatchCreateRequest{Key: []byte("a"), ProgressNotify: true, StartRevision: 100}) // too early for it
	s.Ask(&pb.WatchCreateRequest{Key: []byte("a"), ProgressNotify: true, Filters: []pb.WatchCreateRequest_FilterType{0, 1}})

	t.Run("ComesToEachWatchThatAsked", func(t *testing.T) {
		created, seen := 0, map[int64]bool{}
		for created < 4 || len(seen) < 2 {
			response := s.Next()
			if response.Created {
				created++
				continue
			}
			id := response.WatchId
			if id != 1 && id != 3 {
				t.Fatalf("progress for watch %d", id)
			}
			seen[id] = true
			Equal(t, "revision", response.Header.Revision, 1)
			response.Header = nil
			Equal(t, "the rest", response, &pb.WatchResponse{WatchId: id})
		}
	})
	t.Run("CarriesRevisionsOfOtherKeys", func(t *testing.T) {
		now := Put(t, m, "other", "1")
		for s.Next().Header.Revision < now {
		}
	})
	t.Run("IsMarkedByTheOfficialClient", func(t *testing.T) {
		response := <-m.Client(t).Watch(Context(t, Patience), "b", clientv3.WithProgressNotify())
		Equal(t, "is progress", response.IsProgressNotify(), true)
		Equal(t, "revision", response.Header.Revision, 2)
	})
	t.Run("StopsWithTheWatch", func(t *testing.T) {
		s.Cancel(1)
		s.Cancel(3)
		for cancelled := 0; cancelled < 2; {
			if s.Next().Canceled {
				cancelled++
			}
		}
		time.Sleep(time.Second)
		Equal(t, "answer to the next request", s.Create(&pb.WatchCreateRequest{Key: []byte("a")}).WatchId, 4)
	})
}
