package kv

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	. "kv/go-client/harness"
)

func TestCompactTakesEachRevisionOnceAndInOrder(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=1", "a=2", "a=3", "a=4") // to revision 5
	steps := []struct {
		revision int64
		code     codes.Code
		message  string
	}{
		{-1, codes.OutOfRange, compacted}, {0, codes.OK, ""}, {0, codes.OutOfRange, compacted}, {6, codes.OutOfRange, futureRev},
		{3, codes.OK, ""}, {3, codes.OutOfRange, compacted}, {2, codes.OutOfRange, compacted}, {0, codes.OutOfRange, compacted},
		{4, codes.OK, ""}, {6, codes.OutOfRange, futureRev}, {5, codes.OK, ""}, {5, codes.OutOfRange, compacted},
	}
	for i, step := range steps {
		r, err := stub.Compact(Context(t), &pb.CompactionRequest{Revision: step.revision, Physical: i%2 == 0})
		wantRefusal(t, fmt.Sprintf("step %d, compact %d", i, step.revision), err, step.code, step.message)
		if err == nil {
			Equal(t, "compacting makes no revision", r.Header.GetRevision(), 5)
		}
	}
	Equal(t, "a", stored(t, client, "a"), "a=4 create 2 mod 5 version 4 lease 0")
	Equal(t, "next write", put(t, client, "a=5"), 6)
}

func TestCompactKeepsWhatIsReadableFromItsRevisionOn(t *testing.T) {
	t.Parallel()
	for _, physical := range []bool{false, true} {
		t.Run(fmt.Sprintf("physical %t", physical), func(t *testing.T) {
			t.Parallel()
			client, _ := open(t)
			put(t, client, "old=1", "gone=1", "back=1", "a=1", "a=2") // 2 to 6
			remove(t, client, "gone")                                 // 7
			remove(t, client, "back")                                 // 8
			put(t, client, "back=2", "a=3")                           // 9, 10
			var options []clientv3.CompactOption
			if physical {
				options = append(options, clientv3.WithCompactPhysical())
			}
			Equal(t, "header", Must(client.Compact(Context(t), 8, options...))(t).Header.GetRevision(), 10)
			for revision, want := range map[int64]string{
				8: "a=2 old=1", 9: "a=2 back=2 old=1", 10: "a=3 back=2 old=1", 0: "a=3 back=2 old=1",
			} {
				r := Must(client.Get(Context(t), "a", clientv3.WithFromKey(), clientv3.WithRev(revision)))(t)
				Equal(t, fmt.Sprintf("at %d", revision), contents(r.Kvs), want)
				Equal(t, "header", r.Header.GetRevision(), 10)
			}
			for _, revision := range []int64{1, 2, 7} {
				for _, option := range []clientv3.OpOption{
					clientv3.WithFromKey(), clientv3.WithCountOnly(), clientv3.WithKeysOnly(), clientv3.WithSerializable(),
				} {
					_, err := client.Get(Context(t), "a", option, clientv3.WithRev(revision))
					WantError(t, err, codes.OutOfRange, compacted)
				}
			}
			Equal(t, "untouched pair", stored(t, client, "old"), "old=1 create 2 mod 2 version 1 lease 0")
			Equal(t, "second life", stored(t, client, "back"), "back=2 create 9 mod 9 version 1 lease 0")
		})
	}
}

func TestCompactionIsRememberedOverARestart(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	put(t, client, "a=1", "a=2", "b=1") // 4
	remove(t, client, "a")              // 5
	remove(t, client, "b")              // 6
	Must(client.Compact(Context(t), 6, clientv3.WithCompactPhysical()))(t)
	m.Restart(t)
	r := Must(client.Get(Context(t), "\x00", clientv3.WithFromKey(), clientv3.WithRev(6)))(t)
	Equal(t, "nothing is left, but the revision", fmt.Sprint(r.Count, r.Header.GetRevision()), "0 6")
	_, err := client.Get(Context(t), "a", clientv3.WithRev(5))
	WantError(t, err, codes.OutOfRange, compacted)
	_, err = client.Compact(Context(t), 6)
	WantError(t, err, codes.OutOfRange, compacted)
	_, err = client.Compact(Context(t), 7)
	WantError(t, err, codes.OutOfRange, futureRev)
	put(t, client, "a=3")
	Equal(t, "third life", stored(t, client, "a"), "a=3 create 7 mod 7 version 1 lease 0")
}

func TestHistoryIsReadableOverARestart(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	put(t, client, "a=1", "a=2", "b=1") // 4
	Must(client.Compact(Context(t), 3))(t)
	remove(t, client, "a") // 5
	m.Kill()
	m.Start(t)
	m.AwaitReady(t)
	for revision, want := range map[int64]string{3: "a=2", 4: "a=2 b=1", 5: "b=1"} {
		r := Must(client.Get(Context(t), "a", clientv3.WithFromKey(), clientv3.WithRev(revision)))(t)
		Equal(t, fmt.Sprintf("at %d", revision), contents(r.Kvs), want)
	}
	_, err := client.Get(Context(t), "a", clientv3.WithRev(2))
	WantError(t, err, codes.OutOfRange, compacted)
	Equal(t, "next revision", put(t, client, "c=1"), 6)
}

func TestCompactLimitsWhichRevisionsCanBeHashed(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	put(t, client, "a=1", "a=2", "b=1", "a=3") // 5
	hash := func(revision int64) *clientv3.HashKVResponse {
		t.Helper()
		return Must(client.HashKV(Context(t), m.ClientURL, revision))(t)
	}
	before := hash(4)
	Equal(t, "before", fmt.Sprint(before.CompactRevision, before.HashRevision, before.Header.GetRevision()), "-1 4 5")
	Equal(t, "present", fmt.Sprint(hash(0).HashRevision, hash(0).Hash == hash(5).Hash, hash(5).Hash == before.Hash), "5 true false")
	Must(client.Compact(Context(t), 3, clientv3.WithCompactPhysical()))(t)
	Equal(t, "after", fmt.Sprint(hash(4).CompactRevision, hash(4).HashRevision, hash(4).Header.GetRevision()), "3 4 5")
	if hash(4).Hash == before.Hash {
		t.Error("compaction dropped a pair and the hash is the same")
	}
	_, err := client.HashKV(Context(t), m.ClientURL, 2)
	WantError(t, err, codes.OutOfRange, compacted)
	_, err = client.HashKV(Context(t), m.ClientURL, 6)
	WantError(t, err, codes.OutOfRange, futureRev)
}
