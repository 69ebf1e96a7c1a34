package watch

import (
	"context"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestEveryMemberTellsTheSameStory(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	var streams []*Stream
	for _, m := range c.Members {
		s := Open(t, m.Conn(t))
		id := Must(m.Client(t).Get(Context(t), "a"))(t).Header.MemberId
		answer := s.Create(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b")})
		Equal(t, "member id in the header", answer.Header.MemberId, id)
		streams = append(streams, s)
	}
	client := c.Client(t)
	for i := range 100 {
		key := fmt.Sprintf("a%d", i%7)
		Must(client.Txn(Context(t)).Then(clientv3.OpPut(key, fmt.Sprint(i)), clientv3.OpDelete(fmt.Sprintf("a%d", (i+3)%7))).Commit())(t)
	}
	Must(client.Put(Context(t), "a-end", ""))(t)
	story := func(s *Stream) (text string) {
		for {
			response := s.Next()
			text += fmt.Sprintf("%d: %s\n", response.Header.Revision, Text(response.Events))
			if Keys(response.Events) == "a-end" {
				return text
			}
		}
	}
	want := story(streams[0])
	for _, s := range streams[1:] {
		Equal(t, "story", story(s), want)
	}
}

func TestAWatchOnAFollowerOutlivesTheLeader(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	follower := c.Followers(t)[0]
	s := Open(t, follower.Conn(t))
	s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	client := follower.Client(t)
	first := Fill(t, client, "a", "v", 100)
	Equal(t, "revision before", first, 101)
	c.Leader(t).Kill()
	c.Leader(t)
	last := Fill(t, client, "a", "v", 100)
	Equal(t, "revision after", last, 201)
	InOrder(t, s.Events(200), 2, last)
}

func TestTheQuorumIsLost(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	m := c.Members[0]
	conn := m.Conn(t)
	// Without a leader a stream ends only if it asked for one.
	strict, lax := Open(t, conn, "hasleader", "true"), Open(t, conn)
	other := Open(t, conn, "hasleader", "yes")
	for _, s := range []*Stream{strict, lax, other} {
		s.Watch(&pb.WatchCreateRequest{Key: []byte("a")})
	}
	official := m.Client(t).Watch(clientv3.WithRequireLeader(Context(t, Patience)), "a")
	for _, dead := range c.Members[1:] {
		dead.Kill()
	}
	WantError(t, strict.End(), codes.Unavailable, "etcdserver: no leader")
	t.Run("TheOfficialClientHears", func(t *testing.T) {
		response := <-official
		WantError(t, response.Err(), codes.Unavailable, "etcdserver: no leader")
		if _, open := <-official; open {
			t.Error("the channel stays open")
		}
	})
	t.Run("ANewStreamIsRefusedAtOnce", func(t *testing.T) {
		start := time.Now()
		again := Open(t, conn, "hasleader", "true")
		WantError(t, again.End(), codes.Unavailable, "etcdserver: no leader")
		if took := time.Since(start); took > 3*time.Second {
			t.Errorf("it took %v", took)
		}
	})
	t.Run("ANewWatchWithoutTheWishIsCreated", func(t *testing.T) {
		Open(t, conn).Watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 1})
	})
	t.Run("OthersGoOnWhenTheQuorumReturns", func(t *testing.T) {
		c.Members[1].Start(t)
		client := m.Client(t)
		Eventually(t, Patience, "a write succeeds", func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			_, err := client.Put(ctx, "a", "back")
			return err == nil
		})
		for _, s := range []*Stream{lax, other} {
			event := s.Events(1)[0]
			Equal(t, "value", string(event.Kv.Value), "back")
			Equal(t, "first event's revision", event.Kv.ModRevision, 2)
		}
	})
}

func TestTheOfficialClientResumesAfterARestart(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	watch := client.Watch(Context(t, Patience), "a", clientv3.WithRev(2))
	next := int64(2)
	read := func(last int64) {
		t.Helper()
		for next <= last {
			response, open := <-watch
			if !open || response.Err() != nil {
				t.Fatalf("the watch ended: %v", response.Err())
			}
			for _, event := range response.Events {
				if event.Kv.ModRevision != next {
					t.Fatalf("event of revision %d where %d is due", event.Kv.ModRevision, next)
				}
				next++
			}
		}
	}
	for round, restart := range []func(){func() { m.Restart(t) }, func() { m.Kill(); m.Start(t); m.AwaitReady(t) }} {
		read(Fill(t, client, "a", "v", 100))
		unseen := Fill(t, client, "a", "v", 100) // the watch may or may not have these when the server goes
		restart()
		writer := m.Client(t)
		last := Fill(t, writer, "a", "v", 100)
		Equal(t, fmt.Sprintf("revisions written in round %d after the restart", round), last, unseen+100)
		read(last)
		Must(writer.Compact(Context(t), last))(t) // below what is still needed
	}
}
