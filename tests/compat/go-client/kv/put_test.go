package kv

import (
	"bytes"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	. "kv/go-client/harness"
)

func TestPutHeaderNamesClusterMemberTermAndRevision(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	status := Must(client.Status(Context(t), m.ClientURL))(t)
	first := Must(client.Put(Context(t), "a", "1"))(t).Header
	second := Must(client.Put(Context(t), "a", "1"))(t).Header
	if first == nil || second == nil {
		t.Fatal("no header")
	}
	Equal(t, "first write's revision", first.Revision, 2)
	Equal(t, "revision after the same value again", second.Revision, 3)
	Equal(t, "member id", first.MemberId, status.Leader)
	Equal(t, "cluster id", first.ClusterId, status.Header.GetClusterId())
	Equal(t, "term", first.RaftTerm, status.RaftTerm)
	if first.ClusterId == 0 || first.MemberId == 0 || first.RaftTerm == 0 {
		t.Errorf("header has a zero: %v", first)
	}
}

func TestPutCountsVersionsUntilTheKeyIsDeleted(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	put(t, client, "a=1")
	Equal(t, "new key", stored(t, client, "a"), "a=1 create 2 mod 2 version 1 lease 0")
	put(t, client, "b=", "a=2")
	Equal(t, "changed key", stored(t, client, "a"), "a=2 create 2 mod 4 version 2 lease 0")
	put(t, client, "a=2")
	Equal(t, "same value again", stored(t, client, "a"), "a=2 create 2 mod 5 version 3 lease 0")
	remove(t, client, "a")
	Equal(t, "deleted key", stored(t, client, "a"), "absent")
	put(t, client, "a=3")
	Equal(t, "second life", stored(t, client, "a"), "a=3 create 7 mod 7 version 1 lease 0")
}

func TestPutPrevKvIsTheWholeFormerPair(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	lease := Must(client.Grant(Context(t), 600))(t).ID
	previous := func(key, value string, options ...clientv3.OpOption) string {
		t.Helper()
		r := Must(client.Put(Context(t), key, value, append(options, clientv3.WithPrevKV())...))(t)
		return strings.ReplaceAll(full(r.PrevKv), leaseText(lease), "lease L")
	}
	Equal(t, "of a new key", previous("a", "1", clientv3.WithLease(lease)), "absent")
	Equal(t, "of a leased key", previous("a", "2"), "a=1 create 2 mod 2 version 1 lease L")
	Equal(t, "once it has no lease", previous("a", "3"), "a=2 create 2 mod 3 version 2 lease 0")
	remove(t, client, "a")
	Equal(t, "of a deleted key", previous("a", "4"), "absent")
	r := Must(stub.Put(Context(t), &pb.PutRequest{Key: []byte("a"), Value: []byte("5")}))(t)
	Equal(t, "when not asked for", full(r.PrevKv), "absent")
}

func TestPutCanKeepValueOrLease(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	lease := Must(client.Grant(Context(t), 600))(t).ID
	other := Must(client.Grant(Context(t), 600))(t).ID
	Must(client.Put(Context(t), "a", "old", clientv3.WithLease(lease)))(t)
	steps := []struct {
		rule    string
		request *pb.PutRequest
		want    string
	}{
		{"ignore_lease keeps the lease", &pb.PutRequest{Value: []byte("new"), IgnoreLease: true},
			"a=new create 2 mod 3 version 2 lease L"},
		{"both together only touch", &pb.PutRequest{IgnoreValue: true, IgnoreLease: true},
			"a=new create 2 mod 4 version 3 lease L"},
		{"ignore_value takes another lease", &pb.PutRequest{IgnoreValue: true, Lease: int64(other)},
			"a=new create 2 mod 5 version 4 lease M"},
		{"ignore_value with lease 0 detaches", &pb.PutRequest{IgnoreValue: true},
			"a=new create 2 mod 6 version 5 lease 0"},
		{"ignore_lease without a lease keeps none", &pb.PutRequest{Value: []byte("x"), IgnoreLease: true},
			"a=x create 2 mod 7 version 6 lease 0"},
	}
	name := strings.NewReplacer(leaseText(lease), "lease L", leaseText(other), "lease M")
	for _, step := range steps {
		step.request.Key = []byte("a")
		Must(stub.Put(Context(t), step.request))(t)
		Equal(t, step.rule, name.Replace(stored(t, client, "a")), step.want)
	}
	for _, id := range []clientv3.LeaseID{lease, other} {
		r := Must(client.TimeToLive(Context(t), id, clientv3.WithAttachedKeys()))(t)
		Equal(t, "keys of a lease that was left", len(r.Keys), 0)
	}
}

func TestPutRefusesAndWritesNothing(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	put(t, client, "exists=1")
	a, exists, v := []byte("a"), []byte("exists"), []byte("v")
	tests := []struct {
		rule    string
		request *pb.PutRequest
		code    codes.Code
		message string
	}{
		{"no key", &pb.PutRequest{}, codes.InvalidArgument, emptyKey},
		{"no key, with a value", &pb.PutRequest{Value: v}, codes.InvalidArgument, emptyKey},
		{"no key comes first", &pb.PutRequest{Value: v, IgnoreValue: true, IgnoreLease: true, Lease: 7},
			codes.InvalidArgument, emptyKey},
		{"value that is to be ignored", &pb.PutRequest{Key: exists, Value: v, IgnoreValue: true},
			codes.InvalidArgument, valueProvided},
		{"lease that is to be ignored", &pb.PutRequest{Key: exists, Lease: 7, IgnoreLease: true},
			codes.InvalidArgument, leaseProvided},
		{"value complaint before lease complaint",
			&pb.PutRequest{Key: exists, Value: v, IgnoreValue: true, Lease: 7, IgnoreLease: true},
			codes.InvalidArgument, valueProvided},
		{"value complaint before the missing key", &pb.PutRequest{Key: a, Value: v, IgnoreValue: true},
			codes.InvalidArgument, valueProvided},
		{"ignore_value of a missing key", &pb.PutRequest{Key: a, IgnoreValue: true}, codes.InvalidArgument, keyNotFound},
		{"ignore_lease of a missing key", &pb.PutRequest{Key: a, Value: v, IgnoreLease: true},
			codes.InvalidArgument, keyNotFound},
		{"unknown lease", &pb.PutRequest{Key: exists, Value: v, Lease: 7}, codes.NotFound, leaseNotFound},
		{"negative lease", &pb.PutRequest{Key: exists, Value: v, Lease: -1}, codes.NotFound, leaseNotFound},
		{"unknown lease before the missing key", &pb.PutRequest{Key: a, IgnoreValue: true, Lease: 7},
			codes.NotFound, leaseNotFound},
	}
	for _, test := range tests {
		t.Run(test.rule, func(t *testing.T) {
			_, err := stub.Put(Context(t), test.request)
			WantError(t, err, test.code, test.message)
		})
	}
	Equal(t, "revision", current(t, client), 2)
	Equal(t, "key", stored(t, client, "exists"), "exists=1 create 2 mod 2 version 1 lease 0")
}

func TestPutKeepsEveryByte(t *testing.T) {
	t.Parallel()
	client, _ := open(t)
	all := make([]byte, 256)
	for i := range all {
		all[i] = byte(i)
	}
	for rule, pair := range map[string][2]string{
		"empty value":           {"empty", ""},
		"zero byte key":         {"\x00", "zero"},
		"0xff key":              {"\xff\xff", "high"},
		"not UTF-8":             {"\xc3\x28", "\xfe\x00\xff"},
		"all bytes":             {string(all), string(all)},
		"key with a trail of 0": {"k\x00", "trail"},
	} {
		Must(client.Put(Context(t), pair[0], pair[1]))(t)
		r := Must(client.Get(Context(t), pair[0]))(t)
		if len(r.Kvs) != 1 || string(r.Kvs[0].Key) != pair[0] || string(r.Kvs[0].Value) != pair[1] {
			t.Errorf("%s: wrote %q, read %v", rule, pair, r.Kvs)
		}
	}
	Equal(t, "key without the trail", stored(t, client, "k"), "absent")
}

func TestPutSizeLimits(t *testing.T) {
	t.Parallel()
	client, stub := open(t)
	const limit = 1536 * 1024
	value := func(size int) string { return strings.Repeat("x", size) }

	Must(client.Put(Context(t), "fits", value(limit-512)))(t)
	_, err := client.Put(Context(t), "big", value(limit))
	WantError(t, err, codes.InvalidArgument, tooLarge)
	_, err = client.Put(Context(t), value(limit), "")
	WantError(t, err, codes.InvalidArgument, tooLarge)
	_, err = client.Put(Context(t), "client", value(2<<20))
	WantError(t, err, codes.ResourceExhausted, "trying to send message larger than max (2097165 vs. 2097152)")

	// The key takes 3 bytes, the value's tag and length 4.
	_, err = stub.Put(Context(t), &pb.PutRequest{Key: []byte("a"), Value: bytes.Repeat([]byte("x"), 2<<20-7)})
	WantError(t, err, codes.InvalidArgument, tooLarge)
	_, err = stub.Put(Context(t), &pb.PutRequest{Key: []byte("a"), Value: bytes.Repeat([]byte("x"), 2<<20-6)})
	WantError(t, err, codes.ResourceExhausted, "grpc: received message larger than max (2097153 vs. 2097152)")

	Equal(t, "revision", current(t, client), 2)
	r := Must(client.Get(Context(t), "fits"))(t)
	Equal(t, "length of the value that fits", len(nth(r.Kvs, 0).GetValue()), limit-512)
}
