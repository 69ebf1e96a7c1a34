// Package watch holds the rules of the Watch service: which events arrive, in which order, in which responses,
// with which headers, and how a watch is created, refused, cancelled, kept up to date and resumed.
//
// This file has what the tests share: one bare Watch RPC and a way to write events down as text.
package watch

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"kv/go-client/harness"
)

// Patience bounds every wait for a response; nothing is expected to take nearly so long.
const Patience = 60 * time.Second

// Stream is one Watch RPC, read by hand.
type Stream struct {
	t      testing.TB
	rpc    pb.Watch_WatchClient
	cancel context.CancelFunc
}

// Open starts a Watch RPC that ends with the test. The pairs are request metadata.
func Open(t testing.TB, conn grpc.ClientConnInterface, pairs ...string) *Stream {
	t.Helper()
	ctx, cancel := context.WithCancel(harness.Context(t, Patience))
	rpc, err := pb.NewWatchClient(conn).Watch(metadata.AppendToOutgoingContext(ctx, pairs...))
	if err != nil {
		t.Fatalf("open the watch stream: %v", err)
	}
	return &Stream{t: t, rpc: rpc, cancel: cancel}
}

// Ask sends a create request and does not wait for the answer.
func (s *Stream) Ask(r *pb.WatchCreateRequest) {
	s.t.Helper()
	s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}})
}

// Create sends a create request and returns the next response, which must be the answer to it.
func (s *Stream) Create(r *pb.WatchCreateRequest) *pb.WatchResponse {
	s.t.Helper()
	s.Ask(r)
	answer := s.Next()
	if !answer.Created {
		s.t.Fatalf("want the answer to a create request, got one for watch %d: canceled %v, events %.200s",
			answer.WatchId, answer.Canceled, Text(answer.Events))
	}
	return answer
}

// Watch creates a watch that must be accepted and returns its id.
func (s *Stream) Watch(r *pb.WatchCreateRequest) int64 {
	s.t.Helper()
	answer := s.Create(r)
	if answer.Canceled {
		s.t.Fatalf("the watch is refused: %v", answer)
	}
	return answer.WatchId
}

// Cancel sends a cancel request.
func (s *Stream) Cancel(id int64) {
	s.t.Helper()
	s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}})
}

// AskProgress sends a progress request.
func (s *Stream) AskProgress() {
	s.t.Helper()
	s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
}

// Empty sends a request that asks for nothing.
func (s *Stream) Empty() { s.t.Helper(); s.send(&pb.WatchRequest{}) }

// HalfClose ends the requests and leaves the responses open.
func (s *Stream) HalfClose() {
	if err := s.rpc.CloseSend(); err != nil {
		s.t.Fatalf("half-close: %v", err)
	}
}

// Close cancels the RPC.
func (s *Stream) Close() { s.cancel() }

// Next is the next response of any kind.
func (s *Stream) Next() *pb.WatchResponse {
	s.t.Helper()
	response, err := s.rpc.Recv()
	if err != nil {
		s.t.Fatalf("the watch stream ended: %v", err)
	}
	return response
}

// End reads up to the end of the stream and returns why it ended.
func (s *Stream) End() error {
	for {
		if _, err := s.rpc.Recv(); err != nil {
			return err
		}
	}
}

// Events reads responses with events until there are at least count of them.
func (s *Stream) Events(count int) []*mvccpb.Event {
	s.t.Helper()
	var events []*mvccpb.Event
	for len(events) < count {
		response := s.Next()
		if len(response.Events) == 0 {
			s.t.Fatalf("want events (%d of %d so far), got %v", len(events), count, response)
		}
		events = append(events, response.Events...)
	}
	return events
}

// Settle returns every response up to the server's word that the whole stream has seen this revision.
// It repeats the question, as a server stays silent while a watch is behind; so let it be the last reading.
func (s *Stream) Settle(revision int64) []*pb.WatchResponse {
	s.t.Helper()
	done, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		for {
			s.AskProgress()
			select {
			case <-done:
				return
			case <-time.After(500 * time.Millisecond):
			}
		}
	}()
	defer func() { close(done); <-stopped }()
	var before []*pb.WatchResponse
	for {
		response := s.Next()
		if response.WatchId == -1 && len(response.Events) == 0 && response.Header.Revision >= revision {
			return before
		}
		before = append(before, response)
	}
}

func (s *Stream) send(r *pb.WatchRequest) {
	s.t.Helper()
	if err := s.rpc.Send(r); err != nil {
		s.t.Errorf("send on the watch stream: %v", err)
	}
}

// Text writes events down, for example "PUT a=1 @2/3/2 | DELETE a= @0/4/0": type, key and value, then create
// revision, mod revision and version; a lease and a previous key-value follow when there are any.
func Text(events []*mvccpb.Event) string {
	var lines []string
	for _, event := range events {
		line := event.Type.String() + " " + keyValue(event.Kv)
		if event.PrevKv != nil {
			line += " was " + keyValue(event.PrevKv)
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, " | ")
}

// Keys are the keys of the events, in order, with a "-" in front of deleted ones.
func Keys(events []*mvccpb.Event) string {
	var keys []string
	for _, event := range events {
		sign := ""
		if event.Type == mvccpb.Event_DELETE {
			sign = "-"
		}
		keys = append(keys, sign+string(event.Kv.Key))
	}
	return strings.Join(keys, " ")
}

// InOrder fails unless the events are one a revision, from first to last without a gap.
func InOrder(t testing.TB, events []*mvccpb.Event, first, last int64) {
	t.Helper()
	next := first
	for _, event := range events {
		if event.Kv.ModRevision != next {
			t.Fatalf("event of revision %d where %d is due", event.Kv.ModRevision, next)
		}
		next++
	}
	if next != last+1 {
		t.Fatalf("the events end at revision %d, want %d", next-1, last)
	}
}

// Put writes one key through this member and returns its revision.
func Put(t testing.TB, m *harness.Member, key, value string) int64 {
	t.Helper()
	request := &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
	return harness.Must(pb.NewKVClient(m.Conn(t)).Put(harness.Context(t, Patience), request))(t).Header.Revision
}

// Fill writes this many revisions, 32 at a time, all on one key, and returns the last of them.
func Fill(t testing.TB, kv clientv3.KV, key, value string, count int) int64 {
	t.Helper()
	ctx, left := harness.Context(t, Patience), make(chan int, count)
	for i := range count {
		left <- i
	}
	close(left)
	var workers sync.WaitGroup
	var last atomic.Int64
	for range 32 {
		workers.Go(func() {
			for range left {
				response, err := kv.Put(ctx, key, value)
				if err != nil {
					t.Errorf("put: %v", err)
					return
				}
				for seen := last.Load(); seen < response.Header.Revision && !last.CompareAndSwap(seen, response.Header.Revision); {
					seen = last.Load()
				}
			}
		})
	}
	workers.Wait()
	return last.Load()
}

func keyValue(kv *mvccpb.KeyValue) string {
	text := fmt.Sprintf("%s=%s @%d/%d/%d", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version)
	if kv.Lease != 0 {
		text += fmt.Sprintf(" lease %d", kv.Lease)
	}
	return text
}
