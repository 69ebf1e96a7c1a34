//! Reads etcd's Raft log, one file of about 64 MB at a time.
//!
//! The files are a journal: a later entry replaces the one with its index and all after it. [`Log::read`] finds out
//! which entries remain, and [`Log::entries`] reads those again. A crash may leave an incomplete write at the end of the
//! last file. It was never acknowledged, and is ignored. Any other invalid record is damage.

use std::fs;
use std::path::{Path, PathBuf};

use kv_interfaces::Fault;
use kv_interfaces::tables::Result;
use kv_storage::disk::{Disk, RealDisk, is_missing};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::record;
use crate::messages::{Entry, HardState, Metadata, Record, WalSnapshot};

/// A disk writes this many bytes atomically. A sector that a crash has left out contains zeros.
const SECTOR_BYTES: usize = 512;

/// Size limit for a log file. etcd starts a new file after the write that passes 64 MB, so a valid file is far smaller.
const MAX_FILE_BYTES: u64 = 4 << 30;

/// Terms and indexes in etcd's log must be below this limit, so that arithmetic on them cannot overflow. No real
/// cluster reaches it.
const MAX_NUMBER: u64 = 1 << 62;

/// A summary of etcd's log: its files, hard state, snapshots, and the terms of its entries.
#[derive(Default)]
pub struct Log {
    pub dir: PathBuf,
    files: Vec<PathBuf>,
    pub metadata: Metadata,
    pub state: HardState,
    snapshots: Vec<WalSnapshot>,
    /// The ranges of entries that have the same term, in ascending order. Each ends where the next one starts, and the
    /// last one at `last_index`.
    runs: Vec<Run>,
    pub last_index: u64,
    /// True if the last log file ends with an incomplete write.
    pub is_torn: bool,
}

/// Entries with consecutive indexes and one term.
struct Run {
    index: u64,
    term: u64,
    /// The position in the log, counted in records, of this range's first entry. Entries with the same indexes in
    /// earlier records were overwritten.
    record: u64,
}

impl Log {
    pub(crate) fn read(dir: &Path) -> Result<Log> {
        let files = files(dir)?;
        let mut log = Log::default();
        let mut metadata = None;
        log.is_torn = each_record(&files, &mut |path, number, record| {
            let added = match record.kind {
                record::METADATA => decode(&record).and_then(|found| {
                    if *metadata.get_or_insert(found) == found {
                        Ok(())
                    } else {
                        Err("it belongs to another member than the file before")
                    }
                }),
                _ => log.add(number, &record),
            };
            added.map_err(|reason| damaged(path, reason))
        })?;

        log.metadata = metadata.ok_or_else(|| {
            Fault::WrongFiles(format!(
                "etcd's log is not in {}; if etcd ran with --wal-dir, pass the same flag",
                dir.display()
            ))
        })?;
        log.dir = dir.into();
        log.files = files;

        if log.state.commit > log.last_index {
            return Err(log.lacks(log.state.commit));
        }
        Ok(log)
    }

    fn add(&mut self, number: u64, record: &Record) -> Check {
        match record.kind {
            record::CRC => return Ok(()),
            record::ENTRY => return self.add_entry(number, &decode(record)?),
            record::STATE => {
                let state: HardState = decode(record)?;
                if !(self.state.term..MAX_NUMBER).contains(&state.term)
                    || state.commit >= MAX_NUMBER
                {
                    return Err("a record has an invalid term or index");
                }
                self.state = state;
            }
            record::SNAPSHOT => {
                let snapshot: WalSnapshot = decode(record)?;
                if snapshot.term.max(snapshot.index) >= MAX_NUMBER {
                    return Err("a record has an invalid term or index");
                }
                self.snapshots.push(snapshot);
            }
            _ => return Err("a record has an unknown type"),
        }

        let newest = self
            .snapshots()
            .next()
            .map(|snapshot| (snapshot.index, snapshot.term));
        if let Some((index, term)) = newest {
            self.install(number, index, term);
        }
        Ok(())
    }

    fn add_entry(&mut self, number: u64, entry: &Entry) -> Check {
        let Entry { index, term, .. } = *entry;
        let is_known = matches!(entry.kind, Entry::NORMAL | Entry::CONF_CHANGE);
        let is_in_range = (1..MAX_NUMBER).contains(&index) && (1..MAX_NUMBER).contains(&term);
        if !is_known || !is_in_range {
            return Err("an entry is invalid");
        }

        // If this entry directly follows the last snapshot, install that snapshot now. etcd writes such entries before
        // the hard state that commits the snapshot.
        if let Some(snapshot) = self.snapshots.last()
            && snapshot.index == index - 1
            && snapshot.term <= term
        {
            self.install(number, snapshot.index, snapshot.term);
        }

        // If indexes are missing before this entry, forget all earlier entries. The gap counts as damage only if they
        // are needed later.
        let is_gap = index - 1 > self.last_index;
        while self
            .runs
            .pop_if(|run| is_gap || run.index >= index)
            .is_some()
        {}

        let before = self.runs.last().map(|run| run.term);
        if before > Some(term) {
            return Err("an entry has a lower term than the one before");
        }
        if index - 1 != self.last_index || before != Some(term) {
            self.runs.push(Run {
                index,
                term,
                record: number,
            });
        }
        self.last_index = index;
        Ok(())
    }

    /// Handles a snapshot record. A snapshot from the leader replaces all entries read so far. A snapshot whose index
    /// and term match this member's own log changes nothing.
    fn install(&mut self, record: u64, index: u64, term: u64) {
        let differs = self.run_at(index).is_some_and(|run| run.term != term);
        if index > self.last_index || differs {
            self.runs = vec![Run {
                index,
                term,
                record,
            }];
            self.last_index = index;
        }
    }

    fn run_at(&self, index: u64) -> Option<&Run> {
        let after = self.runs.partition_point(|run| run.index <= index);
        self.runs[..after]
            .last()
            .filter(|_| index <= self.last_index)
    }

    /// The committed snapshots, the newest first. A crash may leave one that is not committed.
    pub(crate) fn snapshots(&self) -> impl Iterator<Item = &WalSnapshot> {
        let all = self.snapshots.iter().rev();
        all.filter(|snapshot| snapshot.index <= self.state.commit)
    }

    pub(crate) fn term_at(&self, index: u64) -> Result<u64> {
        let snapshot = || self.snapshots().find(|snapshot| snapshot.index == index);
        let term = self.run_at(index).map(|run| run.term);
        let term = term.or_else(|| snapshot().map(|snapshot| snapshot.term));
        term.ok_or_else(|| self.lacks(index))
    }

    pub(crate) fn has_entries_after(&self, index: u64) -> bool {
        index == self.last_index || self.run_at(index.saturating_add(1)).is_some()
    }

    /// Passes all entries after `index` to `visit`, in order.
    pub(crate) fn entries(
        &self,
        index: u64,
        visit: &mut dyn FnMut(Entry) -> Result<()>,
    ) -> Result<()> {
        let mut next = index + 1;
        each_record(&self.files, &mut |path, number, record| {
            let is_current = self.run_at(next).is_some_and(|run| run.record <= number);
            if record.kind != record::ENTRY || !is_current {
                return Ok(());
            }

            let entry: Entry = decode(&record).map_err(|reason| damaged(path, reason))?;
            if entry.index != next {
                return Ok(());
            }
            next += 1;
            visit(entry)
        })?;

        if next > self.last_index {
            Ok(())
        } else {
            Err(self.lacks(next))
        }
    }

    fn lacks(&self, index: u64) -> Fault {
        let reason = format!(
            "entry {index} is missing; the log ends at {}",
            self.last_index
        );
        damaged(&self.dir, reason)
    }
}

/// Returns a fingerprint of the log in `dir`, which changes when etcd adds an entry or a snapshot. Returns `None` if
/// there is no log.
pub(crate) fn fingerprint(dir: &Path) -> Result<Option<String>> {
    let Some(path) = files(dir)?.pop() else {
        return Ok(None);
    };

    let name = path.file_name().unwrap_or_default().display().to_string();
    let mut crc = 0;
    each_record(&[path], &mut |_, _, record| {
        if record.kind != record::STATE {
            crc = record.crc;
        }
        Ok(())
    })?;
    Ok(Some(format!("{name} {crc:08x}")))
}

/// Returns the files of the log in order. kv's own log has the same file names.
pub fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = match RealDisk.list(dir) {
        Err(fault) if is_missing(&fault) => Vec::new(),
        paths => paths?,
    };
    paths.retain(|path| is_log_file(path));
    Ok(paths)
}

fn is_log_file(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    let numbers = name.and_then(|name| name.strip_suffix(".wal")?.split_once('-'));
    let is_number = |text: &str| text.len() == 16 && u64::from_str_radix(text, 16).is_ok();
    numbers.is_some_and(|(sequence, index)| is_number(sequence) && is_number(index))
}

type Check<T = ()> = std::result::Result<T, &'static str>;

fn decode<M: Message + Default>(record: &Record) -> Check<M> {
    M::decode(&record.data[..]).map_err(|_| "a record does not decode")
}

fn damaged(path: &Path, reason: impl Into<String>) -> Fault {
    Fault::damaged(path.display().to_string(), reason)
}

/// Passes each record to `visit`, with its file and its number. Returns true if an incomplete write follows the last one.
fn each_record(
    files: &[PathBuf],
    visit: &mut dyn FnMut(&Path, u64, Record) -> Result<()>,
) -> Result<bool> {
    let mut crc = None;
    let mut number = 0;
    for path in files {
        let bytes = read_file(path)?;

        // Every file must start with a checksum record and a metadata record: etcd syncs them before it gives the file
        // its name.
        let mut head = &[record::CRC, record::METADATA][..];
        let mut offset = 0;
        while let Some((record, next)) = frame(&bytes, offset) {
            let before = crc.unwrap_or(record.crc);
            let is_expected = match head.first() {
                Some(kind) => record.kind == *kind,
                None => record.kind != record::CRC,
            };
            if !is_expected || !follows(before, &record) {
                break;
            }

            crc = Some(record.crc);
            offset = next;
            number += 1;
            head = head.get(1..).unwrap_or_default();
            visit(path, number, record)?;
        }

        let has_head = head.is_empty();
        if has_head && used_length(&bytes) <= offset {
            continue;
        }

        let is_last = Some(path) == files.last();
        if has_head && is_last && is_torn(&bytes, offset, crc.unwrap_or_default()) {
            return Ok(true);
        }
        return Err(match (offset, frame(&bytes, 0)) {
            (0, Some(_)) => damaged(path, "it does not continue the file before it"),
            _ => damaged(path, format!("the record at byte {offset} is invalid")),
        });
    }
    Ok(false)
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    let failed = |error| Fault::io("read", path, error);
    if path.metadata().map_err(failed)?.len() > MAX_FILE_BYTES {
        return Err(damaged(path, "it is too long for a file of etcd's log"));
    }
    fs::read(path).map_err(failed)
}

/// Returns the length of `bytes` without the zeros at the end.
fn used_length(bytes: &[u8]) -> usize {
    let mut used = bytes;
    while let Some(shorter) = used.strip_suffix(&[0; 4096]) {
        used = shorter;
    }
    used.iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |at| at + 1)
}

/// Returns the length of the record in the frame at `offset`, if the length field is valid.
fn record_length(bytes: &[u8], offset: usize) -> Option<usize> {
    let field = u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?);
    let length = field & ((1 << 56) - 1);
    let padding = length.next_multiple_of(8) - length;
    let mark = if padding == 0 { 0 } else { 0x80 | padding };
    (field >> 56 == mark).then_some(length as usize)
}

/// Returns the record at `offset`, and the offset of the next frame. The checksum is not verified.
fn frame(bytes: &[u8], offset: usize) -> Option<(Record, usize)> {
    let length = record_length(bytes, offset).filter(|length| *length > 0)?;
    let start = offset + 8;
    let record = Record::decode(bytes.get(start..start + length)?).ok()?;
    Some((record, start + length.next_multiple_of(8)))
}

fn follows(crc: u32, record: &Record) -> bool {
    crc32c::crc32c_append(crc, &record.data) == record.crc
}

/// Returns true if a crash during a write explains the invalid frame at `offset`. `crc` is the checksum before it.
fn is_torn(bytes: &[u8], offset: usize, crc: u32) -> bool {
    let Some(length) = record_length(bytes, offset) else {
        return bytes.len() < offset + 8;
    };
    let start = offset + 8;

    // Find the bytes that a torn write would have left as zeros. If the frame's length field is zero, they are the rest
    // of the sector that holds this field.
    let (from, to) = match length {
        0 => (offset, start.next_multiple_of(SECTOR_BYTES)),
        _ => (start, start + length.next_multiple_of(8)),
    };
    let lacks_sector = bytes.get(from..to).is_none_or(|frame| {
        let first = (from.next_multiple_of(SECTOR_BYTES) - from).min(frame.len());
        let mut sectors = frame[first..].chunks(SECTOR_BYTES).chain([&frame[..first]]);
        sectors.any(|sector| !sector.is_empty() && used_length(sector) == 0)
    });

    // A corrupted length can also point into zeros or past the end of the file. Then the record itself is complete, so
    // this is damage and not a torn write.
    let is_whole =
        length > 0 && unframed(&bytes[start..]).is_some_and(|record| follows(crc, &record));
    lacks_sector && !is_whole && !has_later_write(bytes, start)
}

/// Decodes the record at the start of `bytes` without knowing its length. It ends with its third field.
fn unframed(bytes: &[u8]) -> Option<Record> {
    let mut rest = bytes;
    for _ in 0..3 {
        let (tag, wire_type) = decode_key(&mut rest).ok()?;
        skip_field(wire_type, tag, &mut rest, DecodeContext::default()).ok()?;
    }
    Record::decode(&bytes[..bytes.len() - rest.len()]).ok()
}

/// Returns true if a hard state record and then an entry follow somewhere after `offset`. The bytes at `offset` were
/// then complete once: a write with entries ends with its hard state, and is synced before the next write begins.
///
/// The exception is a hard state that was written alone. That rare case is reported as damage, which loses nothing.
fn has_later_write(bytes: &[u8], offset: usize) -> bool {
    /// Size limit for a hard state record, which has only three numbers and a checksum.
    const MAX_STATE_BYTES: usize = 48;
    let is_short =
        |at: &usize| record_length(bytes, *at).is_some_and(|length| length <= MAX_STATE_BYTES);
    let offsets = (offset..used_length(bytes)).step_by(8).filter(is_short);
    offsets
        .filter_map(|at| frame(bytes, at))
        .any(|(state, next)| {
            let is_next =
                |(entry, _): (Record, _)| entry.kind == record::ENTRY && follows(state.crc, &entry);
            state.kind == record::STATE && frame(bytes, next).is_some_and(is_next)
        })
}
