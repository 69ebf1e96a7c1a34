//! Batches proposals into log entries, and appends them or forwards them to the leader.
//!
//! There is no batching timer. The number of entries in flight is limited, and proposals that queue up meanwhile share
//! the next entry. Cancelled proposals are left out.
//!
//! A proposal is applied at most once, even if leaders or connections fail. Each entry is addressed to the leader of
//! one term. Once an entry of a later term is applied here, the unapplied proposals of the earlier term can never be
//! applied. A proposal is repeated only then, or if the leader certainly did not append it.
//!
//! While this member leads, its own proposals and those forwarded by other members share the same entries.

pub(crate) mod queue;
pub(crate) mod request;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use kv_api::error::ApiError;
use kv_api::kvpb;
use kv_runtime::clock::Clock;
use kv_state::machine::command;
use kv_storage::buffer::Tables;
use openraft::Raft;
use openraft::errors::ClientWriteError;
use openraft::impls::OneshotResponder;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::queue::{Forwarded, Pending, Queue, TICK, Taken};
use super::log::entry::{Batch, Types};
use super::log::{Log, entry};
use super::peers::link::{Answer, Ask, Links};
use super::peers::wire::Lane;
use super::role::{Role, Route};
use super::state::adapter::Adapter;
use super::state::waiters::Waiters;

/// The maximum number of log entries in flight while this member is the only voter. A higher limit would give smaller
/// entries, not more throughput.
const ENTRIES_IN_FLIGHT: usize = 4;
/// The maximum number of log entries in flight if there are other voters. It is lower, because each entry then costs a
/// sync and several messages on every member.
const ENTRIES_IN_FLIGHT_TO_OTHERS: usize = 2;
const _: () = assert!(ENTRIES_IN_FLIGHT_TO_OTHERS <= ENTRIES_IN_FLIGHT);

/// How long proposing pauses after the leader has rejected an entry, or while the log's disk is behind. A leader change
/// ends the pause early. The first pauses after it are shorter, because a new leader is ready within milliseconds.
const PAUSE: Duration = Duration::from_millis(20);
const FIRST_PAUSE: Duration = Duration::from_millis(1);

/// The result of submitting an entry.
enum Submission {
    /// The entry may be in the log. Its waiters get a response when it is applied, or are requeued in a later term.
    Sent,
    /// The entry was certainly not appended to the log.
    Refused(Vec<Pending>),
    /// This member submitted the entry as the sole voter, and truncated it later. Voters that were added since may
    /// still commit it.
    Unknown(Batch),
}

/// The entries that were sent and have no result yet.
type InFlight = FuturesUnordered<BoxFuture<'static, Submission>>;

/// Why [`Proposer::send_entries`] has returned.
enum Sending {
    /// There is no leader, no queued proposal, or no capacity for another entry.
    Done,
    /// The log's disk is behind, so the proposer must pause.
    Backlog,
    /// openraft has stopped.
    Stopped,
}

/// Passes queued proposals to openraft, or to the remote leader.
pub(crate) struct Proposer {
    pub(crate) raft: Raft<Types, Adapter>,
    pub(crate) log: Arc<Log>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) waiters: Arc<Waiters>,
    /// The term of the last applied entry.
    pub(crate) terms: watch::Receiver<u64>,
    pub(crate) role: Arc<Role>,
    pub(crate) links: Arc<Links>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Unbounded, because its proposals are charged to the memory budget.
    pub(crate) queue: mpsc::UnboundedReceiver<Pending>,
    pub(crate) forwarded: mpsc::Receiver<Forwarded>,
    pub(crate) stop: CancellationToken,
}

impl Proposer {
    /// Runs until the node stops. Callers that still wait then find their channel closed.
    pub(crate) async fn run(mut self) {
        let mut route = self.role.leadership();
        let mut queue = Queue::default();
        let mut in_flight = InFlight::new();
        let (mut is_paused, mut pause) = (false, FIRST_PAUSE);
        loop {
            let to = match route.borrow_and_update().route() {
                // An entry of a new term can be applied before its leader is reported. A proposal for the old leader
                // would then not be repeated.
                Route::To { term, .. } if term < *self.terms.borrow() => Route::Nowhere,
                to => to,
            };
            let max_in_flight = if self.log.is_sole_voter() {
                ENTRIES_IN_FLIGHT
            } else {
                ENTRIES_IN_FLIGHT_TO_OTHERS
            };
            while let Ok(waiting) = self.queue.try_recv() {
                queue.push(waiting);
            }
            queue.tick(Instant::now());
            queue.refuse_outdated(to);
            if !is_paused {
                let sending = self.send_entries(to, &mut queue, &mut in_flight, max_in_flight);
                match sending.await {
                    Sending::Done => {}
                    Sending::Backlog => is_paused = true,
                    Sending::Stopped => return,
                }
            }
            // New proposals wake this task only if it can send them.
            let can_receive = !is_paused && in_flight.len() < max_in_flight;
            let timeout = if is_paused {
                pause
            } else if queue.is_rationed() {
                FIRST_PAUSE
            } else {
                TICK
            };
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                Some(submission) = in_flight.next() => match submission {
                    Submission::Sent => {}
                    Submission::Refused(waiting) => {
                        queue.put_back(waiting);
                        is_paused = true;
                    }
                    Submission::Unknown(batch) => fail(batch, ApiError::LeaderChanged),
                },
                Some(waiting) = self.queue.recv(), if can_receive => queue.push(waiting),
                Some(more) = self.forwarded.recv(), if queue.can_queue_forwarded() => {
                    queue.push_forwarded(more);
                    while queue.can_queue_forwarded() && let Ok(more) = self.forwarded.try_recv() {
                        queue.push_forwarded(more);
                    }
                }
                Ok(()) = self.terms.changed() => {
                    let term = *self.terms.borrow_and_update();
                    let lost = self.waiters.take_lost(term).into_iter();
                    queue.put_back(lost.map(|(proposal, waiter)| Pending::new(proposal, waiter)).collect());
                }
                changed = route.changed() => match changed {
                    Ok(()) => (is_paused, pause) = (false, FIRST_PAUSE),
                    Err(_) => return,
                },
                () = tokio::time::sleep(timeout), if !(can_receive && queue.is_empty()) => if is_paused {
                    (is_paused, pause) = (false, PAUSE.min(2 * pause));
                },
            }
        }
    }

    /// Batches queued proposals into entries and sends them, until `max_in_flight` entries are in flight.
    async fn send_entries(
        &mut self,
        to: Route,
        queue: &mut Queue,
        in_flight: &mut InFlight,
        max_in_flight: usize,
    ) -> Sending {
        while to != Route::Nowhere && in_flight.len() < max_in_flight {
            // The followers can commit without this member's disk. Wait for that disk here, or a full queue of the
            // log would block the consensus thread, and with it the heartbeats.
            let leads_others = matches!(to, Route::Here { .. }) && !self.log.is_sole_voter();
            if leads_others && self.log.has_backlog() {
                return Sending::Backlog;
            }
            let (now_ms, is_buffer_short) = (self.clock.wall_ms(), self.tables.is_nearly_full());
            let Some((batch, taken)) = queue.next_entry(now_ms, is_buffer_short) else {
                break;
            };
            let sent = match to {
                Route::To { leader, term } => {
                    debug_assert!(taken.is_empty(), "forwarded twice");
                    Some(self.forward(leader, term, batch))
                }
                Route::Here { term } => self.submit(term, batch, taken).await,
                Route::Nowhere => None,
            };
            match sent {
                Some(submission) => in_flight.push(submission),
                None => return Sending::Stopped,
            }
            debug_assert!(in_flight.len() <= ENTRIES_IN_FLIGHT);
        }
        Sending::Done
    }

    /// Submits an entry to openraft. Returns `None` if openraft has stopped.
    async fn submit(
        &self,
        term: u64,
        batch: Batch,
        taken: Vec<Taken>,
    ) -> Option<BoxFuture<'static, Submission>> {
        let waiters = self.waiters.clone();
        // A sole voter leaves the waiters in the batch instead of registering them, because no other member can
        // truncate its log.
        let alone = self.log.is_sole_voter();
        if !alone {
            // Register the waiters first, because the entry may be applied before `write` returns. A waiter registered
            // too late would get no response, and its proposal would be repeated in the next term.
            waiters.add(&batch, term);
        }
        let (responder, result) = OneshotResponder::new_pair();
        let write = self.raft.write(batch.clone());
        let write = write
            .with_leader(entry::leader_id(term))
            .responder(responder);
        write.await.ok()?;
        let submission = result.map(move |result| {
            let never = matches!(result, Ok(Err(ClientWriteError::ForwardToLeader(_))));
            for from_peer in taken {
                from_peer.send(!never).ok();
            }
            match result {
                Ok(Ok(_)) => Submission::Sent,
                Ok(Err(_)) if never => Submission::Refused(refused(&waiters, &batch, term)),
                // An error from openraft means that the entry was truncated from the log. openraft's other errors
                // concern memberships and preconditions, which this entry does not have.
                Ok(Err(_)) if alone => Submission::Unknown(batch),
                // No result means that openraft has stopped. Dropping the batch closes the waiters.
                Ok(Err(_)) | Err(_) => Submission::Sent,
            }
        });
        Some(submission.boxed())
    }

    /// Forwards a batch to the remote leader.
    fn forward(&self, leader: u64, term: u64, batch: Batch) -> BoxFuture<'static, Submission> {
        let waiters = self.waiters.clone();
        // Register the waiters before sending: the entry may be applied on this member before the leader responds.
        waiters.add(&batch, term);
        let ask = Ask::Forward(kvpb::Forward {
            term,
            entry: batch.encoded().clone(),
        });
        // Send the proposals on the connection for appends. A follower has no other use for it, because it sends no
        // entries to the leader.
        let link = self.links.to(leader, Lane::Append);
        let mut leadership = self.role.leadership();
        let submission = async move {
            let answer = tokio::select! {
                answer = link.ask(ask) => answer,
                // Stop waiting when a new term begins. Lost proposals are requeued when an entry of that term is
                // applied.
                _ = leadership.wait_for(|now| now.term > term) => return Submission::Sent,
            };
            if matches!(&answer, Ok(Answer::Forwarded(done)) if done.no_space) {
                let proposals = batch.proposals().iter();
                let rejected = proposals.filter(|proposal| command::needs_space(proposal));
                for waiter in rejected.filter_map(|proposal| waiters.take_refused(proposal, term)) {
                    waiter.send(Err(ApiError::NoSpace.into())).ok();
                }
            }
            match answer {
                Ok(Answer::Forwarded(done)) if !done.taken => {
                    Submission::Refused(refused(&waiters, &batch, term))
                }
                Err(error) if !error.sent => Submission::Refused(refused(&waiters, &batch, term)),
                // The entry may be in the log, even if the leader has stopped. If it is not, its proposals are requeued
                // in the next term.
                Ok(_) | Err(_) => Submission::Sent,
            }
        };
        submission.boxed()
    }
}

/// Returns the proposals of an entry that the leader has rejected, if a local request still waits for them. Their
/// waiters are taken from `batch`, or else from `registered`.
fn refused(registered: &Waiters, batch: &Batch, term: u64) -> Vec<Pending> {
    let mut waiters = batch.take_waiters();
    if waiters.is_empty() {
        let proposals = batch.proposals().iter();
        waiters = proposals
            .map(|proposal| registered.take_refused(proposal, term))
            .collect();
    }
    Pending::of(batch, waiters)
}

fn fail(batch: Batch, error: ApiError) {
    for waiter in batch.take_waiters().into_iter().flatten() {
        waiter.send(Err(error.into())).ok();
    }
}

#[cfg(test)]
mod tests {
    use kv_api::error::Error;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_lost_entry_fails_with_leader_changed() {
        let (waiter, mut result) = oneshot::channel();
        let proposals = vec![kvpb::Proposal::default()];
        fail(
            Batch::with_waiters(proposals, vec![Some(waiter)]),
            ApiError::LeaderChanged,
        );
        let answer = result.try_recv().expect("an answer");
        assert!(matches!(answer, Err(Error::Api(ApiError::LeaderChanged))));
    }
}
