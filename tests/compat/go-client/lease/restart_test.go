package lease

import (
	"testing"
	"time"

	. "kv/go-client/harness"
)

func TestLeasesSurviveARestart(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name    string
		restart func(*testing.T, *Member)
	}{
		{"Stopped", func(t *testing.T, m *Member) { m.Restart(t) }},
		{"Killed", func(t *testing.T, m *Member) { m.Kill(); m.Start(t); m.AwaitReady(t) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := Start(t).Members[0]
			Grant(t, m, 1, 600)
			Grant(t, m, -2, 10)
			Grant(t, m, 3, 600)
			Put(t, m, "a", 1)
			Put(t, m, "b", 1)
			Put(t, m, "moved", 1)
			Put(t, m, "moved", -2)
			Put(t, m, "detached", 1)
			Put(t, m, "detached", 0)
			Must(m.Client(t).Revoke(Context(t), 3))(t)
			Eventually(t, Patience, "5 s are left of 10 s", func() bool { return Find(t, m, -2).TTL <= 5 })
			c.restart(t, m)

			restarted := Find(t, m, -2)
			if restarted.TTL < 7 {
				t.Errorf("%d s are left of 10 s right after the restart, want the full time again", restarted.TTL)
			}
			Equal(t, "granted TTL", restarted.GrantedTTL, 10)
			Equal(t, "its keys", Names(restarted.Keys), []string{"moved"})
			Equal(t, "leases", All(t, m), []int64{-2, 1})
			Equal(t, "keys of the long lease", Names(Find(t, m, 1).Keys), []string{"a", "b"})
			Equal(t, "TTL of a renewal", OpenRenewals(t, m.Conn(t)).Renew(1).TTL, 600)

			before := Must(m.Client(t).Get(Context(t), "a"))(t).Header.Revision
			Equal(t, "revision of the revocation", Must(m.Client(t).Revoke(Context(t), 1))(t).Header.Revision, before+1)
			Equal(t, "a exists", Exists(t, m, "a"), false)
			Equal(t, "detached exists", Exists(t, m, "detached"), true)
			Equal(t, "moved exists", Exists(t, m, "moved"), true)
		})
	}
}

func TestALeaseExpiresAfterARestart(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Grant(t, m, 1, 2)
	Put(t, m, "a", 1)
	m.Kill()
	m.Start(t)
	m.AwaitReady(t)
	Eventually(t, 2*time.Second+slack, "the key is gone", func() bool { return !Exists(t, m, "a") })
	Equal(t, "leases", All(t, m), []int64(nil))
}
