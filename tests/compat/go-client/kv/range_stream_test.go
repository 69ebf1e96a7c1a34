package kv

import (
	"errors"
	"fmt"
	"io"
	"math"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	. "kv/go-client/harness"
)

// stream reads a RangeStream to its end.
func stream(t testing.TB, stub pb.KVClient, request *pb.RangeRequest) ([]*pb.RangeResponse, error) {
	t.Helper()
	s := Must(stub.RangeStream(Context(t), request))(t)
	var chunks []*pb.RangeResponse
	for {
		r, err := s.Recv()
		if errors.Is(err, io.EOF) {
			return chunks, nil
		}
		if err != nil {
			return chunks, err
		}
		chunks = append(chunks, r.RangeResponse)
	}
}

// numbered writes n keys "k000", "k001" ... with this value, 100 to a txn.
func numbered(t testing.TB, c clientv3.KV, n int, value string) {
	t.Helper()
	for start := 0; start < n; start += 100 {
		var ops []clientv3.Op
		for i := start; i < min(n, start+100); i++ {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("k%03d", i), value))
		}
		Must(c.Txn(Context(t)).Then(ops...).Commit())(t)
	}
}

func TestRangeStreamMergesToWhatRangeAnswers(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	numbered(t, client, 95, "v")
	put(t, client, "k050=changed", "z=")
	remove(t, client, "k002")
	requests := map[string]*pb.RangeRequest{
		"everything":            {Key: []byte{0}, RangeEnd: []byte{0}},
		"part":                  {Key: []byte("k010"), RangeEnd: []byte("k060")},
		"one key":               {Key: []byte("k050")},
		"missing key":           {Key: []byte("missing")},
		"empty range":           {Key: []byte("k9"), RangeEnd: []byte("k1")},
		"from a key on":         {Key: []byte("k090"), RangeEnd: []byte{0}},
		"limit 1":               {Key: []byte("k"), RangeEnd: []byte("l"), Limit: 1},
		"limit of one chunk":    {Key: []byte("k"), RangeEnd: []byte("l"), Limit: 10},
		"limit inside a chunk":  {Key: []byte("k"), RangeEnd: []byte("l"), Limit: 33},
		"limit one less":        {Key: []byte("k"), RangeEnd: []byte("l"), Limit: 93},
		"limit exact":           {Key: []byte("k"), RangeEnd: []byte("l"), Limit: 94},
		"limit above":           {Key: []byte("k"), RangeEnd: []byte("l"), Limit: 95},
		"negative limit":        {Key: []byte("k"), RangeEnd: []byte("l"), Limit: -1},
		"greatest limit":        {Key: []byte("k"), RangeEnd: []byte("l"), Limit: math.MaxInt64},
		"past":                  {Key: []byte("k"), RangeEnd: []byte("l"), Revision: 2},
		"before all":            {Key: []byte("k"), RangeEnd: []byte("l"), Revision: 1},
		"negative revision":     {Key: []byte("k"), RangeEnd: []byte("l"), Revision: -1},
		"past with limit":       {Key: []byte("k"), RangeEnd: []byte("l"), Revision: 3, Limit: 50},
		"keys only":             {Key: []byte("k"), RangeEnd: []byte("l"), KeysOnly: true, Limit: 40},
		"count only":            {Key: []byte("k"), RangeEnd: []byte("l"), CountOnly: true},
		"count only with limit": {Key: []byte("k"), RangeEnd: []byte("l"), CountOnly: true, Limit: 3},
		"serializable":          {Key: []byte("k"), RangeEnd: []byte("l"), Serializable: true},
		"key ascending":         {Key: []byte("k"), RangeEnd: []byte("l"), SortOrder: ascend},
	}
	for name, request := range requests {
		want := Must(stub.Range(Context(t), request))(t)
		chunks, err := stream(t, stub, request)
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		got := &pb.RangeResponse{}
		for _, chunk := range chunks {
			proto.Merge(got, chunk)
		}
		if !proto.Equal(got, want) {
			t.Errorf("%s: stream has %d of %d, more %t, header %v\nrange has %d of %d, more %t, header %v", name,
				len(got.Kvs), got.Count, got.More, got.Header, len(want.Kvs), want.Count, want.More, want.Header)
		}
	}
	merged := Must(clientv3.GetStreamToGetResponse(Must(client.GetStream(Context(t), "k", clientv3.WithPrefix()))(t)))(t)
	Equal(t, "client's merge", fmt.Sprint(len(merged.Kvs), merged.Count, merged.More, merged.Header.GetRevision()), "94 94 false 5")
}

func TestRangeStreamTellsHeaderMoreAndCountOnlyAtTheEnd(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	numbered(t, client, 100, "v")
	put(t, client, "z=")
	for _, limit := range []int64{0, 70} {
		chunks, err := stream(t, stub, &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Limit: limit, Revision: 2})
		WantError(t, err, codes.OK, "")
		var sizes []int
		for i, chunk := range chunks {
			sizes = append(sizes, len(chunk.Kvs))
			last := i == len(chunks)-1
			if last != (chunk.Header != nil) || last != (chunk.Count == 100) || !last && (chunk.More || chunk.Count != 0) {
				t.Errorf("limit %d: chunk %d of %d: header %v, count %d, more %t",
					limit, i+1, len(chunks), chunk.Header, chunk.Count, chunk.More)
			}
		}
		final := nth(chunks, len(chunks)-1)
		Equal(t, "header is the present", final.GetHeader().GetRevision(), 3)
		Equal(t, "more", final.GetMore(), limit != 0)
		want := map[int64]string{0: "[10 20 40 30]", 70: "[10 20 40]"}[limit]
		Equal(t, fmt.Sprintf("chunks with limit %d", limit), sizes, want)
	}
}

func TestRangeStreamOfNothingIsOneMessage(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=1")
	for name, request := range map[string]*pb.RangeRequest{
		"missing key": {Key: []byte("b")},
		"empty range": {Key: []byte("b"), RangeEnd: []byte("a")},
		"only a past": {Key: []byte("a"), Revision: 1},
		"count only":  {Key: []byte("b"), CountOnly: true},
	} {
		chunks, err := stream(t, stub, request)
		WantError(t, err, codes.OK, "")
		only := nth(chunks, 0)
		got := fmt.Sprint(len(chunks), len(only.GetKvs()), only.GetHeader().GetRevision(), only.GetCount(), only.GetMore())
		Equal(t, name+": chunks, kvs, revision, count, more", got, "1 0 2 0 false")
	}
}

func TestRangeStreamRefuses(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "a=1", "a=2", "a=3")
	Must(client.Compact(Context(t), 3))(t)
	a := []byte("a")
	const noSort, noFilter = "RangeStream does not support custom sort orders", "RangeStream does not support revision filters"
	tests := []struct {
		rule    string
		request *pb.RangeRequest
		code    codes.Code
		message string
	}{
		{"no key", &pb.RangeRequest{}, codes.InvalidArgument, emptyKey},
		{"unknown order", &pb.RangeRequest{Key: a, SortOrder: 3}, codes.InvalidArgument, badSort},
		{"unknown target", &pb.RangeRequest{Key: a, SortTarget: 5}, codes.InvalidArgument, badSort},
		{"unknown target before custom order", &pb.RangeRequest{Key: a, SortTarget: 5, SortOrder: descend},
			codes.InvalidArgument, badSort},
		{"key descending", &pb.RangeRequest{Key: a, SortOrder: descend}, codes.Unimplemented, noSort},
		{"by mod", &pb.RangeRequest{Key: a, SortOrder: ascend, SortTarget: byMod}, codes.Unimplemented, noSort},
		{"by value", &pb.RangeRequest{Key: a, SortOrder: descend, SortTarget: byValue}, codes.Unimplemented, noSort},
		{"least mod", &pb.RangeRequest{Key: a, MinModRevision: 1}, codes.Unimplemented, noFilter},
		{"greatest mod", &pb.RangeRequest{Key: a, MaxModRevision: 1}, codes.Unimplemented, noFilter},
		{"least create", &pb.RangeRequest{Key: a, MinCreateRevision: 1}, codes.Unimplemented, noFilter},
		{"greatest create", &pb.RangeRequest{Key: a, MaxCreateRevision: -1}, codes.Unimplemented, noFilter},
		{"sort before filter", &pb.RangeRequest{Key: a, SortOrder: descend, MinModRevision: 1}, codes.Unimplemented, noSort},
		{"filter before revision", &pb.RangeRequest{Key: a, Revision: 99, MinModRevision: 1}, codes.Unimplemented, noFilter},
		{"future", &pb.RangeRequest{Key: a, Revision: 5}, codes.OutOfRange, futureRev},
		{"compacted", &pb.RangeRequest{Key: a, Revision: 2}, codes.OutOfRange, compacted},
		{"compacted, count only", &pb.RangeRequest{Key: a, Revision: 2, CountOnly: true}, codes.OutOfRange, compacted},
	}
	for _, test := range tests {
		t.Run(test.rule, func(t *testing.T) {
			chunks, err := stream(t, stub, test.request)
			WantError(t, err, test.code, test.message)
			Equal(t, "chunks before the error", len(chunks), 0)
		})
	}
}

func TestRangeStreamStaysAtItsRevisionWhileWritesGoOn(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	numbered(t, client, 300, string(make([]byte, 10_000))) // far more than one flow-control window
	s := Must(stub.RangeStream(Context(t), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}))(t)
	first := Must(s.Recv())(t)
	put(t, client, "k000a=new", "k299=new", "k999=new")
	remove(t, client, "k298")
	kvs, last := first.RangeResponse.Kvs, first.RangeResponse
	for {
		r, err := s.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		last = Must(r, err)(t).RangeResponse
		kvs = append(kvs, last.Kvs...)
	}
	Equal(t, "keys", len(kvs), 300)
	Equal(t, "count", last.Count, 300)
	Equal(t, "header", last.Header.GetRevision(), 4)
	for i, kv := range kvs {
		if string(kv.Key) != fmt.Sprintf("k%03d", i) || kv.ModRevision > 4 || len(kv.Value) != 10_000 {
			t.Fatalf("key %d is %s, mod %d, %d bytes", i, kv.Key, kv.ModRevision, len(kv.Value))
		}
	}
}
