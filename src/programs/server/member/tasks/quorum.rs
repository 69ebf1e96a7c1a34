//! Logs that the cluster has no leader, repeatedly until it has one: since when, which members are reachable, and how many
//! are needed.

use std::sync::Arc;
use std::time::Duration;

use kv_runtime::telemetry::raw;
use kv_text as text;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::member::Member;
use crate::startup::recover;

/// The interval between two checks for a leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time without a leader before the first warning. A normal election is shorter.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(3);

/// The interval between warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Checks for a leader until `stop`.
pub(crate) async fn watch(member: Arc<Member>, stop: CancellationToken) {
    let mut leaderless = Leaderless::default();
    loop {
        let start = Instant::now();
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }

        match leaderless.observe(member.node.has_leader(), start.elapsed()) {
            Some(Report::Missing(since)) => {
                Reachability::of(&member).log(since, member.data.revision())
            }
            Some(Report::Restored(after)) => info!(
                after = %text::format_duration(round(after)),
                "the cluster has a leader again"
            ),
            None => {}
        }
    }
}

/// Tracks how long the cluster has had no leader, and when the last warning about it was logged.
#[derive(Default)]
struct Leaderless {
    since: Duration,
    warned_at: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
enum Report {
    /// The cluster has had no leader for this duration.
    Missing(Duration),
    /// The cluster has a leader again, after this duration without one. Only reported after a `Missing`.
    Restored(Duration),
}

impl Leaderless {
    /// Records a check for a leader, made `passed` after the previous check. Returns what to log, if anything.
    fn observe(&mut self, has_leader: bool, passed: Duration) -> Option<Report> {
        if has_leader {
            let before = std::mem::take(self);
            return before.warned_at.map(|_| Report::Restored(before.since));
        }

        self.since += passed;
        let due = match self.warned_at {
            Some(warned_at) => warned_at + WARN_INTERVAL,
            None => FIRST_WARNING_DELAY,
        };
        (self.since >= due).then(|| {
            self.warned_at = Some(self.since);
            Report::Missing(self.since)
        })
    }
}

/// The voting members, split by whether this member can reach them.
struct Reachability {
    voters: usize,
    reached: Vec<String>,
    missing: Vec<String>,
    /// The longest round trip to a voter that answers too slowly.
    slowest: Option<Duration>,
}

impl Reachability {
    fn of(member: &Member) -> Reachability {
        let node = &member.node;
        let own = member.identity().member_id;
        let (reached, missing): (Vec<_>, Vec<_>) = node.query_local(|machine| {
            let voters = machine.cluster.voters().map(|voter| {
                let name = match voter.name.as_str() {
                    "" => format!("{:x}", voter.id),
                    name => name.to_string(),
                };
                let reached = voter.id == own || node.peers().is_active(voter.id);
                (reached, format!("{name} ({})", voter.peer_urls.join(",")))
            });
            voters.partition(|(reached, _)| *reached)
        });

        let cluster = node.cluster();
        let slow = cluster
            .voters()
            .filter(|voter| node.answers_too_slowly(voter.id));
        let slowest = slow.map(|voter| node.peers().round_trip(voter.id)).max();

        let names =
            |voters: Vec<(bool, String)>| voters.into_iter().map(|(_, name)| name).collect();
        Reachability {
            voters: reached.len() + missing.len(),
            reached: names(reached),
            missing: names(missing),
            slowest,
        }
    }

    fn log(self, since: Duration, revision: i64) {
        let needed = self.voters / 2 + 1;
        let message = if self.reached.len() >= needed {
            "no leader, although enough members are reachable: writes and linearizable reads wait for an election".into()
        } else if self.slowest.is_some() {
            "no quorum: the peers answer too slowly; relieve the network, or raise --election-timeout on all members to \
             ten times the round trip".into()
        } else {
            format!(
                "no quorum: writes and linearizable reads wait until more members are reachable. Start them: that loses \
                 no write. Only if they are lost for good, and no other member logs a higher revision, {}",
                recover::advice()
            )
        };

        warn!(
            "without-leader-for" = %text::format_duration(round(since)),
            "voting-members" = self.voters,
            needed,
            revision,
            reached = ?raw(self.reached.clone()),
            "not-reached" = ?raw(self.missing.clone()),
            "round-trip" = self.slowest.map(text::format_duration),
            "{message}"
        );
    }
}

fn round(duration: Duration) -> Duration {
    Duration::from_secs(duration.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_leader_is_logged_repeatedly_until_one_is_elected() {
        let mut leaderless = Leaderless::default();
        let mut observe = |leader| leaderless.observe(leader, CHECK_INTERVAL);
        let seconds = Duration::from_secs;
        let warned_at: Vec<_> = (0..25).filter_map(|_| observe(false)).collect();
        assert_eq!(
            warned_at,
            [3, 13, 23].map(|at| Report::Missing(seconds(at)))
        );
        assert_eq!(observe(true), Some(Report::Restored(seconds(25))));
        assert_eq!(observe(true), None);
        assert_eq!(
            (observe(false), observe(true)),
            (None, None),
            "a short election is not logged"
        );
    }
}
