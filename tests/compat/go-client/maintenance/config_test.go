package maintenance

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"kv/go-client/cluster"
	. "kv/go-client/harness"
)

// settings of a member in all spellings; the quota and the token can be seen from outside.
func settings(m *Member) map[string]string {
	return map[string]string{
		"name": "m1", "data-dir": m.DataDir, "log-level": "warn", "quota-backend-bytes": "123456789",
		"listen-client-urls": m.ClientURL, "advertise-client-urls": m.ClientURL,
		"listen-peer-urls": m.PeerURL, "initial-advertise-peer-urls": m.PeerURL,
		"initial-cluster": "m1=" + m.PeerURL, "initial-cluster-token": "a token", "max-txn-ops": "3",
	}
}

func TestFourWaysToConfigureTheSameServer(t *testing.T) {
	t.Parallel()
	for name, configure := range map[string]func(t *testing.T, m *Member){
		"one dash, value apart": func(_ *testing.T, m *Member) {
			for key, value := range settings(m) {
				m.Flags = append(m.Flags, "-"+key, value)
			}
		},
		"two dashes, value attached": func(_ *testing.T, m *Member) {
			for key, value := range settings(m) {
				m.Flags = append(m.Flags, "--"+key+"="+value)
			}
		},
		"environment": func(_ *testing.T, m *Member) {
			for key, value := range settings(m) {
				m.Env = append(m.Env, "ETCD_"+strings.ToUpper(strings.ReplaceAll(key, "-", "_"))+"="+value)
			}
		},
		"file": func(t *testing.T, m *Member) {
			text := "no-such-key: is ignored\n"
			for key, value := range settings(m) {
				if key != "quota-backend-bytes" && key != "max-txn-ops" {
					value = fmt.Sprintf("%q", value)
				}
				text += key + ": " + value + "\n"
			}
			m.Flags = []string{"--config-file", file(t, text), "--name", "is-ignored", "--data-dir", "/is/ignored"}
		},
		"file named by the environment": func(t *testing.T, m *Member) {
			text := `{`
			for key, value := range settings(m) {
				if key != "quota-backend-bytes" && key != "max-txn-ops" {
					value = fmt.Sprintf("%q", value)
				}
				text += fmt.Sprintf("%q: %s,", key, value)
			}
			m.Env = []string{"ETCD_CONFIG_FILE=" + file(t, strings.TrimSuffix(text, ",")+"}"), "ETCD_NAME=is-ignored"}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := Prepare(t).Members[0]
			m.Flags = nil
			configure(t, m)
			m.Start(t)
			m.AwaitReady(t)
			Equal(t, "quota", Status(t, m).DbSizeQuota, 123456789)
			list := Must(m.Client(t).MemberList(Context(t)))(t)
			Equal(t, "name", list.Members[0].Name, "m1")
			Equal(t, "member id", list.Members[0].ID, cluster.MemberID("a token", m.PeerURL))
			get := clientv3.OpGet("key")
			Must(m.Client(t).Txn(Context(t)).Then(get, get, get).Commit())(t)
			_, err := m.Client(t).Txn(Context(t)).Then(get, get, get, get).Commit()
			WantError(t, err, codes.InvalidArgument, "etcdserver: too many operations in txn request")
		})
	}
}

func file(t *testing.T, text string) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "config")
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return name
}

func TestFlagAndVariableForOneSettingClash(t *testing.T) {
	t.Parallel()
	for _, value := range []string{"m1", "other", ""} {
		m := Prepare(t).Members[0]
		m.Env = []string{"ETCD_NAME=" + value}
		refused(t, m, 1, "conflicting environment variable is shadowed by corresponding command-line flag")
	}
}

func TestBadVariableIsRefused(t *testing.T) {
	t.Parallel()
	m := Prepare(t).Members[0]
	m.Env = []string{"ETCD_HEARTBEAT_INTERVAL=abc"}
	refused(t, m, 1, `invalid value "abc" for ETCD_HEARTBEAT_INTERVAL: parse error`)
}

func TestConfigFileIsRefused(t *testing.T) {
	t.Parallel()
	for name, text := range map[string]string{
		"number as text":    "name: 12\n",
		"duration as text":  "corrupt-check-time: 10m\n",
		"text as a number":  "heartbeat-interval: fast\n",
		"no YAML":           "name: [\n",
		"bad state":         "initial-cluster-state: old\n",
		"bad listen URL":    "listen-client-urls: 127.0.0.1:1\n",
		"unknown gate":      "feature-gates: Foo=true\n",
		"not a TLS section": "client-transport-security: yes\n",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := Prepare(t).Members[0]
			m.Flags = []string{"--config-file", file(t, "data-dir: "+m.DataDir+"\n"+text)}
			refused(t, m, 1, "")
			if _, err := os.Stat(m.DataDir); err == nil {
				t.Error("a refused file has made a data directory")
			}
		})
	}
	m := Prepare(t).Members[0]
	m.Flags = []string{"--config-file", m.DataDir + "/no/such/file"}
	refused(t, m, 1, "no such file or directory")
}
