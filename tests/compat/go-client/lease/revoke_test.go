package lease

import (
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestRevoke(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, service := m.Client(t), Service(t, m)
	revoke := func(t *testing.T, id int64) int64 {
		t.Helper()
		header := Must(service.LeaseRevoke(Context(t), &pb.LeaseRevokeRequest{ID: id}))(t).Header
		if header.ClusterId == 0 || header.MemberId == 0 || header.RaftTerm == 0 {
			t.Errorf("incomplete header: %v", header)
		}
		return header.Revision
	}
	t.Run("DeletesTheKeysInOneRevision", func(t *testing.T) {
		Grant(t, m, 1, 600)
		Put(t, m, "other", 0)
		Put(t, m, "a", 1)
		before := Put(t, m, "b", 1)
		Equal(t, "revision", revoke(t, 1), before+1)
		left := Must(client.Get(Context(t), "", clientv3.WithFromKey()))(t)
		Equal(t, "keys left", left.Count, 1)
		Equal(t, "revision afterwards", left.Header.Revision, before+1)
	})
	t.Run("WithoutKeysMakesNoRevision", func(t *testing.T) {
		Grant(t, m, 2, 600)
		before := Put(t, m, "other", 0)
		Equal(t, "revision", revoke(t, 2), before)
	})
	t.Run("LeavesKeysThatMovedAway", func(t *testing.T) {
		Grant(t, m, 3, 600)
		Grant(t, m, 4, 600)
		for _, key := range []string{"detached", "moved", "deleted", "kept"} {
			Put(t, m, key, 3)
		}
		Put(t, m, "detached", 0)
		Put(t, m, "moved", 4)
		before := Must(client.Delete(Context(t), "deleted"))(t).Header.Revision
		Equal(t, "revision", revoke(t, 3), before+1)
		for key, want := range map[string]bool{"detached": true, "moved": true, "deleted": false, "kept": false} {
			Equal(t, key+" exists", Exists(t, m, key), want)
		}
		Equal(t, "keys of the other lease", Names(Find(t, m, 4).Keys), []string{"moved"})
	})
	t.Run("LeavesAKeyReborn", func(t *testing.T) {
		Grant(t, m, 5, 600)
		Put(t, m, "reborn", 5)
		Must(client.Delete(Context(t), "reborn"))(t)
		before := Put(t, m, "reborn", 0)
		Equal(t, "revision", revoke(t, 5), before)
		Equal(t, "exists", Exists(t, m, "reborn"), true)
	})
	t.Run("OfAnUnknownLeaseFails", func(t *testing.T) {
		for _, id := range []int64{0, 1, 404, -404} { // 1 is revoked already
			_, err := service.LeaseRevoke(Context(t), &pb.LeaseRevokeRequest{ID: id})
			WantError(t, err, codes.NotFound, notFound)
		}
	})
	t.Run("OneOfManyAtOnceWins", func(t *testing.T) {
		Grant(t, m, 6, 600)
		before := Put(t, m, "once", 6)
		var wins, refusals atomic.Int64
		var all sync.WaitGroup
		for range 20 {
			all.Go(func() {
				_, err := service.LeaseRevoke(Context(t), &pb.LeaseRevokeRequest{ID: 6})
				if err == nil {
					wins.Add(1)
				} else if code, message := Refusal(err); code == codes.NotFound && message == notFound {
					refusals.Add(1)
				}
			})
		}
		all.Wait()
		Equal(t, "wins", wins.Load(), 1)
		Equal(t, "refusals", refusals.Load(), 19)
		Equal(t, "revision", Must(client.Get(Context(t), "once"))(t).Header.Revision, before+1)
	})
}

func TestNothingStaysBehindARevokedLease(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	for id := int64(1); id <= 10; id++ {
		Grant(t, m, id, 600)
		lease := clientv3.WithLease(clientv3.LeaseID(id))
		var writers sync.WaitGroup
		for range 8 {
			writers.Go(func() {
				for {
					_, err := client.Txn(Context(t)).Then(clientv3.OpPut("a", "v", lease), clientv3.OpPut("b", "v"), clientv3.OpPut("c", "v", lease)).Commit()
					if code, message := Refusal(err); err != nil {
						if code != codes.NotFound || message != notFound {
							t.Errorf("a write fails with (%v, %q)", code, message)
						}
						return
					}
				}
			})
		}
		Eventually(t, Patience, "a write succeeds", func() bool { return len(Find(t, m, id).Keys) == 2 })
		Must(client.Revoke(Context(t), clientv3.LeaseID(id)))(t)
		writers.Wait()
		Equal(t, "a exists", Exists(t, m, "a"), false)
		Equal(t, "b exists", Exists(t, m, "b"), true)
		Equal(t, "c exists", Exists(t, m, "c"), false)
	}
}
