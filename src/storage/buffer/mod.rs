//! The tables of a member: a write buffer in front of an engine.
//!
//! Writes are readable immediately. A dedicated thread writes them to the engine later (`buffer/engine_thread.rs`). The
//! thread takes all buffered writes as one *generation*, which the engine stores atomically. Reads merge the buffer and
//! the engine. A writer that is faster than the engine blocks (back-pressure).
//!
//! Every value carries a checksum over table, key and value, checked on every read from the engine.

mod engine_thread;
mod generation;
mod record;

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_base::Fault;
use kv_base::tables::{Batch, Budget, Engine, Pair, Result, Table, View};
use kv_runtime::process_memory;
use kv_runtime::worker::Worker;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use self::generation::{Change, Generation};
use self::record::Live;
use super::engine::OpenEngine;
use super::engine::slot::EngineSlot;
use super::engine::upkeep::{Condition, Upkeep};
use super::free_space::FreeSpace;
use super::successor::{Ready, Replaced};

/// The engine thread answers each request once, so with one slot it never waits for the caller.
const REPLIES: usize = 1;

/// Options that decide when the write buffer is flushed to the engine.
#[derive(Clone, Debug)]
pub struct Options {
    /// Longest time a write stays only in the buffer.
    pub interval: Duration,
    /// With this many buffered bytes, flush without waiting for the interval.
    pub bytes: usize,
}

impl Default for Options {
    /// By default, the write buffer is rarely flushed to the engine. Each flush takes about six syncs, which delay the
    /// log's syncs, and rewrites the engine's last page.
    fn default() -> Options {
        Options {
            interval: Duration::from_secs(1),
            bytes: min_backlog_bytes() / 2,
        }
    }
}

/// A read of this many records or more counts as slow: it takes several milliseconds.
pub const SLOW_READ_RECORDS: usize = 64;

/// Returns the number of compacted records after which the engine has to flush. Each can make it load a page, and pages of
/// 16 KiB then take an eighth of the memory limit.
pub fn deletions_per_flush() -> usize {
    (process_memory::limit() / (128 << 10)).max(1024)
}

/// A writer blocks when this many bytes are buffered in addition to the generation that is being flushed. A flush holds
/// about three copies of them, so a small memory limit lowers it.
fn min_backlog_bytes() -> usize {
    (process_memory::limit() / 64).clamp(2 << 20, 16 << 20)
}

/// The same limit while the engine is reopened or defragmented, if memory allows. That can take seconds.
const MAX_BACKLOG_BYTES: usize = 256 << 20;

pub type Durable = Box<dyn Fn() -> u64 + Send + Sync>;
pub type Fatal = Box<dyn Fn(Fault) + Send + Sync>;

/// All tables, shared by the apply loop (the only writer) and readers.
pub struct Tables {
    shared: Arc<Shared>,
}

impl Tables {
    /// Opens the tables of a member that does not run. They never wait for a log. A failure of the engine is reported
    /// only by the next flush.
    pub fn open_offline(engine: impl Into<OpenEngine>) -> Result<Tables> {
        Tables::open(
            engine,
            Options::default(),
            Box::new(|| u64::MAX),
            Box::new(|_| {}),
        )
    }

    /// Starts the engine thread. `durable` returns the index up to which this member's log has been synced;
    /// `fatal` is called once, with the reason, when the engine fails.
    pub fn open(
        engine: impl Into<OpenEngine>,
        options: Options,
        durable: Durable,
        fatal: Fatal,
    ) -> Result<Tables> {
        let engine: OpenEngine = engine.into();
        let live = Live::read(&*engine)?;
        let id = record::id(&*engine, &live)?;
        let shared = Arc::new(Shared {
            id: AtomicU64::new(id),
            engine: EngineSlot::new(engine),
            options,
            durable,
            fatal,
            damage: OnceLock::new(),
            free_space: OnceLock::new(),
            buffer: RwLock::default(),
            waiting_bytes: AtomicUsize::new(0),
            backlog_bytes: AtomicUsize::new(min_backlog_bytes()),
            flushed: AtomicU64::new(live.applied),
            flushes: AtomicU64::new(0),
            live: Mutex::new(live),
            control: Mutex::default(),
            work: Condvar::new(),
            done: Condvar::new(),
            worker: Worker::new(),
        });
        let for_thread = shared.clone();
        let started = shared
            .worker
            .start("engine", move || engine_thread::run(&for_thread));
        started.map_err(|error| {
            Fault::io("start the storage thread for", shared.engine.path(), error)
        })?;
        Ok(Tables { shared })
    }

    /// From now on, writes stay in the buffer while the disk is full, or the engine is [read-only](Tables::read_only).
    pub fn pause_while_unwritable(&self, space: Arc<FreeSpace>) {
        self.shared.free_space.get_or_init(|| space);
    }

    /// The first damage that was found since startup.
    pub fn damage(&self) -> Option<&Fault> {
        self.shared.damage.get()
    }

    /// Returns the damage that prevents all further flushes, if any.
    pub fn read_only(&self) -> Option<Fault> {
        self.damage().and_then(|_| self.shared.engine.read_only())
    }

    /// A random ID that identifies these tables. It is chosen when they are created.
    pub fn id(&self) -> u64 {
        self.shared.id.load(Ordering::Acquire)
    }

    /// Returns how many key-value pairs the engine held at the last flush: first in [`Table::Revisions`], then in all
    /// other tables. `None` for data from an older version, which did not count them separately.
    pub fn pairs(&self) -> Option<(u64, u64)> {
        let live = self.shared.live.lock();
        let others = live.others?;
        Some((live.pairs.saturating_sub(others), others))
    }

    /// Makes `batch` visible to readers. `applied` is the log index of the batch, and must never decrease. Blocks while
    /// the engine is too far behind.
    pub fn write(&self, batch: Batch, applied: u64) {
        if batch.is_empty() {
            return;
        }
        self.shared.wait_for_capacity();
        let (was_empty, bytes) = {
            let mut buffer = self.shared.buffer.write();
            let was_empty = buffer.active.is_empty();
            buffer.active.apply(batch, applied);
            let bytes = buffer.active.bytes;
            self.shared.waiting_bytes.store(bytes, Ordering::Relaxed);
            (was_empty, bytes)
        };
        let full = bytes >= self.shared.options.bytes;
        if was_empty || full {
            self.shared.notify_work(full);
        }
    }

    /// False while [`Tables::write`] would block. Async tasks wait for this instead of blocking the runtime.
    pub fn has_capacity(&self) -> bool {
        self.shared.has_capacity() || self.shared.control.lock().check().is_err()
    }

    /// Returns true while only a few more megabytes can be written before [`Tables::write`] blocks.
    pub fn is_nearly_full(&self) -> bool {
        let waiting = self.shared.waiting_bytes.load(Ordering::Relaxed);
        waiting + min_backlog_bytes() / 4 >= self.shared.backlog_bytes.load(Ordering::Relaxed)
    }

    /// Returns true while the write buffer is at least half full. Callers should then delay background writes, or all
    /// writes will soon block.
    pub fn is_behind(&self) -> bool {
        self.shared.waiting_bytes.load(Ordering::Relaxed) >= min_backlog_bytes() / 2
    }

    /// True if reading this many records can take several milliseconds or more. An async task then has to read them
    /// on a blocking thread.
    pub fn is_slow_read(&self, records: usize) -> bool {
        records >= SLOW_READ_RECORDS
            || records > 0 && self.shared.engine.condition() == Condition::Busy
    }

    /// Estimates the memory of the engine's own index. A reopen and an incoming snapshot need as much again.
    pub fn index_bytes(&self) -> usize {
        self.shared.engine.index_bytes()
    }

    /// Log index up to which the engine holds everything durably. Later log entries must not be purged.
    pub fn flushed(&self) -> u64 {
        self.shared.flushed.load(Ordering::Acquire)
    }

    /// Returns whether the engine is flushing or freeing memory, and a number that changes when that ends. The flushed log
    /// index would not do: a compaction does not advance it.
    pub fn progress(&self) -> (bool, u64) {
        let flushes = self.shared.flushes.load(Ordering::Relaxed);
        (flushes % 2 == 1, flushes)
    }

    /// Blocks until everything written so far is durable in the engine. Fails if the disk is full, or the engine is
    /// read-only.
    pub fn flush(&self) -> Result<()> {
        let shared = &self.shared;
        let batches = shared.buffer.read().active.batches;
        let mut control = shared.control.lock();
        control.flush_upto = control.flush_upto.max(batches);
        control.refusal = None;
        shared.wake_engine_thread(&mut control);
        while control.persisted < batches {
            control.check()?;
            if let Some(fault) = &control.refusal {
                return Err(fault.clone());
            }
            shared.done.wait(&mut control);
        }
        Ok(())
    }

    /// Returns the bytes of the keys and values that are not deleted or overwritten. All buffered bytes are included.
    pub fn live(&self) -> u64 {
        let buffer = self.shared.buffer.read();
        self.shared.live.lock().bytes + buffer.bytes()
    }

    /// Bytes that are not yet flushed to the engine.
    pub fn buffered(&self) -> u64 {
        self.shared.buffer.read().bytes()
    }

    /// Returns the size of the engine's files in bytes, and the size of the live data: see [`Tables::live`].
    pub fn size(&self) -> Result<(u64, u64)> {
        Ok((self.shared.engine.size()?, self.live()))
    }

    /// Returns unused space to the file system; blocks until done. See [`Engine::compact`].
    pub fn compact(&self) -> Result<()> {
        let (reply, wait) = mpsc::sync_channel(REPLIES);
        {
            let mut control = self.shared.control.lock();
            control.check()?;
            control.compactions.push(reply);
            self.shared.wake_engine_thread(&mut control);
        }
        match wait.recv() {
            Ok(result) => result,
            Err(_) => self.shared.control.lock().check(),
        }
    }

    /// Blocks until the engine thread has finished its current work, which can take a long time.
    pub fn wait_idle(&self) {
        let (reply, wait) = mpsc::sync_channel(REPLIES);
        {
            let mut control = self.shared.control.lock();
            if control.check().is_err() {
                return;
            }
            control.settling.push(reply);
            self.shared.wake_engine_thread(&mut control);
        }
        // Ignore the error: it means that the engine thread has exited, so there is no work to wait for.
        let _ = wait.recv();
    }

    /// Returns true once the engine thread has failed or exited. The tables are then unusable.
    pub fn has_ended(&self) -> bool {
        self.shared.control.lock().check().is_err()
    }

    /// Replaces the engine with `ready` and discards all buffered writes. The caller must not write meanwhile.
    /// Dropping the result deletes the old files.
    pub fn replace(&self, ready: Ready) -> Result<Replaced> {
        let (reply, wait) = mpsc::sync_channel(REPLIES);
        {
            let mut control = self.shared.control.lock();
            control.check()?;
            control.replacement = Some((ready, reply));
            self.shared.wake_engine_thread(&mut control);
        }
        match wait.recv() {
            Ok(result) => result,
            Err(_) => self.shared.control.lock().check().map(|()| Vec::new()),
        }
    }

    /// Reads everything the engine holds, verifies each checksum and the number of pairs.
    pub fn check(&self) -> Result<()> {
        self.flush()?;
        record::check(&self.shared.engine).map(drop)
    }

    /// Flushes and stops the engine thread. Changes that are not durable in the log by then are not flushed.
    /// Afterwards, reads from the engine fail.
    pub fn close(&self) -> Result<()> {
        self.stop(Stop::Flushed);
        self.shared.engine.close();
        self.shared.control.lock().failure()
    }

    fn stop(&self, how: Stop) {
        {
            let mut control = self.shared.control.lock();
            control.stop.get_or_insert(how);
            self.shared.wake_engine_thread(&mut control);
        }
        // If the thread panicked, the panic hook has reported it and `control.failed` is set.
        let _ = self.shared.worker.finish(|| {});
    }
}

/// Dropping does not flush, like a crash. Call [`Tables::close`] to flush.
impl Drop for Tables {
    fn drop(&mut self) {
        self.stop(Stop::Immediately);
    }
}

impl View for Tables {
    fn note_damage(&self, fault: &Fault) {
        if fault.is_damage() {
            self.shared.note_damage(fault);
        }
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        if let Some(change) = self.shared.buffer.read().get(table, key) {
            return Ok(change.clone());
        }
        let engine = &self.shared.engine;
        let found = engine.get(table, key).and_then(|sealed| {
            let value = sealed.map(|sealed| record::unseal(engine.path(), table, key, sealed));
            value.transpose()
        });
        self.shared.check(found)
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        mut budget: Budget,
    ) -> Result<Vec<Pair>> {
        let mut found = Vec::new();
        let mut from = Bytes::copy_from_slice(from);
        while !budget.is_spent() && to.is_none_or(|to| from < to) {
            let step = self.shared.scan(table, &from, to, &mut budget, &mut found);
            match step? {
                ControlFlow::Continue(next) => from = next,
                ControlFlow::Break(()) => break,
            }
        }
        Ok(found)
    }
}

struct Shared {
    /// The random ID of these tables. See [`Tables::id`].
    id: AtomicU64,
    engine: EngineSlot,
    options: Options,
    durable: Durable,
    fatal: Fatal,
    damage: OnceLock<Fault>,
    /// The free disk space. If set, nothing is written to the engine while its disk is full.
    free_space: OnceLock<Arc<FreeSpace>>,
    /// Writes that are not yet in the engine. The apply loop adds them, and the engine thread takes them.
    buffer: RwLock<Buffer>,
    /// The size of the active write buffer in bytes. This copy can be read without the lock.
    waiting_bytes: AtomicUsize,
    /// Writers block when `waiting_bytes` reaches this.
    backlog_bytes: AtomicUsize,
    flushed: AtomicU64,
    /// Counts the beginnings and ends of the work on the engine, so it is odd during such work.
    flushes: AtomicU64,
    /// The number and size of the live pairs, as of the last flush.
    live: Mutex<Live>,
    /// Requests to the engine thread, and its progress.
    control: Mutex<Control>,
    /// Wakes the engine thread.
    work: Condvar,
    /// Wakes callers that wait for the engine thread.
    done: Condvar,
    worker: Worker,
}

#[derive(Default)]
struct Buffer {
    active: Generation,
    /// The buffered writes that are being flushed to the engine. They no longer change.
    frozen: Option<Arc<Generation>>,
}

impl Buffer {
    fn bytes(&self) -> u64 {
        let frozen = self.frozen.as_ref().map_or(0, |frozen| frozen.bytes);
        (self.active.bytes + frozen) as u64
    }

    fn get(&self, table: Table, key: &[u8]) -> Option<&Option<Bytes>> {
        let older = || self.frozen.as_ref()?.get(table, key);
        self.active.get(table, key).or_else(older)
    }

    fn changes(&self, table: Table, from: &[u8], to: Option<&[u8]>, limit: usize) -> Vec<Change> {
        let newer = self.active.range(table, from, to);
        match &self.frozen {
            Some(frozen) => generation::merge(newer, frozen.range(table, from, to), limit),
            None => generation::merge(newer, std::iter::empty(), limit),
        }
    }
}

#[derive(Clone, Copy)]
enum Stop {
    Flushed,
    Immediately,
}

/// Requests to the engine thread, and its progress.
#[derive(Default)]
struct Control {
    /// Since when the engine thread has had work to do. The work is either a buffered write, or freeing memory that
    /// scans have used.
    waiting_since: Option<Instant>,
    full: bool,
    flush_upto: u64,
    /// The number of write batches that were flushed to the engine so far.
    persisted: u64,
    /// Why the last flush was refused: a full disk, or a read-only engine.
    refusal: Option<Fault>,
    no_space_logged: Option<Instant>,
    compactions: Vec<mpsc::SyncSender<Result<()>>>,
    settling: Vec<mpsc::SyncSender<()>>,
    replacement: Option<(Ready, mpsc::SyncSender<Result<Replaced>>)>,
    stop: Option<Stop>,
    /// True once the engine thread has exited.
    ended: bool,
    failed: Option<Fault>,
    /// Only in a simulation: whether the engine thread's work is running now, and when it is scheduled to run next.
    busy: bool,
    scheduled_at: Option<Instant>,
}

impl Control {
    fn failure(&self) -> Result<()> {
        self.failed
            .as_ref()
            .map_or(Ok(()), |fault| Err(fault.clone()))
    }

    /// Fails if the engine thread has failed or exited.
    fn check(&self) -> Result<()> {
        self.failure()?;
        if self.ended {
            return Err(Fault::Stopped("the storage engine is closed".into()));
        }
        Ok(())
    }

    /// True if a caller is waiting for the engine thread.
    fn is_awaited(&self) -> bool {
        self.flush_upto > self.persisted
            || !self.compactions.is_empty()
            || !self.settling.is_empty()
            || self.replacement.is_some()
            || self.stop.is_some()
    }
}

impl Shared {
    fn has_capacity(&self) -> bool {
        self.waiting_bytes.load(Ordering::Relaxed) < self.backlog_bytes.load(Ordering::Relaxed)
    }

    fn wait_for_capacity(self: &Arc<Self>) {
        if self.has_capacity() {
            return;
        }
        let mut control = self.control.lock();
        while !self.has_capacity() && control.check().is_ok() {
            self.worker.wait(&mut control, &self.done, |control| {
                control.flush_upto = control.flush_upto.max(control.persisted + 1);
                self.wake_engine_thread(control);
            });
        }
    }

    fn notify_work(self: &Arc<Self>, full: bool) {
        let mut control = self.control.lock();
        let must_wake = full || control.waiting_since.is_none();
        control.waiting_since.get_or_insert_with(Instant::now);
        control.full |= full;
        if must_wake {
            self.worker
                .call(&self.work, |turns| self.schedule_step(turns, &mut control));
        }
    }

    /// Wakes the engine thread before the caller waits for it. In a simulation, the calling thread does the work
    /// instead.
    fn wake_engine_thread(self: &Arc<Self>, control: &mut MutexGuard<'_, Control>) {
        self.worker.call(&self.work, |_| {
            while control.is_awaited() && !control.ended && !control.busy {
                MutexGuard::unlocked(control, || self.step());
            }
        });
    }

    /// Appends the first key-value pairs of a key range to `found`. Returns the key at which to continue, if the range
    /// may have more pairs.
    fn scan(
        self: &Arc<Self>,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: &mut Budget,
        found: &mut Vec<Pair>,
    ) -> Result<ControlFlow<(), Bytes>> {
        let limit = budget.pairs;
        let mut buffered = {
            let buffer = self.buffer.read();
            buffer.changes(table, from, to, limit.saturating_add(1))
        };
        let mut next = if buffered.len() > limit {
            buffered.pop().map(|(key, _)| key)
        } else {
            None
        };
        // Read additional pairs from the engine, because each buffered deletion can hide one of them.
        let hidden = buffered.iter().filter(|(_, value)| value.is_none()).count();
        let end = next.as_deref().or(to);
        let pairs = limit.saturating_add(hidden);
        let checksums = pairs.saturating_mul(record::CHECKSUM_BYTES);
        let wanted = Budget {
            pairs,
            bytes: budget.bytes.saturating_add(checksums),
        };
        let sealed = self.engine.scan_page(table, from, end, wanted);
        let sealed = self.check(sealed)?;
        if let Some((last, _)) = sealed.last()
            && wanted.is_spent_by(&sealed)
        {
            // The engine may have more pairs after `last`, so later buffered changes are left for the next call.
            buffered.retain(|(key, _)| key <= last);
            next = Some([&last[..], &[0]].concat().into());
        }
        if self.engine.condition() == Condition::NeedsRefresh {
            self.notify_work(false);
        }
        let stored = sealed.into_iter().map(|(key, sealed)| {
            let value = record::unseal(self.engine.path(), table, &key, sealed)?;
            Ok((key, value))
        });
        let stored = self.check(stored.collect::<Result<Vec<Pair>>>())?;
        found.extend(overlay(buffered, stored, budget));
        Ok(next.map_or(ControlFlow::Break(()), ControlFlow::Continue))
    }

    /// Handles a failed read. An I/O error stops the member, because the engine may fail every later read.
    fn check<T>(&self, read: Result<T>) -> Result<T> {
        match &read {
            Err(fault @ Fault::Io { .. }) => (self.fatal)(fault.clone()),
            Err(fault @ Fault::Damaged { .. }) => self.note_damage(fault),
            _ => {}
        }
        read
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

/// Merges two sorted lists as far as `budget` allows. For equal keys `buffered` wins, and its `None` hides the key.
pub(super) fn overlay(
    buffered: Vec<(Bytes, Option<Bytes>)>,
    stored: Vec<Pair>,
    budget: &mut Budget,
) -> Vec<Pair> {
    let mut merged = Vec::with_capacity(budget.pairs.min(buffered.len() + stored.len()));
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
    merged
}

#[cfg(test)]
mod tests;
