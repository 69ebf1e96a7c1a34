package cluster

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestWhatALearnerServes(t *testing.T) {
	t.Parallel()
	c := Start(t)
	m, id := Learner(t, c, "m2")
	conn := m.Conn(t)
	kv, lease, maintenance := pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewMaintenanceClient(conn)
	key := []byte("learner-is-ready")

	s := Must(maintenance.Status(Context(t), &pb.StatusRequest{}))(t)
	Equal(t, "status: is learner", s.IsLearner, true)
	Equal(t, "status: member", s.Header.MemberId, id)
	Equal(t, "status: leader", s.Leader, IDOf(t, c.Members[0]))
	got := Must(kv.Range(Context(t), &pb.RangeRequest{Key: key, Serializable: true}))(t)
	Equal(t, "value", string(got.Kvs[0].Value), "yes")
	snapshot := Must(maintenance.Snapshot(Context(t), &pb.SnapshotRequest{}))(t)
	first := Must(snapshot.Recv())(t)
	Equal(t, "snapshot has bytes", len(first.Blob) > 0, true)

	for name, call := range map[string]func(ctx context.Context) error{
		"linearizable range": func(ctx context.Context) error {
			_, err := kv.Range(ctx, &pb.RangeRequest{Key: key})
			return err
		},
		"put": func(ctx context.Context) error {
			_, err := kv.Put(ctx, &pb.PutRequest{Key: key})
			return err
		},
		"delete": func(ctx context.Context) error {
			_, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: key})
			return err
		},
		"serializable txn": func(ctx context.Context) error {
			_, err := kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{
				RequestRange: &pb.RangeRequest{Key: key, Serializable: true},
			}}}})
			return err
		},
		"compact": func(ctx context.Context) error {
			_, err := kv.Compact(ctx, &pb.CompactionRequest{Revision: 1})
			return err
		},
		"lease grant": func(ctx context.Context) error {
			_, err := lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 10})
			return err
		},
		"lease list": func(ctx context.Context) error {
			_, err := lease.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
			return err
		},
		"lease keep-alive": func(ctx context.Context) error {
			stream, err := lease.LeaseKeepAlive(ctx)
			if err == nil {
				_, err = stream.Recv()
			}
			return err
		},
		"watch": func(ctx context.Context) error {
			stream, err := pb.NewWatchClient(conn).Watch(ctx)
			if err == nil {
				_, err = stream.Recv()
			}
			return err
		},
		"range stream, serializable": func(ctx context.Context) error {
			stream, err := kv.RangeStream(ctx, &pb.RangeRequest{Key: key, Serializable: true})
			if err == nil {
				_, err = stream.Recv()
			}
			return err
		},
		"member list": func(ctx context.Context) error {
			_, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
			return err
		},
		"promote itself": func(ctx context.Context) error {
			_, err := pb.NewClusterClient(conn).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})
			return err
		},
		"alarm list": func(ctx context.Context) error {
			_, err := maintenance.Alarm(ctx, &pb.AlarmRequest{})
			return err
		},
		"hash": func(ctx context.Context) error {
			_, err := maintenance.HashKV(ctx, &pb.HashKVRequest{})
			return err
		},
		"defragment": func(ctx context.Context) error {
			_, err := maintenance.Defragment(ctx, &pb.DefragmentRequest{})
			return err
		},
		"auth status": func(ctx context.Context) error {
			_, err := pb.NewAuthClient(conn).AuthStatus(ctx, &pb.AuthStatusRequest{})
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			WantError(t, call(Context(t)), codes.FailedPrecondition, "etcdserver: rpc not supported for learner")
		})
	}
	code, body := m.Get(t, "/readyz/non_learner")
	Equal(t, "readiness", code, 503)
	if body != "[-]non_learner failed: not supported for learner\n\n" {
		t.Errorf("readiness says %q", body)
	}
}

func TestLearnerIsNoLeaderAndNoVoter(t *testing.T) {
	t.Parallel()
	c := Start(t)
	voter := c.Members[0]
	learner, id := Learner(t, c, "m2")
	_, err := voter.Client(t).MoveLeader(Context(t), id)
	WantError(t, err, codes.FailedPrecondition, "etcdserver: bad leader transferee")
	learner.Kill()
	Must(voter.Client(t).Put(Context(t), "key", "no learner is needed"))(t)
	removed := Must(voter.Client(t).MemberRemove(Context(t), id))(t)
	Equal(t, "members", len(removed.Members), 1)
}
