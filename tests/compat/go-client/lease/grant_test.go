package lease

import (
	"math"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestGrant(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	service := Service(t, m)
	Put(t, m, "a", 0)

	t.Run("WithoutAnIDTheServerChooses", func(t *testing.T) {
		seen := map[int64]bool{}
		for range 100 {
			granted := Grant(t, m, 0, 60)
			if granted.ID <= 0 || seen[granted.ID] {
				t.Fatalf("id %d is not positive or not new", granted.ID)
			}
			seen[granted.ID] = true
			Equal(t, "TTL", granted.TTL, 60)
		}
	})
	t.Run("KeepsAChosenID", func(t *testing.T) {
		for _, id := range []int64{1, 7, -7, math.MaxInt64, math.MinInt64} {
			granted := Grant(t, m, id, 60)
			Equal(t, "id", granted.ID, id)
			Equal(t, "error field", granted.Error, "")
			Equal(t, "granted TTL", Find(t, m, id).GrantedTTL, 60)
		}
	})
	t.Run("MakesNoRevision", func(t *testing.T) {
		header := Grant(t, m, 0, 60).Header
		Equal(t, "revision", header.Revision, 2)
		if header.ClusterId == 0 || header.MemberId == 0 || header.RaftTerm == 0 {
			t.Errorf("incomplete header: %v", header)
		}
	})
	t.Run("RefusesAnIDInUse", func(t *testing.T) {
		Grant(t, m, 100, 60)
		_, err := service.LeaseGrant(Context(t), &pb.LeaseGrantRequest{ID: 100, TTL: 9})
		WantError(t, err, codes.FailedPrecondition, "etcdserver: lease already exists")
		Equal(t, "granted TTL of the first", Find(t, m, 100).GrantedTTL, 60)
	})
	t.Run("AnIDIsFreeAfterItsRevocation", func(t *testing.T) {
		Grant(t, m, 101, 60)
		Must(service.LeaseRevoke(Context(t), &pb.LeaseRevokeRequest{ID: 101}))(t)
		Equal(t, "TTL", Grant(t, m, 101, 30).TTL, 30)
	})
	t.Run("OneOfManyAtOnceWins", func(t *testing.T) {
		var wins, refusals atomic.Int64
		var all sync.WaitGroup
		for range 20 {
			all.Go(func() {
				_, err := service.LeaseGrant(Context(t), &pb.LeaseGrantRequest{ID: 102, TTL: 60})
				if err == nil {
					wins.Add(1)
				} else if code, message := Refusal(err); code == codes.FailedPrecondition && message == "etcdserver: lease already exists" {
					refusals.Add(1)
				}
			})
		}
		all.Wait()
		Equal(t, "wins", wins.Load(), 1)
		Equal(t, "refusals", refusals.Load(), 19)
	})
}

func TestGrantedTTL(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	for _, c := range []struct {
		name      string
		ask, want int64
	}{
		{"Minimum", math.MinInt64, 2}, {"Negative", -1, 2}, {"Zero", 0, 2}, {"One", 1, 2}, {"Two", 2, 2}, {"Three", 3, 3},
		{"Largest", 9_000_000_000, 9_000_000_000},
	} {
		t.Run(c.name, func(t *testing.T) {
			granted := Grant(t, m, 0, c.ask)
			Equal(t, "TTL", granted.TTL, c.want)
			Equal(t, "granted TTL", Find(t, m, granted.ID).GrantedTTL, c.want)
		})
	}
	for _, c := range []struct {
		name string
		ask  int64
	}{{"OneTooLarge", 9_000_000_001}, {"Maximum", math.MaxInt64}} {
		t.Run(c.name, func(t *testing.T) {
			_, err := Service(t, m).LeaseGrant(Context(t), &pb.LeaseGrantRequest{ID: 5, TTL: c.ask})
			WantError(t, err, codes.OutOfRange, "etcdserver: too large lease TTL")
			Equal(t, "TTL of the lease that is not", Find(t, m, 5).TTL, -1)
		})
	}
}

func TestTheSmallestTTLFollowsTheElectionTimeout(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		heartbeat, election string
		want                int64
	}{
		{"100", "500", 1},  // 7 ticks of 100 ms
		{"300", "1500", 3}, // 7 ticks of 300 ms
		{"100", "2000", 3}, // 30 ticks of 100 ms: 3 s sharp
		{"500", "5000", 8}, // 15 ticks of 500 ms
	} {
		t.Run(c.heartbeat+"_"+c.election, func(t *testing.T) {
			m := Start(t, Options{Flags: []string{"--heartbeat-interval", c.heartbeat, "--election-timeout", c.election}}).Members[0]
			Equal(t, "TTL", Grant(t, m, 0, 0).TTL, c.want)
			Equal(t, "TTL above it", Grant(t, m, 0, c.want+1).TTL, c.want+1)
		})
	}
}
