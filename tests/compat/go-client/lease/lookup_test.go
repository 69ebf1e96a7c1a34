package lease

import (
	"io"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestTimeToLive(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	service := Service(t, m)
	Grant(t, m, 1, 600)
	for _, key := range []string{"b", "a", "c"} {
		Put(t, m, key, 1)
	}
	t.Run("TellsWhatIsLeft", func(t *testing.T) {
		found := Find(t, m, 1)
		Equal(t, "id", found.ID, 1)
		Equal(t, "granted TTL", found.GrantedTTL, 600)
		if found.TTL > 600 || found.TTL < 500 {
			t.Errorf("%d s are left of 600 s", found.TTL)
		}
		Equal(t, "keys", Names(found.Keys), []string{"a", "b", "c"})
		Equal(t, "revision", found.Header.Revision, 4)
		if found.Header.ClusterId == 0 || found.Header.MemberId == 0 || found.Header.RaftTerm == 0 {
			t.Errorf("incomplete header: %v", found.Header)
		}
	})
	t.Run("KeysOnlyOnRequest", func(t *testing.T) {
		found := Must(service.LeaseTimeToLive(Context(t), &pb.LeaseTimeToLiveRequest{ID: 1}))(t)
		Equal(t, "keys", len(found.Keys), 0)
	})
	t.Run("OfAnUnknownLeaseIsMinusOne", func(t *testing.T) {
		Grant(t, m, 2, 600)
		Must(service.LeaseRevoke(Context(t), &pb.LeaseRevokeRequest{ID: 2}))(t)
		for _, id := range []int64{0, 2, 404, -404} {
			found := Find(t, m, id)
			Equal(t, "revision", found.Header.Revision, 4)
			found.Header = nil
			Equal(t, "the rest", found, &pb.LeaseTimeToLiveResponse{ID: id, TTL: -1})
		}
	})
}

func TestLeases(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Equal(t, "leases at first", All(t, m), []int64(nil))
	for id, ttl := range map[int64]int64{1: 300, 2: 100, -3: 400, 4: 200} {
		Grant(t, m, id, ttl)
	}
	answer := Must(Service(t, m).LeaseLeases(Context(t), &pb.LeaseLeasesRequest{}))(t)
	var ids []int64
	for _, lease := range answer.Leases {
		ids = append(ids, lease.ID)
	}
	Equal(t, "leases, the soonest to expire first", ids, []int64{2, 4, 1, -3})
	Equal(t, "revision", answer.Header.Revision, 1)
	Must(m.Client(t).Revoke(Context(t), 4))(t)
	Equal(t, "leases after a revocation", All(t, m), []int64{-3, 1, 2})
}

func TestKeepAlive(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Grant(t, m, 1, 600)
	Put(t, m, "a", 1)
	t.Run("AnswersWithTheFullTTL", func(t *testing.T) {
		answer := OpenRenewals(t, m.Conn(t)).Renew(1)
		Equal(t, "revision", answer.Header.Revision, 2)
		if answer.Header.ClusterId == 0 || answer.Header.MemberId == 0 || answer.Header.RaftTerm == 0 {
			t.Errorf("incomplete header: %v", answer.Header)
		}
		answer.Header = nil
		Equal(t, "the rest", answer, &pb.LeaseKeepAliveResponse{ID: 1, TTL: 600})
	})
	t.Run("OfAnUnknownLeaseIsZeroAndNoError", func(t *testing.T) {
		renewals := OpenRenewals(t, m.Conn(t))
		for _, id := range []int64{404, 0, -1} {
			answer := renewals.Renew(id)
			Equal(t, "id", answer.ID, id)
			Equal(t, "TTL", answer.TTL, 0)
			Equal(t, "TTL of a living one on the same stream", renewals.Renew(1).TTL, 600)
		}
	})
	t.Run("ManyLeasesOnOneStreamInOrder", func(t *testing.T) {
		renewals := OpenRenewals(t, m.Conn(t))
		const many = 200
		for id := int64(1000); id < 1000+many; id++ {
			if id%2 == 0 {
				Grant(t, m, id, id)
			}
		}
		go func() {
			for id := int64(1000); id < 1000+many; id++ {
				renewals.Ask(id)
			}
		}()
		for id := int64(1000); id < 1000+many; id++ {
			answer := renewals.Next()
			Equal(t, "id", answer.ID, id)
			Equal(t, "TTL", answer.TTL, (1-id%2)*id)
		}
	})
	t.Run("HalfCloseEndsTheStreamInPeace", func(t *testing.T) {
		renewals := OpenRenewals(t, m.Conn(t))
		renewals.Ask(1)
		renewals.HalfClose()
		Equal(t, "TTL", renewals.Next().TTL, 600)
		Equal(t, "end", renewals.End(), io.EOF)
	})
	t.Run("OnceOfTheOfficialClient", func(t *testing.T) {
		client := m.Client(t)
		Equal(t, "TTL", Must(client.KeepAliveOnce(Context(t), 1))(t).TTL, 600)
		_, err := client.KeepAliveOnce(Context(t), 404)
		WantError(t, err, codes.NotFound, notFound)
	})
	t.Run("OfTheOfficialClientEndsWithTheLease", func(t *testing.T) {
		client := m.Client(t)
		Grant(t, m, 2, 2) // renewed about every 700 ms, so that the revocation is noticed soon
		answers := Must(client.KeepAlive(Context(t, Patience), clientv3.LeaseID(2)))(t)
		Equal(t, "TTL", (<-answers).TTL, 2)
		Must(client.Revoke(Context(t), 2))(t)
		for range answers {
		}
	})
}
