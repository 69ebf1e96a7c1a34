//! Writes the log. [`Wal`] queues records, and its thread passes them to the [`Writer`]. That collects them into a group,
//! writes and syncs the group, then runs the callbacks.
//!
//! A group never spans two segments. A callback runs only when all earlier records are durable and readable.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_interfaces::Fault;
use kv_interfaces::tables::Result;
use kv_metrics as metrics;
use kv_runtime::Worker;
use kv_text as text;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::index::{Change, Index, Published, Slot, State};
use super::record::{Group, Record, SECTOR, seal_sector};
use super::recover::{Found, Listing, droppable, is_droppable};
use super::segment::{Active, Header, Spares};
use super::{Done, Entry, Options, Position, Recovered};
use crate::disk::{DirLock, Disk};

/// The log of a member. Its directory is locked while it is open.
pub struct Wal {
    pub(super) shared: Arc<Shared>,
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
            options.segment_bytes.is_multiple_of(SECTOR as u64) && options.segment_bytes <= 1 << 30,
            "segment size {}",
            options.segment_bytes
        );

        disk.create_dir(dir)?;
        let lock = disk.lock(dir)?;
        let (writer, recovered) = Writer::open(disk, dir, options)?;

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
            worker: Worker::default(),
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

    /// Starts a write for the queued commit index, if there is one.
    pub fn write_committed(&self) {
        let mut queue = self.shared.queue.lock();
        if let Some(committed) = queue.committed.take() {
            let request = Request::without_callback(Record::Committed(committed));
            self.shared.submit(queue, request);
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
        self.shared.queue.lock().bytes > QUEUE_BYTES / 2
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

/// Callers block while the queued records have more bytes than this.
pub(super) const QUEUE_BYTES: usize = 32 << 20;
/// Bytes charged for each queued record in addition to its data.
const RECORD_BYTES: usize = 64;

/// Records to write, and an optional callback for when they are durable.
struct Request {
    records: Vec<Record>,
    done: Option<Done>,
}

impl Request {
    fn without_callback(record: Record) -> Request {
        Request {
            records: vec![record],
            done: None,
        }
    }
}

#[derive(Default)]
pub(super) struct Queue {
    requests: Vec<Request>,
    bytes: usize,
    /// The newest commit index. It is added to the next write.
    committed: Option<Bytes>,
    /// Index that the next entry must have.
    next: Option<u64>,
    /// The index after the last purged entry. An empty log continues there.
    after_purge: Option<u64>,
    /// True while the log's thread is writing.
    busy: bool,
    /// If a purged segment is waiting to be removed, how long to wait before removing it.
    pub(super) removal: Option<Duration>,
    /// Used only in simulations: true while a step that writes the queued records is scheduled.
    scheduled: bool,
    closing: bool,
    failed: Option<Arc<Fault>>,
}

impl Queue {
    /// Returns true if no log record waits to be written.
    fn is_idle(&self) -> bool {
        self.requests.is_empty() && !(self.closing && self.committed.is_some())
    }

    /// Takes all queued requests, followed by the commit index.
    fn take(&mut self) -> Vec<Request> {
        self.bytes = 0;
        let mut requests = std::mem::take(&mut self.requests);
        let committed = self.committed.take().map(Record::Committed);
        requests.extend(committed.map(Request::without_callback));
        requests
    }
}

pub(super) struct Shared {
    /// The operations that wait to be written, in order.
    pub(super) queue: Mutex<Queue>,
    /// Notified when there is something to write.
    work: Condvar,
    /// Notified when the queue was emptied.
    drained: Condvar,
    /// The writer of the log.
    pub(super) writer: Mutex<Writer>,
    published: Arc<Published>,
    worker: Worker,
    fatal: Box<dyn Fn(&Fault) + Send + Sync>,
}

impl Shared {
    /// Blocks while the log's write queue is full. Then adds `bytes` to the size of the queue, and returns its lock.
    fn reserve(&self, bytes: usize) -> MutexGuard<'_, Queue> {
        let mut queue = self.queue.lock();
        while queue.failed.is_none() && queue.bytes > QUEUE_BYTES {
            match self.worker.scheduler() {
                // A simulation has no thread to wait for.
                Some(_) => MutexGuard::unlocked(&mut queue, || self.write_queued()),
                None => self.drained.wait(&mut queue),
            }
        }
        queue.bytes += bytes;
        queue
    }

    fn submit(self: &Arc<Self>, mut queue: MutexGuard<'_, Queue>, request: Request) {
        if let Some(fault) = queue.failed.clone() {
            drop(queue);
            if let Some(done) = request.done {
                done(Err(fault));
            }
            return;
        }

        queue.requests.push(request);
        drop(queue);

        let Some(turns) = self.worker.scheduler() else {
            self.work.notify_one();
            return;
        };
        // A simulation has no thread to wake, and schedules a write step instead.
        if !std::mem::replace(&mut self.queue.lock().scheduled, true) {
            let for_worker = self.clone();
            turns.take(Duration::ZERO, move || {
                for_worker.queue.lock().scheduled = false;
                for_worker.write_queued();
            });
        }
    }

    /// The thread's main loop. Writes queued records until the log is closed.
    fn run(&self) {
        let mut queue = self.queue.lock();
        loop {
            if !queue.is_idle() {
                self.write(&mut queue, Queue::take);
            } else if queue.closing {
                return;
            } else {
                self.wait_for_work(&mut queue);
            }
        }
    }

    /// Sleeps until notified. If the log stays idle for the removal pause, removes a purged segment.
    fn wait_for_work(&self, queue: &mut MutexGuard<'_, Queue>) {
        let Some(pause) = queue.removal else {
            return self.work.wait(queue);
        };
        if self.work.wait_for(queue, pause).timed_out() && queue.is_idle() {
            self.write(queue, |_| Vec::new());
        }
    }

    /// Writes the queued records in a simulation, where the log has no thread.
    fn write_queued(&self) {
        let mut queue = self.queue.lock();
        if !queue.is_idle() {
            self.write(&mut queue, Queue::take);
        }
    }

    /// Writes the requests that `take` returns. The queue is unlocked meanwhile.
    fn write(&self, queue: &mut MutexGuard<'_, Queue>, take: fn(&mut Queue) -> Vec<Request>) {
        let batch = take(queue);
        self.drained.notify_all();

        queue.busy = true;
        let removal = MutexGuard::unlocked(queue, || self.write_batch(batch));
        queue.busy = false;

        // After a failed write, remove no more segments: a removal flushes the writer, which would repeat that write.
        queue.removal = removal.filter(|_| queue.failed.is_none());
    }

    /// Writes a batch, and returns [`Writer::next_removal`].
    fn write_batch(&self, batch: Vec<Request>) -> Option<Duration> {
        let mut writer = self.writer.lock();
        let mut batch = batch.into_iter();
        let mut written = Ok(());
        for request in batch.by_ref() {
            written = request
                .records
                .iter()
                .try_for_each(|record| writer.add(record));
            if let Some(done) = request.done {
                writer.on_durable(done);
            }
            if written.is_err() {
                break;
            }
        }

        if let Err(fault) = written.and_then(|()| writer.flush()) {
            let fault = Arc::new(fault);
            (self.fatal)(&fault);
            let waiting = writer.take_waiting();
            let rest = batch.filter_map(|request| request.done);
            for done in waiting.into_iter().chain(rest) {
                done(Err(fault.clone()));
            }
            self.fail(fault);
        }

        writer.next_removal()
    }

    /// Fails all queued and future requests. The first fault is the one that is reported.
    fn fail(&self, fault: Arc<Fault>) {
        let mut queue = self.queue.lock();
        let fault = queue.failed.get_or_insert(fault).clone();
        let waiting = queue.take();
        drop(queue);

        self.drained.notify_all();
        for done in waiting.into_iter().filter_map(|request| request.done) {
            done(Err(fault.clone()));
        }
    }
}

/// The collected records are written once they reach this many bytes, so that the buffer and the duration of one write
/// stay bounded.
const GROUP_BYTES: usize = 4 << 20;
/// A newly allocated segment is filled with zeros this far ahead of the log, so that most syncs update no metadata.
const AHEAD_BYTES: u64 = 128 << 10;
/// Zeros are written ahead of the log only for writes of up to this many bytes. For larger writes, the file system's
/// metadata updates cost less than writing the zeros.
const FILLED_GROUP: usize = 4 << 10;
/// So many writes in a row must be that small. Under load, one small write would cause zeros for many large ones.
const FILLED_RUN: u64 = 8;
const _: () = assert!(FILLED_GROUP < GROUP_BYTES);
/// A sync that takes longer than this is logged as a warning, as in etcd.
const WARN_SYNC: Duration = Duration::from_secs(1);

/// Statistics since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    /// The number of writes to the log. One write can hold many records.
    pub(crate) writes: u64,
    pub(crate) syncs: u64,
    /// The number of segment files created.
    pub(crate) segments: u64,
}

pub(crate) struct Writer {
    options: Options,
    spares: Spares,
    published: Arc<Published>,
    /// The vote, the commit index and the purge point, with which the next segment starts. Includes the effect of
    /// records that are collected but not yet written.
    state: State,
    active: Active,
    group: Group,
    /// The changes to the in-memory index that take effect once the collected records are durable.
    changes: Vec<Change>,
    /// The callbacks to run once the collected records are durable.
    waiting: Vec<Done>,
    counters: Counters,
    /// When a segment was last removed.
    removed: Option<Instant>,
    /// The value of [`Counters::writes`] from which on zeros may be written ahead. See [`FILLED_RUN`].
    fill_from: u64,
}

impl Writer {
    /// Recovers the log in `dir`, or creates one.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
    ) -> Result<(Writer, Recovered)> {
        let listing = Listing::of(&*disk, dir)?;
        let found = listing.recover(&*disk, dir, &options)?;
        let mut spares = Spares::new(disk, dir, options.segment_bytes, options.no_sync);
        let found = match found {
            Some(found) => found,
            None => fresh(&mut spares, &options)?,
        };

        let recovered = found.summary();
        let options = Options {
            cluster_id: found.cluster_id,
            member_id: found.member_id,
            ..options
        };
        let published = Published::new(spares.disk.clone(), found.index, found.state.last);
        let mut writer = Writer {
            options,
            spares,
            published: Arc::new(published),
            state: found.state,
            active: found.active,
            group: Group::new(),
            changes: Vec::new(),
            waiting: Vec::new(),
            counters: Counters::default(),
            removed: None,
            fill_from: 0,
        };

        writer.retire()?;
        Ok((writer, recovered))
    }

    pub(crate) fn published(&self) -> &Arc<Published> {
        &self.published
    }

    #[cfg(test)]
    pub(crate) fn counters(&self) -> Counters {
        self.counters
    }

    /// If a segment holds only purged entries, how long to wait before removing it.
    pub(crate) fn next_removal(&self) -> Option<Duration> {
        let purged = self.state.purged?.index;
        let has_purged_segment = is_droppable(&self.published.index.read().files, purged);
        has_purged_segment.then_some(self.options.removal_pause)
    }

    /// Adds a record to the next write. First writes the collected records if the buffer or the segment is full.
    pub(crate) fn add(&mut self, record: &Record) -> Result<()> {
        let full = |writer: &Writer| {
            writer.active.end + writer.group.len_with(record) as u64 > writer.options.segment_bytes
        };
        if !self.group.is_empty() && (self.group.len() >= GROUP_BYTES || full(self)) {
            self.flush()?;
        }

        if self.group.is_empty() {
            self.group.begin(self.active.end, self.active.chain);
            // A record larger than a segment gets an oversized segment of its own.
            if full(self) && self.active.end > self.active.start {
                self.roll()?;
                self.group.begin(self.active.end, self.active.chain);
            }
        }

        let location = self.group.push(record);
        self.state.note(record);
        self.changes.push(match record {
            Record::Entry(entry) => {
                Change::Entry(entry.index, Slot::new(self.active.sequence, location))
            }
            other => Change::Other(other.clone()),
        });
        Ok(())
    }

    /// Registers `done` to be called once all records added so far are durable.
    pub(crate) fn on_durable(&mut self, done: Done) {
        self.waiting.push(done);
    }

    /// Removes and returns the callbacks that still wait for their records to become durable.
    pub(crate) fn take_waiting(&mut self) -> Vec<Done> {
        std::mem::take(&mut self.waiting)
    }

    /// Syncs all added records, makes them readable, runs the callbacks and retires purged segments, in this order.
    pub(crate) fn flush(&mut self) -> Result<()> {
        if !self.group.is_empty() {
            self.write_group()?;
            self.publish();
        }
        assert!(
            self.changes.is_empty(),
            "records are readable before their callbacks run"
        );

        for done in self.waiting.drain(..) {
            done(Ok(()));
        }
        self.retire()
    }

    fn write_group(&mut self) -> Result<()> {
        let started = Instant::now();
        let active = &mut self.active;
        let (bytes, chain) = self.group.seal(active.group + 1);
        let end = active.end + bytes.len() as u64;
        active.file.write_at(bytes, active.end)?;

        if bytes.len() > FILLED_GROUP {
            self.fill_from = self.counters.writes + FILLED_RUN;
        }
        let is_quiet = self.counters.writes >= self.fill_from;
        let needs_zeros = end > active.filled && end < self.options.segment_bytes;
        if is_quiet && needs_zeros {
            let upto = self.options.segment_bytes.min(end + AHEAD_BYTES);
            active.file.write_at(&vec![0; (upto - end) as usize], end)?;
            active.filled = upto;
        }

        self.counters.writes += 1;
        metrics::WAL_WRITE.observe(started.elapsed().as_secs_f64());
        metrics::WAL_WRITE_BYTES.add((end - active.end) as i64);

        if !self.options.no_sync {
            let started = Instant::now();
            active.file.sync()?;
            let took = started.elapsed();

            self.counters.syncs += 1;
            metrics::WAL_FSYNC.observe(took.as_secs_f64());
            if took > WARN_SYNC {
                let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
                metrics::SLOW_SYNC.set(now.as_secs() as i64);
                tracing::warn!(
                    took = %text::format_duration(took),
                    "expected-duration" = %text::format_duration(WARN_SYNC),
                    "slow fdatasync"
                );
            }
        }

        active.end = end;
        active.group += 1;
        active.chain = chain;
        self.group.begin(end, chain);
        Ok(())
    }

    /// Adds the records that were just synced to the log's in-memory index, which makes them visible to readers.
    fn publish(&mut self) {
        let mut index = self.published.index.write();
        let mut truncations = 0;
        for change in self.changes.drain(..) {
            match change {
                Change::Entry(at, slot) => index.push(at, slot),
                Change::Other(record) => {
                    index.apply(&record);
                    truncations += usize::from(matches!(record, Record::Truncate(_)));
                }
            }
        }
        drop(index);

        self.published.advance(self.state.last, truncations);
    }

    /// Keeps fully purged segments as spare files for reuse, or removes one if there are enough spares. The purge point
    /// must be durable.
    fn retire(&mut self) -> Result<()> {
        let (Some(purged), Some(pause)) = (self.state.purged, self.next_removal()) else {
            return Ok(());
        };

        let wanted = self.spares.wanted();
        let removes = self.removed.is_none_or(|at| at.elapsed() >= pause);
        let limit = wanted + usize::from(removes);
        if limit == 0 {
            return Ok(());
        }

        let dropped = droppable(&mut self.published.index.write().files, purged.index, limit);
        if dropped.len() > wanted {
            self.removed = Some(Instant::now());
        }
        let dropped: Vec<_> = dropped.into_iter().map(|old| old.path).collect();
        self.spares.retire(&dropped)
    }

    fn roll(&mut self) -> Result<()> {
        assert!(self.changes.is_empty(), "a group never spans two segments");

        let header = Header {
            sequence: self.active.sequence + 1,
            first_index: next_index(&self.state),
            cluster_id: self.options.cluster_id,
            member_id: self.options.member_id,
            group: self.active.group + 1,
            previous_chain: self.active.chain,
            last: self.state.last,
        };
        let next = Active::begin(&mut self.spares, &header, &self.state.records())?;
        let before = std::mem::replace(&mut self.active, next);

        let has_space = before.end + SECTOR as u64 <= self.options.segment_bytes;
        if has_space && !self.options.no_sync {
            // Mark the old segment's end with a sector whose group number follows the new segment's header. If the
            // later segments are lost, recovery then reports damage instead of accepting a shorter log. The new segment
            // is already durable.
            let mut sector = [0; SECTOR];
            seal_sector(&mut sector, before.end / SECTOR as u64, header.group + 1, 0);
            before.file.write_at(&sector, before.end)?;
        }

        let Active { sequence, path, .. } = &self.active;
        let mut index = self.published.index.write();
        index.add_file(*sequence, path, self.options.segment_bytes);
        self.counters.segments += 1;
        Ok(())
    }

    /// Removes the spare segment files. Flush the writer before this call, and do not use it afterwards.
    pub(crate) fn close(&mut self) -> Result<()> {
        assert!(self.group.is_empty(), "closed with records to write");
        self.spares.clear()
    }
}

fn next_index(state: &State) -> u64 {
    state.last.map_or(0, |last| last.index + 1)
}

/// The first segment of a new log.
fn fresh(spares: &mut Spares, options: &Options) -> Result<Found> {
    let header = Header {
        sequence: 0,
        first_index: 0,
        cluster_id: options.cluster_id,
        member_id: options.member_id,
        group: 0,
        previous_chain: 0,
        last: None,
    };

    let active = Active::begin(spares, &header, &[])?;
    let mut index = Index::default();
    index.add_file(active.sequence, &active.path, options.segment_bytes);
    Ok(Found {
        cluster_id: options.cluster_id,
        member_id: options.member_id,
        state: State::default(),
        index,
        active,
        repaired: false,
    })
}
