//! Splits long values into chunks with their own keys, because sled loads and rewrites a whole leaf on each change.
//!
//! A stored value starts with a tag. [`WHOLE`] is followed by the value, and the other tags only by its length as a
//! little-endian u32.

use aws_lc_rs::digest;
use kv_base::tables::Table;

pub(crate) const WHOLE: u8 = 0;
const LARGE_CHUNKS: u8 = 1;
const SMALL_CHUNKS: u8 = 2;

/// The size of a chunk in bytes. With 8 pairs in a leaf, this bounds the size of a leaf.
pub(crate) const CHUNK_BYTES: usize = 32 << 10;

/// The chunks of a v2 value grow with its length, from this size. v2 writes are scattered over the table, so each one loads
/// other leaves, which must not be much larger than the value.
const SMALL_CHUNK_BYTES: usize = 1 << 10;

/// A v2 value has at most this many chunks, unless they have [`CHUNK_BYTES`]. Each one is written and removed separately.
const MAX_SMALL_CHUNKS: usize = 16;

/// The key of a small chunk has this many bytes of its value's key, and a hash for the rest.
const MAX_REPEATED_BYTES: usize = 128;

/// The first byte of chunk keys. It sorts before every table's tag.
pub(crate) const CHUNK_TAG: u8 = 1;

/// The chunks of one value.
pub(crate) struct Chunks {
    tag: u8,
    /// The length of the whole value.
    pub(crate) length: usize,
}

impl Chunks {
    /// Returns the chunks for a new value, or `None` if it is short.
    pub(crate) fn for_value(table: Table, length: usize) -> Option<Chunks> {
        let tag = match table {
            Table::V2 => SMALL_CHUNKS,
            _ => LARGE_CHUNKS,
        };
        Some(Chunks { tag, length }).filter(|chunks| chunks.count() > 1)
    }

    /// Parses a [header](Chunks::header). Returns `None` for any other stored value.
    pub(crate) fn parse(stored: &[u8]) -> Option<Chunks> {
        let &[tag @ (LARGE_CHUNKS | SMALL_CHUNKS), a, b, c, d] = stored else {
            return None;
        };
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        Some(Chunks { tag, length })
    }

    /// What is stored under the key of the value.
    pub(crate) fn header(&self) -> Vec<u8> {
        [&[self.tag][..], &(self.length as u32).to_le_bytes()].concat()
    }

    pub(crate) fn chunk_bytes(&self) -> usize {
        match self.tag {
            SMALL_CHUNKS => self
                .length
                .div_ceil(MAX_SMALL_CHUNKS)
                .next_power_of_two()
                .clamp(SMALL_CHUNK_BYTES, CHUNK_BYTES),
            _ => CHUNK_BYTES,
        }
    }

    fn count(&self) -> usize {
        self.length.div_ceil(self.chunk_bytes())
    }

    /// Returns the keys of the chunks. The part number has a fixed length, so the chunks of different keys cannot collide.
    pub(crate) fn keys(&self, key: &[u8]) -> impl Iterator<Item = Vec<u8>> + use<> {
        // Chunks of different sizes do not share leaves.
        let class = [CHUNK_TAG, 0, self.chunk_bytes().ilog2() as u8];
        let prefix = match (self.tag, key.split_at_checked(MAX_REPEATED_BYTES)) {
            (SMALL_CHUNKS, Some((start, rest))) => {
                let hash = digest::digest(&digest::SHA256, rest);
                [&class, start, hash.as_ref()].concat()
            }
            (SMALL_CHUNKS, None) => [&class, key].concat(),
            _ => [&[CHUNK_TAG], key].concat(),
        };
        (0..self.count() as u32).map(move |part| [&prefix[..], &part.to_be_bytes()].concat())
    }

    /// Returns how many of these chunks are overwritten by the `new` ones.
    pub(crate) fn overwritten_by(&self, new: Option<Chunks>) -> usize {
        let new = new.filter(|new| (new.tag, new.chunk_bytes()) == (self.tag, self.chunk_bytes()));
        new.map_or(0, |new| new.count())
    }
}
