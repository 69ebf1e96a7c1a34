package watch

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestStartBelowTheCompactedRevision(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	live := Open(t, m.Conn(t))
	live.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	for _, value := range []string{"1", "2", "3", "4"} { // revisions 2 to 5
		Put(t, m, "a", value)
	}
	live.Events(4)
	Must(client.Compact(Context(t), 4))(t)

	t.Run("IsCreatedThenCanceled", func(t *testing.T) {
		s := Open(t, m.Conn(t))
		answer := s.Create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 3})
		Equal(t, "revision when created", answer.Header.Revision, 5)
		answer.Header = nil
		Equal(t, "first answer", answer, &pb.WatchResponse{Created: true})
		end := s.Next()
		Equal(t, "revision of the cancellation", end.Header.Revision, 0)
		if end.Header.ClusterId == 0 || end.Header.MemberId == 0 {
			t.Errorf("incomplete header: %v", end.Header)
		}
		end.Header = nil
		Equal(t, "second answer", end, &pb.WatchResponse{Canceled: true, CompactRevision: 4})

		s.Cancel(0) // the official client does so
		Equal(t, "answer to the late cancel", s.Next().Canceled, true)
		Equal(t, "the stream goes on with id", s.Watch(&pb.WatchCreateRequest{Key: []byte("a")}), 1)
	})
	t.Run("IsCanceledWhateverTheKey", func(t *testing.T) {
		s := Open(t, m.Conn(t))
		s.Watch(&pb.WatchCreateRequest{Key: []byte("never written"), StartRevision: 1, WatchId: 9})
		end := s.Next()
		Equal(t, "watch id", end.WatchId, 9)
		Equal(t, "compact revision", end.CompactRevision, 4)
	})
	t.Run("TheCompactedRevisionItselfIsThere", func(t *testing.T) {
		s := Open(t, m.Conn(t))
		s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 4})
		Equal(t, "events", Text(s.Events(2)), "PUT a=3 @2/4/3 | PUT a=4 @2/5/4")
	})
	t.Run("TheOfficialClientSaysCompacted", func(t *testing.T) {
		var responses []clientv3.WatchResponse
		for response := range client.Watch(Context(t), "a", clientv3.WithRev(2)) {
			responses = append(responses, response)
		}
		if len(responses) != 1 {
			t.Fatalf("%d responses before the channel closed, want 1", len(responses))
		}
		Equal(t, "compact revision", responses[0].CompactRevision, 4)
		WantError(t, responses[0].Err(), codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")
	})
	t.Run("ALiveWatchDoesNotNotice", func(t *testing.T) {
		Must(client.Compact(Context(t), 5, clientv3.WithCompactPhysical()))(t)
		Put(t, m, "a", "5")
		Equal(t, "events", Text(live.Events(1)), "PUT a=5 @2/6/5")
	})
}
