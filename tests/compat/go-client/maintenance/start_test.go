package maintenance

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	. "kv/go-client/harness"
)

// refused starts a member that must end by itself with this code and text.
func refused(t *testing.T, m *Member, code int, text string) {
	t.Helper()
	m.Start(t)
	Equal(t, "exit code", m.AwaitExit(t, 40*time.Second), code)
	if !strings.Contains(strings.ReplaceAll(m.Log(), `\"`, `"`), text) {
		t.Errorf("%q is not in the output:\n%s", text, m.Log())
	}
}

// fingerprint of all files below a directory.
func fingerprint(t *testing.T, dir string) string {
	t.Helper()
	var all []string
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		sum := sha256.Sum256(content)
		all = append(all, path+" "+hex.EncodeToString(sum[:]))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return strings.Join(all, "\n")
}

func TestCommandLineIsRefused(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		flags []string
		code  int
		text  string
	}{
		"unknown flag":        {[]string{"--no-such-flag"}, 2, "flag provided but not defined: -no-such-flag"},
		"removed flag":        {[]string{"--enable-v2"}, 2, "flag provided but not defined: -enable-v2"},
		"experimental flag":   {[]string{"--experimental-corrupt-check-time=1s"}, 2, "flag provided but not defined: -experimental-corrupt-check-time"},
		"stray word":          {[]string{"serve"}, 1, `"serve" is not a valid flag`},
		"detached boolean":    {[]string{"--pre-vote", "false"}, 1, `"false" is not a valid flag`},
		"bad boolean":         {[]string{"--pre-vote=maybe"}, 2, `invalid boolean value "maybe" for -pre-vote`},
		"bad number":          {[]string{"--heartbeat-interval", "abc"}, 2, `invalid value "abc" for flag -heartbeat-interval: parse error`},
		"number without unit": {[]string{"--corrupt-check-time", "5"}, 2, `invalid value "5" for flag -corrupt-check-time: parse error`},
		"missing value":       {[]string{"--name"}, 2, "flag needs an argument: -name"},
		"three dashes":        {[]string{"---name=x"}, 2, "bad flag syntax: ---name=x"},
		"URL without scheme":  {[]string{"--listen-client-urls", "127.0.0.1:1"}, 2, "invalid value \"127.0.0.1:1\" for flag -listen-client-urls"},
		"URL with a path":     {[]string{"--listen-client-urls", "http://127.0.0.1:1/path"}, 2, "URL must not contain a path"},
		"URL without port":    {[]string{"--listen-peer-urls", "http://127.0.0.1"}, 2, `URL address does not have the form "host:port"`},
		"host name to bind":   {[]string{"--listen-client-urls", "http://example.invalid:1"}, 1, "expected IP in URL for binding"},
		"short election":      {[]string{"--election-timeout", "100"}, 1, "--election-timeout[100ms] should be at least as 5 times as --heartbeat-interval[100ms]"},
		"long election":       {[]string{"--election-timeout", "60000"}, 1, "--election-timeout[60000ms] is too long, and should be set less than 50000ms"},
		"unknown gate":        {[]string{"--feature-gates", "Foo=true"}, 2, "unrecognized feature gate: Foo"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := Prepare(t).Members[0]
			m.Flags = append(m.Flags, test.flags...)
			refused(t, m, test.code, test.text)
			if _, err := os.Stat(m.DataDir); err == nil {
				t.Error("a refused command line has made a data directory")
			}
		})
	}
}

func TestPortInUseIsRefused(t *testing.T) {
	t.Parallel()
	first := Start(t).Members[0]
	for _, flag := range []string{"--listen-client-urls", "--listen-peer-urls"} {
		m := Prepare(t).Members[0]
		m.Flags = append(m.Flags, flag, first.ClientURL)
		refused(t, m, 1, "address already in use")
	}
	Must(first.Client(t).Put(Context(t), "key", "the first is not disturbed"))(t)
}

func TestUnusableDataDirectoryIsRefused(t *testing.T) {
	t.Parallel()
	t.Run("a file in its place", func(t *testing.T) {
		m := Prepare(t).Members[0]
		if err := os.WriteFile(m.DataDir, []byte("precious"), 0o600); err != nil {
			t.Fatal(err)
		}
		refused(t, m, 1, "not a directory")
		Equal(t, "the file", string(Must(os.ReadFile(m.DataDir))(t)), "precious")
	})
	t.Run("where nothing can be made", func(t *testing.T) {
		m := Prepare(t).Members[0]
		m.Flags = append(m.Flags, "--data-dir", "/proc/self/no-data-here")
		refused(t, m, 1, "/proc/self/no-data-here")
	})
	t.Run("read-only", func(t *testing.T) {
		if os.Getuid() == 0 {
			t.Skip("root may write everywhere")
		}
		m := Prepare(t).Members[0]
		if err := os.Mkdir(m.DataDir, 0o500); err != nil {
			t.Fatal(err)
		}
		refused(t, m, 1, "permission denied")
	})
}

func TestSecondServerWaitsForTheDataDirectory(t *testing.T) {
	t.Parallel()
	first := Start(t).Members[0]
	Must(first.Client(t).Put(Context(t), "key", "value"))(t)
	second := Prepare(t).Members[0]
	second.Flags = append(second.Flags, "--data-dir", first.DataDir, "--initial-cluster", "m1="+second.PeerURL)
	second.Start(t)
	if _, err := second.Client(t).Get(Context(t, 3*time.Second), "key"); err == nil {
		t.Error("two servers serve one data directory")
	}
	Must(first.Client(t).Put(Context(t), "key", "again"))(t)
	Equal(t, "the second still waits", second.Running(), true)

	first.Kill()
	second.AwaitReady(t)
	got := Must(second.Client(t).Get(Context(t), "key"))(t)
	Equal(t, "value", string(got.Kvs[0].Value), "again")
}

// walFiles of a stopped member that has written some 300 kB, in order.
func walFiles(t *testing.T) (*Member, []string) {
	t.Helper()
	m := Start(t).Members[0]
	client := m.Client(t)
	for i := range 300 {
		Must(client.Put(Context(t), fmt.Sprintf("key%03d", i), strings.Repeat("v", 1000)))(t)
	}
	m.Kill()
	files := Must(filepath.Glob(m.DataDir + "/member/wal/*.wal"))(t)
	slices.Sort(files)
	if len(files) == 0 {
		t.Fatal("the server has no log files in member/wal")
	}
	return m, files
}

// end of what was written: the rest of a segment is zeros.
func end(content []byte) int {
	n := len(content)
	for n > 0 && content[n-1] == 0 {
		n--
	}
	return n
}

func TestTornLastRecordIsRepaired(t *testing.T) {
	t.Parallel()
	m, files := walFiles(t)
	last := files[len(files)-1]
	content := Must(os.ReadFile(last))(t)
	if err := os.Truncate(last, int64(end(content)-9)); err != nil {
		t.Fatal(err)
	}
	m.Start(t)
	m.AwaitReady(t)
	Equal(t, "early value", len(Must(m.Client(t).Get(Context(t), "key100"))(t).Kvs[0].Value), 1000)
	Must(m.Client(t).Put(Context(t), "key", "writes go on"))(t)
	m.Restart(t)
	Equal(t, "later value", string(Must(m.Client(t).Get(Context(t), "key"))(t).Kvs[0].Value), "writes go on")
}

func TestDamageInTheMiddleOfTheLogIsRefused(t *testing.T) {
	t.Parallel()
	m, files := walFiles(t)
	content := Must(os.ReadFile(files[0]))(t)
	middle := end(content) / 2
	for i := range 16 {
		content[middle+i] ^= 0xff
	}
	if err := os.WriteFile(files[0], content, 0o600); err != nil {
		t.Fatal(err)
	}
	before := fingerprint(t, m.DataDir+"/member/wal")
	m.Start(t)
	if code := m.AwaitExit(t, 40*time.Second); code == 0 || code == -1 {
		t.Errorf("exit code %d", code)
	}
	if !strings.Contains(m.Log(), "crc mismatch") {
		t.Errorf("the damage is not named:\n%s", m.Log())
	}
	Equal(t, "log after the refusal", fingerprint(t, m.DataDir+"/member/wal"), before)
}
