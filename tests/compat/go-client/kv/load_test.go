package kv

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	. "kv/go-client/harness"
)

func TestPagingAtOneRevisionWhileWritesGoOn(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	ctx := Context(t, time.Minute)
	const keys, perTxn, page = 10_000, 100, 700
	for start := 0; start < keys; start += perTxn {
		var ops []clientv3.Op
		for i := start; i < start+perTxn; i++ {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("p/%05d", i), "old"))
		}
		Must(client.Txn(ctx).Then(ops...).Commit())(t)
	}

	stop, done := make(chan struct{}), make(chan struct{})
	finish := sync.OnceFunc(func() { close(stop); <-done })
	defer finish()
	go func() {
		defer close(done)
		for i := 0; ; i++ {
			select {
			case <-stop:
				return
			default:
			}
			change := clientv3.OpPut(fmt.Sprintf("p/%05d", i*37%keys), "new")
			added := clientv3.OpPut(fmt.Sprintf("p/%05d+", i*37%keys), "new")
			removed := clientv3.OpDelete(fmt.Sprintf("p/%05d", (i*37+5)%keys))
			if _, err := client.Txn(ctx).Then(change, added, removed).Commit(); err != nil {
				t.Error(err)
				return
			}
		}
	}()

	const revision = keys/perTxn + 1
	next, end, seen := "p/", clientv3.GetPrefixRangeEnd("p/"), 0
	for {
		r := Must(client.Get(ctx, next, clientv3.WithRange(end), clientv3.WithLimit(page), clientv3.WithRev(revision)))(t)
		Equal(t, "count of what is left", r.Count, keys-seen)
		for _, kv := range r.Kvs {
			if string(kv.Key) != fmt.Sprintf("p/%05d", seen) || string(kv.Value) != "old" || kv.Version != 1 {
				t.Fatalf("key %d is %s", seen, full(kv))
			}
			seen++
		}
		if r.More != (seen < keys) {
			t.Fatalf("more is %t after %d keys", r.More, seen)
		}
		if !r.More {
			break
		}
		next = string(nth(r.Kvs, len(r.Kvs)-1).GetKey()) + "\x00"
	}
	finish()
	Equal(t, "keys", seen, keys)
	if now := current(t, client); now <= revision {
		t.Errorf("nothing was written meanwhile: revision %d", now)
	}
}

func TestRangeAnswersMoreThanARequestMayHold(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	const size = 1 << 20
	for i := range 8 {
		Must(client.Put(Context(t), fmt.Sprintf("big%d", i), strings.Repeat(strconv.Itoa(i), size)))(t)
	}
	r := Must(client.Get(Context(t), "big", clientv3.WithPrefix()))(t)
	Equal(t, "keys", len(r.Kvs), 8)
	for i, kv := range r.Kvs {
		if string(kv.Value) != strings.Repeat(strconv.Itoa(i), size) {
			t.Errorf("%s has another value of %d bytes", kv.Key, len(kv.Value))
		}
	}
	txn := Must(client.Txn(Context(t)).Then(clientv3.OpDelete("big", clientv3.WithPrefix(), clientv3.WithPrevKV())).Commit())(t)
	Equal(t, "pairs deleted", len(nth(txn.Responses, 0).GetResponseDeleteRange().GetPrevKvs()), 8)
}

func TestConcurrentIncrementsAreNeverLost(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	put(t, client, "counter=0")
	const workers, each = 64, 5
	ctx := Context(t, 2*time.Minute)
	increment := func() error {
		for {
			r, err := client.Get(ctx, "counter")
			if err != nil {
				return err
			}
			n, err := strconv.Atoi(string(nth(r.Kvs, 0).GetValue()))
			if err != nil {
				return err
			}
			same := clientv3.Compare(clientv3.ModRevision("counter"), "=", nth(r.Kvs, 0).GetModRevision())
			swap, err := client.Txn(ctx).If(same).Then(clientv3.OpPut("counter", strconv.Itoa(n+1))).Commit()
			if err != nil || swap.Succeeded {
				return err
			}
		}
	}
	var wait sync.WaitGroup
	for range workers {
		wait.Go(func() {
			for range each {
				if err := increment(); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	wait.Wait()
	Equal(t, "counter", stored(t, client, "counter"), fmt.Sprintf("counter=%d create 2 mod %d version %d lease 0",
		workers*each, workers*each+2, workers*each+1))
}

func TestConcurrentWritesEachGetTheirOwnRevision(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	const workers, each = 32, 20
	ctx := Context(t, time.Minute)
	var mu sync.Mutex
	var revisions []int64
	var wait sync.WaitGroup
	for worker := range workers {
		wait.Go(func() {
			last := int64(0)
			for i := range each {
				r, err := client.Put(ctx, fmt.Sprintf("w%d/%d", worker, i), "")
				if err != nil {
					t.Error(err)
					return
				}
				if r.Header.GetRevision() <= last {
					t.Errorf("worker %d: revision %d after %d", worker, r.Header.GetRevision(), last)
				}
				last = r.Header.GetRevision()
				mu.Lock()
				revisions = append(revisions, last)
				mu.Unlock()
			}
		})
	}
	wait.Wait()
	slices.Sort(revisions)
	for i, revision := range revisions {
		if revision != int64(i+2) {
			t.Fatalf("write %d in order has revision %d", i, revision)
		}
	}
	Equal(t, "writes", len(revisions), workers*each)
	r := Must(client.Get(ctx, "w", clientv3.WithPrefix(), clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortAscend)))(t)
	for i, kv := range r.Kvs {
		if kv.ModRevision != int64(i+2) {
			t.Fatalf("pair %d is %s", i, full(kv))
		}
	}
}
