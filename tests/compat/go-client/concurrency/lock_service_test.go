package concurrency

import (
	"context"
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func grant(t *testing.T, client *clientv3.Client, ttl int64) int64 {
	t.Helper()
	return int64(Must(client.Grant(Context(t), ttl))(t).ID)
}

func TestLockServiceKeyAndHeader(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, services := m.Client(t), NewServices(t, m)
	lease := grant(t, client, 100)
	locked := Must(services.Lock(Context(t), &LockRequest{Name: []byte("name"), Lease: lease}))(t)
	Equal(t, "key", string(locked.Key), fmt.Sprintf("name/%x", lease))
	Equal(t, "revision", locked.Header.Revision, 2)
	Equal(t, "term", locked.Header.RaftTerm, 2)
	got := Must(client.Get(Context(t), string(locked.Key)))(t)
	Equal(t, "lease and value of the key", fmt.Sprintf("%x %q", got.Kvs[0].Lease, got.Kvs[0].Value), fmt.Sprintf("%x %q", lease, ""))

	again := Must(services.Lock(Context(t), &LockRequest{Name: []byte("name"), Lease: lease}))(t)
	Equal(t, "key of the same owner", string(again.Key), string(locked.Key))
	Equal(t, "revision of the same owner", again.Header.Revision, 2)

	unlocked := Must(services.Unlock(Context(t), &UnlockRequest{Key: locked.Key}))(t)
	Equal(t, "revision of the unlock", unlocked.Header.Revision, 3)
	unlocked = Must(services.Unlock(Context(t), &UnlockRequest{Key: locked.Key}))(t)
	Equal(t, "revision of a second unlock", unlocked.Header.Revision, 3)
	_, err := services.Unlock(Context(t), &UnlockRequest{Key: []byte("no such key")})
	WantError(t, err, codes.OK, "")
}

func TestLockServiceErrors(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	services := NewServices(t, m)
	_, err := services.Lock(Context(t), &LockRequest{Name: []byte("name"), Lease: 12345})
	WantError(t, err, codes.Unknown, "etcdserver: requested lease not found")
	_, err = services.Unlock(Context(t), &UnlockRequest{})
	WantError(t, err, codes.Unknown, "etcdserver: key is not provided")
	Equal(t, "keys", Must(m.Client(t).Get(Context(t), "", clientv3.WithPrefix()))(t).Count, 0)
}

func TestLockServiceGrantsALeaseIfNoneIsGiven(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	locked := Must(NewServices(t, m).Lock(Context(t), &LockRequest{}))(t)
	leases := Must(client.Leases(Context(t)))(t).Leases
	if len(leases) != 1 {
		t.Fatalf("leases: %v", leases)
	}
	Equal(t, "key", string(locked.Key), fmt.Sprintf("/%x", leases[0].ID))
	Equal(t, "granted time", Must(client.TimeToLive(Context(t), leases[0].ID))(t).GrantedTTL, 60)
}

func TestLockServiceServesInOrderOfArrival(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, services := m.Client(t), NewServices(t, m)
	first := Must(services.Lock(Context(t), &LockRequest{Name: []byte("queue"), Lease: grant(t, client, 100)}))(t)
	const waiters = 5
	turn := make(chan int, waiters)
	for i := range waiters {
		lease := grant(t, client, 100)
		go func() {
			got, err := services.Lock(Context(t, 30*time.Second), &LockRequest{Name: []byte("queue"), Lease: lease})
			if err != nil {
				turn <- -1
				return
			}
			turn <- i
			_, _ = services.Unlock(Context(t), &UnlockRequest{Key: got.Key})
		}()
		Eventually(t, 10*time.Second, "the waiter stands in the queue", func() bool {
			return Must(client.Get(Context(t), "queue/", clientv3.WithPrefix()))(t).Count == int64(i+2)
		})
	}
	if len(turn) > 0 {
		t.Fatal("a waiter has the lock that the first still holds")
	}
	Must(services.Unlock(Context(t), &UnlockRequest{Key: first.Key}))(t)
	for i := range waiters {
		Equal(t, "turn", <-turn, i)
	}
}

func TestLockServiceWaiterGoesAway(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, services := m.Client(t), NewServices(t, m)
	holder := Must(services.Lock(Context(t), &LockRequest{Name: []byte("name"), Lease: grant(t, client, 100)}))(t)
	count := func() int64 { return Must(client.Get(Context(t), "name/", clientv3.WithPrefix()))(t).Count }

	t.Run("by deadline", func(t *testing.T) {
		_, err := services.Lock(Context(t, time.Second), &LockRequest{Name: []byte("name"), Lease: grant(t, client, 100)})
		if code, _ := Refusal(err); code != codes.DeadlineExceeded {
			t.Errorf("error %v", err)
		}
		Eventually(t, 10*time.Second, "its key is gone", func() bool { return count() == 1 })
	})
	t.Run("by cancellation", func(t *testing.T) {
		ctx, cancel := context.WithCancel(Context(t))
		lease := grant(t, client, 100)
		go func() {
			for count() < 2 && ctx.Err() == nil {
				time.Sleep(10 * time.Millisecond)
			}
			cancel()
		}()
		_, err := services.Lock(ctx, &LockRequest{Name: []byte("name"), Lease: lease})
		if code, _ := Refusal(err); code != codes.Canceled {
			t.Errorf("error %v", err)
		}
		Eventually(t, 10*time.Second, "its key is gone", func() bool { return count() == 1 })
	})
	t.Run("by the end of its lease", func(t *testing.T) {
		lease := grant(t, client, 100)
		result := make(chan error, 1)
		go func() {
			_, err := services.Lock(Context(t), &LockRequest{Name: []byte("name"), Lease: lease})
			result <- err
		}()
		Eventually(t, 10*time.Second, "it waits", func() bool { return count() == 2 })
		Must(client.Revoke(Context(t), clientv3.LeaseID(lease)))(t)
		Must(services.Unlock(Context(t), &UnlockRequest{Key: holder.Key}))(t)
		WantError(t, <-result, codes.Unknown, "mutex: session is expired")
	})
}
