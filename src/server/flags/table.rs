//! The tables of all server flags and feature gates, with types, defaults and help texts.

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
pub(crate) const GROUPS: &[&str] = &[
    MEMBER, CLUSTERING, SECURITY, AUTH, MONITORING, LOGGING, TRACING, FEATURES, STORAGE, UNSAFE,
];

const fn row(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    support: Support,
    group: &'static str,
    help: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        default,
        support,
        group,
        help,
    }
}

use Kind::*;
use Support::*;

/// All flags, in the order of the help text.
#[rustfmt::skip]
pub const FLAGS: &[Flag] = &[
    row("name", Text, "default", Full, MEMBER, "Name of this member. --initial-cluster must contain it."),
    row("data-dir", Text, "", Full, MEMBER, "Data directory. If empty: <name>.etcd."),
    row("wal-dir", Text, "", Full, MEMBER, "Directory of the write-ahead log. If empty: inside the data directory."),
    row("snapshot-count", Uint, "10000", Full, MEMBER, "Number of applied log entries between two snapshots."),
    row("snapshot-catchup-entries", Uint, "5000", Full, MEMBER, "Number of log entries to keep after a snapshot, for followers that are behind."),
    row("heartbeat-interval", Uint, "100", Full, MEMBER, "Time between two heartbeats of the leader, in milliseconds."),
    row("election-timeout", Uint, "1000", Full, MEMBER, "Time without a heartbeat after which a follower starts an election, in milliseconds."),
    row("initial-election-tick-advance", Bool, "true", Inert, MEMBER, "No effect: kv does not count election ticks."),
    row("host", List, "", Full, MEMBER, "Names or IP addresses of this machine. Short for the four --listen and --advertise URLs, with ports 2379 and 2380, and https if there are certificates. With a name, the member listens on all addresses. The first one is the default of --name. The data stays in default.etcd, unless that host starts with 127."),
    row("listen-peer-urls", Urls, "http://localhost:2380", Full, MEMBER, "URLs to listen on for other members."),
    row("listen-client-urls", Urls, "http://localhost:2379", Full, MEMBER, "URLs to listen on for clients (gRPC and HTTP)."),
    row("listen-client-http-urls", Urls, "", Full, MEMBER, "URLs to listen on for HTTP clients. --listen-client-urls then serves only gRPC."),
    row("max-snapshots", Uint, "5", Inert, MEMBER, "No effect: kv has no snapshot files. Deprecated."),
    row("max-wals", Uint, "5", Inert, MEMBER, "No effect: kv deletes a log file as soon as it is not needed."),
    row("memory-mlock", Bool, "false", Inert, MEMBER, "No effect: kv has no memory-mapped file to lock."),
    row("quota-backend-bytes", Int, "0", Full, MEMBER, "Maximum size of the database, in bytes. Above it, writes fail. 0 means 2 GiB, a negative value means no limit."),
    row("quota-recovery", Bool, "true", Full, MEMBER, "Near the quota, compact the history that is older than 5 minutes, free its space, and clear the NOSPACE alarm. Set it on all members."),
    row("backend-bbolt-freelist-type", Text, "", Inert, MEMBER, "No effect: kv does not use bbolt."),
    row("backend-batch-interval", Duration, "0s", Full, MEMBER, "Maximum time before committed data moves from the log to the storage engine. 0 means 1s."),
    row("backend-batch-limit", Int, "0", Inert, MEMBER, "No effect: only --backend-batch-interval applies."),
    row("max-txn-ops", Uint, "128", Full, MEMBER, "Maximum number of operations in a transaction."),
    row("max-request-bytes", Uint, "1572864", Full, MEMBER, "Maximum size of a request, in bytes."),
    row("max-concurrent-streams", Uint32, "4294967295", Full, MEMBER, "Maximum number of open streams on one client connection."),
    row("grpc-keepalive-min-time", Duration, "5s", Inert, MEMBER, "No effect: clients may send keepalive pings as often as they like."),
    row("grpc-keepalive-interval", Duration, "2h0m0s", Full, MEMBER, "Idle time after which the server pings a client. 0 disables pings."),
    row("grpc-keepalive-timeout", Duration, "20s", Full, MEMBER, "Time to wait for the reply to a ping before closing the connection. 0 means no timeout."),
    row("socket-reuse-port", Bool, "false", Full, MEMBER, "Set SO_REUSEPORT on listening sockets."),
    row("socket-reuse-address", Bool, "false", Full, MEMBER, "Set SO_REUSEADDR on listening sockets."),
    row("enable-grpc-gateway", Bool, "true", Full, MEMBER, "Serve the JSON API under /v3/."),
    row("enable-v2", Bool, "true", Full, MEMBER, "Serve the etcd v2 API under /v2/."),
    row("raft-read-timeout", Duration, "5s", Inert, MEMBER, "No effect: --heartbeat-interval and --election-timeout determine when a peer connection times out."),
    row("raft-write-timeout", Duration, "5s", Inert, MEMBER, "No effect: see --raft-read-timeout."),
    row("feature-gates", Gates, "", Full, MEMBER, "Feature gates to turn on or off, as Name=true|false,…"),

    row("initial-advertise-peer-urls", Urls, "http://localhost:2380", Full, CLUSTERING, "Peer URLs of this member, as other members reach it."),
    row("initial-cluster", Text, "default=http://localhost:2380", Full, CLUSTERING, "Members of the new cluster, as name=url,…"),
    row("initial-cluster-state", Choice(&["new", "existing"]), "new", Full, CLUSTERING, "'new' to create a cluster, 'existing' to join one. Ignored if the member already has data."),
    row("initial-cluster-token", Text, "etcd-cluster", Full, CLUSTERING, "Token for the ID of the new cluster. Clusters with the same members need different tokens."),
    row("advertise-client-urls", Urls, "http://localhost:2379", Full, CLUSTERING, "Client URLs of this member, as clients and other members reach it."),
    row("join", Text, "", Full, CLUSTERING, "The members of the cluster, as peer URLs or host[:port],… Use the same list on all machines. A member without data waits for their cluster, and joins it. It replaces a dead member with its --name."),
    row("init", Bool, "false", Full, CLUSTERING, "Create the cluster of --join, and exit. Run it once, on one machine. It also works beside --config-file."),
    row("discovery", Text, "", Full, CLUSTERING, "Discovery URL: a directory in the v2 API of another cluster, where new members register."),
    row("discovery-proxy", Text, "", Full, CLUSTERING, "HTTP proxy for requests to the discovery URL."),
    row("serve-discovery", Bool, "false", Full, CLUSTERING, "Run a discovery service: /new?size=3 creates a discovery URL."),
    row("discovery-token", Text, "", Full, CLUSTERING, "Token of the new cluster at the discovery service."),
    row("discovery-endpoints", List, "", Full, CLUSTERING, "Endpoints of the discovery service (v3 API)."),
    row("discovery-dial-timeout", Duration, "2s", Full, CLUSTERING, "Timeout for connections to the discovery service."),
    row("discovery-request-timeout", Duration, "5s", Full, CLUSTERING, "Timeout for requests to the discovery service."),
    row("discovery-keepalive-time", Duration, "2s", Full, CLUSTERING, "Interval of keepalive pings to the discovery service."),
    row("discovery-keepalive-timeout", Duration, "6s", Full, CLUSTERING, "Timeout for replies to these pings."),
    row("discovery-insecure-transport", Bool, "true", Full, CLUSTERING, "Connect to the discovery service without TLS."),
    row("discovery-insecure-skip-tls-verify", Bool, "false", Full, CLUSTERING, "Do not verify the certificate of the discovery service."),
    row("discovery-cert", Text, "", Full, CLUSTERING, "Client certificate for the discovery service."),
    row("discovery-key", Text, "", Full, CLUSTERING, "Private key of --discovery-cert."),
    row("discovery-cacert", Text, "", Full, CLUSTERING, "CA certificates to verify the discovery service."),
    row("discovery-user", Text, "", Full, CLUSTERING, "User name for the discovery service, or name:password."),
    row("discovery-password", Text, "", Full, CLUSTERING, "Password for the discovery service."),
    row("discovery-fallback", Choice(&["exit", "proxy"]), "exit", Full, CLUSTERING, "What to do if the discovered cluster already has all its members: 'exit', or 'proxy' to run as with --proxy=on."),
    row("discovery-srv", Text, "", Full, CLUSTERING, "DNS domain whose SRV records contain the members."),
    row("discovery-srv-name", Text, "", Full, CLUSTERING, "Suffix of the SRV service names."),
    row("proxy", Choice(&["off", "readonly", "on"]), "off", Full, CLUSTERING, "Run as an HTTP proxy for clients of the v2 API, not as a member. It forwards requests to --initial-cluster."),
    row("proxy-failure-wait", Uint, "5000", Full, CLUSTERING, "Time for which --proxy prefers other members after a member has failed, in milliseconds."),
    row("proxy-refresh-interval", Uint, "30000", Full, CLUSTERING, "Time between two updates of the member list with --proxy, in milliseconds."),
    row("proxy-dial-timeout", Uint, "1000", Full, CLUSTERING, "Timeout for connections to members with --proxy, in milliseconds."),
    row("proxy-write-timeout", Uint, "5000", Inert, CLUSTERING, "No effect: sending a request has no timeout."),
    row("proxy-read-timeout", Uint, "0", Full, CLUSTERING, "Timeout for responses of members with --proxy, in milliseconds. 0 means no timeout; clients that wait for changes need that."),
    row("strict-reconfig-check", Bool, "true", Full, CLUSTERING, "Reject membership changes that would lose the quorum."),
    row("pre-vote", Bool, "true", Full, CLUSTERING, "Hold an election only if this member can win it, so that a restarted member does not interrupt the leader."),
    row("auto-compaction-mode", Text, "periodic", Full, CLUSTERING, "'periodic' keeps the history of a period, 'revision' keeps a number of revisions."),
    row("auto-compaction-retention", Text, "0", Full, CLUSTERING, "History to keep: a duration or number of hours, or a number of revisions. 0 keeps everything."),
    row("keep-history", Duration, "0s", Full, CLUSTERING, "Compactions keep the changes of this period, such as 72h, unless the store is near its quota or memory limit. Set it on all members."),
    row("v2-deprecation", Choice(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "write-only", Inert, CLUSTERING, "No effect. Deprecated."),

    row("cluster-key-file", Text, "", Full, SECURITY, "Key file from 'kv cert init'. The member issues and renews its own certificates, and requires certificates from clients and members. Certificate flags override it for their port."),
    row("cert-file", Text, "", Full, SECURITY, "Server certificate for clients."),
    row("key-file", Text, "", Full, SECURITY, "Private key of --cert-file."),
    row("client-cert-auth", Bool, "false", Full, SECURITY, "Require a certificate from clients."),
    row("client-cert-file", Text, "", Full, SECURITY, "Client certificate of the built-in JSON gateway."),
    row("client-key-file", Text, "", Full, SECURITY, "Private key of --client-cert-file."),
    row("client-crl-file", Text, "", Full, SECURITY, "File with revoked client certificates."),
    row("client-cert-allowed-hostname", List, "", Full, SECURITY, "Accept only client certificates for one of these host names."),
    row("trusted-ca-file", Text, "", Full, SECURITY, "CA certificates to verify clients."),
    row("auto-tls", Bool, "false", Full, SECURITY, "Create a self-signed server certificate for clients."),
    row("peer-cert-file", Text, "", Full, SECURITY, "Certificate for connections between members."),
    row("peer-key-file", Text, "", Full, SECURITY, "Private key of --peer-cert-file."),
    row("peer-client-cert-auth", Bool, "false", Full, SECURITY, "Require a certificate from other members."),
    row("peer-client-cert-file", Text, "", Full, SECURITY, "Certificate for connections to other members. If empty: --peer-cert-file."),
    row("peer-client-key-file", Text, "", Full, SECURITY, "Private key of --peer-client-cert-file."),
    row("peer-trusted-ca-file", Text, "", Full, SECURITY, "CA certificates to verify other members."),
    row("peer-cert-allowed-cn", List, "", Full, SECURITY, "Accept only peer certificates with one of these common names."),
    row("peer-cert-allowed-hostname", List, "", Full, SECURITY, "Accept only peer certificates for one of these host names."),
    row("peer-auto-tls", Bool, "false", Full, SECURITY, "Create a self-signed certificate for connections between members."),
    row("peer-skip-client-san-verification", Bool, "false", Full, SECURITY, "Do not check that the certificate of a member contains its address."),
    row("self-signed-cert-validity", Uint, "1", Full, SECURITY, "Validity of certificates from --auto-tls and --peer-auto-tls, in years."),
    row("peer-crl-file", Text, "", Full, SECURITY, "File with revoked peer certificates."),
    row("cipher-suites", List, "", Full, SECURITY, "TLS cipher suites to accept. If empty: all secure ones."),
    row("cors", Origins, "*", Full, SECURITY, "Web origins from which browsers may send requests. * means all."),
    row("host-whitelist", Unique, "*", Full, SECURITY, "Host names to accept in HTTP requests without TLS. * means all."),
    row("tls-min-version", Text, "TLS1.2", Full, SECURITY, "Minimum TLS version."),
    row("tls-max-version", Text, "", Full, SECURITY, "Maximum TLS version. If empty: the newest one."),

    row("auth-token", Text, "simple", Full, AUTH, "Type of authentication tokens: 'simple' or 'jwt,…'."),
    row("bcrypt-cost", Uint, "10", Full, AUTH, "Cost of password hashes, 4 to 31. Each step doubles the time for a login."),
    row("auth-token-ttl", Uint, "300", Full, AUTH, "Time after which an unused simple token expires, in seconds."),

    row("enable-pprof", Bool, "false", Inert, MONITORING, "No effect: kv has no Go runtime. Profile it with 'perf record --pid'."),
    row("metrics", Text, "basic", Full, MONITORING, "'basic', or 'extensive' to add histograms of request durations."),
    row("listen-metrics-urls", Urls, "", Full, MONITORING, "Additional URLs to listen on for /metrics and health checks."),

    row("logger", Text, "zap", Full, LOGGING, "Must be 'zap'."),
    row("log-outputs", Unique, "default", Full, LOGGING, "Where to write the log: 'stderr', 'stdout', 'systemd/journal' or file names."),
    row("log-level", Text, "info", Full, LOGGING, "Minimum level of log lines: debug, info, warn, error, panic or fatal."),
    row("log-format", Text, "json", Full, LOGGING, "Format of log lines: json or console."),
    row("enable-log-rotation", Bool, "false", Full, LOGGING, "Rotate the log file when it is full. Needs exactly one file in --log-outputs."),
    row("log-rotation-config-json", Text, r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#, Full, LOGGING, "Log rotation: maximum size in megabytes, age in days, number of old files, and whether to compress them."),
    row("warning-unary-request-duration", Duration, "0s", Full, LOGGING, "Log a warning for each request that takes longer. 0 means 300ms."),

    row("enable-distributed-tracing", Bool, "false", Full, TRACING, "Send traces to an OpenTelemetry collector."),
    row("distributed-tracing-address", Text, "localhost:4317", Full, TRACING, "Address of the OpenTelemetry collector."),
    row("distributed-tracing-service-name", Text, "etcd", Full, TRACING, "Service name in traces."),
    row("distributed-tracing-instance-id", Text, "", Full, TRACING, "Service instance ID in traces."),
    row("distributed-tracing-sampling-rate", Int, "0", Full, TRACING, "Requests to trace per million, in addition to those that clients trace."),

    row("corrupt-check-time", Duration, "0s", Full, FEATURES, "Time between two checks that all members have the same data. 0 disables the check."),
    row("compact-hash-check-time", Duration, "1m0s", Full, FEATURES, "Time between two comparisons of the members' compaction hashes."),
    row("compaction-batch-limit", Int, "0", Full, FEATURES, "Maximum number of revisions that a compaction deletes at once. 0 means 1000."),
    row("compaction-sleep-interval", Duration, "0s", Full, FEATURES, "Pause between two batches of a compaction. 0 means 10ms."),
    row("watch-progress-notify-interval", Duration, "0s", Full, FEATURES, "Time between two progress notifications for idle watchers. 0 means 10m."),
    row("warning-apply-duration", Duration, "100ms", Full, FEATURES, "Log a warning for each log entry that takes longer to apply."),
    row("bootstrap-defrag-threshold-megabytes", Uint, "0", Full, FEATURES, "Defragment at startup if this frees at least so many megabytes. 0 disables it."),
    row("leader-in-headers", Bool, "false", Full, FEATURES, "Add the leader's ID to response headers, as etcd 3.8 does."),
    row("threads", Uint, "0", Full, FEATURES, "Number of threads that serve client connections, at most 32. 0 means one less than the CPUs available to the process, and at least one."),
    row("priority", Text, "", Full, FEATURES, "Priorities of calls under contention, as rule,… A rule is prefix:KEY, user:NAME or cert:NAME, then =high, =normal or =low. The first matching rule applies."),
    row("max-learners", Int, "1", Full, FEATURES, "Maximum number of learners in the cluster."),
    row("downgrade-check-time", Duration, "5s", Full, FEATURES, "Time between two checks whether a downgrade is complete. 0 disables the check."),

    row("wait-for-disk", Duration, "30s", Full, STORAGE, "If the data of this member is missing or outdated: time to wait for its disk to be mounted, before the member gets its data from the others. 0 disables the wait."),
    row("snapshot-format", Choice(&["etcd", "kv"]), "etcd", Full, STORAGE, "Format of snapshots for clients that do not choose one: etcd or kv. Only kv can restore its own format, which also has the v2 keys."),
    row("memory-limit", Size, "0", Full, STORAGE, "Memory limit of the process, such as 2GiB. Near it, caches shrink, large responses wait, and requests are rejected. 0 means three quarters of the container's or the machine's memory."),
    row("value-cache-bytes", Uint, "8388608", Full, STORAGE, "Memory for the latest values, in bytes. Older ones are read through the page cache. At most a quarter of --memory-limit is used."),
    row("index-checkpoint-records", Uint, "50000", Full, STORAGE, "Minimum number of new records before the key index is saved again. A restart reads only the records after that."),

    row("force-new-cluster", Bool, "false", Full, UNSAFE, "Remove all other members and continue as a cluster of one."),
    row("unsafe-no-fsync", Bool, "false", Full, UNSAFE, "Do not sync the log to disk. A power failure then loses data."),

    row("client-cert-allowed-cn", List, "", InFiles, SECURITY, ""),
    row("client-skip-client-san-verification", Bool, "false", InFiles, SECURITY, ""),

    row("config-file", Text, "", Hidden, MEMBER, ""),
    row("version", Bool, "false", Hidden, MEMBER, ""),
    row("next-cluster-version-compatible", Bool, "false", Ignored, MEMBER, ""),
    row("cluster-active-size", Bool, "false", Ignored, MEMBER, ""),
    row("cluster-remove-delay", Bool, "false", Ignored, MEMBER, ""),
    row("cluster-sync-interval", Bool, "false", Ignored, MEMBER, ""),
    row("config", Bool, "false", Ignored, MEMBER, ""),
    row("force", Bool, "false", Ignored, MEMBER, ""),
    row("max-result-buffer", Bool, "false", Ignored, MEMBER, ""),
    row("max-retry-attempts", Bool, "false", Ignored, MEMBER, ""),
    row("peer-heartbeat-interval", Bool, "false", Ignored, MEMBER, ""),
    row("peer-election-timeout", Bool, "false", Ignored, MEMBER, ""),
    row("retry-interval", Bool, "false", Ignored, MEMBER, ""),
    row("snapshot", Bool, "false", Ignored, MEMBER, ""),
    row("v", Bool, "false", Ignored, MEMBER, ""),
    row("vv", Bool, "false", Ignored, MEMBER, ""),
    row("test.coverprofile", Bool, "false", Ignored, MEMBER, ""),
    row("test.outputdir", Bool, "false", Ignored, MEMBER, ""),
];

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

/// Returns the default value of a flag.
pub(crate) fn default(name: &str) -> Option<Value> {
    find(name).and_then(|flag| parse_value(flag.kind, flag.default).ok())
}
