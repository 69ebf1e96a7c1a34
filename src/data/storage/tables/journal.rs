//! The journal: an append-only file with the changes of all tables but the revisions, and of the segments' indexes.
//!
//! A member keeps these in memory, so the journal is read at startup, and rarely afterwards. It is replaced by a copy
//! without obsolete changes whenever it has doubled. The catalog has its length and its checksum.
//!
//! ```text
//! commit  header | changes
//! header  the deletion of this key in table 1: length of the changes u64 | CRC32C of the journal so far and of them u32
//! change  table u8 | key length u32 | value length u32, or all ones for a deletion | key | value
//! ```
//!
//! A spare file gets the same bytes. Only a salvage reads the spare and the headers, so a commit does not wait for the
//! spare's sync.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::{Buf, BufMut};
use crc32c::{crc32c, crc32c_append};
use kv_interfaces::tables::Result;

use super::segment::damaged;
use crate::disk::{STEP_BYTES, SoleHandle};

const DELETED: u32 = u32::MAX;

const HEADERS: u8 = 1;

/// Appends a change to `out`. A deletion has no value.
pub(super) fn encode(out: &mut Vec<u8>, table: u8, key: &[u8], value: Option<&[u8]>) {
    out.put_u8(table);
    out.put_u32_le(key.len() as u32);
    out.put_u32_le(value.map_or(DELETED, |value| value.len() as u32));
    out.put_slice(key);
    out.put_slice(value.unwrap_or_default());
}

/// Returns the header of a commit that follows a journal with this `checksum`.
fn header(checksum: u32, changes: &[u8]) -> Vec<u8> {
    let mut key = Vec::new();
    let mut header = Vec::new();
    key.put_u64_le(changes.len() as u64);
    key.put_u32_le(crc32c_append(checksum, changes));
    encode(&mut header, HEADERS, &key, None);
    header
}

/// Returns the first commits of a journal, as long as each is intact in one of its `copies`.
pub(super) fn intact_start(copies: &[Vec<u8>]) -> Vec<u8> {
    let mut journal = Vec::new();
    let mut checksum = 0;
    while let Some(commit) = copies.iter().find_map(|copy| {
        let rest = copy.get(journal.len()..)?;
        let Change { mut place, end, .. } = parse(rest, 0)?;
        let changes = rest[end..].get(..place.1.try_get_u64_le().ok()? as usize)?;
        (rest[..end] == header(checksum, changes)).then(|| &rest[..end + changes.len()])
    }) {
        checksum = crc32c_append(checksum, commit);
        journal.extend_from_slice(commit);
    }
    journal
}

struct Change<'a> {
    /// The table and the key.
    place: (u8, &'a [u8]),
    value: Option<&'a [u8]>,
    /// The position of the next change.
    end: usize,
}

fn parse(journal: &[u8], at: usize) -> Option<Change<'_>> {
    let (mut head, rest) = journal[at..].split_at_checked(9)?;
    let table = head.get_u8();
    let key_length = head.get_u32_le();
    let value_length = head.get_u32_le();

    let (key, rest) = rest.split_at_checked(key_length as usize)?;
    let value = match value_length {
        DELETED => None,
        length => Some(rest.get(..length as usize)?),
    };

    Some(Change {
        place: (table, key),
        value,
        end: journal.len() - rest.len() + value.map_or(0, <[u8]>::len),
    })
}

fn change(journal: &[u8], at: usize) -> Change<'_> {
    parse(journal, at).expect("it was parsed before")
}

/// The pairs that result from the changes in a journal.
#[derive(Default)]
pub(super) struct Rows {
    journal: Vec<u8>,
    /// The position of the last change of each existing key, sorted by table and key.
    sorted: Vec<usize>,
}

impl Rows {
    /// Returns `None` if the journal is malformed.
    pub(super) fn new(journal: Vec<u8>) -> Option<Rows> {
        let mut sorted = Vec::new();
        let mut at = 0;
        while at < journal.len() {
            sorted.push(at);
            at = parse(&journal, at)?.end;
        }

        // The newest change of each key sorts first, so that is the one that remains.
        sorted.sort_by_key(|&at| (change(&journal, at).place, std::cmp::Reverse(at)));
        sorted.dedup_by_key(|at| change(&journal, *at).place);
        sorted.retain(|&at| change(&journal, at).value.is_some());
        Some(Rows { journal, sorted })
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
    /// The file and its spare.
    files: [Arc<SoleHandle>; 2],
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
        files: [Arc<SoleHandle>; 2],
        length: u64,
        checksum: u32,
    ) -> Journal {
        Journal {
            number,
            path,
            files,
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
        let read = self.files[0].read_at(&mut bytes, 0)?;
        if read < bytes.len() || crc32c(&bytes) != self.checksum {
            return Err(damaged(&self.path, "it does not match its checksum"));
        }

        let rows = Rows::new(bytes).ok_or_else(|| damaged(&self.path, "it is malformed"))?;
        Ok(self.rows.get_or_init(|| rows))
    }

    /// Durably appends encoded changes, and returns the longer journal.
    pub(super) fn append(&self, mut changes: Vec<u8>) -> Result<Journal> {
        changes.splice(..0, header(self.checksum, &changes));
        let [file, spare] = &self.files;
        let mut length = self.length;
        for piece in changes.chunks(STEP_BYTES as usize) {
            file.write_at(piece, length)?;
            file.sync()?;
            spare.write_at(piece, length)?;
            if piece.len() as u64 == STEP_BYTES {
                spare.sync()?;
            }
            length += piece.len() as u64;
        }

        let checksum = crc32c_append(self.checksum, &changes);
        let path = self.path.clone();
        let files = self.files.clone();
        Ok(Journal::new(self.number, path, files, length, checksum))
    }
}
