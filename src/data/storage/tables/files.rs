//! The files of the tables, and the commit that changes them atomically.
//!
//! ```text
//! db/00000002.segment   revisions, in key order: see segment.rs
//! db/00000001.journal   all other tables, and the index of each segment: see journal.rs
//! db/00000001.spare     a copy of the journal
//! db/catalog/           sled: the list of these files, with their lengths
//! db/format             see format.rs
//! ```
//!
//! A commit appends to files or creates new ones, syncs them, and then writes the catalog. It overwrites nothing that
//! the old catalog refers to. So recovery has nothing to do: the bytes after the listed lengths are ignored.
//!
//! Invariants, which [`Files::publish`] asserts:
//! - The applied index and the highest key never decrease.
//! - Each listed file has a number below the next one, so a new file never replaces it.
//! - The blocks of all segments are in key order, and lie within the listed lengths.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use kv_interfaces::Fault;
use kv_interfaces::tables::{Pair, Records, Result, ScanLimit, Table, View};

use super::Options;
use super::format::{self, FORMAT, check_format};
use super::generation::Generation;
use super::history::{History, Usage};
use super::journal;
use super::journal::{Journal, Rows};
use super::segment::{Appender, Block, Key, Segment, damaged, take_key};
use crate::catalog::{self, Catalog};
use crate::disk::{
    Disk, ReadOnlyDisk, SoleHandle, is_bbolt, is_dir, is_missing, read_remains, remove_if_there,
};

/// The directory of the tables. It has the name of etcd's database, so that the same paths work with `etcdutl`.
pub(crate) const DB: &str = "db";
const UNFINISHED: &str = "db.tmp";
const CATALOG: &str = "catalog";
pub(super) const SEGMENT: &str = "segment";
pub(super) const JOURNAL: &str = "journal";
pub(super) const SPARE: &str = "spare";

/// A segment ends at a sixteenth of all data, but at no more than this. So a disk that is low on space can still rewrite it.
const MAX_SEGMENT_BYTES: u64 = 32 << 20;

/// The journal's table with the indexes of the segments. A key is the number of a segment and of a group of its blocks.
const BLOCKS: u8 = 0;
const BLOCKS_PER_ROW: usize = 16;

/// Returns true if `dir` has tables.
pub fn exists(disk: &dyn Disk, dir: &Path) -> bool {
    disk.list(&dir.join(DB).join(CATALOG)).is_ok()
}

/// The contents of the tables after one commit. They stay readable after later commits, because the files are open.
#[derive(Clone)]
pub struct Stored {
    /// A random number that is chosen when the tables are created.
    pub(super) id: u64,
    /// The number of commits so far.
    pub(super) commits: u64,
    /// The log index of the newest write.
    pub applied: u64,
    /// The bytes of the segments and the journal.
    pub(super) usage: Usage,
    pub(super) history: History,
    journal: Arc<Journal>,
}

impl View for Stored {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        if table == Table::Revisions {
            return self.history.get(key, &mut None);
        }
        let next = self.journal.rows()?.range(table as u8, key).next();
        let found = next.filter(|(found, _)| *found == key);
        Ok(found.map(|(_, value)| Bytes::copy_from_slice(value)))
    }

    fn unverified_record(&self, from: &[u8]) -> Result<Option<Pair>> {
        let one = ScanLimit { pairs: 1, bytes: 1 };
        let found = self.history.scan(from, None, one, |_, block, entry| {
            Ok(block.slice(entry.value.clone()))
        });
        Ok(found?.pop())
    }

    fn records(&self) -> Records<'_> {
        let mut last = None;
        Box::new(move |key| self.history.get(key, &mut last))
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: ScanLimit,
    ) -> Result<Vec<Pair>> {
        if table == Table::Revisions {
            return self.history.scan(from, to, budget, Segment::value);
        }

        let rows = self.journal.rows()?.range(table as u8, from);
        let copy = Bytes::copy_from_slice;
        let pairs = rows.map(|(key, value)| (copy(key), copy(value)));
        Ok(budget.take(pairs, to))
    }
}

impl Stored {
    /// Returns true if `db` is a directory of tables, whatever its name.
    pub fn is_at(db: &Path) -> Result<bool> {
        is_dir(&db.join(CATALOG))
    }

    /// Reads the tables in the directory `db`, which no member uses. Changes nothing.
    pub fn read(db: &Path) -> Result<Stored> {
        let stated = read_remains(&db.join(format::FILE)).unwrap_or_default();
        format::check_text(db, &String::from_utf8_lossy(&stated))?;

        let catalog_dir = db.join(CATALOG);
        let record = catalog::read(&catalog_dir)?.unwrap_or_default();
        let directory = Directory {
            disk: Arc::new(ReadOnlyDisk),
            path: db.to_path_buf(),
        };
        let (stored, _) = Stored::decode(&directory, verify(&catalog_dir, &record)?)?;
        Ok(stored)
    }

    /// The bytes of the files, without the deleted records.
    pub fn live(&self) -> u64 {
        self.usage.live()
    }

    /// Encodes the record of the catalog.
    fn encode(&self, next_number: u32) -> Vec<u8> {
        let mut out = FORMAT.to_le_bytes().to_vec();
        for number in [self.id, self.commits, self.applied, self.journal.length] {
            out.put_u64_le(number);
        }
        for number in [self.journal.number, self.journal.checksum, next_number] {
            out.put_u32_le(number);
        }

        out.put_slice(&self.history.newest);
        for segment in &self.history.segments {
            for number in [segment.number, segment.length, segment.dead] {
                out.put_u32_le(number);
            }
        }

        out.put_u32_le(crc32c::crc32c(&out));
        out
    }

    /// Opens the files that a record of the catalog lists. Also returns the number for the next file.
    fn decode(directory: &Directory, mut record: &[u8]) -> Result<(Stored, u32)> {
        let [id, commits, applied, length] = [(); 4].map(|()| record.get_u64_le());
        let [number, checksum, next_number] = [(); 3].map(|()| record.get_u32_le());

        let (path, file) = directory.open(number, JOURNAL, length)?;
        let spare = match directory.disk.open(&path.with_extension(SPARE), true) {
            // A reader cannot create the spare, and does not use it.
            Err(fault) if is_missing(&fault) => file.clone(),
            spare => Arc::new(SoleHandle::new(spare?)),
        };
        let journal = Journal::new(number, path, [file, spare], length, checksum);

        let mut blocks = decode_blocks(journal.rows()?);
        let mut history = History {
            newest: take_key(&mut record),
            segments: Vec::new(),
        };
        while record.has_remaining() {
            let [number, length, dead] = [(); 3].map(|()| record.get_u32_le());
            let (path, file) = directory.open(number, SEGMENT, length.into())?;
            history.segments.push(Arc::new(Segment {
                number,
                path,
                file,
                length,
                dead,
                blocks: blocks.remove(&number).unwrap_or_default(),
            }));
        }

        if !history.is_ordered() {
            return Err(damaged(
                &directory.path,
                "the journal does not match the catalog",
            ));
        }

        let stored = Stored {
            id,
            commits,
            applied,
            usage: usage(&history, &journal),
            history,
            journal: Arc::new(journal),
        };
        Ok((stored, next_number))
    }
}

fn usage(history: &History, journal: &Journal) -> Usage {
    let mut usage = history.usage();
    usage.total += journal.length;
    usage
}

pub(super) fn path_of(db: &Path, number: u32, kind: &str) -> PathBuf {
    db.join(format!("{number:08}.{kind}"))
}

struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl Directory {
    fn path_of(&self, number: u32, kind: &str) -> PathBuf {
        path_of(&self.path, number, kind)
    }

    /// Returns the bytes that a rewrite may write. The other half of the free space stays for the log.
    fn room(&self) -> u64 {
        // Some network file systems always report 0.
        let free = self.disk.free(&self.path).filter(|(free, _)| *free > 0);
        free.map_or(u64::MAX, |(free, _)| free / 2)
    }

    /// Opens a file that the catalog lists with this `length`.
    fn open(&self, number: u32, kind: &str, length: u64) -> Result<(PathBuf, Arc<SoleHandle>)> {
        let path = self.path_of(number, kind);
        match self.disk.open(&path, false) {
            Err(fault) if is_missing(&fault) => Err(damaged(
                &path,
                "it is missing, or the catalog next to it is damaged",
            )),
            Ok(file) if file.len()? < length => Err(damaged(&path, "it is truncated")),
            file => Ok((path, Arc::new(SoleHandle::new(file?)))),
        }
    }

    fn create(&self, number: u32, kind: &str) -> Result<(PathBuf, Arc<SoleHandle>)> {
        let path = self.path_of(number, kind);
        let file = self.disk.open(&path, true)?;
        file.set_len(0)?;
        self.disk.sync_dir(&self.path)?;
        Ok((path, Arc::new(SoleHandle::new(file))))
    }

    fn create_journal(&self, number: u32) -> Result<Journal> {
        let (path, file) = self.create(number, JOURNAL)?;
        let (_, spare) = self.create(number, SPARE)?;
        Ok(Journal::new(number, path, [file, spare], 0, 0))
    }

    /// Removes the files that were replaced, or whose commit was interrupted.
    fn remove_unlisted(&self, stored: &Stored) -> Result<()> {
        let mut listed =
            Vec::from([JOURNAL, SPARE].map(|kind| self.path_of(stored.journal.number, kind)));
        listed.extend(stored.history.segments.iter().map(|one| one.path.clone()));
        listed.sort();

        for path in self.disk.list(&self.path)? {
            let is_ours = path
                .extension()
                .is_some_and(|kind| kind == SEGMENT || kind == JOURNAL || kind == SPARE);
            if is_ours && listed.binary_search(&path).is_err() {
                self.disk.remove(&path)?;
            }
        }
        Ok(())
    }
}

/// The only writer of the files. It must not be used after an error.
pub(super) struct Files {
    directory: Directory,
    catalog: Box<dyn Catalog>,
    pub stored: Arc<Stored>,
    /// The number of the next new file.
    pub next_number: u32,
    options: Options,
    /// The length of the journal without obsolete changes, when that was last known.
    journal_base: u64,
    /// Damage that a commit has found and worked around.
    pub damage: Option<Fault>,
}

/// The segments that [`Files::rewrite`] may choose.
#[derive(Clone, Copy)]
pub(super) enum Rewrite {
    HalfDead,
    /// Those with any dead record, and a file number below this one.
    Before(u32),
}

impl Files {
    /// Opens or creates the tables in `dir`. Changes no existing segment or journal.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path, options: &Options) -> Result<Files> {
        check_format(&*disk, dir)?;
        disk.create_dir(dir)?;
        let path = dir.join(DB);
        if !disk.list(dir)?.contains(&path) {
            create(&disk, dir)?;
        }

        let catalog_dir = path.join(CATALOG);
        if !exists(&*disk, dir) {
            return Err(foreign(&*disk, &path));
        }

        // The last process may have ended between renaming the directory and syncing that.
        disk.sync_dir(dir)?;
        let catalog = disk.open_catalog(&catalog_dir)?;
        let record = catalog.read()?.unwrap_or_default();
        let directory = Directory { disk, path };
        let (stored, next_number) = Stored::decode(&directory, verify(&catalog_dir, &record)?)?;

        let changes = stored.journal.rows()?.changes();
        let journal_base = changes.map(|change| change.len() as u64).sum();
        Ok(Files {
            journal_base,
            directory,
            catalog,
            stored: Arc::new(stored),
            next_number,
            options: options.clone(),
            damage: None,
        })
    }

    /// Stores the writes of a generation.
    pub(super) fn write(&mut self, generation: &Generation) -> Result<()> {
        let mut history = self.stored.history.clone();
        let mut deleted = Vec::new();
        let mut added = Vec::new();
        for (key, value) in generation.changes(Table::Revisions) {
            match (Key::try_from(&key[..]), value) {
                (Ok(key), None) => deleted.push(key),
                (Ok(key), Some(value)) if key > history.newest => added.push((key, value)),
                _ => {
                    return Err(damaged(
                        &self.directory.path,
                        "a new record is not the newest",
                    ));
                }
            }
        }

        self.damage = history.delete(&deleted)?;
        self.append(&mut history, &added)?;

        let mut changes = Vec::new();
        for table in Table::ALL
            .into_iter()
            .filter(|table| *table != Table::Revisions)
        {
            for (key, value) in generation.changes(table) {
                journal::encode(&mut changes, table as u8, key, value.as_deref());
            }
        }

        self.commit(history, changes, generation.applied)
    }

    fn segment_bytes(&self) -> u64 {
        (self.stored.usage.total / 16).clamp(self.options.min_file_bytes, MAX_SEGMENT_BYTES)
    }

    fn take_number(&mut self) -> u32 {
        self.next_number += 1;
        self.next_number - 1
    }

    fn create_segment(&mut self) -> Result<Segment> {
        let number = self.take_number();
        let (path, file) = self.directory.create(number, SEGMENT)?;
        Ok(Segment {
            number,
            path,
            file,
            length: 0,
            dead: 0,
            blocks: Vec::new(),
        })
    }

    fn append(&mut self, history: &mut History, mut records: &[(Key, &Bytes)]) -> Result<()> {
        let limit = self.segment_bytes();
        while !records.is_empty() {
            let last = history
                .segments
                .pop_if(|last| u64::from(last.length) < limit);
            let mut segment = match last {
                Some(last) => Arc::unwrap_or_clone(last),
                None => self.create_segment()?,
            };

            let mut appender = Appender::new(&mut segment, self.options.sync_bytes);
            while let Some(&(key, value)) = records.split_off_first() {
                appender.push(key, value.clone())?;
                history.newest = key;
                if appender.length() >= limit {
                    break;
                }
            }
            appender.finish()?;
            history.segments.push(Arc::new(segment));
        }
        Ok(())
    }

    /// Replaces some segments by one without their dead records. Returns false if no segment is due. The inner error
    /// says that the disk lacks the space; nothing has changed then.
    pub(super) fn rewrite(&mut self, which: Rewrite) -> Result<Result<bool>> {
        let room = self.directory.room();
        let is_due = |segment: &Segment, usage: Usage| match which {
            Rewrite::HalfDead => usage.is_half_dead(),
            Rewrite::Before(number) => usage.dead > 0 && segment.number < number,
        };
        let fits = |segment: &Segment, usage: Usage| is_due(segment, usage) && usage.live() <= room;

        let mut history = self.stored.history.clone();
        let Some(run) = history.choose(fits, room.min(self.segment_bytes())) else {
            let full = Fault::io(
                "rewrite",
                &self.directory.path,
                ErrorKind::StorageFull.into(),
            );
            return Ok(history.choose(is_due, 0).map_or(Ok(false), |_| Err(full)));
        };

        let mut segment = self.create_segment()?;
        let mut appender = Appender::new(&mut segment, self.options.sync_bytes);
        let mut sources = history.segments[run.clone()].iter_mut();
        match sources.try_for_each(|source| Arc::make_mut(source).copy_to(&mut appender)) {
            Ok(()) => {
                appender.finish()?;
                history.segments.splice(run, [Arc::new(segment)]);
            }
            // The damaged block is marked now, so its segment is not chosen again.
            Err(fault) if fault.is_damage() => self.damage = Some(fault),
            Err(fault) => return Err(fault),
        }

        self.commit(history, Vec::new(), self.stored.applied)?;
        Ok(Ok(true))
    }

    /// See [`History::clear_lost`].
    pub(super) fn clear_lost(&mut self, first: &Key) -> Result<()> {
        let mut history = self.stored.history.clone();
        history.clear_lost(first);
        self.commit(history, Vec::new(), self.stored.applied)
    }

    /// Drops the obsolete changes of the journal, if the disk has the space for a new one.
    pub(super) fn rewrite_journal(&mut self) -> Result<()> {
        let mut stored = Stored::clone(&self.stored);
        stored.journal = self.shorten(stored.journal)?;
        self.publish(stored)
    }

    fn shorten(&mut self, journal: Arc<Journal>) -> Result<Arc<Journal>> {
        let changes = Vec::from_iter(journal.rows()?.changes()).concat();
        if 2 * changes.len() as u64 > self.directory.room() {
            // Try again when the journal is a quarter longer.
            self.journal_base = journal.length / 8 * 5;
            return Ok(journal);
        }

        self.journal_base = changes.len() as u64;
        let number = self.take_number();
        let shorter = self.directory.create_journal(number)?.append(changes)?;
        Ok(Arc::new(shorter))
    }

    /// Commits a changed history, whose segments are durable, and `changes` for the journal.
    fn commit(&mut self, history: History, mut changes: Vec<u8>, applied: u64) -> Result<()> {
        encode_blocks(&mut changes, &self.stored.history, &history);
        let mut journal = Arc::new(self.stored.journal.append(changes)?);
        if journal.length > 2 * self.journal_base + self.options.min_file_bytes / 16 {
            journal = self.shorten(journal)?;
        }

        self.publish(Stored {
            applied,
            history,
            journal,
            ..*self.stored
        })
    }

    /// Writes the catalog, which is the commit point.
    fn publish(&mut self, mut stored: Stored) -> Result<()> {
        let history = &stored.history;
        let before = &self.stored;
        assert!(stored.applied >= before.applied && history.newest >= before.history.newest);
        assert!(
            history
                .segments
                .iter()
                .all(|one| one.number < self.next_number)
        );
        debug_assert!(history.is_ordered());

        stored.commits += 1;
        stored.usage = usage(&stored.history, &stored.journal);
        self.catalog.write(&stored.encode(self.next_number))?;
        self.stored = Arc::new(stored);
        self.directory.remove_unlisted(&self.stored)
    }
}

/// Creates empty tables. They appear atomically, so that existing tables always have a record in their catalog.
fn create(disk: &Arc<dyn Disk>, dir: &Path) -> Result<()> {
    let disk = disk.clone();
    let path = dir.join(UNFINISHED);
    remove_if_there(&*disk, &path)?;
    disk.create_dir(&path)?;
    format::write(&*disk, &path)?;

    let directory = Directory { disk, path };
    let stored = Stored {
        id: fastrand::u64(..),
        commits: 0,
        applied: 0,
        usage: Usage::default(),
        history: History::default(),
        journal: Arc::new(directory.create_journal(0)?),
    };

    let Directory { disk, path } = directory;
    disk.open_catalog(&path.join(CATALOG))?
        .write(&stored.encode(1))?;
    disk.rename(&path, &dir.join(DB))
}

/// Returns the error for a `db` without a catalog.
fn foreign(disk: &dyn Disk, db: &Path) -> Fault {
    let mut head = [0; 20];
    let read = disk
        .open(db, false)
        .and_then(|file| file.read_at(&mut head, 0));

    let db = db.display();
    if read.is_ok() && is_bbolt(&head) {
        return Fault::Unsupported(format!(
            "{db} is an etcd database (bbolt), which kv does not change: import it first, with `kv server` or \
             `kv utl snapshot restore FILE`"
        ));
    }
    Fault::WrongFiles(format!(
        "{db}/{CATALOG} is missing, so kv cannot read {db}; put it back, or use another data directory"
    ))
}

/// Checks a record of the catalog in `dir`, and returns it without its format and its checksum.
fn verify<'a>(dir: &Path, record: &'a [u8]) -> Result<&'a [u8]> {
    let parts = record.split_last_chunk();
    let parts = parts.filter(|(rest, checksum)| crc32c::crc32c(rest).to_le_bytes() == **checksum);
    let Some((format, rest)) = parts.and_then(|(rest, _)| rest.split_first_chunk()) else {
        return Err(damaged(
            dir,
            "the list of files is missing or does not match its checksum",
        ));
    };

    format::check_number(dir, u32::from_le_bytes(*format))?;
    Ok(rest)
}

/// Returns the index of each segment, by its number.
pub(super) fn decode_blocks(rows: &Rows) -> BTreeMap<u32, Vec<Block>> {
    let mut segments = BTreeMap::<_, Vec<_>>::new();
    for (mut key, row) in rows.range(BLOCKS, &[]) {
        let blocks = segments.entry(key.try_get_u32().unwrap_or(0)).or_default();
        let (encoded, _) = row.as_chunks::<{ Block::BYTES }>();
        blocks.extend(encoded.iter().map(|block| Block::decode(block)));
    }
    segments
}

/// Appends the changes that turn the indexes of the segments of `old` into those of `new`.
fn encode_blocks(changes: &mut Vec<u8>, old: &History, new: &History) {
    let key = |segment: &Segment, row: usize| [segment.number, row as u32].map(u32::to_be_bytes);
    let mut gone = BTreeMap::from_iter(old.segments.iter().map(|old| (old.number, old)));
    for segment in &new.segments {
        let old = gone.remove(&segment.number);
        if old.is_some_and(|old| Arc::ptr_eq(old, segment)) {
            continue;
        }

        let mut old_rows = old
            .map_or(&[][..], |old| &old.blocks)
            .chunks(BLOCKS_PER_ROW);
        for (row, blocks) in segment.blocks.chunks(BLOCKS_PER_ROW).enumerate() {
            if old_rows.next() != Some(blocks) {
                let mut value = Vec::new();
                blocks.iter().for_each(|block| block.encode(&mut value));
                journal::encode(
                    changes,
                    BLOCKS,
                    key(segment, row).as_flattened(),
                    Some(&value),
                );
            }
        }
    }

    for segment in gone.into_values() {
        for row in 0..segment.blocks.len().div_ceil(BLOCKS_PER_ROW) {
            journal::encode(changes, BLOCKS, key(segment, row).as_flattened(), None);
        }
    }
}
