package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
)

// startServers starts two API servers on the members, the second one without a cache: all that is asked of it is
// asked of the members. Both compact every few seconds.
func startServers(dir, program string, below *members, compaction time.Duration) []*kubernetes.Clientset {
	ca := newAuthority(filepath.Join(dir, "pki"))
	ca.leaf("apiserver", "kubernetes")
	ca.leaf("admin", "system:masters")
	ca.leaf("accounts", "kubernetes")

	var clients []*kubernetes.Clientset
	for i, cached := range []bool{true, false} {
		port := freePorts(1)[0]
		name := fmt.Sprintf("apiserver-%d", i)
		launch(dir, name, program,
			"--etcd-servers="+strings.Join(below.urls(), ","),
			"--etcd-cafile="+below.ca.file("ca.crt"),
			"--etcd-certfile="+below.ca.file("client.crt"),
			"--etcd-keyfile="+below.ca.file("client.key"),
			"--etcd-compaction-interval="+compaction.String(),
			"--etcd-count-metric-poll-period=5s",
			"--etcd-db-metric-poll-interval=5s",
			fmt.Sprintf("--watch-cache=%v", cached),
			"--bind-address=127.0.0.1",
			// From the range for documentation: it is stored, and nobody calls it.
			fmt.Sprintf("--advertise-address=192.0.2.%d", i+1),
			"--secure-port="+port,
			"--cert-dir="+filepath.Join(dir, name),
			"--tls-cert-file="+ca.file("apiserver.crt"),
			"--tls-private-key-file="+ca.file("apiserver.key"),
			"--client-ca-file="+ca.file("ca.crt"),
			"--authorization-mode=RBAC",
			"--service-cluster-ip-range=10.0.0.0/24",
			"--service-account-issuer=https://kubernetes.default.svc",
			"--service-account-key-file="+ca.file("accounts.crt"),
			"--service-account-signing-key-file="+ca.file("accounts.key"),
		)
		url := "https://127.0.0.1:" + port
		files := rest.TLSClientConfig{
			CAFile: ca.file("ca.crt"), CertFile: ca.file("admin.crt"), KeyFile: ca.file("admin.key"),
		}
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(value(os.ReadFile(files.CAFile)))
		trust := &tls.Config{
			RootCAs:      roots,
			Certificates: []tls.Certificate{value(tls.LoadX509KeyPair(files.CertFile, files.KeyFile))},
		}
		await(name, func() error { return probe(trust, url+"/readyz") })
		clients = append(clients, value(kubernetes.NewForConfig(&rest.Config{
			Host: url, TLSClientConfig: files, QPS: -1, Timeout: 0,
			ContentType: "application/vnd.kubernetes.protobuf",
		})))
	}
	return clients
}

// probe asks a health endpoint, and returns what it says if that is not "ok".
func probe(trust *tls.Config, url string) error {
	client := http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{TLSClientConfig: trust, DisableKeepAlives: true}}
	response, err := client.Get(url)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", response.Status, text)
	}
	return nil
}
