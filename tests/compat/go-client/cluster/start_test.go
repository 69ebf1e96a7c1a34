package cluster

import (
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	. "kv/go-client/harness"
)

// refused starts a member that must end by itself with this code and text, without a data directory.
func refused(t *testing.T, m *Member, code int, text string) {
	t.Helper()
	m.Start(t)
	Equal(t, "exit code", m.AwaitExit(t, 40*time.Second), code)
	WantLog(t, m, text)
	if _, err := os.Stat(m.DataDir + "/member/wal"); err == nil {
		t.Error("a refused start has left a log behind")
	}
}

func TestFoundingMemberIsRefused(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		flags func(own string) []string
		code  int
		text  string
	}{
		"name is not in the initial cluster": {
			func(own string) []string { return []string{"--initial-cluster", "other=" + own} },
			1, "couldn't find local name \"m1\" in the initial cluster configuration",
		},
		"one URL twice": {
			func(own string) []string { return []string{"--initial-cluster", "m1=" + own + ",m2=" + own} },
			1, "has duplicate url",
		},
		"initial cluster lacks the advertised URL": {
			func(own string) []string {
				return []string{"--initial-cluster", "m1=" + own, "--initial-advertise-peer-urls", own + ",http://127.0.0.1:1"}
			},
			1, "but missing from --initial-cluster=",
		},
		"initial cluster has a URL too many": {
			func(own string) []string {
				return []string{"--initial-cluster", "m1=" + own + ",m1=http://127.0.0.1:1"}
			},
			1, "but missing from --initial-advertise-peer-urls=",
		},
		"initial cluster has a bad URL": {
			func(string) []string { return []string{"--initial-cluster", "m1=ftp://127.0.0.1:1"} },
			1, "URL scheme must be http, https, unix, or unixs",
		},
		"unknown state": {
			func(string) []string { return []string{"--initial-cluster-state", "old"} },
			2, `invalid value "old" for flag -initial-cluster-state`,
		},
		"existing, but nobody answers": {
			func(own string) []string {
				return []string{"--initial-cluster-state", "existing", "--initial-cluster", "m1=" + own + ",m2=http://127.0.0.1:1"}
			},
			1, "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs",
		},
		"strange auto-compaction mode": {
			func(string) []string { return []string{"--auto-compaction-mode", "always"} },
			1, `unknown auto-compaction-mode "always"`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := Prepare(t).Members[0]
			m.Flags = append(m.Flags, test.flags(m.PeerURL)...)
			refused(t, m, test.code, test.text)
		})
	}
}

func TestJoiningMemberIsRefused(t *testing.T) {
	t.Parallel()
	c := Start(t)
	first := c.Members[0]
	joining := c.NewMember(t, "m2")
	flags := joining.Flags
	with := func(t *testing.T, more ...string) *Member {
		joining.DataDir = t.TempDir() + "/data"
		joining.Flags = slices.Concat(flags, more, []string{"--data-dir", joining.DataDir})
		return joining
	}
	t.Run("before it is added", func(t *testing.T) {
		refused(t, with(t), 1, "member count is unequal")
	})
	Must(first.Client(t).MemberAddAsLearner(Context(t), []string{joining.PeerURL}))(t)
	t.Run("with other URLs for an existing member", func(t *testing.T) {
		m := with(t, "--initial-cluster", c.InitialCluster()+",m1=http://127.0.0.1:1")
		refused(t, m, 1, "PeerURLs: no match found for existing member")
	})
	t.Run("with a peer URL that was not added", func(t *testing.T) {
		other := "http://127.0.0.1:1"
		m := with(t, "--initial-cluster", "m1="+first.PeerURL+",m2="+other, "--initial-advertise-peer-urls", other)
		refused(t, m, 1, "PeerURLs: no match found for existing member")
	})
	Equal(t, "members", len(Must(first.Client(t).MemberList(Context(t)))(t).Members), 2)
}

func TestFounderThatLostItsDataIsRefused(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Members: 3})
	m := c.Members[2]
	id := IDOf(t, m)
	m.Kill()
	if err := os.RemoveAll(m.DataDir); err != nil {
		t.Fatal(err)
	}
	refused(t, m, 1, fmt.Sprintf("member %x has already been bootstrapped", id))
	others := c.Members[0].Client(t)
	Eventually(t, 15*time.Second, "the others go on", func() bool {
		_, err := others.Put(Context(t, 2*time.Second), "key", "value")
		return err == nil
	})
}

func TestRestartIgnoresTheInitialFlags(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	Must(client.Put(Context(t), "key", "value"))(t)
	before := Must(client.MemberList(Context(t)))(t)

	m.Flags = append(m.Flags, "--initial-cluster", "m1=http://127.0.0.1:1,m9=http://127.0.0.1:2",
		"--initial-cluster-token", "other", "--initial-cluster-state", "existing", "--initial-advertise-peer-urls", "http://127.0.0.1:1")
	m.Restart(t)
	after := Must(client.MemberList(Context(t)))(t)
	Equal(t, "cluster id", after.Header.ClusterId, before.Header.ClusterId)
	Equal(t, "member id", after.Header.MemberId, before.Header.MemberId)
	Equal(t, "members", len(after.Members), 1)
	Equal(t, "peer URLs", after.Members[0].PeerURLs, before.Members[0].PeerURLs)
	Equal(t, "value", string(Must(client.Get(Context(t), "key"))(t).Kvs[0].Value), "value")
}

func TestRestartPublishesNewNameAndClientURLs(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	m.Flags = append(m.Flags, "--name", "renamed", "--advertise-client-urls", m.ClientURL+",http://127.0.0.2:7001")
	m.Restart(t)
	got := Must(client.MemberList(Context(t)))(t).Members[0]
	Equal(t, "name", got.Name, "renamed")
	Equal(t, "client URLs", got.ClientURLs, []string{m.ClientURL, "http://127.0.0.2:7001"})
}
