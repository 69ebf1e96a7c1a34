//! The default engine: sled 1.0.0-alpha.124. It is only reliable if used as follows.
//!
//! - There is one tree, and one thread commits and flushes. So no batch spans a flush, and leaf merges never overlap a
//!   batch. Readers only count the bytes they load. sled's own flush thread is set to sleep forever: if it were
//!   disabled, dropping an iterator would flush on the reader's thread.
//! - An iterator reports its leaves to sled's cache in groups of 32, and forgets the rest when it is dropped. The cache
//!   never evicts those leaves. So a scan also reads each key with a point read, which reports the leaf.
//! - A leaf that was written stays in memory until the handle is dropped. So the handle is reopened after
//!   [`REOPEN_BYTES`] written or [`REOPEN_READ_BYTES`] loaded by scans, or less often if reopening is slow. The
//!   committing thread does this when everything is flushed. Readers meanwhile use the files directly ([`Direct`]).
//! - Single removals merge the leaves that they empty, but batches do not. So keys are deleted one by one, in groups of
//!   [`REMOVAL_BATCH`], while readers are blocked.
//! - A leaf is always rewritten as a whole, so long values are split into chunks with their own keys ([`chunks`]).
//! - Opening runs the program `sync` twice, which waits for every disk of the machine, even a slow or dead one. If
//!   `PATH` has no such program, sled skips it and still syncs its own files: see [`hide_sync`].
//! - After an error the handle is leaked: dropping it would flush, and abort the process if that fails.
//! - One damaged leaf fails all later calls. The engine is then read-only, and readers use the files directly.

mod chunks;
mod direct;
mod files;
mod metadata;
mod slabs;
mod watchdog;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Once, OnceLock};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use kv_base::tables::{Batch, Budget, Engine, Pair, Removed, Result, Table, View, Write};
use kv_base::{Fault, metrics};
use kv_runtime::process_memory;
use parking_lot::{Mutex, MutexGuard, RwLock};
use sled::InlineArray;

use self::chunks::{CHUNK_TAG, Chunks, WHOLE};
use self::direct::{Direct, StoredPair};
use self::metadata::Metadata;
use self::watchdog::Watchdog;
use super::marker::{EngineFiles, Flush};
use super::upkeep::{Condition, Upkeep};
use super::{Kind, PREFIX, marker};

/// The number of pairs in a leaf. It is small, because an uncached read decompresses a whole leaf.
const FANOUT: usize = 8;

/// The size in bytes of sled's cache of decompressed leaves.
const CACHE_BYTES: usize = 32 << 20;

/// The memory in bytes that sled's index takes for each leaf.
const INDEX_BYTES_PER_LEAF: usize = 400;

/// After this many bytes were written, sled is reopened, because it frees written leaves only then.
const REOPEN_BYTES: usize = 32 << 20;

/// After scans have loaded this many bytes, sled is reopened if the process has grown by as much. That frees
/// the scanned leaves that its cache has missed.
const REOPEN_READ_BYTES: usize = 64 << 20;

/// The pause between two reopens of sled, as a multiple of the last reopen's duration. That duration grows with the
/// size of the data.
const REOPEN_PAUSE_FACTOR: u32 = 4;
/// A reopen that takes this long can delay writes. Such reopens get at most a hundredth of the time, if memory allows.
const SLOW_REOPEN: Duration = Duration::from_millis(250);
const SLOW_REOPEN_PAUSE_FACTOR: u32 = 100;
/// Once the written or scanned bytes reach this multiple of their limit, sled is reopened without waiting for the pause
/// between reopens.
const REOPEN_MAX_FACTOR: usize = 8;

/// How often a reopen tries to read sled's metadata. An attempt fails if sled's metadata thread replaces a file meanwhile.
const DIRECT_ATTEMPTS: usize = 3;

/// How long a reopen waits for sled's threads to unlock the directory.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// How many reads can run in sled at the same time. Each needs its own `Db` handle, which serves one thread at a time.
const READERS: usize = 4;

/// How many keys are removed in one step. Readers are blocked during a step, which takes a few milliseconds.
const REMOVAL_BATCH: usize = 256;

/// The maximum number of flushes in [`Engine::compact`]. Each flush moves some of sled's leaves into free space in its
/// files.
const COMPACT_ROUNDS: usize = 64;

/// The key that stores the number of the last flush.
const SEQUENCE: &[u8] = &[0, 0];

type Db = sled::Db<FANOUT>;

pub(crate) struct Sled {
    db: PathBuf,
    /// The open sled handles. `None` after a failed reopen.
    handles: RwLock<Option<Handles>>,
    /// Serves readers while sled is reopened, and after it has found damage. A reader holds this lock before and while it
    /// holds `handles`.
    direct: RwLock<Option<Direct>>,
    /// Serializes commits, flushes and reopens.
    writer: Mutex<Writer>,
    /// True if any value was ever split into chunks. If false, a write need not read the old value to remove its
    /// chunks.
    chunks: AtomicBool,
    /// When sled was last opened, and how long that took. It is not part of `writer`, because [`Upkeep::condition`]
    /// reads it and must not wait for a flush.
    opened: Mutex<Opened>,
    /// The bytes that scans have loaded since sled was last opened.
    read_bytes: AtomicUsize,
    /// The number of leaves when sled was last opened.
    leaves: AtomicUsize,
    /// The first error that sled has returned.
    broken: OnceLock<Fault>,
    watchdog: Arc<Watchdog>,
}

struct Handles {
    /// The sled handle that is used for commits and flushes.
    writer: Mutex<Db>,
    /// The sled handles for readers. Each read takes a free handle, or waits for a random one.
    readers: [Mutex<Db>; READERS],
}

struct Writer {
    engine_files: EngineFiles,
    sequence: u64,
    dirty: bool,
    written: usize,
    /// The lowest measured size of the process since sled was opened.
    lowest_size: usize,
    /// True if the disk needs the blocks of sled's free slots.
    needs_blocks: bool,
}

/// When sled was last opened, and how long that took. Both decide how soon it may be reopened.
#[derive(Clone, Copy)]
struct Opened {
    at: Instant,
    took: Duration,
}

impl Opened {
    fn since(start: Instant) -> Opened {
        let at = Instant::now();
        Opened {
            at,
            took: at - start,
        }
    }

    /// Returns true if a slow reopen should wait while there is plenty of memory.
    fn is_postponed(self, written: usize) -> bool {
        self.took > SLOW_REOPEN
            && self.at.elapsed() < self.took * SLOW_REOPEN_PAUSE_FACTOR
            && written < REOPEN_BYTES * REOPEN_MAX_FACTOR
    }

    /// Returns true if sled should be reopened to free memory, `age` after it was opened and with `bytes` written or
    /// scanned since. The threshold is `limit` bytes, or a multiple of it if the last reopen was recent.
    fn is_old(self, age: Duration, bytes: usize, limit: usize) -> bool {
        if age >= self.took * REOPEN_PAUSE_FACTOR {
            bytes >= limit
        } else {
            bytes >= limit * REOPEN_MAX_FACTOR
        }
    }
}

impl Sled {
    pub(crate) fn open(dir: &Path) -> Result<Sled> {
        limit_threads();
        let engine_files = EngineFiles::claim(Kind::Sled, dir)?;
        let db = engine_files.db.clone();
        sync_previous_writes(&db);
        let last = engine_files.marker.last();
        if last.sequence > 0 {
            files::verify(&db, last)?;
        }
        let start = Instant::now();
        let handle = open(&db)?;
        let opened = Opened::since(start);
        let watchdog = Watchdog::start(&db);
        let sequence = watchdog.during(0, || read_sequence(Source::Sled(&handle), &db))?;
        engine_files.verify(sequence)?;
        let first = watchdog.during(0, || handle.range([CHUNK_TAG]..).next());
        let chunks = match first.transpose().map_err(|error| fault(&db, error))? {
            Some((key, _)) => key.first() == Some(&CHUNK_TAG),
            None => false,
        };
        Ok(Sled {
            leaves: Metadata::read(&db, usize::MAX)?.offsets().count().into(),
            db,
            handles: RwLock::new(Some(Handles::of(handle))),
            direct: RwLock::new(None),
            writer: Mutex::new(Writer {
                engine_files,
                sequence,
                dirty: false,
                written: 0,
                lowest_size: process_memory::resident(),
                needs_blocks: false,
            }),
            chunks: AtomicBool::new(chunks),
            opened: Mutex::new(opened),
            read_bytes: AtomicUsize::new(0),
            broken: OnceLock::new(),
            watchdog,
        })
    }

    /// Like [`Sled::read_once`], but changes to the files if sled has found damage. Only reads of a damaged leaf fail.
    fn read<T>(&self, read: impl Fn(Source<'_>) -> std::io::Result<T>) -> Result<T> {
        let damage = match self.read_once(&read) {
            Err(fault) if fault.is_damage() => fault,
            found => return found,
        };
        let writer = self.writer.lock();
        if self.direct.read().is_none() {
            let files = self.load_direct(writer.sequence).map_err(|_| damage)?;
            *self.direct.write() = Some(files);
        }
        drop(writer);
        self.read_once(read)
    }

    /// Locks the writer, unless sled has failed. After a failed flush, the next one would never return.
    fn writer(&self) -> Result<MutexGuard<'_, Writer>> {
        let writer = self.writer.lock();
        self.broken.get().cloned().map_or(Ok(writer), Err)
    }

    /// Calls `read` with one of the sled handles that are reserved for readers, or with the files during a reopen. The
    /// watchdog exits the process if a call in sled loops forever.
    fn read_once<T>(&self, read: impl Fn(Source<'_>) -> std::io::Result<T>) -> Result<T> {
        let direct = self.direct.read();
        if let Some(Ok(found)) = direct.as_ref().map(|files| read(Source::Files(files))) {
            return Ok(found);
        }
        let handles = self.handles.read();
        let (reader, db) = handles.as_ref().ok_or_else(|| closed(&self.db))?.reader();
        let read = self.watchdog.during(reader, || read(Source::Sled(&db)));
        read.map_err(|error| self.broken(error))
    }

    /// Returns true if sled should be reopened now to free memory. `bytes` were written or scanned since it was opened,
    /// and `limit` is the usual threshold for them.
    fn is_due(&self, bytes: usize, limit: usize) -> bool {
        if bytes < limit {
            return false;
        }
        let opened = *self.opened.lock();
        opened.is_old(opened.at.elapsed(), bytes, limit)
    }

    /// Implements [`Upkeep::refresh`] for a process that may use `memory_limit` bytes.
    fn refresh_within(&self, memory_limit: usize) -> Result<()> {
        let mut writer = self.writer()?;
        // Report a failed compaction now. Otherwise it would go unnoticed until the next write.
        if self.handles.read().is_none() {
            return Err(closed(&self.db));
        }
        if self.needs_reopen(&mut writer, memory_limit) {
            self.reopen(&mut writer)
        } else {
            Ok(())
        }
    }

    fn needs_reopen(&self, writer: &mut Writer, memory_limit: usize) -> bool {
        // Skip the pause between reopens while memory is short. Written leaves could otherwise fill the memory until
        // writes are rejected, and without a write, nothing would free them.
        // The growth of the process counts too, because `written` lacks the other pairs of the written leaves.
        let size = process_memory::resident();
        writer.lowest_size = writer.lowest_size.min(size);
        let growth = size - writer.lowest_size;
        // The cache evicts nearly all scanned leaves, so scans alone rarely need a reopen.
        if growth < REOPEN_READ_BYTES.min(memory_limit / 16)
            && self.condition() == Condition::NeedsRefresh
        {
            self.read_bytes.store(0, Ordering::Relaxed);
        }
        let kept = writer.written.max(growth);
        let used = process_memory::used();
        let is_short = used >= memory_limit / 5 * 4;
        // Above half of the limit, written leaves take memory that clients need.
        let is_due = if used >= memory_limit / 2 {
            writer.written >= REOPEN_BYTES.max(memory_limit / 16)
                || self.is_due(writer.written, REOPEN_BYTES)
        } else {
            self.is_due(writer.written, REOPEN_BYTES)
                && !self.opened.lock().is_postponed(writer.written)
        };
        let due = is_due
            || (is_short && writer.written > 0 && kept >= memory_limit / 16)
            || (is_short && writer.written >= REOPEN_BYTES)
            || writer.needs_blocks
            || self.condition() == Condition::NeedsRefresh;
        // Reopen only if everything is flushed: a reopen would make unflushed commits durable.
        due && !writer.dirty
    }

    fn broken(&self, error: std::io::Error) -> Fault {
        self.broken.get_or_init(|| fault(&self.db, error)).clone()
    }

    /// Converts `batch` to puts and removals in sled's tree.
    fn plan(&self, batch: &Batch) -> Result<Plan> {
        let mut changes = Vec::with_capacity(batch.writes.len());
        for write in &batch.writes {
            let value = match write {
                Write::Put { table, value, .. } => Some((*table, value)),
                Write::Delete { .. } => None,
            };
            changes.push((super::full_key(write.table(), write.key()), value));
        }
        // The changes are almost always sorted already. The last change of a key wins.
        changes.sort_by(|a, b| a.0.cmp(&b.0));
        changes.dedup_by(|later, earlier| {
            let same = later.0 == earlier.0;
            if same {
                earlier.1 = later.1;
            }
            same
        });
        let mut plan = Plan::default();
        for (key, value) in changes {
            let old = if self.chunks.load(Ordering::Relaxed) {
                self.read_once(|db| db.get(&key))?
            } else {
                None
            };
            let new = value.and_then(|(table, value)| Chunks::for_value(table, value.len()));
            match value {
                Some((_, value)) => plan.put(&key, value, new.as_ref()),
                None => plan.remove(key.clone()),
            }
            if let Some(old) = old.and_then(|stored| Chunks::parse(&stored)) {
                let unused = old.keys(&key).skip(old.overwritten_by(new));
                unused.for_each(|chunk| plan.remove(chunk));
            }
        }
        Ok(plan)
    }

    /// Closes and reopens sled, which frees the leaves that it holds in memory.
    fn reopen(&self, writer: &mut Writer) -> Result<()> {
        let start = Instant::now();
        self.flush_until_idle(COMPACT_ROUNDS)?;
        let direct = self.load_direct(writer.sequence).inspect_err(|error| {
            tracing::warn!(%error, "reads from disk wait until the storage engine is reopened");
        });
        *self.direct.write() = direct.ok();
        let replaced = self.replace_handles(writer);
        *self.direct.write() = None;
        replaced?;
        let metadata = Metadata::read(&self.db, usize::MAX)?;
        let leaves = metadata.offsets().count();
        self.leaves.store(leaves, Ordering::Relaxed);
        slabs::trim(&self.db, &metadata)?;
        if std::mem::take(&mut writer.needs_blocks) {
            slabs::punch_holes(&self.db, &metadata)?;
        }
        // Free it before the size of the process is measured.
        drop(metadata);
        (writer.written, writer.lowest_size) = (0, process_memory::resident());
        let opened = Opened::since(start);
        *self.opened.lock() = opened;
        self.read_bytes.store(0, Ordering::Relaxed);
        tracing::debug!(path = %self.db.display(), took = ?opened.took, "engine reopened");
        Ok(())
    }

    /// Prepares reads from sled's files, and checks that they see the flush with the number `sequence`.
    fn load_direct(&self, sequence: u64) -> Result<Direct> {
        let load = || Direct::load(&self.db);
        let direct = (1..DIRECT_ATTEMPTS).fold(load(), |loaded, _| loaded.or_else(|_| load()))?;
        if read_sequence(Source::Files(&direct), &self.db)? == sequence {
            Ok(direct)
        } else {
            Err(Fault::damaged(
                self.db.display().to_string(),
                "the files lack the last flush",
            ))
        }
    }

    fn replace_handles(&self, writer: &Writer) -> Result<()> {
        let mut handles = self.handles.write();
        let _timer = metrics::DEFRAG_BLOCKING.start_timer();
        drop(handles.take());
        let deadline = Instant::now() + REOPEN_TIMEOUT;
        let db = loop {
            match open(&self.db) {
                // The metadata thread of the closed sled instance may still hold the directory lock. Retry until it
                // exits.
                Err(Fault::InUse(_)) if Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(1));
                }
                opened => break opened?,
            }
        };
        writer
            .engine_files
            .verify(read_sequence(Source::Sled(&db), &self.db)?)?;
        *handles = Some(Handles::of(db));
        Ok(())
    }

    /// Flushes until sled has nothing left to write or move, so that dropping the handle writes nothing.
    fn flush_until_idle(&self, rounds: usize) -> Result<()> {
        let handles = self.handles.read();
        let db = handles.as_ref().ok_or_else(|| closed(&self.db))?;
        for _ in 0..rounds {
            let stats = db.writer.lock().flush();
            if stats.map_err(|error| self.broken(error))?.objects_flushed == 0 {
                break;
            }
        }
        Ok(())
    }

    fn flush_with(&self, writer: &mut Writer) -> Result<()> {
        if !writer.dirty {
            return Ok(());
        }
        let sequence = writer.sequence + 1;
        {
            let handles = self.handles.read();
            let db = handles.as_ref().ok_or_else(|| closed(&self.db))?;
            let db = db.writer.lock();
            db.insert(SEQUENCE, sequence.to_be_bytes().as_slice())
                .and_then(|_| db.flush())
                .map_err(|error| self.broken(error))?;
        }
        let (log, log_bytes) = files::newest_log(&self.db)?;
        writer.engine_files.marker.record(Flush {
            sequence,
            log,
            log_bytes,
        })?;
        writer.sequence = sequence;
        writer.dirty = false;
        Ok(())
    }
}

impl Drop for Sled {
    fn drop(&mut self) {
        if self.broken.get().is_some() {
            std::mem::forget(self.handles.get_mut().take());
        }
    }
}

impl View for Sled {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let key = super::full_key(table, key);
        let found = self.read(|db| match db.get(&key)? {
            Some(stored) => assemble(db, &key, &stored).map(Some),
            None => Ok(None),
        })?;
        found
            .map(|value| value.ok_or_else(|| incomplete(&self.db)))
            .transpose()
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: Budget,
    ) -> Result<Vec<Pair>> {
        let Some((from, to)) = super::bounds(table, from, to) else {
            return Ok(Vec::new());
        };
        if budget.is_spent() {
            return Ok(Vec::new());
        }
        let (found, leaves) = self.read(|db| {
            let (mut found, mut budget) = (Vec::new(), budget);
            let before = db.loaded_leaves();
            for pair in db.range(&from)? {
                let (key, stored) = pair?;
                if key[..] >= to[..] {
                    break;
                }
                let value = assemble(db, &key, &stored)?;
                let key = &key[PREFIX..];
                budget.spend(key, value.as_deref().unwrap_or_default());
                found.push((Bytes::copy_from_slice(key), value));
                if budget.is_spent() {
                    break;
                }
            }
            Ok((found, db.loaded_leaves().saturating_sub(before)))
        })?;
        let sizes = found
            .iter()
            .map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
        let average = sizes.sum::<usize>() / found.len().max(1);
        let loaded = leaves as usize * FANOUT * average;
        self.read_bytes.fetch_add(loaded, Ordering::Relaxed);
        found
            .into_iter()
            .map(|(key, value)| Ok((key, value.ok_or_else(|| incomplete(&self.db))?)))
            .collect()
    }
}

impl Engine for Sled {
    fn path(&self) -> &Path {
        &self.db
    }

    fn commit(&self, batch: &Batch) -> Result<Removed> {
        let mut writer = self.writer()?;
        let plan = self.plan(batch)?;
        writer.written += plan.bytes;
        writer.dirty = true;
        if plan.chunks {
            self.chunks.store(true, Ordering::Relaxed);
        }
        let mut removed = Removed::default();
        let result = if plan.removals.is_empty() && !plan.chunks {
            let handles = self.handles.read();
            let db = handles.as_ref().ok_or_else(|| closed(&self.db))?;
            db.writer.lock().apply_batch(plan.puts)
        } else {
            // Block readers, because removals and chunks take several steps. Release the lock between groups of
            // removals.
            let mut removals = plan.removals.chunks(REMOVAL_BATCH);
            let mut puts = Some(plan.puts);
            loop {
                let mut handles = self.handles.write();
                let db = handles.as_mut().ok_or_else(|| closed(&self.db))?;
                let db = db.writer.get_mut();
                let step = puts.take().map_or(Ok(()), |puts| db.apply_batch(puts));
                let slice = removals.next().unwrap_or_default();
                let mut slice = slice.iter();
                let step =
                    step.and_then(|()| slice.try_for_each(|key| remove(db, key, &mut removed)));
                if step.is_err() || removals.len() == 0 {
                    break step;
                }
            }
        };
        match result {
            Ok(()) => Ok(removed),
            Err(error) => Err(self.broken(error)),
        }
    }

    fn flush(&self) -> Result<()> {
        self.flush_with(&mut *self.writer()?)
    }

    fn size(&self) -> Result<u64> {
        super::disk_bytes(&self.db)
    }

    fn compact(&self) -> Result<()> {
        let mut writer = self.writer()?;
        self.flush_with(&mut writer)?;
        self.reopen(&mut writer)
    }
}

impl Upkeep for Sled {
    fn refresh(&self) -> Result<()> {
        self.refresh_within(process_memory::limit())
    }

    fn is_refresh_due(&self) -> bool {
        self.needs_reopen(&mut self.writer.lock(), process_memory::limit())
    }

    fn note_growth(&self, bytes: usize) {
        self.writer.lock().written += bytes;
    }

    fn note_low_disk(&self) {
        self.writer.lock().needs_blocks = true;
    }

    fn read_only(&self) -> Option<Fault> {
        self.broken.get().filter(|fault| fault.is_damage()).cloned()
    }

    fn index_bytes(&self) -> usize {
        self.leaves.load(Ordering::Relaxed) * INDEX_BYTES_PER_LEAF
    }

    fn condition(&self) -> Condition {
        let has_direct = || {
            self.direct
                .try_read()
                .is_some_and(|direct| direct.is_some())
        };
        if (self.handles.is_locked_exclusive() || self.broken.get().is_some()) && !has_direct() {
            Condition::Busy
        } else if self.is_due(self.read_bytes.load(Ordering::Relaxed), REOPEN_READ_BYTES) {
            Condition::NeedsRefresh
        } else {
            Condition::Ready
        }
    }
}

/// Where a reader finds the pairs.
#[derive(Clone, Copy)]
enum Source<'a> {
    Sled(&'a Db),
    Files(&'a Direct),
}

type Pairs<'a> = Box<dyn Iterator<Item = std::io::Result<StoredPair>> + 'a>;

impl<'a> Source<'a> {
    fn get(self, key: &[u8]) -> std::io::Result<Option<InlineArray>> {
        match self {
            Source::Sled(db) => db.get(key),
            Source::Files(files) => files.get(key),
        }
    }

    /// Returns the pairs from the key `from` on. There is no upper bound, because sled would read all leaves after it.
    fn range(self, from: &'a [u8]) -> std::io::Result<Pairs<'a>> {
        let db = match self {
            Source::Sled(db) => db,
            Source::Files(files) => return Ok(Box::new(files.range(from))),
        };
        // The point reads let sled's cache evict the leaves that the iterator loads: see the module comment.
        db.get(from)?;
        Ok(Box::new(db.range(from..).map(|pair| {
            let (key, stored) = pair?;
            db.get(&key)?;
            Ok((key, stored))
        })))
    }

    /// The number of leaves that sled has loaded into its cache.
    fn loaded_leaves(self) -> u64 {
        match self {
            Source::Sled(db) => db.stats().cache.cache_misses,
            Source::Files(_) => 0,
        }
    }
}

/// The puts and removals in sled's tree that a batch is converted to.
#[derive(Default)]
struct Plan {
    puts: sled::Batch,
    removals: Vec<Vec<u8>>,
    /// True if at least one value of the batch is split into chunks.
    chunks: bool,
    bytes: usize,
}

impl Plan {
    fn put(&mut self, key: &[u8], value: &[u8], chunks: Option<&Chunks>) {
        self.bytes += key.len() + value.len();
        let Some(chunks) = chunks else {
            return self.puts.insert(key, [&[WHOLE], value].concat());
        };
        self.chunks = true;
        self.puts.insert(key, chunks.header());
        for (key, chunk) in chunks.keys(key).zip(value.chunks(chunks.chunk_bytes())) {
            self.puts.insert(key, chunk);
        }
    }

    fn remove(&mut self, key: Vec<u8>) {
        self.bytes += key.len();
        self.removals.push(key);
    }
}

impl Handles {
    fn of(db: Db) -> Handles {
        Handles {
            readers: std::array::from_fn(|_| Mutex::new(db.clone())),
            writer: Mutex::new(db),
        }
    }

    /// Locks one of the sled handles for readers, and returns it with its index.
    fn reader(&self) -> (usize, MutexGuard<'_, Db>) {
        let mut readers = self.readers.iter().enumerate();
        let free = readers.find_map(|(at, reader)| Some((at, reader.try_lock()?)));
        free.unwrap_or_else(|| {
            let any = fastrand::usize(..READERS);
            (any, self.readers[any].lock())
        })
    }
}

/// Removes a key, and counts it in `removed` unless it is the key of a chunk.
fn remove(db: &Db, key: &[u8], removed: &mut Removed) -> std::io::Result<()> {
    if let Some(stored) = db.remove(key)?
        && key[0] != CHUNK_TAG
    {
        let length = Chunks::parse(&stored).map_or(stored.len() - 1, |chunks| chunks.length);
        removed.add(&key[PREFIX..], length);
    }
    Ok(())
}

/// Decodes `stored` and joins its chunks. `None` if the encoding is invalid or a chunk is missing.
fn assemble(db: Source<'_>, key: &[u8], stored: &InlineArray) -> std::io::Result<Option<Bytes>> {
    if let [WHOLE, value @ ..] = &stored[..] {
        return Ok(Some(Bytes::copy_from_slice(value)));
    }
    let Some(chunks) = Chunks::parse(stored) else {
        return Ok(None);
    };
    let mut value = BytesMut::new();
    for key in chunks.keys(key) {
        match db.get(&key)? {
            Some(chunk) => value.extend_from_slice(&chunk),
            None => return Ok(None),
        }
    }
    Ok((value.len() == chunks.length).then(|| value.freeze()))
}

/// Changes `PATH` so that sled cannot find the program `sync`. The process then finds no program by name alone. Must be
/// called before a second thread starts.
#[expect(unsafe_code, reason = "there is no safe way to change the environment")]
pub(super) fn hide_sync() {
    // An unset PATH would search the default directories, and an empty one the working directory.
    // SAFETY: there is no other thread that could read the environment.
    unsafe { std::env::set_var("PATH", "/dev/null") };
}

/// Syncs the file system of `db`, so that what the previous process wrote is durable before new writes depend on it.
/// Runs once per process.
fn sync_previous_writes(db: &Path) {
    static ONCE: Once = Once::new();
    // Ignore errors, which may concern another program's files. sled syncs its own files and reports their failures.
    ONCE.call_once(|| drop(std::fs::File::open(db).map(rustix::fs::syncfs)));
}

/// sled writes on rayon's pool. Limiting it to one thread leaves the other cores for client requests.
fn limit_threads() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(1)
            .thread_name(|_| "sled-writer".into());
        if let Err(error) = pool.build_global() {
            tracing::warn!(%error, "cannot limit sled's writer threads; writes may slow down other requests");
        }
    });
}

fn open(db: &Path) -> Result<Db> {
    /// The interval of sled's own flush thread, which must never run: a century, in milliseconds.
    const NEVER: usize = 100 * 365 * 24 * 3600 * 1000;

    files::prepare(db)?;
    let opened = sled::Config::new()
        .path(db)
        .flush_every_ms(Some(NEVER))
        .cache_capacity_bytes(CACHE_BYTES)
        .zstd_compression_level(1)
        .open()
        .map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => marker::busy(db),
            _ => fault(db, error),
        })?;
    files::sync(db)?;
    Ok(opened)
}

fn read_sequence(source: Source<'_>, db: &Path) -> Result<u64> {
    let stored = source.get(SEQUENCE).map_err(|error| fault(db, error))?;
    let bytes = stored.map_or(Ok([0; 8]), |stored| stored[..].try_into());
    let bytes = bytes.map_err(|_| {
        Fault::damaged(
            db.display().to_string(),
            "the flush number has an invalid length",
        )
    })?;
    Ok(u64::from_be_bytes(bytes))
}

fn fault(db: &Path, error: std::io::Error) -> Fault {
    // sled prefixes its source locations: `sled:file:line -> sled:file:line -> reason`.
    let text = error.to_string();
    let reason = text.rsplit(" -> ").next().unwrap_or_default();
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
            Fault::damaged(db.display().to_string(), reason)
        }
        kind => Fault::io(
            "access the sled directory",
            db,
            std::io::Error::new(kind, reason),
        ),
    }
}

fn incomplete(db: &Path) -> Fault {
    Fault::damaged(db.display().to_string(), "a part of a value is missing")
}

fn closed(db: &Path) -> Fault {
    Fault::Stopped(format!(
        "the storage engine in {} is closed after an earlier error",
        db.display()
    ))
}

#[cfg(test)]
mod tests;
