package watch

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "kv/go-client/harness"
)

func TestCancelIsConfirmedAndNothingFollows(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Put(t, m, "a", "1")
	s := Open(t, m.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	s.Cancel(0)
	answer := s.Next()
	Equal(t, "revision", answer.Header.Revision, 2)
	if answer.Header.ClusterId == 0 || answer.Header.MemberId == 0 {
		t.Errorf("incomplete header: %v", answer.Header)
	}
	answer.Header = nil
	Equal(t, "the rest", answer, &pb.WatchResponse{Canceled: true})

	last := Put(t, m, "a", "2")
	for _, response := range s.Settle(last) {
		Equal(t, "watch id", response.WatchId, 1)
		Equal(t, "events", Text(response.Events), "PUT a=2 @2/3/2")
	}
}

func TestCancelOfAnUnknownIDIsSilent(t *testing.T) {
	t.Parallel()
	s := Open(t, Start(t).Members[0].Conn(t))
	s.Cancel(0)
	s.Cancel(12345)
	s.Cancel(-1)
	Equal(t, "first id", s.Watch(&pb.WatchCreateRequest{Key: []byte("a")}), 0)
	s.Cancel(0)
	s.Cancel(0)
	Equal(t, "cancelled", s.Next().Canceled, true)
	Equal(t, "answer after the second cancel", s.Create(&pb.WatchCreateRequest{Key: []byte("a")}).WatchId, 1)
}

func TestIDsOfAnotherStreamCannotBeCancelled(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	conn := m.Conn(t)
	one, other := Open(t, conn), Open(t, conn)
	one.Watch(&pb.WatchCreateRequest{Key: []byte("a"), WatchId: 5})
	other.Cancel(5)
	other.Watch(&pb.WatchCreateRequest{Key: []byte("a"), WatchId: 6})
	other.Cancel(6)
	Equal(t, "cancelled", other.Next().WatchId, 6)
	Put(t, m, "a", "1")
	Equal(t, "events", Text(one.Events(1)), "PUT a=1 @2/2/1")
}

func TestEndOfOneStreamLeavesTheOthers(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	conn := m.Conn(t)
	one, other := Open(t, conn), Open(t, conn)
	one.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	other.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	one.Close()
	if one.End() == nil {
		t.Error("a cancelled stream has no error")
	}
	Put(t, m, "a", "1")
	Equal(t, "events", Text(other.Events(1)), "PUT a=1 @2/2/1")
}
