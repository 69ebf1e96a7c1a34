package kv

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	. "kv/go-client/harness"
)

func TestEveryMemberReadsAWriteAtOnce(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	var clients []*clientv3.Client
	for _, m := range c.Members {
		clients = append(clients, m.Client(t))
	}
	for i := range 60 {
		value := fmt.Sprint(i)
		written := Must(clients[i%3].Put(Context(t), "k", value))(t).Header.GetRevision()
		Equal(t, "revision", written, i+2)
		for m, client := range clients {
			r := Must(client.Get(Context(t), "k"))(t)
			if len(r.Kvs) != 1 || string(nth(r.Kvs, 0).GetValue()) != value || r.Header.GetRevision() != written {
				t.Fatalf("member %d: %v at %d, written %s at %d", m, r.Kvs, r.Header.GetRevision(), value, written)
			}
			txn := Must(client.Txn(Context(t)).Then(clientv3.OpGet("k")).Commit())(t)
			Equal(t, "read-only txn", contents(nth(txn.Responses, 0).GetResponseRange().GetKvs()), "k="+value)
		}
	}
}

func TestHeaderNamesTheMemberThatAnswers(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	ids := map[uint64]bool{}
	for _, m := range c.Members {
		client := m.Client(t)
		status := Must(client.Status(Context(t), m.ClientURL))(t)
		ids[status.Header.GetMemberId()] = true
		headers := map[string]*pb.ResponseHeader{
			"put":    Must(client.Put(Context(t), "a", ""))(t).Header,
			"range":  Must(client.Get(Context(t), "a"))(t).Header,
			"local":  Must(client.Get(Context(t), "a", clientv3.WithSerializable()))(t).Header,
			"txn":    Must(client.Txn(Context(t)).Then(clientv3.OpPut("b", "")).Commit())(t).Header,
			"delete": Must(client.Delete(Context(t), "a"))(t).Header,
		}
		for name, h := range headers {
			Equal(t, m.Name+" "+name, fmt.Sprint(h.GetMemberId(), h.GetClusterId(), h.GetRaftTerm()),
				fmt.Sprint(status.Header.GetMemberId(), status.Header.GetClusterId(), status.RaftTerm))
		}
	}
	Equal(t, "different members", len(ids), 3)
}

func TestSerializableReadsOfOneMemberNeverGoBack(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	writer := c.Leader(t).Client(t)
	ctx := Context(t, time.Minute)
	const writes = 300
	failed := make(chan error, 1)
	go func() {
		for range writes {
			if _, err := writer.Put(ctx, "k", ""); err != nil {
				failed <- err
				return
			}
		}
		failed <- nil
	}()
	for _, m := range c.Followers(t) {
		client := m.Client(t)
		var revision, version int64
		Eventually(t, time.Minute, "the last write on "+m.Name, func() bool {
			r := Must(client.Get(ctx, "k", clientv3.WithSerializable()))(t)
			if r.Header.GetRevision() < revision || len(r.Kvs) > 0 && nth(r.Kvs, 0).GetVersion() < version {
				t.Fatalf("%s went from revision %d to %d", m.Name, revision, r.Header.GetRevision())
			}
			revision = r.Header.GetRevision()
			if len(r.Kvs) > 0 {
				version = nth(r.Kvs, 0).GetVersion()
				Equal(t, "version and revision belong together", nth(r.Kvs, 0).GetModRevision(), version+1)
			}
			return version == writes
		})
	}
	if err := <-failed; err != nil {
		t.Fatal(err)
	}
}

// without leaves a follower alone: the other two members are paused until the end of the test.
func without(t *testing.T, c *Cluster) (alone *Member, resume func()) {
	t.Helper()
	alone = c.Followers(t)[0]
	var others []*Member
	for _, m := range c.Members {
		if m != alone {
			others = append(others, m)
			m.Pause()
		}
	}
	return alone, func() {
		for _, m := range others {
			m.Resume()
		}
	}
}

func TestMinorityMemberAnswersOnlySerializableReads(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	put(t, c.Client(t), "k=old")
	for _, m := range c.Members {
		Must(m.Client(t).Get(Context(t), "k"))(t)
	}
	alone, resume := without(t, c)
	stub := pb.NewKVClient(alone.Conn(t))
	k := []byte("k")
	Eventually(t, 20*time.Second, "the lone member has no leader", func() bool {
		return Must(alone.Client(t).Status(Context(t), alone.ClientURL))(t).Leader == 0
	})

	r := Must(stub.Range(Context(t), &pb.RangeRequest{Key: k, Serializable: true}))(t)
	Equal(t, "serializable", contents(r.Kvs), "k=old")
	local := rangeOp("k", "")
	local.GetRequestRange().Serializable = true
	Equal(t, "serializable txn", run(t, stub, then(local)), "true range@2[k=old], revision 2")
	chunks, err := stream(t, stub, &pb.RangeRequest{Key: k, Serializable: true})
	WantError(t, err, codes.OK, "")
	Equal(t, "serializable stream", contents(nth(chunks, 0).GetKvs()), "k=old")

	short, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err = stub.Range(short, &pb.RangeRequest{Key: k})
	code, _ := Refusal(err) // the text depends on which side notices first
	Equal(t, "linearizable read", code, codes.DeadlineExceeded)

	needsLeader := metadata.AppendToOutgoingContext(Context(t), "hasleader", "true")
	for name, call := range map[string]func() error{
		"range": func() error {
			_, err := stub.Range(needsLeader, &pb.RangeRequest{Key: k, Serializable: true})
			return err
		},
		"put":    func() error { _, err := stub.Put(needsLeader, &pb.PutRequest{Key: k}); return err },
		"no key": func() error { _, err := stub.Put(needsLeader, &pb.PutRequest{}); return err },
	} {
		wantRefusal(t, "with hasleader: "+name, call(), codes.Unavailable, "etcdserver: no leader")
	}

	resume()
	Eventually(t, 30*time.Second, "writes on the member that was alone", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		_, err := stub.Put(ctx, &pb.PutRequest{Key: k, Value: []byte("new")})
		return err == nil
	})
	for _, m := range c.Members {
		Equal(t, m.Name, contents(Must(m.Client(t).Get(Context(t), "k"))(t).Kvs), "k=new")
	}
}

func TestMinorityMemberRefusesAfterTheRequestTimeout(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	alone, _ := without(t, c)
	Eventually(t, 20*time.Second, "the lone member has no leader", func() bool {
		return Must(alone.Client(t).Status(Context(t), alone.ClientURL))(t).Leader == 0
	})
	stub := pb.NewKVClient(alone.Conn(t))
	k := []byte("k")
	const deadline = "context deadline exceeded" // the server's own: the caller waits for a minute
	calls := []struct {
		name    string
		call    func(context.Context) error
		code    codes.Code
		message string
	}{
		{"range", func(ctx context.Context) error {
			_, err := stub.Range(ctx, &pb.RangeRequest{Key: k})
			return err
		}, codes.Unavailable, timedOut},
		{"put", func(ctx context.Context) error {
			_, err := stub.Put(ctx, &pb.PutRequest{Key: k})
			return err
		}, codes.DeadlineExceeded, deadline},
		{"delete", func(ctx context.Context) error {
			_, err := stub.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: k})
			return err
		}, codes.DeadlineExceeded, deadline},
		{"txn", func(ctx context.Context) error {
			_, err := stub.Txn(ctx, then(putOp("k", "")))
			return err
		}, codes.DeadlineExceeded, deadline},
		{"compact", func(ctx context.Context) error {
			_, err := stub.Compact(ctx, &pb.CompactionRequest{Revision: 1})
			return err
		}, codes.DeadlineExceeded, deadline},
	}
	var wait sync.WaitGroup
	for _, call := range calls {
		ctx := Context(t, time.Minute)
		wait.Go(func() {
			begin := time.Now()
			wantRefusal(t, call.name, call.call(ctx), call.code, call.message)
			if passed := time.Since(begin); passed < 6500*time.Millisecond || passed > 25*time.Second {
				t.Errorf("%s took %v, want about 7 s", call.name, passed)
			}
		})
	}
	wait.Wait()
}
