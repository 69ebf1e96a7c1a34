//! Turns the configuration of a member into the options of its Raft node.

use std::sync::Arc;
use std::time::Duration;

use kv_api::release::VERSION;
use kv_net::Url;
use kv_overload::BUDGET;
use kv_state::machine;

use crate::config::Config;
use crate::member_list;
use crate::peer_dialer::PeerDialer;
use crate::tls::Tls;

pub(super) fn environment(tls: &Tls) -> kv_raft::Environment {
    kv_raft::Environment::real(Arc::new(PeerDialer::new(tls.dialer.clone())))
}

/// Returns true if this member would found a cluster by itself after a loss of its disk.
pub(super) fn founds_alone(config: &Config) -> bool {
    let lists_others = config.discovery.is_some() || !member_list::others(config).is_empty();
    config.join.is_empty() && !config.existing && !lists_others
}

/// Returns true if the peer port accepts only members.
pub(super) fn verifies_peers(config: &Config, tls: &Tls) -> bool {
    let port = tls.peer.as_ref();
    let admits_only_members = port.is_some_and(|port| port.options().admits_only_members());
    admits_only_members && config.listen_peer.iter().all(Url::is_secure)
}

pub(super) fn raft_options(config: &Config, initial: kv_raft::InitialFlags) -> kv_raft::Options {
    kv_raft::Options {
        data_dir: config.data_dir.clone(),
        wal_dir: config.wal_dir.clone(),
        warn_apply: config.warn_apply,
        initial,
        force_new_cluster: config.force_new_cluster,
        raise_revision: config.raise_revision,
        rules: kv_raft::MembershipRules {
            strict: config.strict_reconfig,
            max_learners: config.max_learners,
            founds_alone: founds_alone(config),
            ..kv_raft::MembershipRules::default()
        },
        version: VERSION.to_string(),
        timing: config.timing(),
        snapshot_count: config.snapshot_count,
        snapshot_catchup_entries: config.catchup_entries,
        max_request_bytes: config.max_request_bytes,
        machine: machine::Options {
            cache_bytes: config.cache_bytes,
            quota: config.quota,
            token_ttl: Duration::from_secs(config.auth_token_ttl),
            memory_limit: Some(BUDGET.limit()),
        },
        tables: kv_storage::tables::Options {
            interval: config.batch_interval,
            ..kv_storage::tables::Options::default()
        },
        no_sync: config.unsafe_no_fsync,
        checkpoint_records: config.checkpoint_records,
        ..kv_raft::Options::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::config;

    /// The flag table repeats the defaults of `kv_raft::Options` for the help text. The two copies must agree.
    #[test]
    fn a_member_without_flags_runs_with_the_defaults_of_raft() {
        let flags = raft_options(&config(""), kv_raft::InitialFlags::default());
        let own = kv_raft::Options::default();
        assert_eq!(flags.snapshot_count, own.snapshot_count);
        assert_eq!(flags.snapshot_catchup_entries, own.snapshot_catchup_entries);
        assert_eq!(flags.max_request_bytes, own.max_request_bytes);
        assert_eq!(flags.checkpoint_records, own.checkpoint_records);
        assert_eq!(flags.warn_apply, own.warn_apply);
        assert_eq!(flags.timing, own.timing);
        assert_eq!(flags.rules.strict, own.rules.strict);
        assert_eq!(flags.rules.max_learners, own.rules.max_learners);
    }
}
