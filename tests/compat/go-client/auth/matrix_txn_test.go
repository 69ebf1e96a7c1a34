package auth

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "kv/go-client/auth/matrix"
)

// fixed is a transaction that does not depend on the caller.
func fixed(r *pb.TxnRequest) func(*Cell) error { return Txn(func(*Cell) *pb.TxnRequest { return r }) }

func then(ops ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: ops} }

func otherwise(ops ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Failure: ops} }

func when(compares ...*pb.Compare) *pb.TxnRequest { return &pb.TxnRequest{Compare: compares} }

func TestWhoMayReadInATxn(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "nothing at all", Want: ".T.......", Call: fixed(&pb.TxnRequest{})},
		{Name: "compare a key", Want: "ETD.D..D.", Call: fixed(when(Exists("app/a", "")))},
		{Name: "compare the prefix", Want: "ETD.D.DD.", Call: fixed(when(Exists("app/", "app0")))},
		{Name: "compare beyond the prefix", Want: "ETDDDDDD.", Call: fixed(when(Exists("app/", "app1")))},
		{Name: "the second compare counts too", Want: "ETDDDDDD.", Call: fixed(when(Exists("app/a", ""), Exists("z/x", "")))},
		{Name: "get in the chosen branch", Want: "ETD.D.DD.", Call: fixed(then(GetOp("app/", "app0")))},
		{Name: "get in the branch not chosen", Want: "ETD.D.DD.", Call: fixed(otherwise(GetOp("app/", "app0")))},
		{Name: "nested get", Want: "ETD.D..D.", Call: fixed(then(TxnOp(then(GetOp("app/a", "")))))},
		{Name: "nested compare", Want: "ETD.D..D.", Call: fixed(then(TxnOp(when(Exists("app/a", "")))))},
		{Name: "nested txn without operations", Want: ".T.......", Call: fixed(then(TxnOp(&pb.TxnRequest{})))},
	})
}

func TestWhoMayWriteInATxn(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "put in the chosen branch", Want: "ETDD...D.", Call: fixed(then(PutOp("app/a")))},
		{Name: "put in the branch not chosen", Want: "ETDD...D.", Call: fixed(otherwise(PutOp("app/a")))},
		{Name: "the second put counts too", Want: "ETDDDDDD.", Call: fixed(then(PutOp("app/a"), PutOp("z/x")))},
		{Name: "put with previous pair", Want: "ETDDD..D.", Call: fixed(then(PutOp("app/a", func(r *pb.PutRequest) { r.PrevKv = true })))},
		{Name: "put and get", Want: "ETDDD..D.", Call: fixed(then(PutOp("app/a"), GetOp("app/a", "")))},
		{Name: "compare and put", Want: "ETDDD..D.", Call: fixed(&pb.TxnRequest{
			Compare: []*pb.Compare{Exists("app/a", "")}, Success: []*pb.RequestOp{PutOp("app/a")},
		})},
		{Name: "delete the prefix", Want: "ETDD..DD.", Call: fixed(then(DeleteOp("app/", "app0", false)))},
		{Name: "delete with previous pairs", Want: "ETDDD.DD.", Call: fixed(then(DeleteOp("app/", "app0", true)))},
		{Name: "nested put", Want: "ETDD...D.", Call: fixed(then(TxnOp(then(PutOp("app/a")))))},
		{Name: "nested put in the branch not chosen", Want: "ETDD...D.", Call: fixed(then(TxnOp(otherwise(PutOp("app/a")))))},
		{Name: "lease that holds a key outside", Want: "ETDDDDDD.", Before: WithLease("z/held"), Call: Txn(func(c *Cell) *pb.TxnRequest {
			return then(PutOp("app/a", func(r *pb.PutRequest) { r.Lease = c.Lease }))
		})},
	})
}
