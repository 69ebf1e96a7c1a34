package gateway

import (
	"compress/gzip"
	"io"
	"maps"
	"math"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kv/go-client/gateway/web"
	. "kv/go-client/harness"
)

func TestAlarmsShowInHealthAndReadiness(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	maintenance := pb.NewMaintenanceClient(m.Conn(t))
	id := Must(maintenance.Status(Context(t), &pb.StatusRequest{}))(t).Header.MemberId
	set := func(action pb.AlarmRequest_AlarmAction, kind pb.AlarmType) {
		Must(maintenance.Alarm(Context(t), &pb.AlarmRequest{Action: action, MemberID: id, Alarm: kind}))(t)
	}
	check := func(when string, answers map[string]string) {
		t.Helper()
		for path, want := range answers {
			status, body := m.Get(t, path)
			Equal(t, when+": "+path, strconv.Itoa(status)+" "+body, want)
		}
	}
	const good = `200 {"health":"true","reason":""}`
	set(pb.AlarmRequest_ACTIVATE, pb.AlarmType_NOSPACE)
	check("no space", map[string]string{
		"/health":                                 "503 {\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n",
		"/health?serializable=true":               "503 {\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n",
		"/health?exclude=NOSPACE":                 good,
		"/health?exclude=nospace":                 "503 {\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n",
		"/health?exclude=CORRUPT":                 "503 {\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n",
		"/health?exclude=CORRUPT&exclude=NOSPACE": good,
		"/readyz": "200 ok\n",
		"/livez":  "200 ok\n",
	})
	set(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_NOSPACE)
	set(pb.AlarmRequest_ACTIVATE, pb.AlarmType_CORRUPT)
	check("corrupt", map[string]string{
		"/health":                           "503 {\"health\":\"false\",\"reason\":\"ALARM CORRUPT\"}\n",
		"/health?exclude=CORRUPT":           good,
		"/readyz/data_corruption":           "503 [-]data_corruption failed: alarm activated: CORRUPT\n\n",
		"/readyz/serializable_read":         "200 ok\n",
		"/readyz?exclude=data_corruption":   "200 ok\n",
		"/readyz/non_learner?verbose":       "200 [+]non_learner ok\nok\n",
		"/livez":                            "200 ok\n",
		"/livez?exclude=serializable_read":  "200 ok\n",
		"/livez?verbose=0&exclude=whatever": "200 [+]serializable_read ok\nok\n",
	})
	status, body := m.Get(t, "/readyz")
	lines := strings.Split(strings.TrimSuffix(body, "\n\n"), "\n")
	slices.Sort(lines)
	Equal(t, "readyz", []any{status, strings.Join(lines, "|")}, []any{503,
		"[+]linearizable_read ok|[+]non_learner ok|[+]serializable_read ok|[-]data_corruption failed: alarm activated: CORRUPT"})
	Equal(t, "content type of a failure", web.Do(t, m, http.MethodGet, "/readyz", "").Header.Get("Content-Type"), "text/plain; charset=utf-8")
	set(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_CORRUPT)
	check("again", map[string]string{"/health": good, "/readyz": "200 ok\n"})
}

var sampleShape = regexp.MustCompile(`^([a-zA-Z_:][a-zA-Z0-9_:]*)(\{((?:[a-zA-Z_][a-zA-Z0-9_]*="(?:[^"\\]|\\.)*",?)*)\})? (\S+)$`)

// scrape reads the exposition and fails on anything that does not fit the format.
func scrape(t *testing.T, text string) (types map[string]string, samples map[string]float64) {
	t.Helper()
	types, samples = map[string]string{}, map[string]float64{}
	help := map[string]bool{}
	for line := range strings.SplitSeq(strings.TrimSuffix(text, "\n"), "\n") {
		switch {
		case strings.HasPrefix(line, "# HELP "):
			name := strings.Fields(line)[2]
			if help[name] {
				t.Errorf("%s has two HELP lines", name)
			}
			help[name] = true
		case strings.HasPrefix(line, "# TYPE "):
			words := strings.Fields(line)
			if len(words) != 4 || types[words[2]] != "" || !help[words[2]] {
				t.Errorf("type line %q", line)
				continue
			}
			types[words[2]] = words[3]
		default:
			parts := sampleShape.FindStringSubmatch(line)
			if parts == nil {
				t.Errorf("sample line %q", line)
				continue
			}
			value, err := strconv.ParseFloat(parts[4], 64)
			if _, twice := samples[parts[1]+parts[2]]; err != nil || twice {
				t.Errorf("sample line %q: %v, seen before: %v", line, err, twice)
			}
			samples[parts[1]+parts[2]] = value
			if types[family(types, parts[1])] == "" {
				t.Errorf("sample %q comes before its type", line)
			}
		}
	}
	return types, samples
}

func family(types map[string]string, name string) string {
	for _, suffix := range []string{"_bucket", "_sum", "_count"} {
		if base, found := strings.CutSuffix(name, suffix); found && (types[base] == "histogram" || types[base] == "summary") {
			return base
		}
	}
	return name
}

func TestMetricsAreWellFormedAndTyped(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	Must(m.Client(t).Put(Context(t), "k", "v"))(t)
	answer := web.Do(t, m, http.MethodGet, "/metrics", "")
	Equal(t, "content type", answer.Header.Get("Content-Type"), "text/plain; version=0.0.4; charset=utf-8; escaping=underscores")
	types, samples := scrape(t, answer.Body)
	for kind, names := range map[string]string{
		"gauge": `etcd_server_has_leader etcd_server_is_leader etcd_server_is_learner etcd_server_proposals_pending
			etcd_server_quota_backend_bytes etcd_server_version etcd_server_id etcd_cluster_version etcd_disk_wal_write_bytes_total
			etcd_disk_defrag_inflight etcd_server_feature_enabled etcd_mvcc_db_open_read_transactions etcd_debugging_mvcc_keys_total
			etcd_debugging_mvcc_watcher_total etcd_debugging_mvcc_watch_stream_total etcd_debugging_mvcc_slow_watcher_total
			etcd_debugging_auth_revision os_fd_used os_fd_limit process_start_time_seconds process_virtual_memory_bytes etcd_network_known_peers`,
		"counter": `etcd_server_leader_changes_seen_total etcd_server_heartbeat_send_failures_total etcd_server_slow_apply_total
			etcd_server_slow_read_indexes_total etcd_server_read_indexes_failed_total etcd_server_client_requests_total
			etcd_server_health_success etcd_server_health_failures etcd_mvcc_range_total etcd_mvcc_put_total etcd_mvcc_delete_total
			etcd_mvcc_txn_total etcd_debugging_mvcc_events_total etcd_debugging_lease_granted_total etcd_debugging_lease_revoked_total
			etcd_debugging_lease_renewed_total etcd_debugging_server_lease_expired_total grpc_server_msg_received_total grpc_server_msg_sent_total`,
		"histogram": `etcd_server_request_duration_seconds etcd_server_apply_duration_seconds etcd_disk_wal_write_duration_seconds
			etcd_disk_backend_defrag_duration_seconds etcd_disk_backend_snapshot_duration_seconds etcd_mvcc_hash_duration_seconds
			etcd_mvcc_hash_rev_duration_seconds etcd_debugging_lease_ttl_total etcd_snap_fsync_duration_seconds`,
	} {
		for name := range strings.FieldsSeq(names) {
			Equal(t, "type of "+name, types[name], kind)
		}
	}
	for name, want := range map[string]float64{
		"etcd_server_has_leader": 1, "etcd_server_is_leader": 1, "etcd_server_is_learner": 0, "etcd_server_quota_backend_bytes": 2147483648,
		`etcd_cluster_version{cluster_version="3.7"}`: 1, "etcd_mvcc_put_total": 1, "etcd_debugging_mvcc_keys_total": 1,
		`grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`:                  1,
		`grpc_server_handled_total{grpc_code="DataLoss",grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`: 0,
	} {
		if got, there := samples[name]; !there || got != want {
			t.Errorf("%s is %v (there: %v), want %v", name, got, there, want)
		}
	}
	checkHistograms(t, types, samples)
}

// checkHistograms wants buckets that grow and end with the count.
func checkHistograms(t *testing.T, types map[string]string, samples map[string]float64) {
	t.Helper()
	le := regexp.MustCompile(`,?le="([^"]*)"`)
	buckets := map[string]map[float64]float64{}
	for name, value := range samples {
		base, labels, found := strings.Cut(name, "_bucket{")
		if !found || types[base] != "histogram" {
			continue
		}
		bound := Must(strconv.ParseFloat(le.FindStringSubmatch(labels)[1], 64))(t)
		series := base + "_count{" + strings.TrimPrefix(le.ReplaceAllString(labels, ""), ",")
		series = strings.TrimSuffix(series, "{}")
		if buckets[series] == nil {
			buckets[series] = map[float64]float64{}
		}
		buckets[series][bound] = value
	}
	if len(buckets) < 15 {
		t.Errorf("only %d histograms", len(buckets))
	}
	for series, bounds := range buckets {
		last := 0.0
		for _, bound := range slices.Sorted(maps.Keys(bounds)) {
			if bounds[bound] < last {
				t.Errorf("%s: bucket %v has %v, the one below %v", series, bound, bounds[bound], last)
			}
			last = bounds[bound]
		}
		if count, there := samples[series]; !there || bounds[math.Inf(1)] != count {
			t.Errorf("%s is %v (there: %v), its last bucket %v", series, count, there, bounds[math.Inf(1)])
		}
	}
	wal := buckets["etcd_disk_wal_fsync_duration_seconds_count"]
	Equal(t, "number of WAL fsync buckets", len(wal), 15)
	if _, there := wal[8.192]; !there {
		t.Errorf("WAL fsync buckets are %v", wal)
	}
}

func TestMetricsFollowRequests(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	client := m.Client(t)
	read := func() map[string]float64 {
		_, samples := scrape(t, web.Do(t, m, http.MethodGet, "/metrics", "").Body)
		return samples
	}
	before := read()
	for range 3 {
		Must(client.Put(Context(t), "k", "v"))(t)
	}
	_, _ = client.Put(Context(t), "", "v")
	Must(client.Delete(Context(t), "k"))(t)
	lease := Must(client.Grant(Context(t), 60))(t)
	Must(client.Revoke(Context(t), lease.ID))(t)
	watch := client.Watch(Context(t), "k")
	Must(client.Put(Context(t), "k", "v"))(t)
	<-watch
	_, _ = m.Get(t, "/health")
	after := read()
	handled := func(code, method, service string) string {
		return `grpc_server_handled_total{grpc_code="` + code + `",grpc_method="` + method + `",grpc_service="etcdserverpb.` + service + `",grpc_type="unary"}`
	}
	for name, want := range map[string]float64{
		"etcd_mvcc_put_total": 4, "etcd_mvcc_delete_total": 1, "etcd_debugging_lease_granted_total": 1, "etcd_debugging_lease_revoked_total": 1,
		"etcd_debugging_mvcc_watch_stream_total": 1, "etcd_debugging_mvcc_watcher_total": 1, "etcd_debugging_mvcc_events_total": 1,
		"etcd_server_health_success": 1, "etcd_server_health_failures": 0, "etcd_debugging_mvcc_current_revision": 5,
		handled("OK", "Put", "KV"): 4, handled("InvalidArgument", "Put", "KV"): 1, handled("OK", "LeaseGrant", "Lease"): 1,
	} {
		if got := after[name] - before[name]; got != want {
			t.Errorf("%s grew by %v, want %v", name, got, want)
		}
	}
}

func TestMetricsAreCompressedOnRequest(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	answer := web.Do(t, m, http.MethodGet, "/metrics", "", "Accept-Encoding", "gzip")
	Equal(t, "encoding", answer.Header.Get("Content-Encoding"), "gzip")
	text := string(Must(io.ReadAll(Must(gzip.NewReader(strings.NewReader(answer.Body)))(t)))(t))
	if !strings.Contains(text, "\netcd_server_has_leader 1\n") {
		t.Errorf("text is %.200q", text)
	}
	for _, method := range []string{http.MethodPost, http.MethodPut} {
		Equal(t, method+" /version", web.Do(t, m, method, "/version", "").Status, 405)
	}
}
