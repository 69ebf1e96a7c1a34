package maintenance

import (
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

func TestPeriodicCompactionKeepsThePeriod(t *testing.T) {
	t.Parallel()
	for _, retention := range []string{"2s", "1"} {
		t.Run(retention, func(t *testing.T) {
			t.Parallel()
			m := Start(t, Options{Flags: []string{"--auto-compaction-retention", retention}}).Members[0]
			client := m.Client(t)
			first := Must(client.Put(Context(t), "key", "1"))(t).Header.Revision
			Must(client.Put(Context(t), "key", "2"))(t)
			written := time.Now()
			read := func() error {
				_, err := client.Get(Context(t), "key", clientv3.WithRev(first))
				return err
			}
			if retention == "1" { // hours
				time.Sleep(4 * time.Second)
				WantError(t, read(), codes.OK, "")
				return
			}
			Eventually(t, 20*time.Second, "the old revision is gone", func() bool { return read() != nil })
			WantError(t, read(), codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")
			if age := time.Since(written); age < time.Second {
				t.Errorf("compacted after %v", age)
			}
			Equal(t, "current value", string(Must(client.Get(Context(t), "key"))(t).Kvs[0].Value), "2")
		})
	}
}

func TestCompactionRetentionThatIsRefused(t *testing.T) {
	t.Parallel()
	for _, retention := range []string{"soon", "-1", "1.5", "1 h"} {
		t.Run(retention, func(t *testing.T) {
			t.Parallel()
			m := Prepare(t).Members[0]
			m.Flags = append(m.Flags, "--auto-compaction-retention", retention)
			refused(t, m, 1, "error parsing CompactionRetention")
		})
	}
}

func TestPhysicalCompactionOfALongHistory(t *testing.T) {
	t.Parallel()
	m := Start(t, Options{Flags: []string{"--compaction-batch-limit", "10", "--compaction-sleep-interval", "1ms"}}).Members[0]
	client := m.Client(t)
	var last int64
	for i := range 1000 {
		last = Must(client.Put(Context(t), fmt.Sprintf("key%d", i%3), fmt.Sprint(i)))(t).Header.Revision
	}
	before := Must(client.HashKV(Context(t), m.ClientURL, last))(t)
	Must(client.Compact(Context(t, 30*time.Second), last-1, clientv3.WithCompactPhysical()))(t)
	after := Must(client.HashKV(Context(t), m.ClientURL, last))(t)
	if before.Hash == after.Hash || after.CompactRevision != last-1 {
		t.Errorf("hash %d then %d, compact revision %d", before.Hash, after.Hash, after.CompactRevision)
	}
	_, err := client.Compact(Context(t), last-1)
	WantError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")
	_, err = client.Compact(Context(t), last+1)
	WantError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
	m.Restart(t)
	again := Must(client.HashKV(Context(t), m.ClientURL, last))(t)
	Equal(t, "hash after a restart", again.Hash, after.Hash)
	Equal(t, "keys", Must(client.Get(Context(t), "key", clientv3.WithPrefix()))(t).Count, 3)
}
