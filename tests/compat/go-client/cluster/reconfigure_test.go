package cluster

import (
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestReconfigurationNeedsAHealthyQuorum(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	leader := c.Leader(t)
	followers := c.Followers(t)
	client := leader.Client(t)
	dead, alive := IDOf(t, followers[0]), IDOf(t, followers[1])

	followers[0].Kill()
	t.Run("two of three connected cannot take a fourth", func(t *testing.T) {
		stub := Stub(t, leader)
		for _, learner := range []bool{false, true} {
			_, err := stub.MemberAdd(Context(t), &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.2:7001"}, IsLearner: learner})
			WantError(t, err, codes.Unavailable, "etcdserver: unhealthy cluster")
		}
	})
	t.Run("a live member must stay while one is down", func(t *testing.T) {
		_, err := client.MemberRemove(Context(t), alive)
		WantError(t, err, codes.Unavailable, "etcdserver: unhealthy cluster")
	})
	t.Run("the member that is down may go", func(t *testing.T) {
		removed := Remove(t, client, dead)
		Equal(t, "members", len(removed.Members), 2)
	})
	t.Run("its id is gone", func(t *testing.T) {
		_, err := client.MemberRemove(Context(t), dead)
		WantError(t, err, codes.NotFound, "etcdserver: member not found")
	})
	Must(client.Put(Context(t), "after", "all this"))(t)
}

func TestWithoutStrictCheckAnUnhealthyClusterIsReconfigured(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3, Flags: []string{"--strict-reconfig-check=false"}})
	leader := c.Leader(t)
	client := leader.Client(t)
	c.Followers(t)[0].Kill()
	learner := Must(client.MemberAddAsLearner(Context(t), []string{"http://127.0.0.2:7001"}))(t)
	Equal(t, "members", len(learner.Members), 4)
	voter := Must(client.MemberAdd(Context(t), []string{"http://127.0.0.2:7002"}))(t)
	Equal(t, "members", len(voter.Members), 5)
}

func TestClusterGrowsToThreeAndShrinksToOne(t *testing.T) {
	t.Parallel()
	c := Start(t)
	first := c.Members[0]
	client := first.Client(t)
	clusterID := ClusterID(MemberID("etcd-cluster", first.PeerURL))
	Must(client.Put(Context(t), "key", "old"))(t)
	for _, name := range []string{"m2", "m3"} {
		joining := c.NewMember(t, name)
		Add(t, client, false, joining.PeerURL)
		joining.Start(t)
		joining.AwaitReady(t)
		got := Must(joining.Client(t).Get(Context(t), "key"))(t)
		Equal(t, "value on the new member", string(got.Kvs[0].Value), "old")
		Equal(t, "cluster id", got.Header.ClusterId, clusterID)
	}
	Eventually(t, 10*time.Second, "all names and client URLs are known", func() bool {
		list := Must(client.MemberList(Context(t)))(t)
		var names []string
		for _, m := range list.Members {
			names = append(names, m.Name)
			if len(m.ClientURLs) != 1 {
				return false
			}
		}
		slices.Sort(names)
		return slices.Equal(names, []string{"m1", "m2", "m3"})
	})
	for _, leaving := range c.Members[1:] {
		Remove(t, client, IDOf(t, leaving))
		Equal(t, "exit code of a removed member", leaving.AwaitExit(t, 20*time.Second), 0)
	}
	Equal(t, "members", len(Must(client.MemberList(Context(t)))(t).Members), 1)
	Must(client.Put(Context(t), "key", "new"))(t)

	t.Run("a removed member does not come back with its data", func(t *testing.T) {
		gone := c.Members[1]
		gone.Start(t)
		gone.AwaitExit(t, 30*time.Second) // with 0 or 1, as the end overtakes the start or not
		WantLog(t, gone, "the member has been permanently removed from the cluster")
	})
	t.Run("nor without data, as nobody has added it again", func(t *testing.T) {
		again := c.Members[2]
		again.Flags = append(again.Flags, "--data-dir", again.DataDir+".2")
		again.Start(t)
		Equal(t, "exit code", again.AwaitExit(t, 30*time.Second), 1)
		WantLog(t, again, "member count is unequal")
	})
	Equal(t, "members", len(Must(client.MemberList(Context(t)))(t).Members), 1)
}

func TestLearnerIsPromotedOnceInSync(t *testing.T) {
	t.Parallel()
	c := Start(t)
	client := c.Members[0].Client(t)
	m, id := Learner(t, c, "m2")
	var promoted *pb.MemberPromoteResponse
	Eventually(t, 20*time.Second, "promotion is accepted", func() bool {
		response, err := Stub(t, c.Members[0]).MemberPromote(Context(t), &pb.MemberPromoteRequest{ID: id})
		promoted = response
		return err == nil
	})
	Equal(t, "members", len(promoted.Members), 2)
	for _, member := range promoted.Members {
		Equal(t, "is learner", member.IsLearner, false)
	}
	Equal(t, "revision", promoted.Header.Revision, 0)
	m.AwaitReady(t)
	Must(m.Client(t).Put(Context(t), "key", "through the former learner"))(t)
	Equal(t, "is learner", Must(m.Client(t).Status(Context(t), m.ClientURL))(t).IsLearner, false)
	_, err := client.MemberPromote(Context(t), id)
	WantError(t, err, codes.FailedPrecondition, "etcdserver: can only promote a learner member")
}

func TestForceNewClusterKeepsDataAndDropsTheOthers(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	client := c.Members[0].Client(t)
	put := Must(client.Put(Context(t), "key", "kept"))(t)
	before := Must(client.MemberList(Context(t)))(t).Header
	survivor := c.Members[0]
	survivor.Stop(t)
	c.Members[1].Kill()
	c.Members[2].Kill()
	flags := survivor.Flags
	survivor.Flags = append(slices.Clone(flags), "--force-new-cluster")
	survivor.Start(t)
	survivor.AwaitReady(t)

	check := func() {
		t.Helper()
		list := Must(client.MemberList(Context(t)))(t)
		Equal(t, "members", IDs(list.Members), []uint64{before.MemberId})
		Equal(t, "cluster id", list.Header.ClusterId, before.ClusterId)
		got := Must(client.Get(Context(t), "key"))(t)
		Equal(t, "value", string(got.Kvs[0].Value), "kept")
		Equal(t, "revision of the value", got.Kvs[0].ModRevision, put.Header.Revision)
	}
	check()
	Must(client.Put(Context(t), "other", "new"))(t)
	survivor.Flags = flags
	survivor.Restart(t)
	check()
}
