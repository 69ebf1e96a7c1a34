// Package tls checks encrypted listeners: who is let in, what is negotiated, and when files are read again.
package tls

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"kv/go-client/auth/accounts"
	. "kv/go-client/harness"
	"kv/go-client/tls/certs"
)

const waitLong = 30 * time.Second

// listen are the flags of a server certificate.
func listen(p *certs.Pair) []string { return []string{"--cert-file", p.Cert, "--key-file", p.Key} }

func with(flags []string, more ...string) []string {
	return append(append([]string{}, flags...), more...)
}

// trusting is a client that knows the authority and shows these certificates.
func trusting(a *certs.Authority, own ...*certs.Pair) *tls.Config {
	config := &tls.Config{RootCAs: a.Pool}
	for _, p := range own {
		// Shown whatever the server asks for, also when its authority does not fit.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &p.TLS, nil }
	}
	return config
}

func TestOnePortSpeaksGRPCAndHTTPOverTLS(t *testing.T) {
	t.Parallel()
	authority, stranger := certs.NewAuthority(t), certs.NewAuthority(t)
	m := certs.Serve(t, trusting(authority), listen(authority.Issue(t, certs.Subject{}))...)

	client := certs.Client(t, m, trusting(authority))
	Must(client.Put(Context(t), "k", "v"))(t)
	Equal(t, "value", string(Must(client.Get(Context(t), "k"))(t).Kvs[0].Value), "v")

	for _, try := range []struct {
		name, protocol string
		offered        []string
	}{
		{"HTTP/2", "HTTP/2.0", nil},
		{"HTTP/1.1 only", "HTTP/1.1", []string{"http/1.1"}},
	} {
		config := trusting(authority)
		config.NextProtos = try.offered
		response := Must(certs.Ask(m, config, http.MethodGet, "/version", nil))(t)
		body := string(Must(io.ReadAll(response.Body))(t))
		_ = response.Body.Close()
		Equal(t, try.name, []any{response.Proto, response.StatusCode, body},
			[]any{try.protocol, 200, `{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}`})
		response = Must(certs.Ask(m, config, http.MethodPost, "/v3/kv/range", strings.NewReader(`{"key":"aw=="}`)))(t)
		body = string(Must(io.ReadAll(response.Body))(t))
		_ = response.Body.Close()
		if response.StatusCode != 200 || !strings.Contains(body, `"value":"dg=="`) {
			t.Errorf("%s: gateway answers %d %s", try.name, response.StatusCode, body)
		}
	}
	if err := certs.Reach(m, trusting(stranger)); err == nil {
		t.Error("a client that trusts another authority accepts the server")
	}
	conn := Must(tls.Dial("tcp", m.Address, &tls.Config{RootCAs: authority.Pool, NextProtos: []string{"h2", "http/1.1"}}))(t)
	Equal(t, "negotiated protocol", conn.ConnectionState().NegotiatedProtocol, "h2")
	_ = conn.Close()
}

func TestPlainTextOnATLSPortIsRefused(t *testing.T) {
	t.Parallel()
	authority := certs.NewAuthority(t)
	m := certs.Serve(t, trusting(authority), listen(authority.Issue(t, certs.Subject{}))...)

	conn := Must(net.Dial("tcp", m.Address))(t)
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(waitLong))
	fmt.Fprintf(conn, "GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
	line, _ := bufio.NewReader(conn).ReadString('\n')
	if strings.Contains(line, " 200 ") {
		t.Errorf("plain HTTP is answered %q", line)
	}

	plain := Must(grpc.NewClient(m.Address, grpc.WithTransportCredentials(insecure.NewCredentials())))(t)
	defer plain.Close()
	if code, _ := Refusal(accounts.Get(Context(t), plain, "k")); code != codes.Unavailable {
		t.Errorf("plain gRPC gives %v", code)
	}
	if err := certs.Reach(m, trusting(authority)); err != nil {
		t.Errorf("TLS after plain text: %v", err)
	}
}

func TestTLSOnAPlainPortFails(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	if _, err := tls.Dial("tcp", m.Address, &tls.Config{InsecureSkipVerify: true}); err == nil {
		t.Error("TLS handshake succeeds on an http URL")
	}
	Must(m.Client(t).Get(Context(t), "k"))(t)
}

func TestWhichClientCertificatesAreLetIn(t *testing.T) {
	t.Parallel()
	authority, stranger := certs.NewAuthority(t), certs.NewAuthority(t)
	server := listen(authority.Issue(t, certs.Subject{}))
	good := authority.Issue(t, certs.Subject{CommonName: "someone"})
	clients := []struct {
		name string
		own  []*certs.Pair
	}{
		{"none", nil},
		{"good", []*certs.Pair{good}},
		{"of a stranger", []*certs.Pair{stranger.Issue(t, certs.Subject{})}},
		{"expired", []*certs.Pair{authority.Issue(t, certs.Subject{Until: time.Now().Add(-time.Minute)})}},
		{"not valid yet", []*certs.Pair{authority.Issue(t, certs.Subject{From: time.Now().Add(30 * time.Minute)})}},
		{"for servers only", []*certs.Pair{authority.Issue(t, certs.Subject{Usage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}})}},
		{"for clients only", []*certs.Pair{authority.Issue(t, certs.Subject{Usage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}})}},
		{"for another host", []*certs.Pair{authority.Issue(t, certs.Subject{Hosts: []string{"nowhere.example"}})}},
	}
	for _, set := range []struct {
		name  string
		flags []string
		want  string // one letter per client
	}{
		{"no authority", nil, "........"},
		{"an authority alone makes them mandatory", []string{"--trusted-ca-file", authority.File}, "x.xxxx.."},
		{"an authority and client-cert-auth", []string{"--trusted-ca-file", authority.File, "--client-cert-auth"}, "x.xxxx.."},
		{"allowed host", []string{"--trusted-ca-file", authority.File, "--client-cert-auth", "--client-cert-allowed-hostname", "127.0.0.1"}, "x.xxxx.x"},
		{"two allowed hosts", []string{"--trusted-ca-file", authority.File, "--client-cert-allowed-hostname", "127.0.0.1,nowhere.example"}, "x.xxxx.."},
		{"allowed host without authority has no effect", []string{"--client-cert-allowed-hostname", "other.example"}, "........"},
	} {
		t.Run(set.name, func(t *testing.T) {
			m := certs.Serve(t, trusting(authority, good), with(server, set.flags...)...)
			var got strings.Builder
			var details []string
			for _, c := range clients {
				err := certs.Reach(m, trusting(authority, c.own...))
				details = append(details, fmt.Sprintf("%s: %v", c.name, err))
				got.WriteByte(map[bool]byte{true: '.', false: 'x'}[err == nil])
			}
			if got.String() != set.want {
				t.Errorf("outcomes are %s, want %s\n%s", &got, set.want, strings.Join(details, "\n"))
			}
		})
	}
}

func TestReplacedCertificateIsUsedForNewConnections(t *testing.T) {
	t.Parallel()
	authority := certs.NewAuthority(t)
	first, second := authority.Issue(t, certs.Subject{}), authority.Issue(t, certs.Subject{})
	m := certs.Serve(t, trusting(authority), listen(first)...)
	shown := func() string {
		conn, err := tls.Dial("tcp", m.Address, &tls.Config{RootCAs: authority.Pool, NextProtos: []string{"h2"}})
		if err != nil {
			return err.Error()
		}
		defer conn.Close()
		return conn.ConnectionState().PeerCertificates[0].SerialNumber.String()
	}
	client := certs.Client(t, m, trusting(authority))
	Must(client.Put(Context(t), "k", "1"))(t)
	Equal(t, "serial before", shown(), first.TLS.Leaf.SerialNumber.String())

	old := Must(os.ReadFile(first.Cert))(t)
	certs.Replace(t, first.Cert, []byte("broken"))
	if err := certs.Reach(m, trusting(authority)); err == nil {
		t.Error("handshake succeeds with a broken certificate file")
	}
	Must(client.Put(Context(t), "k", "2"))(t) // the old connection does not care

	certs.Replace(t, first.Key, Must(os.ReadFile(second.Key))(t))
	certs.Replace(t, first.Cert, Must(os.ReadFile(second.Cert))(t))
	Equal(t, "serial after", shown(), second.TLS.Leaf.SerialNumber.String())
	certs.Replace(t, first.Cert, old)
	if err := certs.Reach(m, trusting(authority)); err == nil {
		t.Error("handshake succeeds with a key that does not fit")
	}
	Must(client.Put(Context(t), "k", "3"))(t)
}

func TestRevocationListIsReadAgain(t *testing.T) {
	t.Parallel()
	authority := certs.NewAuthority(t)
	list := filepath.Join(t.TempDir(), "crl.der")
	one, two := authority.Issue(t, certs.Subject{}), authority.Issue(t, certs.Subject{})
	authority.Revoke(t, list)
	server := with(listen(authority.Issue(t, certs.Subject{})), "--trusted-ca-file", authority.File, "--client-crl-file", list)
	m := certs.Serve(t, trusting(authority, one), server...)
	reach := func(p *certs.Pair) bool { return certs.Reach(m, trusting(authority, p)) == nil }
	Equal(t, "one and two with an empty list", []bool{reach(one), reach(two)}, []bool{true, true})
	authority.Revoke(t, list, one)
	Equal(t, "one and two when one is revoked", []bool{reach(one), reach(two)}, []bool{false, true})
	authority.Revoke(t, list, two)
	Equal(t, "one and two when two is revoked", []bool{reach(one), reach(two)}, []bool{true, false})
	certs.Replace(t, list, []byte("no list"))
	Equal(t, "one and two with a broken list", []bool{reach(one), reach(two)}, []bool{false, false})
}

func TestAutoTLSMakesAndKeepsItsCertificate(t *testing.T) {
	t.Parallel()
	anyone := &tls.Config{InsecureSkipVerify: true}
	m := certs.Serve(t, anyone, "--auto-tls")
	dir := filepath.Join(m.DataDir, "fixtures", "client")
	text := Must(os.ReadFile(filepath.Join(dir, "cert.pem")))(t)
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(text) {
		t.Fatalf("cert.pem is %q", text)
	}
	if err := certs.Reach(m, &tls.Config{RootCAs: pool}); err != nil {
		t.Errorf("client that pins the certificate: %v", err)
	}
	conn := Must(tls.Dial("tcp", m.Address, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}}))(t)
	leaf := conn.ConnectionState().PeerCertificates[0]
	_ = conn.Close()
	Equal(t, "subject", leaf.Subject.String(), "O=etcd")
	Equal(t, "addresses", leaf.IPAddresses, []string{"127.0.0.1"})
	Equal(t, "days", leaf.NotAfter.Sub(leaf.NotBefore).Hours()/24, 365)
	info := Must(os.Stat(filepath.Join(dir, "key.pem")))(t)
	Equal(t, "mode of the key", info.Mode(), "-rw-------")

	m.Stop(t)
	m.Start(t)
	certs.Await(t, m, anyone)
	Equal(t, "certificate after a restart", string(Must(os.ReadFile(filepath.Join(dir, "cert.pem")))(t)), string(text))
}
