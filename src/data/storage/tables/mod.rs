//! The tables of a member: a write buffer in front of the [files].
//!
//! Writes are readable at once. A flush takes all buffered writes as one *generation*, waits until their log entries are
//! durable, and commits them. So the files are never ahead of the log, and after a crash they end with some generation.
//! A background thread flushes regularly, and rewrites the segments that compactions have left half dead.
//!
//! The history is written in order and never changed, so it needs no general engine such as redb (measured in
//! `docs/internals/storage.md`).

mod files;
mod format;
mod generation;
mod history;
mod journal;
mod salvage;
mod segment;
pub mod successor;

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_interfaces::tables::{Batch, Pair, Records, Result, ScanLimit, Table, View};
use kv_interfaces::{Fault, disk_space};
use kv_metrics as metrics;
use kv_runtime::{Worker, process_memory};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

pub(crate) use self::files::DB;
use self::files::{Files, Rewrite};
pub use self::files::{Stored, exists};
pub use self::format::check_format;
use self::generation::{Change, Generation};
use self::history::LastBlock;
pub use self::salvage::{Remains, Salvaged};
use self::segment::Key;
use crate::disk::{Disk, RealDisk, STEP_BYTES};
use crate::tables::successor::{Ready, Replaced};

#[derive(Clone, Debug)]
pub struct Options {
    /// Longest time a write stays only in the buffer.
    pub interval: Duration,
    /// With this many buffered bytes, flush without waiting for the interval.
    pub bytes: usize,
    /// The size at which a segment of small tables ends. Tests lower it.
    pub min_file_bytes: u64,
    /// A flush syncs a segment after this many bytes, because one large sync would delay the log's syncs.
    pub sync_bytes: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            // A flush takes three syncs, and writes about 50 KiB in addition to its data. A shorter interval wears out the
            // disk of a quiet member. With a longer one, a copy of the tables lacks more writes.
            interval: Duration::from_secs(5),
            bytes: capacity() / 4,
            min_file_bytes: 1 << 20,
            sync_bytes: STEP_BYTES,
        }
    }
}

/// A read of this many records or more can take several milliseconds. An async task does it on a blocking thread.
pub const SLOW_READ_RECORDS: usize = 64;

/// The bytes that a stored record takes in addition to its value.
pub const RECORD_OVERHEAD: usize = segment::ENTRY_BYTES;

/// How often a flush checks whether the log entries of its writes are durable.
const LOG_POLL: Duration = Duration::from_millis(1);

/// How long [`Tables::close`] waits for the log.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A writer blocks when this many bytes are buffered in addition to the generation that is being flushed.
fn capacity() -> usize {
    (process_memory::limit() / 64).clamp(2 << 20, 16 << 20)
}

pub type Durable = Box<dyn Fn() -> u64 + Send + Sync>;
pub type Fatal = Box<dyn Fn(Fault) + Send + Sync>;

/// All tables, shared by one writer and many readers.
pub struct Tables {
    shared: Arc<Shared>,
}

struct Shared {
    options: Options,
    durable: Durable,
    fatal: Fatal,
    /// Held for a commit, by the thread that needs it. `None` once the tables have [ended](Shared::ended).
    files: Mutex<Option<Files>>,
    contents: RwLock<Contents>,
    /// The bytes of [`Contents::active`], which can be read without the lock.
    waiting_bytes: AtomicUsize,
    /// Counts the beginnings and ends of the work on the files, so it is odd during such work.
    progress: AtomicU64,
    damage: OnceLock<Fault>,
    /// Why nothing is flushed any more: a failure, or closing.
    ended: OnceLock<Fault>,
    /// When the background thread has to run next.
    due: Mutex<Option<Instant>>,
    wake: Condvar,
    worker: Worker,
}

/// The layers of the tables, from the newest writes to the oldest.
struct Contents {
    active: Generation,
    /// The generation that is being flushed.
    frozen: Option<Arc<Generation>>,
    stored: Arc<Stored>,
    /// The value of [`Generation::batches`] that `stored` includes.
    stored_batches: u64,
}

impl Contents {
    fn buffered(&self) -> u64 {
        let frozen = self.frozen.as_ref().map_or(0, |frozen| frozen.bytes);
        (self.active.bytes + frozen) as u64
    }

    fn changes(&self, table: Table, from: &[u8], to: Option<&[u8]>, limit: usize) -> Vec<Change> {
        let older = self
            .frozen
            .iter()
            .flat_map(|frozen| frozen.range(table, from, to));
        generation::merge(self.active.range(table, from, to), older, limit)
    }
}

impl Tables {
    /// Opens or creates the tables in `dir`, for a member that does not run. They never wait for a log.
    pub fn open_offline(dir: &Path) -> Result<Tables> {
        Tables::without_log(Arc::new(RealDisk), dir)
    }

    pub(crate) fn without_log(disk: Arc<dyn Disk>, dir: &Path) -> Result<Tables> {
        // Small segments would be merged while the tables are filled. A low disk can still rewrite one of this size.
        let space = dir.ancestors().find_map(|dir| disk.free(dir));
        let file_bytes = space.map_or(0, |(_, size)| disk_space::low(size) / 8);

        let defaults = Options::default();
        let options = Options {
            min_file_bytes: defaults.min_file_bytes.max(file_bytes),
            sync_bytes: u64::MAX,
            ..defaults
        };

        // The writer learns of a failure from its next flush.
        let durable = Box::new(|| u64::MAX);
        let fatal = Box::new(|_| {});
        Tables::open(disk, dir, options, durable, fatal)
    }

    /// Opens or creates the tables in `dir`. `durable` returns the index up to which this member's log is synced. `fatal`
    /// is called when a file cannot be read or written.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        durable: Durable,
        fatal: Fatal,
    ) -> Result<Tables> {
        let files = Files::open(disk, dir, &options)?;
        let shared = Arc::new(Shared {
            options,
            durable,
            fatal,
            contents: RwLock::new(Contents {
                active: Generation::after(files.stored.applied, 0),
                frozen: None,
                stored: files.stored.clone(),
                stored_batches: 0,
            }),
            files: Mutex::new(Some(files)),
            waiting_bytes: AtomicUsize::new(0),
            progress: AtomicU64::new(0),
            damage: OnceLock::new(),
            ended: OnceLock::new(),
            due: Mutex::new(None),
            wake: Condvar::new(),
            worker: Worker::default(),
        });

        let for_thread = shared.clone();
        let started = shared.worker.start("tables", move || for_thread.run());
        started.map_err(|error| Fault::io("start the storage thread for", dir, error))?;
        Ok(Tables { shared })
    }

    /// Makes `batch` visible to readers. `applied` is the log index of the batch, and must never decrease. A new record
    /// must have a higher key than all earlier ones. Blocks while the buffer is full.
    pub fn write(&self, batch: Batch, applied: u64) {
        if batch.is_empty() {
            return;
        }

        if !self.has_capacity() {
            // A failure is reported through `fatal`, and by every later flush.
            self.flush().ok();
        }

        let shared = &self.shared;
        let (before, after) = {
            let active = &mut shared.contents.write().active;
            let before = active.bytes;
            active.apply(batch, applied);
            shared.waiting_bytes.store(active.bytes, Ordering::Relaxed);
            (before, active.bytes)
        };

        if before < shared.options.bytes && after >= shared.options.bytes {
            shared.schedule(Duration::ZERO);
        } else if before == 0 {
            shared.schedule(shared.options.interval);
        }
    }

    /// Like [`Tables::write`], for tables without a log. Fails once they have failed, so that no more data is buffered.
    pub fn load(&self, batch: Batch) -> Result<()> {
        self.write(batch, 0);
        self.shared.ended.get().cloned().map_or(Ok(()), Err)
    }

    fn stored(&self) -> Arc<Stored> {
        self.shared.contents.read().stored.clone()
    }

    fn waiting_bytes(&self) -> usize {
        self.shared.waiting_bytes.load(Ordering::Relaxed)
    }

    /// False while [`Tables::write`] would block. Async tasks wait for this instead of blocking the runtime.
    pub fn has_capacity(&self) -> bool {
        self.waiting_bytes() < capacity() || self.has_ended()
    }

    /// Returns true while only a few more megabytes can be written before [`Tables::write`] blocks.
    pub fn is_nearly_full(&self) -> bool {
        self.waiting_bytes() >= capacity() / 4 * 3
    }

    /// The first damage that was found since startup.
    pub fn damage(&self) -> Option<&Fault> {
        self.shared.damage.get()
    }

    /// A random ID that identifies these tables. It is chosen when they are created.
    pub fn id(&self) -> u64 {
        self.shared.contents.read().stored.id
    }

    /// The number of commits since the tables were created.
    pub fn commits(&self) -> u64 {
        self.shared.contents.read().stored.commits
    }

    /// The log index up to which the files hold everything durably. Later log entries must not be purged.
    pub fn flushed(&self) -> u64 {
        self.shared.contents.read().stored.applied
    }

    /// Returns whether the files are being written, and a number that changes when that ends.
    pub fn progress(&self) -> (bool, u64) {
        let progress = self.shared.progress.load(Ordering::Relaxed);
        (progress % 2 == 1, progress)
    }

    /// The bytes that are not flushed yet.
    pub fn buffered(&self) -> u64 {
        self.shared.contents.read().buffered()
    }

    /// The bytes of the files and of the buffer.
    pub fn size(&self) -> u64 {
        let contents = self.shared.contents.read();
        contents.stored.usage.total + contents.buffered()
    }

    /// Like [`Tables::size`], but without the deleted records.
    pub fn live(&self) -> u64 {
        let contents = self.shared.contents.read();
        contents.stored.usage.live() + contents.buffered()
    }

    /// An upper bound for the bytes of all revisions, with their keys and 8 more bytes for each.
    pub fn history_bytes(&self) -> u64 {
        let contents = self.shared.contents.read();
        contents.stored.history.usage().live() + contents.buffered()
    }

    /// Blocks until everything written so far is durable in the files.
    pub fn flush(&self) -> Result<()> {
        self.flush_while(|| true)
    }

    /// Like [`Tables::flush`], but waits for the log only while `may_wait` returns true.
    fn flush_while(&self, may_wait: impl Fn() -> bool) -> Result<()> {
        let shared = &self.shared;
        let batches = shared.contents.read().active.batches;
        let is_done = || shared.contents.read().stored_batches >= batches;

        while !is_done() {
            if shared.with_files(|files| Ok(is_done() || shared.commit(files)?))? {
                continue;
            }
            if !may_wait() || !shared.pause() {
                return Err(Fault::Stopped("the write-ahead log is closed".into()));
            }
        }
        Ok(())
    }

    /// Flushes, and removes the damaged blocks in which all records were deleted before this call. `is_deleted` gets the
    /// range of keys of a block. It is called without a lock.
    pub fn remove_damaged(&self, is_deleted: impl Fn(&Range<Key>) -> bool) -> Result<()> {
        self.flush()?;
        for keys in self
            .stored()
            .history
            .lost_ranges()
            .into_iter()
            .filter(is_deleted)
        {
            self.shared
                .with_files(|files| files.clear_lost(&keys.start))?;
        }
        Ok(())
    }

    /// Frees the disk space of all deleted data, and blocks until that is done. Reads, writes and flushes continue.
    pub fn defragment(&self) -> Result<()> {
        metrics::DEFRAG_INFLIGHT.inc();
        let result = metrics::BACKEND_DEFRAG.observe_closure_duration(|| self.rewrite_all());
        metrics::DEFRAG_INFLIGHT.dec();
        result
    }

    fn rewrite_all(&self) -> Result<()> {
        self.flush()?;
        let shared = &self.shared;
        let next = shared.with_files(|files| Ok(files.next_number))?;
        while shared.with_files(|files| files.rewrite(Rewrite::Before(next)))?? {}
        shared.with_files(Files::rewrite_journal)
    }

    /// Replaces the files with `ready`, and discards all buffered writes. The caller must not write meanwhile. Dropping
    /// the result deletes the old files.
    pub fn replace(&self, ready: Ready) -> Result<Replaced> {
        let shared = &self.shared;
        shared.with_files(|files| {
            let (disk, dir, replaced) = ready.install()?;
            *files = Files::open(disk, &dir, &shared.options)?;

            let mut contents = shared.contents.write();
            let batches = contents.active.batches;
            *contents = Contents {
                active: Generation::after(files.stored.applied, batches),
                frozen: None,
                stored: files.stored.clone(),
                stored_batches: batches,
            };
            shared.waiting_bytes.store(0, Ordering::Relaxed);
            Ok(replaced)
        })
    }

    /// Returns true after a failure or [`Tables::close`]. Nothing is flushed any more.
    pub fn has_ended(&self) -> bool {
        self.shared.ended.get().is_some()
    }

    /// Flushes, and stops the background thread. Changes that do not become durable in the log are not flushed.
    pub fn close(&self) -> Result<()> {
        let start = Instant::now();
        let flushed = self.flush_while(|| start.elapsed() < CLOSE_TIMEOUT);
        self.stop();
        match flushed {
            Err(Fault::Stopped(_)) => Ok(()),
            flushed => flushed,
        }
    }

    fn stop(&self) {
        let shared = &self.shared;
        shared.end(Fault::Stopped("the tables are closed".into()));
        // If the thread has panicked, the panic hook has reported that.
        shared.worker.finish(|| {}).ok();
        shared.files.lock().take();
    }

    /// Like [`View::get`], but does not read the block `last` again.
    fn get_after(&self, table: Table, key: &[u8], last: &mut LastBlock) -> Result<Option<Bytes>> {
        let stored = {
            let contents = self.shared.contents.read();
            let older = || contents.frozen.as_ref()?.get(table, key);
            if let Some(change) = contents.active.get(table, key).or_else(older) {
                return Ok(change.clone());
            }
            contents.stored.clone()
        };

        self.report(match table {
            Table::Revisions => stored.history.get(key, last),
            _ => stored.get(table, key),
        })
    }

    /// Handles a failed read. An I/O error stops the member, because the disk may fail every later read.
    fn report<T>(&self, read: Result<T>) -> Result<T> {
        match &read {
            Err(fault @ Fault::Io { .. }) => (self.shared.fatal)(fault.clone()),
            Err(fault) => self.note_damage(fault),
            Ok(_) => {}
        }
        read
    }
}

/// Dropping does not flush, like a crash. Call [`Tables::close`] to flush.
impl Drop for Tables {
    fn drop(&mut self) {
        self.stop();
    }
}

impl View for Tables {
    fn note_damage(&self, fault: &Fault) {
        if fault.is_damage() {
            self.shared.note_damage(fault);
        }
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.get_after(table, key, &mut None)
    }

    fn unverified_record(&self, from: &[u8]) -> Result<Option<Pair>> {
        self.report(self.stored().unverified_record(from))
    }

    fn records(&self) -> Records<'_> {
        let mut last = None;
        Box::new(move |key| self.get_after(Table::Revisions, key, &mut last))
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        mut budget: ScanLimit,
    ) -> Result<Vec<Pair>> {
        let mut found = Vec::new();
        let mut next = Some(Bytes::copy_from_slice(from));
        while let Some(from) = next.take()
            && !budget.is_spent()
            && to.is_none_or(|to| from < to)
        {
            let (mut buffered, stored) = {
                let contents = self.shared.contents.read();
                let buffered = contents.changes(table, &from, to, budget.pairs.saturating_add(1));
                (buffered, contents.stored.clone())
            };
            if buffered.len() > budget.pairs {
                next = buffered.pop().map(|(key, _)| key);
            }

            // Read additional pairs from the files, because each buffered deletion can hide one of them.
            let hidden = buffered.iter().filter(|(_, value)| value.is_none()).count();
            let wanted = ScanLimit {
                pairs: budget.pairs.saturating_add(hidden),
                ..budget
            };
            let pairs = stored.scan_page(table, &from, next.as_deref().or(to), wanted);
            let pairs = self.report(pairs)?;
            if let Some(after) = wanted.next_after(&pairs) {
                // The files may have more pairs, so later buffered changes are left for the next round.
                buffered.retain(|(key, _)| *key < after);
                next = Some(after.into());
            }

            overlay(buffered, pairs, &mut budget, &mut found);
        }
        Ok(found)
    }
}

impl Shared {
    /// Runs `work` on the files, and shows its result to the readers. An error ends the tables.
    fn with_files<T>(&self, work: impl FnOnce(&mut Files) -> Result<T>) -> Result<T> {
        let mut guard = self.files.lock();
        if let Some(fault) = self.ended.get() {
            return Err(fault.clone());
        }

        let files = guard.as_mut().expect("they are open until the tables end");
        self.progress.fetch_add(1, Ordering::Relaxed);
        let result = work(files);
        self.progress.fetch_add(1, Ordering::Relaxed);

        if let Some(damage) = files.damage.take() {
            self.note_damage(&damage);
        }
        match &result {
            Ok(_) => {
                // The old contents may close a removed file, which takes long. So drop them without the lock.
                let stored = files.stored.clone();
                let _old = std::mem::replace(&mut self.contents.write().stored, stored);
            }
            Err(fault) => {
                // Only the first reported fault counts. So report this one before Raft stops because of it.
                (self.fatal)(fault.clone());
                self.end(fault.clone());
            }
        }

        // A defragmentation takes the lock again at once, and must not keep a flush waiting.
        MutexGuard::unlock_fair(guard);
        result
    }

    /// Commits the oldest generation. Returns false if that has to wait for the log. The log will have its entries,
    /// because applied entries are committed and are never truncated.
    fn commit(&self, files: &mut Files) -> Result<bool> {
        let Some(generation) = self.freeze() else {
            return Ok(true);
        };
        if (self.durable)() < generation.applied {
            return Ok(false);
        }

        let timer = metrics::BACKEND_COMMIT.start_timer();
        files.write(&generation)?;
        timer.observe_duration();

        let mut contents = self.contents.write();
        let _old = std::mem::replace(&mut contents.stored, files.stored.clone());
        contents.frozen = None;
        contents.stored_batches = generation.batches;
        drop(contents);
        Ok(true)
    }

    /// Returns the generation to flush next, which no longer changes. `None` if nothing is buffered.
    fn freeze(&self) -> Option<Arc<Generation>> {
        let Contents { active, frozen, .. } = &mut *self.contents.write();
        if frozen.is_none() && active.bytes > 0 {
            let next = Generation::after(active.applied, active.batches);
            *frozen = Some(Arc::new(std::mem::replace(active, next)));
            self.waiting_bytes.store(0, Ordering::Relaxed);
        }
        frozen.clone()
    }

    /// Gives the log some time. Returns false if a simulated log has nothing left to do.
    fn pause(&self) -> bool {
        match self.worker.scheduler() {
            Some(scheduler) => {
                // The lock cancels the steps of these tables, which would schedule each other forever.
                let _files = self.files.lock();
                scheduler.give()
            }
            None => {
                std::thread::sleep(LOG_POLL);
                true
            }
        }
    }

    /// Makes the background thread run a [step](Shared::step) after `delay` at the latest.
    fn schedule(self: &Arc<Self>, delay: Duration) {
        if let Some(scheduler) = self.worker.scheduler() {
            let shared = self.clone();
            return scheduler.take(delay.max(LOG_POLL), move || {
                if !shared.files.is_locked() {
                    shared.step();
                }
            });
        }

        let mut due = self.due.lock();
        let at = Instant::now() + delay;
        if due.is_none_or(|due| at < due) {
            *due = Some(at);
            self.wake.notify_one();
        }
    }

    /// The main loop of the background thread.
    fn run(self: Arc<Self>) {
        let mut due = self.due.lock();
        while self.ended.get().is_none() {
            match *due {
                None => self.wake.wait(&mut due),
                Some(at) if at > Instant::now() => drop(self.wake.wait_until(&mut due, at)),
                Some(_) => {
                    *due = None;
                    MutexGuard::unlocked(&mut due, || self.step());
                }
            }
        }
    }

    /// Commits one generation, and rewrites one segment if that is due and fits on the disk.
    fn step(self: &Arc<Self>) {
        let is_unfinished = self.with_files(|files| {
            Ok(!self.commit(files)? || files.rewrite(Rewrite::HalfDead)?.unwrap_or(false))
        });

        // The active generation may have asked for this step, which has committed an older one.
        let waiting = self.waiting_bytes.load(Ordering::Relaxed);
        match is_unfinished {
            Ok(is_unfinished) if is_unfinished || waiting >= self.options.bytes => {
                self.schedule(LOG_POLL)
            }
            Ok(_) if waiting > 0 => self.schedule(self.options.interval),
            _ => {}
        }
    }

    fn end(&self, reason: Fault) {
        self.ended.get_or_init(|| reason);
        // The background thread checks `ended` under this lock, so it cannot miss the notification.
        let _due = self.due.lock();
        self.wake.notify_one();
    }

    fn note_damage(&self, fault: &Fault) {
        self.damage.get_or_init(|| {
            tracing::error!(
                error = %fault,
                "a stored record is damaged: requests that read it fail. This member stops once the others have a quorum \
                 without it. If there are none, repair the record or restore a backup"
            );
            fault.clone()
        });
    }
}

/// Appends two sorted lists to `merged`, as far as `budget` allows. For equal keys `buffered` wins, and its `None` hides
/// the key.
fn overlay(
    buffered: Vec<Change>,
    stored: Vec<Pair>,
    budget: &mut ScanLimit,
    merged: &mut Vec<Pair>,
) {
    merged.reserve(budget.pairs.min(buffered.len() + stored.len()));
    let mut buffered = buffered.into_iter().peekable();
    let mut stored = stored.into_iter().peekable();

    while !budget.is_spent() {
        let take_buffered = match (buffered.peek(), stored.peek()) {
            (Some((own, _)), Some((other, _))) => {
                if own == other {
                    stored.next();
                    continue;
                }
                own < other
            }
            (Some(_), None) => true,
            (None, Some(_)) => false,
            (None, None) => break,
        };

        let next = if take_buffered {
            buffered.next().and_then(|(key, value)| Some((key, value?)))
        } else {
            stored.next()
        };
        if let Some((key, value)) = next {
            budget.spend(&key, &value);
            merged.push((key, value));
        }
    }
}

#[cfg(test)]
mod tests;
