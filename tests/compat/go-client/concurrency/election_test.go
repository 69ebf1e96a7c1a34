package concurrency

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	. "kv/go-client/harness"
)

func TestElectionLetsTwentyLeadOneAfterTheOther(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	client := c.Client(t)
	ctx := Context(t, 100*time.Second)
	var all sync.WaitGroup
	for i := range 20 {
		all.Go(func() {
			s, err := concurrency.NewSession(client)
			if err != nil {
				t.Error(err)
				return
			}
			defer s.Close()
			election := concurrency.NewElection(s, "election")
			for range 2 {
				if err := election.Campaign(ctx, fmt.Sprint(i)); err != nil {
					t.Error(err)
					return
				}
				owner := clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())
				if err := guarded(ctx, client, owner); err != nil {
					t.Error(err)
				}
				if err := election.Resign(ctx); err != nil {
					t.Error(err)
				}
			}
		})
	}
	all.Wait()
	Equal(t, "counter", counter(t, client), "40")
}

func TestElectionObserverSeesEveryLeader(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	one, two := concurrency.NewElection(session(t, client), "e"), concurrency.NewElection(session(t, client), "e")
	if _, err := one.Leader(Context(t)); !errors.Is(err, concurrency.ErrElectionNoLeader) {
		t.Errorf("leader of nobody: %v", err)
	}
	seen := concurrency.NewElection(session(t, client), "e").Observe(Context(t, 60*time.Second))
	expect := func(value string) {
		t.Helper()
		select {
		case got := <-seen:
			Equal(t, "observed", string(got.Kvs[0].Value), value)
		case <-time.After(20 * time.Second):
			t.Fatalf("never saw %q", value)
		}
	}
	do := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	do(one.Campaign(Context(t), "one"))
	expect("one")
	do(one.Proclaim(Context(t), "one more"))
	expect("one more")
	result := make(chan error, 1)
	go func() { result <- two.Campaign(Context(t, 30*time.Second), "two") }()
	Eventually(t, 10*time.Second, "two waits", func() bool {
		return Must(client.Get(Context(t), "e/", clientv3.WithPrefix()))(t).Count == 2
	})
	do(one.Resign(Context(t)))
	do(<-result)
	expect("two")
	Equal(t, "leader", string(Must(two.Leader(Context(t)))(t).Kvs[0].Value), "two")
	if err := one.Proclaim(Context(t), "from the past"); !errors.Is(err, concurrency.ErrElectionNotLeader) {
		t.Errorf("proclaim after the resignation: %v", err)
	}
}

func TestElectionAfterTheLeadersLeaseExpires(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	dying := session(t, client, concurrency.WithTTL(2))
	first := concurrency.NewElection(dying, "e")
	if err := first.Campaign(Context(t), "first"); err != nil {
		t.Fatal(err)
	}
	dying.Orphan()
	second := concurrency.NewElection(session(t, client), "e")
	if err := second.Campaign(Context(t, 30*time.Second), "second"); err != nil {
		t.Fatal(err)
	}
	if second.Rev() <= first.Rev() {
		t.Errorf("fencing revision %d after %d", second.Rev(), first.Rev())
	}
	if err := first.Proclaim(Context(t), "x"); !errors.Is(err, concurrency.ErrElectionNotLeader) {
		t.Errorf("proclaim of the dead: %v", err)
	}
}

func TestElectionResumedByItsKey(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	s := session(t, client)
	first := concurrency.NewElection(s, "e")
	if err := first.Campaign(Context(t), "first"); err != nil {
		t.Fatal(err)
	}
	resumed := concurrency.ResumeElection(s, "e", first.Key(), first.Rev())
	if err := resumed.Proclaim(Context(t), "resumed"); err != nil {
		t.Fatal(err)
	}
	Equal(t, "leader", string(Must(first.Leader(Context(t)))(t).Kvs[0].Value), "resumed")
	if err := resumed.Resign(Context(t)); err != nil {
		t.Fatal(err)
	}
	if _, err := first.Leader(Context(t)); !errors.Is(err, concurrency.ErrElectionNoLeader) {
		t.Errorf("leader after the resignation: %v", err)
	}
}
