package cluster

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	. "kv/go-client/harness"
)

func TestLeaderKilledUnderWrites(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	writer := StartWriter(t, c.Client(t))
	writer.AwaitMore(t)
	for range 2 {
		leader := c.Leader(t)
		term := Must(leader.Client(t).Status(Context(t), leader.ClientURL))(t).RaftTerm
		leader.Kill()
		writer.AwaitMore(t)
		next := c.Leader(t)
		if got := Must(next.Client(t).Status(Context(t), next.ClientURL))(t).RaftTerm; got <= term {
			t.Errorf("term %d after the election, %d before", got, term)
		}
		leader.Start(t)
		leader.AwaitReady(t)
	}
	writer.Stop()
	for _, m := range c.Members {
		writer.Check(t, m.Client(t))
	}
	SameData(t, c)
}

func TestFollowerCatchesUp(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		flags    []string
		snapshot bool
	}{
		"by log":      {nil, false},
		"by snapshot": {[]string{"--snapshot-count", "10", "--snapshot-catchup-entries", "10"}, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := Start(t, Options{Members: 3, Flags: test.flags})
			client := c.Leader(t).Client(t)
			down := c.Followers(t)[0]
			Must(client.Put(Context(t), "deleted while down", "x"))(t)
			lease := Must(client.Grant(Context(t), 1000))(t).ID
			down.Kill()
			for i := range 400 {
				Must(client.Put(Context(t), fmt.Sprintf("key%03d", i), "value", clientv3.WithLease(lease)))(t)
			}
			Must(client.Delete(Context(t), "deleted while down"))(t)
			Must(client.Compact(Context(t), 100))(t)

			down.Start(t)
			down.AwaitReady(t)
			got := Must(down.Client(t).Get(Context(t), "", clientv3.WithPrefix(), clientv3.WithSerializable()))(t)
			Equal(t, "keys", got.Count, 400)
			Equal(t, "revision", got.Header.Revision, 403)
			Equal(t, "lease of a key", got.Kvs[7].Lease, int64(lease))
			Equal(t, "keys of the lease", len(Must(down.Client(t).TimeToLive(Context(t), lease, clientv3.WithAttachedKeys()))(t).Keys), 400)
			_, err := down.Client(t).Get(Context(t), "key000", clientv3.WithRev(99))
			WantError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")
			SameData(t, c)
			_, metrics := down.Get(t, "/metrics")
			received := strings.Contains(metrics, "\netcd_network_snapshot_receive_success{")
			Equal(t, "received a snapshot", received, test.snapshot)
		})
	}
}

func TestQuorumLostAndRegained(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	m := c.Members[0]
	client := m.Client(t)
	put := Must(client.Put(Context(t), "key", "kept"))(t)
	own := IDOf(t, m)
	c.Members[1].Kill()
	c.Members[2].Kill()
	Eventually(t, 15*time.Second, "no leader is known", func() bool {
		s, err := client.Status(Context(t), m.ClientURL)
		return err == nil && s.Leader == 0
	})

	kv := pb.NewKVClient(m.Conn(t))
	var slow sync.WaitGroup
	refused := func(what string, code codes.Code, message string, call func(context.Context) error) {
		ctx := Context(t, 25*time.Second)
		slow.Go(func() {
			if gotCode, gotMessage := Refusal(call(ctx)); gotCode != code || gotMessage != message {
				t.Errorf("%s: error is (%v, %q)", what, gotCode, gotMessage)
			}
		})
	}
	refused("put", codes.DeadlineExceeded, "context deadline exceeded", func(ctx context.Context) error {
		_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("lost"), Value: []byte("x")})
		return err
	})
	refused("linearizable read", codes.Unavailable, "etcdserver: request timed out", func(ctx context.Context) error {
		_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("key")})
		return err
	})
	refused("linearizable member list", codes.Unavailable, "etcdserver: request timed out", func(ctx context.Context) error {
		_, err := Stub(t, m).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		return err
	})
	_, err := kv.Put(metadata.AppendToOutgoingContext(Context(t, 5*time.Second), "hasleader", "true"), &pb.PutRequest{Key: []byte("lost")})
	WantError(t, err, codes.Unavailable, "etcdserver: no leader")

	local := Must(kv.Range(Context(t), &pb.RangeRequest{Key: []byte("key"), Serializable: true}))(t)
	Equal(t, "value in the local view", string(local.Kvs[0].Value), "kept")
	list := Must(Stub(t, m).MemberList(Context(t), &pb.MemberListRequest{}))(t)
	Equal(t, "members in the local view", len(list.Members), 3)
	s := Must(client.Status(Context(t), m.ClientURL))(t)
	Equal(t, "errors in the status", s.Errors, []string{"etcdserver: no leader"})
	Equal(t, "member in the status", s.Header.MemberId, own)
	code, body := m.Get(t, "/health")
	Equal(t, "health", fmt.Sprint(code, " ", strings.TrimSpace(body)), `503 {"health":"false","reason":"RAFT NO LEADER"}`)
	slow.Wait()

	c.Members[1].Start(t)
	Eventually(t, 20*time.Second, "writes are accepted", func() bool {
		_, err := client.Put(Context(t, 2*time.Second), "other", "value")
		return err == nil
	})
	got := Must(client.Get(Context(t, 20*time.Second), "key"))(t)
	Equal(t, "revision of the value", got.Kvs[0].ModRevision, put.Header.Revision)
	Eventually(t, 5*time.Second, "no errors in the status", func() bool {
		return len(Must(client.Status(Context(t), m.ClientURL))(t).Errors) == 0
	})
}

func TestPausedLeaderComesBackWithoutStaleAnswers(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	leader := c.Leader(t)
	old, others := leader.Client(t), NewClient(t, []string{c.Followers(t)[0].ClientURL, c.Followers(t)[1].ClientURL})
	Must(old.Put(Context(t), "key", "old"))(t)

	leader.Pause()
	Eventually(t, 20*time.Second, "the others accept a write", func() bool {
		_, err := others.Put(Context(t, 2*time.Second), "key", "new")
		return err == nil
	})
	leader.Resume()
	got := Must(old.Get(Context(t, 20*time.Second), "key"))(t)
	Equal(t, "linearizable read on the old leader", string(got.Kvs[0].Value), "new")
	if c.Leader(t) == leader {
		t.Error("the paused member still calls itself the leader")
	}
	SameData(t, c)
}

func TestMoveLeader(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	leader, followers := c.Leader(t), c.Followers(t)
	to := IDOf(t, followers[0])
	move := func(m *Member, id uint64) (*pb.MoveLeaderResponse, error) {
		return pb.NewMaintenanceClient(m.Conn(t)).MoveLeader(Context(t), &pb.MoveLeaderRequest{TargetID: id})
	}
	for _, id := range []uint64{to, IDOf(t, leader), 0, 12345} {
		_, err := move(followers[0], id)
		WantError(t, err, codes.FailedPrecondition, "etcdserver: not leader")
	}
	for _, id := range []uint64{0, 12345} {
		_, err := move(leader, id)
		WantError(t, err, codes.FailedPrecondition, "etcdserver: bad leader transferee")
	}
	Must(move(leader, IDOf(t, leader)))(t)
	Equal(t, "leader after a move to itself", c.Leader(t).Name, leader.Name)

	writer := StartWriter(t, c.Client(t))
	moved := Must(move(leader, to))(t)
	Equal(t, "has a header", moved.Header != nil, false)
	for _, m := range []*Member{leader, followers[0]} {
		Equal(t, m.Name+" knows the new leader", Must(m.Client(t).Status(Context(t), m.ClientURL))(t).Leader, to)
	}
	writer.AwaitMore(t)
	writer.Stop()
	writer.Check(t, c.Client(t))
}

func TestWatchMissesNothingWhenItsMemberDies(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	leader := c.Leader(t)
	watching := leader.Client(t)
	watching.SetEndpoints(append([]string{leader.ClientURL}, c.Endpoints()...)...)
	events := watching.Watch(Context(t, 60*time.Second), "", clientv3.WithPrefix(), clientv3.WithRev(1))
	writer := StartWriter(t, c.Client(t))
	writer.AwaitMore(t)
	leader.Kill()
	writer.AwaitMore(t)
	writer.Stop()
	client := c.Client(t)
	last := Must(client.Put(Context(t), "last", ""))(t).Header.Revision

	var seen int64 = 1
	for seen < last {
		response, ok := <-events
		if !ok || response.Err() != nil {
			t.Fatalf("watch ended at revision %d: %v", seen, response.Err())
		}
		for _, event := range response.Events {
			if seen++; event.Kv.ModRevision != seen {
				t.Fatalf("event of revision %d, want %d", event.Kv.ModRevision, seen)
			}
		}
	}
	writer.Check(t, client)
}

func TestRollingRestartUnderWrites(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	writer := StartWriter(t, c.Client(t))
	for _, m := range c.Members {
		writer.AwaitMore(t)
		m.Restart(t)
	}
	writer.AwaitMore(t)
	writer.Stop()
	writer.Check(t, c.Client(t))
	SameData(t, c)
}
