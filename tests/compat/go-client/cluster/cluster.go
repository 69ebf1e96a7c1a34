// Package cluster covers membership and the life of a cluster: the five Cluster calls and their guards, joining and
// leaving, refused starts, elections, lost and regained quorum, catch-up, and the promise that an acknowledged write
// is never lost. The functions here are shared with other suites.
package cluster

import (
	"context"
	"crypto/sha1"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

// MemberID is the documented id of a member: a hash of its sorted peer URLs and a suffix, which is the cluster token
// of a founding member, and the Unix time in decimal of one that was added later.
func MemberID(suffix string, peerURLs ...string) uint64 {
	sum := sha1.Sum([]byte(strings.Join(slices.Sorted(slices.Values(peerURLs)), "") + suffix))
	return binary.BigEndian.Uint64(sum[:8])
}

// ClusterID is the documented id of a cluster founded by these members.
func ClusterID(members ...uint64) uint64 {
	var all []byte
	for _, id := range slices.Sorted(slices.Values(members)) {
		all = binary.BigEndian.AppendUint64(all, id)
	}
	sum := sha1.Sum(all)
	return binary.BigEndian.Uint64(sum[:8])
}

// Stub is the Cluster service of one member, for requests that the official client would not send.
func Stub(t testing.TB, m *Member) pb.ClusterClient {
	t.Helper()
	return pb.NewClusterClient(m.Conn(t))
}

// Add adds a member. It asks again while the server calls the cluster unhealthy: links count only after 5 s.
func Add(t testing.TB, client *clientv3.Client, learner bool, peerURL string) *clientv3.MemberAddResponse {
	t.Helper()
	var added *clientv3.MemberAddResponse
	Eventually(t, 30*time.Second, "member add is accepted", func() bool {
		var err error
		if learner {
			added, err = client.MemberAddAsLearner(Context(t), []string{peerURL})
		} else {
			added, err = client.MemberAdd(Context(t), []string{peerURL})
		}
		failUnlessUnhealthy(t, err)
		return err == nil
	})
	return added
}

// Remove removes a member, with the patience of Add.
func Remove(t testing.TB, client *clientv3.Client, id uint64) *clientv3.MemberRemoveResponse {
	t.Helper()
	var removed *clientv3.MemberRemoveResponse
	Eventually(t, 30*time.Second, "member remove is accepted", func() bool {
		var err error
		removed, err = client.MemberRemove(Context(t), id)
		failUnlessUnhealthy(t, err)
		return err == nil
	})
	return removed
}

func failUnlessUnhealthy(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		WantError(t, err, codes.Unavailable, "etcdserver: unhealthy cluster")
	}
}

// Learner adds a learner to the cluster, starts it and waits until it has caught up with the key "learner-is-ready".
func Learner(t testing.TB, c *Cluster, name string) (*Member, uint64) {
	t.Helper()
	client := c.Members[0].Client(t)
	m := c.NewMember(t, name)
	id := Add(t, client, true, m.PeerURL).Member.ID
	m.Start(t)
	Must(client.Put(Context(t), "learner-is-ready", "yes"))(t)
	learner := m.Client(t)
	Eventually(t, 30*time.Second, "the learner has the data", func() bool {
		got, err := learner.Get(Context(t, 2*time.Second), "learner-is-ready", clientv3.WithSerializable())
		return err == nil && got.Count == 1
	})
	return m, id
}

// IDs are the member ids of a list, in its order.
func IDs(members []*pb.Member) []uint64 {
	var ids []uint64
	for _, m := range members {
		ids = append(ids, m.ID)
	}
	return ids
}

// IDOf is the id by which a running member calls itself.
func IDOf(t testing.TB, m *Member) uint64 {
	t.Helper()
	return Must(m.Client(t).Status(Context(t), m.ClientURL))(t).Header.MemberId
}

// Writer puts one new key after the other and remembers which puts were acknowledged, at which revision.
type Writer struct {
	mu           sync.Mutex
	acknowledged map[string]int64
	stop         context.CancelFunc
	done         chan struct{}
}

// StartWriter writes until Stop. Each put has a second.
func StartWriter(t testing.TB, client *clientv3.Client) *Writer {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	w := &Writer{acknowledged: map[string]int64{}, stop: stop, done: make(chan struct{})}
	t.Cleanup(w.Stop)
	go func() {
		defer close(w.done)
		for i := 0; ctx.Err() == nil; i++ {
			key := fmt.Sprintf("writer/%06d", i)
			once, cancel := context.WithTimeout(ctx, time.Second)
			put, err := client.Put(once, key, key)
			cancel()
			if err == nil {
				w.mu.Lock()
				w.acknowledged[key] = put.Header.Revision
				w.mu.Unlock()
			}
			time.Sleep(time.Millisecond)
		}
	}()
	return w
}

// Stop ends the writing.
func (w *Writer) Stop() { w.stop(); <-w.done }

// Count of puts acknowledged so far.
func (w *Writer) Count() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.acknowledged)
}

// AwaitMore waits until puts that began after the call were acknowledged too.
func (w *Writer) AwaitMore(t testing.TB) {
	t.Helper()
	before := w.Count() + 1 // one may have been under way
	Eventually(t, 15*time.Second, "writes are acknowledged again", func() bool { return w.Count() > before })
}

// Check fails unless a member serves every acknowledged write with its own value and revision.
func (w *Writer) Check(t testing.TB, client *clientv3.Client) {
	t.Helper()
	got := Must(client.Get(Context(t, 20*time.Second), "writer/", clientv3.WithPrefix()))(t)
	revisions := map[string]int64{}
	for _, kv := range got.Kvs {
		if string(kv.Key) != string(kv.Value) {
			t.Errorf("%s has value %q", kv.Key, kv.Value)
		}
		revisions[string(kv.Key)] = kv.ModRevision
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for key, revision := range w.acknowledged {
		if revisions[key] != revision {
			t.Errorf("%s was acknowledged at revision %d, the server has it at %d", key, revision, revisions[key])
		}
	}
}

// SameData waits until every running member has the hash of the first one at the current revision.
func SameData(t testing.TB, c *Cluster) {
	t.Helper()
	client := c.Client(t)
	var revision int64
	for _, m := range c.Members {
		if m.Running() {
			revision = Must(m.Client(t).Get(Context(t, 20*time.Second), "any"))(t).Header.Revision
			break
		}
	}
	hashes := map[uint32]string{}
	for _, m := range c.Members {
		if !m.Running() {
			continue
		}
		var hash *clientv3.HashKVResponse
		Eventually(t, 20*time.Second, m.Name+" has the current revision", func() bool {
			var err error
			hash, err = client.HashKV(Context(t), m.ClientURL, revision)
			return err == nil
		})
		hashes[hash.Hash] = m.Name
	}
	if len(hashes) != 1 {
		t.Errorf("at revision %d the members have different hashes: %v", revision, hashes)
	}
}

// WantLog fails unless the process printed this text, whether its quotes are escaped for JSON or not.
func WantLog(t testing.TB, m *Member, text string) {
	t.Helper()
	if !strings.Contains(strings.ReplaceAll(m.Log(), `\"`, `"`), text) {
		t.Errorf("%s did not print %q:\n%s", m.Name, text, m.Log())
	}
}
