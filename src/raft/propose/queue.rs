//! Queues proposals, and selects those for the next log entry.
//!
//! Repeated proposals go first. The other local ones wait in a [`FairQueue`], where each costs its part of an entry.
//! Forwarded proposals have a separate, equal part of each entry, in the order of their arrival.
//!
//! A full write buffer blocks apply, and so all clients. While the buffer is nearly full, each flow therefore gets only
//! an [`ALLOWANCE`]. The flows that fill the buffer then wait here, and the others use the rest of it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kv_api::kvpb;
use kv_net::flow::{BUDGET, Charge, FairQueue};
use kv_state::machine::command;
use kv_state::mvcc::Stored;
use kv_state::mvcc::txn::ENTRY_WEIGHT;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::log::entry::Batch;
use crate::role::Route;
use crate::state::waiters::Waiter;

/// Limits on the number and the bytes of the proposals in one log entry. Local and forwarded proposals each have these
/// limits.
const ENTRY_PROPOSALS: usize = 256;
const ENTRY_BYTES: usize = 256 * 1024;

/// A proposal fills an entry if it handles this many bytes of stored data. That takes a few milliseconds.
const ENTRY_STORED_BYTES: usize = 4 << 20;

/// A put with `ignore_value` holds this many copies of the stored value, until the storage engine has written it.
pub(crate) const KEPT_COPIES: usize = 3;

/// The size that is assumed for such a value, because it can grow before the put is applied: that of a request.
const KEPT_BYTES: usize = 1536 << 10;

/// The [`cost`] that a flow may propose in each [`TICK`] while the write buffer is nearly full.
const ALLOWANCE: usize = ENTRY_BYTES;

/// At this interval, cancelled proposals are freed and allowances are renewed. So a storage engine that hangs still
/// fills the write buffer, and counts as a stall.
pub(crate) const TICK: Duration = Duration::from_millis(250);

/// Capacity of the queue of forwarded batches. Each member has only a few in flight.
pub(crate) const MAX_FORWARDED: usize = 64;

/// Returns the part of an entry that `proposals` take, by their number, `bytes`, weight or kept values. A whole entry costs
/// [`ENTRY_BYTES`].
fn cost(proposals: &[kvpb::Proposal], bytes: usize) -> usize {
    let weight: usize = proposals.iter().map(command::weight).sum();
    bytes
        .max(proposals.len() * (ENTRY_BYTES / ENTRY_PROPOSALS))
        .max(weight * (ENTRY_BYTES / ENTRY_WEIGHT))
        .max(if weight > 0 { kept_cost(proposals) } else { 0 })
}

/// The kept values of a whole entry can take half of the memory limit.
fn kept_cost(proposals: &[kvpb::Proposal]) -> usize {
    let parts = proposals
        .iter()
        .flat_map(command::of)
        .flat_map(command::stored);
    let kept = parts.filter(|part| matches!(part, Stored::Reused(put) if put.ignore_value));
    kept.count() * KEPT_COPIES * KEPT_BYTES / (BUDGET.limit() / 2 / ENTRY_BYTES).max(1)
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
        (self.cost, self.memory) = (self.cost.max(stored), Some(memory));
        self
    }
}

/// Reports the outcome of forwarded proposals: false if they were certainly not appended, else true.
pub(crate) type Taken = oneshot::Sender<bool>;

/// Proposals that another member has forwarded to the leader of `term`. Their waiters stay on that member.
pub(crate) struct Forwarded {
    pub(crate) term: u64,
    pub(crate) proposals: Vec<kvpb::Proposal>,
    /// The total size of `proposals` in bytes, when they are encoded.
    pub(crate) bytes: usize,
    pub(crate) taken: Taken,
}

#[derive(Default)]
pub(crate) struct Queue {
    repeated: VecDeque<Pending>,
    own: FairQueue<Pending>,
    forwarded: VecDeque<Forwarded>,
    /// The cost that each flow has proposed in this tick, since the write buffer is nearly full.
    rationed: BTreeMap<u64, usize>,
    last_tick: Option<Instant>,
}

impl Queue {
    /// Returns true if no local proposal is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.repeated.is_empty() && self.own.is_empty()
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
            self.own.retain(|pending| !pending.waiter.is_closed());
            self.rationed.clear();
        }
    }

    pub(crate) fn can_queue_forwarded(&self) -> bool {
        self.forwarded.len() < MAX_FORWARDED
    }

    pub(crate) fn push(&mut self, pending: Pending) {
        match &pending.memory {
            Some(memory) => self.own.push(memory.account().clone(), pending),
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
            let Some(next) = self.forwarded.pop_front() else {
                return;
            };
            match to {
                Route::Here { term } if term == next.term => self.forwarded.push_back(next),
                _ => drop(next.taken.send(false)),
            }
        }
    }

    /// Takes the next local proposal for an entry of which `used` is taken.
    fn pop(&mut self, used: usize, is_buffer_short: bool, now: Instant) -> Option<Pending> {
        if !self.repeated.is_empty() {
            return self.repeated.pop_front_if(|next| fits(used, next.cost));
        }
        let (account, next) = self.own.pop_if(|account, next| {
            let rationed = self.rationed.get(&account.flow().id());
            fits(used, next.cost) && rationed.is_none_or(|cost| *cost < ALLOWANCE)
        })?;
        self.own.spend(&account, next.cost as u64);
        account.flow().note_wait(now - next.since);
        if is_buffer_short {
            *self.rationed.entry(account.flow().id()).or_default() += next.cost;
        }
        Some(next)
    }

    /// Returns the next entry, the waiters of its first proposals, and the result senders of the forwarded batches that
    /// follow them. Cancelled proposals are left out.
    ///
    /// All proposals get the time `now_ms`. The leader does this last, so times follow the order of the log.
    pub(crate) fn next_entry(
        &mut self,
        now_ms: i64,
        is_buffer_short: bool,
    ) -> Option<(Batch, Vec<Waiter>, Vec<Taken>)> {
        if !is_buffer_short {
            self.rationed.clear();
        }
        let (mut proposals, mut waiters) = (Vec::new(), Vec::new());
        let (mut used, now) = (0, Instant::now());
        while let Some(next) = self.pop(used, is_buffer_short, now) {
            if !next.waiter.is_closed() {
                used += next.cost;
                proposals.push(next.proposal);
                waiters.push(next.waiter);
            }
        }
        let (mut taken, mut used) = (Vec::new(), 0);
        while let Some(next) = self.forwarded.front() {
            let cost = cost(&next.proposals, next.bytes);
            if !fits(used, cost) {
                break;
            }
            let next = self.forwarded.pop_front().expect("it has a front");
            used += cost;
            proposals.extend(next.proposals);
            taken.push(next.taken);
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
        Some((Batch::new(proposals), waiters, taken))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kv_api::error::Error;
    use kv_api::etcdserverpb::request_op::Request;
    use kv_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
    use kv_api::kvpb::internal_raft_request::Command;
    use kv_net::flow::{Account, Kind};
    use kv_net::testing::accounts;
    use kv_state::machine::Unfilled;

    use super::*;

    const NOW: i64 = 1_800_000_000_000;

    type Response = oneshot::Receiver<Result<Unfilled, Error>>;

    fn put(bytes: usize) -> Command {
        Command::Put(PutRequest {
            value: vec![0; bytes],
            ..Default::default()
        })
    }

    fn pending(id: u64, command: Command) -> (Pending, Response) {
        let request = kvpb::InternalRaftRequest {
            id,
            command: Some(command),
            ..Default::default()
        };
        let proposal = kvpb::Proposal {
            request: Some(request),
            origin: Some(kvpb::Origin::default()),
        };
        let (waiter, response) = oneshot::channel();
        (Pending::new(proposal, waiter), response)
    }

    /// Queues commands of `client`, numbered from `first`.
    fn add(
        queue: &mut Queue,
        client: &Arc<Account>,
        first: u64,
        commands: impl IntoIterator<Item = Command>,
    ) -> Vec<Response> {
        let push = |(id, command)| {
            let (pending, response) = pending(id, command);
            let mut memory = client.charge(Kind::Requests);
            memory.set(1);
            queue.push(pending.charged(memory, 0));
            response
        };
        (first..).zip(commands).map(push).collect()
    }

    fn queue_of(commands: impl IntoIterator<Item = Command>) -> (Queue, Vec<Response>) {
        let mut queue = Queue::default();
        let responses = add(&mut queue, &Arc::default(), 0, commands);
        (queue, responses)
    }

    /// Queues proposals with values of these sizes, numbered from 0.
    fn queue(sizes: impl IntoIterator<Item = usize>) -> (Queue, Vec<Response>) {
        queue_of(sizes.into_iter().map(put))
    }

    fn forwarded(term: u64, ids: std::ops::Range<u64>) -> (Forwarded, oneshot::Receiver<bool>) {
        forward(term, ids.map(|id| pending(id, put(1)).0.proposal).collect())
    }

    fn forward(term: u64, proposals: Vec<kvpb::Proposal>) -> (Forwarded, oneshot::Receiver<bool>) {
        let (taken, result) = oneshot::channel();
        let bytes = Batch::new(proposals.clone()).encoded().len();
        let forwarded = Forwarded {
            term,
            proposals,
            bytes,
            taken,
        };
        (forwarded, result)
    }

    fn ids(batch: &Batch) -> Vec<u64> {
        let requests = batch
            .proposals()
            .iter()
            .flat_map(|proposal| &proposal.request);
        requests.map(|request| request.id).collect()
    }

    fn next_ids(queue: &mut Queue) -> Option<Vec<u64>> {
        queue.next_entry(NOW, false).map(|(batch, ..)| ids(&batch))
    }

    #[test]
    fn forwarded_and_local_proposals_share_an_entry() {
        let (mut queue, _responses) = queue([1, 1, 1]);
        let batches = [10..12, 20..23, 100..355].map(|ids| forwarded(7, ids));
        let (batches, _results): (Vec<_>, Vec<_>) = batches.into_iter().unzip();
        batches
            .into_iter()
            .for_each(|batch| queue.push_forwarded(batch));
        let (batch, waiters, taken) = queue.next_entry(NOW, false).expect("an entry");
        assert_eq!(ids(&batch), [0, 1, 2, 10, 11, 20, 21, 22]);
        assert_eq!(taken.len(), 2);
        let origins = batch
            .proposals()
            .iter()
            .flat_map(|proposal| &proposal.origin);
        let times: Vec<i64> = origins.map(|origin| origin.wall_time_ms).collect();
        assert_eq!(times, [NOW; 8], "all proposals have the leader's time");
        assert_eq!(waiters.len(), 3, "forwarded proposals have no local waiter");
        assert_eq!(next_ids(&mut queue).expect("an entry").len(), 255);
    }

    #[test]
    fn forwarded_proposals_are_accepted_only_by_the_leader_of_their_term() {
        let elsewhere = Route::To { leader: 1, term: 8 };
        for (to, stay) in [
            (Route::Here { term: 7 }, vec![7]),
            (Route::Here { term: 9 }, vec![]),
            (elsewhere, vec![]),
            (Route::Nowhere, vec![]),
        ] {
            let mut queue = Queue::default();
            let result = [7, 8].map(|term| {
                let (forwarded, result) = forwarded(term, 0..1);
                queue.push_forwarded(forwarded);
                result
            });
            queue.refuse_outdated(to);
            let terms: Vec<u64> = queue.forwarded.iter().map(|batch| batch.term).collect();
            assert_eq!(terms, stay, "{to:?}");
            let refused = result
                .into_iter()
                .filter_map(|mut receiver| receiver.try_recv().ok());
            assert_eq!(refused.collect::<Vec<_>>(), vec![false; 2 - stay.len()]);
        }
    }

    #[test]
    fn entry_is_limited_in_proposals_and_bytes() {
        let (mut many, _responses) = queue([1; 300]);
        assert_eq!(next_ids(&mut many).expect("an entry").len(), 256);
        assert_eq!(next_ids(&mut many).expect("an entry").len(), 44);
        assert!(many.is_empty() && next_ids(&mut many).is_none());

        let (mut large, _responses) = queue([100_000, 100_000, 100_000, 900_000, 1]);
        let entries = std::iter::from_fn(|| next_ids(&mut large));
        let entries: Vec<_> = entries.collect();
        assert_eq!(entries, [vec![0, 1], vec![2], vec![3], vec![4]]);
    }

    #[test]
    fn eight_changes_of_roles_share_an_entry() {
        let change = Command::AuthRoleGrantPermission(Default::default());
        let (mut queue, _responses) = queue_of(vec![change; 10]);
        assert_eq!(next_ids(&mut queue).expect("an entry").len(), 8);
    }

    /// A put with `ignore_value` is a small request, but writes the whole stored value again.
    #[test]
    fn puts_that_keep_a_value_are_spread_over_entries() {
        let keep = Command::Put(PutRequest {
            ignore_value: true,
            ..Default::default()
        });
        let (mut queue, _responses) = queue_of(vec![keep.clone(); 200]);
        for ids in [1000..1100, 2000..2100] {
            let proposals = ids.map(|id| pending(id, keep.clone()).0.proposal).collect();
            queue.push_forwarded(forward(7, proposals).0);
        }
        let entries = std::iter::from_fn(|| next_ids(&mut queue));
        let entries: Vec<usize> = entries.map(|ids| ids.len()).collect();
        assert_eq!(entries, [128 + 100, 72 + 100]);
    }

    /// Ranges are limited per entry, because every range of a transaction starts under the state machine's lock.
    #[test]
    fn transactions_with_many_ranges_are_spread_over_entries() {
        let find = |ranges: usize| {
            let range = RequestOp {
                request: Some(Request::RequestRange(RangeRequest::default())),
            };
            Command::Txn(TxnRequest {
                success: vec![range; ranges],
                ..Default::default()
            })
        };
        for (ranges, first) in [(1, 256), (4, 256), (128, 8)] {
            let (mut queue, _responses) = queue_of(vec![find(ranges); 300]);
            let taken = next_ids(&mut queue).expect("an entry").len();
            assert_eq!(taken, first, "{ranges} ranges in each");
        }
    }

    #[test]
    fn cancelled_proposals_are_skipped_and_requeued_ones_come_first() {
        let (mut queue, mut response) = queue([1; 4]);
        response.remove(2);
        let (batch, waiters, _) = queue.next_entry(NOW, false).expect("an entry");
        assert_eq!(ids(&batch), [0, 1, 3]);
        response.remove(0);
        let _late = add(&mut queue, &Arc::default(), 9, [put(1)]);
        let pairs = batch.proposals().iter().cloned().zip(waiters);
        queue.put_back(
            pairs
                .map(|(proposal, waiter)| Pending::new(proposal, waiter))
                .collect(),
        );
        assert_eq!(next_ids(&mut queue), Some(vec![1, 3, 9]));
    }

    #[test]
    fn a_quiet_client_is_in_the_next_entry() {
        let ([noisy, quiet], mut queue) = (accounts(1 << 30), Queue::default());
        let _noisy = add(&mut queue, &noisy, 0, vec![put(100_000); 10]);
        assert_eq!(next_ids(&mut queue), Some(vec![0, 1]));
        let _quiet = add(&mut queue, &quiet, 99, [put(1)]);
        assert_eq!(next_ids(&mut queue), Some(vec![99, 2, 3]));
    }

    #[test]
    fn only_busy_flows_wait_while_the_write_buffer_is_nearly_full() {
        let ([noisy, quiet], mut queue) = (accounts(1 << 30), Queue::default());
        let next = |queue: &mut Queue| queue.next_entry(NOW, true).map(|(batch, ..)| ids(&batch));
        let _noisy = add(&mut queue, &noisy, 0, vec![put(ALLOWANCE); 3]);
        assert_eq!([next(&mut queue), next(&mut queue)], [Some(vec![0]), None]);
        let _quiet = add(&mut queue, &quiet, 99, [put(1)]);
        assert_eq!([next(&mut queue), next(&mut queue)], [Some(vec![99]), None]);
        queue.tick(Instant::now());
        assert_eq!([next(&mut queue), next(&mut queue)], [Some(vec![1]), None]);
        assert_eq!(next_ids(&mut queue), Some(vec![2]));
    }

    #[test]
    fn cancelled_proposals_are_charged_until_the_next_tick() {
        let ([client], mut queue) = (accounts(1 << 30), Queue::default());
        drop(add(&mut queue, &client, 0, vec![put(1); 3]));
        assert_eq!(client.used(Kind::Requests), 3);
        queue.tick(Instant::now());
        assert!(queue.is_empty() && client.used(Kind::Requests) == 0);
    }
}
