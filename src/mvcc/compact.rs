//! Forgetting the past: at once for readers, in small steps for the disk.
//!
//! A compaction first moves the revision below which reads are refused. Later, slice by slice, the
//! versions nobody can see any more leave the index and the tables; a reader that began before holds a
//! [`Pin`], and reclaiming stays below it. Both ends are recorded, so that an interrupted compaction goes
//! on after a restart.
//!
//! A restart may begin with a checkpoint of the index, and then reads only the records after it. So the
//! tombstones after the last checkpoint are held back: nothing else tells that their keys are gone. Another may
//! have to read every record, whatever was reclaimed by then: no tombstone goes before what it deletes.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::Revision;
use super::Store;
use super::doomed::Doomed;
use super::hash::HashKv;
use super::hash::HashScan;
use super::index::Freed;
use super::pin::Pin;
use super::pin::Pins;
use super::record;
use crate::error::ApiError;
use crate::error::Error;
use crate::error::Fault;
use crate::storage;
use crate::storage::Batch;
use crate::storage::Table;
use crate::storage::View;

/// The revision below which reads are refused.
const COMPACTED: &[u8] = b"mvcc/compacted";
/// The last compaction whose records are all gone.
const FINISHED: &[u8] = b"mvcc/compaction finished";

/// Tombstones that were held back and are dropped in one slice.
const SLICE_HELD: usize = 512;

/// Index leaves cleaned in one slice: about 30 µs.
const SLICE_LEAVES: usize = 16;

/// Records dropped in one slice.
const SLICE_RECORDS: usize = 1024;

/// How many times its idle size a slice may have under load. Twice as many records come with one hold of the lock
/// when clients send long transactions.
const MOST_TIMES_IDLE: usize = 128;

/// As many hashes of finished compactions as etcd remembers.
const REMEMBERED_HASHES: usize = 10;

/// What a slice of reclaiming achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// There is more to do at once.
    More,
    /// A reader holds the rest back; try again when it may be gone.
    Held,
    /// Everything that was compacted is reclaimed.
    Done,
}

/// A compaction that is not finished.
#[derive(Clone, Copy, Debug)]
struct Job {
    revision: i64,
    /// The compaction before it.
    previous: i64,
    hash: Option<HashKv>,
    /// Some of its records may be gone: it was interrupted, and what is left has no hash of worth.
    begun: bool,
}

/// Where the store stands between compacted and reclaimed.
pub(super) struct Compactor {
    pub(super) compacted: i64,
    finished: i64,
    /// Everything a compaction at this revision frees is freed in the index.
    reclaimed: i64,
    /// What left the index, and not yet the tables. It takes less room than it took in the index.
    doomed: Doomed,
    /// Records written since the last slice.
    pub(super) written: usize,
    jobs: VecDeque<Job>,
    /// What the last finished compactions left behind; nothing of those whose hash nobody computed.
    hashes: VecDeque<Option<HashKv>>,
    /// What HashKV answered of late.
    answers: VecDeque<HashKv>,
    pins: Arc<Pins>,
    /// The revision of the checkpoint a restart would begin with.
    pub(super) checkpoint: Option<i64>,
    /// Tombstones that left the index, but not the tables.
    pub(super) held: BTreeSet<Revision>,
}

impl Compactor {
    /// Returns true while somebody reads what would have to go next.
    fn is_pinned(&self) -> bool {
        let lowest = self.pins.lowest();
        lowest.is_some_and(|lowest| lowest <= self.reclaimed.max(0))
    }

    pub(super) fn restore(view: &dyn View) -> storage::Result<Compactor> {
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
            doomed: Doomed::default(),
            written: 0,
            jobs: unfinished.into_iter().collect(),
            hashes: VecDeque::new(),
            answers: VecDeque::new(),
            pins: Arc::default(),
            checkpoint: None,
            held: BTreeSet::new(),
        })
    }

    /// The hash that was taken when the compaction at `revision` finished.
    pub(super) fn remembered(&self, revision: i64) -> Option<HashKv> {
        let mut hashes = self.hashes.iter().flatten();
        hashes.find(|hash| hash.hash_revision == revision).copied()
    }

    /// The last compaction whose records are all gone.
    pub(super) fn finished(&self) -> i64 {
        self.finished
    }

    /// Holds back all reclaiming until the pin is dropped.
    pub(super) fn pause(&self) -> Pin {
        self.pins.pin(self.reclaimed.max(0))
    }

    /// What is in the tables, but not in the index, in no order.
    pub(super) fn unindexed(&self) -> Vec<Revision> {
        self.held
            .iter()
            .copied()
            .chain(self.doomed.iter())
            .collect()
    }

    /// Returns true if the index and the tables may differ in what is reclaimed.
    pub(super) fn is_behind(&self) -> bool {
        let released = self.held.first().is_some_and(|at| self.is_released(*at));
        released || !self.jobs.is_empty()
    }

    fn is_released(&self, at: Revision) -> bool {
        self.checkpoint
            .is_none_or(|checkpoint| at.main <= checkpoint)
    }

    fn finish(&mut self, job: Job) {
        self.jobs.pop_front();
        self.finished = job.revision;
        let mut answers = self.answers.iter();
        let told = answers.find(|told| {
            (told.hash_revision, told.compact_revision) == (job.revision, job.previous)
        });
        remember(&mut self.hashes, job.hash.or(told.copied()));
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

    /// The last compaction that is reclaimed to the end.
    pub fn compaction_finished(&self) -> i64 {
        self.compactor.finished
    }

    /// Writes the record of [`Store::compaction_finished`], if a compaction has finished.
    pub fn write_finished(&self, batch: &mut Batch) {
        let finished = self.compactor.finished;
        if finished >= 0 {
            batch.put(Table::Meta, FINISHED, finished.to_be_bytes().to_vec());
        }
    }

    /// Returns true while there is something to reclaim below the last compaction.
    pub fn is_reclaiming(&self) -> bool {
        self.compaction_finished() < self.compacted()
    }

    /// Holds back reclaiming below `revision` until the pin is dropped.
    pub fn pin(&self, revision: i64) -> Pin {
        self.compactor.pins.pin(revision)
    }

    /// Another store is about to take the place of this one, in memory and in the tables. Readers that are under
    /// way learn it from their pins.
    pub fn void_pins(&self) {
        self.compactor.pins.give_up();
    }

    /// Compacts at `revision`: older revisions are refused from now on, and reclaimed by and by.
    pub fn compact(&mut self, batch: &mut Batch, revision: i64) -> Result<(), Error> {
        if revision <= self.compactor.compacted {
            return Err(ApiError::Compacted.into());
        }
        if revision > self.revision {
            return Err(ApiError::FutureRev.into());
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

    /// The scan that computes the hash etcd would remember of the next compaction.
    ///
    /// It must run before the compaction is reclaimed, which it holds back. Whoever does not need the hash
    /// may go straight to [`Store::compact_slice`].
    pub fn compaction_hash(&self) -> Option<HashScan> {
        let job = self.compactor.jobs.front()?;
        // With so many behind it, this one's hash would be forgotten before anyone could ask.
        let timely = self.compactor.jobs.len() <= REMEMBERED_HASHES;
        let wanted = job.hash.is_none() && !job.begun && timely;
        wanted.then(|| HashScan::of_compaction(self, job.revision, job.previous))
    }

    /// Gives back the result of [`Store::compaction_hash`].
    pub fn compaction_hashed(&mut self, hash: HashKv) {
        let mut jobs = self.compactor.jobs.iter_mut();
        if let Some(job) = jobs.find(|job| job.revision == hash.hash_revision) {
            job.hash = Some(hash);
        }
    }

    /// The hashes that are remembered of finished compactions, the newest last.
    pub fn compaction_hashes(&self) -> impl DoubleEndedIterator<Item = HashKv> {
        self.compactor.hashes.iter().flatten().copied()
    }

    /// Notes what HashKV answered: a compaction at that revision shall not change the answer, even if nobody
    /// wants its hash.
    pub fn hash_answered(&mut self, hash: HashKv) {
        if !self.compactor.answers.contains(&hash) {
            remember(&mut self.compactor.answers, hash);
        }
    }

    /// Reclaims a little. The batch may be written at any later time, in order with other such batches.
    pub fn compact_slice(&mut self) -> (Batch, Progress) {
        self.compact_at_most(usize::MAX)
    }

    /// Like [`Store::compact_slice`], but drops `records` at most.
    pub fn compact_at_most(&mut self, records: usize) -> (Batch, Progress) {
        let mut batch = Batch::default();
        let Some(&job) = self.compactor.jobs.front() else {
            return (batch, Progress::Done);
        };
        let lowest = self.compactor.pins.lowest().unwrap_or(i64::MAX);
        if self.compactor.is_pinned() {
            return (batch, Progress::Held);
        }
        let target = job.revision.min(lowest);
        // Twice what was written meanwhile, so that reclaiming gets done however fast writing is.
        let share = (2 * std::mem::take(&mut self.compactor.written)).div_ceil(SLICE_RECORDS);
        let share = share.clamp(1, MOST_TIMES_IDLE);
        // Where one compaction follows the other, there is no better time for what the last ones held back.
        let held = self.release(records.min(share * SLICE_RECORDS));
        if !held.is_empty() {
            return (held, Progress::More);
        }
        if !self.compactor.doomed.is_sealed() {
            self.free(target, share * SLICE_LEAVES);
        }
        for _ in 0..records.min(share * SLICE_RECORDS) {
            let Some(at) = self.compactor.doomed.pop() else {
                break;
            };
            self.drop_record(&mut batch, at);
        }
        let settled = self.compactor.doomed.is_empty();
        if settled && self.compactor.reclaimed >= job.revision {
            self.compactor.finish(job);
            self.write_finished(&mut batch);
            self.checksums.compact(job.revision);
        }
        let progress = match self.compactor.jobs.front() {
            None => Progress::Done,
            Some(_) if settled && target == lowest && target <= self.compactor.reclaimed => {
                Progress::Held
            }
            Some(_) => Progress::More,
        };
        (batch, progress)
    }

    /// Takes what nobody can see at `target` out of some leaves of the index. Its records go once all is out.
    fn free(&mut self, target: i64, leaves: usize) {
        let mut freed = Vec::new();
        let done =
            target <= self.compactor.reclaimed || self.index.compact(target, leaves, &mut freed);
        let compactor = &mut self.compactor;
        for Freed { at, tombstone } in freed {
            match tombstone && !compactor.is_released(at) {
                true => drop(compactor.held.insert(at)),
                false => compactor.doomed.add(at),
            }
        }
        if done {
            compactor.reclaimed = compactor.reclaimed.max(target);
            compactor.doomed.seal();
        }
    }
}

/// Keeps that everything before `revision` is compacted; a store restored from it has come at least that far.
pub fn begin_at(batch: &mut Batch, revision: i64) {
    batch.put(Table::Meta, COMPACTED, revision.to_be_bytes().to_vec());
}

fn read(view: &dyn View, key: &'static [u8]) -> storage::Result<Option<i64>> {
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

impl Store {
    /// Drops some of the tombstones that need not be held back any more; an empty batch is the last for now.
    pub fn release_held(&mut self) -> Batch {
        self.release(SLICE_HELD)
    }

    /// Drops up to `most` of them, unless what they delete may still have to go.
    fn release(&mut self, most: usize) -> Batch {
        let mut batch = Batch::default();
        // Whoever reads all records must not miss a tombstone after it has seen what that deletes.
        if self.compactor.is_pinned() {
            return batch;
        }
        while self.compactor.doomed.is_empty()
            && batch.writes.len() < most
            && let Some(&at) = self.compactor.held.first()
            && self.compactor.is_released(at)
        {
            self.compactor.held.remove(&at);
            self.drop_record(&mut batch, at);
        }
        batch
    }

    fn drop_record(&mut self, batch: &mut Batch, at: Revision) {
        self.sizes.free(at);
        batch.delete(Table::Revisions, Bytes::copy_from_slice(&record::key(at)));
    }
}

/// How many bytes of records are stored, without remembering the size of each.
///
/// Sizes are summed over blocks of revisions. A freed record takes the mean of its block away, which is
/// exact again once the block is empty.
#[derive(Default)]
pub(super) struct Sizes {
    blocks: BTreeMap<i64, Block>,
    records: u64,
    total: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Block {
    pub records: u64,
    pub bytes: u64,
}

const BLOCK_BITS: u32 = 10;

impl Sizes {
    pub(super) fn add(&mut self, at: super::Revision, bytes: usize) {
        let block = self.blocks.entry(at.main >> BLOCK_BITS).or_default();
        block.records += 1;
        block.bytes += bytes as u64;
        self.records += 1;
        self.total += bytes as u64;
    }

    pub(super) fn free(&mut self, at: super::Revision) {
        let number = at.main >> BLOCK_BITS;
        if let Some(block) = self.blocks.get_mut(&number) {
            let mean = block.bytes / block.records;
            block.bytes -= mean;
            block.records -= 1;
            self.records -= 1;
            self.total -= mean;
            if block.records == 0 {
                self.total -= block.bytes;
                self.blocks.remove(&number);
            }
        }
    }

    /// The number of the block that holds revision `main`.
    pub(super) fn number(main: i64) -> i64 {
        main >> BLOCK_BITS
    }

    /// The first and the last revision of a block.
    pub(super) fn revisions(number: i64) -> (i64, i64) {
        (number << BLOCK_BITS, ((number + 1) << BLOCK_BITS) - 1)
    }

    /// Up to `limit` blocks from number `from` on.
    pub(super) fn blocks(&self, from: i64, limit: usize) -> impl Iterator<Item = (i64, Block)> {
        let blocks = self.blocks.range(from..).take(limit);
        blocks.map(|(number, block)| (*number, *block))
    }

    pub(super) fn restore(&mut self, number: i64, block: Block) {
        self.total += block.bytes;
        self.records += block.records;
        self.blocks.insert(number, block);
    }

    /// The number of records.
    pub(super) fn records(&self) -> u64 {
        self.records
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }
}
