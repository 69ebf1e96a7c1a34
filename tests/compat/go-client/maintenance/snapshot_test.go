package maintenance

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	. "kv/go-client/harness"
)

func awaitStorageVersion(t *testing.T, m *Member) {
	t.Helper()
	Eventually(t, 10*time.Second, "storage version is known", func() bool { return Status(t, m).StorageVersion == "3.7.0" })
}

func TestSnapshotIsTheDatabaseAndItsDigest(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	for i := range 20 {
		Must(client.Put(Context(t), fmt.Sprintf("key%02d", i), strings.Repeat("marker ", 3000)))(t)
	}
	awaitStorageVersion(t, m)
	parts := SnapshotParts(t, m)
	var data []byte
	for _, part := range parts[:len(parts)-1] {
		data = append(data, part.Blob...)
	}
	for i, sent := 0, 0; i < len(parts); i++ {
		part := parts[i]
		if i < len(parts)-1 {
			sent += len(part.Blob)
		}
		if part.RemainingBytes != uint64(len(data)-sent) {
			t.Fatalf("part %d leaves %d bytes, says %d", i, len(data)-sent, part.RemainingBytes)
		}
		if part.Version != "3.7.0" || part.Header != nil || len(part.Blob) > 32<<10 {
			t.Fatalf("part %d: version %q, header %v, %d bytes", i, part.Version, part.Header, len(part.Blob))
		}
	}
	digest := sha256.Sum256(data)
	if !bytes.Equal(parts[len(parts)-1].Blob, digest[:]) {
		t.Error("the last part is not the digest of the others")
	}
	Equal(t, "size modulo 512", len(data)%512, 0)
}

func TestSnapshotOfTheClient(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	awaitStorageVersion(t, m)
	saved := Must(client.SnapshotWithVersion(Context(t)))(t)
	Equal(t, "version", saved.Version, "3.7.0")
	content := Must(io.ReadAll(saved.Snapshot))(t)
	Equal(t, "size modulo 512", len(content)%512, 32)
	digest := sha256.Sum256(content[:len(content)-32])
	Equal(t, "digest", content[len(content)-32:], digest[:])
}

// KV_UTL names the etcdutl of the server under test. The suite migration restores kv's snapshots with the real one.
func TestSnapshotIsRestoredByTheServersOwnTool(t *testing.T) {
	t.Parallel()
	tool := os.Getenv("KV_UTL")
	if tool == "" {
		t.Fatal("set KV_UTL to the path of etcdutl")
	}
	m := Start(t).Members[0]
	client := m.Client(t)
	for i := range 100 {
		Must(client.Put(Context(t), fmt.Sprintf("key%02d", i), "value"))(t)
	}
	content := Must(io.ReadAll(Must(client.Snapshot(Context(t)))(t)))(t)
	file := filepath.Join(t.TempDir(), "snapshot.db")
	if err := os.WriteFile(file, content, 0o600); err != nil {
		t.Fatal(err)
	}
	output, err := exec.Command(tool, "snapshot", "status", file, "-w", "json").CombinedOutput()
	if err != nil || !strings.Contains(string(output), `"revision":101,"totalKey":100,`) {
		t.Errorf("status: %v\n%s", err, output)
	}
	restored := Prepare(t).Members[0]
	output, err = exec.Command(tool, "snapshot", "restore", file, "--data-dir", restored.DataDir, "--name", "m1",
		"--initial-cluster", "m1="+restored.PeerURL, "--initial-advertise-peer-urls", restored.PeerURL).CombinedOutput()
	if err != nil {
		t.Fatalf("restore: %v\n%s", err, output)
	}
	restored.Start(t)
	restored.AwaitReady(t)
	got := Must(restored.Client(t).Get(Context(t), "key99"))(t)
	Equal(t, "value and revision", fmt.Sprint(string(got.Kvs[0].Value), " ", got.Header.Revision), "value 101")
}
