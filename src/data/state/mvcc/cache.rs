//! Caches the values that were written last, within a byte budget.
//!
//! [`Cache`] is a ring of equal chunks. Values are appended when they are written. When the budget is used up, the
//! oldest chunk is evicted. A handle is a position among all bytes that were ever appended. An old handle is therefore
//! a cache miss, and never points at the value of another key.
//!
//! A cache crate such as `quick_cache` would need a hash table entry for each value, but here the index has the handle.

use std::collections::VecDeque;

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::index::Handle;

/// The value cache allocates and evicts memory in chunks of this size. With a small budget, a chunk is an eighth of the
/// budget.
const CHUNK_BYTES: usize = 1 << 20;
/// The minimum size of a chunk of the value cache. Smaller chunks would hold too few values to be useful.
const SMALLEST_CHUNK: usize = 1 << 10;
const _: () = assert!(SMALLEST_CHUNK < CHUNK_BYTES);

/// This bit is set in the cache handle of a version that may have a lease. The lease ID is in the cached value or in
/// the record.
const LEASED: u64 = 1 << 63;

pub(crate) struct Cache {
    chunks: VecDeque<Vec<u8>>,
    /// The sequence number of the oldest chunk in the cache. Numbers start at 1, so no cache handle is 0.
    first: u64,
    chunk_bits: u32,
    budget: usize,
    /// The current size limit in bytes. It is less than the budget while memory is short.
    limit: usize,
}

impl Cache {
    /// Creates a cache of at most `budget` bytes. With a very small budget, nothing is cached.
    pub(crate) fn new(budget: usize) -> Cache {
        let chunk = (budget / 8).clamp(SMALLEST_CHUNK, CHUNK_BYTES);
        let chunk_bits = chunk.ilog2();
        Cache {
            chunks: VecDeque::new(),
            first: 1,
            chunk_bits,
            budget,
            limit: budget,
        }
    }

    /// Caches a value and returns its handle. Values larger than a chunk are not cached.
    pub(crate) fn push(&mut self, lease: i64, value: &[u8]) -> Handle {
        let header = encoded_len_varint(lease as u64) + encoded_len_varint(value.len() as u64);
        let size = header + value.len();
        let leased = u64::from(lease != 0) * LEASED;
        let exceeds_chunk = size > 1 << self.chunk_bits;
        let is_disabled = self.budget >> self.chunk_bits == 0;
        if exceeds_chunk || is_disabled {
            return Handle::new(Handle::BARE.get() | leased);
        }

        let room = self
            .chunks
            .back()
            .map_or(0, |chunk| chunk.capacity() - chunk.len());
        if room < size {
            self.open_chunk();
        }

        let number = self.first + self.chunks.len() as u64 - 1;
        let chunk = self.chunks.back_mut().expect("a chunk was just opened");
        let handle = Handle::new(leased | number << self.chunk_bits | chunk.len() as u64);
        encode_varint(lease as u64, chunk);
        encode_varint(value.len() as u64, chunk);
        chunk.extend_from_slice(value);

        assert!(
            chunk.len() <= 1 << self.chunk_bits,
            "every offset in a chunk fits into a handle"
        );
        debug_assert!(
            self.get(handle) == Some((lease, value)),
            "a new handle leads to its value"
        );
        debug_assert!(
            self.chunks.len() <= self.capacity().max(1),
            "only a single chunk may exceed the limit of the cache"
        );
        handle
    }

    /// Returns the lease ID and the value that are cached at `handle`; `None` if they were evicted.
    pub(crate) fn get(&self, handle: Handle) -> Option<(i64, &[u8])> {
        let place = handle.get() & !LEASED;
        let number = place >> self.chunk_bits;
        let offset = place & ((1 << self.chunk_bits) - 1);
        let chunk = self.chunks.get(number.checked_sub(self.first)? as usize)?;

        let mut rest = chunk.get(offset as usize..)?;
        let lease = decode_varint(&mut rest).ok()? as i64;
        let length = decode_varint(&mut rest).ok()? as usize;
        rest.get(..length).map(|value| (lease, value))
    }

    /// Returns the lease ID of the key version with this cache handle, or 0 if it has no lease. `None` if the ID must
    /// be read from disk.
    pub(crate) fn lease(&self, handle: Handle) -> Option<i64> {
        match handle.get() & LEASED {
            0 => Some(0),
            _ => self.get(handle).map(|(lease, _)| lease),
        }
    }

    /// The memory of the cache in bytes. A chunk counts fully even if it is not full.
    pub(crate) fn bytes(&self) -> usize {
        self.chunks.len() << self.chunk_bits
    }

    /// Limits the cache to a percentage of its budget, and returns the bytes that this frees.
    pub(crate) fn limit(&mut self, percent: usize) -> usize {
        let before = self.bytes();
        self.limit = self.budget / 100 * percent + self.budget % 100;
        self.evict(self.chunks.len().saturating_sub(self.capacity()));
        before.saturating_sub(self.bytes())
    }

    /// Frees about `bytes` of the oldest values, if that is a large part of the cache.
    pub(crate) fn make_room(&mut self, bytes: usize) {
        if bytes > (self.budget / 4).max(CHUNK_BYTES) {
            self.evict(bytes >> self.chunk_bits);
        }
    }

    /// Frees this many of the oldest chunks. The newest chunk always stays.
    fn evict(&mut self, chunks: usize) {
        let chunks = chunks.min(self.chunks.len().saturating_sub(1));
        self.chunks.drain(..chunks);
        self.first += chunks as u64;
    }

    /// The maximum number of chunks that the value cache may hold.
    fn capacity(&self) -> usize {
        self.limit >> self.chunk_bits
    }

    fn open_chunk(&mut self) {
        let most = self.capacity().max(1);
        let mut chunk = Vec::new();
        while self.chunks.len() >= most {
            chunk = self.chunks.pop_front().expect("there is one");
            self.first += 1;
        }

        chunk.clear();
        chunk.reserve_exact(1 << self.chunk_bits);
        self.chunks.push_back(chunk);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_found_until_its_chunk_is_evicted() {
        let mut cache = Cache::new(16 << 10);
        let handles: Vec<_> = (0..1000i64)
            .map(|i| cache.push(-i, format!("value {i}").repeat(5).as_bytes()))
            .collect();
        let found = |i: usize| cache.get(handles[i]);
        for i in 0..1000 {
            if let Some((lease, value)) = found(i) {
                assert_eq!(lease, -(i as i64));
                assert_eq!(value, format!("value {i}").repeat(5).as_bytes());
            }
        }
        assert!(found(0).is_none() && found(999).is_some());
        let kept = (0..1000).filter(|i| found(*i).is_some()).count();
        assert!(kept > 200, "{kept} values in {} bytes", cache.bytes());
        let first_kept = (0..1000).position(|i| found(i).is_some()).expect("some");
        assert_eq!(first_kept + kept, 1000, "first in, first out");
        assert!(cache.bytes() <= 16 << 10);
    }

    #[test]
    fn a_value_larger_than_a_chunk_is_not_cached() {
        let mut cache = Cache::new(8 << 10);
        assert_eq!(cache.push(0, &[1; 1025]), Handle::BARE);
        let handle = cache.push(0, &[1; 1000]);
        assert_eq!(cache.get(handle), Some((0, &[1; 1000][..])));
        assert_eq!(cache.push(0, b"x").get() >> 10, 1);
        for budget in [0, 1000] {
            let mut none = Cache::new(budget);
            let handle = none.push(0, b"x");
            assert!(none.get(handle).is_none());
            assert_eq!(none.bytes(), 0);
        }
    }

    #[test]
    fn empty_handles_are_cache_misses() {
        let mut cache = Cache::new(1 << 20);
        let nothing = |cache: &Cache| {
            let mut none = [Handle::NONE, Handle::BARE].into_iter();
            none.all(|handle| cache.get(handle).is_none())
        };
        assert!(nothing(&cache));
        cache.push(3, b"");
        assert!(nothing(&cache));
    }

    #[test]
    fn an_evicted_handle_still_shows_that_a_key_has_no_lease() {
        for budget in [0, 16 << 10] {
            let mut cache = Cache::new(budget);
            let (leased, bare) = (cache.push(3, b"x"), cache.push(0, b"x"));
            let told = (budget > 0).then_some(3);
            assert_eq!((cache.lease(leased), cache.lease(bare)), (told, Some(0)));
            for _ in 0..100 {
                cache.push(0, &[1; 1000]);
            }
            assert_eq!((cache.lease(leased), cache.lease(bare)), (None, Some(0)));
        }
    }
}
