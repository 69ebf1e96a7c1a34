package lease

import (
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

// slack is how late after its TTL a lease may expire here; etcd needs about a second.
const slack = 6 * time.Second

func TestExpiry(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	deleted := client.Watch(Context(t, Patience), "key", clientv3.WithPrefix(), clientv3.WithFilterPut())
	start := time.Now()
	granted := map[string]time.Duration{}
	for id := int64(3); id <= 5; id++ {
		Grant(t, m, id, id)
		key := fmt.Sprintf("key%d", id)
		Put(t, m, key, id)
		granted[key] = time.Since(start)
	}
	Grant(t, m, 9, 600)
	Put(t, m, "key of two lives", 5)
	Put(t, m, "key of two lives", 9)
	before := Put(t, m, "other", 0)

	t.Run("IsNeitherEarlyNorLate", func(t *testing.T) {
		for seconds := 3; seconds <= 5; seconds++ {
			response := <-deleted
			after, ttl := time.Since(start), time.Duration(seconds)*time.Second
			Equal(t, "deleted key", string(response.Events[0].Kv.Key), fmt.Sprintf("key%d", seconds))
			Equal(t, "number of events", len(response.Events), 1)
			if after < ttl {
				t.Errorf("a lease of %v expires %v after the start", ttl, after)
			}
			if late := after - granted[fmt.Sprintf("key%d", seconds)] - ttl; late > slack {
				t.Errorf("a lease of %v expires %v late", ttl, late)
			}
		}
	})
	t.Run("IsTheEndOfTheLease", func(t *testing.T) {
		Equal(t, "leases", All(t, m), []int64{9})
		found := Find(t, m, 3)
		Equal(t, "TTL", found.TTL, -1)
		Equal(t, "granted TTL", found.GrantedTTL, 0)
		Equal(t, "TTL of a renewal", OpenRenewals(t, m.Conn(t)).Renew(3).TTL, 0)
		_, err := client.Put(Context(t), "key", "v", clientv3.WithLease(3))
		WantError(t, err, codes.NotFound, notFound)
		_, err = Service(t, m).LeaseRevoke(Context(t), &pb.LeaseRevokeRequest{ID: 3})
		WantError(t, err, codes.NotFound, notFound)
	})
	t.Run("LeavesTheRest", func(t *testing.T) {
		left := Must(client.Get(Context(t), "", clientv3.WithFromKey()))(t)
		Equal(t, "keys", left.Count, 2)
		Equal(t, "revision", left.Header.Revision, before+3)
	})
}

func TestRenewalPutsExpiryOff(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Grant(t, m, 1, 3)
	Put(t, m, "a", 1)
	renewals := OpenRenewals(t, m.Conn(t))
	var last time.Time
	for start := time.Now(); time.Since(start) < 6*time.Second; time.Sleep(200 * time.Millisecond) {
		last = time.Now()
		Equal(t, "TTL", renewals.Renew(1).TTL, 3)
	}
	Equal(t, "the key exists after twice the TTL", Exists(t, m, "a"), true)
	Eventually(t, 3*time.Second+slack, "the key is gone", func() bool { return !Exists(t, m, "a") })
	if lived := time.Since(last); lived < 3*time.Second {
		t.Errorf("the lease expires %v after its last renewal", lived)
	}
}

func TestAThousandLeasesExpireAtOnce(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	const many = 1000
	service, granted := Service(t, m), make(chan error, many)
	jobs := make(chan int64, many)
	for id := int64(1); id <= many; id++ {
		jobs <- id
	}
	close(jobs)
	for range 32 {
		go func() {
			for id := range jobs {
				// Long enough for every put to find its lease, even on a slow machine.
				_, err := service.LeaseGrant(Context(t, Patience), &pb.LeaseGrantRequest{ID: id, TTL: 8})
				if err == nil {
					_, err = client.Put(Context(t, Patience), fmt.Sprint("key", id), "v", clientv3.WithLease(clientv3.LeaseID(id)))
				}
				granted <- err
			}
		}()
	}
	for range many {
		if err := <-granted; err != nil {
			t.Fatal(err)
		}
	}
	var left *clientv3.GetResponse
	Eventually(t, Patience, "all keys are gone", func() bool {
		left = Must(client.Get(Context(t), "key", clientv3.WithPrefix(), clientv3.WithCountOnly()))(t)
		return left.Count == 0
	})
	Equal(t, "revision", left.Header.Revision, 1+2*many)
	Equal(t, "leases", All(t, m), []int64(nil))
}
