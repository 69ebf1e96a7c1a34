//! The callers that wait until their proposals are applied.

use std::collections::{HashMap, hash_map};

use kv_api::error::{ApiError, Error};
use kv_api::kvpb;
use kv_runtime::sync::Mutex;
use kv_state::machine::Unfilled;
use tokio::sync::oneshot;

use crate::log::entry::{self, ProposalBatch};

/// Receives the result of one proposal.
pub(crate) type Waiter = oneshot::Sender<Result<Unfilled, Error>>;

/// The waiters of proposals that were sent to the leader of a term, which may be this member. A proposal's result
/// arrives only by applying the log.
#[derive(Default)]
pub(crate) struct Waiters {
    /// The waiters, by proposal ID. The proposer inserts them, and the applier removes them.
    pub(crate) parked: Mutex<HashMap<u64, Parked>>,
}

pub(crate) struct Parked {
    term: u64,
    batch: ProposalBatch,
    /// The index of the proposal in the batch.
    at: usize,
    waiter: Waiter,
}

impl Waiters {
    /// Adds the waiters of the first proposals of `batch`, before it is sent to the leader of `term`.
    pub(crate) fn add(&self, batch: &ProposalBatch, waiters: Vec<Waiter>, term: u64) {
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

    /// Returns true if a caller still waits for a proposal of `batch`.
    pub(crate) fn is_awaited(&self, batch: &ProposalBatch) -> bool {
        let parked = self.parked.lock();
        let mut ids = batch.proposals().iter().map(entry::proposal_id);
        ids.any(|id| {
            parked
                .get(&id)
                .is_some_and(|entry| !entry.waiter.is_closed())
        })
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
    /// contain them, so their outcome is unknown. Clients of etcd know that only of a timeout, and repeat other failures.
    pub(crate) fn fail_covered(&self, term: u64) {
        let mut parked = self.parked.lock();
        let covered: Vec<_> = parked.extract_if(|_, entry| entry.term <= term).collect();
        drop(parked);
        for (_, entry) in covered {
            entry.waiter.send(Err(ApiError::Timeout.into())).ok();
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
