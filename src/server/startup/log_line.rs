//! Logs etcd's "starting an etcd server" line with the configuration. Tools parse its fields.

use std::time::Duration;

use kv_base::release::{ARCH, VERSION};
use kv_base::text;
use kv_net::Url;
use kv_runtime::telemetry::fields;
use serde_json::Value;
use tracing::info;

use crate::config::{Config, Retention};

pub(crate) fn log(config: &Config, initialized: bool) {
    let mut all = identity_fields(config, initialized);
    all.extend(cluster_fields(config));
    all.extend(limit_fields(config));
    info!("" = ?fields(all), "starting an etcd server");
}

type Fields = Vec<(&'static str, Value)>;

fn urls(urls: &[Url]) -> Value {
    urls.iter().map(|url| url.to_string()).collect()
}

fn duration(duration: Duration) -> Value {
    text::format_duration(duration).into()
}

fn identity_fields(config: &Config, initialized: bool) -> Fields {
    let wal_dir = config
        .wal_dir
        .as_ref()
        .map_or_else(String::new, |dir| dir.display().to_string());
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    vec![
        ("etcd-version", VERSION.into()),
        ("git-sha", env!("CARGO_PKG_VERSION").into()),
        ("go-version", "none".into()),
        ("go-os", "linux".into()),
        ("go-arch", ARCH.into()),
        ("max-cpu-set", config.connection_threads().into()),
        ("max-cpu-available", cpus.into()),
        ("member-initialized", initialized.into()),
        ("name", config.name.clone().into()),
        ("data-dir", config.data_dir.display().to_string().into()),
        ("wal-dir", wal_dir.clone().into()),
        ("wal-dir-dedicated", wal_dir.into()),
        (
            "member-dir",
            config.data_dir.join("member").display().to_string().into(),
        ),
        ("force-new-cluster", config.force_new_cluster.into()),
        ("heartbeat-interval", duration(config.heartbeat)),
        ("election-timeout", duration(config.election)),
        (
            "initial-election-tick-advance",
            config.logged.tick_advance.into(),
        ),
        ("snapshot-count", config.snapshot_count.into()),
        ("max-wals", config.max_wals.into()),
        ("max-snapshots", config.logged.max_snapshots.into()),
        ("snapshot-catchup-entries", config.catchup_entries.into()),
    ]
}

fn cluster_fields(config: &Config) -> Fields {
    let state = if config.existing { "existing" } else { "new" };
    vec![
        ("initial-advertise-peer-urls", urls(&config.advertise_peer)),
        ("listen-peer-urls", urls(&config.listen_peer)),
        ("advertise-client-urls", urls(&config.advertise_client)),
        ("listen-client-urls", urls(&config.listen_client)),
        ("listen-metrics-urls", urls(&config.listen_metrics)),
        (
            "local-address",
            config
                .local_address()
                .map_or_else(String::new, |address| address.to_string())
                .into(),
        ),
        ("cors", config.cors.clone().into()),
        ("host-whitelist", config.host_whitelist.clone().into()),
        ("initial-cluster", config.initial_cluster.text().into()),
        ("initial-cluster-state", state.into()),
        ("initial-cluster-token", config.token.clone().into()),
    ]
}

fn limit_fields(config: &Config) -> Fields {
    let retention = match config.retention {
        Retention::Disabled => Duration::ZERO,
        Retention::Period(period) => period,
        Retention::Revisions(revisions) => Duration::from_nanos(revisions.unsigned_abs()),
    };
    let retention = text::format_duration(retention);
    let mut fields: Fields = vec![
        ("quota-backend-bytes", config.quota.reported().into()),
        ("max-request-bytes", config.max_request_bytes.into()),
        (
            "max-concurrent-streams",
            config.max_concurrent_streams.into(),
        ),
        ("pre-vote", config.pre_vote.into()),
        ("feature-gates", config.logged.feature_gates.clone().into()),
        (
            "initial-corrupt-check",
            config.gates.initial_corrupt_check.into(),
        ),
        (
            "corrupt-check-time-interval",
            duration(config.corrupt_check),
        ),
        (
            "compact-check-time-interval",
            duration(config.compact_hash_check),
        ),
        (
            "auto-compaction-mode",
            config.logged.compaction_mode.clone().into(),
        ),
        ("auto-compaction-retention", retention.clone().into()),
        ("auto-compaction-interval", retention.into()),
    ];
    fields.extend(config.logged.discovery.iter().cloned());
    fields.extend([
        ("downgrade-check-interval", duration(config.downgrade_check)),
        ("max-learners", config.max_learners.into()),
        ("v2-deprecation", "write-only".into()),
        ("value-cache-bytes", config.cache_bytes.into()),
        ("priority", config.logged.priority.clone().into()),
    ]);
    fields
}
