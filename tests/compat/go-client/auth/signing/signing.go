// Package signing makes keys and JSON web tokens, right ones and wrong ones.
package signing

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/hmac"
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha256" // registers the hashes that the methods name
	_ "crypto/sha512"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	. "kv/go-client/harness"
)

// Methods that the server knows.
var Methods = []string{
	"RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA", "HS256", "HS384", "HS512",
}

// Key is a signing key, also written to files.
type Key struct {
	Method      string
	Public      string // file, empty for HS*
	Private     string // file
	signer      crypto.Signer
	secret      []byte
	PublicBytes []byte
}

// New makes a key for the method.
func New(t testing.TB, method string) *Key {
	t.Helper()
	dir := t.TempDir()
	k := &Key{Method: method, Private: filepath.Join(dir, "private")}
	switch method[:2] {
	case "HS":
		k.secret = []byte(rand.Text() + rand.Text() + rand.Text())
		write(t, k.Private, k.secret)
		return k
	case "RS", "PS":
		k.signer = Must(rsa.GenerateKey(rand.Reader, 2048))(t)
	case "ES":
		curve := map[string]elliptic.Curve{"ES256": elliptic.P256(), "ES384": elliptic.P384(), "ES512": elliptic.P521()}[method]
		k.signer = Must(ecdsa.GenerateKey(curve, rand.Reader))(t)
	default:
		_, private, err := ed25519.GenerateKey(rand.Reader)
		k.signer = Must(private, err)(t)
	}
	k.Public = filepath.Join(dir, "public")
	private := Must(x509.MarshalPKCS8PrivateKey(k.signer))(t)
	write(t, k.Private, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}))
	public := Must(x509.MarshalPKIXPublicKey(k.signer.Public()))(t)
	k.PublicBytes = pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: public})
	write(t, k.Public, k.PublicBytes)
	return k
}

// Flag is the value of --auth-token for this key, with more options appended.
func (k *Key) Flag(more ...string) string {
	parts := []string{"jwt", "sign-method=" + k.Method, "priv-key=" + k.Private}
	if k.Public != "" {
		parts = append(parts, "pub-key="+k.Public)
	}
	return strings.Join(append(parts, more...), ",")
}

// Claims of a token that is good for a minute.
func Claims(user string, revision any) map[string]any {
	return map[string]any{"username": user, "revision": revision, "exp": time.Now().Add(time.Minute).Unix()}
}

// Sign makes the token.
func (k *Key) Sign(t testing.TB, claims map[string]any) string {
	t.Helper()
	return k.SignAs(t, k.Method, claims)
}

// SignAs claims another method in the header than the one that is used.
func (k *Key) SignAs(t testing.TB, method string, claims map[string]any) string {
	t.Helper()
	text := part(t, map[string]any{"alg": method, "typ": "JWT"}) + "." + part(t, claims)
	return text + "." + base64.RawURLEncoding.EncodeToString(k.signature(t, []byte(text)))
}

// HMAC signs with HS256 and any secret.
func HMAC(t testing.TB, secret []byte, claims map[string]any) string {
	t.Helper()
	return (&Key{Method: "HS256", secret: secret}).Sign(t, claims)
}

// Decode reads the claims of a token.
func Decode(t testing.TB, token string) (header, claims map[string]any) {
	t.Helper()
	parts := strings.Split(token, ".")
	if len(parts) != 3 {
		t.Fatalf("token has %d parts: %q", len(parts), token)
	}
	for i, into := range []*map[string]any{&header, &claims} {
		text := Must(base64.RawURLEncoding.DecodeString(parts[i]))(t)
		if err := json.Unmarshal(text, into); err != nil {
			t.Fatal(err)
		}
	}
	return header, claims
}

func (k *Key) signature(t testing.TB, text []byte) []byte {
	t.Helper()
	hash := map[string]crypto.Hash{"256": crypto.SHA256, "384": crypto.SHA384, "512": crypto.SHA512}[k.Method[2:]]
	if k.secret != nil {
		mac := hmac.New(hash.New, k.secret)
		mac.Write(text)
		return mac.Sum(nil)
	}
	if k.Method == "EdDSA" {
		return Must(k.signer.Sign(nil, text, crypto.Hash(0)))(t)
	}
	sum := hash.New()
	sum.Write(text)
	digest := sum.Sum(nil)
	switch k.Method[:2] {
	case "PS":
		return Must(k.signer.Sign(rand.Reader, digest, &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: hash}))(t)
	case "RS":
		return Must(k.signer.Sign(rand.Reader, digest, hash))(t)
	}
	key := k.signer.(*ecdsa.PrivateKey)
	r, s, err := ecdsa.Sign(rand.Reader, key, digest)
	if err != nil {
		t.Fatal(err)
	}
	size := (key.Params().BitSize + 7) / 8
	return append(r.FillBytes(make([]byte, size)), s.FillBytes(make([]byte, size))...)
}

func part(t testing.TB, value map[string]any) string {
	t.Helper()
	return base64.RawURLEncoding.EncodeToString(Must(json.Marshal(value))(t))
}

func write(t testing.TB, path string, text []byte) {
	t.Helper()
	if err := os.WriteFile(path, text, 0o600); err != nil {
		t.Fatal(err)
	}
}
