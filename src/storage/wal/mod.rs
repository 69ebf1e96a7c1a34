//! The write-ahead log, the source of truth of a member.
//!
//! Entries, votes, the commit index, truncations and purges are records of one ordered stream, in segments of 4 MiB.
//! One thread writes with group commit: all records that were queued during the last sync share one write and one
//! fdatasync. Then their callbacks run in order. There is no batching timer. Recovery truncates a torn tail. Damage
//! anywhere else fails the open, with the file and offset (`recover.rs`). After a failed write or sync, the log stays
//! failed.
//!
//! Callbacks run on the log's thread. They must not block or wait for the log.
//!
//! Only the active segment stays open; the others are open only while they are read. So the number of open files does
//! not grow with the log.
//!
//! A simulation has no writer thread: see [`Worker`].

mod index;
mod queue;
mod record;
mod recover;
mod segment;
mod writer;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_base::Fault;
use kv_base::tables::Result;
use kv_runtime::worker::Worker;
use parking_lot::{Condvar, Mutex};

use self::queue::{Queue, RECORD_BYTES, Request, Shared};
use self::record::Record;
use self::segment::{Header, parse_name};
pub use self::segment::{PAIR, is_own};
#[cfg(test)]
pub(crate) use self::writer::Counters;
use self::writer::Writer;
use super::disk::{DirLock, Disk, is_missing};

/// One log entry. Its data is opaque to this module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub index: u64,
    pub term: u64,
    pub data: Bytes,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

/// A callback. Called when the preceding records are durable, or with the error that prevents this.
pub type Done = Box<dyn FnOnce(std::result::Result<(), Arc<Fault>>) + Send>;

#[derive(Clone, Debug)]
pub struct Options {
    /// Size of a segment, a multiple of 512 and at most 1 GiB. With smaller segments, the log starts to reuse already
    /// written blocks sooner.
    pub segment_bytes: u64,
    /// The minimum time between two removals of purged segments. A disk that discards freed blocks (TRIM) delays syncs
    /// meanwhile.
    pub removal_pause: Duration,
    /// Skips every sync. For tests and throw-away data only.
    pub no_sync: bool,
    /// The identity that is written to each segment. Opening a log with another identity fails. Zero matches any.
    pub cluster_id: u64,
    pub member_id: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: 4 << 20,
            removal_pause: Duration::from_secs(1),
            no_sync: false,
            cluster_id: 0,
            member_id: 0,
        }
    }
}

/// What the log held when it was opened.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    pub cluster_id: u64,
    pub member_id: u64,
    pub vote: Option<Bytes>,
    pub committed: Option<Bytes>,
    /// The last purged position, if any entry was ever purged.
    pub purged: Option<Position>,
    pub last: Option<Position>,
    /// True if the log ended with an incomplete write, which was removed.
    pub repaired: bool,
    /// Files in the directory that do not belong to the log.
    pub foreign: Vec<PathBuf>,
}

/// The member that a log belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub cluster_id: u64,
    pub member_id: u64,
    /// True if the log has no entry, and none was ever purged.
    pub is_empty: bool,
    /// True if the log has no entry, but contains a vote.
    pub has_voted: bool,
}

/// Returns the owner of the log in `dir`, if any segment header is readable. Changes nothing.
pub fn owner(disk: &dyn Disk, dir: &Path) -> Option<Owner> {
    let paths = disk.list(dir).ok()?;
    let segments: Vec<&PathBuf> = paths
        .iter()
        .filter(|path| parse_name(path).is_some())
        .collect();
    segments.iter().find_map(|path| {
        let file = disk.open(path, false).ok()?;
        let (header, _) = Header::read(&*file, path).ok()?;
        let state = match segments.len() {
            1 => recover::read_state(disk, path).ok(),
            _ => None,
        };
        let empty = state.filter(|state| state.last.is_none());
        Some(Owner {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            is_empty: empty.is_some(),
            has_voted: empty.is_some_and(|state| state.vote.is_some()),
        })
    })
}

/// The last position of the log in `dir`. `None` if there is no log, or it never had an entry. Changes nothing.
pub fn end(disk: &dyn Disk, dir: &Path) -> Result<Option<Position>> {
    let paths = match disk.list(dir) {
        Err(fault) if is_missing(&fault) => return Ok(None),
        paths => paths?,
    };
    match paths.iter().rfind(|path| parse_name(path).is_some()) {
        Some(newest) => Ok(recover::read_state(disk, newest)?.last),
        None => Ok(None),
    }
}

/// The log of a member. Its directory is locked while it is open.
pub struct Wal {
    shared: Arc<Shared>,
    /// The directory lock, held until [`Wal::close`].
    lock: Mutex<Option<DirLock>>,
}

impl Wal {
    /// Opens or creates the log in `dir` and starts its thread. `fatal` is called once, with the reason, when
    /// a write or sync fails.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        fatal: Box<dyn Fn(&Fault) + Send + Sync>,
    ) -> Result<(Wal, Recovered)> {
        assert!(
            options.segment_bytes.is_multiple_of(record::SECTOR as u64)
                && options.segment_bytes <= 1 << 30,
            "segment size {}",
            options.segment_bytes
        );
        disk.create_dir(dir)?;
        let lock = disk.lock(dir)?;
        let (writer, recovered) = Writer::open(disk, dir, options)?;
        if !recovered.foreign.is_empty() {
            tracing::warn!(files = ?recovered.foreign, "ignoring unknown files in the directory of the write-ahead log");
        }
        let shared = Arc::new(Shared {
            published: writer.published().clone(),
            queue: Mutex::new(Queue {
                next: recovered.last.map(|last| last.index + 1),
                after_purge: recovered.purged.map(|purged| purged.index + 1),
                removal: writer.next_removal(),
                ..Queue::default()
            }),
            work: Condvar::new(),
            drained: Condvar::new(),
            writer: Mutex::new(writer),
            worker: Worker::new(),
            fatal,
        });
        let for_worker = shared.clone();
        let started = shared.worker.start("wal", move || for_worker.run());
        started.map_err(|error| Fault::io("start the write-ahead log thread for", dir, error))?;
        let wal = Wal {
            shared,
            lock: Mutex::new(Some(lock)),
        };
        Ok((wal, recovered))
    }

    /// Queues entries; their indexes follow the last one without a gap. `done` is called when they are durable.
    /// Waits while the queue is full.
    pub fn append(&self, entries: Vec<Entry>, done: Done) {
        let bytes = entries
            .iter()
            .map(|entry| entry.data.len() + RECORD_BYTES)
            .sum();
        let mut queue = self.shared.reserve(bytes);
        for entry in &entries {
            let expected = queue.next.unwrap_or(entry.index);
            assert_eq!(entry.index, expected, "gap in the log");
            queue.next = Some(entry.index + 1);
        }
        let records = entries.into_iter().map(Record::Entry).collect();
        let done = Some(done);
        self.shared.submit(queue, Request { records, done });
    }

    /// Queues the vote; `done` is called when it is durable.
    pub fn save_vote(&self, vote: Bytes, done: Done) {
        let queue = self.shared.reserve(vote.len() + RECORD_BYTES);
        let request = Request {
            records: vec![Record::Vote(vote)],
            done: Some(done),
        };
        self.shared.submit(queue, request);
    }

    /// Queues the commit index. It becomes durable with the next sync.
    pub fn save_committed(&self, committed: Bytes) {
        let mut queue = self.shared.queue.lock();
        if queue.failed.is_none() {
            queue.committed = Some(committed);
        }
    }

    /// Queues the removal of every entry after `last` (all of them if `None`).
    pub fn truncate_after(&self, last: Option<Position>) {
        let mut queue = self.shared.reserve(RECORD_BYTES);
        let next = last.map(|last| last.index + 1).max(queue.after_purge);
        if next.is_some() && next >= queue.next {
            return;
        }
        queue.next = next;
        let kept = next.map_or(0, |next| next - 1);
        self.shared.published.cut(kept);
        let request = Request::without_callback(Record::Truncate(last));
        self.shared.submit(queue, request);
    }

    /// Queues the removal of entries up to `upto`; whole segments are recycled once nothing in them is needed.
    /// If `upto` is beyond the last entry, the log continues after `upto`.
    pub fn purge(&self, upto: Position) {
        let mut queue = self.shared.reserve(RECORD_BYTES);
        let after = upto.index + 1;
        queue.after_purge = queue.after_purge.max(Some(after));
        queue.next = queue.next.max(Some(after));
        let request = Request::without_callback(Record::Purge(upto));
        self.shared.submit(queue, request);
    }

    /// Reads durable entries from the start of `range`, up to about `max_bytes`, but at least one.
    ///
    /// Shows the log as of the last sync, without queued entries and truncations. Every entry up to `durable` can be
    /// read. Returns nothing if the first entry of the range is purged or not yet written.
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>> {
        self.shared.published.read(range, max_bytes)
    }

    /// The index up to which entries are durable on this member, or purged. A queued truncation lowers it immediately.
    pub fn durable(&self) -> u64 {
        self.shared.published.durable()
    }

    /// Returns true while an entry, a vote or a truncation is queued or being written.
    pub fn is_writing(&self) -> bool {
        let queue = self.shared.queue.lock();
        queue.busy || !queue.requests.is_empty()
    }

    /// Returns true if half of the queue is full. An append to a full queue blocks its thread.
    pub fn has_backlog(&self) -> bool {
        self.shared.queue.lock().bytes > queue::QUEUE_BYTES / 2
    }

    /// The index up to which the log must be purged to fit in `bytes`, accurate to one segment. `None` if it fits.
    pub fn surplus(&self, bytes: u64) -> Option<u64> {
        self.shared.published.index.read().surplus(bytes)
    }

    /// The bytes of the written entries after `index`, without purged ones. Visits each of them.
    pub fn bytes_after(&self, index: u64) -> usize {
        self.shared.published.index.read().bytes_after(index)
    }

    /// Returns statistics of the writes since the log was opened.
    #[cfg(test)]
    pub(crate) fn counters(&self) -> Counters {
        self.shared.writer.lock().counters()
    }

    /// Writes and syncs all queued records, then stops the thread and unlocks the directory.
    pub fn close(&self) -> Result<()> {
        if std::mem::replace(&mut self.shared.queue.lock().closing, true) {
            return Ok(());
        }
        self.shared.work.notify_all();
        let joined = self.shared.worker.finish(|| self.shared.write_queued());
        let failed = self.shared.queue.lock().failed.clone();
        let result = match (joined, failed) {
            (Ok(()), None) => self.shared.writer.lock().close(),
            (Ok(()), Some(fault)) => Err(Fault::Stopped(format!(
                "the write-ahead log failed earlier: {fault}"
            ))),
            (Err(_), _) => Err(Fault::Stopped("the write-ahead log thread panicked".into())),
        };
        self.shared.fail(Arc::new(Fault::Stopped(
            "the write-ahead log is closed".into(),
        )));
        self.lock.lock().take();
        result
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        if let Err(fault) = self.close() {
            tracing::warn!(error = %fault, "the write-ahead log was not closed cleanly; the next start checks and repairs its end");
        }
    }
}

#[cfg(test)]
mod tests;
