package watch

import (
	"fmt"
	"math"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "kv/go-client/harness"
)

func TestFirstResponseConfirmsTheWatch(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Put(t, m, "a", "1")
	Put(t, m, "a", "2")
	now := Must(m.Client(t).Get(Context(t), "a"))(t).Header

	answer := Open(t, m.Conn(t)).Create(&pb.WatchCreateRequest{Key: []byte("a"), PrevKv: true})
	Equal(t, "revision", answer.Header.Revision, 3)
	Equal(t, "cluster id", answer.Header.ClusterId, now.ClusterId)
	Equal(t, "member id", answer.Header.MemberId, now.MemberId)
	Equal(t, "raft term", answer.Header.RaftTerm, now.RaftTerm)
	if now.ClusterId == 0 || now.MemberId == 0 || now.RaftTerm == 0 {
		t.Errorf("incomplete header: %v", now)
	}
	answer.Header = nil
	Equal(t, "the rest", answer, &pb.WatchResponse{Created: true})
}

func TestWatchIDs(t *testing.T) {
	t.Parallel()
	conn := Start(t).Members[0].Conn(t)
	create := func(s *Stream, id int64) *pb.WatchResponse {
		return s.Create(&pb.WatchCreateRequest{Key: []byte("a"), WatchId: id})
	}

	t.Run("CountFromZeroOnEveryStream", func(t *testing.T) {
		for range 2 {
			s := Open(t, conn)
			for want := range int64(3) {
				Equal(t, "watch id", create(s, 0).WatchId, want)
			}
		}
	})
	t.Run("CounterSkipsChosenIDs", func(t *testing.T) {
		s := Open(t, conn)
		for i, want := range []int64{1, 0, 3, 2, 4} {
			ask := []int64{1, 0, 3, 0, 0}[i]
			Equal(t, fmt.Sprintf("id of watch %d, asked for %d", i, ask), create(s, ask).WatchId, want)
		}
	})
	t.Run("CounterNeverGoesBack", func(t *testing.T) {
		s := Open(t, conn)
		create(s, 0)
		create(s, 0)
		s.Cancel(1)
		Equal(t, "cancelled", s.Next().Canceled, true)
		Equal(t, "next id", create(s, 0).WatchId, 2)
	})
	t.Run("AnyOtherNumberMayBeChosen", func(t *testing.T) {
		s := Open(t, conn)
		for _, id := range []int64{7, -5, math.MaxInt64, math.MinInt64} {
			answer := create(s, id)
			Equal(t, "watch id", answer.WatchId, id)
			Equal(t, "canceled", answer.Canceled, false)
		}
	})
	t.Run("ADuplicateIsRefusedAndTheFirstLivesOn", func(t *testing.T) {
		m := Start(t).Members[0]
		s := Open(t, m.Conn(t))
		create(s, 7)
		answer := create(s, 7)
		wantRefusal(t, answer, "mvcc: duplicate watch ID provided on the WatchStream", 1)
		Put(t, m, "a", "1")
		event := s.Next()
		Equal(t, "watch id", event.WatchId, 7)
		Equal(t, "events", Text(event.Events), "PUT a=1 @2/2/1")
		Equal(t, "the same id on another stream", create(Open(t, m.Conn(t)), 7).WatchId, 7)
	})
	t.Run("ACancelledIDMayBeChosenAgain", func(t *testing.T) {
		s := Open(t, conn)
		create(s, 7)
		s.Cancel(7)
		Equal(t, "cancelled id", s.Next().WatchId, 7)
		answer := create(s, 7)
		Equal(t, "watch id", answer.WatchId, 7)
		Equal(t, "canceled", answer.Canceled, false)
	})
}

func TestARefusedWatch(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Put(t, m, "a", "1")
	const compacted = "etcdserver: mvcc: required revision has been compacted"
	const empty = "mvcc: watcher range is empty"
	s := Open(t, m.Conn(t))
	for _, c := range []struct {
		name   string
		ask    *pb.WatchCreateRequest
		reason string
	}{
		{"EndBeforeKey", &pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a")}, empty},
		{"EndIsKey", &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("a")}, empty},
		{"EndIsPrefixOfKey", &pb.WatchCreateRequest{Key: []byte("ab"), RangeEnd: []byte("a")}, empty},
		{"StartMinusOne", &pb.WatchCreateRequest{Key: []byte("a"), StartRevision: -1}, compacted},
		{"StartMinimum", &pb.WatchCreateRequest{Key: []byte("a"), StartRevision: math.MinInt64}, compacted},
		{"BadRangeWithBadStart", &pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a"), StartRevision: -1}, compacted},
		{"BadRangeWithID", &pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a"), WatchId: 9}, empty},
	} {
		t.Run(c.name, func(t *testing.T) { wantRefusal(t, s.Create(c.ask), c.reason, 2) })
	}
	t.Run("TakesNoIDAndTheStreamGoesOn", func(t *testing.T) {
		Equal(t, "next id", s.Watch(&pb.WatchCreateRequest{Key: []byte("a")}), 0)
		Equal(t, "the id that was refused", s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), WatchId: 9}), 9)
	})
}

func TestAnswersComeInTheOrderOfTheRequests(t *testing.T) {
	t.Parallel()
	s := Open(t, Start(t).Members[0].Conn(t))
	for i := range 100 {
		end := []byte(nil)
		if i%10 == 9 {
			end = []byte("a") // refused
		}
		s.Ask(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: end, WatchId: int64(1000 - i)})
	}
	for i := range 100 {
		want := int64(1000 - i)
		if i%10 == 9 {
			want = -1
		}
		answer := s.Next()
		Equal(t, "created", answer.Created, true)
		Equal(t, fmt.Sprintf("id in answer %d", i), answer.WatchId, want)
	}
}

func TestAnEmptyRequestIsIgnored(t *testing.T) {
	t.Parallel()
	s := Open(t, Start(t).Members[0].Conn(t))
	s.Empty()
	s.Empty()
	Equal(t, "first id", s.Watch(&pb.WatchCreateRequest{Key: []byte("a")}), 0)
}

func TestHalfCloseKeepsTheEventsComing(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	s.HalfClose()
	Put(t, m, "a", "1")
	Put(t, m, "a", "2")
	Equal(t, "events", Text(s.Events(2)), "PUT a=1 @2/2/1 | PUT a=2 @2/3/2")
}

func wantRefusal(t *testing.T, answer *pb.WatchResponse, reason string, revision int64) {
	t.Helper()
	Equal(t, "revision", answer.Header.Revision, revision)
	if answer.Header.ClusterId == 0 || answer.Header.MemberId == 0 {
		t.Errorf("incomplete header: %v", answer.Header)
	}
	answer.Header = nil
	Equal(t, "the rest", answer, &pb.WatchResponse{WatchId: -1, Created: true, Canceled: true, CancelReason: reason})
}
