//! Reads pairs directly from sled's files. This serves readers while sled is reopened, which takes a second for 2 GiB,
//! and after sled has found a damaged leaf.
//!
//! No pair changes during a reopen. But sled can move leaves when it closes, so a slot may be cut off or hold another
//! leaf. Such a read fails, and the caller repeats it in sled.
//!
//! A slot is `zstd bytes | padding | length | CRC32 of all before it, XOR 0xAF`. It decompresses to a leaf:
//! `lowest key | 0, or 1 and the next leaf's lowest key | 0 u64 | number of pairs u64 | keys and values | statistics`.
//! Each key and value starts with its length as a u64. All numbers are little-endian.

use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Buf;
use kv_base::tables::Result;
use kv_runtime::process_memory;
use sled::InlineArray;

use super::metadata::{Location, Metadata, take_bytes};
use super::slabs;
use super::slabs::Slab;

/// The ID of sled's default tree, which holds all pairs.
const TREE: u64 = 1;

pub(super) type StoredPair = (InlineArray, InlineArray);

/// The leaves of a sled directory at the time of its last flush.
pub(super) struct Direct {
    metadata: Metadata,
    /// For each leaf, the offset of its last update in `metadata`. Sorted by the leaves' lowest keys.
    leaves: Vec<usize>,
    slabs: Vec<Slab>,
}

impl Direct {
    /// Finds the leaves in `db`. sled may be open, but must not flush meanwhile. Fails if memory is short: this takes
    /// about 50 bytes for each leaf, and twice that while it is read.
    pub(crate) fn load(db: &Path) -> Result<Direct> {
        let metadata = Metadata::read(db, process_memory::spare() / 2)?;
        let mut leaves: Vec<usize> = metadata.offsets().collect();
        leaves.sort_unstable_by_key(|at| (metadata.update(*at).leaf, usize::MAX - at));
        leaves.dedup_by_key(|at| metadata.update(*at).leaf);
        leaves.retain(|at| {
            let update = metadata.update(*at);
            update.tree == TREE && update.location.is_some()
        });
        leaves.sort_unstable_by_key(|at| metadata.update(*at).lowest_key);
        Ok(Direct {
            metadata,
            leaves,
            slabs: slabs::list(db)?,
        })
    }

    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<InlineArray>> {
        if self.leaves.is_empty() {
            return Ok(None);
        }
        let pairs = self.pairs(self.position(key)).ok_or_else(unreadable)?;
        let found = pairs.into_iter().find(|(found, _)| found[..] == *key);
        Ok(found.map(|(_, value)| value))
    }

    /// Returns the position in `leaves` of the leaf that `key` belongs to.
    fn position(&self, key: &[u8]) -> usize {
        let is_before = |at: &usize| self.metadata.update(*at).lowest_key <= key;
        self.leaves.partition_point(is_before).saturating_sub(1)
    }

    /// Returns the pairs from the key `from` on, in order.
    pub(crate) fn range(&self, from: &[u8]) -> impl Iterator<Item = io::Result<StoredPair>> {
        (self.position(from)..self.leaves.len())
            .flat_map(|position| match self.pairs(position) {
                Some(pairs) => pairs.into_iter().map(Ok).collect(),
                None => vec![Err(unreadable())],
            })
            .filter(move |pair| !matches!(pair, Ok((key, _)) if key[..] < *from))
    }

    /// Reads the leaf at `position` in `leaves`. `None` if its slot cannot be read, or holds anything else.
    fn pairs(&self, position: usize) -> Option<Vec<StoredPair>> {
        let update = self.metadata.update(self.leaves[position]);
        let next = self.leaves.get(position + 1);
        let next_key = next.map(|at| self.metadata.update(*at).lowest_key);
        let leaf = self.read_slot(update.location?)?;
        let rest = &mut &leaf[..];
        let lowest_key = take_bytes(rest)?;
        let end = match rest.try_get_u8().ok()? {
            0 => None,
            _ => Some(take_bytes(rest)?),
        };
        if (lowest_key, end) != (update.lowest_key, next_key) || rest.try_get_u64_le().ok()? != 0 {
            return None;
        }
        (0..rest.try_get_u64_le().ok()?)
            .map(|_| Some((take_bytes(rest)?.into(), take_bytes(rest)?.into())))
            .collect()
    }

    fn read_slot(&self, location: Location) -> Option<Vec<u8>> {
        let slab = self.slabs.get(location.class)?;
        let mut slot = vec![0; usize::try_from(slab.slot_bytes).ok()?];
        let offset = location.slot.checked_mul(slab.slot_bytes)?;
        let file = File::open(&slab.path).ok()?;
        file.read_exact_at(&mut slot, offset).ok()?;
        let (content, sum) = slot.split_last_chunk::<4>()?;
        if u32::from_le_bytes(*sum) != crc32fast::hash(content) ^ 0xAF {
            return None;
        }
        // The zstd frame ends by itself, so the length is not needed.
        let mut frame = zstd::Decoder::with_buffer(content).ok()?.single_frame();
        let mut leaf = Vec::new();
        frame.read_to_end(&mut leaf).ok()?;
        Some(leaf)
    }
}

fn unreadable() -> io::Error {
    io::Error::other("a leaf cannot be read")
}
