package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// members is the cluster below Kubernetes: three, started as kubeadm starts them.
type members struct {
	dir, program string
	ca           *authority
	all          []*member
	client       *clientv3.Client
}

type member struct {
	name, peer, url, metrics string
	*process
}

func startMembers(dir, program string) *members {
	m := &members{dir: dir, program: program, ca: newAuthority(filepath.Join(dir, "etcd-pki"))}
	m.ca.leaf("server", "etcd")
	m.ca.leaf("client", "system:masters")
	ports := freePorts(9)
	for i := range 3 {
		m.all = append(m.all, &member{
			name:    fmt.Sprintf("node-%d", i),
			url:     "https://127.0.0.1:" + ports[3*i],
			peer:    "https://127.0.0.1:" + ports[3*i+1],
			metrics: "http://127.0.0.1:" + ports[3*i+2],
		})
	}
	for _, each := range m.all {
		m.start(each)
	}
	tls := value(transport.TLSInfo{
		CertFile: m.ca.file("client.crt"), KeyFile: m.ca.file("client.key"), TrustedCAFile: m.ca.file("ca.crt"),
	}.ClientConfig())
	m.client = value(clientv3.New(clientv3.Config{Endpoints: m.urls(), TLS: tls, Logger: zap.NewNop()}))
	for _, each := range m.all {
		m.awaitReady(each)
	}
	return m
}

func (m *members) urls() []string {
	var urls []string
	for _, each := range m.all {
		urls = append(urls, each.url)
	}
	return urls
}

func (m *members) start(each *member, more ...string) {
	var cluster []string
	for _, other := range m.all {
		cluster = append(cluster, other.name+"="+other.peer)
	}
	each.process = launch(m.dir, each.name, m.program, append([]string{
		"--advertise-client-urls=" + each.url,
		"--cert-file=" + m.ca.file("server.crt"),
		"--client-cert-auth=true",
		"--data-dir=" + filepath.Join(m.dir, each.name),
		"--feature-gates=InitialCorruptCheck=true",
		"--initial-advertise-peer-urls=" + each.peer,
		"--initial-cluster=" + strings.Join(cluster, ","),
		"--key-file=" + m.ca.file("server.key"),
		"--listen-client-urls=" + each.url,
		"--listen-metrics-urls=" + each.metrics,
		"--listen-peer-urls=" + each.peer,
		"--name=" + each.name,
		"--peer-cert-file=" + m.ca.file("server.crt"),
		"--peer-client-cert-auth=true",
		"--peer-key-file=" + m.ca.file("server.key"),
		"--peer-trusted-ca-file=" + m.ca.file("ca.crt"),
		"--snapshot-count=10000",
		"--trusted-ca-file=" + m.ca.file("ca.crt"),
		"--watch-progress-notify-interval=5s",
	}, more...)...)
}

func (m *members) awaitReady(each *member) {
	await("the member "+each.name, func() error { return probe(nil, each.metrics+"/readyz") })
}

func (m *members) leader() *member {
	for _, each := range m.all {
		status, err := m.client.Status(within(5*time.Second), each.url)
		if err == nil && status.Leader == status.Header.MemberId {
			return each
		}
	}
	log.Fatal("no member leads")
	return nil
}

// crash kills the leader, and starts it again after a while.
func (m *members) crash(pause time.Duration) string {
	leader := m.leader()
	leader.stop(syscall.SIGKILL)
	time.Sleep(pause)
	m.start(leader)
	m.awaitReady(leader)
	return leader.name
}

// replace puts a member without data in the place of one that does not lead, by the steps of `kubeadm join`.
func (m *members) replace() string {
	leader := m.leader()
	old := m.all[0]
	if old == leader {
		old = m.all[1]
	}
	status := value(m.client.Status(within(5*time.Second), old.url))
	old.stop(syscall.SIGTERM)
	value(m.client.MemberRemove(within(10*time.Second), status.Header.MemberId))
	must(os.RemoveAll(filepath.Join(m.dir, old.name)))

	var added *clientv3.MemberAddResponse
	await("the new member's place", func() (err error) {
		added, err = m.client.MemberAddAsLearner(within(2*time.Second), []string{old.peer})
		return err
	})
	m.start(old, "--initial-cluster-state=existing")
	await("the new member's vote", func() error {
		_, err := m.client.MemberPromote(within(2*time.Second), added.Member.ID)
		return err
	})
	m.awaitReady(old)
	return old.name
}

// sameData compares the members' hashes of all keys and their history.
func (m *members) sameData() {
	revision := value(m.client.Get(within(10*time.Second), "revision")).Header.Revision
	hashes := map[uint32]bool{}
	for _, each := range m.all {
		await("revision "+fmt.Sprint(revision)+" at "+each.name, func() error {
			hash, err := m.client.HashKV(within(10*time.Second), each.url, revision)
			if err == nil {
				hashes[hash.Hash] = true
			}
			return err
		})
	}
	if len(hashes) != 1 {
		log.Fatalf("the members have different data: %v", hashes)
	}
}

// within is a context for a call that shall take no longer.
func within(limit time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	time.AfterFunc(limit, cancel)
	return ctx
}

// streamedRanges returns how many calls of RangeStream the members have completed since their start.
func (m *members) streamedRanges() (calls float64) {
	series := regexp.MustCompile(`(?m)^grpc_server_handled_total\{grpc_code="OK",grpc_method="RangeStream",.*\} (\S+)$`)
	for _, each := range m.all {
		response := value(http.Get(each.metrics + "/metrics"))
		page := value(io.ReadAll(response.Body))
		response.Body.Close()
		if found := series.FindSubmatch(page); found != nil {
			calls += value(strconv.ParseFloat(string(found[1]), 64))
		}
	}
	return calls
}
