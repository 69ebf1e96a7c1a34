// Writes and watches with etcd's Go client 3.5.0, which sends "#initially=[…]" as the authority: main [CA] ENDPOINT…
package main

import (
	"context"
	"log"
	"os"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	config := clientv3.Config{Endpoints: os.Args[2:]}
	if ca := os.Args[1]; ca != "" {
		config.TLS = must(transport.TLSInfo{TrustedCAFile: ca}.ClientConfig())
	}
	client := must(clientv3.New(config))
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for range 20 {
		revision := must(client.Put(ctx, "key", "value")).Header.Revision
		if response := <-client.Watch(ctx, "key", clientv3.WithRev(revision)); len(response.Events) != 1 {
			log.Fatal(response)
		}
	}
}
