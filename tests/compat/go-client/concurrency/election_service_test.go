package concurrency

import (
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestElectionServiceFromCampaignToResignation(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, services := m.Client(t), NewServices(t, m)
	name := []byte("name")
	_, err := services.Leader(Context(t), &LeaderRequest{Name: name})
	WantError(t, err, codes.Unknown, "election: no leader")

	lease := grant(t, client, 100)
	won := Must(services.Campaign(Context(t), &CampaignRequest{Name: name, Lease: lease, Value: []byte("one")}))(t)
	Equal(t, "leader key", fmt.Sprintf("%s %s %d %x", won.Leader.Name, won.Leader.Key, won.Leader.Rev, won.Leader.Lease),
		fmt.Sprintf("name name/%x 2 %x", lease, lease))
	Equal(t, "revision", won.Header.Revision, 2)
	leader := func(value string, revision int64) {
		t.Helper()
		got := Must(services.Leader(Context(t), &LeaderRequest{Name: name}))(t)
		Equal(t, "leader", fmt.Sprintf("%s=%s at %d since %d", got.KV.Key, got.KV.Value, got.KV.ModRevision, got.KV.CreateRevision),
			fmt.Sprintf("name/%x=%s at %d since 2", lease, value, revision))
	}
	leader("one", 2)

	again := Must(services.Campaign(Context(t), &CampaignRequest{Name: name, Lease: lease, Value: []byte("one")}))(t)
	Equal(t, "same value: revision", again.Header.Revision, 2)
	Must(services.Campaign(Context(t), &CampaignRequest{Name: name, Lease: lease, Value: []byte("two")}))(t)
	leader("two", 3)
	proclaimed := Must(services.Proclaim(Context(t), &ProclaimRequest{Leader: won.Leader, Value: []byte("three")}))(t)
	Equal(t, "revision", proclaimed.Header.Revision, 4)
	leader("three", 4)

	stale := *won.Leader
	stale.Rev++
	_, err = services.Proclaim(Context(t), &ProclaimRequest{Leader: &stale, Value: []byte("four")})
	WantError(t, err, codes.Unknown, "election: not leader")
	_, err = services.Resign(Context(t), &ResignRequest{Leader: &stale})
	WantError(t, err, codes.OK, "")
	leader("three", 4)

	resigned := Must(services.Resign(Context(t), &ResignRequest{Leader: won.Leader}))(t)
	Equal(t, "revision", resigned.Header.Revision, 5)
	_, err = services.Leader(Context(t), &LeaderRequest{Name: name})
	WantError(t, err, codes.Unknown, "election: no leader")
	_, err = services.Proclaim(Context(t), &ProclaimRequest{Leader: won.Leader, Value: []byte("late")})
	WantError(t, err, codes.Unknown, "election: not leader")
}

func TestElectionServiceErrors(t *testing.T) {
	t.Parallel()
	services := NewServices(t, Start(t).Members[0])
	_, err := services.Proclaim(Context(t), &ProclaimRequest{Value: []byte("x")})
	WantError(t, err, codes.Unknown, `"leader" field must be provided`)
	_, err = services.Resign(Context(t), &ResignRequest{})
	WantError(t, err, codes.Unknown, `"leader" field must be provided`)
	_, err = services.Campaign(Context(t), &CampaignRequest{Name: []byte("x"), Lease: 12345, Value: []byte("x")})
	WantError(t, err, codes.Unknown, "etcdserver: requested lease not found")
}

func TestElectionServiceObserve(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client, services := m.Client(t), NewServices(t, m)
	name := []byte("name")
	next := Must(services.Observe(Context(t, 60*time.Second), &LeaderRequest{Name: name}))(t)
	observe := func(value string) {
		t.Helper()
		got := Must(next())(t)
		Equal(t, "observed", string(got.KV.Value), value)
		Equal(t, "revision in the header", got.Header.Revision >= got.KV.ModRevision, true)
	}
	first := Must(services.Campaign(Context(t), &CampaignRequest{Name: name, Lease: grant(t, client, 100), Value: []byte("first")}))(t)
	observe("first")
	Must(services.Proclaim(Context(t), &ProclaimRequest{Leader: first.Leader, Value: []byte("first again")}))(t)
	observe("first again")

	lease := grant(t, client, 100)
	won := make(chan error, 1)
	go func() {
		_, err := services.Campaign(Context(t, 30*time.Second), &CampaignRequest{Name: name, Lease: lease, Value: []byte("second")})
		won <- err
	}()
	Eventually(t, 10*time.Second, "the second waits", func() bool {
		return Must(client.Get(Context(t), "name/", clientv3.WithPrefix()))(t).Count == 2
	})
	Equal(t, "has won already", len(won), 0)
	Must(services.Resign(Context(t), &ResignRequest{Leader: first.Leader}))(t)
	observe("second")
	WantError(t, <-won, codes.OK, "")
	late := Must(services.Observe(Context(t), &LeaderRequest{Name: name}))(t)
	Equal(t, "a late observer sees", string(Must(late())(t).KV.Value), "second")
}
