//! The tables of all server flags and feature gates, with types, defaults and help texts.

use std::time::Duration;

use kv_net::Url;

use self::Support::*;
use super::Kind::*;
use super::value::FromValue;
use super::{Kind, Value, parse_value};

/// The level of support for a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    Full,
    /// The flag is accepted, but has no effect because this server does not need it.
    Inert,
    /// The flag is supported, but not listed in the help.
    Hidden,
    /// The flag is accepted only in a configuration file.
    InFiles,
    /// The flag is accepted with any value and ignored, as in etcd.
    Ignored,
}

/// A flag definition.
#[derive(Debug)]
pub struct Flag {
    pub name: &'static str,
    pub kind: Kind,
    pub default: &'static str,
    pub support: Support,
    pub group: &'static str,
    pub help: &'static str,
    pub(super) store: fn(&mut FlagValues, Value),
    pub(super) mark_explicit: fn(&mut FlagValues),
    pub(super) is_explicit: fn(&FlagValues) -> bool,
}

const MEMBER: &str = "Member";
const CLUSTERING: &str = "Clustering";
const SECURITY: &str = "Security";
const AUTH: &str = "Auth";
const MONITORING: &str = "Profiling and Monitoring";
const LOGGING: &str = "Logging";
const TRACING: &str = "Distributed tracing";
const FEATURES: &str = "Features";
const STORAGE: &str = "Storage";
const UNSAFE: &str = "Unsafe feature";

/// Defines [`FLAGS`], [`FlagValues`] and [`Explicit`] from one row for each flag.
macro_rules! flags {
    ($($field:ident: $type:ty = $name:literal, $kind:expr, $default:literal, $support:ident, $group:ident, $help:literal;)*) => {
        /// All flags, in the order of the help text.
        pub const FLAGS: &[Flag] = &[$(Flag {
            name: $name,
            kind: $kind,
            default: $default,
            support: $support,
            group: $group,
            help: $help,
            store: |values, value| values.$field = FromValue::from_value(value),
            mark_explicit: |values| values.explicit.$field = true,
            is_explicit: |values| values.explicit.$field,
        }),*];

        /// The values of all flags. Each is type-checked, but not otherwise validated.
        #[derive(Clone, Debug)]
        pub struct FlagValues {
            $(pub $field: $type,)*
            pub explicit: Explicit,
            /// A warning for each flag that was given under a name from an earlier etcd release.
            pub(crate) renamed: Vec<String>,
            /// True under the name `kv`, where sizes and times can have units.
            pub(crate) takes_units: bool,
        }

        /// For each flag, whether the user has set it, even if to its default.
        #[derive(Clone, Debug, Default)]
        pub struct Explicit {
            $(pub $field: bool,)*
        }

        impl Default for FlagValues {
            fn default() -> FlagValues {
                let parse = |kind, text| parse_value(kind, text).expect("the defaults of the table parse");
                FlagValues {
                    $($field: FromValue::from_value(parse($kind, $default)),)*
                    explicit: Explicit::default(),
                    renamed: Vec::new(),
                    takes_units: false,
                }
            }
        }
    };
}

// field: type = name, syntax, default, support, group, help;
flags! {
    name: String = "name", Text, "default", Full, MEMBER, "Name of this member. --initial-cluster must contain it.";
    data_dir: String = "data-dir", Text, "", Full, MEMBER, "Data directory. If empty: <name>.etcd.";
    wal_dir: String = "wal-dir", Text, "", Full, MEMBER, "Directory of the write-ahead log. If empty: inside the data directory.";
    snapshot_count: u64 = "snapshot-count", Uint, "10000", Full, MEMBER, "Number of applied log entries between two snapshots. Large entries cause a snapshot earlier.";
    catchup_entries: u64 = "snapshot-catchup-entries", Uint, "5000", Full, MEMBER, "Number of log entries to keep after a snapshot, for followers that are behind.";
    heartbeat: Duration = "heartbeat-interval", Uint, "100", Full, MEMBER, "Time between two heartbeats of the leader, in milliseconds.";
    election: Duration = "election-timeout", Uint, "1000", Full, MEMBER, "Time without a heartbeat after which a follower starts an election, in milliseconds.";
    initial_election_tick_advance: bool = "initial-election-tick-advance", Bool, "true", Inert, MEMBER, "No effect: kv does not count election ticks.";
    host: Vec<String> = "host", List, "", Full, MEMBER, "Names or IP addresses of this machine. Short for the four --listen and --advertise URLs, with ports 2379 and 2380, and https if there are certificates. With a name, the member listens on all addresses. Without --name, the first host is the name, and --data-dir defaults to default.etcd, so that a new host finds the old data. For an address 127.x.x.x it defaults to HOST.etcd, so that several members can run in one directory.";
    listen_peer: Vec<Url> = "listen-peer-urls", Urls, "http://localhost:2380", Full, MEMBER, "URLs to listen on for other members.";
    listen_client: Vec<Url> = "listen-client-urls", Urls, "http://localhost:2379", Full, MEMBER, "URLs to listen on for clients (gRPC and HTTP).";
    listen_client_http: Vec<Url> = "listen-client-http-urls", Urls, "", Full, MEMBER, "URLs to listen on for HTTP clients. --listen-client-urls then serves only gRPC.";
    max_snapshots: u64 = "max-snapshots", Uint, "5", Inert, MEMBER, "No effect: kv has no snapshot files. Deprecated.";
    max_wals: u64 = "max-wals", Uint, "5", Inert, MEMBER, "No effect: kv deletes a log file as soon as it is not needed.";
    memory_mlock: bool = "memory-mlock", Bool, "false", Inert, MEMBER, "No effect: kv has no memory-mapped file to lock.";
    quota_backend_bytes: i64 = "quota-backend-bytes", Int, "0", Full, MEMBER, "Maximum size of the database, in bytes. Above it, writes fail. 0 means 2 GiB, a negative value means no limit.";
    quota_recovery: bool = "quota-recovery", Bool, "true", Full, MEMBER, "Near the quota, compact the history that is older than 5 minutes, free its space, and clear the NOSPACE alarm. Set it on all members.";
    backend_bbolt_freelist_type: String = "backend-bbolt-freelist-type", Text, "", Inert, MEMBER, "No effect: kv does not use bbolt.";
    batch_interval: Duration = "backend-batch-interval", Duration, "0s", Full, MEMBER, "Maximum time before committed data moves from the log to the tables. 0 means 5s.";
    backend_batch_limit: i64 = "backend-batch-limit", Int, "0", Inert, MEMBER, "No effect: only --backend-batch-interval applies.";
    max_txn_ops: usize = "max-txn-ops", Uint, "128", Full, MEMBER, "Maximum number of operations in a transaction.";
    max_request_bytes: usize = "max-request-bytes", Uint, "1572864", Full, MEMBER, "Maximum size of a request, in bytes.";
    max_concurrent_streams: u32 = "max-concurrent-streams", Uint32, "4294967295", Full, MEMBER, "Maximum number of open streams on one client connection. 0 and the default value mean 16384.";
    grpc_keepalive_min_time: Duration = "grpc-keepalive-min-time", Duration, "5s", Inert, MEMBER, "No effect: clients may send keepalive pings as often as they like.";
    keepalive_interval: Duration = "grpc-keepalive-interval", Duration, "2h0m0s", Full, MEMBER, "Idle time after which the server pings a client. 0 disables pings.";
    keepalive_timeout: Duration = "grpc-keepalive-timeout", Duration, "20s", Full, MEMBER, "Time to wait for the reply to a ping before closing the connection. 0 disables pings.";
    reuse_port: bool = "socket-reuse-port", Bool, "false", Full, MEMBER, "Set SO_REUSEPORT on listening sockets.";
    socket_reuse_address: bool = "socket-reuse-address", Bool, "false", Inert, MEMBER, "No effect: kv always sets SO_REUSEADDR.";
    enable_gateway: bool = "enable-grpc-gateway", Bool, "true", Full, MEMBER, "Serve the JSON API under /v3/.";
    enable_v2: bool = "enable-v2", Bool, "true", Full, MEMBER, "Serve the etcd v2 API under /v2/. If not set: like --enable-grpc-gateway.";
    raft_read_timeout: Duration = "raft-read-timeout", Duration, "5s", Inert, MEMBER, "No effect: --heartbeat-interval and --election-timeout determine when a peer connection times out.";
    raft_write_timeout: Duration = "raft-write-timeout", Duration, "5s", Inert, MEMBER, "No effect: see --raft-read-timeout.";
    feature_gates: Vec<String> = "feature-gates", Gates, "", Full, MEMBER, "Feature gates to turn on or off, as Name=true|false,…";

    advertise_peer: Vec<Url> = "initial-advertise-peer-urls", Urls, "http://localhost:2380", Full, CLUSTERING, "Peer URLs of this member, as other members reach it. If not set, a member that listens on 0.0.0.0 uses this machine's address.";
    initial_cluster: String = "initial-cluster", Text, "default=http://localhost:2380", Full, CLUSTERING, "Members of the new cluster, as name=url,… If not set: only this member.";
    initial_cluster_state: String = "initial-cluster-state", Choice(&["new", "existing"]), "new", Full, CLUSTERING, "'new' to create a cluster, 'existing' to join one. Ignored if the member already has data.";
    token: String = "initial-cluster-token", Text, "etcd-cluster", Full, CLUSTERING, "Token for the ID of the new cluster. Clusters with the same members need different tokens.";
    advertise_client: Vec<Url> = "advertise-client-urls", Urls, "http://localhost:2379", Full, CLUSTERING, "Client URLs of this member, as clients and other members reach it. Required with --listen-client-urls, unless --host or --port sets it.";
    join: String = "join", Text, "", Full, CLUSTERING, "The members of the cluster, as peer URLs or host[:port],… Use the same list on all machines. A member without data waits for their cluster, and joins it. It replaces a dead member with its --name.";
    init: bool = "init", Bool, "false", Full, CLUSTERING, "Create the cluster of --join, and exit. Run it once, on one machine. It also works beside --config-file.";
    recover: bool = "recover", Bool, "false", Full, CLUSTERING, "After a lost quorum: continue with this member's data alone, and exit. A recovery loses the writes that only the other members have. Add it once to the member's usual command, also beside --config-file, or while the member runs. It refuses if another member with data runs. The revision is raised, as with --raise-revision.";
    recover_from: String = "recover-from", Text, "", Full, CLUSTERING, "Like --recover, for a member without data: restore this snapshot, and exit. A restore loses all writes after the snapshot. Run it on one member. The others then receive the data from it.";
    recover_strict: bool = "recover-strict", Bool, "false", Full, CLUSTERING, "Refuse --recover and --recover-from unless each other member answers that it has no data. Without this flag, a member that is down counts as lost.";
    discovery_url: String = "discovery", Text, "", Full, CLUSTERING, "Discovery URL: a directory in the v2 API of another cluster, where new members register.";
    discovery_proxy: String = "discovery-proxy", Text, "", Full, CLUSTERING, "HTTP proxy for requests to the discovery URL.";
    serves_discovery: bool = "serve-discovery", Bool, "false", Full, CLUSTERING, "Run a discovery service: /new?size=3 creates a discovery URL.";
    discovery_token: String = "discovery-token", Text, "", Full, CLUSTERING, "Token of the new cluster at the discovery service.";
    discovery_endpoints: Vec<String> = "discovery-endpoints", List, "", Full, CLUSTERING, "Endpoints of the discovery service (v3 API).";
    discovery_dial_timeout: Duration = "discovery-dial-timeout", Duration, "2s", Full, CLUSTERING, "Timeout for connections to the discovery service.";
    discovery_request_timeout: Duration = "discovery-request-timeout", Duration, "5s", Full, CLUSTERING, "Timeout for requests to the discovery service.";
    discovery_keepalive_time: Duration = "discovery-keepalive-time", Duration, "2s", Full, CLUSTERING, "Interval of keepalive pings to the discovery service.";
    discovery_keepalive_timeout: Duration = "discovery-keepalive-timeout", Duration, "6s", Full, CLUSTERING, "Timeout for replies to these pings.";
    discovery_insecure_transport: bool = "discovery-insecure-transport", Bool, "true", Full, CLUSTERING, "Connect to the discovery service without TLS.";
    discovery_insecure_skip_tls_verify: bool = "discovery-insecure-skip-tls-verify", Bool, "false", Full, CLUSTERING, "Do not verify the certificate of the discovery service.";
    discovery_cert: String = "discovery-cert", Text, "", Full, CLUSTERING, "Client certificate for the discovery service.";
    discovery_key: String = "discovery-key", Text, "", Full, CLUSTERING, "Private key of --discovery-cert.";
    discovery_cacert: String = "discovery-cacert", Text, "", Full, CLUSTERING, "CA certificates to verify the discovery service.";
    discovery_user: String = "discovery-user", Text, "", Full, CLUSTERING, "User name for the discovery service, or name:password.";
    discovery_password: String = "discovery-password", Text, "", Full, CLUSTERING, "Password for the discovery service.";
    discovery_fallback: String = "discovery-fallback", Choice(&["exit", "proxy"]), "exit", Full, CLUSTERING, "What to do if the discovered cluster already has all its members: 'exit', or 'proxy' to run as with --proxy=on.";
    discovery_srv: String = "discovery-srv", Text, "", Full, CLUSTERING, "DNS domain whose SRV records contain the members.";
    discovery_srv_name: String = "discovery-srv-name", Text, "", Full, CLUSTERING, "Suffix of the SRV service names.";
    proxy_mode: String = "proxy", Choice(&["off", "readonly", "on"]), "off", Full, CLUSTERING, "Run as an HTTP proxy for clients of the v2 API, not as a member. It forwards requests to --initial-cluster.";
    proxy_failure_wait: Duration = "proxy-failure-wait", Uint, "5000", Full, CLUSTERING, "Time for which --proxy prefers other members after a member has failed, in milliseconds.";
    proxy_refresh_interval: Duration = "proxy-refresh-interval", Uint, "30000", Full, CLUSTERING, "Time between two updates of the member list with --proxy, in milliseconds.";
    proxy_dial_timeout: Duration = "proxy-dial-timeout", Uint, "1000", Full, CLUSTERING, "Timeout for connections to members with --proxy, in milliseconds. 0 means none.";
    proxy_write_timeout: Duration = "proxy-write-timeout", Uint, "5000", Inert, CLUSTERING, "No effect: sending a request has no timeout.";
    proxy_read_timeout: Duration = "proxy-read-timeout", Uint, "0", Full, CLUSTERING, "Timeout for responses of members with --proxy, in milliseconds. 0 means no timeout; clients that wait for changes need that.";
    strict_reconfig: bool = "strict-reconfig-check", Bool, "true", Full, CLUSTERING, "Reject membership changes that would lose the quorum.";
    pre_vote: bool = "pre-vote", Bool, "true", Full, CLUSTERING, "Hold an election only if this member can win it, so that a restarted member does not interrupt the leader.";
    auto_compaction_mode: String = "auto-compaction-mode", Text, "periodic", Full, CLUSTERING, "'periodic' keeps the history of a period, 'revision' keeps a number of revisions.";
    auto_compaction_retention: String = "auto-compaction-retention", Text, "0", Full, CLUSTERING, "History to keep: a duration or number of hours, or a number of revisions. With 0, only clients and --quota-recovery compact.";
    keep_history: Duration = "keep-history", Duration, "0s", Full, CLUSTERING, "Compactions keep the changes of this period, such as 72h, unless the store is near its quota or memory limit, or the disk is low. Set it on all members.";
    v2_deprecation: String = "v2-deprecation", Choice(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "write-only", Inert, CLUSTERING, "No effect. Deprecated.";

    cluster_key_file: String = "cluster-key-file", Text, "", Full, SECURITY, "Key file from 'kv cert init'. The member issues and renews its own certificates, and requires certificates from clients and members. Certificate flags override it for their port.";
    cert_file: String = "cert-file", Text, "", Full, SECURITY, "Server certificate for clients.";
    key_file: String = "key-file", Text, "", Full, SECURITY, "Private key of --cert-file.";
    client_cert_auth: bool = "client-cert-auth", Bool, "false", Full, SECURITY, "Require a certificate from clients.";
    client_cert_file: String = "client-cert-file", Text, "", Full, SECURITY, "Client certificate with which --proxy connects to members. The JSON gateway needs none.";
    client_key_file: String = "client-key-file", Text, "", Full, SECURITY, "Private key of --client-cert-file.";
    client_crl_file: String = "client-crl-file", Text, "", Full, SECURITY, "File with revoked client certificates.";
    client_cert_allowed_hostname: Vec<String> = "client-cert-allowed-hostname", List, "", Full, SECURITY, "Accept only client certificates for one of these host names.";
    trusted_ca_file: String = "trusted-ca-file", Text, "", Full, SECURITY, "CA certificates to verify clients.";
    auto_tls: bool = "auto-tls", Bool, "false", Full, SECURITY, "Create a self-signed server certificate for clients.";
    peer_cert_file: String = "peer-cert-file", Text, "", Full, SECURITY, "Certificate for connections between members.";
    peer_key_file: String = "peer-key-file", Text, "", Full, SECURITY, "Private key of --peer-cert-file.";
    peer_client_cert_auth: bool = "peer-client-cert-auth", Bool, "false", Full, SECURITY, "Require a certificate from other members.";
    peer_client_cert_file: String = "peer-client-cert-file", Text, "", Full, SECURITY, "Certificate for connections to other members. If empty: --peer-cert-file.";
    peer_client_key_file: String = "peer-client-key-file", Text, "", Full, SECURITY, "Private key of --peer-client-cert-file.";
    peer_trusted_ca_file: String = "peer-trusted-ca-file", Text, "", Full, SECURITY, "CA certificates to verify other members.";
    peer_cert_allowed_cn: Vec<String> = "peer-cert-allowed-cn", List, "", Full, SECURITY, "Accept only peer certificates with one of these common names.";
    peer_cert_allowed_hostname: Vec<String> = "peer-cert-allowed-hostname", List, "", Full, SECURITY, "Accept only peer certificates for one of these host names.";
    peer_auto_tls: bool = "peer-auto-tls", Bool, "false", Full, SECURITY, "Create a self-signed certificate for connections between members.";
    peer_skip_client_san_verification: bool = "peer-skip-client-san-verification", Bool, "false", Full, SECURITY, "Do not check that the certificate of a member contains its address.";
    self_signed_years: u64 = "self-signed-cert-validity", Uint, "1", Full, SECURITY, "Validity of certificates from --auto-tls and --peer-auto-tls, in years.";
    peer_crl_file: String = "peer-crl-file", Text, "", Full, SECURITY, "File with revoked peer certificates.";
    cipher_suites: Vec<String> = "cipher-suites", List, "", Full, SECURITY, "TLS cipher suites to accept. If empty: all secure ones.";
    cors: Vec<String> = "cors", Origins, "*", Full, SECURITY, "Web origins from which browsers may send requests. * means all.";
    host_whitelist: Vec<String> = "host-whitelist", Unique, "*", Full, SECURITY, "Host names to accept in HTTP requests without TLS. * means all.";
    tls_min_version: String = "tls-min-version", Text, "TLS1.2", Full, SECURITY, "Minimum TLS version.";
    tls_max_version: String = "tls-max-version", Text, "", Full, SECURITY, "Maximum TLS version. If empty: the newest one.";

    auth_token: String = "auth-token", Text, "simple", Full, AUTH, "Type of authentication tokens: 'simple' or 'jwt,…'.";
    bcrypt_cost: u32 = "bcrypt-cost", Uint, "10", Full, AUTH, "Cost of password hashes, 4 to 31. Each step doubles the time for a login.";
    auth_token_ttl: u64 = "auth-token-ttl", Uint, "300", Full, AUTH, "Time after which an unused simple token expires, in seconds.";

    enable_pprof: bool = "enable-pprof", Bool, "false", Inert, MONITORING, "No effect: kv has no Go runtime. Profile it with 'perf record --pid'.";
    metrics: String = "metrics", Text, "basic", Full, MONITORING, "'basic', or 'extensive' to add histograms of request durations.";
    listen_metrics: Vec<Url> = "listen-metrics-urls", Urls, "", Full, MONITORING, "Additional URLs to listen on for /metrics and health checks.";

    logger: String = "logger", Text, "zap", Full, LOGGING, "Must be 'zap'.";
    log_outputs: Vec<String> = "log-outputs", Unique, "default", Full, LOGGING, "Where to write the log: 'stderr', 'stdout', 'systemd/journal' or file names.";
    log_level: String = "log-level", Text, "info", Full, LOGGING, "Minimum level of log lines: debug, info, warn, error, panic or fatal.";
    log_format: String = "log-format", Text, "json", Full, LOGGING, "Format of log lines: json or console. At a terminal, 'kv server' without logging flags prints plain text.";
    enable_log_rotation: bool = "enable-log-rotation", Bool, "false", Full, LOGGING, "Rotate the log file when it is full. Needs exactly one file in --log-outputs.";
    log_rotation_config_json: String = "log-rotation-config-json", Text, r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#, Full, LOGGING, "Log rotation: maximum size in megabytes, age in days, number of old files, and whether to compress them.";
    warn_unary: Duration = "warning-unary-request-duration", Duration, "0s", Full, LOGGING, "Log a warning for each request that takes longer. 0 means 300ms.";

    enable_distributed_tracing: bool = "enable-distributed-tracing", Bool, "false", Full, TRACING, "Send traces to an OpenTelemetry collector.";
    distributed_tracing_address: String = "distributed-tracing-address", Text, "localhost:4317", Full, TRACING, "Address of the OpenTelemetry collector.";
    distributed_tracing_service_name: String = "distributed-tracing-service-name", Text, "etcd", Full, TRACING, "Service name in traces.";
    distributed_tracing_instance_id: String = "distributed-tracing-instance-id", Text, "", Full, TRACING, "Service instance ID in traces.";
    distributed_tracing_sampling_rate: i64 = "distributed-tracing-sampling-rate", Int, "0", Full, TRACING, "Requests to trace per million, in addition to those that clients trace.";

    corrupt_check: Duration = "corrupt-check-time", Duration, "0s", Full, FEATURES, "Time between two checks that all members have the same data. 0 disables the check.";
    compact_hash_check: i64 = "compact-hash-check-time", Duration, "1m0s", Full, FEATURES, "Time between two comparisons of the members' compaction hashes. Needs the feature gate CompactHashCheck.";
    compaction_batch: usize = "compaction-batch-limit", Int, "0", Full, FEATURES, "Maximum number of revisions that a compaction deletes at once. If not set: kv chooses the size. An explicit 0 means 1000.";
    compaction_pause: Duration = "compaction-sleep-interval", Duration, "0s", Full, FEATURES, "Pause between two batches of a compaction. If not set: no pause. An explicit 0 means 10ms.";
    progress_interval: Duration = "watch-progress-notify-interval", Duration, "0s", Full, FEATURES, "Time between two progress notifications for idle watchers. 0 means 10m.";
    warn_apply: Duration = "warning-apply-duration", Duration, "100ms", Full, FEATURES, "Log a warning for each log entry that takes longer to apply.";
    defrag_megabytes: u64 = "bootstrap-defrag-threshold-megabytes", Uint, "0", Full, FEATURES, "Defragment at startup if this frees at least so many megabytes. 0 disables it.";
    leader_in_headers: bool = "leader-in-headers", Bool, "false", Full, FEATURES, "Add the leader's ID to response headers, as etcd 3.8 does.";
    threads: usize = "threads", Uint, "0", Full, FEATURES, "Number of threads that serve client connections, at most 32. 0 means one less than the CPUs available to the process, and at least one.";
    priority: String = "priority", Text, "", Full, FEATURES, "Priorities of calls under contention, as rule,… A rule is prefix:KEY, user:NAME or cert:NAME, then =high, =normal or =low. The first matching rule applies.";
    max_learners: usize = "max-learners", Int, "1", Full, FEATURES, "Maximum number of learners in the cluster.";
    downgrade_check: Duration = "downgrade-check-time", Duration, "5s", Full, FEATURES, "Time between two checks whether a downgrade is complete. More than 4s counts as 4s. 0 disables the check.";

    wait_for_disk: Duration = "wait-for-disk", Duration, "30s", Full, STORAGE, "If the data of this member is missing or outdated: time to wait for its disk to be mounted, before the member gets its data from the others. 0 disables the wait.";
    snapshot_format: String = "snapshot-format", Choice(&["etcd", "kv"]), "etcd", Full, STORAGE, "Format of snapshots for clients that do not choose one: etcd or kv. Only kv can restore its own format, which also has the v2 keys.";
    memory_limit: u64 = "memory-limit", Size, "0", Full, STORAGE, "Memory limit of the process, such as 2GiB. Near it, caches shrink, large responses wait, and requests are rejected. 0 means three quarters of the container's or the machine's memory.";
    cache_bytes: usize = "value-cache-bytes", Uint, "8388608", Full, STORAGE, "Memory for the latest values, in bytes. Older ones are read through the page cache. At most a quarter of --memory-limit is used.";
    checkpoint_records: u64 = "index-checkpoint-records", Uint, "50000", Full, STORAGE, "Minimum number of new records before the key index is saved again, unless a compaction needs that earlier. A restart reads only the records after that.";

    force_new_cluster: bool = "force-new-cluster", Bool, "false", Full, UNSAFE, "Remove all other members and continue as a cluster of one. A recovery loses the writes that only the other members have. The flag acts at each start, so remove it afterwards. Prefer --recover.";
    raise_revision: bool = "raise-revision", Bool, "false", Full, UNSAFE, "With --force-new-cluster: continue at a revision that no client has seen, and compact the history. Watchers then notice lost writes.";
    unsafe_no_fsync: bool = "unsafe-no-fsync", Bool, "false", Full, UNSAFE, "Do not sync the log to disk. A power failure then loses data.";

    client_cert_allowed_cn: Vec<String> = "client-cert-allowed-cn", List, "", InFiles, SECURITY, "";
    client_skip_client_san_verification: bool = "client-skip-client-san-verification", Bool, "false", InFiles, SECURITY, "";

    config_file: String = "config-file", Text, "", Hidden, MEMBER, "";
    version: bool = "version", Bool, "false", Hidden, MEMBER, "";
    next_cluster_version_compatible: bool = "next-cluster-version-compatible", Bool, "false", Ignored, MEMBER, "";
    cluster_active_size: bool = "cluster-active-size", Bool, "false", Ignored, MEMBER, "";
    cluster_remove_delay: bool = "cluster-remove-delay", Bool, "false", Ignored, MEMBER, "";
    cluster_sync_interval: bool = "cluster-sync-interval", Bool, "false", Ignored, MEMBER, "";
    config: bool = "config", Bool, "false", Ignored, MEMBER, "";
    force: bool = "force", Bool, "false", Ignored, MEMBER, "";
    max_result_buffer: bool = "max-result-buffer", Bool, "false", Ignored, MEMBER, "";
    max_retry_attempts: bool = "max-retry-attempts", Bool, "false", Ignored, MEMBER, "";
    peer_heartbeat_interval: bool = "peer-heartbeat-interval", Bool, "false", Ignored, MEMBER, "";
    peer_election_timeout: bool = "peer-election-timeout", Bool, "false", Ignored, MEMBER, "";
    retry_interval: bool = "retry-interval", Bool, "false", Ignored, MEMBER, "";
    snapshot: bool = "snapshot", Bool, "false", Ignored, MEMBER, "";
    v: bool = "v", Bool, "false", Ignored, MEMBER, "";
    vv: bool = "vv", Bool, "false", Ignored, MEMBER, "";
    test_coverprofile: bool = "test.coverprofile", Bool, "false", Ignored, MEMBER, "";
    test_outputdir: bool = "test.outputdir", Bool, "false", Ignored, MEMBER, "";
}

/// Feature gates: name, stage, and whether the gate is on by default.
pub(crate) const GATES: &[(&str, &str, bool)] = &[
    ("CompactHashCheck", "ALPHA", false),
    ("FastLeaseKeepAlive", "BETA", true),
    ("InitialCorruptCheck", "ALPHA", false),
    ("LeaseCheckpoint", "ALPHA", false),
    ("LeaseCheckpointPersist", "ALPHA", false),
    ("PriorityRequest", "ALPHA", false),
    ("SetMemberLocalAddr", "ALPHA", false),
    ("StopGRPCServiceOnDefrag", "ALPHA", false),
    ("TxnModeWriteWithSharedBuffer", "BETA", true),
];

/// Gates of etcd 3.8. They are accepted but have no effect: each feature is either absent or always on here.
pub(crate) const LATER_GATES: &[&str] = &["NonBlockingDefrag", "RaftAsyncStorageWrites"];

pub(crate) fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

impl Flag {
    pub(crate) fn is_hidden(&self) -> bool {
        matches!(self.support, Hidden | Ignored | InFiles)
    }

    /// Returns false for flags that are accepted, but never suggested as the correction of an unknown flag.
    pub(crate) fn is_suggested(&self) -> bool {
        !matches!(self.support, Ignored | InFiles)
    }
}
