//! A segment: an append-only file with records in key order.
//!
//! The file is a sequence of blocks. The first key and the position of each block are kept in memory, so a read takes
//! one `pread`. A deletion does not change the file. It clears the record's bit in [`Block::live`].
//!
//! ```text
//! block      directory | values
//! directory  count u32 | count × { key 12 bytes | end of the value u32 | CRC32C of key and value u32 } | CRC32C
//! ```
//!
//! Each record has its own checksum, so a damaged value costs no other record. A record can also be found and verified if
//! other parts of the directory are damaged: see `salvage.rs`.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use crc32c::{crc32c, crc32c_append};
use kv_interfaces::Fault;
use kv_interfaces::tables::Result;

use crate::disk::SoleHandle;

pub(super) const KEY_BYTES: usize = 12;
pub(super) type Key = [u8; KEY_BYTES];

/// The bytes of one record in the directory.
pub(super) const ENTRY_BYTES: usize = KEY_BYTES + 8;

/// The bytes of a directory without records.
const DIRECTORY_BYTES: usize = 8;

pub(super) const MAX_DIRECTORY_BYTES: usize = DIRECTORY_BYTES + BLOCK_RECORDS * ENTRY_BYTES;

/// A block is larger than this only if it has a single record.
const BLOCK_BYTES: usize = 8 << 10;

/// A damaged directory makes this many records unreadable. Each has a bit in [`Block::live`], and so has [`LOST`].
const BLOCK_RECORDS: usize = 48;

/// Marks a block whose directory was damaged when one of its records had to be deleted or moved. The block is never
/// read again. If the damage was transient, it would otherwise return a deleted record. Only the index of the keys knows
/// when all of its records are deleted.
const LOST: u64 = 1 << BLOCK_RECORDS;

/// Blocks are written in pieces of this size.
const WRITE_BYTES: usize = 256 << 10;

/// What is known about a block without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Block {
    pub first: Key,
    pub offset: u32,
    /// Bit `n` is set until record `n` is deleted.
    pub live: u64,
}

impl Block {
    pub(super) const BYTES: usize = KEY_BYTES + 12;

    pub(super) fn is_lost(&self) -> bool {
        self.live & LOST != 0
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_slice(&self.first);
        out.put_u32_le(self.offset);
        out.put_u64_le(self.live);
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Block {
        Block {
            first: take_key(&mut bytes),
            offset: bytes.get_u32_le(),
            live: bytes.get_u64_le(),
        }
    }
}

pub(super) fn take_key(bytes: &mut &[u8]) -> Key {
    let mut key = Key::default();
    bytes.copy_to_slice(&mut key);
    key
}

/// A record in the directory of a block.
pub(super) struct Entry {
    pub key: Key,
    /// The record's bit in [`Block::live`].
    bit: u64,
    /// The position of the value in the block.
    pub value: Range<usize>,
    checksum: u32,
}

impl Entry {
    pub(super) fn is_intact(&self, block: &[u8]) -> bool {
        let value = block.get(self.value.clone());
        value.is_some_and(|value| self.syndrome(value) == 0)
    }

    /// The bits in which the checksum of `value` differs from the stored one.
    pub(super) fn syndrome(&self, value: &[u8]) -> u32 {
        checksum(&self.key, value) ^ self.checksum
    }
}

fn checksum(key: &Key, value: &[u8]) -> u32 {
    crc32c_append(crc32c(key), value)
}

#[derive(Clone)]
pub(super) struct Segment {
    pub number: u32,
    pub path: PathBuf,
    pub file: Arc<SoleHandle>,
    /// The end of the last block. After a crash, the file can be longer.
    pub length: u32,
    /// The bytes of the deleted records.
    pub dead: u32,
    pub blocks: Vec<Block>,
}

impl Segment {
    /// Returns the number of the only block that can have `key`.
    pub(super) fn block_of(&self, key: &[u8]) -> usize {
        let after = self.blocks.partition_point(|block| &block.first[..] <= key);
        after.saturating_sub(1)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blocks.iter().all(|block| block.live == 0)
    }

    /// Reads the first `limit` bytes of a block, and verifies its directory. Returns these bytes and the live records.
    fn read_start(&self, block: usize, limit: usize) -> Result<(Bytes, Vec<Entry>)> {
        let Block {
            first,
            offset,
            live,
        } = self.blocks[block];
        if live == 0 {
            return Ok(Default::default());
        }

        let next = self.blocks.get(block + 1);
        let length = (next.map_or(self.length, |next| next.offset) - offset) as usize;
        let mut bytes = vec![0; limit.min(length)];
        let is_whole = self.file.read_at(&mut bytes, offset.into())? == bytes.len();

        let entries = entries(&bytes, live);
        let fits = |entry: &Entry| (entry.value.start..=length).contains(&entry.value.end);
        // The bit of a lost block is beyond any count.
        let has_all = verified_count(&bytes).is_some_and(|count| live >> count == 0);
        if is_whole && has_all && entries.iter().all(fits) {
            return Ok((bytes.into(), entries));
        }

        let revision = first.as_slice().get_u64();
        let reason = format!(
            "the block with the records from revision {revision} on does not match its checksum"
        );
        Err(damaged(&self.path, reason))
    }

    /// Reads a block, and returns its bytes and its live records.
    pub(super) fn read(&self, block: usize) -> Result<(Bytes, Vec<Entry>)> {
        self.read_start(block, usize::MAX)
    }

    /// Returns the verified value of a record. `block` and `entry` come from [`Segment::read`].
    pub(super) fn value(&self, block: &Bytes, entry: &Entry) -> Result<Bytes> {
        if entry.is_intact(block) {
            return Ok(block.slice(entry.value.clone()));
        }

        let mut key = &entry.key[..];
        let main = key.get_u64();
        let sub = key.get_u32();
        let reason = format!("the record of revision {main}.{sub} does not match its checksum");
        Err(damaged(&self.path, reason))
    }

    /// Deletes the records of a block that have one of the sorted `keys`.
    pub(super) fn delete(&mut self, block: usize, keys: &[Key]) -> Result<()> {
        let read = self.read_start(block, MAX_DIRECTORY_BYTES);
        let (_, entries) = self.mark_if_lost(block, read)?;
        for entry in entries {
            if keys.binary_search(&entry.key).is_ok() {
                self.blocks[block].live &= !entry.bit;
                self.dead += (ENTRY_BYTES + entry.value.len()) as u32;
            }
        }
        Ok(())
    }

    /// Appends all live records to another segment. A damaged value is copied with its checksum, and stays damaged.
    pub(super) fn copy_to(&mut self, target: &mut Appender<'_>) -> Result<()> {
        for block in 0..self.blocks.len() {
            let read = self.read(block);
            let (bytes, entries) = self.mark_if_lost(block, read)?;
            for entry in entries {
                target.push_checked(entry.key, bytes.slice(entry.value), entry.checksum)?;
            }
        }
        Ok(())
    }

    fn mark_if_lost<T>(&mut self, block: usize, read: Result<T>) -> Result<T> {
        if read.as_ref().is_err_and(Fault::is_damage) {
            self.blocks[block].live |= LOST;
        }
        read
    }
}

/// Returns the number of records in a block. `None` if its directory is damaged.
pub(super) fn verified_count(block: &[u8]) -> Option<usize> {
    let count = u32::from_le_bytes(*block.first_chunk()?) as usize;
    let (listed, rest) = block.split_at_checked(4 + count * ENTRY_BYTES)?;
    let is_intact =
        (1..=BLOCK_RECORDS).contains(&count) && rest.starts_with(&crc32c(listed).to_le_bytes());
    is_intact.then_some(count)
}

/// Returns an entry for each bit in `live`, whatever the directory of the block contains. Missing bytes count as zeros.
pub(super) fn entries(mut block: &[u8], live: u64) -> Vec<Entry> {
    let mut end = DIRECTORY_BYTES + block.try_get_u32_le().unwrap_or(0) as usize * ENTRY_BYTES;
    let mut listed = block.as_chunks::<ENTRY_BYTES>().0.iter();
    let mut entries = Vec::with_capacity(live.count_ones() as usize);

    let bits = (0..BLOCK_RECORDS).map(|number| 1 << number);
    for bit in bits.take_while(|bit| *bit <= live) {
        let mut entry: &[u8] = listed.next().unwrap_or(&[0; ENTRY_BYTES]);
        let key = take_key(&mut entry);
        let start = end;
        end = entry.get_u32_le() as usize;
        if live & bit != 0 {
            entries.push(Entry {
                key,
                bit,
                value: start..end,
                checksum: entry.get_u32_le(),
            });
        }
    }
    entries
}

pub(super) fn damaged(path: &Path, reason: impl Into<String>) -> Fault {
    Fault::damaged(path.display().to_string(), reason)
}

/// Appends records to a segment. They are durable after [`Appender::finish`].
pub(super) struct Appender<'a> {
    segment: &'a mut Segment,
    /// The records of the next block, with their checksums, and the size of that block.
    records: Vec<(Key, Bytes, u32)>,
    block_bytes: usize,
    /// The last blocks of the segment, which are not written yet.
    unwritten: Vec<u8>,
    synced: u32,
    sync_bytes: u64,
}

impl<'a> Appender<'a> {
    pub(super) fn new(segment: &'a mut Segment, sync_bytes: u64) -> Appender<'a> {
        Appender {
            synced: segment.length,
            sync_bytes,
            segment,
            records: Vec::new(),
            block_bytes: DIRECTORY_BYTES,
            unwritten: Vec::new(),
        }
    }

    /// The length of the segment with the records so far.
    pub(super) fn length(&self) -> u64 {
        u64::from(self.segment.length) + self.block_bytes as u64
    }

    pub(super) fn push(&mut self, key: Key, value: Bytes) -> Result<()> {
        let checksum = checksum(&key, &value);
        self.push_checked(key, value, checksum)
    }

    fn push_checked(&mut self, key: Key, value: Bytes, checksum: u32) -> Result<()> {
        let bytes = ENTRY_BYTES + value.len();
        if self.records.len() == BLOCK_RECORDS || self.block_bytes + bytes > BLOCK_BYTES {
            self.end_block();
        }

        self.records.push((key, value, checksum));
        self.block_bytes += bytes;

        if self.unwritten.len() >= WRITE_BYTES {
            self.write()?;
            if u64::from(self.segment.length - self.synced) >= self.sync_bytes {
                self.segment.file.sync()?;
                self.synced = self.segment.length;
            }
        }
        Ok(())
    }

    fn end_block(&mut self) {
        let Some(&(first, ..)) = self.records.first() else {
            return;
        };

        let out = &mut self.unwritten;
        let offset = self.segment.length;
        let start = out.len();
        let count = self.records.len();

        out.put_u32_le(count as u32);
        let mut end = DIRECTORY_BYTES + count * ENTRY_BYTES;
        for (key, value, checksum) in &self.records {
            end += value.len();
            out.put_slice(key);
            out.put_u32_le(end as u32);
            out.put_u32_le(*checksum);
        }
        out.put_u32_le(crc32c(&out[start..]));

        for (_, value, _) in self.records.drain(..) {
            out.put_slice(&value);
        }

        self.segment.blocks.push(Block {
            first,
            offset,
            live: (1 << count) - 1,
        });
        let end = u32::try_from(self.length());
        self.segment.length = end.expect("a segment and one request are shorter than 4 GiB");
        self.block_bytes = DIRECTORY_BYTES;
    }

    fn write(&mut self) -> Result<()> {
        let offset = u64::from(self.segment.length) - self.unwritten.len() as u64;
        self.segment.file.write_at(&self.unwritten, offset)?;
        self.unwritten.clear();
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<()> {
        self.end_block();
        self.write()?;
        self.segment.file.sync()
    }
}
