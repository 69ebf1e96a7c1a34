package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"
)

// authority signs certificates, and keeps them as files below dir: NAME.crt and NAME.key.
type authority struct {
	dir  string
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

func newAuthority(dir string) *authority {
	must(os.MkdirAll(dir, 0o700))
	a := &authority{dir: dir}
	a.issue("ca", &x509.Certificate{
		Subject:               pkix.Name{CommonName: filepath.Base(dir)},
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageDigitalSignature,
	})
	return a
}

// leaf issues a certificate that serves at the loopback addresses, and names its holder to others.
func (a *authority) leaf(name, organization string) {
	a.issue(name, &x509.Certificate{
		Subject:     pkix.Name{CommonName: name, Organization: []string{organization}},
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		DNSNames:    []string{"localhost"},
	})
}

func (a *authority) issue(name string, template *x509.Certificate) {
	key := value(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template.SerialNumber = big.NewInt(time.Now().UnixNano())
	template.NotBefore, template.NotAfter = time.Now().Add(-time.Hour), time.Now().Add(24*time.Hour)
	if a.cert == nil {
		a.cert, a.key = template, key
	}
	der := value(x509.CreateCertificate(rand.Reader, template, a.cert, key.Public(), a.key))
	if a.cert == template {
		a.cert = value(x509.ParseCertificate(der))
	}
	write := func(suffix, kind string, der []byte) {
		must(os.WriteFile(a.file(name+suffix), pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
	}
	write(".crt", "CERTIFICATE", der)
	write(".key", "EC PRIVATE KEY", value(x509.MarshalECPrivateKey(key)))
}

func (a *authority) file(name string) string { return filepath.Join(a.dir, name) }
