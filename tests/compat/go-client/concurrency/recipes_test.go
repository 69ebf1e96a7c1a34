package concurrency

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"

	. "kv/go-client/harness"
)

func TestBarrierHoldsUntilReleased(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	barrier := recipe.NewBarrier(client, "barrier")
	if err := barrier.Wait(); err != nil {
		t.Fatal(err) // nobody holds it
	}
	if err := barrier.Hold(); err != nil {
		t.Fatal(err)
	}
	if err := recipe.NewBarrier(client, "barrier").Hold(); err == nil {
		t.Error("held twice")
	}
	passed := make(chan error, 10)
	for range 10 {
		go func() { passed <- recipe.NewBarrier(client, "barrier").Wait() }()
	}
	time.Sleep(200 * time.Millisecond) // nothing may happen in this time
	Equal(t, "passed while held", len(passed), 0)
	if err := barrier.Release(); err != nil {
		t.Fatal(err)
	}
	for range 10 {
		if err := <-passed; err != nil {
			t.Error(err)
		}
	}
}

func TestDoubleBarrierLetsAllInAndAllOut(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	const count = 6
	var entered, left atomic.Int32
	var all sync.WaitGroup
	for i := range count {
		s := session(t, client)
		all.Go(func() {
			barrier := recipe.NewDoubleBarrier(s, "double", count)
			time.Sleep(time.Duration(i) * 10 * time.Millisecond) // they come one by one
			entered.Add(1)
			if err := barrier.Enter(); err != nil {
				t.Error(err)
			}
			if n := entered.Load(); n != count {
				t.Errorf("inside with %d of %d", n, count)
			}
			left.Add(1)
			if err := barrier.Leave(); err != nil {
				t.Error(err)
			}
			if n := left.Load(); n != count {
				t.Errorf("outside with %d of %d", n, count)
			}
		})
	}
	all.Wait()
	Equal(t, "keys left", Must(client.Get(Context(t), "double/", clientv3.WithPrefix()))(t).Count, 0)
}

func TestQueueHandsEveryItemToOneReader(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	const items = 60
	taken := make(chan string, items)
	var all sync.WaitGroup
	for range 6 {
		all.Go(func() {
			for range items / 6 {
				item, err := recipe.NewQueue(client, "queue").Dequeue() // some wait for items that are not there yet
				if err != nil {
					t.Error(err)
				}
				taken <- item
			}
		})
	}
	for i := range items {
		if err := recipe.NewQueue(client, "queue").Enqueue(fmt.Sprintf("item %02d", i)); err != nil {
			t.Fatal(err)
		}
	}
	all.Wait()
	close(taken)
	var got []string
	for item := range taken {
		got = append(got, item)
	}
	slices.Sort(got)
	Equal(t, "different items", len(slices.Compact(got)), items)
	Equal(t, "first and last", got[0]+got[items-1], "item 00item 59")
}

func TestPriorityQueueServesTheLowestNumberFirst(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	queue := recipe.NewPriorityQueue(client, "queue")
	for i, priority := range []uint16{5, 1, 300, 1, 0} {
		if err := queue.Enqueue(fmt.Sprintf("%d/%d", priority, i), priority); err != nil {
			t.Fatal(err)
		}
	}
	for _, want := range []string{"0/4", "1/1", "1/3", "5/0", "300/2"} {
		Equal(t, "next", Must(queue.Dequeue())(t), want)
	}
}
