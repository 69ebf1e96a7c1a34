// Command kubernetes runs real API servers of Kubernetes on three members, with TLS everywhere, while objects are written, listed in
// pages and watched, and old revisions compacted. One member is killed, another one replaced. It fails if an acknowledged
// object is lost, if a list is not the state of one moment, or if a watch misses a change, sees one twice or cannot go on.
package main

import (
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	etcd := flag.String("etcd", "", "the server, called by the name etcd")
	apiserver := flag.String("apiserver", "", "kube-apiserver")
	objects := flag.Int("objects", 3000, "how many objects there are")
	calm := flag.Duration("calm", 10*time.Second, "time before, between and after the troubles")
	flag.Parse()
	log.SetFlags(log.Ltime)

	dir := value(os.MkdirTemp("", "kubernetes-"))
	log.Printf("logs and data are in %s", dir)
	below := startMembers(dir, *etcd)
	log.Printf("three members run")
	load := newLoad(startServers(dir, *apiserver, below, *calm), *objects)
	log.Printf("two API servers run")

	// An API server silently falls back to Range. Check now, because a restart resets the counters.
	await("a successful call of RangeStream", func() error {
		if below.streamedRanges() == 0 {
			return errors.New("the members have counted none")
		}
		return nil
	})
	log.Printf("they have called RangeStream %.0f times", below.streamedRanges())

	began := time.Now()
	load.run(func() {
		load.filled.Wait()
		log.Printf("%d objects written in %v", *objects, time.Since(began).Round(time.Millisecond))
		time.Sleep(*calm)
		log.Printf("%s led, was killed, and is back", below.crash(*calm/2))
		time.Sleep(*calm)
		log.Printf("%s was replaced by a member without data", below.replace())
		time.Sleep(*calm)
	})
	below.sameData()
	if _, err := below.client.Get(within(10*time.Second), "/", clientv3.WithRev(2)); !errors.Is(err, rpctypes.ErrCompacted) {
		log.Fatalf("nothing was compacted: %v", err)
	}

	delays := load.delays()
	fmt.Printf("%d changes, %d events, %d lists in pages of %d (%d expired), %d calls tried again\n",
		load.writes.Load(), len(delays), load.lists.Load(), pageSize, load.expired.Load(), load.retries.Load())
	fmt.Printf("longest change %v; events came up to %v after the answer, 99 %% of them within %v\n",
		time.Duration(load.longest.Load()).Round(time.Millisecond), delays[len(delays)-1].Round(time.Millisecond),
		delays[len(delays)*99/100].Round(time.Millisecond))
	fmt.Println("no object lost, no watch behind")
	must(os.RemoveAll(dir))
}

func must(err error) {
	if err != nil {
		log.Output(2, err.Error())
		os.Exit(1)
	}
}

func value[T any](v T, err error) T {
	if err != nil {
		log.Output(2, err.Error())
		os.Exit(1)
	}
	return v
}

// await tries until there is no error, for two minutes.
func await(what string, try func() error) {
	for until := time.Now().Add(2 * time.Minute); ; time.Sleep(50 * time.Millisecond) {
		err := try()
		if err == nil {
			return
		}
		if time.Now().After(until) {
			log.Fatalf("%s is not there after two minutes: %v", what, err)
		}
	}
}
