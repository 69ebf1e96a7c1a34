//! The journal: an append-only file with the changes of all tables but the revisions, and of the segments' indexes.
//!
//! A member keeps these in memory, so the journal is read at startup, and rarely afterwards. It is replaced by a copy
//! without obsolete changes whenever it has doubled. The catalog has its length and its checksum.
//!
//! ```text
//! change  table u8 | key length u32 | value length u32, or all ones for a deletion | key | value
//! ```

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::{Buf, BufMut};
use kv_base::tables::Result;

use super::segment::damaged;
use crate::disk::{STEP_BYTES, SoleHandle};

const DELETED: u32 = u32::MAX;

/// Appends a change to `out`. A deletion has no value.
pub(super) fn encode(out: &mut Vec<u8>, table: u8, key: &[u8], value: Option<&[u8]>) {
    out.put_u8(table);
    out.put_u32_le(key.len() as u32);
    out.put_u32_le(value.map_or(DELETED, |value| value.len() as u32));
    out.put_slice(key);
    out.put_slice(value.unwrap_or_default());
}

/// A change in a journal whose checksum was verified.
struct Change<'a> {
    /// The table and the key.
    place: (u8, &'a [u8]),
    value: Option<&'a [u8]>,
    /// The position of the next change.
    end: usize,
}

fn change(journal: &[u8], at: usize) -> Change<'_> {
    let mut rest = &journal[at..];
    let (table, key, value) = (rest.get_u8(), rest.get_u32_le(), rest.get_u32_le());
    let (key, rest) = rest.split_at(key as usize);
    let value = (value != DELETED).then(|| &rest[..value as usize]);
    Change {
        place: (table, key),
        value,
        end: journal.len() - rest.len() + value.map_or(0, <[u8]>::len),
    }
}

/// The pairs that result from the changes in a journal.
pub(super) struct Rows {
    journal: Vec<u8>,
    /// The position of the last change of each existing key, sorted by table and key.
    sorted: Vec<usize>,
}

impl Rows {
    fn new(journal: Vec<u8>) -> Rows {
        let (mut sorted, mut at) = (Vec::new(), 0);
        while at < journal.len() {
            sorted.push(at);
            at = change(&journal, at).end;
        }
        sorted.sort_by_key(|&at| (change(&journal, at).place, std::cmp::Reverse(at)));
        sorted.dedup_by_key(|at| change(&journal, *at).place);
        sorted.retain(|&at| change(&journal, at).value.is_some());
        Rows { journal, sorted }
    }

    /// The pairs of a table from the key `from` on.
    pub(super) fn range(&self, table: u8, from: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
        let change = |at: &usize| change(&self.journal, *at);
        let first = self
            .sorted
            .partition_point(|at| change(at).place < (table, from));
        let changes = self.sorted[first..].iter().map(change);
        changes.map_while(move |Change { place, value, .. }| {
            Some((place.1, value.filter(|_| place.0 == table)?))
        })
    }

    /// The shortest sequence of changes with the same result.
    pub(super) fn changes(&self) -> impl Iterator<Item = &[u8]> {
        let positions = self.sorted.iter();
        positions.map(|&at| &self.journal[at..change(&self.journal, at).end])
    }
}

pub(super) struct Journal {
    pub number: u32,
    path: PathBuf,
    file: Arc<SoleHandle>,
    /// The end of the last change. After a crash, the file can be longer.
    pub length: u64,
    pub checksum: u32,
    /// Set by the first read. The journal of the next commit does not have them, which frees their memory.
    rows: OnceLock<Rows>,
}

impl Journal {
    pub(super) fn new(
        number: u32,
        path: PathBuf,
        file: Arc<SoleHandle>,
        length: u64,
        checksum: u32,
    ) -> Journal {
        Journal {
            number,
            path,
            file,
            length,
            checksum,
            rows: OnceLock::new(),
        }
    }

    /// Reads and verifies the whole file, unless that was already done.
    pub(super) fn rows(&self) -> Result<&Rows> {
        if let Some(rows) = self.rows.get() {
            return Ok(rows);
        }
        let mut bytes = vec![0; self.length as usize];
        let read = self.file.read_at(&mut bytes, 0)?;
        if read < bytes.len() || crc32c::crc32c(&bytes) != self.checksum {
            return Err(damaged(&self.path, "it does not match its checksum"));
        }
        Ok(self.rows.get_or_init(|| Rows::new(bytes)))
    }

    /// Durably appends encoded changes, and returns the longer journal.
    pub(super) fn append(&self, changes: &[u8]) -> Result<Journal> {
        let mut length = self.length;
        for piece in changes.chunks(STEP_BYTES as usize) {
            self.file.write_at(piece, length)?;
            self.file.sync()?;
            length += piece.len() as u64;
        }
        let checksum = crc32c::crc32c_append(self.checksum, changes);
        let (path, file) = (self.path.clone(), self.file.clone());
        Ok(Journal::new(self.number, path, file, length, checksum))
    }
}
