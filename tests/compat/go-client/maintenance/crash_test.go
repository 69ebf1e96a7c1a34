package maintenance

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"kv/go-client/cluster"
	. "kv/go-client/harness"
)

func TestTwentyCrashesLoseNoAcknowledgedWrite(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	writer := cluster.StartWriter(t, m.Client(t))
	var revision int64
	for range 20 {
		writer.AwaitMore(t)
		m.Kill()
		m.Start(t)
		m.AwaitReady(t)
		now := Status(t, m).Header.Revision
		if now < revision {
			t.Fatalf("revision went back from %d to %d", revision, now)
		}
		revision = now
	}
	writer.Stop()
	writer.Check(t, m.Client(t))
}

func TestCrashKeepsLeasesTxnsAndDeletions(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	lease := Must(client.Grant(Context(t), 500))(t).ID
	Must(client.Put(Context(t), "leased", "x", clientv3.WithLease(lease)))(t)
	gone := Must(client.Grant(Context(t), 500))(t).ID
	Must(client.Put(Context(t), "revoked", "x", clientv3.WithLease(gone)))(t)
	Must(client.Revoke(Context(t), gone))(t)
	Must(client.Put(Context(t), "deleted", "x"))(t)
	Must(client.Delete(Context(t), "deleted"))(t)
	Must(client.Txn(Context(t)).Then(clientv3.OpPut("t1", "1"), clientv3.OpPut("t2", "2")).Commit())(t)
	Must(client.Compact(Context(t), 3))(t)
	before := Must(client.Get(Context(t), "", clientv3.WithPrefix()))(t)

	m.Kill()
	m.Start(t)
	m.AwaitReady(t)
	after := Must(client.Get(Context(t), "", clientv3.WithPrefix()))(t)
	Equal(t, "keys", fmt.Sprint(after.Kvs), fmt.Sprint(before.Kvs))
	Equal(t, "revision", after.Header.Revision, before.Header.Revision)
	left := Must(client.TimeToLive(Context(t), lease, clientv3.WithAttachedKeys()))(t)
	Equal(t, "lease", fmt.Sprintf("%d %s", left.GrantedTTL, left.Keys), "500 [leased]")
	Equal(t, "revoked lease", Must(client.TimeToLive(Context(t), gone))(t).TTL, -1)
	_, err := client.Get(Context(t), "leased", clientv3.WithRev(2))
	WantError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")
}

func TestStopEndsStreamsAndCallsAsUnavailable(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	stream := Must(pb.NewWatchClient(m.Conn(t)).Watch(Context(t, 60*time.Second)))(t)
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("key")}}}
	if err := stream.Send(request); err != nil {
		t.Fatal(err)
	}
	Equal(t, "watch is created", Must(stream.Recv())(t).Created, true)

	ctx, cancel := context.WithCancel(t.Context())
	t.Cleanup(cancel)
	var calls sync.WaitGroup
	var acknowledged atomic.Int64
	conn := m.Conn(t)
	for range 4 {
		calls.Go(func() {
			for ctx.Err() == nil {
				_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("other")})
				if err == nil {
					acknowledged.Add(1)
				} else if code, message := Refusal(err); ctx.Err() == nil && code != codes.Unavailable {
					t.Errorf("call during the stop: %v %s", code, message)
				}
			}
		})
	}
	m.Stop(t)
	Equal(t, "exit code after a signal", m.AwaitExit(t, time.Second), -1)
	cancel()
	calls.Wait()
	_, err := stream.Recv()
	if code, message := Refusal(err); code != codes.Unavailable {
		t.Errorf("the watch ended with %v %q", code, message)
	}
	m.Start(t)
	m.AwaitReady(t)
	got := Must(client.Get(Context(t), "other"))(t)
	if got.Count == 1 && got.Kvs[0].Version < acknowledged.Load() {
		t.Errorf("%d puts were acknowledged, %d are there", acknowledged.Load(), got.Kvs[0].Version)
	}
}
