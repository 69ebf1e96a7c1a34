// The loads of ../production.py, with etcd's Go client over mutual TLS, and the relay between the members.
//
//	load CERTIFICATES ENDPOINTS LOAD NUMBER…    prints its figures as JSON
//	load relay MICROSECONDS FROM:TO…            forwards ports
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// Seconds, counts, or operations per second.
type figures map[string]float64

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	// The members need the processors.
	debug.SetGCPercent(400)
	if os.Args[1] == "relay" {
		relay(time.Duration(must(strconv.Atoi(os.Args[2])))*time.Microsecond, os.Args[3:])
	}

	files := transport.TLSInfo{TrustedCAFile: os.Args[1] + "/ca.crt", CertFile: os.Args[1] + "/own.crt", KeyFile: os.Args[1] + "/own.key"}
	connect := func() (clients []*clientv3.Client) {
		for endpoint := range strings.SplitSeq(os.Args[2], ",") {
			client := must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, TLS: must(files.ClientConfig()), Logger: zap.NewNop()}))
			must(client.Get(ctx, "connected"))
			clients = append(clients, client)
		}
		return clients
	}
	clients := connect()

	number := func(at int) int { return must(strconv.Atoi(os.Args[4+at])) }
	duration := func(at int) time.Duration { return time.Duration(number(at)) * time.Millisecond }
	loads := map[string]func() figures{
		"puts":    func() figures { return puts(clients[0], number(0), number(1), number(2)) },
		"paced":   func() figures { return paced(clients[0], number(0), duration(1)) },
		"watches": func() figures { return watches(clients[0], number(0)) },
		"lists":   func() figures { return lists(clients[0], duration(0)) },
		"quiet":   func() figures { return quiet(clients[0], clients[1], number(0), number(1)) },
		"history": func() figures { return history(clients[0], number(0), number(1)) },
		"resume":  func() figures { return resume(connect) },
		"scatter": func() figures { return scatter(clients[0], number(0)) },
		"replay":  func() figures { return replay(clients[0], number(0)) },
		"updates": func() figures { return updates(connect, number(0), duration(1)) },
	}
	json.NewEncoder(os.Stdout).Encode(loads[os.Args[3]]())
}

var noise = func() string {
	bytes := make([]byte, 8<<20)
	rand.NewChaCha8([32]byte{}).Read(bytes)
	return string(bytes)
}()

// value returns incompressible bytes that differ from call to call.
func value(size int) string {
	return noise[rand.N(len(noise)-size):][:size]
}

type samples struct {
	sync.Mutex
	times  []time.Duration
	failed float64
}

func (s *samples) add(start time.Time, err error) {
	s.Lock()
	defer s.Unlock()
	s.times = append(s.times, time.Since(start))
	if err != nil {
		s.failed++
	}
}

func (s *samples) figures() figures {
	s.Lock()
	defer s.Unlock()
	slices.Sort(s.times)
	at := func(percent int) float64 { return s.times[(len(s.times)-1)*percent/100].Seconds() }
	return figures{"p50": at(50), "p99": at(99), "max": at(100), "failed": s.failed}
}

// inParallel divides the numbers below total among workers.
func inParallel(workers, total int, work func(int)) {
	var group sync.WaitGroup
	for worker := range workers {
		group.Go(func() {
			for number := worker; number < total; number += workers {
				work(number)
			}
		})
	}
	group.Wait()
}

// atRate starts requests on schedule, however many are pending. A latency starts when its request is due.
func atRate(rate int, duration time.Duration, latencies *samples, request func(int) error) {
	var group sync.WaitGroup
	start := time.Now()
	for number := range int(float64(rate) * duration.Seconds()) {
		due := start.Add(time.Duration(number) * time.Second / time.Duration(rate))
		time.Sleep(time.Until(due))
		group.Go(func() { latencies.add(due, request(number)) })
	}
	group.Wait()
}

func put(client *clientv3.Client, number, size int) error {
	_, err := client.Put(ctx, fmt.Sprintf("put/%d", number), value(size))
	return err
}
