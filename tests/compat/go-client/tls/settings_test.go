package tls

import (
	"crypto/tls"
	"strings"
	"testing"

	. "kv/go-client/harness"
	"kv/go-client/tls/certs"
)

func TestVersionsAndCipherSuites(t *testing.T) {
	t.Parallel()
	authority := certs.NewAuthority(t)
	server := listen(authority.Issue(t, certs.Subject{}))
	const (
		gcm128 = tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
		gcm256 = tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384
		chacha = tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256
	)
	type client struct {
		name     string
		min, max uint16
		suites   []uint16
		version  uint16 // 0: refused
		suite    uint16 // 0: any
	}
	old := client{"TLS 1.1", tls.VersionTLS10, tls.VersionTLS11, nil, 0, 0}
	two := client{"TLS 1.2", tls.VersionTLS12, tls.VersionTLS12, nil, tls.VersionTLS12, 0}
	three := client{"TLS 1.3", tls.VersionTLS13, tls.VersionTLS13, nil, tls.VersionTLS13, 0}
	both := client{"both", tls.VersionTLS12, tls.VersionTLS13, nil, tls.VersionTLS13, 0}
	refused := func(c client) client { c.version = 0; return c }
	with12 := func(c client) client { c.version = tls.VersionTLS12; return c }
	only := func(suite uint16, version uint16) client {
		return client{tls.CipherSuiteName(suite), tls.VersionTLS12, tls.VersionTLS12, []uint16{suite}, version, suite}
	}
	for _, set := range []struct {
		name    string
		flags   []string
		clients []client
	}{
		{"defaults", nil, []client{old, two, three, both, only(gcm128, tls.VersionTLS12), only(chacha, tls.VersionTLS12)}},
		{"at least 1.3", []string{"--tls-min-version", "TLS1.3"}, []client{refused(two), three, both}},
		{"at most 1.2", []string{"--tls-max-version", "TLS1.2"}, []client{two, refused(three), with12(both)}},
		{"exactly 1.2", []string{"--tls-min-version", "TLS1.2", "--tls-max-version", "TLS1.2"}, []client{old, two, refused(three)}},
		{
			"one suite", []string{"--cipher-suites", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"},
			[]client{only(gcm128, tls.VersionTLS12), only(gcm256, 0), only(chacha, 0), three},
		},
		{
			"two suites, one by its old name", []string{"--cipher-suites", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"},
			[]client{only(gcm128, tls.VersionTLS12), only(chacha, tls.VersionTLS12), only(gcm256, 0)},
		},
	} {
		t.Run(set.name, func(t *testing.T) {
			m := certs.Serve(t, trusting(authority), with(server, set.flags...)...)
			for _, c := range set.clients {
				conn, err := tls.Dial("tcp", m.Address, &tls.Config{
					RootCAs: authority.Pool, MinVersion: c.min, MaxVersion: c.max, CipherSuites: c.suites, NextProtos: []string{"h2"},
				})
				if err != nil {
					if c.version != 0 {
						t.Errorf("%s is refused: %v", c.name, err)
					}
					continue
				}
				state := conn.ConnectionState()
				_ = conn.Close()
				Equal(t, c.name+": version", tls.VersionName(state.Version), tls.VersionName(c.version))
				if c.suite != 0 {
					Equal(t, "suite", tls.CipherSuiteName(state.CipherSuite), tls.CipherSuiteName(c.suite))
				}
			}
		})
	}
}

func TestBadTLSFlagsEndTheServer(t *testing.T) {
	t.Parallel()
	authority := certs.NewAuthority(t)
	good, other := authority.Issue(t, certs.Subject{}), authority.Issue(t, certs.Subject{})
	for _, try := range []struct {
		name, message string
		flags         []string
	}{
		{"no certificate", "TLS key/cert (--cert-file, --key-file) must be provided for client url", nil},
		{"no key", "KeyFile and CertFile must both be present", []string{"--cert-file", good.Cert}},
		{"no certificate for the key", "KeyFile and CertFile must both be present", []string{"--key-file", good.Key}},
		{"key of another certificate", "private key does not match public key", []string{"--cert-file", good.Cert, "--key-file", other.Key}},
		{"missing file", "no such file or directory", []string{"--cert-file", good.Cert + ".none", "--key-file", good.Key}},
		{"authority without certificates", "", with(listen(good), "--trusted-ca-file", good.Key)},
		{"missing authority", "no such file or directory", with(listen(good), "--trusted-ca-file", good.Key+".none")},
		{"unknown suite", `unexpected TLS cipher suite \"TLS_NOSUCH\"`, with(listen(good), "--cipher-suites", "TLS_NOSUCH")},
		{"unknown minimum", `unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)`, with(listen(good), "--tls-min-version", "TLS1.1")},
		{"minimum above maximum", `min version (TLS1.3) is greater than max version (TLS1.2)`, with(listen(good), "--tls-min-version", "TLS1.3", "--tls-max-version", "TLS1.2")},
		{"suites with 1.3 only", "cipher suites cannot be configured when only TLS1.3 is enabled", with(listen(good), "--tls-min-version", "TLS1.3", "--cipher-suites", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256")},
		{"client key without certificate", "ClientKeyFile and ClientCertFile must both be present or both absent", with(listen(good), "--client-key-file", good.Key)},
		{"names by CN and host for peers", "AllowedCNs and AllowedHostnames are mutually exclusive", with(listen(good), "--peer-cert-allowed-cn", "a", "--peer-cert-allowed-hostname", "b",
			"--listen-peer-urls", "https://127.0.0.1:0", "--peer-cert-file", good.Cert, "--peer-key-file", good.Key, "--peer-trusted-ca-file", authority.File)},
	} {
		m := certs.Unstarted(t, try.flags...)
		m.Start(t)
		code := m.AwaitExit(t, waitLong)
		if code != 1 || !strings.Contains(m.Log(), try.message) {
			t.Errorf("%s: ends with %d, want 1 and %q in\n%s", try.name, code, try.message, m.Log())
		}
	}
}
