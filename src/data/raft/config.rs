//! openraft's settings, derived from etcd's flags. For each setting named here, openraft's default is unsuitable.

use kv_interfaces::{Fault, reason};
use openraft::{Config, SnapshotPolicy, StepDownPolicy};

use crate::timing::Timing;

/// Returns openraft's settings.
pub(crate) fn config(timing: &Timing) -> Result<Config, Fault> {
    let (election, heartbeat) = timing.millis();
    let config = Config {
        cluster_name: "kv".into(),
        heartbeat_interval: heartbeat,
        // In openraft, a follower campaigns once the leader was silent for a time between `election_timeout_max +
        // election_timeout_min` and twice `election_timeout_max`. In etcd, the range is one to two election timeouts.
        election_timeout_min: timing.shortest_timer().as_millis() as u64,
        election_timeout_max: election,
        enable_pre_vote: Some(timing.pre_vote),
        // A restarted leader must win a new election. If it continued in its old term, its reads could miss
        // acknowledged writes.
        enable_leader_restore: Some(false),
        // openraft limits the number of entries in a message. The log reader limits the bytes.
        max_payload_entries: 1024,
        max_append_entries: Some(4096),
        // Turn off openraft's automatic snapshots and purges: `Purger` decides on both.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // openraft stops all its work while its queue for the state machine is full. That queue waits for the main thread
        // during a snapshot.
        enable_unbounded_state_machine_buffer: Some(true),
        backoff: Some("50ms 100ms 200ms ..1s".into()),
        removed_leader_step_down: StepDownPolicy::After(150),
        allow_log_reversion: None,
        ..Config::default()
    };

    let refuse = |error: openraft::ConfigError| {
        Fault::Misconfigured(reason!(
            "invalid --heartbeat-interval={heartbeat} with --election-timeout={election}: {error}; use an election \
             timeout of at least five times the heartbeat interval"
        ))
    };
    let config = config.validate().map_err(refuse)?;
    timing.assert_order();
    Ok(config)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn unsuitable_openraft_defaults_are_overridden() {
        let config = config(&Timing::default()).expect("etcd's defaults");
        assert_eq!(config.heartbeat_interval, 100);
        assert_eq!(config.election_timeout_min, 500);
        assert_eq!(config.election_timeout_max, 1000);
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.max_payload_entries, 1024);
        assert_eq!(config.max_append_entries, Some(4096));
        assert_eq!(config.snapshot_policy, SnapshotPolicy::Never);
        assert_eq!(config.max_in_snapshot_log_to_keep, u64::MAX);
        assert_eq!(config.backoff.as_deref(), Some("50ms 100ms 200ms ..1s"));
        assert_eq!(config.removed_leader_step_down, StepDownPolicy::After(150));
        assert_eq!(config.allow_log_reversion, None);
        assert!(config.enable_tick && config.enable_elect && config.enable_heartbeat);
    }

    #[test]
    fn elections_follow_the_flags() {
        let cases = [
            // Columns, in ms: heartbeat interval, election timeout, expected `election_timeout_min` (`None`: rejected).
            (100, 1000, Some(500)),
            (10, 50, Some(25)),
            (100, 500, Some(250)),
            (300, 1500, Some(750)),
            (100, 300, Some(200)),
            (100, 200, None),
            (500, 400, None),
        ];
        for (heartbeat, election, min) in cases {
            let timing = Timing {
                heartbeat: Duration::from_millis(heartbeat),
                election: Duration::from_millis(election),
                pre_vote: false,
            };
            let config = config(&timing);
            let got = config
                .as_ref()
                .ok()
                .map(|config| config.election_timeout_min);
            assert_eq!(got, min, "{heartbeat} {election}");
            if let Ok(config) = config {
                assert_eq!(config.enable_pre_vote, Some(false));
                assert_eq!(config.election_timeout_max, election);
            }
        }
    }
}
