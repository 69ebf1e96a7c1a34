// Package maintenance covers the Maintenance service (status, alarms and quota, defragmentation, hashes, snapshots,
// downgrade), automatic compaction, crash safety of one member, stopping, damaged or foreign data directories, and
// the three ways to configure a server. The functions here are shared with other suites.
package maintenance

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	. "kv/go-client/harness"
)

// Stub is the Maintenance service of a member.
func Stub(t testing.TB, m *Member) pb.MaintenanceClient {
	t.Helper()
	return pb.NewMaintenanceClient(m.Conn(t))
}

// Alarm sends one alarm request and returns the alarms of the reply.
func Alarm(t testing.TB, m *Member, action pb.AlarmRequest_AlarmAction, id uint64, kind pb.AlarmType) []*pb.AlarmMember {
	t.Helper()
	return Must(Stub(t, m).Alarm(Context(t), &pb.AlarmRequest{Action: action, MemberID: id, Alarm: kind}))(t).Alarms
}

// Status of a member.
func Status(t testing.TB, m *Member) *pb.StatusResponse {
	t.Helper()
	return Must(Stub(t, m).Status(Context(t), &pb.StatusRequest{}))(t)
}

// SnapshotParts reads a whole snapshot stream.
func SnapshotParts(t testing.TB, m *Member) []*pb.SnapshotResponse {
	t.Helper()
	stream := Must(Stub(t, m).Snapshot(Context(t, 30*time.Second), &pb.SnapshotRequest{}))(t)
	var parts []*pb.SnapshotResponse
	for {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return parts
		}
		if err != nil {
			t.Fatal(err)
		}
		parts = append(parts, part)
	}
}

// Record is one change of a key as a member stores it.
type Record struct {
	Main, Sub int64
	Tombstone bool
	KV        *mvccpb.KeyValue
}

// HashOf is the documented hash of these records, in the given order.
func HashOf(t testing.TB, records []Record) uint32 {
	t.Helper()
	var text bytes.Buffer
	text.WriteString("key")
	for _, r := range records {
		var key []byte
		key = binary.BigEndian.AppendUint64(key, uint64(r.Main))
		key = append(key, '_')
		key = binary.BigEndian.AppendUint64(key, uint64(r.Sub))
		if r.Tombstone {
			key = append(key, 't')
		}
		text.Write(key)
		text.Write(Must(proto.Marshal(r.KV))(t))
	}
	return crc32.Checksum(text.Bytes(), crc32.MakeTable(crc32.Castagnoli))
}

// FillUntilFull puts values until one is refused and returns that error.
func FillUntilFull(t testing.TB, client *clientv3.Client, size int) error {
	t.Helper()
	value := strings.Repeat("v", size)
	for i := range 10_000 {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		_, err := client.Put(ctx, "fill/"+string(rune('a'+i%26))+strings.Repeat("x", i/26), value)
		cancel()
		if err != nil {
			return err
		}
	}
	t.Fatal("the quota was never reached")
	return nil
}
