//! Converts flag values to a [`Config`]. Invalid values are rejected with etcd's messages.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use kv_interfaces::Reason;
use kv_net::tls;
use kv_raft::InitialCluster;
use kv_state::machine::command::Quota;
use kv_text::go;

use super::host::PortFlags;
use super::source::DiscoveryMethod;
use super::{Config, FlagValues, Retention, bootstrap, gates};

/// Valid values of `--bcrypt-cost`. Any other value is replaced by the default.
pub(crate) const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;

/// Converts all flags. Conversions that can fail come first, in the same order as in etcd.
pub(crate) fn convert(typed: &FlagValues) -> Result<Config, Reason> {
    let retention = Retention::read(typed)?;
    let traces = traces(typed)?;
    let gates = gates::read(typed)?;
    let compact_hash_check = compact_hash_check(typed)?;
    let tls_policy = tls::Policy::parse(
        &typed.tls_min_version,
        &typed.tls_max_version,
        &typed.cipher_suites,
    )?;

    Ok(Config {
        flags: with_effective_values(typed.clone()),
        data_dir: match typed.data_dir.as_str() {
            "" => PathBuf::from(format!("{}.etcd", typed.name)),
            given => PathBuf::from(given),
        },
        wal_dir: (!typed.wal_dir.is_empty()).then(|| PathBuf::from(&typed.wal_dir)),
        initial_cluster: InitialCluster::parse(&typed.initial_cluster),
        discovery: discovery(typed),
        existing: typed.initial_cluster_state == "existing",
        force_new_cluster: typed.force_new_cluster,
        raise_revision: typed.raise_revision,
        join: bootstrap::join_urls(typed)?,
        quota: Quota::from_flag(typed.quota_backend_bytes),
        retention,
        compact_hash_check,
        gates,
        traces,
        extensive_metrics: typed.metrics == "extensive",
        client_tls: PortFlags::client(typed).into_tls(),
        peer_tls: PortFlags::peer(typed).into_tls(),
        tls_policy,
        priorities: typed.priority.parse()?,
    })
}

/// Replaces each 0 that stands for a default, and each value that is out of range.
fn with_effective_values(mut flags: FlagValues) -> FlagValues {
    let defaults = FlagValues::default();
    let tables = kv_storage::tables::Options::default();
    replace_zero(&mut flags.snapshot_count, defaults.snapshot_count);
    replace_zero(&mut flags.catchup_entries, defaults.catchup_entries);
    replace_zero(&mut flags.batch_interval, tables.interval);
    replace_zero(&mut flags.progress_interval, Duration::from_secs(600));
    replace_zero(&mut flags.warn_unary, Duration::from_millis(300));

    // etcd's limits for a compaction apply only if their flags are set.
    if flags.explicit.compaction_batch {
        replace_zero(&mut flags.compaction_batch, 1_000);
    } else {
        flags.compaction_batch = usize::MAX;
    }
    if flags.explicit.compaction_pause {
        replace_zero(&mut flags.compaction_pause, Duration::from_millis(10));
    }

    flags.batch_interval = flags.batch_interval.max(Duration::from_millis(1));
    flags.progress_interval = flags.progress_interval.max(Duration::from_millis(100));
    flags.checkpoint_records = flags.checkpoint_records.max(1);
    if !BCRYPT_COSTS.contains(&flags.bcrypt_cost) {
        flags.bcrypt_cost = defaults.bcrypt_cost;
    }

    // An operator who turns the JSON gateway off expects no other API over HTTP.
    if !flags.explicit.enable_v2 {
        flags.enable_v2 = flags.enable_gateway;
    }
    flags
}

fn replace_zero<T: Default + PartialEq>(value: &mut T, default: T) {
    if *value == T::default() {
        *value = default;
    }
}

fn compact_hash_check(typed: &FlagValues) -> Result<Duration, String> {
    match typed.compact_hash_check {
        nanos @ 1.. => Ok(Duration::from_nanos(nanos as u64)),
        nanos => Err(format!(
            "--compact-hash-check-time must be >0 (set to {})",
            go::format_duration(nanos)
        )),
    }
}

/// Returns the discovery source. Validation ensures that there is at most one.
pub(super) fn discovery(typed: &FlagValues) -> Option<DiscoveryMethod> {
    if !typed.discovery_srv.is_empty() {
        Some(DiscoveryMethod::Domain)
    } else if !typed.discovery_endpoints.is_empty() {
        Some(DiscoveryMethod::Service)
    } else {
        (!typed.discovery_url.is_empty()).then_some(DiscoveryMethod::Directory)
    }
}

/// Returns the sampling rate. It is validated only if tracing is enabled.
fn traces(typed: &FlagValues) -> Result<Option<u32>, String> {
    if !typed.enable_distributed_tracing {
        return Ok(None);
    }

    let refuse = |reason: &str| {
        // "configurition" is misspelled on purpose, to match etcd's message.
        Err(format!(
            "distributed tracing configurition is not valid: ({reason})"
        ))
    };
    match typed.distributed_tracing_sampling_rate {
        ..0 => refuse("tracing sampling rate must be positive"),
        rate @ 0..=1_000_000 => Ok(Some(rate as u32)),
        _ => refuse("tracing sampling rate must be less than 1000000"),
    }
}
