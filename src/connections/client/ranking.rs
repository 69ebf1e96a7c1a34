//! Ranks the servers of a cluster, so that writes go to the leader and reads go to the nearest server.
//!
//! Ranking is meant for long-lived, busy clients. Each server is probed periodically. The response shows whether the
//! server is the leader or has no leader, and the latency shows how near it is. While a healthy server exists, new
//! calls avoid unreachable and leaderless servers, and pending streams and reads fail over.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use http::HeaderValue;
use kv_api::method::RetryPolicy;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataValue};

pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// A server counts as near if its latency is at most twice the lowest latency plus this margin.
const LATENCY_MARGIN_MICROS: u64 = 500;

/// The kind of server that a call prefers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Preference {
    Nearest,
    Leader,
}

impl Preference {
    pub(super) fn of(repeats: RetryPolicy) -> Preference {
        match repeats {
            RetryPolicy::Read => Preference::Nearest,
            RetryPolicy::Change | RetryPolicy::Once => Preference::Leader,
        }
    }
}

/// The state of a probed server, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Healthy,
    /// A learner, which rejects most calls.
    Learner,
    /// A member that has no leader, or cannot apply its entries.
    Leaderless,
    Unreachable,
}

/// The result of probing one server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    pub(super) health: Health,
    /// The Raft term, if the server reports that it is the leader.
    pub(super) leader_term: Option<u64>,
    /// The smoothed round-trip time.
    pub(super) latency_micros: u64,
}

/// The current rank of one server relative to the others. All servers rank equally until they are probed.
#[derive(Default)]
pub(super) struct Ranking {
    /// The server's ranks for reads and for writes. Zero is best.
    for_reads: AtomicU8,
    for_writes: AtomicU8,
    /// True if pending calls should move to another server.
    should_fail_over: watch::Sender<bool>,
    /// Notified when a silent connection to the server is replaced.
    replaced: watch::Sender<()>,
    /// True if the server was removed from the endpoints.
    is_removed: AtomicBool,
    latency_micros: AtomicU64,
}

/// The ranks of one server, computed from the probes of all servers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Ranks {
    for_reads: u8,
    for_writes: u8,
    should_fail_over: bool,
}

impl Ranking {
    pub(super) fn rank(&self, preference: Preference) -> u8 {
        let rank = match preference {
            Preference::Nearest => &self.for_reads,
            Preference::Leader => &self.for_writes,
        };
        rank.load(Ordering::Relaxed)
    }

    /// Resolves when a call that starts now should move to another server or connection.
    pub(super) fn wait_for_failover(self: Arc<Ranking>) -> impl Future<Output = ()> + Send {
        let mut replaced = self.replaced.subscribe();
        async move {
            let mut should_fail_over = self.should_fail_over.subscribe();
            // Waiting cannot fail, because `self` owns the senders.
            tokio::select! {
                _ = should_fail_over.wait_for(|should_fail_over| *should_fail_over) => {}
                _ = replaced.changed() => {}
            }
        }
    }

    /// Makes the pending calls fail over, because their connection was replaced.
    pub(super) fn mark_replaced(&self) {
        self.replaced.send_replace(());
    }

    /// Records that the server was removed from the endpoints, and makes its pending calls fail over.
    pub(super) fn mark_removed(&self) {
        self.is_removed.store(true, Ordering::Relaxed);
        self.should_fail_over.send_replace(true);
    }

    /// Gives the server the worst rank until the next probe. Called when the server rejects a call because it is a
    /// learner or has no leader.
    pub(super) fn demote(&self) {
        self.for_reads.store(u8::MAX, Ordering::Relaxed);
        self.for_writes.store(u8::MAX, Ordering::Relaxed);
    }

    pub(super) fn set_ranks(&self, ranks: &Ranks) {
        self.for_reads.store(ranks.for_reads, Ordering::Relaxed);
        self.for_writes.store(ranks.for_writes, Ordering::Relaxed);
        let now = ranks.should_fail_over || self.is_removed.load(Ordering::Relaxed);
        self.should_fail_over
            .send_if_modified(|should_fail_over| std::mem::replace(should_fail_over, now) != now);
    }

    /// Adds a latency sample and returns the estimate, in microseconds. The estimate falls immediately but rises
    /// slowly, because a slow sample usually means a busy server, not a distant one.
    pub(super) fn record_latency(&self, took: Duration) -> u64 {
        let took = took.as_micros() as u64;
        let known = self.latency_micros.load(Ordering::Relaxed);
        let latency_micros = match known {
            0 => took,
            known if took < known => took,
            known => known + (took - known) / 16,
        };
        self.latency_micros.store(latency_micros, Ordering::Relaxed);
        latency_micros
    }
}

/// Computes the ranks of all servers from one round of probes.
pub(super) fn compare(found: &[Probe]) -> Vec<Ranks> {
    let best = found.iter().map(|probe| probe.health).min();
    let healthiest = move || found.iter().filter(move |probe| Some(probe.health) == best);
    let nearest = healthiest()
        .map(|probe| probe.latency_micros)
        .min()
        .unwrap_or(0);
    // A partitioned leader may not know yet that it was deposed, so the highest term wins.
    let term = healthiest().filter_map(|probe| probe.leader_term).max();

    let ranks = |probe: &Probe| {
        let is_far = probe.latency_micros > 2 * nearest + LATENCY_MARGIN_MICROS;
        let is_leader =
            probe.leader_term.is_some() && probe.leader_term == term && Some(probe.health) == best;
        Ranks {
            for_reads: 2 * probe.health as u8 + u8::from(is_far),
            for_writes: if is_leader { 0 } else { 1 + probe.health as u8 },
            should_fail_over: probe.health >= Health::Leaderless && best < Some(Health::Leaderless),
        }
    };
    found.iter().map(ranks).collect()
}

/// The auth token for probes, because the Status call needs a user if authentication is enabled.
///
/// Probes borrow the token of the last relayed call, for at most two probe intervals. Every use extends a token's life,
/// and probes must not keep a token alive.
#[derive(Default)]
pub(super) struct ProbeToken(Mutex<Option<(HeaderValue, Instant)>>);

impl ProbeToken {
    pub(super) fn remember(&self, token: &HeaderValue) {
        *self.0.lock() = Some((token.clone(), Instant::now()));
    }

    pub(super) fn token(&self) -> Option<MetadataValue<Ascii>> {
        let known = self.0.lock();
        let recent = known
            .as_ref()
            .filter(|(_, met)| met.elapsed() < 2 * PROBE_INTERVAL);
        recent.and_then(|(token, _)| MetadataValue::try_from(token.as_bytes()).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(health: Health, leader_term: Option<u64>, latency_micros: u64) -> Probe {
        Probe {
            health,
            leader_term,
            latency_micros,
        }
    }

    /// Returns the indexes of the best servers for reads, the best for writes, and the servers to fail over from.
    fn best(found: &[Probe]) -> [Vec<usize>; 3] {
        let all_ranks = compare(found);
        let least = |rank: fn(&Ranks) -> u8| {
            let least = all_ranks.iter().map(rank).min();
            let all = all_ranks.iter().enumerate();
            let all = all.filter(|(_, ranks)| Some(rank(ranks)) == least);
            all.map(|(at, _)| at).collect()
        };
        let left = all_ranks
            .iter()
            .enumerate()
            .filter(|(_, ranks)| ranks.should_fail_over);
        [
            least(|ranks| ranks.for_reads),
            least(|ranks| ranks.for_writes),
            left.map(|(at, _)| at).collect(),
        ]
    }

    #[test]
    fn writes_go_to_the_leader_and_reads_to_the_nearest_servers() {
        use Health::*;
        let cases: &[(&[Probe], [&[usize]; 3])] = &[
            (
                &[
                    found(Healthy, None, 100),
                    found(Healthy, Some(3), 300),
                    found(Healthy, None, 5000),
                ],
                [&[0, 1], &[1], &[]],
            ),
            // The first server was deposed as leader, but has not noticed yet.
            (
                &[
                    found(Healthy, Some(3), 100),
                    found(Healthy, Some(4), 100),
                    found(Healthy, None, 100),
                ],
                [&[0, 1, 2], &[1], &[]],
            ),
            (
                &[
                    found(Leaderless, None, 10),
                    found(Unreachable, None, 10),
                    found(Healthy, None, 9000),
                ],
                [&[2], &[2], &[0, 1]],
            ),
            (
                &[found(Learner, None, 10), found(Healthy, Some(1), 9000)],
                [&[1], &[1], &[]],
            ),
            // No server is healthy, so there is no failover.
            (
                &[
                    found(Leaderless, None, 10),
                    found(Leaderless, None, 10),
                    found(Unreachable, None, 10),
                ],
                [&[0, 1], &[0, 1], &[]],
            ),
        ];
        for (found, want) in cases {
            assert_eq!(best(found), want.map(<[usize]>::to_vec), "{found:?}");
        }
    }

    #[tokio::test]
    async fn pending_calls_fail_over_only_when_the_ranks_say_so() {
        let ranking = Arc::new(Ranking::default());
        let failover = tokio::spawn(ranking.clone().wait_for_failover());
        let mut ranks = Ranks {
            for_reads: 6,
            for_writes: 4,
            should_fail_over: false,
        };
        ranking.set_ranks(&ranks);
        tokio::task::yield_now().await;
        assert!(!failover.is_finished());
        ranks.should_fail_over = true;
        ranking.set_ranks(&ranks);
        failover.await.expect("no panic");
        assert_eq!(ranking.rank(Preference::Nearest), 6);
        assert_eq!(ranking.rank(Preference::Leader), 4);
    }
}
