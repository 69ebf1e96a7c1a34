//! Converts flag values to a [`Config`]. Invalid values are rejected with etcd's messages.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use kv_base::text::go;
use kv_client::Keepalive;
use kv_net::tls;
use kv_raft::InitialCluster;
use kv_runtime::threads;
use kv_state::machine::command::Quota;

use super::logged::Logged;
use super::proxy::Mode;
use super::source::{Directory, Domain, Service, Source};
use super::{AuthToken, Config, FlagValues, Retention, bootstrap, gates, host, proxy};
use crate::flags::Value;
use crate::{flags, traces};

/// Valid values of `--bcrypt-cost`. Any other value is replaced by the default.
pub(crate) const BCRYPT_COSTS: RangeInclusive<u64> = 4..=31;
const DEFAULT_BCRYPT_COST: u32 = 10;

/// Converts all flags. Conversions that can fail come first, in the same order as in etcd.
pub(crate) fn convert(typed: &FlagValues) -> Result<Config, String> {
    let retention = Retention::read(typed)?;
    let traces = traces(typed)?;
    let gates = gates::read(typed)?;
    let compact_hash_check = compact_hash_check(typed)?;
    let tls_policy = tls::Policy::parse(
        typed.text("tls-min-version"),
        typed.text("tls-max-version"),
        typed.list("cipher-suites"),
    )?;
    let name = typed.text("name").to_string();
    let data_dir = typed.text("data-dir");
    let at_least = |name: &str, floor: Duration, default: Duration| match duration(typed, name) {
        Duration::ZERO => default,
        given => given.max(floor),
    };
    let or_default = |name: &str| match (typed.uint(name), flags::default(name)) {
        (0, Some(Value::Uint(default))) => default,
        (given, _) => given,
    };
    let limit = |name: &str, default: usize| {
        usize::try_from(typed.int(name))
            .ok()
            .filter(|given| *given > 0)
            .unwrap_or(default)
    };
    let given = |name: &str| typed.is_explicit(name);
    let size = |name: &str| usize::try_from(typed.uint(name)).unwrap_or(usize::MAX >> 1);
    Ok(Config {
        data_dir: match data_dir {
            "" => PathBuf::from(format!("{name}.etcd")),
            given => PathBuf::from(given),
        },
        data_dir_defaulted: data_dir.is_empty(),
        etcd_dirs: None,
        name,
        wal_dir: Some(typed.text("wal-dir"))
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from),
        listen_peer: typed.urls("listen-peer-urls").to_vec(),
        listen_client: typed.urls("listen-client-urls").to_vec(),
        listen_client_http: typed.urls("listen-client-http-urls").to_vec(),
        listen_metrics: typed.urls("listen-metrics-urls").to_vec(),
        advertise_peer: typed.urls("initial-advertise-peer-urls").to_vec(),
        advertise_client: typed.urls("advertise-client-urls").to_vec(),
        initial_cluster: InitialCluster::parse(typed.text("initial-cluster")),
        discovery: discovery(typed),
        existing: typed.text("initial-cluster-state") == "existing",
        join: bootstrap::join_urls(typed)?,
        init: typed.bool("init"),
        is_host_advertised: !typed.list("host").is_empty()
            && !typed.is_explicit("initial-advertise-peer-urls"),
        wait_for_disk: duration(typed, "wait-for-disk"),
        force_new_cluster: typed.bool("force-new-cluster"),
        strict_reconfig: typed.bool("strict-reconfig-check"),
        max_learners: usize::try_from(typed.int("max-learners")).unwrap_or(0),
        token: typed.text("initial-cluster-token").to_string(),
        heartbeat: Duration::from_millis(typed.uint("heartbeat-interval")),
        election: Duration::from_millis(typed.uint("election-timeout")),
        pre_vote: typed.bool("pre-vote"),
        snapshot_count: or_default("snapshot-count"),
        catchup_entries: or_default("snapshot-catchup-entries"),
        max_wals: typed.uint("max-wals"),
        quota: Quota::from_flag(typed.int("quota-backend-bytes")),
        quota_recovery: typed.bool("quota-recovery"),
        batch_interval: at_least(
            "backend-batch-interval",
            Duration::from_millis(1),
            kv_storage::tables::Options::default().interval,
        ),
        max_txn_ops: size("max-txn-ops"),
        max_request_bytes: size("max-request-bytes"),
        max_concurrent_streams: u32::try_from(typed.uint("max-concurrent-streams"))
            .unwrap_or(u32::MAX),
        keepalive_interval: duration(typed, "grpc-keepalive-interval"),
        keepalive_timeout: duration(typed, "grpc-keepalive-timeout"),
        reuse_port: typed.bool("socket-reuse-port"),
        retention,
        corrupt_check: duration(typed, "corrupt-check-time"),
        compact_hash_check,
        downgrade_check: duration(typed, "downgrade-check-time"),
        keep_history: duration(typed, "keep-history"),
        compaction_batch: given("compaction-batch-limit")
            .then(|| limit("compaction-batch-limit", 1_000)),
        compaction_pause: given("compaction-sleep-interval").then(|| {
            let default = Duration::from_millis(10);
            at_least("compaction-sleep-interval", Duration::ZERO, default)
        }),
        progress_interval: at_least(
            "watch-progress-notify-interval",
            Duration::from_millis(100),
            Duration::from_secs(600),
        ),
        warn_unary: at_least(
            "warning-unary-request-duration",
            Duration::ZERO,
            Duration::from_millis(300),
        ),
        warn_apply: duration(typed, "warning-apply-duration"),
        defrag_threshold: typed.uint("bootstrap-defrag-threshold-megabytes") << 20,
        gates,
        traces,
        extensive_metrics: typed.text("metrics") == "extensive",
        client_tls: host::CLIENT.add_key(typed, client_tls(typed)),
        peer_tls: host::PEER.add_key(typed, peer_tls(typed)),
        auto_tls: typed.bool("auto-tls"),
        peer_auto_tls: typed.bool("peer-auto-tls"),
        self_signed_years: typed.uint("self-signed-cert-validity"),
        tls_policy,
        enable_gateway: typed.bool("enable-grpc-gateway"),
        leader_in_headers: typed.bool("leader-in-headers"),
        enable_v2: typed.bool("enable-v2"),
        needs_v2: typed.bool("enable-v2") && typed.is_explicit("enable-v2"),
        proxy: proxy(typed),
        serves_discovery: typed.bool("serve-discovery"),
        cors: typed.list("cors").to_vec(),
        host_whitelist: typed.list("host-whitelist").to_vec(),
        unsafe_no_fsync: typed.bool("unsafe-no-fsync"),
        auth_token: AuthToken::parse(typed.text("auth-token")),
        auth_token_ttl: Duration::from_secs(typed.uint("auth-token-ttl")),
        bcrypt_cost: match typed.uint("bcrypt-cost") {
            cost if BCRYPT_COSTS.contains(&cost) => cost as u32,
            _ => DEFAULT_BCRYPT_COST,
        },
        snapshots_for_etcd: typed.text("snapshot-format") == "etcd",
        memory_limit: Some(typed.uint("memory-limit")).filter(|bytes| *bytes > 0),
        cache_bytes: size("value-cache-bytes"),
        threads: match size("threads") {
            0 => None,
            count => Some(count.min(threads::MAX_CONNECTION_THREADS)),
        },
        checkpoint_records: typed.uint("index-checkpoint-records").max(1),
        priorities: typed.text("priority").parse()?,
        logged: Logged::read(typed),
    })
}

fn duration(typed: &FlagValues, name: &str) -> Duration {
    Duration::from_nanos(u64::try_from(typed.duration(name)).unwrap_or(0))
}

fn compact_hash_check(typed: &FlagValues) -> Result<Duration, String> {
    match typed.duration("compact-hash-check-time") {
        nanos @ 1.. => Ok(Duration::from_nanos(nanos as u64)),
        nanos => Err(format!(
            "--compact-hash-check-time must be >0 (set to {})",
            go::format_duration(nanos)
        )),
    }
}

/// Returns the discovery source. Validation has ensured that there is at most one.
fn discovery(typed: &FlagValues) -> Option<Source> {
    let text = |name: &str| typed.text(name).to_string();
    if !typed.text("discovery-srv").is_empty() {
        return Some(Source::Domain(Domain {
            name: text("discovery-srv"),
            suffix: text("discovery-srv-name"),
        }));
    }
    if !typed.list("discovery-endpoints").is_empty() {
        return Some(Source::Service(Box::new(discovery_service(typed))));
    }
    if !typed.text("discovery").is_empty() {
        return Some(Source::Directory(Directory::parse(
            typed.text("discovery"),
            typed.text("discovery-proxy"),
        )));
    }
    None
}

fn discovery_service(typed: &FlagValues) -> Service {
    let text = |name: &str| typed.text(name).to_string();
    let user = typed.text("discovery-user");
    let (user, password) = user
        .split_once(':')
        .unwrap_or((user, typed.text("discovery-password")));
    Service {
        endpoints: typed.list("discovery-endpoints").to_vec(),
        token: text("discovery-token"),
        dial_timeout: duration(typed, "discovery-dial-timeout"),
        request_timeout: duration(typed, "discovery-request-timeout"),
        keepalive: Keepalive {
            interval: duration(typed, "discovery-keepalive-time"),
            timeout: duration(typed, "discovery-keepalive-timeout"),
            ..Keepalive::default()
        },
        certificates: tls::Options {
            cert: text("discovery-cert"),
            key: text("discovery-key"),
            trusted_ca: text("discovery-cacert"),
            skip_verify: typed.bool("discovery-insecure-skip-tls-verify"),
            ..tls::Options::default()
        },
        is_secure: !typed.bool("discovery-insecure-transport"),
        user: user.to_string(),
        password: password.to_string(),
    }
}

fn proxy(typed: &FlagValues) -> proxy::Options {
    let time = |name: &str| Duration::from_millis(typed.uint(name));
    proxy::Options {
        mode: match typed.text("proxy") {
            "off" => Mode::Off,
            "readonly" => Mode::ReadOnly,
            _ => Mode::On,
        },
        is_fallback: typed.text("discovery-fallback") == "proxy",
        failure_wait: time("proxy-failure-wait"),
        refresh_interval: time("proxy-refresh-interval"),
        dial_timeout: time("proxy-dial-timeout"),
        read_timeout: time("proxy-read-timeout"),
    }
}

/// Returns the tracing settings. The sampling rate is validated only if tracing is enabled.
fn traces(typed: &FlagValues) -> Result<Option<traces::Settings>, String> {
    if !typed.bool("enable-distributed-tracing") {
        return Ok(None);
    }
    let refuse = |reason: &str| {
        // "configurition" is misspelled on purpose, to match etcd's message.
        Err(format!(
            "distributed tracing configurition is not valid: ({reason})"
        ))
    };
    let rate = match typed.int("distributed-tracing-sampling-rate") {
        ..0 => return refuse("tracing sampling rate must be positive"),
        rate @ 0..=1_000_000 => rate as u32,
        _ => return refuse("tracing sampling rate must be less than 1000000"),
    };
    Ok(Some(traces::Settings {
        address: typed.text("distributed-tracing-address").to_string(),
        service: typed.text("distributed-tracing-service-name").to_string(),
        instance: typed.text("distributed-tracing-instance-id").to_string(),
        rate,
    }))
}

fn client_tls(typed: &FlagValues) -> tls::Options {
    let text = |name: &str| typed.text(name).to_string();
    tls::Options {
        cert: text("cert-file"),
        key: text("key-file"),
        client_cert: text("client-cert-file"),
        client_key: text("client-key-file"),
        trusted_ca: text("trusted-ca-file"),
        client_cert_auth: typed.bool("client-cert-auth"),
        crl: text("client-crl-file"),
        allowed_cns: typed.list("client-cert-allowed-cn").to_vec(),
        allowed_hosts: typed.list("client-cert-allowed-hostname").to_vec(),
        skip_address: typed.bool("client-skip-client-san-verification"),
        ..tls::Options::default()
    }
}

fn peer_tls(typed: &FlagValues) -> tls::Options {
    let text = |name: &str| typed.text(name).to_string();
    tls::Options {
        cert: text("peer-cert-file"),
        key: text("peer-key-file"),
        client_cert: text("peer-client-cert-file"),
        client_key: text("peer-client-key-file"),
        trusted_ca: text("peer-trusted-ca-file"),
        client_cert_auth: typed.bool("peer-client-cert-auth"),
        crl: text("peer-crl-file"),
        allowed_cns: typed.list("peer-cert-allowed-cn").to_vec(),
        allowed_hosts: typed.list("peer-cert-allowed-hostname").to_vec(),
        skip_address: typed.bool("peer-skip-client-san-verification"),
        // With DNS discovery and no trusted CA file, peer certificates must be valid for the SRV domain.
        server_name: match typed.text("peer-trusted-ca-file") {
            "" => typed.text("discovery-srv").to_string(),
            _ => String::new(),
        },
        ..tls::Options::default()
    }
}
