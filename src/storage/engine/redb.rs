//! The second engine: redb, a copy-on-write B+tree in one file.
//!
//! Commits are not durable by themselves. A flush is one durable commit that stores the flush number and the
//! allocator's state, so that reopening after a crash is fast. The file never shrinks. Compaction copies the live
//! pairs to a new file and renames it over the old one, while reads continue.

use std::mem::discriminant;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kv_base::tables::{Batch, Budget, Engine, Pair, Removed, Result, Table, View, Write};
use kv_base::{Fault, disk_space, metrics};
use parking_lot::{Mutex, RwLock};
use redb::{
    CompactionMode, CursorError, Database, DatabaseError, Durability, ReadableDatabase,
    ReadableTable, TableDefinition, TableError, WriteTransaction,
};

use super::marker::{EngineFiles, Flush};
use super::{Kind, PREFIX, marker};
use crate::disk::{Disk, RealDisk};

/// The size of redb's cache, for reads and for unflushed writes.
const CACHE_BYTES: usize = 32 << 20;

/// Compaction copies this many bytes to the new file in one redb transaction.
const COPY_BYTES: usize = 8 << 20;

const PAIRS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("pairs");

/// Keys are removed in batches of this size. A batch is removed in one pass over its key range, if that range has at
/// most [`MAX_KEYS_PER_REMOVAL`] keys for each removed key. The pass is then cheaper than single removals.
const REMOVAL_BATCH: usize = 256;
const MAX_KEYS_PER_REMOVAL: usize = 8;

type Pairs<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;

/// The key that stores the number of the last flush.
const SEQUENCE: &[u8] = &[0, 0];

pub(crate) struct Redb {
    db: PathBuf,
    /// The open database. Each compaction replaces it.
    handle: RwLock<Arc<Database>>,
    /// Serializes commits, flushes and compactions.
    writer: Mutex<Writer>,
}

struct Writer {
    engine_files: EngineFiles,
    sequence: u64,
    dirty: bool,
    /// True if a compaction has replaced the file, and the rename is not yet durable.
    renamed: bool,
}

impl Redb {
    pub(crate) fn open(dir: &Path) -> Result<Redb> {
        Redb::open_with(dir, true)
    }

    /// Opens without verifying every page. The caller must check the pairs instead.
    pub(crate) fn open_unchecked(dir: &Path) -> Result<Redb> {
        Redb::open_with(dir, false)
    }

    fn open_with(dir: &Path, verify: bool) -> Result<Redb> {
        let engine_files = EngineFiles::claim(Kind::Redb, dir)?;
        let db = engine_files.db.clone();
        remove_if_there(&copy_path(&db))?;
        // Without `verify`, a page is only checked when it is read, and that check misses some corruptions.
        let handle = create(&db, verify)?;
        let sequence = prepare(&handle).map_err(|error| fault(&db, error))?;
        engine_files.verify(sequence)?;
        Ok(Redb {
            db,
            handle: RwLock::new(Arc::new(handle)),
            writer: Mutex::new(Writer {
                engine_files,
                sequence,
                dirty: false,
                renamed: false,
            }),
        })
    }

    fn handle(&self) -> Arc<Database> {
        self.handle.read().clone()
    }

    fn flush_with(&self, writer: &mut Writer) -> Result<()> {
        self.sync_name(writer)?;
        if !writer.dirty {
            return Ok(());
        }
        let sequence = writer.sequence + 1;
        commit_durably(&self.handle(), sequence).map_err(|error| fault(&self.db, error))?;
        writer.engine_files.marker.record(Flush {
            sequence,
            ..Flush::default()
        })?;
        writer.sequence = sequence;
        writer.dirty = false;
        Ok(())
    }

    /// Makes a compaction's rename durable. This must happen before new writes are flushed, or a crash would lose them.
    fn sync_name(&self, writer: &mut Writer) -> Result<()> {
        if writer.renamed {
            super::sync_parent(&self.db).map_err(|error| Fault::io("replace", &self.db, error))?;
            writer.renamed = false;
        }
        Ok(())
    }

    /// Copies all pairs into a new redb file. Nothing is written to the old file meanwhile.
    fn copy(&self, to: &Path, sequence: u64) -> std::result::Result<Database, redb::Error> {
        let mut copy = builder(false).create(to)?;
        let handle = self.handle();
        let source = handle.begin_read()?.open_table(PAIRS)?;
        let mut pairs = source.range(..)?.peekable();
        while pairs.peek().is_some() {
            let transaction = begin(&copy)?;
            let mut table = transaction.open_table(PAIRS)?;
            let mut copied = 0;
            while copied < COPY_BYTES
                && let Some(pair) = pairs.next()
            {
                let (key, value) = pair?;
                table.insert(key.value(), value.value())?;
                copied += key.value().len() + value.value().len();
            }
            drop(table);
            transaction.commit()?;
            // Write each step, so that the free space shows it.
            commit_durably(&copy, sequence)?;
            if pairs.peek().is_some() {
                check_space(to)?;
            }
        }
        commit_durably(&copy, sequence)?;
        copy.compact(CompactionMode::Balanced)?;
        // Commit once more, because redb's compaction leaves no allocator state in the file.
        commit_durably(&copy, sequence)?;
        Ok(copy)
    }
}

/// The last key that a scan has seen.
#[derive(Default)]
struct Order(Vec<u8>);

impl Order {
    /// Fails unless `key` has a valid prefix, follows the last key, and is on the expected side of the scan's start.
    fn check(
        &mut self,
        key: &[u8],
        is_expected: impl Fn(&[u8]) -> bool,
    ) -> std::result::Result<(), redb::Error> {
        let has_table = |table: &Table| key.starts_with(&[*table as u8, super::SPACE]);
        let is_valid = key == SEQUENCE || Table::ALL.iter().any(has_table);
        if !is_valid || key <= &self.0[..] || !is_expected(key) {
            return Err(redb::Error::Corrupted("keys are out of order".into()));
        }
        key.clone_into(&mut self.0);
        Ok(())
    }
}

impl View for Redb {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let read = || -> std::result::Result<_, redb::Error> {
            // Keep the database handle until the read ends: dropping the database invalidates the pages that its
            // readers use.
            let handle = self.handle();
            let pairs = handle.begin_read()?.open_table(PAIRS)?;
            let found = pairs.get(&super::full_key(table, key)[..])?;
            Ok(found.map(|value| Bytes::copy_from_slice(value.value())))
        };
        read().map_err(|error| fault(&self.db, error))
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
        let read = || -> std::result::Result<_, redb::Error> {
            let handle = self.handle();
            let pairs = handle.begin_read()?.open_table(PAIRS)?;
            // redb verifies no checksum here. A damaged key can end a scan early, or move its start, without being in the
            // range itself. So check the order of two more keys on each side.
            let mut order = Order::default();
            let before = Vec::from_iter(pairs.range(..&from[..])?.rev().take(2));
            for pair in before.into_iter().rev() {
                order.check(pair?.0.value(), |key| key < &from[..])?;
            }
            let (mut found, mut left, mut beyond) = (Vec::new(), budget, 0);
            for pair in pairs.range(&from[..]..)? {
                let (key, value) = pair?;
                order.check(key.value(), |key| key >= &from[..])?;
                if key.value() >= &to[..] {
                    beyond += 1;
                } else if !left.is_spent() {
                    let (key, value) = (&key.value()[PREFIX..], value.value());
                    left.spend(key, value);
                    found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                }
                if left.is_spent() || beyond == 2 {
                    break;
                }
            }
            Ok(found)
        };
        read().map_err(|error| fault(&self.db, error))
    }
}

impl Engine for Redb {
    fn path(&self) -> &Path {
        &self.db
    }

    fn commit(&self, batch: &Batch) -> Result<Removed> {
        let mut writer = self.writer.lock();
        writer.dirty = true;
        let write = || -> std::result::Result<Removed, redb::Error> {
            let transaction = begin(&self.handle())?;
            let mut pairs = transaction.open_table(PAIRS)?;
            let mut removed = Removed::default();
            for run in batch.writes.chunk_by(are_one_run) {
                match run[0] {
                    Write::Put { .. } => insert(&mut pairs, run)?,
                    Write::Delete { .. } => remove(&mut pairs, run, &mut removed)?,
                }
            }
            drop(pairs);
            transaction.commit()?;
            Ok(removed)
        };
        write().map_err(|error| fault(&self.db, error))
    }

    fn flush(&self) -> Result<()> {
        self.flush_with(&mut self.writer.lock())
    }

    fn size(&self) -> Result<u64> {
        super::disk_bytes(&self.db)
    }

    fn compact(&self) -> Result<()> {
        let mut writer = self.writer.lock();
        self.flush_with(&mut writer)?;
        let path = copy_path(&self.db);
        remove_if_there(&path)?;
        let copied = match self.copy(&path, writer.sequence) {
            Ok(copied) => copied,
            Err(error) => {
                // The old file is intact. Remove the copy, because the disk may be full.
                remove_if_there(&path)?;
                return Err(fault(&self.db, error));
            }
        };
        std::fs::rename(&path, &self.db).map_err(|error| Fault::io("replace", &self.db, error))?;
        // Switch to the new file even if a later step fails: writes to the old, unlinked file would be lost.
        writer.renamed = true;
        let (copied, start) = (Arc::new(copied), Instant::now());
        // Close the old file at the end of this function, after the lock that blocks readers is released.
        let _old = std::mem::replace(&mut *self.handle.write(), copied);
        metrics::DEFRAG_BLOCKING.observe(start.elapsed().as_secs_f64());
        self.sync_name(&mut writer)
    }
}

/// Fails before a copy fills the disk, because a log write that finds no space stops the member.
fn check_space(copy: &Path) -> std::io::Result<()> {
    match RealDisk.free(copy) {
        // Some network file systems always report 0.
        Some((free @ 1.., size)) if free < disk_space::low(size) / 2 => {
            Err(std::io::ErrorKind::StorageFull.into())
        }
        _ => Ok(()),
    }
}

fn builder(verify: bool) -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder.set_check_integrity_on_open(verify);
    builder
}

fn create(db: &Path, verify: bool) -> Result<Database> {
    builder(verify).create(db).map_err(|error| match error {
        DatabaseError::DatabaseAlreadyOpen => marker::busy(db),
        DatabaseError::UpgradeRequired(version) => Fault::Unsupported(format!(
            "{} has version {version} of redb's file format, which this version of kv cannot read; use the version that wrote it",
            db.display()
        )),
        error => fault(db, error.into()),
    })
}

/// Creates the table if it is missing. Returns the number of the last flush.
fn prepare(handle: &Database) -> std::result::Result<u64, redb::Error> {
    let pairs = match handle.begin_read()?.open_table(PAIRS) {
        Ok(pairs) => pairs,
        Err(TableError::TableDoesNotExist(_)) => {
            let transaction = handle.begin_write()?;
            transaction.open_table(PAIRS)?;
            transaction.commit()?;
            return Ok(0);
        }
        Err(error) => return Err(error.into()),
    };
    // Read the flush number without a write transaction: only a flush stores the allocator state that makes the next
    // open fast.
    let stored = pairs.get(SEQUENCE)?;
    let number = stored.and_then(|stored| stored.value().try_into().ok());
    Ok(number.map_or(0, u64::from_be_bytes))
}

/// Begins a redb write transaction whose commit is not durable until the next flush.
fn begin(handle: &Database) -> std::result::Result<WriteTransaction, redb::Error> {
    let mut transaction = handle.begin_write()?;
    transaction.set_durability(Durability::None)?;
    Ok(transaction)
}

/// Makes all earlier commits durable, and stores `sequence` as the number of this flush.
fn commit_durably(handle: &Database, sequence: u64) -> std::result::Result<(), redb::Error> {
    let mut transaction = handle.begin_write()?;
    transaction.set_quick_repair(true);
    transaction
        .open_table(PAIRS)?
        .insert(SEQUENCE, &sequence.to_be_bytes()[..])?;
    transaction.commit()?;
    Ok(())
}

/// Returns true if `a` and `b` are both puts or both deletions, and the key of `a` sorts before the key of `b`.
fn are_one_run(a: &Write, b: &Write) -> bool {
    discriminant(a) == discriminant(b) && (a.table() as u8, a.key()) < (b.table() as u8, b.key())
}

/// Inserts pairs in key order. Pairs between the same two existing keys are inserted with one cursor.
fn insert(pairs: &mut Pairs<'_>, run: &[Write]) -> std::result::Result<(), redb::Error> {
    let mut rest = run.iter().filter_map(|write| match write {
        Write::Put { table, key, value } => Some((super::full_key(*table, key), value)),
        Write::Delete { .. } => None,
    });
    let mut next = rest.next();
    while let Some((first, _)) = &next {
        let mut gap = pairs.lower_bound_mut(Bound::Included(&first[..]))?;
        let taken = loop {
            let Some((key, value)) = &next else {
                break None;
            };
            match gap.insert_before(&key[..], &value[..]) {
                Ok(()) => next = rest.next(),
                Err(CursorError::UnorderedKey) => break next.take(),
                Err(error) => return Err(error.into()),
            }
        };
        gap.close()?;
        if let Some((key, value)) = taken {
            pairs.insert(&key[..], &value[..])?;
            next = rest.next();
        }
    }
    Ok(())
}

/// Removes pairs in key order. Keys that are close together are removed in one pass over their pages.
fn remove(
    pairs: &mut Pairs<'_>,
    run: &[Write],
    removed: &mut Removed,
) -> std::result::Result<(), redb::Error> {
    for run in run.chunks(REMOVAL_BATCH) {
        let keys = run
            .iter()
            .map(|write| super::full_key(write.table(), write.key()));
        let keys: Vec<Vec<u8>> = keys.collect();
        let (first, last) = (&keys[0][..], &keys[keys.len() - 1][..]);
        let most = MAX_KEYS_PER_REMOVAL * keys.len();
        let scattered = pairs.range(first..=last)?.nth(most).is_some();
        if scattered {
            for key in &keys {
                if let Some(old) = pairs.remove(&key[..])? {
                    removed.add(&key[PREFIX..], old.value().len());
                }
            }
            continue;
        }
        let mut to_remove = keys.iter().peekable();
        pairs.retain_in(first..=last, |key, value| {
            while to_remove
                .next_if(|to_remove| to_remove[..] < *key)
                .is_some()
            {}
            let found = to_remove
                .next_if(|to_remove| to_remove[..] == *key)
                .is_some();
            if found {
                removed.add(&key[PREFIX..], value.len());
            }
            !found
        })?;
    }
    Ok(())
}

fn copy_path(db: &Path) -> PathBuf {
    db.with_extension("compact")
}

fn remove_if_there(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Fault::io("remove", path, error))
        }
        _ => Ok(()),
    }
}

fn fault(db: &Path, error: redb::Error) -> Fault {
    match error {
        redb::Error::Io(error) if error.kind() != std::io::ErrorKind::UnexpectedEof => {
            Fault::io("access the redb file", db, error)
        }
        // Not damage: redb rejects all calls after an earlier error, which was already reported.
        error @ (redb::Error::PreviousIo | redb::Error::DatabaseClosed) => {
            Fault::io("access the redb file", db, std::io::Error::other(error))
        }
        error => Fault::damaged(db.display().to_string(), error.to_string()),
    }
}
