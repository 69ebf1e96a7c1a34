package concurrency

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	. "kv/go-client/harness"
)

func session(t *testing.T, client *clientv3.Client, options ...concurrency.SessionOption) *concurrency.Session {
	t.Helper()
	return Must(concurrency.NewSession(client, options...))(t)
}

// guarded adds one to a counter in two steps that only a lock can keep together, and checks the fencing key.
func guarded(ctx context.Context, client *clientv3.Client, owner clientv3.Cmp) error {
	got, err := client.Get(ctx, "counter")
	if err != nil {
		return err
	}
	n := 0
	if got.Count == 1 {
		n, _ = strconv.Atoi(string(got.Kvs[0].Value))
	}
	response, err := client.Txn(ctx).If(owner).Then(clientv3.OpPut("counter", strconv.Itoa(n+1))).Commit()
	if err == nil && !response.Succeeded {
		return errors.New("the lock was lost while it was held")
	}
	return err
}

func counter(t *testing.T, client *clientv3.Client) string {
	t.Helper()
	got := Must(client.Get(Context(t), "counter"))(t)
	return string(got.Kvs[0].Value)
}

func TestMutexExcludesFiftyClients(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	client := c.Client(t)
	var all sync.WaitGroup
	var inside atomic.Int32
	ctx := Context(t, 100*time.Second)
	for range 50 {
		all.Go(func() {
			s, err := concurrency.NewSession(client)
			if err != nil {
				t.Error(err)
				return
			}
			defer s.Close()
			mutex := concurrency.NewMutex(s, "lock")
			for range 3 {
				if err := mutex.Lock(ctx); err != nil {
					t.Error(err)
					return
				}
				if inside.Add(1) != 1 {
					t.Error("two are inside")
				}
				if err := guarded(ctx, client, mutex.IsOwner()); err != nil {
					t.Error(err)
				}
				inside.Add(-1)
				if err := mutex.Unlock(ctx); err != nil {
					t.Error(err)
				}
			}
		})
	}
	all.Wait()
	Equal(t, "counter", counter(t, client), "150")
	Equal(t, "keys left", Must(client.Get(Context(t), "lock/", clientv3.WithPrefix()))(t).Count, 0)
}

func TestMutexTryLockAndUnlock(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	one, two := session(t, client), session(t, client)
	held, wanted := concurrency.NewMutex(one, "lock"), concurrency.NewMutex(two, "lock")
	check := func(err, want error) {
		t.Helper()
		if !errors.Is(err, want) {
			t.Errorf("error is %v, want %v", err, want)
		}
	}
	check(held.TryLock(Context(t)), nil)
	Equal(t, "key", held.Key(), fmt.Sprintf("lock/%x", one.Lease()))
	check(wanted.TryLock(Context(t)), concurrency.ErrLocked)
	check(wanted.Unlock(Context(t)), concurrency.ErrLockReleased)
	check(held.Unlock(Context(t)), nil)
	check(held.Unlock(Context(t)), concurrency.ErrLockReleased)
	check(wanted.TryLock(Context(t)), nil)
	check(wanted.Lock(Context(t)), nil) // by the same session, so at once
}

func TestSessionEndReleasesItsLocks(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	for name, end := range map[string]func(s *concurrency.Session){
		"close":  func(s *concurrency.Session) { _ = s.Close() },
		"revoke": func(s *concurrency.Session) { Must(client.Revoke(Context(t), s.Lease()))(t) },
		"orphan": func(s *concurrency.Session) { s.Orphan() },
	} {
		t.Run(name, func(t *testing.T) {
			holder := session(t, m.Client(t), concurrency.WithTTL(2))
			if err := concurrency.NewMutex(holder, name).Lock(Context(t)); err != nil {
				t.Fatal(err)
			}
			waiter := concurrency.NewMutex(session(t, client), name)
			result := make(chan error, 1)
			go func() { result <- waiter.Lock(Context(t, 30*time.Second)) }()
			Eventually(t, 10*time.Second, "the waiter waits", func() bool {
				return Must(client.Get(Context(t), name+"/", clientv3.WithPrefix()))(t).Count == 2
			})
			end(holder)
			if err := <-result; err != nil {
				t.Error(err)
			}
			select {
			case <-holder.Done():
			case <-time.After(15 * time.Second):
				t.Error("the session does not know that it has ended")
			}
		})
	}
}

func TestMutexWaiterWhoseLeaseEnds(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	holder := concurrency.NewMutex(session(t, client), "lock")
	if err := holder.Lock(Context(t)); err != nil {
		t.Fatal(err)
	}
	loser := session(t, client)
	result := make(chan error, 1)
	go func() { result <- concurrency.NewMutex(loser, "lock").Lock(Context(t, 30*time.Second)) }()
	Eventually(t, 10*time.Second, "the loser waits", func() bool {
		return Must(client.Get(Context(t), "lock/", clientv3.WithPrefix()))(t).Count == 2
	})
	Must(client.Revoke(Context(t), loser.Lease()))(t)
	if err := holder.Unlock(Context(t)); err != nil {
		t.Fatal(err)
	}
	if err := <-result; !errors.Is(err, concurrency.ErrSessionExpired) {
		t.Errorf("error is %v", err)
	}
}

func TestSessionOnAGivenLease(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	lease := clientv3.LeaseID(grant(t, client, 100))
	s := session(t, client, concurrency.WithLease(lease))
	Equal(t, "lease", s.Lease(), lease)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	Equal(t, "time left after close", Must(client.TimeToLive(Context(t), lease))(t).TTL, -1)
	select {
	case <-session(t, client, concurrency.WithLease(12345)).Done():
	case <-time.After(20 * time.Second):
		t.Error("a session on an unknown lease does not end")
	}
}
