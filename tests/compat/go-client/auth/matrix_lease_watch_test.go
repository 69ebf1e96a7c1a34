package auth

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	. "kv/go-client/auth/matrix"
)

func revoke(c *Cell) error {
	_, err := c.World.Lease.LeaseRevoke(c.Ctx, &pb.LeaseRevokeRequest{ID: c.Lease})
	return err
}

func keepAlive(c *Cell) error { return c.KeepAlive(c.Lease) }

func timeToLive(keys bool) func(*Cell) error {
	return func(c *Cell) error {
		_, err := c.World.Lease.LeaseTimeToLive(c.Ctx, &pb.LeaseTimeToLiveRequest{ID: c.Lease, Keys: keys})
		return err
	}
}

func leases(c *Cell) error {
	_, err := c.World.Lease.LeaseLeases(c.Ctx, &pb.LeaseLeasesRequest{})
	return err
}

func TestWhoMayUseLeases(t *testing.T) {
	t.Parallel()
	notFound := status.Error(codes.NotFound, "etcdserver: requested lease not found")
	New(t).Run(t, []Row{
		{Name: "grant", Want: "ET.......", Call: func(c *Cell) error {
			_, err := c.World.Lease.LeaseGrant(c.Ctx, &pb.LeaseGrantRequest{ID: c.Lease, TTL: 600})
			return err
		}},
		{Name: "revoke without keys", Want: "ET.......", Before: WithLease(), Call: revoke},
		{Name: "revoke with a key inside", Want: "ETDD..DD.", Before: WithLease("app/held"), Call: revoke},
		{Name: "revoke with a key outside", Want: "ETDDDDD..", Before: WithLease("z/held"), Call: revoke},
		{Name: "revoke an unknown lease", Want: "ET!!!!!!!", Error: notFound, Call: revoke},
		{Name: "keep alive without keys", Want: "ET.......", Before: WithLease(), Call: keepAlive},
		{Name: "keep alive with a key inside", Want: "ETDD..DD.", Before: WithLease("app/held"), Call: keepAlive},
		{Name: "keep alive with keys inside and outside", Want: "ETDDDDDD.", Before: WithLease("app/held", "z/held"), Call: keepAlive},
		{Name: "time to live", Want: "ET.......", Before: WithLease("app/held"), Call: timeToLive(false)},
		{Name: "time to live with a readable key", Want: "ETD.D.DD.", Before: WithLease("app/held"), Call: timeToLive(true)},
		{Name: "time to live with a key outside", Want: "ETDDDDD..", Before: WithLease("z/held"), Call: timeToLive(true)},
		{Name: "list when no lease has keys", Want: "ET.......", Before: WithLease(), Call: leases},
		{Name: "list when a lease has a key inside", Want: "ETD.D.DD.", Before: WithLease("app/held"), Call: leases},
	})
}

func watch(key, end string) func(*Cell) error {
	return func(c *Cell) error { return c.OpenWatch(key, end) }
}

func TestWhoMayWatch(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "one key", Want: "ETD.D..D.", Call: watch("app/a", "")},
		{Name: "prefix", Want: "ETD.D.DD.", Call: watch("app/", "app0")},
		{Name: "part of the prefix", Want: "ETD.D.DD.", Call: watch("app/b", "app/c")},
		{Name: "beyond the prefix", Want: "ETDDDDDD.", Call: watch("app/", "app1")},
		{Name: "key to the end of the key space", Want: "ETDDDDDD.", Call: watch("app/a", "\x00")},
		{Name: "from the first allowed key on", Want: "ETDDDDD..", Call: watch("m", "\x00")},
		{Name: "everything", Want: "ETDDDDDD.", Call: watch("\x00", "\x00")},
		{Name: "a key nobody may read", Want: "ETDDDDDD.", Call: watch("b", "")},
	})
}

// post is a call through the gateway, whose lock and election paths need no other stubs; %x in the body is the lease.
func post(path, body string) func(*Cell) error {
	return func(c *Cell) error { return c.Post(path, fmt.Sprintf(body, c.Lease)) }
}

func TestWhoMayLockAndElect(t *testing.T) {
	t.Parallel()
	noLeader := status.Error(codes.Unknown, "election: no leader")
	New(t).Run(t, []Row{
		{Name: "lock inside", Want: "etddd.dd.", Before: WithLease(), Call: post("/v3/lock/lock", `{"name":"YXBwL2xvY2s=","lease":"%d"}`)},
		{Name: "lock outside", Want: "etddddd..", Before: WithLease(), Call: post("/v3/lock/lock", `{"name":"ei9sb2Nr","lease":"%d"}`)},
		{Name: "unlock inside", Want: "etdd..dd.", Call: post("/v3/lock/unlock", `{"key":"YXBwL2xvY2svMQ==","unknown":%d}`)},
		{Name: "campaign inside", Want: "etddd.dd.", Before: WithLease(), Call: post("/v3/election/campaign", `{"name":"YXBwL2VsZWN0","lease":"%d","value":"YQ=="}`)},
		{Name: "ask for the leader inside", Want: "etd!d!dd!", Error: noLeader, Call: post("/v3/election/leader", `{"name":"YXBwL25vYm9keQ==","unknown":%d}`)},
	})
}
