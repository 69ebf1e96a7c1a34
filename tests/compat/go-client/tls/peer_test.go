package tls

import (
	"crypto/tls"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	. "kv/go-client/harness"
	"kv/go-client/tls/certs"
)

// securePeers makes three members whose peer URLs are https; flags gives each its own.
func securePeers(t *testing.T, flags func(i int) []string) *Cluster {
	t.Helper()
	c := Prepare(t, Options{Members: 3})
	for _, m := range c.Members {
		m.PeerURL = strings.Replace(m.PeerURL, "http://", "https://", 1)
	}
	for i, m := range c.Members {
		m.Flags = append(m.Flags, "--listen-peer-urls", m.PeerURL, "--initial-advertise-peer-urls", m.PeerURL,
			"--initial-cluster", c.InitialCluster())
		m.Flags = append(m.Flags, flags(i)...)
		m.Start(t)
	}
	return c
}

func peerFlags(p *certs.Pair) []string {
	return []string{"--peer-cert-file", p.Cert, "--peer-key-file", p.Key}
}

func TestPeersAuthenticateEachOther(t *testing.T) {
	t.Parallel()
	authority, stranger := certs.NewAuthority(t), certs.NewAuthority(t)
	c := securePeers(t, func(int) []string {
		return with(peerFlags(authority.Issue(t, certs.Subject{CommonName: "peer"})),
			"--peer-trusted-ca-file", authority.File, "--peer-client-cert-auth", "--peer-cert-allowed-cn", "other,peer")
	})
	for _, m := range c.Members {
		m.AwaitReady(t)
	}
	Must(c.Members[0].Client(t).Put(Context(t), "k", "v"))(t)
	Equal(t, "value on another member", string(Must(c.Members[1].Client(t).Get(Context(t), "k"))(t).Kvs[0].Value), "v")
	members := Must(c.Members[2].Client(t).MemberList(Context(t)))(t).Members
	for _, m := range members {
		if len(m.PeerURLs) != 1 || !strings.HasPrefix(m.PeerURLs[0], "https://") {
			t.Errorf("peer URLs are %v", m.PeerURLs)
		}
	}

	ask := func(url string, own *certs.Pair) error {
		config := &tls.Config{RootCAs: authority.Pool}
		if own != nil {
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &own.TLS, nil }
		}
		client := &http.Client{Transport: &http.Transport{TLSClientConfig: config}, Timeout: waitLong}
		response, err := client.Get(url + "/version")
		if err == nil {
			_ = response.Body.Close()
		}
		return err
	}
	url := c.Members[0].PeerURL
	if err := ask(url, authority.Issue(t, certs.Subject{CommonName: "peer"})); err != nil {
		t.Errorf("allowed name: %v", err)
	}
	for name, own := range map[string]*certs.Pair{
		"no certificate":       nil,
		"name not allowed":     authority.Issue(t, certs.Subject{CommonName: "intruder"}),
		"another authority":    stranger.Issue(t, certs.Subject{CommonName: "peer"}),
		"expired":              authority.Issue(t, certs.Subject{CommonName: "peer", Until: time.Now().Add(-time.Minute)}),
		"address not in names": authority.Issue(t, certs.Subject{CommonName: "peer", Hosts: []string{"10.9.8.7"}}),
	} {
		if err := ask(url, own); err == nil {
			t.Errorf("%s is let in on the peer port", name)
		}
	}
	if response, err := http.Get(strings.Replace(url, "https", "http", 1) + "/version"); err == nil {
		_ = response.Body.Close()
		if response.StatusCode == http.StatusOK {
			t.Error("plain HTTP on the peer port is answered")
		}
	}
}

func TestMemberWithAForeignPeerCertificateCannotTakePart(t *testing.T) {
	t.Parallel()
	authority, stranger := certs.NewAuthority(t), certs.NewAuthority(t)
	c := securePeers(t, func(i int) []string {
		from := authority
		if i == 2 {
			from = stranger
		}
		return with(peerFlags(from.Issue(t, certs.Subject{})), "--peer-trusted-ca-file", from.File, "--peer-client-cert-auth")
	})
	c.Members[0].AwaitReady(t)
	c.Members[1].AwaitReady(t)
	Must(c.Members[0].Client(t).Put(Context(t), "k", "v"))(t)
	status, body := c.Members[0].Get(t, "/health")
	Equal(t, "health of the two", []any{status, body}, []any{200, `{"health":"true","reason":""}`})

	// The third has not published itself, so its client port is bound but nobody is served.
	conn, err := net.DialTimeout("tcp", c.Members[2].Address, waitLong)
	if err == nil {
		_ = conn.SetDeadline(time.Now().Add(2 * time.Second))
		_, _ = conn.Write([]byte("GET /version HTTP/1.0\r\n\r\n"))
		if n, _ := conn.Read(make([]byte, 1)); n > 0 {
			t.Error("the stranger answers its clients")
		}
		_ = conn.Close()
	}
	for _, m := range Must(c.Members[1].Client(t).MemberList(Context(t)))(t).Members {
		if m.PeerURLs[0] == c.Members[2].PeerURL {
			Equal(t, "client URLs of the stranger", len(m.ClientURLs), 0)
		}
	}
}

func TestPeerAutoTLSFormsACluster(t *testing.T) {
	t.Parallel()
	c := securePeers(t, func(int) []string { return []string{"--peer-auto-tls"} })
	for _, m := range c.Members {
		m.AwaitReady(t)
	}
	client := c.Client(t)
	Must(client.Put(Context(t), "k", "v"))(t)
	for _, m := range c.Members {
		answer := Must(m.Client(t).Get(Context(t), "k", clientv3.WithCountOnly()))(t)
		Equal(t, m.Name+" has the key", answer.Count, 1)
	}
}
