package concurrency

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/ordering"

	. "kv/go-client/harness"
)

func TestNamespaceHidesItsPrefix(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	kv, watcher := namespace.NewKV(client, "ns/"), namespace.NewWatcher(client, "ns/")
	events := watcher.Watch(Context(t, 30*time.Second), "", clientv3.WithPrefix(), clientv3.WithPrevKV())
	Must(client.Put(Context(t), "outside", "x"))(t)
	Must(client.Put(Context(t), "ns0", "just behind"))(t)
	Must(kv.Put(Context(t), "a", "1"))(t)
	Must(kv.Put(Context(t), "b", "2"))(t)
	Equal(t, "real key", Must(client.Get(Context(t), "ns/a"))(t).Count, 1)

	all := Must(kv.Get(Context(t), "\x00", clientv3.WithFromKey()))(t)
	Equal(t, "keys inside", fmt.Sprintf("%d %s %s", all.Count, all.Kvs[0].Key, all.Kvs[1].Key), "2 a b")
	response := Must(kv.Txn(Context(t)).If(clientv3.Compare(clientv3.Value("a"), "=", "1")).
		Then(clientv3.OpPut("a", "3"), clientv3.OpGet("", clientv3.WithPrefix()), clientv3.OpDelete("b", clientv3.WithPrevKV())).Commit())(t)
	Equal(t, "succeeded", response.Succeeded, true)
	Equal(t, "key in a txn", string(response.Responses[1].GetResponseRange().Kvs[0].Key), "a")
	Equal(t, "deleted in a txn", string(response.Responses[2].GetResponseDeleteRange().PrevKvs[0].Key), "b")
	Equal(t, "deleted", Must(kv.Delete(Context(t), "", clientv3.WithPrefix()))(t).Deleted, 1)
	Equal(t, "left outside", Must(client.Get(Context(t), "", clientv3.WithPrefix()))(t).Count, 2)

	var got []string
	for len(got) < 5 {
		r, ok := <-events
		if !ok || r.Err() != nil {
			t.Fatalf("watch ended: %v", r.Err())
		}
		for _, event := range r.Events {
			got = append(got, fmt.Sprintf("%v %s", event.Type, event.Kv.Key))
		}
	}
	Equal(t, "events", strings.Join(got, ", "), "PUT a, PUT b, PUT a, DELETE b, DELETE a")
}

func TestMirrorCopiesTheBaseAndFollows(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	const keys = 2500 // more than one page
	for i := 0; i < keys; i += 100 {
		var ops []clientv3.Op
		for j := range 100 {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("m/%04d", i+j), "base"))
		}
		Must(client.Txn(Context(t)).Then(ops...).Commit())(t)
	}
	Must(client.Put(Context(t), "elsewhere", "x"))(t)
	ctx, cancel := context.WithCancel(Context(t, 60*time.Second))
	defer cancel()
	syncer := mirror.NewSyncer(client, "m/", 0)
	base, failures := syncer.SyncBase(ctx)
	found := map[string]string{}
	for page := range base {
		for _, kv := range page.Kvs {
			found[string(kv.Key)] = string(kv.Value)
		}
		if len(found) == 1000 {
			Must(client.Put(Context(t), "m/late", "x"))(t) // after the base began, so an update
		}
	}
	if err := <-failures; err != nil {
		t.Fatal(err)
	}
	if _, has := found["m/late"]; has || len(found) != keys {
		t.Errorf("%d keys in the base, the late one: %v", len(found), has)
	}
	updates := syncer.SyncUpdates(ctx)
	Must(client.Put(Context(t), "elsewhere", "y"))(t)
	Must(client.Delete(Context(t), "m/0000"))(t)
	var got []string
	for len(got) < 2 {
		for _, event := range (<-updates).Events {
			got = append(got, fmt.Sprintf("%v %s", event.Type, event.Kv.Key))
		}
	}
	Equal(t, "updates", strings.Join(got, ", "), "PUT m/late, DELETE m/0000")
}

func TestOrderingNoticesAnOlderMember(t *testing.T) {
	t.Parallel()
	ahead, behind := Start(t).Members[0], Start(t).Members[0]
	Must(ahead.Client(t).Put(Context(t), "key", "value"))(t)
	client := NewClient(t, []string{ahead.ClientURL})
	violation := errors.New("older than what was seen")
	kv := ordering.NewKV(client.KV, func(clientv3.Op, clientv3.OpResponse, int64) error { return violation })
	Equal(t, "value", string(Must(kv.Get(Context(t), "key"))(t).Kvs[0].Value), "value")
	client.SetEndpoints(behind.ClientURL)
	Eventually(t, 20*time.Second, "the older member answers", func() bool {
		_, err := kv.Get(Context(t), "key", clientv3.WithSerializable())
		return errors.Is(err, violation)
	})
}

func TestLeasingCacheIsGivenBackForAWriter(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	plain := m.Client(t)
	one, closeOne, err := leasing.NewKV(m.Client(t), "cache/")
	if err != nil {
		t.Fatal(err)
	}
	defer closeOne()
	two, closeTwo, err := leasing.NewKV(m.Client(t), "cache/")
	if err != nil {
		t.Fatal(err)
	}
	defer closeTwo()
	Must(plain.Put(Context(t), "key", "1"))(t)
	Equal(t, "read", string(Must(one.Get(Context(t), "key"))(t).Kvs[0].Value), "1")
	Equal(t, "ownership keys", Must(plain.Get(Context(t), "cache/", clientv3.WithPrefix()))(t).Count, 1)
	for i := range 20 {
		writer, reader := one, two
		if i%2 == 0 {
			writer, reader = two, one
		}
		value := fmt.Sprint("value ", i)
		Must(writer.Put(Context(t), "key", value))(t)
		Equal(t, "read by the other", string(Must(reader.Get(Context(t), "key"))(t).Kvs[0].Value), value)
		Equal(t, "read by the writer", string(Must(writer.Get(Context(t), "key"))(t).Kvs[0].Value), value)
	}
	Must(one.Delete(Context(t), "key"))(t)
	Equal(t, "keys seen by the other", len(Must(two.Get(Context(t), "key"))(t).Kvs), 0)
}

func TestEndpointsAreListedAndWatched(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	manager := Must(endpoints.NewManager(client, "service"))(t)
	add := func(key, address string, options ...clientv3.OpOption) {
		t.Helper()
		if err := manager.AddEndpoint(Context(t), key, endpoints.Endpoint{Addr: address, Metadata: "meta"}, options...); err != nil {
			t.Fatal(err)
		}
	}
	if err := manager.AddEndpoint(Context(t), "elsewhere/a", endpoints.Endpoint{}); err == nil {
		t.Error("a key outside the service was accepted")
	}
	lease := clientv3.LeaseID(grant(t, client, 100))
	add("service/a", "127.0.0.1:1")
	add("service/b", "127.0.0.1:2", clientv3.WithLease(lease))
	Equal(t, "value of a key", string(Must(client.Get(Context(t), "service/a"))(t).Kvs[0].Value), `{"Op":0,"Addr":"127.0.0.1:1","Metadata":"meta"}`)

	updates := Must(manager.NewWatchChannel(Context(t, 30*time.Second)))(t)
	Equal(t, "known at first", len(<-updates), 2)
	Must(client.Revoke(Context(t), lease))(t)
	gone := <-updates
	Equal(t, "update", fmt.Sprintf("%d %v %s", len(gone), gone[0].Op == endpoints.Delete, gone[0].Key), "1 true service/b")
	list := Must(manager.List(Context(t)))(t)
	Equal(t, "list", list, endpoints.Key2EndpointMap{"service/a": {Addr: "127.0.0.1:1", Metadata: "meta"}})
	if err := manager.DeleteEndpoint(Context(t), "service/a"); err != nil {
		t.Fatal(err)
	}
	Equal(t, "after the deletion", len(Must(manager.List(Context(t)))(t)), 0)
}
