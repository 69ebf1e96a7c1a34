package lease

import (
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestLeasesThroughEveryMember(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	leader := c.Leader(t)
	followers := c.Followers(t)
	one, two := followers[0], followers[1]

	Grant(t, one, 1, 600)
	Put(t, two, "a", 1)
	Put(t, leader, "b", 1)
	for _, m := range c.Members {
		t.Run("Of"+m.Name, func(t *testing.T) {
			found := Find(t, m, 1)
			Equal(t, "granted TTL", found.GrantedTTL, 600)
			if found.TTL > 600 || found.TTL < 500 {
				t.Errorf("%d s are left of 600 s", found.TTL)
			}
			Equal(t, "keys", Names(found.Keys), []string{"a", "b"})
			member := Must(m.Client(t).Status(Context(t), m.ClientURL))(t).Header.MemberId
			Equal(t, "member in the header", found.Header.MemberId, member)
			Equal(t, "TTL of an unknown lease", Find(t, m, 404).TTL, -1)

			renewals := OpenRenewals(t, m.Conn(t))
			answer := renewals.Renew(1)
			Equal(t, "TTL of a renewal", answer.TTL, 600)
			Equal(t, "member in the renewal's header", answer.Header.MemberId, member)
			Equal(t, "TTL of an unknown lease's renewal", renewals.Renew(404).TTL, 0)
			_, err := m.Client(t).Revoke(Context(t), 404)
			WantError(t, err, codes.NotFound, notFound)
			Eventually(t, Patience, "the member lists the lease", func() bool { return fmt.Sprint(All(t, m)) == "[1]" })
		})
	}
	t.Run("ARenewalOnAFollowerCounts", func(t *testing.T) {
		Grant(t, one, 2, 3)
		Put(t, one, "short", 2)
		renewals := OpenRenewals(t, two.Conn(t))
		for start := time.Now(); time.Since(start) < 5*time.Second; time.Sleep(200 * time.Millisecond) {
			Equal(t, "TTL", renewals.Renew(2).TTL, 3)
		}
		Equal(t, "the key exists", Exists(t, leader, "short"), true)
		Eventually(t, 3*time.Second+slack, "the key is gone", func() bool { return !Exists(t, two, "short") })
	})
	t.Run("RevokedOnAFollower", func(t *testing.T) {
		before := Must(one.Client(t).Get(Context(t), "a"))(t).Header.Revision
		Equal(t, "revision", Must(two.Client(t).Revoke(Context(t), 1))(t).Header.Revision, before+1)
		for _, m := range c.Members {
			Equal(t, "a exists on "+m.Name, Exists(t, m, "a"), false)
			Eventually(t, Patience, "no lease is listed", func() bool { return len(All(t, m)) == 0 })
		}
	})
}

func TestLeasesOutliveTheLeader(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	leader := c.Leader(t)
	survivor := c.Followers(t)[0]
	Grant(t, survivor, 1, 600)
	Grant(t, survivor, 2, 5)
	Put(t, survivor, "long", 1)
	Put(t, survivor, "short", 2)
	answers := Must(survivor.Client(t).KeepAlive(Context(t, Patience), clientv3.LeaseID(1)))(t)
	Equal(t, "TTL before", (<-answers).TTL, 600)
	leader.Kill()
	c.Leader(t)
	Equal(t, "keys", Names(Find(t, survivor, 1).Keys), []string{"long"})
	Equal(t, "TTL of a renewal", Must(survivor.Client(t).KeepAliveOnce(Context(t), 1))(t).TTL, 600)
	Eventually(t, Patience, "the short lease expires under the new leader", func() bool { return !Exists(t, survivor, "short") })
	Equal(t, "the long one's key exists", Exists(t, survivor, "long"), true)
	Equal(t, "leases", All(t, survivor), []int64{1})
}

func TestANewLeaderStartsTheTimeAgain(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	leader, next := c.Leader(t), c.Followers(t)[0]
	Grant(t, leader, 1, 20)
	Eventually(t, Patience, "15 s are left of 20 s", func() bool { return Find(t, leader, 1).TTL <= 15 })
	id := Must(next.Client(t).Status(Context(t), next.ClientURL))(t).Header.MemberId
	Must(leader.Client(t).MoveLeader(Context(t), id))(t)
	for _, m := range c.Members {
		if found := Find(t, m, 1); found.TTL < 17 {
			t.Errorf("%d s are left of 20 s under the new leader, want the full time again", found.TTL)
		}
	}
}
