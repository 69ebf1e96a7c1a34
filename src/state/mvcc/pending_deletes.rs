//! Records that a compaction has removed from the index, and still has to delete from the tables.
//!
//! The records are found in key order, and deleted in revision order. The tables are in revision order too, so a
//! flush reads each block once. To keep each step short, the records are sorted in small runs that are then
//! merged.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::Revision;

/// The number of revisions that are sorted together in one step. That takes 0.1 ms.
const REVISIONS_PER_RUN: usize = 4096;

#[derive(Default)]
pub(crate) struct PendingDeletes {
    /// The revisions to delete, in sorted runs. Each run is in descending order, so that its lowest revision can be
    /// popped. The newest run may be unsorted.
    runs: Vec<Vec<Revision>>,
    /// The lowest revision of each non-empty run, with the index of the run. Filled by [`PendingDeletes::seal`].
    next: BinaryHeap<Reverse<(Revision, usize)>>,
}

impl PendingDeletes {
    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Adds a record to delete. [`PendingDeletes::pop`] returns it only after the next [`PendingDeletes::seal`].
    pub(crate) fn add(&mut self, at: Revision) {
        debug_assert!(!self.is_sealed(), "no record is added during the merge");
        match self.runs.last_mut() {
            Some(run) if run.len() < REVISIONS_PER_RUN => run.push(at),
            _ => {
                self.sort_newest();
                let mut run = Vec::with_capacity(REVISIONS_PER_RUN);
                run.push(at);
                self.runs.push(run);
            }
        }
    }

    fn sort_newest(&mut self) {
        if let Some(run) = self.runs.last_mut() {
            run.sort_unstable_by(|a, b| b.cmp(a));
        }
    }

    /// Finishes adding records, and prepares the sorted runs for [`PendingDeletes::pop`].
    pub(crate) fn seal(&mut self) {
        self.sort_newest();
        let last = |(number, run): (usize, &Vec<Revision>)| Some(Reverse((*run.last()?, number)));
        self.next = self.runs.iter().enumerate().filter_map(last).collect();
    }

    /// Returns true if adding has ended with [`PendingDeletes::seal`], and records remain to be deleted.
    pub(crate) fn is_sealed(&self) -> bool {
        !self.next.is_empty()
    }

    /// Removes the lowest revision. Returns `None` before [`PendingDeletes::seal`].
    pub(crate) fn pop(&mut self) -> Option<Revision> {
        let Reverse((at, number)) = self.next.pop()?;
        let run = &mut self.runs[number];
        let last = run.pop();
        debug_assert_eq!(last, Some(at), "the heap has the last revision of each run");
        debug_assert!(
            run.last().is_none_or(|next| *next >= at),
            "records are deleted in revision order"
        );
        match run.last() {
            Some(next) => self.next.push(Reverse((*next, number))),
            None => *run = Vec::new(),
        }
        if self.next.is_empty() {
            self.runs = Vec::new();
        }
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_deleted_in_revision_order() {
        for count in [
            1,
            REVISIONS_PER_RUN,
            REVISIONS_PER_RUN + 1,
            5 * REVISIONS_PER_RUN + 7,
        ] {
            let mut random = fastrand::Rng::with_seed(count as u64);
            let mut pending_deletes = PendingDeletes::default();
            let mut all: Vec<_> = (0..count)
                .map(|_| Revision {
                    main: random.i64(..1000),
                    sub: random.u32(..),
                })
                .collect();
            for at in &all {
                assert!(!pending_deletes.is_sealed() && pending_deletes.pop().is_none());
                pending_deletes.add(*at);
            }
            all.sort_unstable();
            pending_deletes.seal();
            for (gone, at) in all.iter().enumerate() {
                assert_eq!(pending_deletes.pop(), Some(*at), "{gone} of {count}");
            }
            assert!(
                pending_deletes.is_empty()
                    && !pending_deletes.is_sealed()
                    && pending_deletes.pop().is_none()
            );
        }
    }

    #[test]
    fn an_empty_set_is_never_sealed() {
        let mut pending_deletes = PendingDeletes::default();
        pending_deletes.seal();
        assert!(pending_deletes.is_empty() && !pending_deletes.is_sealed());
    }
}
