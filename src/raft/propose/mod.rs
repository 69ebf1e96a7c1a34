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
use kv_storage::tables::Tables;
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

/// Completes when an entry is no longer in flight. Returns its proposals if it was certainly not appended to the log.
/// Otherwise, their waiters get a response when it is applied, or are requeued in a later term.
type Submission = BoxFuture<'static, Option<Vec<Pending>>>;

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
        let mut in_flight = FuturesUnordered::<Submission>::new();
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
            while !is_paused && to != Route::Nowhere && in_flight.len() < max_in_flight {
                // The followers can commit without this member's disk. Wait for that disk here, or a full queue of the
                // log would block the consensus thread, and with it the heartbeats.
                is_paused = matches!(to, Route::Here { .. }) && self.log.has_backlog();
                if !is_paused && let Some(submission) = self.send_entry(to, &mut queue).await {
                    in_flight.push(submission);
                } else {
                    break;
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
                Some(refused) = in_flight.next() => if let Some(waiting) = refused {
                    queue.put_back(waiting);
                    is_paused = true;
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

    /// Puts queued proposals into an entry, and sends it. Returns `None` if no proposal can be sent.
    async fn send_entry(&self, to: Route, queue: &mut Queue) -> Option<Submission> {
        let (Route::Here { term } | Route::To { term, .. }) = to else {
            return None;
        };
        let (batch, waiters, taken) =
            queue.next_entry(self.clock.wall_ms(), self.tables.is_nearly_full())?;
        // Register the waiters first, because the entry may be applied at once. A waiter registered too late would get no
        // response, and its proposal would be repeated in the next term.
        self.waiters.add(&batch, waiters, term);
        let is_refused = if let Route::To { leader, .. } = to {
            debug_assert!(taken.is_empty(), "forwarded twice");
            self.forward(leader, term, &batch).left_future()
        } else {
            self.submit(term, batch.clone(), taken).await.right_future()
        };
        let waiters = self.waiters.clone();
        let submission = is_refused.map(move |is_refused| {
            let refused = batch.proposals().iter().filter_map(|proposal| {
                let waiter = waiters.take_refused(proposal, term)?;
                Some(Pending::new(proposal.clone(), waiter))
            });
            is_refused.then(|| refused.collect())
        });
        Some(submission.boxed())
    }

    /// Submits an entry to openraft. The returned future yields true if the entry was certainly not appended.
    async fn submit(
        &self,
        term: u64,
        batch: Batch,
        taken: Vec<Taken>,
    ) -> impl Future<Output = bool> + use<> {
        let (responder, result) = OneshotResponder::new_pair();
        let write = self.raft.write(batch).with_leader(entry::leader_id(term));
        // This fails only if openraft has stopped, and then the member stops too.
        write.responder(responder).await.ok();
        result.map(move |result| {
            // Any other error means that the entry was truncated from the log. Another member may still have it.
            let is_refused = matches!(result, Ok(Err(ClientWriteError::ForwardToLeader(_))));
            for from_peer in taken {
                from_peer.send(!is_refused).ok();
            }
            is_refused
        })
    }

    /// Forwards a batch to the remote leader. The returned future yields true if the batch was certainly not appended.
    fn forward(&self, leader: u64, term: u64, batch: &Batch) -> impl Future<Output = bool> + use<> {
        let ask = Ask::Forward(kvpb::Forward {
            term,
            entry: batch.encoded().clone(),
        });
        // Send the proposals on the connection for appends. A follower has no other use for it, because it sends no
        // entries to the leader.
        let link = self.links.to(leader, Lane::Append);
        let mut leadership = self.role.leadership();
        let (batch, waiters) = (batch.clone(), self.waiters.clone());
        async move {
            let answer = tokio::select! {
                answer = link.ask(ask) => answer,
                // Stop waiting when a new term begins. Lost proposals are requeued when an entry of that term is
                // applied.
                _ = leadership.wait_for(|now| now.term > term) => return false,
            };
            if matches!(&answer, Ok(Answer::Forwarded(done)) if done.no_space) {
                let proposals = batch.proposals().iter();
                let rejected = proposals.filter(|proposal| command::needs_space(proposal));
                for waiter in rejected.filter_map(|proposal| waiters.take_refused(proposal, term)) {
                    waiter.send(Err(ApiError::NoSpace.into())).ok();
                }
            }
            match answer {
                Ok(Answer::Forwarded(done)) => !done.taken,
                Err(error) if !error.sent => true,
                // The entry may be in the log, even if the leader has stopped. If it is not, its proposals are requeued
                // in the next term.
                Ok(_) | Err(_) => false,
            }
        }
    }
}
