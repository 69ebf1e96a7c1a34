//! Writes the index as a stream of blocks and reads it again, so that startup need not read every record.
//!
//! A [`Checkpoint`] has the versions of each key up to one revision, and the key's lease. It is written in slices.
//! Writes continue meanwhile, but compaction deletes no records. The lease of a key that changes meanwhile may be
//! wrong. That is harmless: a restore reads the records after the checkpoint's revision, which include every such key.
//!
//! ```text
//! head     H, revision
//! keys     K, { bytes shared with the key before, length of the rest, rest, lease, versions,
//!          { main beyond the one before, sub, version, and if that is not 0 main - created } }
//! end      E, keys and versions
//! ```
//!
//! All numbers are varints. A key with many versions is split into several pieces. `data/storage/checkpoint.rs` adds the
//! checksums.

use std::ops::ControlFlow;

use bytes::Buf;
use kv_interfaces::tables::View;
use kv_interfaces::{Fault, tables};
use prost::encoding::{decode_varint, encode_varint};

use super::compact::Compactor;
use super::index::{Builder, Handle, Index, Version, Versions};
use super::pin::Pin;
use super::{Revision, Store};

/// A checkpoint block with keys ends when it has `BLOCK_BYTES` bytes, or when `BLOCK_KEYS` keys were visited.
const BLOCK_BYTES: usize = 64 << 10;
const BLOCK_KEYS: usize = 2048;

/// The maximum number of versions in one key entry of a checkpoint. A key with more versions gets several entries.
const VERSIONS_PER_PIECE: usize = 1024;

const HEAD: u8 = b'H';
const KEYS: u8 = b'K';
const END: u8 = b'E';

/// The kind of block that a checkpoint writes next.
enum Stage {
    Head,
    Keys(Cursor),
    End,
    Done,
}

/// The position at which a checkpoint continues: at `key`, with its versions after the revision `after`.
#[derive(Default)]
struct Cursor {
    key: Vec<u8>,
    after: Revision,
}

/// A checkpoint of the index that is being written.
pub struct Checkpoint {
    revision: i64,
    stage: Stage,
    keys: u64,
    versions: u64,
    /// The number of records between the previous checkpoint and this one.
    covers: u64,
    _pause: Pin,
}

impl Checkpoint {
    /// Begins a checkpoint of the current revision. Compaction deletes no records until the checkpoint is dropped.
    /// Returns `None` while a compaction is in the middle of its deletions.
    pub fn start(store: &Store) -> Option<Checkpoint> {
        Some(Checkpoint {
            revision: store.revision,
            stage: Stage::Head,
            keys: 0,
            versions: 0,
            covers: store.since_checkpoint,
            _pause: store.compactor.pause()?,
        })
    }

    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the next encoded block of the checkpoint; `None` after the last one. `lease` returns the lease ID of a
    /// key, or 0.
    pub(crate) fn block(&mut self, store: &Store, lease: &dyn Fn(&[u8]) -> i64) -> Option<Vec<u8>> {
        match &mut self.stage {
            Stage::Head => {
                self.stage = Stage::Keys(Cursor::default());
                let mut out = vec![HEAD];
                put_numbers(&mut out, &[self.revision as u64]);
                Some(out)
            }
            Stage::Keys(cursor) => {
                let cursor = std::mem::take(cursor);
                Some(self.keys(store, cursor, lease))
            }
            Stage::End => {
                self.stage = Stage::Done;
                let mut out = vec![END];
                put_numbers(&mut out, &[self.keys, self.versions]);
                Some(out)
            }
            Stage::Done => None,
        }
    }

    fn keys(&mut self, store: &Store, cursor: Cursor, lease: &dyn Fn(&[u8]) -> i64) -> Vec<u8> {
        let mut out = Vec::with_capacity(BLOCK_BYTES + 4096);
        out.push(KEYS);
        let mut last = Vec::new();
        let mut seen = 0;
        let mut next = None;
        let mut piece = Vec::new();

        let visit = &mut |key: &[u8], mut versions: Versions<'_>| {
            if seen == BLOCK_KEYS || out.len() >= BLOCK_BYTES {
                next = Some(Cursor {
                    key: key.to_vec(),
                    after: Revision::default(),
                });
                return ControlFlow::Break(());
            }
            seen += 1;

            let begun = key == cursor.key;
            if begun {
                versions.skip_to_after(cursor.after);
            }
            piece.clear();
            piece.extend(versions.by_ref().take(VERSIONS_PER_PIECE));
            let Some(end) = piece.last() else {
                return ControlFlow::Continue(());
            };

            let is_first_piece = !begun || cursor.after == Revision::default();
            self.keys += u64::from(is_first_piece);
            self.versions += piece.len() as u64;
            put_key(&mut out, &last, key, lease(key));
            put_versions(&mut out, &piece);
            last.clear();
            last.extend_from_slice(key);

            if piece.len() == VERSIONS_PER_PIECE {
                next = Some(Cursor {
                    key: key.to_vec(),
                    after: end.modified,
                });
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        };

        store.index.export(&cursor.key, self.revision, visit);
        self.stage = next.map_or(Stage::End, Stage::Keys);
        out
    }
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers
        .iter()
        .for_each(|number| encode_varint(*number, out));
}

fn put_key(out: &mut Vec<u8>, last: &[u8], key: &[u8], lease: i64) {
    let shared = key.iter().zip(last).take_while(|(a, b)| a == b).count();
    put_numbers(out, &[shared as u64, (key.len() - shared) as u64]);
    out.extend_from_slice(&key[shared..]);
    encode_varint(lease as u64, out);
}

fn put_versions(out: &mut Vec<u8>, versions: &[Version]) {
    encode_varint(versions.len() as u64, out);
    let mut before = 0;
    for version in versions {
        let Revision { main, sub } = version.modified;
        let gap = (main - before) as u64;
        put_numbers(out, &[gap, sub.into(), version.version as u64]);
        if !version.is_tombstone() {
            encode_varint((main - version.created) as u64, out);
        }
        before = main;
    }
}

impl Store {
    /// Records that a checkpoint is published. Call this after its file has the final name.
    pub fn checkpoint_published(&mut self, checkpoint: &Checkpoint) {
        self.compactor.checkpoint = Some(checkpoint.revision());
        self.since_checkpoint -= checkpoint.covers;
    }

    /// Records that the checkpoint is durably deleted. No compaction waits for it any longer.
    pub fn checkpoint_discarded(&mut self) {
        self.compactor.checkpoint = None;
        self.since_checkpoint = self.records();
    }

    /// Returns the number of records written since the last index checkpoint. A restart would have to read them.
    pub fn records_since_checkpoint(&self) -> u64 {
        self.since_checkpoint
    }

    /// The revision of the checkpoint that a restart would begin with.
    #[cfg(any(test, feature = "testing"))]
    pub fn last_checkpoint(&self) -> Option<i64> {
        self.compactor.checkpoint
    }
}

/// A checkpoint of the index that was read completely.
pub struct Loaded {
    pub(super) revision: i64,
    pub(super) index: Index,
    pub(super) records: u64,
    leases: Vec<(Vec<u8>, i64)>,
}

/// A function that returns the next block of a checkpoint, or `None` after the last one.
pub(crate) type Blocks<'a> = dyn FnMut() -> tables::Result<Option<Vec<u8>>> + 'a;

impl Loaded {
    /// Reads a checkpoint of the store that has these tables.
    ///
    /// Returns `None` if it is older than the last compaction, which may have deleted records that a restore needs. A
    /// member replaces its checkpoint before that, but a copy of its files can have the old one. The tables do not show
    /// whether an unfinished compaction has deleted any. So the checkpoint is also ignored after a crash just after a
    /// compaction, and after a stop while one compaction waits for another.
    ///
    /// Blocks that are not in the order in which [`Checkpoint`] writes them are damage.
    pub fn read(blocks: &mut Blocks<'_>, view: &dyn View) -> tables::Result<Option<Loaded>> {
        let compacted = Compactor::restore(view)?.compacted;
        let mut reading = Reading::default();
        while let Some(block) = blocks()? {
            let number = reading.blocks;
            if reading.block(&block).is_none() {
                return Err(damaged(format!("block {number} does not decode")));
            }
            if reading.revision < compacted {
                return Ok(None);
            }
            reading.blocks += 1;
        }
        if !reading.ended {
            return Err(damaged("it has no end".into()));
        }

        Ok(Some(Loaded {
            revision: reading.revision,
            index: reading.index.finish(compacted),
            records: reading.versions,
            leases: reading.leases,
        }))
    }

    /// The newest revision in the checkpoint.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Passes each key that had a lease at the checkpoint to `attach`, with its lease ID, and frees it. A record after the
    /// checkpoint may have changed that lease. Marks these keys in the index, so that their lease is read from their record.
    pub(crate) fn take_leases(&mut self, mut attach: impl FnMut(&[u8], i64)) {
        for (key, lease) in std::mem::take(&mut self.leases) {
            if let Some((newest, _)) = self.index.get(&key) {
                self.index.set_handle(&key, newest.modified, Handle::NONE);
            }
            attach(&key, lease);
        }
    }
}

fn damaged(reason: String) -> Fault {
    Fault::damaged("the checkpoint of the index", reason)
}

#[derive(Default)]
struct Reading {
    blocks: u64,
    revision: i64,
    index: Builder,
    leases: Vec<(Vec<u8>, i64)>,
    versions: u64,
    ended: bool,
}

impl Reading {
    fn block(&mut self, block: &[u8]) -> Option<()> {
        let (kind, mut rest) = block.split_first()?;
        let is_head_misplaced = (*kind == HEAD) != (self.blocks == 0);
        if self.ended || is_head_misplaced {
            return None;
        }

        match *kind {
            HEAD => self.head(&mut rest)?,
            END => {
                self.ended = true;
                let counts = (number(&mut rest)?, number(&mut rest)?);
                if counts != (self.index.keys(), self.versions) {
                    return None;
                }
            }
            KEYS => {
                let mut last = Vec::new();
                while rest.has_remaining() {
                    self.key(&mut rest, &mut last)?;
                }
            }
            _ => return None,
        }
        rest.is_empty().then_some(())
    }

    fn head(&mut self, rest: &mut &[u8]) -> Option<()> {
        self.revision = number(rest)? as i64;
        (self.revision > 0).then_some(())
    }

    /// Reads one key entry of a checkpoint: the key, its lease, and some or all of its versions. `last` is the previous
    /// key in this block.
    fn key(&mut self, rest: &mut &[u8], last: &mut Vec<u8>) -> Option<()> {
        let shared = usize::try_from(number(rest)?).ok()?;
        let more = usize::try_from(number(rest)?).ok()?;
        if shared > last.len() || more > rest.len() {
            return None;
        }
        last.truncate(shared);
        last.extend_from_slice(&rest[..more]);
        rest.advance(more);

        let lease = number(rest)? as i64;
        if lease != 0 {
            self.leases.push((last.clone(), lease));
        }

        let mut before = 0;
        for _ in 0..number(rest)? {
            let version = version(rest, before)?;
            before = version.modified.main;
            if before > self.revision || !self.index.push(last, version) {
                return None;
            }
            self.versions += 1;
        }
        Some(())
    }
}

fn version(rest: &mut &[u8], before: i64) -> Option<Version> {
    let main = before.checked_add(i64::try_from(number(rest)?).ok()?)?;
    let sub = u32::try_from(number(rest)?).ok()?;
    let version = i64::try_from(number(rest)?).ok()?;
    let created = match version {
        0 => 0,
        _ => main.checked_sub(i64::try_from(number(rest)?).ok()?)?,
    };
    Some(Version {
        modified: Revision { main, sub },
        created,
        version,
    })
}

#[inline]
fn number(rest: &mut &[u8]) -> Option<u64> {
    decode_varint(rest).ok()
}
