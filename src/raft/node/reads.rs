//! Linearizable reads (ReadIndex), confirmed in batches.
//!
//! In each round, the leader confirms with a quorum that it still leads. This member then waits until it has applied
//! all entries that were committed by then, and releases the reads that arrived before the round began. Reads that
//! arrive during a round wait for the next one.
//!
//! A voter confirms the leader by reporting that its saved term is still the leader's. A later leader needs a majority
//! that has saved a higher term, and two majorities overlap. No clock is involved.
//!
//! openraft's own ReadIndex is not used. It sends a heartbeat through the core of every member, and can count the
//! response to an earlier request.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kv_api::kvpb::{ReadIndex, SavedTerm};
use kv_base::metrics;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::warn;

use super::Node;
use super::leaders::leading_term;
use crate::peers::link::{Answer, Ask};
use crate::peers::wire::Lane;
use crate::role::Route;
use crate::state::Applied;

/// Capacity of the queue of reads; further callers wait. A large queue is cheap: each read takes a few bytes, and all
/// share one round.
pub(crate) const QUEUED_READS: usize = 8192;

/// The pause before a failed ReadIndex request is retried. A leader change ends the pause early.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The shortest timeout of a ReadIndex round. This is etcd's retry interval for ReadIndex.
const MIN_TIMEOUT: Duration = Duration::from_millis(500);

/// If the last quorum has not confirmed the leader within this time, the other voters are asked too. It is several
/// round trips in a data centre.
const ASK_ALL_AFTER: Duration = Duration::from_millis(2);

/// The voters that have last confirmed this leader. They are asked first, so a slow or dead voter gets few requests.
#[derive(Default)]
pub(crate) struct LastQuorum(Mutex<Vec<u64>>);

impl LastQuorum {
    /// Returns true once `confirms` has returned true for `needed` of the `voters`.
    async fn gather<F>(&self, voters: &[u64], needed: usize, confirms: impl Fn(u64) -> F) -> bool
    where
        F: Future<Output = bool>,
    {
        if needed == 0 {
            return true;
        }
        let (first, mut others): (Vec<u64>, Vec<u64>) = {
            let last = self.0.lock();
            voters.iter().partition(|id| last.contains(id))
        };
        let ask = |id| {
            let answer = confirms(id);
            async move { answer.await.then_some(id) }
        };
        let mut answers: FuturesUnordered<_> = first.into_iter().map(ask).collect();
        let mut is_late = pin!(tokio::time::sleep(ASK_ALL_AFTER));
        let mut quorum = Vec::new();
        while quorum.len() < needed {
            if quorum.len() + answers.len() < needed {
                answers.extend(others.drain(..).map(ask));
            }
            tokio::select! {
                biased;
                answer = answers.next() => match answer {
                    Some(id) => quorum.extend(id),
                    None => return false,
                },
                () = &mut is_late, if !others.is_empty() => answers.extend(others.drain(..).map(ask)),
            }
        }
        *self.0.lock() = quorum;
        true
    }
}

impl Node {
    /// Confirms with a quorum that this member leads. Returns an index that covers all writes acknowledged so far.
    ///
    /// `reader` is the ID of the member that serves the reads, and its saved term after they arrived. It counts towards
    /// the quorum, so a read on one of three members takes one round trip.
    pub(crate) async fn confirmed_index(&self, reader: Option<(u64, u64)>) -> Result<u64, String> {
        let not_leader = || "this member is not the leader".to_string();
        // The report lacks at most one change of one voter, because `append_membership` requires the reported
        // membership. So its majorities overlap those of the newest membership.
        let (term, mut voters) = {
            let reports = self.raft().server_metrics();
            let report = reports.borrow_watched();
            let term = leading_term(&report).ok_or_else(not_leader)?;
            let membership = report.membership_config.membership();
            debug_assert_eq!(membership.get_joint_config().len(), 1, "it is never joint");
            (term, Vec::from_iter(membership.voter_ids()))
        };
        let index = self.log().read_index(term).ok_or_else(not_leader)?;
        let all = voters.len();
        voters.retain(|id| *id != self.identity().member_id && reader != Some((*id, term)));
        let needed = (all / 2 + 1).saturating_sub(all - voters.len());
        let confirms = |id| {
            let link = self.links().to(id, Lane::Control);
            let answer = link.ask(Ask::SavedTerm(SavedTerm {}));
            async move { matches!(answer.await, Ok(Answer::SavedTerm(saved)) if saved == term) }
        };
        let quorum = self.0.last_quorum.gather(&voters, needed, confirms);
        match tokio::time::timeout(self.round_timeout(), quorum).await {
            Ok(true) => Ok(index),
            Ok(false) | Err(_) => Err("this leader has no quorum".into()),
        }
    }

    fn round_timeout(&self) -> Duration {
        self.timing().election.max(MIN_TIMEOUT)
    }

    /// Releases the reads in `queue`. All reads that wait together share one round.
    pub(super) async fn confirm_reads(self, mut queue: mpsc::Receiver<oneshot::Sender<()>>) {
        let mut round = Vec::new();
        while queue.recv_many(&mut round, QUEUED_READS).await > 0 {
            self.confirm(&mut round).await;
            for read in round.drain(..) {
                read.send(()).ok();
            }
        }
    }

    /// Returns once the reads of `round` may be served, or all of them were cancelled.
    async fn confirm(&self, round: &mut Vec<oneshot::Sender<()>>) {
        let mut route = self.0.role.route();
        let mut retried = false;
        loop {
            let to = *route.borrow_and_update();
            let asked = tokio::select! {
                asked = self.request_index(to) => asked,
                _ = route.changed() => continue,
            };
            match asked {
                Ok(index) if is_reached(index, &mut self.applied(), &mut route).await => return,
                Ok(_) => continue,
                Err(_) if retried => {}
                Err(error) => {
                    retried = true;
                    metrics::SLOW_READ_INDEXES.inc();
                    warn!(
                        error,
                        "waiting for ReadIndex response took too long, retrying"
                    );
                }
            }
            round.retain(|read| !read.is_closed());
            if round.is_empty() {
                return;
            }
            tokio::select! {
                _ = route.changed() => {}
                () = tokio::time::sleep(RETRY_AFTER) => {}
            }
        }
    }

    /// Returns an index that covers all writes acknowledged so far.
    async fn request_index(&self, route: Route) -> Result<u64, String> {
        let Route::To { leader, .. } = route else {
            return self.confirmed_index(None).await;
        };
        let saved_term = self.log().saved_term();
        let ask = Ask::ReadIndex(ReadIndex { saved_term });
        let link = self.links().to(leader, Lane::Control);
        match link.ask_within(ask, self.round_timeout()).await {
            Ok(Answer::ReadIndex(index)) => Ok(index),
            Ok(Answer::Refusal(refusal)) => Err(refusal.reason),
            Ok(_) => Err("unexpected response from the leader".into()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Returns true once entry `index` is applied, or false if the leader changes first. The entry may be the first one of
/// a leader that failed before replicating it, and the next leader's log may not reach that index for a long time.
async fn is_reached(
    index: u64,
    applied: &mut watch::Receiver<Applied>,
    route: &mut watch::Receiver<Route>,
) -> bool {
    tokio::select! {
        biased;
        reached = applied.wait_for(|applied| applied.index >= index) => reached.is_ok(),
        _ = route.changed() => false,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Gathers two of the voters 2 to 5. Returns the result, and the voters that were asked.
    async fn gather(last: &LastQuorum, silent: &[u64], refusing: &[u64]) -> (bool, Vec<u64>) {
        let asked = Mutex::new(Vec::new());
        let confirms = |id| {
            asked.lock().push(id);
            async move {
                if silent.contains(&id) {
                    std::future::pending::<()>().await;
                }
                !refusing.contains(&id)
            }
        };
        let is_confirmed = last.gather(&[2, 3, 4, 5], 2, confirms).await;
        (is_confirmed, asked.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_last_quorum_is_asked_while_it_responds() {
        let last = LastQuorum::default();
        assert_eq!(gather(&last, &[2], &[4]).await, (true, vec![2, 3, 4, 5]));
        assert_eq!(gather(&last, &[], &[]).await, (true, vec![3, 5]));
        assert_eq!(gather(&last, &[2, 3], &[]).await, (true, vec![3, 5, 2, 4]));
        assert_eq!(gather(&last, &[], &[]).await, (true, vec![4, 5]));
    }

    #[tokio::test(start_paused = true)]
    async fn confirmation_of_an_earlier_round_does_not_count() {
        let last = LastQuorum::default();
        assert!(gather(&last, &[], &[]).await.0);
        assert!(!gather(&last, &[], &[2, 3, 4]).await.0);
    }

    #[test]
    fn read_stops_waiting_for_its_index_when_the_leader_changes() {
        let (applied, mut seen) = watch::channel(Applied::default());
        let (route, mut to) = watch::channel(Route::To { leader: 2, term: 5 });
        let mut waiting = Box::pin(is_reached(7, &mut seen, &mut to));
        assert_eq!((&mut waiting).now_or_never(), None);
        route.send_replace(Route::To { leader: 3, term: 6 });
        assert_eq!(waiting.now_or_never(), Some(false));
        applied.send_modify(|applied| applied.index = 7);
        let reached = is_reached(7, &mut seen, &mut to);
        assert_eq!(reached.now_or_never(), Some(true));
    }
}
