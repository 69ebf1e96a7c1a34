//! Compaction: takes effect at once for reads, and frees disk space in small steps.
//!
//! A compaction first raises the revision below which reads are rejected. Later, the versions that are no longer
//! visible are *reclaimed* in slices: they are removed from the index and the tables. A reader that began earlier holds
//! a [`Pin`], and reclaiming stops at the pinned revision. The start and the end of a compaction are stored, so it
//! continues after a restart.
//!
//! A restart from a checkpoint of the index reads only the records after it, and needs all of them: only a tombstone
//! shows that its key was deleted. So a compaction beyond the last checkpoint waits for a newer one. A restart without a
//! checkpoint reads all records, so a tombstone is never deleted before the versions that it deletes.
//!
//! Invariants:
//! - Each compaction continues where the previous one ends.
//! - A compaction frees no version after its revision, and none that is live at its revision.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use kv_api::KeyRange;
use kv_api::error::{ApiError, Error};
use kv_interfaces::tables::{Batch, Table, View};
use kv_interfaces::{Fault, tables};

use super::hash::{HashKv, HashScan};
use super::pin::{Pin, Pins};
use super::record::Record;
use super::{Revision, Store, record};

/// The key in the meta table that stores the compaction revision. Reads below that revision are rejected.
const COMPACTED: &[u8] = b"mvcc/compacted";
/// The key in the meta table that stores the revision of the last compaction whose records are all deleted.
const FINISHED: &[u8] = b"mvcc/compaction finished";

/// The number of index leaves that one compaction slice visits. That takes about 30 µs.
const SLICE_LEAVES: usize = 16;

/// The number of records that one compaction slice deletes if there is no write load.
const SLICE_RECORDS: usize = 1024;

/// Under write load, one step of a compaction does up to this many times its normal work, to keep up with the writes.
/// At this factor, a step deletes twice as many records as large transactions can write in one hold of the store's
/// lock.
const MAX_SLICE_FACTOR: usize = 128;

/// How many hashes of finished compactions are kept, as in etcd.
const REMEMBERED_HASHES: usize = 10;

/// The result of one compaction slice, which is a short step that removes compacted records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// More compacted records can be deleted immediately.
    More,
    /// A running read or the index checkpoint still needs the remaining compacted records; try again later.
    Held,
    /// All compacted records are deleted.
    Done,
}

/// A compaction that is not finished.
#[derive(Clone, Copy, Debug)]
struct Job {
    revision: i64,
    /// The revision of the previous compaction.
    previous: i64,
    hash: Option<HashKv>,
    /// True if the hash of this compaction is not computed, for example because a restart has interrupted the
    /// compaction and some records may be gone.
    begun: bool,
}

/// The progress of compactions.
#[derive(Default)]
pub(super) struct Compactor {
    pub(super) compacted: i64,
    finished: i64,
    /// The index has been compacted up to this revision.
    reclaimed: i64,
    /// Records that were removed from the index, but not yet from the tables. They are found in key order, and
    /// deleted in revision order, so that a flush reads each block of the tables once.
    pending_deletes: BinaryHeap<Reverse<Revision>>,
    /// The number of records that were written since the last compaction slice.
    pub(super) written: usize,
    jobs: VecDeque<Job>,
    /// The hashes of the last finished compactions; `None` where no hash was computed.
    hashes: VecDeque<Option<HashKv>>,
    /// The most recent results of HashKV calls. A later compaction at one of their revisions reports the same hash.
    answers: VecDeque<HashKv>,
    pins: Arc<Pins>,
    /// The revision of the index checkpoint that a restart would load.
    pub(super) checkpoint: Option<i64>,
}

impl Compactor {
    /// Returns true while a running read still needs the records that the compaction would remove next. A read at
    /// `reclaimed` needs none of them. During a NOSPACE alarm, all reads can have that revision.
    fn is_pinned(&self) -> bool {
        let lowest = self.pins.lowest();
        lowest.is_some_and(|lowest| lowest < self.reclaimed.max(1))
    }

    pub(super) fn restore(view: &dyn View) -> tables::Result<Compactor> {
        let compacted = read(view, COMPACTED)?.unwrap_or(-1);
        let finished = read(view, FINISHED)?.unwrap_or(-1);
        let unfinished = (finished < compacted).then_some(Job {
            revision: compacted,
            previous: finished,
            hash: None,
            begun: true,
        });

        Ok(Compactor {
            compacted,
            finished,
            reclaimed: finished,
            jobs: unfinished.into_iter().collect(),
            ..Compactor::default()
        })
    }

    /// The hash that was taken when the compaction at `revision` finished.
    pub(super) fn remembered(&self, revision: i64) -> Option<HashKv> {
        let mut hashes = self.hashes.iter().flatten();
        hashes.find(|hash| hash.hash_revision == revision).copied()
    }

    /// Marks the newest compaction so that its hash is not computed. A migration that copies a history with gaps
    /// compacts after each step, and each hash would read the records of all earlier steps.
    pub(super) fn skip_last_hash(&mut self) {
        if let Some(job) = self.jobs.back_mut() {
            job.begun = true;
        }
    }

    /// Stops compactions from removing records until the returned pin is dropped. Returns `None` while the tables have
    /// records that the index no longer has.
    pub(super) fn pause(&self) -> Option<Pin> {
        self.pending_deletes.is_empty().then(|| self.pins.pin(0))
    }

    fn finish(&mut self, job: Job) {
        self.jobs.pop_front();
        self.pending_deletes.shrink_to_fit();
        self.finished = job.revision;

        let mut answers = self.answers.iter();
        let answer = answers.find(|answer| {
            (answer.hash_revision, answer.compact_revision) == (job.revision, job.previous)
        });
        remember(&mut self.hashes, job.hash.or(answer.copied()));
    }
}

fn remember<T>(hashes: &mut VecDeque<T>, hash: T) {
    hashes.push_back(hash);
    if hashes.len() > REMEMBERED_HASHES {
        hashes.pop_front();
    }
}

impl Store {
    /// The revision below which nothing can be read; -1 if there never was a compaction.
    pub fn compacted(&self) -> i64 {
        self.compactor.compacted
    }

    /// Returns true if etcd would still store `record` after a compaction at `compacted`. Any other record is compacted,
    /// and only not deleted yet. No later compaction may have been reclaimed.
    pub fn survives_compaction(&self, record: &Record, compacted: i64) -> bool {
        let at = record.at;
        if at.main > compacted {
            return true;
        }

        match self.index.get_at(&record.kv.key, compacted) {
            Some((live, _)) => live.modified == at,
            None => at.main == compacted && record.is_tombstone(),
        }
    }

    /// Returns true if the finished compactions have deleted all records with these `keys`. No slice of a later compaction
    /// may have run. This visits the whole index.
    pub fn has_reclaimed(&self, keys: &Range<[u8; record::KEY_BYTES]>) -> bool {
        let finished = self.compaction_finished().max(0);
        // Before the revision of a compaction, only the versions remain that are live at it.
        let mut is_reclaimed = keys.end <= record::first_key(finished);
        self.index.walk(
            &KeyRange::new(&[0], &[0]),
            finished,
            &mut |_, version, _| {
                is_reclaimed &= !keys.contains(&record::key(version.modified));
                ControlFlow::Continue(())
            },
        );
        is_reclaimed
    }

    /// The revision of the last compaction whose records are all deleted.
    pub fn compaction_finished(&self) -> i64 {
        self.compactor.finished
    }

    /// Stores the revision of the last finished compaction, if there is one. See [`Store::compaction_finished`].
    pub(crate) fn write_finished(&self, batch: &mut Batch) {
        let finished = self.compactor.finished;
        if finished >= 0 {
            batch.put(Table::Meta, FINISHED, finished.to_be_bytes().to_vec());
        }
    }

    /// Returns true while some records that the last compaction made obsolete are not deleted yet.
    pub fn is_reclaiming(&self) -> bool {
        self.compaction_finished() < self.compacted()
    }

    /// Returns true if the next compaction cannot be reclaimed until the index checkpoint is replaced or deleted.
    pub fn waits_for_checkpoint(&self) -> bool {
        let next = self.compactor.jobs.front().zip(self.compactor.checkpoint);
        next.is_some_and(|(job, checkpoint)| job.revision > checkpoint)
    }

    /// Keeps the records that a read at `revision` needs, until the pin is dropped.
    pub fn pin(&self, revision: i64) -> Pin {
        self.compactor.pins.pin(revision)
    }

    /// Invalidates all pins, so that running reads notice that a snapshot replaces the store. Call before the
    /// replacement.
    pub fn void_pins(&self) {
        self.compactor.pins.give_up();
    }

    /// Compacts at `revision`. Older revisions are rejected from now on, and reclaimed later.
    pub(crate) fn compact(&mut self, batch: &mut Batch, revision: i64) -> Result<(), Error> {
        if revision <= self.compactor.compacted {
            return Err(ApiError::Compacted.into());
        }
        if revision > self.revision {
            return Err(ApiError::FutureRev.into());
        }

        let newest = self.compactor.jobs.back();
        debug_assert!(
            newest.is_none_or(|job| job.revision == self.compacted()),
            "each compaction continues where the previous one ends"
        );
        if newest.is_none() {
            // Only writes during a compaction enlarge its slices.
            self.compactor.written = 0;
        }

        begin_at(batch, revision);
        self.compactor.jobs.push_back(Job {
            revision,
            previous: self.compactor.compacted,
            hash: None,
            begun: false,
        });
        self.compactor.compacted = revision;
        Ok(())
    }

    /// Returns a scan that computes the hash of the next compaction. etcd stores this hash too.
    ///
    /// The scan must run before the compaction is reclaimed, so it delays reclaiming. A caller that needs no hash can
    /// reclaim a slice at once.
    pub fn compaction_hash(&self) -> Option<HashScan> {
        let job = self.compactor.jobs.front()?;
        // Skip the hash of this compaction if many later compactions are queued: their hashes would evict it before any
        // client asks for it.
        let timely = self.compactor.jobs.len() <= REMEMBERED_HASHES;
        let wanted = job.hash.is_none() && !job.begun && timely;
        wanted.then(|| HashScan::of_compaction(self, job.revision, job.previous))
    }

    /// Stores the result of [`Store::compaction_hash`].
    pub fn compaction_hashed(&mut self, hash: HashKv) {
        let mut jobs = self.compactor.jobs.iter_mut();
        if let Some(job) = jobs.find(|job| job.revision == hash.hash_revision) {
            job.hash = Some(hash);
        }
    }

    /// The stored hashes of finished compactions, the newest last.
    pub fn compaction_hashes(&self) -> impl DoubleEndedIterator<Item = HashKv> {
        self.compactor.hashes.iter().flatten().copied()
    }

    /// Stores a result of HashKV, so that a later compaction at that revision reports the same hash, even if its own
    /// hash is not computed.
    pub fn hash_answered(&mut self, hash: HashKv) {
        if !self.compactor.answers.contains(&hash) {
            remember(&mut self.compactor.answers, hash);
        }
    }

    /// Removes some compacted versions, in one short step (a slice). The batch may be written later, but in order with
    /// the batches of other slices.
    #[cfg(any(test, feature = "testing"))]
    pub fn compact_slice(&mut self) -> (Batch, Progress) {
        self.compact_at_most(usize::MAX)
    }

    /// Reclaims one slice, and deletes at most `records` records.
    pub fn compact_at_most(&mut self, records: usize) -> (Batch, Progress) {
        let mut batch = Batch::default();
        let Some(&job) = self.compactor.jobs.front() else {
            return (batch, Progress::Done);
        };
        let lowest = self.compactor.pins.lowest().unwrap_or(i64::MAX);
        if self.compactor.is_pinned() || self.waits_for_checkpoint() {
            return (batch, Progress::Held);
        }

        let target = job.revision.min(lowest);
        self.compactor.jobs[0].begun = true;
        // Reclaim twice as many records as were written since the last slice, so that the compaction finishes under any
        // load.
        let share = (2 * std::mem::take(&mut self.compactor.written)).div_ceil(SLICE_RECORDS);
        let share = share.clamp(1, MAX_SLICE_FACTOR);
        if target > self.compactor.reclaimed {
            self.free(target, share * SLICE_LEAVES);
        }

        let is_index_done = target <= self.compactor.reclaimed;
        let max_deletes = records.min(share * SLICE_RECORDS);
        while is_index_done
            && batch.writes.len() < max_deletes
            && let Some(Reverse(at)) = self.compactor.pending_deletes.pop()
        {
            self.records -= 1;
            batch.delete(Table::Revisions, Bytes::copy_from_slice(&record::key(at)));
        }

        let settled = self.compactor.pending_deletes.is_empty();
        if settled && self.compactor.reclaimed >= job.revision {
            self.compactor.finish(job);
            self.write_finished(&mut batch);
        }

        let has_reached_pin = target == lowest && is_index_done;
        let progress = match self.compactor.jobs.front() {
            None => Progress::Done,
            Some(_) if settled && has_reached_pin => Progress::Held,
            Some(_) => Progress::More,
        };
        (batch, progress)
    }

    /// Removes the versions that are invisible at `target` from up to `leaves` leaves of the index. Their records are
    /// deleted after the last leaf is done.
    fn free(&mut self, target: i64, leaves: usize) {
        let mut freed = Vec::new();
        if self.index.compact(target, leaves, &mut freed) {
            self.compactor.reclaimed = target;
        }
        debug_assert!(
            freed.iter().all(|at| at.main <= target),
            "a compaction frees no version after its revision"
        );

        let freed = freed.into_iter().map(Reverse);
        self.compactor.pending_deletes.extend(freed);
    }
}

/// Stores that all revisions before `revision` are compacted. A store that is restored from the tables then has at
/// least this revision.
pub fn begin_at(batch: &mut Batch, revision: i64) {
    batch.put(Table::Meta, COMPACTED, revision.to_be_bytes().to_vec());
}

fn read(view: &dyn View, key: &'static [u8]) -> tables::Result<Option<i64>> {
    let Some(value) = view.get(Table::Meta, key)? else {
        return Ok(None);
    };
    match value[..].try_into() {
        Ok(number) => Ok(Some(i64::from_be_bytes(number))),
        Err(_) => {
            let name = String::from_utf8_lossy(key).into_owned();
            Err(Fault::damaged(name, "the record has a wrong length"))
        }
    }
}

#[cfg(test)]
impl Store {
    /// Panics unless each record in the tables is in the index, and the index has no others. No slice of an unfinished
    /// compaction may have run since the restore.
    pub(crate) fn assert_matches(&self, view: &dyn View) {
        let stored = tables::whole_table(view, Table::Revisions).expect("readable");
        // A checkpoint can have versions whose records an unfinished compaction has deleted.
        assert!(self.is_reclaiming() || stored.len() as u64 == self.records);
        for (key, value) in stored {
            let Record { at, kv, .. } = Record::parse(&key, value).expect("a record");
            assert!(self.index.holds(&kv.key, at), "{at:?} is not in the index");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::range::tests::Bench;

    #[test]
    fn partly_reclaimed_compaction_is_not_hashed() {
        let mut bench = Bench::new(0);
        bench.put_all(10, b"old");
        bench.put_all(10, b"new");
        let store = &mut bench.store;
        store
            .compact(&mut Batch::default(), store.revision())
            .unwrap();
        assert!(store.compaction_hash().is_some());
        assert_eq!(store.compact_at_most(1).1, Progress::More);
        assert!(store.compaction_hash().is_none());
    }
}
