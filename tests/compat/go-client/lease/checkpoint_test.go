package lease

import (
	"strings"
	"testing"
	"time"

	. "kv/go-client/harness"
)

func TestCheckpointGates(t *testing.T) {
	t.Parallel()
	t.Run("BothOn", func(t *testing.T) {
		m := Start(t, Options{Flags: []string{"--feature-gates", "LeaseCheckpoint=true,LeaseCheckpointPersist=true"}}).Members[0]
		Grant(t, m, 1, 600)
		Put(t, m, "a", 1)
		m.Restart(t)
		Equal(t, "keys", Names(Find(t, m, 1).Keys), []string{"a"})
		Equal(t, "TTL of a renewal", OpenRenewals(t, m.Conn(t)).Renew(1).TTL, 600)
	})
	t.Run("CheckpointAlone", func(t *testing.T) {
		m := Start(t, Options{Flags: []string{"--feature-gates", "LeaseCheckpoint=true"}}).Members[0]
		Equal(t, "TTL", Grant(t, m, 1, 600).TTL, 600)
	})
	t.Run("PersistAloneIsRefused", func(t *testing.T) {
		c := Start(t)
		c.Members[0].Stop(t)
		m := c.Members[0]
		m.Flags = append(m.Flags, "--feature-gates", "LeaseCheckpointPersist=true")
		m.Start(t)
		Equal(t, "exit code", m.AwaitExit(t, 20*time.Second), 1)
		if want := "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint"; !strings.Contains(m.Log(), want) {
			t.Errorf("the log does not say %q", want)
		}
	})
}
