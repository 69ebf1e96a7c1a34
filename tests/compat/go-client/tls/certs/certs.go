// Package certs makes certificates and starts members that speak TLS.
package certs

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	. "kv/go-client/harness"
)

// Authority signs certificates; File is its certificate.
type Authority struct {
	File string
	Pool *x509.CertPool
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

// Subject of a certificate; the zero value is good for 127.0.0.1, for both sides of a connection, and for an hour.
type Subject struct {
	CommonName string
	Hosts      []string // nil means 127.0.0.1
	Usage      []x509.ExtKeyUsage
	Until      time.Time
	From       time.Time
}

// Pair is a certificate with its key, in files and in memory.
type Pair struct {
	Cert, Key string
	TLS       tls.Certificate
}

// NewAuthority makes a certificate authority.
func NewAuthority(t testing.TB) *Authority {
	t.Helper()
	key := Must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))(t)
	template := &x509.Certificate{
		SerialNumber: serial(t), Subject: pkix.Name{CommonName: "authority " + rand.Text()},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	der := Must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))(t)
	a := &Authority{File: filepath.Join(t.TempDir(), "ca.pem"), Pool: x509.NewCertPool(), key: key}
	a.cert = Must(x509.ParseCertificate(der))(t)
	a.Pool.AddCert(a.cert)
	write(t, a.File, "CERTIFICATE", der)
	return a
}

// Issue makes a certificate.
func (a *Authority) Issue(t testing.TB, s Subject) *Pair {
	t.Helper()
	key := Must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))(t)
	template := &x509.Certificate{
		SerialNumber: serial(t), Subject: pkix.Name{CommonName: s.CommonName}, KeyUsage: x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		NotBefore:   time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	if s.Usage != nil {
		template.ExtKeyUsage = s.Usage
	}
	if !s.Until.IsZero() {
		template.NotAfter = s.Until
	}
	if !s.From.IsZero() {
		template.NotBefore = s.From
	}
	if s.Hosts == nil {
		s.Hosts = []string{"127.0.0.1"}
	}
	for _, host := range s.Hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	der := Must(x509.CreateCertificate(rand.Reader, template, a.cert, key.Public(), a.key))(t)
	dir := t.TempDir()
	p := &Pair{Cert: filepath.Join(dir, "cert.pem"), Key: filepath.Join(dir, "key.pem")}
	write(t, p.Cert, "CERTIFICATE", der)
	write(t, p.Key, "EC PRIVATE KEY", Must(x509.MarshalECPrivateKey(key))(t))
	p.TLS = Must(tls.LoadX509KeyPair(p.Cert, p.Key))(t)
	return p
}

// Revoke writes a revocation list (DER) of the pairs.
func (a *Authority) Revoke(t testing.TB, path string, pairs ...*Pair) {
	t.Helper()
	list := &x509.RevocationList{Number: serial(t), ThisUpdate: time.Now().Add(-time.Minute), NextUpdate: time.Now().Add(time.Hour)}
	for _, p := range pairs {
		entry := x509.RevocationListEntry{SerialNumber: p.TLS.Leaf.SerialNumber, RevocationTime: time.Now().Add(-time.Minute)}
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries, entry)
	}
	Replace(t, path, Must(x509.CreateRevocationList(rand.Reader, list, a.cert, a.key))(t))
}

// Replace puts a new file in the place of an old one, at once.
func Replace(t testing.TB, path string, content []byte) {
	t.Helper()
	if err := os.WriteFile(path+".new", content, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(path+".new", path); err != nil {
		t.Fatal(err)
	}
}

// Unstarted is a member with an https client URL that does not run yet.
func Unstarted(t testing.TB, flags ...string) *Member {
	t.Helper()
	m := Prepare(t).Members[0]
	m.ClientURL = "https://" + m.Address
	m.Flags = append(m.Flags, "--bcrypt-cost", "4", "--listen-client-urls", m.ClientURL, "--advertise-client-urls", m.ClientURL)
	m.Flags = append(m.Flags, flags...)
	return m
}

// Serve starts a member with an https client URL and waits until it answers a client with this configuration.
func Serve(t testing.TB, client *tls.Config, flags ...string) *Member {
	t.Helper()
	m := Unstarted(t, flags...)
	m.Start(t)
	Await(t, m, client)
	return m
}

// Await waits until a linearizable read is answered or refused for want of a user.
func Await(t testing.TB, m *Member, client *tls.Config) {
	t.Helper()
	Eventually(t, 30*time.Second, m.Name+" serves", func() bool {
		if !m.Running() {
			t.Fatalf("%s ended while starting", m.Name)
		}
		return Reach(m, client) == nil
	})
}

// Reach asks for /readyz over HTTPS on a new connection.
func Reach(m *Member, client *tls.Config) error {
	response, err := Ask(m, client, http.MethodGet, "/readyz", nil)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("status %d", response.StatusCode)
	}
	return nil
}

// Ask does one HTTPS request on a new connection.
func Ask(m *Member, client *tls.Config, method, path string, body io.Reader) (*http.Response, error) {
	return AskWith(m, client, method, path, body, "")
}

// AskWith is Ask with an auth token.
func AskWith(m *Member, client *tls.Config, method, path string, body io.Reader, token string) (*http.Response, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	request, err := http.NewRequestWithContext(ctx, method, m.ClientURL+path, body)
	if err != nil {
		cancel()
		return nil, err
	}
	request.Header.Set("Accept", "*/*") // as every command-line client does
	if token != "" {
		request.Header.Set("Authorization", token)
	}
	transport := &http.Transport{TLSClientConfig: client.Clone(), DisableKeepAlives: true, ForceAttemptHTTP2: len(client.NextProtos) == 0}
	response, err := transport.RoundTrip(request)
	if err != nil {
		cancel()
		return nil, err
	}
	response.Body = closer{response.Body, cancel}
	return response, nil
}

type closer struct {
	io.ReadCloser
	cancel context.CancelFunc
}

func (c closer) Close() error { defer c.cancel(); return c.ReadCloser.Close() }

// Client is an official client over TLS.
func Client(t testing.TB, m *Member, config *tls.Config, more ...func(*clientv3.Config)) *clientv3.Client {
	t.Helper()
	return m.Client(t, append(more, func(c *clientv3.Config) { c.TLS = config.Clone() })...)
}

func serial(t testing.TB) *big.Int {
	t.Helper()
	return Must(rand.Int(rand.Reader, big.NewInt(1<<62)))(t)
}

func write(t testing.TB, path, kind string, der []byte) {
	t.Helper()
	if err := os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600); err != nil {
		t.Fatal(err)
	}
}
