package maintenance

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	. "kv/go-client/harness"
)

const (
	validate = pb.DowngradeRequest_VALIDATE
	enable   = pb.DowngradeRequest_ENABLE
	cancel   = pb.DowngradeRequest_CANCEL
)

func TestDowngradeChecksItsTarget(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	stub := Stub(t, m)
	for _, action := range []pb.DowngradeRequest_DowngradeAction{validate, enable} {
		for version, want := range map[string]string{
			"":          "etcdserver: wrong downgrade target version format",
			"three":     "etcdserver: wrong downgrade target version format",
			"3":         "etcdserver: wrong downgrade target version format",
			"3.6.0.0":   "etcdserver: wrong downgrade target version format",
			"3.5":       "etcdserver: invalid downgrade target version",
			"3.7":       "etcdserver: invalid downgrade target version",
			"3.8.0":     "etcdserver: invalid downgrade target version",
			"2.3":       "etcdserver: invalid downgrade target version",
			"4.6.0":     "etcdserver: invalid downgrade target version",
			"3.5.99":    "etcdserver: invalid downgrade target version",
			"3.7.1-rc1": "etcdserver: invalid downgrade target version",
		} {
			_, err := stub.Downgrade(Context(t), &pb.DowngradeRequest{Action: action, Version: version})
			WantError(t, err, codes.InvalidArgument, want)
			if t.Failed() {
				t.Fatalf("%v %q", action, version)
			}
		}
	}
	_, err := stub.Downgrade(Context(t), &pb.DowngradeRequest{Action: 9, Version: "3.6"})
	WantError(t, err, codes.Unknown, "etcdserver: unknown method")
	Equal(t, "enabled", Status(t, m).DowngradeInfo.Enabled, false)
}

func TestDowngradeIsEnabledOnceAndCancelled(t *testing.T) {
	t.Parallel()
	m := Start(t, Options{Flags: []string{"--downgrade-check-time", "0"}}).Members[0] // nothing happens by itself
	stub := Stub(t, m)
	call := func(action pb.DowngradeRequest_DowngradeAction, version string) error {
		t.Helper()
		response, err := stub.Downgrade(Context(t), &pb.DowngradeRequest{Action: action, Version: version})
		if err == nil {
			Equal(t, "version in the reply", response.Version, "3.7")
		}
		return err
	}
	WantError(t, call(cancel, ""), codes.OK, "")
	WantError(t, call(validate, "3.6"), codes.OK, "")
	WantError(t, call(validate, "3.6.4"), codes.OK, "")
	Equal(t, "enabled by validation", Status(t, m).DowngradeInfo.Enabled, false)
	WantError(t, call(enable, "3.6.2"), codes.OK, "")
	s := Status(t, m)
	Equal(t, "enabled", s.DowngradeInfo.Enabled, true)
	Equal(t, "target", s.DowngradeInfo.TargetVersion, "3.6.0")
	for _, action := range []pb.DowngradeRequest_DowngradeAction{validate, enable} {
		WantError(t, call(action, "3.6"), codes.FailedPrecondition, "etcdserver: cluster has a downgrade job in progress")
	}
	WantError(t, call(enable, "3.4"), codes.InvalidArgument, "etcdserver: invalid downgrade target version")
	Must(m.Client(t).Put(Context(t), "key", "writes go on"))(t)
	WantError(t, call(cancel, ""), codes.OK, "")
	s = Status(t, m)
	Equal(t, "enabled", s.DowngradeInfo.Enabled, false)
	Equal(t, "target", s.DowngradeInfo.TargetVersion, "")
}
