package cluster

import (
	"slices"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	. "kv/go-client/harness"
)

func TestClientLearnsAllEndpoints(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	want := slices.Sorted(slices.Values(c.Endpoints()))

	once := c.Members[0].Client(t)
	if err := once.Sync(Context(t)); err != nil {
		t.Fatal(err)
	}
	Equal(t, "endpoints after Sync", slices.Sorted(slices.Values(once.Endpoints())), want)

	always := c.Members[1].Client(t, func(config *clientv3.Config) { config.AutoSyncInterval = 50 * time.Millisecond })
	Eventually(t, 15*time.Second, "auto-sync has found three endpoints", func() bool {
		return slices.Equal(slices.Sorted(slices.Values(always.Endpoints())), want)
	})
	c.Members[1].Kill()
	Eventually(t, 15*time.Second, "the client uses the others", func() bool {
		_, err := always.Put(Context(t, 2*time.Second), "key", "value")
		return err == nil
	})
}

func TestVersionsOfServerClusterAndStorage(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	for _, m := range c.Members {
		Eventually(t, 20*time.Second, "cluster version is agreed", func() bool {
			code, body := m.Get(t, "/version")
			return code == 200 && body == `{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}`
		})
		s := Must(m.Client(t).Status(Context(t), m.ClientURL))(t)
		Equal(t, "version", s.Version, "3.7.5")
		Equal(t, "storage version", s.StorageVersion, "3.7.0")
	}
}
