package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func puts(client *clientv3.Client, workers, total, size int) figures {
	latencies, start := &samples{}, time.Now()
	inParallel(workers, total, func(number int) { latencies.add(time.Now(), put(client, number, size)) })
	result := latencies.figures()
	result["rate"] = (float64(total) - result["failed"]) / time.Since(start).Seconds()
	return result
}

func paced(client *clientv3.Client, rate int, duration time.Duration) figures {
	latencies := &samples{}
	atRate(rate, duration, latencies, func(number int) error { return put(client, number, 256) })
	return latencies.figures()
}

// watches creates watches one after the other.
func watches(client *clientv3.Client, count int) figures {
	latencies := &samples{}
	for range count {
		start := time.Now()
		created := <-client.Watch(ctx, "watched", clientv3.WithCreatedNotify())
		latencies.add(start, created.Err())
	}
	return latencies.figures()
}

// lists measures puts beside 40 lists of 5 MB on the same connection.
func lists(client *clientv3.Client, duration time.Duration) figures {
	inParallel(10, 500, func(number int) { must(client.Put(ctx, fmt.Sprintf("list/%d", number), value(10_000))) })
	var listed atomic.Int64
	go inParallel(40, 1<<30, func(int) {
		must(client.Get(ctx, "list/", clientv3.WithPrefix()))
		listed.Add(1)
	})
	start := time.Now()
	result := paced(client, 20, duration)
	result["rate"] = float64(listed.Load()) / time.Since(start).Seconds()
	return result
}

// quiet counts how often the watch of an unchanged key is cancelled when its paused follower catches up across a compaction.
func quiet(leader, follower *clientv3.Client, pid, rounds int) figures {
	result := figures{"failed": 0}
	for range rounds {
		watching, cancel := context.WithCancel(ctx)
		events := follower.Watch(watching, "quiet", clientv3.WithCreatedNotify())
		<-events
		syscall.Kill(pid, syscall.SIGSTOP)
		puts(leader, 10, 120, 100_000)
		must(leader.Compact(ctx, must(leader.Get(ctx, "quiet")).Header.Revision))
		syscall.Kill(pid, syscall.SIGCONT)
		must(leader.Put(ctx, "quiet", ""))
		if response := <-events; response.Canceled {
			result["failed"]++
		}
		cancel()
	}
	return result
}

// The objects of the model of Kubernetes. The number of pods is that of those which change.
const leaseBytes, podBytes, pods = 500, 16 << 10, 2000

// updates runs the model of Kubernetes at a rate per second. Each call of connect opens a new connection to each member.
func updates(connect func() []*clientv3.Client, rate int, duration time.Duration) figures {
	// As in an API server, each resource has its own connections. A list must not delay the updates in the client.
	resources := map[string][]*clientv3.Client{"leases": connect(), "pods": connect()}
	listers := connect()

	podRate := rate / 11
	leaseRate := rate - podRate
	// Each lease is renewed every 10 s.
	renew := objects(resources["leases"], "leases", leaseRate*10, leaseBytes)
	update := objects(resources["pods"], "pods", pods, podBytes)
	first := currentRevision(listers[0])

	lags := &samples{}
	var watchers sync.WaitGroup
	for kind, clients := range resources {
		for _, client := range clients {
			events := client.Watch(ctx, "/registry/"+kind+"/", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(first+1))
			watchers.Go(func() { follow(events, lags) })
		}
	}

	latencies := &samples{}
	var compacted int64
	var writers sync.WaitGroup
	writers.Go(func() { atRate(leaseRate, duration, latencies, renew) })
	writers.Go(func() { atRate(podRate, duration, latencies, update) })
	writers.Go(func() {
		halfway := time.After(duration / 2)
		listPods(listers[0])
		<-halfway

		// The pause lets the watchers pass the revision. The compaction would cancel them otherwise.
		compacted = currentRevision(listers[0])
		time.Sleep(time.Second)
		must(listers[0].Compact(ctx, compacted))
		listPods(listers[1])
	})
	writers.Wait()

	for kind, clients := range resources {
		must(clients[0].Put(ctx, "/registry/"+kind+"/end", stamped(8)))
	}
	watchers.Wait()

	result := latencies.figures()
	result["lag"] = lags.figures()["max"]
	result["failed"] += lags.failed
	// Each update replaces one version, which the compaction deletes.
	result["compacted"] = float64(compacted - first)
	return result
}

func currentRevision(client *clientv3.Client) int64 {
	return must(client.Get(ctx, "revision")).Header.Revision
}

// stamped returns a value that begins with the current time.
func stamped(size int) string {
	return string(binary.BigEndian.AppendUint64(nil, uint64(time.Now().UnixNano()))) + value(size-8)
}

// objects creates keys, and returns a function that updates one unless it has changed.
func objects(clients []*clientv3.Client, kind string, count, size int) func(int) error {
	key := func(number int) string { return fmt.Sprintf("/registry/%s/default/object-%08d", kind, number) }
	const batch = 50
	revisions := make([]atomic.Int64, count+batch)
	inParallel(8, (count+batch-1)/batch, func(first int) {
		var operations []clientv3.Op
		for at := range batch {
			operations = append(operations, clientv3.OpPut(key(first*batch+at), value(size)))
		}
		revision := must(clients[0].Txn(ctx).Then(operations...).Commit()).Header.Revision
		for at := range batch {
			revisions[first*batch+at].Store(revision)
		}
	})
	return func(number int) error {
		name, revision := key(number%count), &revisions[number%count]
		unchanged := clientv3.Compare(clientv3.ModRevision(name), "=", revision.Load())
		txn := clients[number%len(clients)].Txn(ctx).If(unchanged).Then(clientv3.OpPut(name, stamped(size))).Else(clientv3.OpGet(name))
		response, err := txn.Commit()
		if err != nil || !response.Succeeded {
			return errors.New("the update has failed")
		}
		revision.Store(response.Header.Revision)
		return nil
	}
}

func follow(events clientv3.WatchChan, lags *samples) {
	for response := range events {
		for _, event := range response.Events {
			lags.add(time.Unix(0, int64(binary.BigEndian.Uint64(event.Kv.Value))), nil)
			if strings.HasSuffix(string(event.Kv.Key), "/end") {
				return
			}
		}
	}
	lags.add(time.Now(), errors.New("the watch was cancelled"))
}

// listPods reads all pods in pages.
func listPods(client *clientv3.Client) {
	from := "/registry/pods/"
	revision := currentRevision(client)
	for {
		page := must(client.Get(ctx, from, clientv3.WithRange("/registry/pods0"), clientv3.WithLimit(500), clientv3.WithRev(revision)))
		if !page.More {
			return
		}
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}
