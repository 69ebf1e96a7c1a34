package auth

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "kv/go-client/auth/matrix"
)

func TestWhoMayRange(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "one key", Want: "ETD.D..D.", Call: Get("app/a", "")},
		{Name: "prefix", Want: "ETD.D.DD.", Call: Get("app/", "app0")},
		{Name: "part of the prefix", Want: "ETD.D.DD.", Call: Get("app/a", "app/c")},
		{Name: "one byte beyond the prefix", Want: "ETDDDDDD.", Call: Get("app/", "app0\x00")},
		{Name: "one byte before the prefix", Want: "ETDDDDDD.", Call: Get("app.", "app0")},
		{Name: "range of exactly one key", Want: "ETD.D..D.", Call: Get("app/a", "app/a\x00")},
		{Name: "everything", Want: "ETDDDDDD.", Call: Get("\x00", "\x00")},
		{Name: "from the first allowed key on", Want: "ETDDDDD..", Call: Get("m", "\x00")},
		{Name: "from inside the prefix on", Want: "ETDDDDDD.", Call: Get("app/b", "\x00")},
		{Name: "key that does not exist", Want: "ETD.D.DD.", Call: Get("app/nosuch", "")},
		{Name: "serializable", Want: "ETD.D..D.", Call: Get("app/a", "", func(r *pb.RangeRequest) { r.Serializable = true })},
		{Name: "count only", Want: "ETD.D.DD.", Call: Get("app/", "app0", func(r *pb.RangeRequest) { r.CountOnly = true })},
		{Name: "keys only", Want: "ETD.D.DD.", Call: Get("app/", "app0", func(r *pb.RangeRequest) { r.KeysOnly = true })},
		{Name: "stream", Want: "ETD.D.DD.", Call: func(c *Cell) error { return Drain(c.KV.RangeStream(c.Ctx, RangeOf("app/", "app0"))) }},
	})
}

func TestWhoMayPut(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "inside the prefix", Want: "ETDD...D.", Call: Put("app/a")},
		{Name: "another key of the prefix", Want: "ETDD..DD.", Call: Put("app/new")},
		{Name: "first key after the prefix", Want: "ETDDDDDD.", Call: Put("app0")},
		{Name: "inside the open range", Want: "ETDDDDD..", Call: Put("z/x")},
		{Name: "first key of the open range", Want: "ETDDDDD..", Call: Put("m")},
		{Name: "previous pair needs read", Want: "ETDDD..D.", Call: Put("app/a", WithPrevious)},
		{Name: "ignore value needs no read", Want: "ETDD...D.", Call: Put("app/a", func(_ *Cell, r *pb.PutRequest) {
			r.IgnoreValue, r.Value = true, nil
		})},
		{Name: "lease without keys", Want: "ETDD...D.", Before: WithLease(), Call: Put("app/a", UnderLease)},
		{Name: "lease that holds a key of the prefix", Want: "ETDD..DD.", Before: WithLease("app/held"), Call: Put("app/a", UnderLease)},
		{Name: "lease that holds a key outside", Want: "ETDDDDDD.", Before: WithLease("z/held"), Call: Put("app/a", UnderLease)},
		{Name: "lease that holds keys inside and outside", Want: "ETDDDDDD.", Before: WithLease("app/held", "z/held"), Call: Put("app/a", UnderLease)},
	})
}

func TestWhoMayDelete(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "one key", Want: "ETDD...D.", Call: Delete("app/a", "", false)},
		{Name: "one key that is not there", Want: "ETDD..DD.", Call: Delete("app/none", "", false)},
		{Name: "prefix", Want: "ETDD..DD.", Call: Delete("app/", "app0", false)},
		{Name: "previous pairs need read", Want: "ETDDD.DD.", Call: Delete("app/", "app0", true)},
		{Name: "from the first allowed key on", Want: "ETDDDDD..", Call: Delete("m", "\x00", false)},
		{Name: "more than the prefix", Want: "ETDDDDDD.", Call: Delete("app/", "app1", false)},
		{Name: "everything", Want: "ETDDDDDD.", Call: Delete("\x00", "\x00", false)},
	})
}
