package kv

import (
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"

	. "kv/go-client/harness"
)

// A version of Unicode that is newer than Go's can assign characters in the planes up to this one.
const lastGrowingPlane = 3

func TestEtcdctlEscapesTheCharactersThatGoDoesNotPrint(t *testing.T) {
	t.Parallel()
	etcdutl := os.Getenv("KV_UTL")
	if etcdutl == "" {
		t.Fatal("set KV_UTL to the path of etcdutl, with etcdctl beside it")
	}
	etcdctl := filepath.Join(filepath.Dir(etcdutl), "etcdctl")
	cluster := Start(t)
	client := cluster.Client(t)

	for plane := range rune(17) {
		var letters []rune
		for letter := plane << 16; letter>>16 == plane; letter++ {
			mayBeAssigned := plane <= lastGrowingPlane && unicode.Is(unicode.Cn, letter)
			if utf8.ValidRune(letter) && !mayBeAssigned {
				letters = append(letters, letter)
			}
		}
		Must(client.Put(Context(t), "plane", string(letters)))(t)

		get := exec.Command(etcdctl, "--endpoints", cluster.Endpoints()[0], "get", "plane", "-w", "fields")
		_, printed, _ := strings.Cut(string(Must(get.Output())(t)), `"Value" : "`)
		for _, letter := range letters {
			quoted := strconv.Quote(string(letter))
			wanted := quoted[1 : len(quoted)-1]
			rest, matches := strings.CutPrefix(printed, wanted)
			if !matches {
				t.Fatalf("%U, for which IsPrint is %v: got %.12s, want %s", letter, unicode.IsPrint(letter), printed, wanted)
			}
			printed = rest
		}
	}
}
