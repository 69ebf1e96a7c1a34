//! The quorum round, which is the only proof of leadership. Linearizable reads (ReadIndex), lease renewals and TTL
//! queries share it.
//!
//! In each round, the leader confirms with a quorum that it still leads, and returns its term and its commit index. The
//! result goes to the requests that arrived before the round began. Later ones wait for the next round.
//!
//! A voter confirms the leader by reporting that its saved term is still the leader's. A later leader needs a majority
//! that has saved a higher term, and two majorities overlap. No clock is involved.
//!
//! openraft's own ReadIndex is not used. It sends a heartbeat through the core of every member.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kv_api::error::{ApiError, Error};
use kv_api::kvpb::{LogId, ReadIndex, SavedTerm};
use kv_metrics as metrics;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::vote::RaftLeaderId;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tracing::warn;

use super::Node;
use crate::apply::Applied;
use crate::peers::link::{Answer, Ask};
use crate::peers::wire::Lane;
use crate::role::Route;

/// Capacity of the queue of reads; further callers wait. A large queue is cheap: each read takes a few bytes, and all
/// share one round.
pub(crate) const QUEUED_READS: usize = 8192;

/// The pause before a failed ReadIndex request is retried. A leader change ends the pause early.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// If the last quorum has not confirmed the leader within this time, the other voters are asked too. It is several
/// round trips in a data centre.
const ASK_ALL_AFTER: Duration = Duration::from_millis(2);

/// A request that waits for the result of a round.
pub(super) type Waiter = oneshot::Sender<LogId>;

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
    /// Confirms with a quorum that this member leads. Returns its term, and an index that covers all acknowledged writes.
    ///
    /// `reader` is the ID of the member that serves the reads, and its saved term after they arrived. It counts towards
    /// the quorum, so a read on one of three members takes one round trip.
    pub(crate) async fn confirmed_index(
        &self,
        reader: Option<(u64, u64)>,
    ) -> Result<LogId, String> {
        let not_leader = || "this member is not the leader".to_string();
        // The report lacks at most one change of one voter, because `append_membership` requires the reported
        // membership. So its majorities overlap those of the newest membership.
        let (term, mut voters) = {
            let reports = self.raft().server_metrics();
            let report = reports.borrow_watched();
            if report.state != ServerState::Leader {
                return Err(not_leader());
            }
            let term = report.vote.leader_id().term();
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
        match tokio::time::timeout(self.timing().round(), quorum).await {
            Ok(true) => Ok(LogId { term, index }),
            Ok(false) | Err(_) => Err("this leader has no quorum".into()),
        }
    }

    /// Returns the result of a round without any wait, if this member is the leader and the only voter.
    pub fn index_if_alone(&self) -> Option<LogId> {
        // A sole voter is its own quorum. No other leader can exist until it has voted in a later term.
        let view = self.view();
        if !view.is_established || !self.log().is_sole_voter() {
            return None;
        }

        let term = view.term;
        let index = self.log().read_index(view.term)?;
        Some(LogId { term, index })
    }

    /// Returns the result of the next round. `None` if this member stops or was removed.
    pub(super) async fn quorum_round(&self) -> Option<LogId> {
        if let Some(end) = self.index_if_alone() {
            return Some(end);
        }

        let (waiter, result) = oneshot::channel();
        self.0.reads.send(waiter).await.ok()?;
        self.0.removed.run_until_cancelled(result).await?.ok()
    }

    /// Confirms that this member is the leader, and returns the index that it must apply to be up to date.
    pub async fn confirm_leadership(&self) -> Result<u64, Error> {
        let view = self.view();
        if view.is_established
            && let Ok(Some(end)) =
                tokio::time::timeout(self.timing().round(), self.quorum_round()).await
            && end.term == view.term
        {
            return Ok(end.index);
        }
        Err(ApiError::NoLeader.into())
    }

    /// Runs the rounds. All requests that wait together in `queue` share one.
    pub(super) async fn confirm_reads(self, mut queue: mpsc::Receiver<Waiter>) {
        let mut round = Vec::new();
        while queue.recv_many(&mut round, QUEUED_READS).await > 0 {
            if let Some(end) = self.confirm(&mut round).await {
                for waiter in round.drain(..) {
                    waiter.send(end).ok();
                }
            }
        }
    }

    /// Retries a round until it succeeds. `None` if all its requests were cancelled.
    async fn confirm(&self, round: &mut Vec<Waiter>) -> Option<LogId> {
        let mut views = self.leadership();
        let mut retried = false;
        loop {
            let to = views.borrow_and_update().route();
            let asked = tokio::select! {
                asked = self.request_index(to) => asked,
                _ = views.wait_for(|view| view.route() != to) => continue,
            };
            match asked {
                Ok(end) => return Some(end),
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
                return None;
            }
            tokio::select! {
                _ = views.changed() => {}
                () = tokio::time::sleep(RETRY_AFTER) => {}
            }
        }
    }

    async fn request_index(&self, route: Route) -> Result<LogId, String> {
        let Route::To { leader, .. } = route else {
            return self.confirmed_index(None).await;
        };
        let saved_term = self.log().saved_term();
        let ask = Ask::ReadIndex(ReadIndex { saved_term });
        let link = self.links().to(leader, Lane::Control);
        match link.ask_within(ask, self.timing().relay()).await {
            Ok(Answer::ReadIndex(index)) => Ok(index),
            Ok(Answer::Refusal(refusal)) => Err(refusal.reason),
            Ok(_) => Err("unexpected response from the leader".into()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Returns true if `applied` covers the result `end` of a round. An entry of a later term is enough: the leader may
/// have failed before replicating entry `end`, and the next leader's log may not reach that index for a long time.
pub(super) fn is_reached(end: LogId, applied: &Applied) -> bool {
    applied.index >= end.index || applied.term > end.term
}

#[cfg(test)]
mod tests {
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
    fn read_stops_waiting_for_its_index_when_a_later_term_is_applied() {
        let reached = [(5, 6), (5, 7), (6, 6)].map(|(term, index)| {
            let applied = Applied {
                term,
                index,
                ..Applied::default()
            };
            is_reached(LogId { term: 5, index: 7 }, &applied)
        });
        assert_eq!(reached, [false, true, true]);
    }
}
