//! Batches proposals into log entries, and appends them or forwards them to the leader.
//!
//! The entries in flight are limited by a [`Window`], and proposals that queue up meanwhile share the next entry.
//! Cancelled proposals are left out.
//!
//! A proposal is applied at most once, even if leaders or connections fail. Each entry is addressed to the leader of
//! one term. Once an entry of a later term is applied here, the unapplied proposals of the earlier term can never be
//! applied. A proposal is repeated only then, or if the leader certainly did not append it. A request that is sent
//! again after a lost connection is no repetition, because the leader recognizes it: see [`forward`].
//!
//! While this member leads, its own proposals and those forwarded by other members share the same entries.

pub(crate) mod forward;
pub(crate) mod request;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use kv_api::kvpb;
use kv_overload::{BUDGET, Charge, FairQueue};
use kv_runtime::clock::Clock;
use kv_state::machine::command;
use kv_state::mvcc::Stored;
use kv_state::mvcc::txn::ENTRY_WEIGHT;
use kv_storage::tables::Tables;
use openraft::Raft;
use openraft::errors::ClientWriteError;
use openraft::impls::OneshotResponder;
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::forward::Forwarder;
use self::window::{Sent, Window};
use crate::apply::applier::Adapter;
use crate::apply::waiters::{Waiter, Waiters};
use crate::log::entry::{ProposalBatch, Types};
use crate::log::{Log, entry};
use crate::role::{Role, Route};

/// How long proposing pauses after the leader has rejected an entry, or while the log's disk is behind. A leader change
/// ends the pause early. The first pauses after it are shorter, because a new leader is ready within milliseconds.
const PAUSE: Duration = Duration::from_millis(20);
const FIRST_PAUSE: Duration = Duration::from_millis(1);

/// Completes when an entry is no longer in flight. Returns its proposals if it was certainly not appended to the log.
/// Otherwise, their waiters get a response when it is applied, or are requeued in a later term.
type Submission = BoxFuture<'static, (Sent, Option<Vec<Pending>>)>;

/// Passes queued proposals to openraft, or to the remote leader.
pub(crate) struct Proposer {
    pub(crate) raft: Raft<Types, Adapter>,
    pub(crate) log: Arc<Log>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) waiters: Arc<Waiters>,
    /// The term of the last applied entry.
    pub(crate) terms: watch::Receiver<u64>,
    pub(crate) role: Arc<Role>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Unbounded, because its proposals are charged to the memory budget.
    pub(crate) queue: mpsc::UnboundedReceiver<Pending>,
    pub(crate) forwarded: mpsc::Receiver<Forwarded>,
    pub(crate) stop: CancellationToken,
}

impl Proposer {
    /// Runs until the node stops. Callers that still wait then find their channel closed.
    pub(crate) async fn run(mut self) {
        let mut route = self.role.view.subscribe();
        let mut queue = Queue::default();
        let mut in_flight = FuturesUnordered::<Submission>::new();
        let mut is_paused = false;
        let mut pause = FIRST_PAUSE;
        let mut window = Window::default();

        loop {
            let to = match route.borrow_and_update().route() {
                // An entry of a new term can be applied before its leader is reported. A proposal for the old leader
                // would then not be repeated.
                Route::To { term, .. } if term < *self.terms.borrow() => Route::Nowhere,
                to => to,
            };
            window.is_sole_voter = self.log.is_sole_voter();

            while let Ok(waiting) = self.queue.try_recv() {
                queue.push(waiting);
            }
            let now = Instant::now();
            queue.tick(now);
            queue.refuse_outdated(to);

            while !is_paused && to != Route::Nowhere && window.wait(now) == Some(Duration::ZERO) {
                // The followers can commit without this member's disk. Wait for that disk here, or a full queue of the
                // log would block the consensus thread, and with it the heartbeats.
                is_paused = matches!(to, Route::Here { .. }) && self.log.has_backlog();
                if !is_paused
                    && let Some(submission) = self.send_entry(to, &mut queue, &mut window).await
                {
                    in_flight.push(submission);
                } else {
                    break;
                }
            }

            // New proposals wake this task only if it can send them.
            let wait = window.wait(now);
            let can_receive = !is_paused && wait == Some(Duration::ZERO);
            let timeout = if is_paused {
                pause
            } else if queue.is_rationed() {
                FIRST_PAUSE
            } else {
                wait.filter(|_| !can_receive).unwrap_or(TICK)
            };

            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                Some((sent, refused)) = in_flight.next() => {
                    window.complete(sent);
                    is_paused |= refused.is_some();
                    queue.put_back(refused.unwrap_or_default());
                }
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
                    Ok(()) => {
                        is_paused = false;
                        pause = FIRST_PAUSE;
                    }
                    Err(_) => return,
                },
                () = tokio::time::sleep(timeout), if !(can_receive && queue.is_empty()) => if is_paused {
                    is_paused = false;
                    pause = PAUSE.min(2 * pause);
                },
            }
        }
    }

    /// Puts queued proposals into an entry, and sends it. Returns `None` if no proposal can be sent.
    async fn send_entry(
        &self,
        to: Route,
        queue: &mut Queue,
        window: &mut Window,
    ) -> Option<Submission> {
        let (Route::Here { term } | Route::To { term, .. }) = to else {
            return None;
        };
        let (batch, waiters, outcomes, cost) =
            queue.next_entry(self.clock.wall_ms(), self.tables.is_nearly_full())?;
        let is_full = !queue.is_empty() || !queue.forwarded.is_empty();
        let sent = window.send(cost, batch.proposals().len(), is_full);

        // Register the waiters first, because the entry may be applied at once. A waiter registered too late would get no
        // response, and its proposal would be repeated in the next term.
        self.waiters.add(&batch, waiters, term);
        let is_refused = if let Route::To { leader, .. } = to {
            debug_assert!(outcomes.is_empty(), "forwarded twice");
            let forwarder = self.forwarder.clone();
            forwarder.forward(leader, term, batch.clone()).left_future()
        } else {
            self.submit(term, batch.clone(), outcomes)
                .await
                .right_future()
        };

        let waiters = self.waiters.clone();
        let submission = is_refused.map(move |is_refused| {
            let refused = batch.proposals().iter().filter_map(|proposal| {
                let waiter = waiters.take_refused(proposal, term)?;
                Some(Pending::new(proposal.clone(), waiter))
            });
            (sent, is_refused.then(|| refused.collect()))
        });
        Some(submission.boxed())
    }

    /// Submits an entry to openraft. The returned future yields true if the entry was certainly not appended.
    async fn submit(
        &self,
        term: u64,
        batch: ProposalBatch,
        outcomes: Vec<OutcomeSender>,
    ) -> impl Future<Output = bool> + use<> {
        let (responder, result) = OneshotResponder::new_pair();
        let is_submitted = !self.role.refuses_writes.load(Ordering::Relaxed);
        if is_submitted {
            let write = self.raft.write(batch).with_leader(entry::leader_id(term));
            // This fails only if openraft has stopped, and then the member stops too.
            write.responder(responder).await.ok();
        }

        result.map(move |result| {
            // Any other error means that the entry was truncated from the log. Another member may still have it.
            let is_refused =
                !is_submitted || matches!(result, Ok(Err(ClientWriteError::ForwardToLeader(_))));
            for outcome in outcomes {
                outcome.send(!is_refused).ok();
            }
            is_refused
        })
    }
}

/// Limits on the number and the bytes of the proposals in one log entry. Local and forwarded proposals each have these
/// limits.
const ENTRY_PROPOSALS: usize = 256;
const ENTRY_BYTES: usize = 256 * 1024;

/// A proposal fills an entry if it handles this many bytes of stored data. That takes a few milliseconds.
const ENTRY_STORED_BYTES: usize = 4 << 20;

/// A put with `ignore_value` holds this many copies of the stored value, until the tables have written it.
pub const KEPT_COPIES: usize = 3;

/// The size that is assumed for such a value, because it can grow before the put is applied: that of a request.
const ASSUMED_VALUE_BYTES: usize = 1536 << 10;

/// The [`cost`] that a flow may propose in each [`TICK`] while the write buffer is nearly full.
const ALLOWANCE: usize = ENTRY_BYTES;

/// At this interval, cancelled proposals are freed and allowances are renewed. So a flush that hangs still
/// fills the write buffer, and counts as a stall.
pub(crate) const TICK: Duration = Duration::from_millis(250);

/// Capacity of the queue of forwarded batches. More wait on their connections.
pub(crate) const MAX_FORWARDED: usize = 64;

/// Returns the part of an entry that `proposals` take, by their number, `bytes`, weight or kept values. A whole entry costs
/// [`ENTRY_BYTES`].
fn cost(proposals: &[kvpb::Proposal], bytes: usize) -> usize {
    let weight: usize = proposals.iter().map(command::weight).sum();
    bytes
        .max(proposals.len() * (ENTRY_BYTES / ENTRY_PROPOSALS))
        .max(weight * (ENTRY_BYTES / ENTRY_WEIGHT))
        .max(if weight > 0 {
            ignore_value_cost(proposals)
        } else {
            0
        })
}

/// Returns the cost of the puts with `ignore_value`. Such a put is short, but applying it copies a stored value that can
/// be large. The cost is scaled so that an entry is full when these copies could take half of the memory limit.
fn ignore_value_cost(proposals: &[kvpb::Proposal]) -> usize {
    let parts = proposals
        .iter()
        .flat_map(command::of)
        .flat_map(command::stored);
    let kept = parts.filter(|part| matches!(part, Stored::Reused(put) if put.ignore_value));
    kept.count() * KEPT_COPIES * ASSUMED_VALUE_BYTES / (BUDGET.limit() / 2 / ENTRY_BYTES).max(1)
}

/// Returns true if `cost` may be added to an entry of which `used` is taken. An empty entry takes any cost.
fn fits(used: usize, cost: usize) -> bool {
    used == 0 || used + cost <= ENTRY_BYTES
}

/// A proposal and its waiter.
pub(crate) struct Pending {
    proposal: kvpb::Proposal,
    waiter: Waiter,
    cost: usize,
    since: Instant,
    /// Charges the proposal to its client until it is in an entry. `None` if it is repeated.
    memory: Option<Charge>,
}

impl Pending {
    pub(crate) fn new(proposal: kvpb::Proposal, waiter: Waiter) -> Pending {
        Pending {
            cost: cost(std::slice::from_ref(&proposal), proposal.encoded_len()),
            proposal,
            waiter,
            since: Instant::now(),
            memory: None,
        }
    }

    /// Assigns the proposal to the client of `memory`. Applying it will handle `stored_bytes` that it does not contain.
    pub(crate) fn charged(mut self, memory: Charge, stored_bytes: usize) -> Pending {
        let stored = stored_bytes / (ENTRY_STORED_BYTES / ENTRY_BYTES);
        self.cost = self.cost.max(stored);
        self.memory = Some(memory);
        self
    }
}

/// Reports the outcome of forwarded proposals: false if they were certainly not appended, else true.
pub(crate) type OutcomeSender = oneshot::Sender<bool>;

/// Proposals that another member has forwarded to the leader of `term`. Their waiters stay on that member.
pub(crate) struct Forwarded {
    pub(crate) term: u64,
    pub(crate) proposals: Vec<kvpb::Proposal>,
    /// The total size of `proposals` in bytes, when they are encoded.
    pub(crate) bytes: usize,
    pub(crate) outcome: OutcomeSender,
}

/// Queues proposals, and selects those for the next log entry.
///
/// Repeated proposals go first. The other local ones wait in a [`FairQueue`], where each costs its part of an entry.
/// Forwarded proposals have a separate, equal part of each entry, in the order of their arrival.
///
/// A full write buffer blocks apply, and so all clients. While the buffer is nearly full, each flow therefore gets only
/// an [`ALLOWANCE`]. The flows that fill the buffer then wait here, and the others use the rest of it.
#[derive(Default)]
struct Queue {
    repeated: VecDeque<Pending>,
    local: FairQueue<Pending>,
    forwarded: VecDeque<Forwarded>,
    /// The cost that each flow has proposed in this tick, since the write buffer is nearly full.
    rationed: BTreeMap<u64, usize>,
    last_tick: Option<Instant>,
}

impl Queue {
    /// Returns true if no local proposal is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.repeated.is_empty() && self.local.is_empty()
    }

    /// Returns true if proposals may wait for the write buffer.
    pub(crate) fn is_rationed(&self) -> bool {
        !self.rationed.is_empty()
    }

    /// Frees the cancelled proposals and renews the allowances, if a [`TICK`] has passed.
    pub(crate) fn tick(&mut self, now: Instant) {
        if self.last_tick.is_none_or(|last| now >= last + TICK) {
            self.last_tick = Some(now);
            self.repeated.retain(|pending| !pending.waiter.is_closed());
            self.local.retain(|pending| !pending.waiter.is_closed());
            self.rationed.clear();
        }
    }

    pub(crate) fn can_queue_forwarded(&self) -> bool {
        self.forwarded.len() < MAX_FORWARDED
    }

    pub(crate) fn push(&mut self, pending: Pending) {
        match &pending.memory {
            Some(memory) => self.local.push(memory.account().clone(), pending),
            None => self.repeated.push_back(pending),
        }
    }

    pub(crate) fn push_forwarded(&mut self, forwarded: Forwarded) {
        debug_assert!(
            self.can_queue_forwarded(),
            "the caller checks the capacity before it queues a forwarded batch"
        );
        self.forwarded.push_back(forwarded);
    }

    /// Puts proposals back to the front, in their old order.
    pub(crate) fn put_back(&mut self, pending: Vec<Pending>) {
        for pending in pending.into_iter().rev() {
            self.repeated.push_front(pending);
        }
    }

    /// Refuses forwarded proposals, unless this member leads in the term that they were meant for.
    pub(crate) fn refuse_outdated(&mut self, to: Route) {
        for _ in 0..self.forwarded.len() {
            let next = self.forwarded.pop_front().expect("it was counted");
            match to {
                Route::Here { term } if term == next.term => self.forwarded.push_back(next),
                _ => drop(next.outcome.send(false)),
            }
        }
    }

    /// Takes the next local proposal for an entry of which `used` is taken.
    fn pop(&mut self, used: usize, is_buffer_nearly_full: bool, now: Instant) -> Option<Pending> {
        if !self.repeated.is_empty() {
            return self.repeated.pop_front_if(|next| fits(used, next.cost));
        }

        let (account, next) = self.local.pop_if(|account, next| {
            let rationed = self.rationed.get(&account.flow().id());
            fits(used, next.cost) && rationed.is_none_or(|cost| *cost < ALLOWANCE)
        })?;

        self.local.spend(&account, next.cost as u64);
        account.flow().note_wait(now - next.since);
        if is_buffer_nearly_full {
            *self.rationed.entry(account.flow().id()).or_default() += next.cost;
        }
        Some(next)
    }

    /// Returns the next entry, the waiters of its first proposals, the result senders of the forwarded batches that
    /// follow them, and its cost. Cancelled proposals are left out.
    ///
    /// All proposals get the time `now_ms`. The leader does this last, so times follow the order of the log.
    pub(crate) fn next_entry(
        &mut self,
        now_ms: i64,
        is_buffer_nearly_full: bool,
    ) -> Option<(ProposalBatch, Vec<Waiter>, Vec<OutcomeSender>, usize)> {
        if !is_buffer_nearly_full {
            self.rationed.clear();
        }

        let mut proposals = Vec::new();
        let mut waiters = Vec::new();
        let mut local_cost = 0;
        let now = Instant::now();
        while let Some(next) = self.pop(local_cost, is_buffer_nearly_full, now) {
            if !next.waiter.is_closed() {
                local_cost += next.cost;
                proposals.push(next.proposal);
                waiters.push(next.waiter);
            }
        }

        let mut outcomes = Vec::new();
        let mut forwarded_cost = 0;
        while let Some(next) = self.forwarded.front() {
            let cost = cost(&next.proposals, next.bytes);
            if !fits(forwarded_cost, cost) {
                break;
            }
            let next = self.forwarded.pop_front().expect("it has a front");
            forwarded_cost += cost;
            proposals.extend(next.proposals);
            outcomes.push(next.outcome);
        }

        if proposals.is_empty() {
            return None;
        }

        for origin in proposals
            .iter_mut()
            .flat_map(|proposal| &mut proposal.origin)
        {
            origin.wall_time_ms = now_ms;
        }
        Some((
            ProposalBatch::new(proposals),
            waiters,
            outcomes,
            local_cost + forwarded_cost,
        ))
    }
}
