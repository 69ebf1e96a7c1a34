package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func main() {
	ctx := context.Background()
	ca := x509.NewCertPool()
	ca.AppendCertsFromPEM(must(os.ReadFile("ca.crt")))
	own := must(tls.LoadX509KeyPair("app.crt", "app.key"))
	etcd := must(clientv3.New(clientv3.Config{
		Endpoints: []string{"https://127.0.0.1:2379"},
		Username:  "app",
		Password:  "secret",
		TLS:       &tls.Config{RootCAs: ca, Certificates: []tls.Certificate{own}},
	}))
	defer etcd.Close()

	must(etcd.Put(ctx, "app/color", "red"))
	got := must(etcd.Get(ctx, "app/color"))
	fmt.Printf("get: %s\n", got.Kvs[0].Value)

	// Watch from this revision, so that no change is missed.
	changes := etcd.Watch(ctx, "app/color", clientv3.WithRev(got.Header.Revision+1))

	// Write only if the value is unchanged.
	swapped := must(etcd.Txn(ctx).
		If(clientv3.Compare(clientv3.Value("app/color"), "=", "red")).
		Then(clientv3.OpPut("app/color", "blue")).
		Commit())
	fmt.Println("txn:", swapped.Succeeded)
	fmt.Printf("watch: %s\n", (<-changes).Events[0].Kv.Value)

	// The key is deleted when its lease expires or is revoked.
	lease := must(etcd.Grant(ctx, 30))
	must(etcd.Put(ctx, "app/session", "here", clientv3.WithLease(lease.ID)))
	must(etcd.Revoke(ctx, lease.ID))
	fmt.Println("lease: keys left:", must(etcd.Get(ctx, "app/session")).Count)

	// A session is a lease that is kept alive in the background.
	session := must(concurrency.NewSession(etcd))
	mutex := concurrency.NewMutex(session, "app/lock")
	check(mutex.Lock(ctx))
	fmt.Println("lock: held")
	check(mutex.Unlock(ctx))

	election := concurrency.NewElection(session, "app/leader")
	check(election.Campaign(ctx, "node-1"))
	fmt.Printf("election: %s leads\n", must(election.Leader(ctx)).Kvs[0].Value)
	check(election.Resign(ctx))
	check(session.Close())

	_, err := etcd.Get(ctx, "secrets")
	fmt.Println("elsewhere:", err)
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
