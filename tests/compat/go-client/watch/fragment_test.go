package watch

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	. "kv/go-client/harness"
)

// threshold is max-request-bytes and 512 KiB more, both at their defaults.
const threshold = 1536<<10 + 512<<10

func TestABigResponseIsSplitOnlyOnRequest(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	value := strings.Repeat("v", 700<<10)
	for i := range 7 {
		Must(client.Put(Context(t), fmt.Sprintf("a%d", i), value))(t)
	}
	last := Must(client.Delete(Context(t), "a", clientv3.WithPrefix()))(t).Header.Revision
	request := func(fragment bool) *pb.WatchCreateRequest {
		return &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b"), StartRevision: 2, Fragment: fragment, WatchId: 5}
	}
	const keys = "a0 a1 a2 a3 a4 a5 a6 -a0 -a1 -a2 -a3 -a4 -a5 -a6"

	t.Run("NotAsked", func(t *testing.T) {
		s := Open(t, m.Conn(t))
		s.Watch(request(false))
		response := s.Next()
		Equal(t, "keys", Keys(response.Events), keys)
		Equal(t, "fragment", response.Fragment, false)
	})
	t.Run("Asked", func(t *testing.T) {
		s := Open(t, m.Conn(t))
		s.Watch(request(true))
		var events []*mvccpb.Event
		for piece := 1; ; piece++ {
			response := s.Next()
			if size := proto.Size(response); size >= threshold {
				t.Errorf("piece %d has %d bytes, the limit is %d", piece, size, threshold)
			}
			Equal(t, "watch id", response.WatchId, 5)
			Equal(t, "revision", response.Header.Revision, last)
			events = append(events, response.Events...)
			Equal(t, "fragment", response.Fragment, len(events) < 14)
			if !response.Fragment {
				Equal(t, "pieces", piece, 4)
				break
			}
		}
		Equal(t, "keys", Keys(events), keys)
	})
	t.Run("TheOfficialClientPutsItTogether", func(t *testing.T) {
		response := <-client.Watch(Context(t, Patience), "a", clientv3.WithPrefix(), clientv3.WithRev(2), clientv3.WithFragment())
		Equal(t, "keys", Keys(response.Events), keys)
	})
	t.Run("SmallOnesStayWhole", func(t *testing.T) {
		s := Open(t, m.Conn(t))
		s.Watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b"), Fragment: true})
		Must(client.Txn(Context(t)).Then(clientv3.OpPut("a0", ""), clientv3.OpPut("a1", "")).Commit())(t)
		response := s.Next()
		Equal(t, "keys", Keys(response.Events), "a0 a1")
		Equal(t, "fragment", response.Fragment, false)
	})
}
