package maintenance

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

const (
	get        = pb.AlarmRequest_GET
	activate   = pb.AlarmRequest_ACTIVATE
	deactivate = pb.AlarmRequest_DEACTIVATE
	none       = pb.AlarmType_NONE
	noSpace    = pb.AlarmType_NOSPACE
	corrupt    = pb.AlarmType_CORRUPT
)

func words(alarms []*pb.AlarmMember) string {
	var all []string
	for _, a := range alarms {
		all = append(all, fmt.Sprint(a.MemberID, " ", a.Alarm))
	}
	return strings.Join(all, ", ")
}

func TestAlarmsAreListedArmedAndDisarmed(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	for i, step := range []struct {
		action pb.AlarmRequest_AlarmAction
		id     uint64
		kind   pb.AlarmType
		want   string
	}{
		{get, 0, none, ""},
		{activate, 7, none, ""},
		{activate, 7, noSpace, "7 NOSPACE"},
		{activate, 7, noSpace, "7 NOSPACE"},
		{activate, 9, corrupt, "9 CORRUPT"},
		{get, 0, noSpace, "7 NOSPACE"},
		{get, 12345, corrupt, "9 CORRUPT"},
		{deactivate, 0, none, ""},
		{deactivate, 0, noSpace, ""},
		{deactivate, 7, none, ""},
		{deactivate, 9, noSpace, ""},
		{get, 0, corrupt, "9 CORRUPT"},
		{deactivate, 7, noSpace, "7 NOSPACE"},
		{deactivate, 7, noSpace, ""},
		{get, 0, none, "9 CORRUPT"},
		{deactivate, 9, corrupt, "9 CORRUPT"},
		{get, 0, none, ""},
	} {
		Equal(t, fmt.Sprint("alarms of step ", i), words(Alarm(t, m, step.action, step.id, step.kind)), step.want)
	}
}

func TestNoSpaceRefusesWhatNeedsSpace(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	Must(client.Put(Context(t), "a", "1"))(t)
	Must(client.Put(Context(t), "b", "2"))(t)
	lease := Must(client.Grant(Context(t), 1000))(t).ID
	own := Status(t, m).Header.MemberId
	Alarm(t, m, activate, own, noSpace)
	Equal(t, "errors in the status", strings.ReplaceAll(strings.Join(Status(t, m).Errors, ","), "  ", " "), fmt.Sprintf("memberID:%d alarm:NOSPACE", own))
	code, body := m.Get(t, "/health")
	Equal(t, "health", fmt.Sprint(code, " ", strings.TrimSpace(body)), `503 {"health":"false","reason":"ALARM NOSPACE"}`)

	for name, call := range map[string]func() error{
		"put":   func() error { _, err := client.Put(Context(t), "a", "2"); return err },
		"grant": func() error { _, err := client.Grant(Context(t), 100); return err },
		"txn that puts": func() error {
			_, err := client.Txn(Context(t)).Then(clientv3.OpPut("a", "2")).Commit()
			return err
		},
		"txn whose other branch puts": func() error {
			_, err := client.Txn(Context(t)).Then(clientv3.OpDelete("zz")).Else(clientv3.OpPut("a", "2")).Commit()
			return err
		},
		"txn that puts deep inside": func() error {
			inner := clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("a", "2")}, nil)
			_, err := client.Txn(Context(t)).Then(inner).Commit()
			return err
		},
	} {
		t.Run(name+" is refused", func(t *testing.T) {
			WantError(t, call(), codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded")
		})
	}
	for name, call := range map[string]func() error{
		"get":           func() error { _, err := client.Get(Context(t), "a"); return err },
		"delete":        func() error { _, err := client.Delete(Context(t), "b"); return err },
		"delete in txn": func() error { _, err := client.Txn(Context(t)).Then(clientv3.OpDelete("b")).Commit(); return err },
		"compact":       func() error { _, err := client.Compact(Context(t), 2); return err },
		"defragment":    func() error { _, err := client.Defragment(Context(t), m.ClientURL); return err },
		"keep-alive":    func() error { _, err := client.KeepAliveOnce(Context(t), lease); return err },
		"add a role":    func() error { _, err := client.RoleAdd(Context(t), "role"); return err },
		"add a learner": func() error {
			_, err := client.MemberAddAsLearner(Context(t), []string{"http://127.0.0.2:1"})
			return err
		},
		"hash of all":    func() error { _, err := client.HashKV(Context(t), m.ClientURL, 0); return err },
		"list the lease": func() error { _, err := client.Leases(Context(t)); return err },
	} {
		t.Run(name+" is served", func(t *testing.T) { WantError(t, call(), codes.OK, "") })
	}
	WantError(t, func() error { _, err := client.Revoke(Context(t), lease); return err }(), codes.OK, "")

	m.Restart(t)
	Equal(t, "alarm after a restart", words(Alarm(t, m, get, 0, none)), fmt.Sprintf("%d NOSPACE", own))
	_, err := client.Put(Context(t), "a", "2")
	WantError(t, err, codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded")
	Must(client.AlarmDisarm(Context(t), &clientv3.AlarmMember{}))(t)
	Must(client.Put(Context(t), "a", "2"))(t)
}

func TestCorruptRefusesAllChanges(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	Must(client.Put(Context(t), "a", "1"))(t)
	lease := Must(client.Grant(Context(t), 1000))(t).ID
	Alarm(t, m, activate, 5, corrupt)
	for name, call := range map[string]func() error{
		"put":     func() error { _, err := client.Put(Context(t), "a", "2"); return err },
		"delete":  func() error { _, err := client.Delete(Context(t), "a"); return err },
		"txn":     func() error { _, err := client.Txn(Context(t)).Then(clientv3.OpDelete("a")).Commit(); return err },
		"compact": func() error { _, err := client.Compact(Context(t), 1); return err },
		"grant":   func() error { _, err := client.Grant(Context(t), 100); return err },
		"revoke":  func() error { _, err := client.Revoke(Context(t), lease); return err },
	} {
		t.Run(name+" is refused", func(t *testing.T) {
			WantError(t, call(), codes.DataLoss, "etcdserver: corrupt cluster")
		})
	}
	got := Must(client.Get(Context(t), "a"))(t)
	Equal(t, "value", string(got.Kvs[0].Value), "1")
	Must(client.Txn(Context(t)).Then(clientv3.OpGet("a")).Commit())(t)
	ctx, cancel := context.WithCancel(Context(t))
	if r := <-client.Watch(ctx, "a", clientv3.WithRev(1)); len(r.Events) != 1 {
		t.Errorf("watch: %v, %v", r, r.Err())
	}
	cancel()
	code, body := m.Get(t, "/readyz/data_corruption")
	Equal(t, "readiness", fmt.Sprint(code, " ", strings.TrimSpace(body)), "503 [-]data_corruption failed: alarm activated: CORRUPT")
	Alarm(t, m, deactivate, 5, corrupt)
	Must(client.Delete(Context(t), "a"))(t)
}

func TestQuotaFromFullToFreeAgain(t *testing.T) {
	t.Parallel()
	m := Start(t, Options{Flags: []string{"--quota-backend-bytes", "16777216"}}).Members[0]
	client := m.Client(t)
	WantError(t, FillUntilFull(t, client, 500_000), codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded")
	own := Status(t, m).Header.MemberId
	Equal(t, "alarm", words(Alarm(t, m, get, 0, none)), fmt.Sprintf("%d NOSPACE", own))
	_, err := client.Put(Context(t), "small", "x")
	WantError(t, err, codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded")
	full := Status(t, m).DbSize
	if full < 14_000_000 || full > 64_000_000 {
		t.Errorf("the file has %d bytes", full)
	}

	deleted := Must(client.Delete(Context(t), "fill/", clientv3.WithPrefix()))(t)
	if deleted.Deleted < 20 {
		t.Errorf("only %d keys fitted", deleted.Deleted)
	}
	Must(client.Compact(Context(t, 20*time.Second), deleted.Header.Revision, clientv3.WithCompactPhysical()))(t)
	Must(client.Defragment(Context(t, 30*time.Second), m.ClientURL))(t)
	if size := Status(t, m).DbSize; size > 2_000_000 {
		t.Errorf("the file still has %d bytes", size)
	}
	_, err = client.Put(Context(t), "small", "x")
	WantError(t, err, codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded")
	Alarm(t, m, deactivate, own, noSpace)
	Must(client.Put(Context(t), "small", "x"))(t)
	Equal(t, "errors in the status", len(Status(t, m).Errors), 0)
}
