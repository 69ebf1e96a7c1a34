// The loads in which watches start in the past.

package main

import (
	"fmt"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The number of quiet prefixes. Each has its own client.
const services = 30

func service(number int) string { return fmt.Sprintf("service/%d/", number) }

// history writes the quiet prefixes at equal distances in a busy history.
func history(client *clientv3.Client, keys, revisions int) figures {
	for number := range services {
		inParallel(200, keys, func(key int) { must(client.Put(ctx, fmt.Sprint(service(number), key), value(200))) })
		inParallel(200, revisions/services-keys, func(key int) { must(0, put(client, key, 200)) })
	}
	return figures{}
}

// resume watches each quiet prefix from its last event on, changes it, and waits for that event.
func resume(connect func() []*clientv3.Client) figures {
	var clients [services]*clientv3.Client
	var last [services]int64
	for number := range services {
		clients[number] = connect()[0]
		last[number] = must(clients[number].Get(ctx, service(number), clientv3.WithLastRev()...)).Kvs[0].ModRevision
	}

	start := time.Now()
	inParallel(services, services, func(number int) {
		responses := clients[number].Watch(ctx, service(number), clientv3.WithPrefix(), clientv3.WithRev(last[number]+1))
		written := must(clients[number].Put(ctx, service(number)+"0", value(200))).Header.Revision
		if events := (<-responses).Events; len(events) != 1 || events[0].Kv.ModRevision != written {
			log.Fatalf("wrong events for %s: %v", service(number), events)
		}
	})
	return figures{"time": time.Since(start).Seconds()}
}

// The keys of a replay are written this many times. Each prefix and each transaction has this many keys.
const passes, batch = 2, 100

// scatter writes keys in an order that spreads each prefix over the whole history.
func scatter(client *clientv3.Client, keys int) figures {
	const stride = 7919
	for first := 0; first < passes*keys; first += batch {
		var puts []clientv3.Op
		for number := first; number < first+batch; number++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("key/%08d", number*stride%keys), value(200)))
		}
		must(client.Txn(ctx).Then(puts...).Commit())
	}
	return figures{}
}

// replay watches the prefixes of scatter from the first revision, on one stream.
func replay(client *clientv3.Client, prefixes int) figures {
	start := time.Now()
	inParallel(prefixes, prefixes, func(number int) {
		responses := client.Watch(ctx, fmt.Sprintf("key/%06d", number), clientv3.WithPrefix(), clientv3.WithRev(1))
		for missing := passes * batch; missing > 0; {
			response := <-responses
			must(0, response.Err())
			missing -= len(response.Events)
		}
	})
	return figures{"time": time.Since(start).Seconds()}
}
