//! The in-memory index of the log: the file and offset of each entry, and the durable index.
//!
//! - The entries have no gaps: `slots[n]` locates the entry `first + n`. A truncation removes slots from the back, and a
//!   purge from the front.
//! - The segments in `files` have consecutive sequence numbers. A new entry is in the last one.
//! - The durable index rises only after a sync, and falls as soon as a truncation is queued.
//! - A reader holds no lock while it reads a file. A failed read is no fault if a purge has removed the segment meanwhile.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kv_interfaces::tables::Result;
use parking_lot::{Mutex, RwLock};

use super::record::{Location, Record, decode_frame, span, strip};
use super::segment::damaged;
use super::{Entry, Position};
use crate::disk::Disk;

/// The state of the log after all records so far, without the entries themselves.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<Bytes>,
    pub(super) purged: Option<Position>,
    /// The position of the last entry, or of the last purged entry if that is later.
    pub(super) last: Option<Position>,
}

impl State {
    pub(super) fn note(&mut self, record: &Record) {
        let index = |position: Option<Position>| position.map(|position| position.index);
        match record {
            Record::Entry(entry) => {
                self.last = Some(Position {
                    term: entry.term,
                    index: entry.index,
                });
            }
            Record::Vote(vote) => self.vote = Some(own(vote)),
            Record::Committed(committed) => self.committed = Some(own(committed)),
            Record::Truncate(to) => {
                if index(*to) < index(self.last) {
                    self.last = *to;
                }
            }
            Record::Purge(upto) => {
                if index(self.purged) < Some(upto.index) {
                    self.purged = Some(*upto);
                }
            }
        }

        if index(self.last) < index(self.purged) {
            self.last = self.purged;
        }
    }

    /// Returns the records for the purge point, the vote and the commit index. Each new segment starts with them.
    pub(super) fn records(&self) -> Vec<Record> {
        let purged = self.purged.map(Record::Purge);
        let vote = self.vote.clone().map(Record::Vote);
        let committed = self.committed.clone().map(Record::Committed);
        [purged, vote, committed].into_iter().flatten().collect()
    }
}

/// Copies the bytes, so that they do not keep a larger buffer alive.
fn own(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// The location of an entry. Takes 16 bytes of memory for each entry in the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    /// The lower 32 bits of the segment's sequence number.
    segment: u32,
    offset: u32,
    len: u32,
    chain: u32,
}

impl Slot {
    pub(super) fn new(sequence: u64, location: Location) -> Slot {
        Slot {
            segment: sequence as u32,
            offset: location.offset as u32,
            len: location.len,
            chain: location.chain,
        }
    }

    fn bytes(&self) -> usize {
        self.len as usize
    }

    fn end(&self) -> usize {
        self.offset as usize + span(u64::from(self.offset), self.len as usize)
    }
}

/// A segment that is part of the log.
pub(super) struct SegmentFile {
    pub(super) sequence: u64,
    pub(super) path: PathBuf,
    /// The highest index of any entry that was ever written to this segment.
    pub(super) highest: Option<u64>,
    /// The size of the segment file in bytes.
    bytes: u64,
}

/// The locations of all entries.
#[derive(Default)]
pub(super) struct Index {
    /// Index of the entry at the front of `slots`.
    pub(super) first: u64,
    pub(super) slots: VecDeque<Slot>,
    pub(super) files: VecDeque<SegmentFile>,
}

impl Index {
    pub(super) fn add_file(&mut self, sequence: u64, path: &Path, bytes: u64) {
        debug_assert!(
            self.files
                .back()
                .is_none_or(|last| last.sequence + 1 == sequence),
            "gap in the segments"
        );
        self.files.push_back(SegmentFile {
            sequence,
            path: path.to_path_buf(),
            highest: None,
            bytes,
        });
    }

    fn file(&self, segment: u32) -> Option<&SegmentFile> {
        let front = self.files.front()?.sequence as u32;
        self.files.get(segment.wrapping_sub(front) as usize)
    }

    pub(super) fn surplus(&self, bytes: u64) -> Option<u64> {
        let mut taken = self.files.back()?.bytes;
        self.files.iter().rev().skip(1).find_map(|file| {
            taken += file.bytes;
            // Skip segments whose entries are all purged: they are about to be removed anyway.
            file.highest.filter(|at| taken > bytes && *at >= self.first)
        })
    }

    pub(super) fn bytes_after(&self, index: u64) -> usize {
        let skipped = index.saturating_add(1).saturating_sub(self.first);
        let slots = self.slots.iter().skip(skipped as usize);
        slots.map(Slot::bytes).sum()
    }

    pub(super) fn push(&mut self, index: u64, slot: Slot) {
        if self.slots.is_empty() {
            self.first = index;
        }
        assert_eq!(
            index,
            self.first + self.slots.len() as u64,
            "gap in the log"
        );

        self.slots.push_back(slot);
        let file = self.files.back_mut().expect("the log has a segment");
        debug_assert_eq!(
            slot.segment, file.sequence as u32,
            "a new entry is in the last segment"
        );
        file.highest = file.highest.max(Some(index));
        file.bytes = file.bytes.max(slot.end() as u64);
    }

    pub(super) fn apply(&mut self, record: &Record) {
        match record {
            Record::Truncate(None) => self.slots.clear(),
            Record::Truncate(Some(last)) => {
                let kept = (last.index + 1).saturating_sub(self.first);
                self.slots.truncate(kept as usize);
            }
            Record::Purge(upto) => {
                let dropped = (upto.index + 1).saturating_sub(self.first);
                let dropped = (dropped as usize).min(self.slots.len());
                self.slots.drain(..dropped);
                self.first += dropped as u64;
            }
            Record::Entry(_) | Record::Vote(_) | Record::Committed(_) => {}
        }
    }

    /// Locates consecutive entries of one segment, from `range.start` and up to `max_bytes`. With `at_least_one`, the
    /// first entry is included even if it is larger.
    fn run(&self, range: &Range<u64>, max_bytes: usize, at_least_one: bool) -> Option<Run> {
        let at = range.start.checked_sub(self.first)? as usize;
        let segment = self.slots.get(at)?.segment;
        let count = range.end.saturating_sub(range.start) as usize;

        let mut slots = Vec::new();
        let mut bytes = 0;
        for slot in self.slots.range(at..).take(count) {
            let fits = bytes + slot.bytes() <= max_bytes || (at_least_one && slots.is_empty());
            if slot.segment != segment || !fits {
                break;
            }
            slots.push(*slot);
            bytes += slot.bytes();
        }

        let file = self.file(segment)?;
        (!slots.is_empty()).then(|| Run {
            path: file.path.clone(),
            slots,
            bytes,
        })
    }
}

/// The locations of consecutive log entries in one segment file.
struct Run {
    path: PathBuf,
    slots: Vec<Slot>,
    bytes: usize,
}

impl Run {
    fn read(&self, disk: &dyn Disk) -> Result<Vec<Entry>> {
        let file = disk.open(&self.path, false)?;
        let start = self.slots[0].offset as usize;
        let end = self.slots[self.slots.len() - 1].end();
        let mut bytes = vec![0; end - start];
        let found = file.read_at(&mut bytes, start as u64)?;
        bytes.truncate(found);

        self.slots
            .iter()
            .map(|slot| {
                let offset = u64::from(slot.offset);
                let piece = bytes.get(slot.offset as usize - start..slot.end() - start);
                let frame = strip(piece.unwrap_or_default(), offset);
                match decode_frame(&frame, slot.chain) {
                    Ok((Record::Entry(entry), _)) => Ok(entry),
                    _ => Err(damaged(&self.path, offset, "crc mismatch in an entry")),
                }
            })
            .collect()
    }
}

/// How far the log is durable.
struct Watermark {
    last: u64,
    /// For each truncation that is queued but not yet written, the last index that it keeps.
    truncations: VecDeque<u64>,
}

/// The state that the log's writer shares with readers: the locations of the entries, and the durable index.
pub(super) struct Published {
    disk: Arc<dyn Disk>,
    /// The locations of the entries. The writer changes them, and readers of the log look them up.
    pub(super) index: RwLock<Index>,
    /// The durable index. The writer raises it after a sync, and a queued truncation lowers it.
    watermark: Mutex<Watermark>,
}

impl Published {
    pub(super) fn new(disk: Arc<dyn Disk>, index: Index, last: Option<Position>) -> Published {
        Published {
            disk,
            index: RwLock::new(index),
            watermark: Mutex::new(Watermark {
                last: last.map_or(0, |last| last.index),
                truncations: VecDeque::new(),
            }),
        }
    }

    /// Returns the index up to which the log is durable. Queuing a truncation lowers this index at once. No waiter
    /// blocks forever as a result: only uncommitted entries are truncated, and waiters wait for applied entries.
    pub(super) fn durable(&self) -> u64 {
        let watermark = self.watermark.lock();
        let cut = watermark.truncations.iter().min().copied();
        watermark.last.min(cut.unwrap_or(u64::MAX))
    }

    pub(super) fn cut(&self, last: u64) {
        self.watermark.lock().truncations.push_back(last);
    }

    /// Records that the log is durable up to `last`. `truncations` is how many of the queued truncations were written
    /// with it.
    pub(super) fn advance(&self, last: Option<Position>, truncations: usize) {
        let mut watermark = self.watermark.lock();
        watermark.last = last.map_or(0, |last| last.index);
        let written = truncations.min(watermark.truncations.len());
        watermark.truncations.drain(..written);
    }

    pub(super) fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut next = range.start;
        let mut left = max_bytes;
        while next < range.end {
            let index = self.index.read();
            let run = index.run(&(next..range.end), left, entries.is_empty());
            drop(index);
            let Some(run) = run else {
                break;
            };

            match run.read(&*self.disk) {
                Ok(found) => entries.extend(found),
                // The segment was purged during the read, so its file is removed or reused.
                Err(_) if self.index.read().file(run.slots[0].segment).is_none() => {
                    return Ok(Vec::new());
                }
                Err(fault) => return Err(fault),
            }

            next += run.slots.len() as u64;
            left = left.saturating_sub(run.bytes);
        }
        Ok(entries)
    }
}

/// An update of the log's in-memory index: the location of a new entry, or any other record.
pub(super) enum Change {
    Entry(u64, Slot),
    Other(Record),
}
