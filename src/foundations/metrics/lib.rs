//! All Prometheus metrics, under etcd's names, in one static registry.
//!
//! Every layer records into the statics below, and `programs/server/http` exports them. Metrics that are computed on demand
//! (memory, open files, revisions) are set just before a scrape.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::proto::MetricType;
use prometheus::{
    Counter, CounterVec, Encoder, Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec,
    IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
};

static REGISTRY: LazyLock<Registry> = LazyLock::new(Registry::new);

/// Exponential histogram buckets with factor 2: the first upper bound, and the number of buckets.
#[derive(Clone, Copy)]
struct Doubling(f64, usize);

const DISK: Doubling = Doubling(0.001, 14);
/// Histogram buckets for request latency, which the disk usually dominates.
const REQUEST: Doubling = DISK;
/// Histogram buckets for the latency of applying and reading, which mostly happen in memory.
const WORK: Doubling = Doubling(0.0001, 20);
const SNAPSHOT_TRANSFER: Doubling = Doubling(0.1, 10);
const DEFRAG: Doubling = Doubling(0.1, 13);
const BACKUP: Doubling = Doubling(0.01, 17);
const HASH: Doubling = Doubling(0.01, 15);
const INDEX_PAUSE_MS: Doubling = Doubling(0.5, 14);
const COMPACTION_PAUSE_MS: Doubling = Doubling(1.0, 13);
const COMPACTION_MS: Doubling = Doubling(100.0, 14);
const TTL_SECONDS: Doubling = Doubling(1.0, 24);
const GRPC: &[f64] = &[
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

impl Doubling {
    fn bounds(self) -> Vec<f64> {
        (0..self.1).map(|i| self.0 * (1u64 << i) as f64).collect()
    }
}

fn register<C: Collector + Clone + 'static>(metric: prometheus::Result<C>) -> C {
    let metric = metric.expect("a metric of the table is well formed");
    REGISTRY
        .register(Box::new(metric.clone()))
        .expect("no metric is listed twice in the table");
    metric
}

fn counter(name: &str, help: &str) -> IntCounter {
    register(IntCounter::new(name, help))
}

fn gauge(name: &str, help: &str) -> IntGauge {
    register(IntGauge::new(name, help))
}

fn real(name: &str, help: &str) -> Gauge {
    register(Gauge::new(name, help))
}

fn histogram(name: &str, help: &str, buckets: Doubling) -> Histogram {
    let options = HistogramOpts::new(name, help).buckets(buckets.bounds());
    register(Histogram::with_opts(options))
}

fn counters(name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    register(IntCounterVec::new(Opts::new(name, help), labels))
}

fn real_counters(name: &str, help: &str, labels: &[&str]) -> CounterVec {
    register(CounterVec::new(Opts::new(name, help), labels))
}

fn gauges(name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
    register(IntGaugeVec::new(Opts::new(name, help), labels))
}

fn reals(name: &str, help: &str, labels: &[&str]) -> GaugeVec {
    register(GaugeVec::new(Opts::new(name, help), labels))
}

fn histograms(name: &str, help: &str, labels: &[&str], buckets: Vec<f64>) -> HistogramVec {
    let options = HistogramOpts::new(name, help).buckets(buckets);
    register(HistogramVec::new(options, labels))
}

macro_rules! table {
    ($([$title:literal] $($name:ident: $kind:ident = $make:expr;)*)*) => {
        $($(pub static $name: LazyLock<$kind> = LazyLock::new(|| $make);)*)*

        /// Registers every metric, so that unused ones are exported as zero.
        fn register_all() {
            $($(LazyLock::force(&$name);)*)*
        }

        /// Returns the title and the metrics of each section of the table.
        pub fn sections() -> Vec<(&'static str, Vec<Description>)> {
            vec![$(($title, vec![$(Description::of(&*$name)),*])),*]
        }
    };
}

// docs/reference/metrics.md is generated from this table.
table! {
    ["The member and its role in the cluster"]
    HAS_LEADER: IntGauge = gauge("etcd_server_has_leader", "1 if this member knows a leader");
    IS_LEADER: IntGauge = gauge("etcd_server_is_leader", "1 if this member leads");
    IS_LEARNER: IntGauge = gauge("etcd_server_is_learner", "1 if this member is a learner");
    LEADER_CHANGES: IntCounter = counter("etcd_server_leader_changes_seen_total", "Changes of the leader that this member has seen");
    PROPOSALS_COMMITTED: IntGauge = gauge("etcd_server_proposals_committed_total", "Log index known to be committed");
    PROPOSALS_APPLIED: IntGauge = gauge("etcd_server_proposals_applied_total", "Log index applied");
    PROPOSALS_PENDING: IntGauge = gauge("etcd_server_proposals_pending", "Proposals that wait for their answer");
    PROPOSALS_FAILED: IntCounter = counter("etcd_server_proposals_failed_total", "Proposals that failed or timed out");
    HEARTBEAT_FAILURES: IntCounter = counter("etcd_server_heartbeat_send_failures_total", "Heartbeats the leader sent too late");
    SLOW_APPLIES: IntCounter = counter("etcd_server_slow_apply_total", "Entries that took too long to apply");
    SLOW_READ_INDEXES: IntCounter = counter("etcd_server_slow_read_indexes_total", "Read index rounds that were retried or timed out");
    READ_INDEXES_FAILED: IntCounter = counter("etcd_server_read_indexes_failed_total", "Read index rounds that failed");
    SNAPSHOT_APPLY_IN_PROGRESS: IntGauge = gauge("etcd_server_snapshot_apply_in_progress_total", "1 while a snapshot from the leader is applied");
    LEARNER_PROMOTE_SUCCESSES: IntCounter = counter("etcd_server_learner_promote_successes", "Learners promoted through this member");
    LEARNER_PROMOTE_FAILURES: IntCounterVec = counters("etcd_server_learner_promote_failures", "Promotions of learners that were refused", &["Reason"]);
    REQUEST_DURATION: HistogramVec = histograms("etcd_server_request_duration_seconds", "Time from a request's arrival to its answer", &["type", "success"], REQUEST.bounds());
    APPLY_DURATION: HistogramVec = histograms("etcd_server_apply_duration_seconds", "Time to apply one entry", &["version", "op", "success"], WORK.bounds());
    RANGE_DURATION: HistogramVec = histograms("etcd_server_range_duration_seconds", "Time to collect a range", &["success"], WORK.bounds());
    CLIENT_REQUESTS: IntCounterVec = counters("etcd_server_client_requests_total", "Requests, by the API version that the client reports", &["type", "client_api_version"]);
    HEALTH_SUCCESS: IntCounter = counter("etcd_server_health_success", "Health checks that succeeded");
    HEALTH_FAILURES: IntCounter = counter("etcd_server_health_failures", "Health checks that failed");
    HEALTHCHECK: IntGaugeVec = gauges("etcd_server_healthcheck", "Result of each health check, 1 is good", &["type", "name"]);
    HEALTHCHECKS: IntCounterVec = counters("etcd_server_healthchecks_total", "Results of each health check", &["type", "name", "status"]);
    QUOTA: IntGauge = gauge("etcd_server_quota_backend_bytes", "Space the key-value store may take, in bytes");
    VERSION: IntGaugeVec = gauges("etcd_server_version", "1 for the version of etcd's API", &["server_version"]);
    GO_VERSION: IntGaugeVec = gauges("etcd_server_go_version", "1 for the compiler that built this binary", &["server_go_version"]);
    SERVER_ID: IntGaugeVec = gauges("etcd_server_id", "1 for this member's ID in hexadecimal", &["server_id"]);
    FEATURE_ENABLED: IntGaugeVec = gauges("etcd_server_feature_enabled", "1 for a feature gate that is on", &["name", "stage"]);
    CLUSTER_VERSION: IntGaugeVec = gauges("etcd_cluster_version", "1 for the version the cluster runs at", &["cluster_version"]);

    ["Disks"]
    WAL_FSYNC: Histogram = histogram("etcd_disk_wal_fsync_duration_seconds", "Time to make log records durable", DISK);
    WAL_WRITE: Histogram = histogram("etcd_disk_wal_write_duration_seconds", "Time to write log records", DISK);
    WAL_WRITE_BYTES: IntGauge = gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the log");
    BACKEND_COMMIT: Histogram = histogram("etcd_disk_backend_commit_duration_seconds", "Time to commit a batch to the tables", DISK);
    BACKEND_DEFRAG: Histogram = histogram("etcd_disk_backend_defrag_duration_seconds", "Duration of a defragmentation", DEFRAG);
    DEFRAG_BLOCKING: Histogram = histogram("etcd_disk_backend_defrag_blocking_duration_seconds", "Always empty: a defragmentation blocks no requests", DISK);
    BACKEND_SNAPSHOT: Histogram = histogram("etcd_disk_backend_snapshot_duration_seconds", "Time to stream the database", BACKUP);
    DEFRAG_INFLIGHT: IntGauge = gauge("etcd_disk_defrag_inflight", "1 during a defragmentation");
    SNAP_DB_FSYNC: Histogram = histogram("etcd_snap_db_fsync_duration_seconds", "Time to make a received database durable", DISK);
    SNAP_DB_SAVE: Histogram = histogram("etcd_snap_db_save_total_duration_seconds", "Time to receive a database", SNAPSHOT_TRANSFER);

    ["Always zero, for etcd's dashboards"]
    BACKEND_REBALANCE: Histogram = histogram("etcd_debugging_disk_backend_commit_rebalance_duration_seconds", "Always empty: no pages are balanced", DISK);
    BACKEND_SPILL: Histogram = histogram("etcd_debugging_disk_backend_commit_spill_duration_seconds", "Always empty: no pages are split", DISK);
    BACKEND_WRITE: Histogram = histogram("etcd_debugging_disk_backend_commit_write_duration_seconds", "Always empty: only whole commits are measured", DISK);
    DB_OPEN_READS: IntGauge = gauge("etcd_mvcc_db_open_read_transactions", "Always zero: no transaction outlives a read");
    PROXY_CACHE_HITS: IntGauge = gauge("etcd_grpc_proxy_cache_hits_total", "Always zero: the proxy has no cache");
    PROXY_CACHE_KEYS: IntGauge = gauge("etcd_grpc_proxy_cache_keys_total", "Always zero: the proxy has no cache");
    PROXY_CACHE_MISSES: IntGauge = gauge("etcd_grpc_proxy_cache_misses_total", "Always zero: the proxy has no cache");
    SNAP_FSYNC: Histogram = histogram("etcd_snap_fsync_duration_seconds", "Always empty: there are no snapshot files", DISK);
    SNAP_MARSHAL: Histogram = histogram("etcd_debugging_snap_save_marshalling_duration_seconds", "Always empty: there are no snapshot files", DISK);
    SNAP_SAVE: Histogram = histogram("etcd_debugging_snap_save_total_duration_seconds", "Always empty: there are no snapshot files", DISK);

    ["Network"]
    GRPC_SENT_BYTES: IntCounter = counter("etcd_network_client_grpc_sent_bytes_total", "Bytes of messages sent to clients");
    GRPC_RECEIVED_BYTES: IntCounter = counter("etcd_network_client_grpc_received_bytes_total", "Bytes of messages received from clients");
    STREAM_FAILURES: IntCounterVec = counters("etcd_network_server_stream_failures_total", "Streams that failed", &["Type", "API"]);
    PEER_SENT_BYTES: IntCounterVec = counters("etcd_network_peer_sent_bytes_total", "Bytes sent to peers", &["To"]);
    PEER_RECEIVED_BYTES: IntCounterVec = counters("etcd_network_peer_received_bytes_total", "Bytes received from peers", &["From"]);
    PEER_SENT_FAILURES: IntCounterVec = counters("etcd_network_peer_sent_failures_total", "Messages to peers that failed", &["To"]);
    PEER_RECEIVED_FAILURES: IntCounterVec = counters("etcd_network_peer_received_failures_total", "Messages from peers that failed", &["From"]);
    PEER_ROUND_TRIP: HistogramVec = histograms("etcd_network_peer_round_trip_time_seconds", "Round trip time to peers", &["To"], Doubling(0.0001, 16).bounds());
    SNAPSHOT_SEND_SUCCESS: IntCounterVec = counters("etcd_network_snapshot_send_success", "Snapshots sent to peers", &["To"]);
    SNAPSHOT_SEND_FAILURES: IntCounterVec = counters("etcd_network_snapshot_send_failures", "Snapshots to peers that failed", &["To"]);
    SNAPSHOT_SEND_INFLIGHTS: IntGaugeVec = gauges("etcd_network_snapshot_send_inflights_total", "Snapshots that are being sent", &["To"]);
    SNAPSHOT_SEND_DURATION: HistogramVec = histograms("etcd_network_snapshot_send_total_duration_seconds", "Time to send a snapshot", &["To"], SNAPSHOT_TRANSFER.bounds());
    SNAPSHOT_RECEIVE_SUCCESS: IntCounterVec = counters("etcd_network_snapshot_receive_success", "Snapshots received from peers", &["From"]);
    SNAPSHOT_RECEIVE_FAILURES: IntCounterVec = counters("etcd_network_snapshot_receive_failures", "Snapshots from peers that failed", &["From"]);
    SNAPSHOT_RECEIVE_INFLIGHTS: IntGaugeVec = gauges("etcd_network_snapshot_receive_inflights_total", "Snapshots that are being received", &["From"]);
    SNAPSHOT_RECEIVE_DURATION: HistogramVec = histograms("etcd_network_snapshot_receive_total_duration_seconds", "Time to receive a snapshot", &["From"], SNAPSHOT_TRANSFER.bounds());
    DISCONNECTED_PEERS: IntCounterVec = counters("etcd_network_disconnected_peers_total", "Connections to peers that were lost", &["Local", "Remote"]);
    ACTIVE_PEERS: IntGaugeVec = gauges("etcd_network_active_peers", "1 for a peer that is connected", &["Local", "Remote"]);
    KNOWN_PEERS: IntGaugeVec = gauges("etcd_network_known_peers", "1 for every member, this one included", &["Local", "Remote"]);

    ["Key-value store"]
    DB_SIZE: IntGauge = gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the database on disk");
    DB_SIZE_IN_USE: IntGauge = gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of the database that are live");
    RANGES: IntCounter = counter("etcd_mvcc_range_total", "Ranges read");
    PUTS: IntCounter = counter("etcd_mvcc_put_total", "Keys put");
    DELETES: IntCounter = counter("etcd_mvcc_delete_total", "Ranges deleted");
    TXNS: IntCounter = counter("etcd_mvcc_txn_total", "Transactions of more than one operation");
    HASH_DURATION: Histogram = histogram("etcd_mvcc_hash_duration_seconds", "Time to hash the whole store", HASH);
    HASH_REV_DURATION: Histogram = histogram("etcd_mvcc_hash_rev_duration_seconds", "Time to hash the store up to a revision", HASH);
    KEYS: IntGauge = gauge("etcd_debugging_mvcc_keys_total", "Live keys");
    CURRENT_REVISION: IntGauge = gauge("etcd_debugging_mvcc_current_revision", "Current revision");
    COMPACT_REVISION: IntGauge = gauge("etcd_debugging_mvcc_compact_revision", "Compacted revision, -1 if never");
    WATCH_STREAMS: IntGauge = gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams");
    WATCHERS: IntGauge = gauge("etcd_debugging_mvcc_watcher_total", "Watchers");
    SLOW_WATCHERS: IntGauge = gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that are behind");
    EVENTS: IntCounter = counter("etcd_debugging_mvcc_events_total", "Events sent to watchers");
    PENDING_EVENTS: IntGauge = gauge("etcd_debugging_mvcc_pending_events_total", "Events that wait to be sent");
    PUT_SIZE: IntGauge = gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values put");
    INDEX_COMPACTION_PAUSE: Histogram = histogram("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", "Pause for one compaction of the index", INDEX_PAUSE_MS);
    DB_COMPACTION_PAUSE: Histogram = histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", "Pause for one slice of a compaction", COMPACTION_PAUSE_MS);
    DB_COMPACTION_TOTAL: Histogram = histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "Time a compaction took", COMPACTION_MS);
    DB_COMPACTION_LAST: IntGauge = gauge("etcd_debugging_mvcc_db_compaction_last", "Unix time of the last compaction");
    DB_COMPACTION_KEYS: IntCounter = counter("etcd_debugging_mvcc_db_compaction_keys_total", "Revisions removed by compactions");

    ["The v2 store"]
    STORE_READS: IntCounterVec = counters("etcd_debugging_store_reads_total", "Reads of v2 keys", &["action"]);
    STORE_WRITES: IntCounterVec = counters("etcd_debugging_store_writes_total", "Changes of v2 keys, and attempts", &["action"]);
    STORE_EXPIRES: IntCounter = counter("etcd_debugging_store_expires_total", "Nodes of the v2 store that expired");
    STORE_WATCH_REQUESTS: IntCounter = counter("etcd_debugging_store_watch_requests_total", "Requests to wait for changes of v2 keys");
    STORE_WATCHERS: IntGauge = gauge("etcd_debugging_store_watchers", "Clients that wait for changes of v2 keys");

    ["Leases, alarms and users"]
    LEASES_GRANTED: IntCounter = counter("etcd_debugging_lease_granted_total", "Leases granted");
    LEASES_REVOKED: IntCounter = counter("etcd_debugging_lease_revoked_total", "Leases revoked");
    LEASES_RENEWED: IntCounter = counter("etcd_debugging_lease_renewed_total", "Leases renewed by this member");
    LEASE_TTL: Histogram = histogram("etcd_debugging_lease_ttl_total", "Granted times to live, in seconds", TTL_SECONDS);
    LEASES_EXPIRED: IntCounter = counter("etcd_debugging_server_lease_expired_total", "Leases that expired");
    ALARMS: IntGaugeVec = gauges("etcd_debugging_server_alarms", "Alarms raised and not cleared", &["server_id", "alarm_type"]);
    AUTH_REVISION: IntGauge = gauge("etcd_debugging_auth_revision", "Revision of users and roles");

    ["Latency of the watch send loop"]
    WATCH_STREAM_DURATION: Histogram = histogram("etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", "Time to hand a response to a watch stream", REQUEST);
    WATCH_STREAM_PER_EVENT: Histogram = histogram("etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", "Time to hand a response to a watch stream, per event", REQUEST);
    WATCH_CONTROL_DURATION: Histogram = histogram("etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", "Time to hand a control response to a watch stream", REQUEST);
    WATCH_PROGRESS_DURATION: Histogram = histogram("etcd_debugging_server_watch_send_loop_progress_duration_seconds", "Time to hand progress to a watch stream", REQUEST);

    ["Calls over gRPC"]
    GRPC_STARTED: IntCounterVec = counters("grpc_server_started_total", "Calls started", &["grpc_type", "grpc_service", "grpc_method"]);
    GRPC_HANDLED: IntCounterVec = counters("grpc_server_handled_total", "Calls ended, by code", &["grpc_type", "grpc_service", "grpc_method", "grpc_code"]);
    GRPC_RECEIVED: IntCounterVec = counters("grpc_server_msg_received_total", "Messages received", &["grpc_type", "grpc_service", "grpc_method"]);
    GRPC_SENT: IntCounterVec = counters("grpc_server_msg_sent_total", "Messages sent", &["grpc_type", "grpc_service", "grpc_method"]);

    ["Process"]
    FD_USED: IntGauge = gauge("os_fd_used", "Open files");
    FD_LIMIT: IntGauge = gauge("os_fd_limit", "Limit of open files");
    PROCESS_CPU: Gauge = real(CPU_TIME, "Processor time used");
    PROCESS_OPEN_FDS: IntGauge = gauge("process_open_fds", "Open files");
    PROCESS_MAX_FDS: IntGauge = gauge("process_max_fds", "Limit of open files");
    PROCESS_RESIDENT: IntGauge = gauge("process_resident_memory_bytes", "Resident memory");
    PROCESS_VIRTUAL: IntGauge = gauge("process_virtual_memory_bytes", "Virtual memory");
    PROCESS_VIRTUAL_MAX: Gauge = real("process_virtual_memory_max_bytes", "Limit of virtual memory");
    PROCESS_START: Gauge = real("process_start_time_seconds", "Unix time of the start");
    // Dashboards for Go programs expect these two metrics.
    TASKS: IntGauge = gauge("go_goroutines", "Asynchronous tasks, in place of Go's goroutines");
    THREADS: IntGauge = gauge("go_threads", "Threads of the operating system");

    ["Proxy and scrapes"]
    // etcd exports the proxy's metrics from every server too.
    PROXY_WATCHERS: IntGauge = gauge("etcd_grpc_proxy_watchers_coalescing_total", "Watchers that the proxy serves from its own watches");
    PROXY_EVENTS: IntCounter = counter("etcd_grpc_proxy_events_coalescing_total", "Responses with events that the proxy did not have to receive, because watchers share a watch");
    PROXY_REACHABLE: IntGaugeVec = gauges("kv_proxy_endpoint_up", "1 if the proxy reaches the member at this endpoint", &["endpoint"]);
    SCRAPES: IntCounterVec = counters("promhttp_metric_handler_requests_total", "Scrapes, by HTTP status", &["code"]);
    SCRAPES_IN_FLIGHT: IntGauge = gauge("promhttp_metric_handler_requests_in_flight", "Scrapes being answered");

    ["Only in kv"]
    CERTIFICATE_DAYS: GaugeVec = reals("kv_tls_certificate_days_left", "Days until a certificate of this member or proxy expires", &["file"]);
    CLIENT_CERTIFICATE_DAYS: GaugeVec = reals("kv_tls_client_certificate_days_left", "Days until the certificate of a client expires, if that is within a month", &["name"]);
    CLUSTER_KEY: IntGaugeVec = gauges("kv_cluster_key", "1 for the generations of the cluster key that this member trusts; the first one signs", &["generations"]);
    SHARED_CA: IntGauge = gauge("kv_tls_shared_ca", "1 if the peer port accepted the certificates of clients when this member started");
    REQUIRES_CERTIFICATE: IntGaugeVec = gauges("kv_tls_requires_certificate", "1 if all URLs of the client port or of the peer port require a certificate", &["port"]);
    INCARNATION: IntGaugeVec = gauges("kv_cluster_incarnation", "1 for the number that tells this cluster from others with its ID", &["incarnation"]);
    OTHER_CLUSTER: IntGaugeVec = gauges("kv_other_cluster", "1 for each other cluster that runs at an address which this member knows, or that calls this member", &["peer_urls", "has_leader"]);
    PEER_URL_MISMATCH: IntGaugeVec = gauges("kv_peer_url_mismatch", "1 for the peer URLs of this member's flags, if the member list has only URLs that it does not serve", &["urls"]);
    FORCE_NEW_CLUSTER: IntGauge = gauge("kv_force_new_cluster", "1 if this member was started with --force-new-cluster");
    KV_VERSION: IntGaugeVec = gauges("kv_version", "1 for the version of kv that runs", &["version"]);
    FORMAT_LEVEL: IntGauge = gauge("kv_format_level", "The highest format level of log entries that this member can apply");
    DISK_FREE: IntGauge = gauge("kv_disk_free_bytes", "Free space on the disk of the data or of the log, whichever has less");
    DATA_REPLACED: IntGauge = gauge("kv_damage_repaired_timestamp_seconds", "When damaged data was last replaced by that of the other members; 0 if no saved files show a repair");
    REBUILT: IntGauge = gauge("kv_rebuilt_from_empty_directory", "1 if this process has found no data, although its member had run before");
    START_WOULD_FAIL: IntGaugeVec = gauges("kv_next_start_fails", "1 if a start could not use this part of the member's files", &["part"]);
    WATCHES_COMPACTED: IntCounter = counter("kv_watches_compacted_total", "Watches that were cancelled, because their revision is compacted");
    SLOW_SYNC: IntGauge = gauge("kv_slow_sync_timestamp_seconds", "When a sync of the log last took over a second; 0 if none has");
    STALLED: IntGauge = gauge("kv_stalled", "1 if the log, a thread or the state machine has made no progress for several seconds");
    PEER_TOO_SLOW: IntGaugeVec = gauges("kv_peer_too_slow", "1 if a peer answers, but only after --election-timeout", &["To"]);
    QUOTA_RECOVERIES: IntCounterVec = counters("kv_quota_recoveries_total", "Actions that this member took to stay within its quota", &["action"]);
    QUOTA_RECOVERY_TIME: IntGauge = gauge("kv_quota_recovery_seconds", "During a NOSPACE alarm, about when this member clears it; -1 if it will not");
    CLIENT_CALLS: IntCounterVec = counters("kv_client_calls_total", "Calls of each client", CLIENT);
    CLIENT_REJECTED: IntCounterVec = counters("kv_client_rejected_total", "Calls and watches that were rejected for lack of memory", CLIENT);
    CLIENT_WORK: CounterVec = real_counters("kv_client_work_seconds_total", "Time that threads have worked for each client", CLIENT);
    CLIENT_WAIT: CounterVec = real_counters("kv_client_wait_seconds_total", "Time that the calls of each client have waited for their turn", CLIENT);
    CLIENT_MEMORY: IntGaugeVec = gauges("kv_client_memory_bytes", "Memory that each client holds", CLIENT);
    MEMORY_LIMIT: IntGauge = gauge("kv_memory_limit_bytes", "The memory limit of this process");
    MEMORY_FULL: IntGauge = gauge("kv_memory_full", "1 while the data takes 95 % of the memory limit. A member then rejects writes that add data");
    BUDGETS: GaugeVec = reals("kv_budget_used_bytes", "Memory used for clients, by what it is for", &["budget"]);
}

const CLIENT: &[&str] = &["client", "priority"];

/// This many addresses have their own label value, and as many users and certificates. Further clients are `others`.
const MAX_CLIENTS: usize = 100;

/// The metrics of one client with one priority.
pub struct ClientMetrics {
    pub calls: IntCounter,
    pub rejected: IntCounter,
    pub work_seconds: Counter,
    pub wait_seconds: Counter,
    pub memory: IntGauge,
}

impl ClientMetrics {
    pub fn of(client: &str, is_address: bool, priority: &str) -> ClientMetrics {
        // Addresses change often, and must not take the label values of users.
        static KNOWN: Mutex<[BTreeSet<String>; 2]> = Mutex::new([const { BTreeSet::new() }; 2]);
        let known = &mut KNOWN.lock()[usize::from(is_address)];
        let is_known =
            known.contains(client) || known.len() < MAX_CLIENTS && known.insert(client.into());

        let labels = [if is_known { client } else { "others" }, priority];
        ClientMetrics {
            calls: CLIENT_CALLS.with_label_values(&labels),
            rejected: CLIENT_REJECTED.with_label_values(&labels),
            work_seconds: CLIENT_WORK.with_label_values(&labels),
            wait_seconds: CLIENT_WAIT.with_label_values(&labels),
            memory: CLIENT_MEMORY.with_label_values(&labels),
        }
    }
}

/// The latency of calls, only with `--metrics=extensive`.
pub static GRPC_HANDLING: LazyLock<HistogramVec> = LazyLock::new(|| {
    histograms(
        "grpc_server_handling_seconds",
        "Time from a call's start to its end",
        &["grpc_type", "grpc_service", "grpc_method"],
        GRPC.to_vec(),
    )
});

/// This metric is exported as a counter, but is stored in a gauge because a counter cannot be set.
const CPU_TIME: &str = "process_cpu_seconds_total";

/// What the reference says about a metric. A scrape cannot show this: it omits metrics that have no sample yet.
pub struct Description {
    pub name: String,
    pub kind: &'static str,
    pub help: String,
    pub labels: Vec<String>,
}

impl Description {
    pub fn of(metric: &dyn Collector) -> Description {
        let definition = metric.desc()[0];
        let kind = match metric.collect()[0].get_field_type() {
            MetricType::HISTOGRAM => "histogram",
            MetricType::GAUGE if definition.fq_name != CPU_TIME => "gauge",
            _ => "counter",
        };

        Description {
            name: definition.fq_name.clone(),
            kind,
            help: definition.help.clone(),
            labels: definition.variable_labels.clone(),
        }
    }
}

/// Returns all metrics in the Prometheus text format.
pub fn text() -> String {
    register_all();
    write(REGISTRY.gather())
}

/// Returns only the metrics that apply to a proxy.
pub fn proxy_text() -> String {
    register_all();
    let mut families = REGISTRY.gather();
    families.retain(|family| {
        let mut kinds = [
            "etcd_grpc_proxy_",
            "kv_proxy_",
            "kv_tls_certificate_",
            "process_",
        ]
        .iter();
        kinds.any(|kind| family.name().starts_with(kind))
    });
    write(families)
}

fn write(mut families: Vec<prometheus::proto::MetricFamily>) -> String {
    for family in &mut families {
        if family.name() == CPU_TIME {
            as_counter(family);
        }
    }

    let mut out = Vec::new();
    TextEncoder::new()
        .encode(&families, &mut out)
        .expect("writing to a Vec cannot fail");
    String::from_utf8(out).expect("the text form is UTF-8")
}

fn as_counter(family: &mut prometheus::proto::MetricFamily) {
    let mut metrics = family.take_metric();
    for metric in &mut metrics {
        let mut counter = prometheus::proto::Counter::default();
        counter.set_value(metric.get_gauge().get_value());
        metric.set_counter(counter);
    }

    family.set_field_type(MetricType::COUNTER);
    family.set_metric(metrics);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_metrics_are_exported_as_zero() {
        let text = text();
        assert!(text.contains("\netcd_snap_fsync_duration_seconds_count 0\n"));
        assert!(text.contains("# TYPE etcd_disk_wal_fsync_duration_seconds histogram\n"));
        assert!(
            text.contains(
                "# TYPE process_cpu_seconds_total counter\nprocess_cpu_seconds_total 0\n"
            )
        );
    }

    /// Every metric in the Grafana dashboard must exist. A missing one leaves a panel empty, which looks like a fault
    /// in the cluster.
    #[test]
    fn the_dashboard_uses_only_existing_metrics() {
        let board = include_str!("../../../packaging/grafana.json");
        let mut known = Vec::from_iter(sections().into_iter().flat_map(|(_, metrics)| metrics));
        known.push(Description::of(&*GRPC_HANDLING));

        let words = board.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let asked = words.filter(|word| {
            ["etcd_", "grpc_server_", "process_"]
                .iter()
                .any(|kind| word.starts_with(kind))
        });
        let mut count = 0;
        for name in asked {
            let family = name.strip_suffix("_bucket").unwrap_or(name);
            assert!(known.iter().any(|metric| metric.name == family), "{name}");
            count += 1;
        }
        assert!(count > 20, "{count}");
    }

    #[test]
    fn buckets_double() {
        let bounds = DISK.bounds();
        assert_eq!((bounds[0], bounds[13], bounds.len()), (0.001, 8.192, 14));
    }
}
