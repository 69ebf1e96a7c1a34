// Package lease holds the rules of the Lease service: granting, renewing, revoking and looking up leases, the keys
// they carry, and when they expire, also across restarts and changes of leader.
//
// This file has what the tests share.
package lease

import (
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"kv/go-client/harness"
)

// Patience bounds every wait; nothing is expected to take nearly so long.
const Patience = 60 * time.Second

// Grant makes a lease through this member; with id 0 the server chooses.
func Grant(t testing.TB, m *harness.Member, id, ttl int64) *pb.LeaseGrantResponse {
	t.Helper()
	return harness.Must(Service(t, m).LeaseGrant(harness.Context(t), &pb.LeaseGrantRequest{ID: id, TTL: ttl}))(t)
}

// Service is the bare Lease service of a member.
func Service(t testing.TB, m *harness.Member) pb.LeaseClient { return pb.NewLeaseClient(m.Conn(t)) }

// Put writes a key with a lease (0 for none) and returns the revision.
func Put(t testing.TB, m *harness.Member, key string, lease int64) int64 {
	t.Helper()
	request := &pb.PutRequest{Key: []byte(key), Value: []byte("v"), Lease: lease}
	return harness.Must(pb.NewKVClient(m.Conn(t)).Put(harness.Context(t), request))(t).Header.Revision
}

// Find is what the server knows about a lease, its keys sorted.
func Find(t testing.TB, m *harness.Member, id int64) *pb.LeaseTimeToLiveResponse {
	t.Helper()
	found := harness.Must(Service(t, m).LeaseTimeToLive(harness.Context(t), &pb.LeaseTimeToLiveRequest{ID: id, Keys: true}))(t)
	slices.SortFunc(found.Keys, func(a, b []byte) int { return slices.Compare(a, b) })
	return found
}

// Names are keys as text.
func Names(keys [][]byte) (names []string) {
	for _, key := range keys {
		names = append(names, string(key))
	}
	return names
}

// All are the ids in LeaseLeases, sorted.
func All(t testing.TB, m *harness.Member) (ids []int64) {
	t.Helper()
	for _, lease := range harness.Must(Service(t, m).LeaseLeases(harness.Context(t), &pb.LeaseLeasesRequest{}))(t).Leases {
		ids = append(ids, lease.ID)
	}
	slices.Sort(ids)
	return ids
}

// Exists says whether a key is there.
func Exists(t testing.TB, m *harness.Member, key string) bool {
	t.Helper()
	return harness.Must(m.Client(t).Get(harness.Context(t), key))(t).Count == 1
}

// Renewals is one LeaseKeepAlive RPC.
type Renewals struct {
	t   testing.TB
	rpc pb.Lease_LeaseKeepAliveClient
}

// OpenRenewals starts a LeaseKeepAlive RPC that ends with the test. The pairs are request metadata.
func OpenRenewals(t testing.TB, conn grpc.ClientConnInterface, pairs ...string) *Renewals {
	t.Helper()
	ctx := metadata.AppendToOutgoingContext(harness.Context(t, Patience), pairs...)
	return &Renewals{t, harness.Must(pb.NewLeaseClient(conn).LeaseKeepAlive(ctx))(t)}
}

// Ask sends one renewal and does not wait for the answer.
func (r *Renewals) Ask(id int64) {
	r.t.Helper()
	if err := r.rpc.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil {
		r.t.Errorf("send a renewal: %v", err)
	}
}

// Next is the next answer.
func (r *Renewals) Next() *pb.LeaseKeepAliveResponse {
	r.t.Helper()
	return harness.Must(r.rpc.Recv())(r.t)
}

// Renew sends one renewal and returns the answer.
func (r *Renewals) Renew(id int64) *pb.LeaseKeepAliveResponse {
	r.t.Helper()
	r.Ask(id)
	return r.Next()
}

// HalfClose ends the requests.
func (r *Renewals) HalfClose() { _ = r.rpc.CloseSend() }

// End reads up to the end of the stream and returns why it ended.
func (r *Renewals) End() error {
	for {
		if _, err := r.rpc.Recv(); err != nil {
			return err
		}
	}
}
