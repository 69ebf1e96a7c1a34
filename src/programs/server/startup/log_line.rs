//! Logs etcd's "starting an etcd server" line with the configuration. Tools parse its fields.

use std::time::Duration;

use kv_api::release::{ARCH, VERSION};
use kv_net::Url;
use kv_runtime::telemetry::fields;
use kv_text as text;
use serde_json::json;
use tracing::info;

use crate::config::{Config, Retention};

/// Lists named JSON values in order.
macro_rules! json_fields {
    ($($name:literal: $value:expr,)*) => {
        vec![$(($name, json!($value))),*]
    };
}

pub(crate) fn log(config: &Config, initialized: bool) {
    let urls = |urls: &[Url]| Vec::from_iter(urls.iter().map(Url::to_string));
    let duration = text::format_duration;
    let wal_dir = config.wal_dir.clone().unwrap_or_default();
    let wal_dir = wal_dir.display().to_string();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let local_address = config.local_address().map(|address| address.to_string());
    let state = if config.existing { "existing" } else { "new" };
    let retention = duration(match config.retention {
        Retention::Disabled => Duration::ZERO,
        Retention::Period(period) => period,
        Retention::Revisions(revisions) => Duration::from_nanos(revisions.unsigned_abs()),
    });

    let all = json_fields! {
        "etcd-version": VERSION,
        "git-sha": env!("CARGO_PKG_VERSION"),
        "go-version": "none",
        "go-os": "linux",
        "go-arch": ARCH,
        "max-cpu-set": config.connection_threads(),
        "max-cpu-available": cpus,
        "member-initialized": initialized,
        "name": config.name,
        "data-dir": config.data_dir.display().to_string(),
        "wal-dir": wal_dir,
        "wal-dir-dedicated": wal_dir,
        "member-dir": config.data_dir.join("member").display().to_string(),
        "force-new-cluster": config.force_new_cluster,
        "heartbeat-interval": duration(config.heartbeat),
        "election-timeout": duration(config.election),
        "initial-election-tick-advance": config.initial_election_tick_advance,
        "snapshot-count": config.snapshot_count,
        "max-wals": config.max_wals,
        "max-snapshots": config.max_snapshots,
        "snapshot-catchup-entries": config.catchup_entries,
        "initial-advertise-peer-urls": urls(&config.advertise_peer),
        "listen-peer-urls": urls(&config.listen_peer),
        "advertise-client-urls": urls(&config.advertise_client),
        "listen-client-urls": urls(&config.listen_client),
        "listen-metrics-urls": urls(&config.listen_metrics),
        "local-address": local_address.unwrap_or_default(),
        "cors": config.cors,
        "host-whitelist": config.host_whitelist,
        "initial-cluster": config.initial_cluster.text(),
        "initial-cluster-state": state,
        "initial-cluster-token": config.token,
        "quota-backend-bytes": config.quota.reported(),
        "max-request-bytes": config.max_request_bytes,
        "max-concurrent-streams": config.max_concurrent_streams,
        "pre-vote": config.pre_vote,
        "feature-gates": config.feature_gates.join(","),
        "initial-corrupt-check": config.gates.initial_corrupt_check,
        "corrupt-check-time-interval": duration(config.corrupt_check),
        "compact-check-time-interval": duration(config.compact_hash_check),
        "auto-compaction-mode": config.auto_compaction_mode,
        "auto-compaction-retention": retention,
        "auto-compaction-interval": retention,
        "discovery-dial-timeout": duration(config.discovery_dial_timeout),
        "discovery-request-timeout": duration(config.discovery_request_timeout),
        "discovery-keepalive-time": duration(config.discovery_keepalive_time),
        "discovery-keepalive-timeout": duration(config.discovery_keepalive_timeout),
        "discovery-token": config.discovery_token,
        "discovery-cert": config.discovery_cert,
        "discovery-key": config.discovery_key,
        "discovery-cacert": config.discovery_cacert,
        // Log only the user name: `--discovery-user` can include a password, after a colon.
        "discovery-user": config.discovery_user.split(':').next(),
        "discovery-endpoints": config.discovery_endpoints.join(","),
        "discovery-insecure-transport": config.discovery_insecure_transport,
        "discovery-insecure-skip-tls-verify": config.discovery_insecure_skip_tls_verify,
        "downgrade-check-interval": duration(config.downgrade_check),
        "max-learners": config.max_learners,
        "v2-deprecation": "write-only",
        "value-cache-bytes": config.cache_bytes,
        "priority": config.priority,
    };

    info!("" = ?fields(all), "starting an etcd server");
}
