package maintenance

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "kv/go-client/harness"
)

func TestStatusOfAFreshMember(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	awaitStorageVersion(t, m)
	s := Status(t, m)
	Equal(t, "version", s.Version, "3.7.5")
	Equal(t, "leader", s.Leader, s.Header.MemberId)
	Equal(t, "raft term", s.RaftTerm, 2)
	Equal(t, "term in header", s.Header.RaftTerm, 2)
	Equal(t, "revision", s.Header.Revision, 1)
	Equal(t, "errors", len(s.Errors), 0)
	Equal(t, "is learner", s.IsLearner, false)
	Equal(t, "quota", s.DbSizeQuota, 2147483648)
	if s.DowngradeInfo == nil || s.DowngradeInfo.Enabled || s.DowngradeInfo.TargetVersion != "" {
		t.Errorf("downgrade info %v", s.DowngradeInfo)
	}
	if s.DbSizeInUse <= 0 || s.DbSize < s.DbSizeInUse {
		t.Errorf("size %d, in use %d", s.DbSize, s.DbSizeInUse)
	}
	if s.RaftAppliedIndex == 0 || s.RaftIndex < s.RaftAppliedIndex {
		t.Errorf("raft index %d, applied %d", s.RaftIndex, s.RaftAppliedIndex)
	}
	if s.Header.ClusterId == 0 || s.Header.MemberId == 0 {
		t.Errorf("header %v", s.Header)
	}
}

func TestStatusFollowsTheLog(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	before := Status(t, m)
	for range 10 {
		Must(client.Put(Context(t), "key", "value"))(t)
	}
	after := Status(t, m)
	if grown := after.RaftIndex - before.RaftIndex; grown < 10 {
		t.Errorf("ten puts moved the raft index by %d", grown)
	}
	Equal(t, "applied at rest", after.RaftAppliedIndex, after.RaftIndex)
	Equal(t, "revision", after.Header.Revision, 11)
	m.Restart(t)
	again := Status(t, m)
	if again.RaftIndex <= after.RaftIndex || again.RaftTerm <= after.RaftTerm {
		t.Errorf("index %d and term %d after a restart, %d and %d before", again.RaftIndex, again.RaftTerm, after.RaftIndex, after.RaftTerm)
	}
	Equal(t, "revision", again.Header.Revision, 11)
}

func TestStatusShowsTheQuota(t *testing.T) {
	t.Parallel()
	for flag, want := range map[string]int64{"0": 2147483648, "16777216": 16777216, "9000000000": 9000000000} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			m := Start(t, Options{Flags: []string{"--quota-backend-bytes", flag}}).Members[0]
			Equal(t, "quota", Status(t, m).DbSizeQuota, want)
		})
	}
}

func TestDefragmentGivesSpaceBack(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	value := string(make([]byte, 500_000))
	for range 10 {
		Must(client.Put(Context(t), "big", value))(t)
	}
	kept := Must(client.Put(Context(t), "kept", "value"))(t)
	revision := Must(client.Delete(Context(t), "big"))(t).Header.Revision
	var full int64
	Eventually(t, 10*time.Second, "the size shows 5 MB", func() bool { full = Status(t, m).DbSize; return full > 5_000_000 })
	Must(pb.NewKVClient(m.Conn(t)).Compact(Context(t), &pb.CompactionRequest{Revision: revision, Physical: true}))(t)
	compacted := Status(t, m)
	if compacted.DbSize < full {
		t.Errorf("compaction alone shrank the file from %d to %d", full, compacted.DbSize)
	}
	if compacted.DbSizeInUse > 1_000_000 {
		t.Errorf("%d bytes in use after the compaction", compacted.DbSizeInUse)
	}
	hash := Must(Stub(t, m).HashKV(Context(t), &pb.HashKVRequest{}))(t).Hash

	response := Must(Stub(t, m).Defragment(Context(t, 30*time.Second), &pb.DefragmentRequest{}))(t)
	Equal(t, "has a header", response.Header != nil, false)
	if after := Status(t, m); after.DbSize > 1_000_000 || after.DbSize < after.DbSizeInUse {
		t.Errorf("size %d, in use %d after defragmentation", after.DbSize, after.DbSizeInUse)
	}
	Equal(t, "hash stays", Must(Stub(t, m).HashKV(Context(t), &pb.HashKVRequest{}))(t).Hash, hash)
	got := Must(client.Get(Context(t), "kept"))(t)
	Equal(t, "revision of a key", got.Kvs[0].ModRevision, kept.Header.Revision)
	m.Kill()
	m.Start(t)
	m.AwaitReady(t)
	Equal(t, "hash after a restart", Must(Stub(t, m).HashKV(Context(t), &pb.HashKVRequest{}))(t).Hash, hash)
}

func TestDefragmentUnderLoadLosesNothing(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	stop, done := make(chan struct{}), make(chan int)
	go func() {
		acknowledged := 0
		for {
			select {
			case <-stop:
				done <- acknowledged
				return
			default:
				if _, err := client.Put(Context(t, 20*time.Second), "counter", "x"); err == nil {
					acknowledged++
				}
			}
		}
	}()
	for range 5 {
		Must(client.Defragment(Context(t, 30*time.Second), m.ClientURL))(t)
	}
	close(stop)
	acknowledged := <-done
	got := Must(client.Get(Context(t), "counter"))(t)
	Equal(t, "version of the key", got.Kvs[0].Version, acknowledged)
	Equal(t, "revision", got.Header.Revision, acknowledged+1)
}
