//! Queues proposals, and selects those for the next log entry.
//!
//! The order is first in, first out. Local and forwarded proposals have separate, equal limits in each entry. A
//! different fairness policy would need changes only in this file.

use std::collections::VecDeque;
use std::sync::Arc;

use kv_api::kvpb;
use kv_state::machine::command;
use kv_state::mvcc::txn::ENTRY_WEIGHT;
use prost::Message;
use tokio::sync::oneshot;

use super::admission::Admitted;
use crate::log::entry::{Batch, Waiter};
use crate::role::Route;

/// Limits on the number and the bytes of the proposals in one log entry. Local and forwarded proposals each have these
/// limits.
pub(crate) const ENTRY_PROPOSALS: usize = 256;
pub(crate) const ENTRY_BYTES: usize = 256 * 1024;

/// Capacity of the queue of forwarded batches. Each member has only a few in flight.
pub(crate) const MAX_FORWARDED: usize = 64;

/// A proposal and its waiter.
pub(crate) struct Pending {
    pub(crate) proposal: kvpb::Proposal,
    pub(crate) waiter: Waiter,
    /// The queue holds this until the proposal is in an entry, and the caller until the response.
    pub(crate) admitted: Option<Arc<Admitted>>,
}

impl Pending {
    /// A proposal that needs no admission.
    pub(crate) fn new(proposal: kvpb::Proposal, waiter: Waiter) -> Pending {
        Pending {
            proposal,
            waiter,
            admitted: None,
        }
    }

    /// Pairs the proposals of an entry with their waiters, and skips those without one.
    pub(crate) fn of(batch: &Batch, waiters: Vec<Option<Waiter>>) -> Vec<Pending> {
        debug_assert_eq!(batch.proposals().len(), waiters.len());
        let pairs = batch.proposals().iter().zip(waiters);
        let pending = pairs.filter_map(|(proposal, waiter)| {
            let proposal = proposal.clone();
            waiter.map(|waiter| Pending::new(proposal, waiter))
        });
        pending.collect()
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
    own: VecDeque<Pending>,
    forwarded: VecDeque<Forwarded>,
}

impl Queue {
    /// Returns true if no local proposal is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.own.is_empty()
    }

    /// Returns false once the local proposals fill an entry.
    pub(crate) fn has_capacity(&self) -> bool {
        self.own.len() < ENTRY_PROPOSALS
    }

    pub(crate) fn can_queue_forwarded(&self) -> bool {
        self.forwarded.len() < MAX_FORWARDED
    }

    pub(crate) fn push(&mut self, pending: Pending) {
        self.own.push_back(pending);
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
            self.own.push_front(pending);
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

    /// Returns the next entry, and the result senders of the forwarded batches in it. Cancelled proposals are left out.
    ///
    /// All proposals get the time `now_ms`. The leader does this last, so times follow the order of the log.
    pub(crate) fn next_entry(&mut self, now_ms: i64) -> Option<(Batch, Vec<Taken>)> {
        let (mut proposals, mut waiters) = (Vec::new(), Vec::new());
        let (mut bytes, mut weight) = (0, 0);
        while let Some(next) = self.own.front() {
            if next.waiter.is_closed() {
                self.own.pop_front();
                continue;
            }
            bytes += next.proposal.encoded_len();
            weight += command::weight(&next.proposal);
            let full =
                proposals.len() == ENTRY_PROPOSALS || bytes > ENTRY_BYTES || weight > ENTRY_WEIGHT;
            if full && !proposals.is_empty() {
                break;
            }
            let next = self.own.pop_front().expect("it has a front");
            drop(next.admitted);
            proposals.push(next.proposal);
            waiters.push(Some(next.waiter));
        }
        let own = proposals.len();
        debug_assert!(own <= ENTRY_PROPOSALS);
        let (mut taken, mut bytes, mut weight) = (Vec::new(), 0, 0);
        while let Some(next) = self.forwarded.front() {
            let count = proposals.len() - own + next.proposals.len();
            weight += next.proposals.iter().map(command::weight).sum::<usize>();
            let full = count > ENTRY_PROPOSALS
                || bytes + next.bytes > ENTRY_BYTES
                || weight > ENTRY_WEIGHT;
            if full && !taken.is_empty() {
                break;
            }
            let next = self.forwarded.pop_front().expect("it has a front");
            waiters.extend(next.proposals.iter().map(|_| None));
            proposals.extend(next.proposals);
            bytes += next.bytes;
            taken.push(next.taken);
        }
        debug_assert!(
            taken.len() <= 1 || (proposals.len() - own <= ENTRY_PROPOSALS && bytes <= ENTRY_BYTES),
            "only a single forwarded batch may exceed the limits of an entry"
        );
        if proposals.is_empty() {
            return None;
        }
        for origin in proposals
            .iter_mut()
            .flat_map(|proposal| &mut proposal.origin)
        {
            origin.wall_time_ms = now_ms;
        }
        Some((Batch::with_waiters(proposals, waiters), taken))
    }
}

#[cfg(test)]
mod tests {
    use kv_api::error::Error;
    use kv_api::etcdserverpb::request_op::Request;
    use kv_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
    use kv_api::kvpb::internal_raft_request::Command;
    use kv_state::machine::Unfilled;

    use super::*;

    const NOW: i64 = 1_800_000_000_000;

    type Response = oneshot::Receiver<Result<Unfilled, Error>>;

    fn pending(id: u64, bytes: usize) -> (Pending, Response) {
        let command = Command::Put(PutRequest {
            value: vec![0; bytes],
            ..Default::default()
        });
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

    /// Queues proposals with values of these sizes, numbered from 0.
    fn queue(sizes: impl IntoIterator<Item = usize>) -> (Queue, Vec<Response>) {
        let numbered = (0..).zip(sizes);
        let (own, response) = numbered.map(|(id, bytes)| pending(id, bytes)).unzip();
        let queue = Queue {
            own,
            ..Queue::default()
        };
        (queue, response)
    }

    fn forwarded(term: u64, ids: std::ops::Range<u64>) -> (Forwarded, oneshot::Receiver<bool>) {
        forward(term, ids.map(|id| pending(id, 1).0.proposal).collect())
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
        queue.next_entry(NOW).map(|(batch, _)| ids(&batch))
    }

    #[test]
    fn forwarded_and_local_proposals_share_an_entry() {
        let (mut queue, _responses) = queue([1, 1, 1]);
        let batches = [10..12, 20..23, 100..355].map(|ids| forwarded(7, ids));
        let (batches, _results): (Vec<_>, Vec<_>) = batches.into_iter().unzip();
        batches
            .into_iter()
            .for_each(|batch| queue.push_forwarded(batch));
        let (batch, taken) = queue.next_entry(NOW).expect("an entry");
        assert_eq!(ids(&batch), [0, 1, 2, 10, 11, 20, 21, 22]);
        assert_eq!(taken.len(), 2);
        let origins = batch
            .proposals()
            .iter()
            .flat_map(|proposal| &proposal.origin);
        let times: Vec<i64> = origins.map(|origin| origin.wall_time_ms).collect();
        assert_eq!(times, [NOW; 8], "all proposals have the leader's time");
        let waiters = batch.take_waiters();
        assert_eq!(
            waiters.iter().flatten().count(),
            3,
            "forwarded proposals have no local waiter"
        );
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
        assert!(!many.has_capacity());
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
        let (mut queue, _responses) = queue([0; 10]);
        for request in queue
            .own
            .iter_mut()
            .flat_map(|queued| &mut queued.proposal.request)
        {
            request.command = Some(Command::AuthRoleGrantPermission(Default::default()));
        }
        assert_eq!(next_ids(&mut queue).expect("an entry").len(), 8);
    }

    /// A put with `ignore_value` is a small request, but writes the whole stored value again.
    #[test]
    fn puts_that_keep_a_value_are_spread_over_entries() {
        let keep = |id: u64| {
            let (mut pending, response) = pending(id, 0);
            let request = pending.proposal.request.as_mut().expect("a request");
            request.command = Some(Command::Put(PutRequest {
                ignore_value: true,
                ..Default::default()
            }));
            (pending, response)
        };
        let (own, _responses): (VecDeque<_>, Vec<_>) = (0..200).map(keep).unzip();
        let mut queue = Queue {
            own,
            ..Queue::default()
        };
        for ids in [1000..1100, 2000..2100] {
            let proposals = ids.map(|id| keep(id).0.proposal).collect();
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
            let (mut pending, response) = pending(0, 0);
            let request = pending.proposal.request.as_mut().expect("a request");
            request.command = Some(Command::Txn(TxnRequest {
                success: vec![range; ranges],
                ..Default::default()
            }));
            (pending, response)
        };
        for (ranges, first) in [(1, 256), (4, 256), (128, 8)] {
            let (own, _responses): (VecDeque<_>, Vec<_>) = (0..300).map(|_| find(ranges)).unzip();
            let mut queue = Queue {
                own,
                ..Queue::default()
            };
            let taken = next_ids(&mut queue).expect("an entry").len();
            assert_eq!(taken, first, "{ranges} ranges in each");
        }
    }

    #[test]
    fn cancelled_proposals_are_skipped_and_requeued_ones_come_first() {
        let (mut queue, mut response) = queue([1; 4]);
        response.remove(2);
        let (batch, _) = queue.next_entry(NOW).expect("an entry");
        assert_eq!(ids(&batch), [0, 1, 3]);
        response.remove(0);
        let (late, _responses) = pending(9, 1);
        queue.push(late);
        queue.put_back(Pending::of(&batch, batch.take_waiters()));
        assert_eq!(next_ids(&mut queue), Some(vec![1, 3, 9]));
    }
}
