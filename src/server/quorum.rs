//! Logs that the cluster has no leader, repeatedly until it has one: since when, which members are reachable, and how many
//! are needed.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::info;
use tracing::warn;

use super::member::Member;
use crate::util::telemetry::raw;
use crate::util::text;

/// The interval between two checks for a leader.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Without a leader for this long, it is more than an election.
const LEADERLESS_PATIENCE: Duration = Duration::from_secs(3);

/// How often it is said again.
const REPEAT_EVERY: Duration = Duration::from_secs(10);

/// Watches until `stop`.
pub async fn watch(member: Arc<Member>, stop: CancellationToken) {
    let mut vacancy = Vacancy::default();
    loop {
        let start = Instant::now();
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
        match vacancy.look(member.node.has_leader(), start.elapsed()) {
            Some(News::None(since)) => Reached::of(&member).tell(since),
            Some(News::Again(after)) => info!(
                after = %text::format_duration(round(after)),
                "the cluster has a leader again"
            ),
            None => {}
        }
    }
}

/// How long there has been no leader, and when that was last said.
#[derive(Default)]
struct Vacancy {
    since: Duration,
    told: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
enum News {
    /// The time without a leader until now.
    None(Duration),
    /// There is one again: the whole time without. Comes only after a `None`.
    Again(Duration),
}

impl Vacancy {
    /// Takes over what was seen `passed` after the last look.
    fn look(&mut self, has_leader: bool, passed: Duration) -> Option<News> {
        if has_leader {
            let before = std::mem::take(self);
            return before.told.map(|_| News::Again(before.since));
        }
        self.since += passed;
        let due = match self.told {
            Some(told) => told + REPEAT_EVERY,
            None => LEADERLESS_PATIENCE,
        };
        (self.since >= due).then(|| {
            self.told = Some(self.since);
            News::None(self.since)
        })
    }
}

/// Who takes part in an election, as this member sees it.
struct Reached {
    voters: usize,
    reached: Vec<String>,
    missing: Vec<String>,
}

impl Reached {
    fn of(member: &Member) -> Reached {
        let (node, own) = (&member.node, member.identity().member_id);
        let machine = node.machine();
        let voters = machine.cluster.voters().map(|voter| {
            let name = match voter.name.as_str() {
                "" => format!("{:x}", voter.id),
                name => name.to_string(),
            };
            let reached = voter.id == own || node.peers().is_active(voter.id);
            (reached, format!("{name} ({})", voter.peer_ur_ls.join(",")))
        });
        let (reached, missing): (Vec<_>, Vec<_>) = voters.partition(|(reached, _)| *reached);
        let names =
            |voters: Vec<(bool, String)>| voters.into_iter().map(|(_, name)| name).collect();
        Reached {
            voters: reached.len() + missing.len(),
            reached: names(reached),
            missing: names(missing),
        }
    }

    fn tell(self, since: Duration) {
        let needed = self.voters / 2 + 1;
        warn!(
            "without-leader-for" = %text::format_duration(round(since)),
            "voting-members" = self.voters,
            needed,
            reached = ?raw(self.reached.clone()),
            "not-reached" = ?raw(self.missing.clone()),
            "{}",
            match self.reached.len() < needed {
                true => "no quorum: writes and linearizable reads wait until more members are reachable",
                false => "no leader, although enough members are reachable: writes and linearizable reads wait for an election",
            }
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
    fn a_missing_leader_is_told_again_and_again_until_there_is_one() {
        let mut vacancy = Vacancy::default();
        let mut look = |leader| vacancy.look(leader, LOOK_EVERY);
        let seconds = Duration::from_secs;
        let told: Vec<_> = (0..25).filter_map(|_| look(false)).collect();
        assert_eq!(told, [3, 13, 23].map(|at| News::None(seconds(at))));
        assert_eq!(look(true), Some(News::Again(seconds(25))));
        assert_eq!(look(true), None);
        assert_eq!(
            (look(false), look(true)),
            (None, None),
            "an election is no news"
        );
    }
}
