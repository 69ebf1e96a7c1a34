//! Local requests that wait for the result of proposals which were sent to a leader.

use std::collections::{HashMap, hash_map};

use kv_api::error::{ApiError, Error};
use kv_api::kvpb;
use kv_runtime::sync::Mutex;
use kv_state::machine::Unfilled;
use tokio::sync::oneshot;

use crate::log::entry;
use crate::log::entry::Batch;

/// Receives the result of one proposal.
pub(crate) type Waiter = oneshot::Sender<Result<Unfilled, Error>>;

/// The waiters of proposals that were sent to the leader of a term, which may be this member. A proposal's result
/// arrives only by applying the log.
#[derive(Default)]
pub(crate) struct Waiters {
    /// The waiters, by proposal ID. The proposer inserts them, and the applier removes them.
    parked: Mutex<HashMap<u64, Parked>>,
}

struct Parked {
    term: u64,
    batch: Batch,
    /// The index of the proposal in the batch.
    at: usize,
    waiter: Waiter,
}

impl Waiters {
    /// Adds the waiters of the first proposals of `batch`, before it is sent to the leader of `term`.
    pub(crate) fn add(&self, batch: &Batch, waiters: Vec<Waiter>, term: u64) {
        let mut parked = self.parked.lock();
        parked.retain(|_, entry| !entry.waiter.is_closed());
        for (at, waiter) in waiters.into_iter().enumerate() {
            let id = entry::proposal_id(&batch.proposals()[at]);
            let batch = batch.clone();
            parked.insert(
                id,
                Parked {
                    term,
                    batch,
                    at,
                    waiter,
                },
            );
        }
    }

    /// Removes the waiter of the proposal, if it has one on this member.
    pub(crate) fn take(&self, proposal: &kvpb::Proposal) -> Option<Waiter> {
        self.take_if(proposal, |_| true)
    }

    /// Removes the waiter of a proposal that the leader of `term` has rejected, unless it was resent in another term.
    pub(crate) fn take_refused(&self, proposal: &kvpb::Proposal, term: u64) -> Option<Waiter> {
        self.take_if(proposal, |entry| entry.term == term)
    }

    fn take_if(&self, proposal: &kvpb::Proposal, fits: impl Fn(&Parked) -> bool) -> Option<Waiter> {
        let mut parked = self.parked.lock();
        match parked.entry(entry::proposal_id(proposal)) {
            hash_map::Entry::Occupied(slot) if fits(slot.get()) => Some(slot.remove().waiter),
            _ => None,
        }
    }

    /// Fails the proposals of `term` and earlier terms after a snapshot was installed. The snapshot may or may not
    /// contain them, so their outcome is unknown.
    pub(super) fn fail_covered(&self, term: u64) {
        let mut parked = self.parked.lock();
        let covered: Vec<_> = parked.extract_if(|_, entry| entry.term <= term).collect();
        drop(parked);
        for (_, entry) in covered {
            entry.waiter.send(Err(ApiError::LeaderChanged.into())).ok();
        }
    }

    /// Removes the proposals of terms before `term`. Call it once an entry of `term` is applied here. Terms never
    /// decrease in the log, so these proposals will never be applied, and can be proposed again.
    pub(crate) fn take_lost(&self, term: u64) -> Vec<(kvpb::Proposal, Waiter)> {
        let mut parked = self.parked.lock();
        let mut lost: Vec<_> = parked.extract_if(|_, entry| entry.term < term).collect();
        lost.sort_unstable_by_key(|(id, _)| *id);
        let lost = lost.into_iter();
        lost.map(|(_, entry)| (entry.batch.proposals()[entry.at].clone(), entry.waiter))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use kv_runtime::testing::schedules::explore;

    use super::*;

    fn proposal(id: u64) -> kvpb::Proposal {
        let request = kvpb::InternalRaftRequest {
            header: Some(kvpb::RequestHeader {
                id,
                ..Default::default()
            }),
            ..Default::default()
        };
        kvpb::Proposal {
            request: Some(request),
            origin: None,
        }
    }

    #[test]
    fn waiter_is_found_by_proposal_id() {
        let waiting = Waiters::default();
        assert!(waiting.take(&proposal(1)).is_none());
        let (first, _kept) = oneshot::channel();
        let (second, given_up) = oneshot::channel();
        let waiters = vec![first, second];
        waiting.add(&Batch::new(vec![proposal(1), proposal(2)]), waiters, 3);
        drop(given_up);
        waiting.add(&Batch::new(Vec::new()), Vec::new(), 3);
        assert!(waiting.take(&proposal(3)).is_none());
        assert!(
            waiting.take(&proposal(2)).is_none(),
            "the request was cancelled"
        );
        assert!(waiting.take(&proposal(1)).is_some());
        assert!(waiting.take(&proposal(1)).is_none());

        let (waiters, _kept): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let proposals = vec![proposal(5), proposal(4), proposal(6)];
        waiting.add(&Batch::new(proposals), waiters, 3);
        assert!(waiting.take_lost(3).is_empty(), "its term has not ended");
        assert!(waiting.take(&proposal(6)).is_some());
        let lost = waiting.take_lost(4);
        let ids: Vec<u64> = lost
            .iter()
            .map(|(proposal, _)| entry::proposal_id(proposal))
            .collect();
        assert_eq!(ids, [4, 5]);
    }

    #[test]
    fn late_rejection_does_not_affect_the_retry() {
        let waiting = Waiters::default();
        let (waiter, mut answer) = oneshot::channel();
        let batch = Batch::new(vec![proposal(7)]);
        waiting.add(&batch, vec![waiter], 3);
        let (_, waiter) = waiting.take_lost(4).pop().expect("its term is over");
        waiting.add(&batch, vec![waiter], 4);
        assert!(waiting.take_refused(&proposal(7), 3).is_none());
        let waiter = waiting.take_refused(&proposal(7), 4).expect("in time");

        waiting.add(&batch, vec![waiter], 4);
        waiting.fail_covered(3);
        assert!(
            answer.try_recv().is_err(),
            "the proposal may still be applied"
        );
        waiting.fail_covered(4);
        let answer = answer.try_recv().expect("an answer");
        assert!(matches!(answer, Err(Error::Api(ApiError::LeaderChanged))));
    }

    #[test]
    fn waiter_is_answered_or_proposed_again_exactly_once_in_random_schedules() {
        explore(|| {
            let waiting = std::sync::Arc::new(Waiters::default());
            let proposer = |id| {
                let waiting = waiting.clone();
                shuttle::thread::spawn(move || {
                    let (waiter, _call) = oneshot::channel();
                    waiting.add(&Batch::new(vec![proposal(id)]), vec![waiter], 3);
                    (usize::from(waiting.take(&proposal(id)).is_some()), _call)
                })
            };
            let proposers = [proposer(1), proposer(2)];
            let lost = waiting.take_lost(4).len();
            let answered = proposers.map(|proposer| proposer.join().unwrap().0);
            assert_eq!(answered.iter().sum::<usize>() + lost, 2);
            assert!(waiting.parked.lock().is_empty());
        });
    }
}
