package cluster

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestMemberListOfAFreshMember(t *testing.T) {
	t.Parallel()
	c := Start(t)
	m := c.Members[0]
	id := MemberID("etcd-cluster", m.PeerURL)

	list := Must(Stub(t, m).MemberList(Context(t), &pb.MemberListRequest{Linearizable: true}))(t)
	if len(list.Members) != 1 {
		t.Fatalf("members: %v", list.Members)
	}
	got := list.Members[0]
	Equal(t, "id", got.ID, id)
	Equal(t, "name", got.Name, "m1")
	Equal(t, "peer URLs", got.PeerURLs, []string{m.PeerURL})
	Equal(t, "client URLs", got.ClientURLs, []string{m.ClientURL})
	Equal(t, "is learner", got.IsLearner, false)
	Equal(t, "header", [4]uint64{list.Header.ClusterId, list.Header.MemberId, uint64(list.Header.Revision), list.Header.RaftTerm},
		[4]uint64{ClusterID(id), id, 0, 2})
}

func TestIDsOfTheDefaultAddressAreTheKnownOnes(t *testing.T) {
	t.Parallel()
	c := Prepare(t)
	m := c.Members[0]
	m.Flags = append(m.Flags, "--initial-advertise-peer-urls", "http://localhost:2380", "--initial-cluster", "m1=http://localhost:2380")
	m.Start(t)
	m.AwaitReady(t)

	header := Must(m.Client(t).MemberList(Context(t)))(t).Header
	Equal(t, "member id", fmt.Sprintf("%x", header.MemberId), "8e9e05c52164694d")
	Equal(t, "cluster id", fmt.Sprintf("%x", header.ClusterId), "cdf818194e3a8c32")
}

func TestIDsOfThreeMembersFollowFromURLsAndToken(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3, Flags: []string{"--initial-cluster-token", "a token"}})
	var ids []uint64
	for _, m := range c.Members {
		ids = append(ids, MemberID("a token", m.PeerURL))
	}
	for i, m := range c.Members {
		for _, linearizable := range []bool{true, false} {
			list := Must(Stub(t, m).MemberList(Context(t), &pb.MemberListRequest{Linearizable: linearizable}))(t)
			Equal(t, "ids, ascending", IDs(list.Members), slices.Sorted(slices.Values(ids)))
			Equal(t, "cluster id", list.Header.ClusterId, ClusterID(ids...))
			Equal(t, "member id", list.Header.MemberId, ids[i])
			Equal(t, "revision", list.Header.Revision, 0)
		}
	}
}

func TestMemberAddRefusesBadURLs(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	stub := Stub(t, m)
	for _, urls := range [][]string{
		nil, {""}, {"127.0.0.1:1"}, {"http://127.0.0.1"}, {"http://127.0.0.1:1/path"}, {"ftp://127.0.0.1:1"},
		{"http://"}, {"http://127.0.0.1:1", "nonsense"},
	} {
		for _, learner := range []bool{false, true} {
			_, err := stub.MemberAdd(Context(t), &pb.MemberAddRequest{PeerURLs: urls, IsLearner: learner})
			t.Run(strings.Join(urls, ","), func(t *testing.T) {
				WantError(t, err, codes.InvalidArgument, "etcdserver: given member URLs are invalid")
			})
		}
	}
	_, err := stub.MemberAdd(Context(t), &pb.MemberAddRequest{PeerURLs: []string{m.PeerURL}, IsLearner: true})
	WantError(t, err, codes.FailedPrecondition, "etcdserver: Peer URLs already exists")
	Equal(t, "members left alone", len(Must(m.Client(t).MemberList(Context(t)))(t).Members), 1)
}

func TestMemberAddReply(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	before := time.Now().Unix()
	added := Must(Stub(t, m).MemberAdd(Context(t), &pb.MemberAddRequest{
		PeerURLs: []string{"http://127.0.0.2:7002", "http://127.0.0.2:7001"}, IsLearner: true,
	}))(t)
	after := time.Now().Unix()

	Equal(t, "peer URLs, sorted", added.Member.PeerURLs, []string{"http://127.0.0.2:7001", "http://127.0.0.2:7002"})
	Equal(t, "learner", added.Member.IsLearner, true)
	Equal(t, "name and client URLs", fmt.Sprint(added.Member.Name, added.Member.ClientURLs), "[]")
	Equal(t, "revision", added.Header.Revision, 0)
	var possible []uint64
	for second := before; second <= after; second++ {
		possible = append(possible, MemberID(fmt.Sprint(second), added.Member.PeerURLs...))
	}
	if !slices.Contains(possible, added.Member.ID) {
		t.Errorf("id %x is none of %x", added.Member.ID, possible)
	}
	want := slices.Sorted(slices.Values([]uint64{added.Member.ID, added.Header.MemberId}))
	Equal(t, "members, by id", IDs(added.Members), want)
	Equal(t, "cluster id stays", added.Header.ClusterId, ClusterID(MemberID("etcd-cluster", m.PeerURL)))
}

func TestOneLearnerIsTheDefaultLimit(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	first := Must(client.MemberAddAsLearner(Context(t), []string{"http://127.0.0.2:7001"}))(t)
	_, err := client.MemberAddAsLearner(Context(t), []string{"http://127.0.0.2:7002"})
	WantError(t, err, codes.FailedPrecondition, "etcdserver: too many learner members in cluster")
	_, err = client.MemberAddAsLearner(Context(t), []string{"http://127.0.0.2:7001", "http://127.0.0.2:7002"})
	WantError(t, err, codes.FailedPrecondition, "etcdserver: Peer URLs already exists")

	removed := Must(client.MemberRemove(Context(t), first.Member.ID))(t)
	Equal(t, "members left", len(removed.Members), 1)
	Must(client.MemberAddAsLearner(Context(t), []string{"http://127.0.0.2:7002"}))(t)
}

func TestMemberRemoveErrors(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, stub := m.Client(t), Stub(t, m)
	own := IDOf(t, m)
	for _, id := range []uint64{0, 1, own + 1} {
		_, err := stub.MemberRemove(Context(t), &pb.MemberRemoveRequest{ID: id})
		WantError(t, err, codes.NotFound, "etcdserver: member not found")
	}
	_, err := stub.MemberRemove(Context(t), &pb.MemberRemoveRequest{ID: own})
	WantError(t, err, codes.Unknown, "etcdserver: re-configuration failed due to not enough started members")
	_, err = client.MemberRemove(Context(t), own)
	WantError(t, err, codes.FailedPrecondition, "etcdserver: re-configuration failed due to not enough started members")

	learner := Must(client.MemberAddAsLearner(Context(t), []string{"http://127.0.0.2:7001"}))(t).Member.ID
	Must(client.MemberRemove(Context(t), learner))(t)
	_, err = client.MemberRemove(Context(t), learner)
	WantError(t, err, codes.NotFound, "etcdserver: member not found")
}

func TestMemberUpdateReplacesThePeerURLs(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, stub := m.Client(t), Stub(t, m)
	own := IDOf(t, m)
	learner := Must(client.MemberAddAsLearner(Context(t), []string{"http://127.0.0.2:7001"}))(t).Member.ID

	updated := Must(stub.MemberUpdate(Context(t), &pb.MemberUpdateRequest{ID: learner, PeerURLs: []string{"http://127.0.0.2:7003", "http://127.0.0.2:7002"}}))(t)
	at := slices.Index(IDs(updated.Members), learner)
	if at < 0 || len(updated.Members) != 2 {
		t.Fatalf("members: %v", updated.Members)
	}
	Equal(t, "still a learner", updated.Members[at].IsLearner, true)
	got := slices.Sorted(slices.Values(updated.Members[at].PeerURLs))
	Equal(t, "peer URLs", got, []string{"http://127.0.0.2:7002", "http://127.0.0.2:7003"})
	Equal(t, "revision", updated.Header.Revision, 0)

	_, err := stub.MemberUpdate(Context(t), &pb.MemberUpdateRequest{ID: learner, PeerURLs: []string{m.PeerURL}})
	WantError(t, err, codes.FailedPrecondition, "etcdserver: Peer URLs already exists")
	for _, id := range []uint64{0, own + 1} {
		_, err = stub.MemberUpdate(Context(t), &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"http://127.0.0.2:7009"}})
		WantError(t, err, codes.NotFound, "etcdserver: member not found")
	}
	Must(stub.MemberUpdate(Context(t), &pb.MemberUpdateRequest{ID: learner, PeerURLs: []string{"http://127.0.0.2:7001"}}))(t)
}

func TestMemberPromoteErrors(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	own := IDOf(t, m)
	learner := Must(client.MemberAddAsLearner(Context(t), []string{"http://127.0.0.2:7001"}))(t).Member.ID
	for id, want := range map[uint64]struct {
		code    codes.Code
		message string
	}{
		0:       {codes.NotFound, "etcdserver: member not found"},
		own + 1: {codes.NotFound, "etcdserver: member not found"},
		own:     {codes.FailedPrecondition, "etcdserver: can only promote a learner member"},
		learner: {codes.FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader"},
	} {
		_, err := client.MemberPromote(Context(t), id)
		WantError(t, err, want.code, want.message)
	}
}

func TestSecondVoterMayBeAddedBeforeTheFirstIsJoined(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	added := Must(client.MemberAdd(Context(t), []string{"http://127.0.0.2:7001"}))(t)
	Equal(t, "learner", added.Member.IsLearner, false)
	Equal(t, "members", len(added.Members), 2)
	for _, learner := range []bool{false, true} {
		_, err := Stub(t, m).MemberAdd(Context(t), &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.2:7002"}, IsLearner: learner})
		if learner {
			WantError(t, err, codes.Unavailable, "etcdserver: unhealthy cluster")
		} else {
			WantError(t, err, codes.Unknown, "etcdserver: re-configuration failed due to not enough started members")
		}
	}
}
