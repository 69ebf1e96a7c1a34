//! Caches values within a byte budget: those that were written recently, and those that were read from disk.
//!
//! [`Cache`] is a ring of equal chunks. Values are appended when they are written. When the budget is used up, the
//! oldest chunk is evicted. A handle is a position among all bytes that were ever appended. An old handle is therefore
//! a cache miss, and never points at the value of another key.
//!
//! A key that is often read but not written again drops out of the ring. [`ReadCache`] caches records that were read from
//! the tables, by revision. A revision never changes, so they need no invalidation. The ring uses the rest of the
//! budget.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::FixedState;
use kv_api::etcdserverpb::RangeRequest;
use kv_api::mvccpb::KeyValue;
use kv_base::tables;
use kv_base::tables::View;
use parking_lot::Mutex;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::index::Handle;
use super::{Revision, record};

/// The value cache allocates and evicts memory in chunks of this size. With a small budget, a chunk is an eighth of the
/// budget.
const CHUNK_BYTES: usize = 1 << 20;
/// The minimum size of a chunk of the value cache. Smaller chunks would hold too few values to be useful.
const SMALLEST_CHUNK: usize = 1 << 10;
const _: () = assert!(SMALLEST_CHUNK < CHUNK_BYTES);

/// This bit is set in the cache handle of a version that may have a lease. The lease ID is in the cached value or in
/// the record.
const LEASED: u64 = 1 << 63;

/// The cache of records that were read from disk ([`ReadCache`]) may use `1 / REREAD_SHARE` of the cache budget.
const REREAD_SHARE: usize = 4;

pub(crate) struct Cache {
    chunks: VecDeque<Vec<u8>>,
    /// The sequence number of the oldest chunk in the cache. Numbers start at 1, so no cache handle is 0.
    first: u64,
    chunk_bits: u32,
    budget: usize,
    /// The current size limit in bytes. It is less than the budget while memory is short.
    limit: usize,
    reread: Arc<ReadCache>,
}

impl Cache {
    /// Creates a cache of at most `budget` bytes. With a very small budget, nothing is cached.
    pub(crate) fn new(budget: usize) -> Cache {
        let chunk = (budget / 8).clamp(SMALLEST_CHUNK, CHUNK_BYTES);
        let chunk_bits = chunk.ilog2();
        let reread = ReadCache::new(budget / REREAD_SHARE);
        Cache {
            chunks: VecDeque::new(),
            first: 1,
            chunk_bits,
            budget,
            limit: budget,
            reread: Arc::new(reread),
        }
    }

    /// Caches a value and returns its handle. Values larger than a chunk are not cached.
    pub(crate) fn push(&mut self, lease: i64, value: &[u8]) -> Handle {
        let header = encoded_len_varint(lease as u64) + encoded_len_varint(value.len() as u64);
        let size = header + value.len();
        let leased = u64::from(lease != 0) * LEASED;
        if size > 1 << self.chunk_bits || self.budget >> self.chunk_bits == 0 {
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
        debug_assert!(
            chunk.len() <= 1 << self.chunk_bits,
            "every offset in a chunk fits into a handle"
        );
        debug_assert!(
            self.get(handle) == Some((lease, value)),
            "a new handle leads to its value"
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

    /// Returns the version written at `at`, if an earlier read has cached it.
    pub(crate) fn loaded(&self, at: Revision) -> Option<KeyValue> {
        let kv = self.reread.kept.lock().kvs.get(&at).cloned()?;
        record::decode(at, kv).ok()
    }

    /// Returns the lease ID of the key version with this cache handle, or 0 if it has no lease. `None` if the ID must
    /// be read from disk.
    pub(crate) fn lease(&self, handle: Handle) -> Option<i64> {
        match handle.get() & LEASED {
            0 => Some(0),
            _ => self.get(handle).map(|(lease, _)| lease),
        }
    }

    /// Returns a reader for values that are not in the cache of recent writes.
    pub(crate) fn reader(&self) -> Reader {
        Reader::new(&self.reread)
    }

    /// Like [`Cache::reader`], but omits values if the request has `keys_only`.
    pub(crate) fn reader_for(&self, request: &RangeRequest) -> Reader {
        Reader {
            keys_only: request.keys_only,
            ..self.reader()
        }
    }

    /// The memory of the cache in bytes. A chunk counts fully even if it is not full.
    pub(crate) fn bytes(&self) -> usize {
        (self.chunks.len() << self.chunk_bits) + self.reread.bytes()
    }

    /// Limits the cache to a percentage of its budget, and returns the bytes that this frees.
    pub(crate) fn limit(&mut self, percent: usize) -> usize {
        let before = self.bytes();
        self.limit = self.budget / 100 * percent + self.budget % 100;
        self.reread.kept.lock().shrink(self.limit / REREAD_SHARE);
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
        self.limit.saturating_sub(self.reread.bytes()) >> self.chunk_bits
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

/// Records that were read from the tables. Eviction is random: a repeated scan that is larger than the cache then still
/// gets many hits. With LRU it would get none.
pub(crate) struct ReadCache {
    budget: usize,
    /// The cached records. All reads share them, and take the lock for one record at a time.
    kept: Mutex<CacheEntry>,
}

struct CacheEntry {
    /// The encoded `KeyValue` of each revision. A fixed hash seed is safe: the store assigns the revisions, so clients
    /// cannot cause collisions.
    kvs: HashMap<Revision, Bytes, FixedState>,
    revisions: Vec<Revision>,
    bytes: usize,
    random: fastrand::Rng,
}

impl CacheEntry {
    /// Evicts random records until the remaining records take at most `bytes`.
    fn shrink(&mut self, bytes: usize) {
        while self.bytes > bytes {
            let any = self.random.usize(..self.revisions.len());
            let evicted = self.revisions.swap_remove(any);
            let kv = self
                .kvs
                .remove(&evicted)
                .expect("`revisions` and `kvs` have the same keys");
            self.bytes -= kv.len() + KEPT_OVERHEAD;
        }
    }
}

/// The memory overhead of a cached record, in bytes.
const KEPT_OVERHEAD: usize = 120;

impl ReadCache {
    pub(crate) fn new(budget: usize) -> ReadCache {
        ReadCache {
            budget,
            kept: Mutex::new(CacheEntry {
                kvs: HashMap::default(),
                revisions: Vec::new(),
                bytes: 0,
                // A fixed seed keeps simulations deterministic. Eviction need not be unpredictable.
                random: fastrand::Rng::with_seed(0),
            }),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.kept.lock().bytes
    }

    fn keep(&self, at: Revision, kv: &Bytes) {
        // Copy the record, because a slice would keep its whole buffer alive.
        let kv = Bytes::copy_from_slice(kv);
        let size = kv.len() + KEPT_OVERHEAD;
        let mut kept = self.kept.lock();
        if kept.kvs.insert(at, kv).is_some() {
            return;
        }
        kept.shrink(self.budget - size);
        kept.revisions.push(at);
        kept.bytes += size;
        debug_assert!(
            kept.bytes <= self.budget,
            "the cache stays within its budget"
        );
        debug_assert_eq!(
            kept.kvs.len(),
            kept.revisions.len(),
            "every cached record can be evicted"
        );
    }
}

/// Reads records for one request, and adds them to the read cache. One request may fill at most half of that cache, so
/// that a full scan does not evict all records of other clients.
#[derive(Clone)]
pub(crate) struct Reader {
    reread: Arc<ReadCache>,
    room: usize,
    /// True if the response omits values.
    pub(crate) keys_only: bool,
}

impl Reader {
    pub(crate) fn new(reread: &Arc<ReadCache>) -> Reader {
        Reader {
            room: reread.budget / 2,
            reread: Arc::clone(reread),
            keys_only: false,
        }
    }

    /// Returns the encoded `KeyValue` of a version that exists.
    pub(crate) fn load(&mut self, view: &dyn View, at: Revision) -> tables::Result<Bytes> {
        let kept = self.reread.kept.lock().kvs.get(&at).cloned();
        if let Some(kv) = kept {
            return Ok(kv);
        }
        let kv = record::load(view, at)?;
        let size = kv.len() + KEPT_OVERHEAD;
        if size <= self.room.min(self.reread.budget / 8) {
            self.room -= size;
            self.reread.keep(at, &kv);
        }
        Ok(kv)
    }

    /// Like [`Reader::load`], but without the value if `keys_only` is set.
    pub(crate) fn shown(&mut self, view: &dyn View, at: Revision) -> tables::Result<Bytes> {
        if !self.keys_only {
            return self.load(view, at);
        }
        let mut kv = self.load_kv(view, at)?;
        kv.value.clear();
        Ok(kv.encode_to_vec().into())
    }

    /// Like [`Reader::load`], but decoded.
    pub(crate) fn load_kv(&mut self, view: &dyn View, at: Revision) -> tables::Result<KeyValue> {
        record::decode(at, self.load(view, at)?)
    }
}

#[cfg(test)]
mod tests {
    use kv_base::tables::{Batch, Engine, Table};
    use kv_storage::engine::memory::Memory;

    use super::*;
    use crate::mvcc::index::Version;
    use crate::mvcc::record;
    use crate::mvcc::record::Encoder;

    /// Returns tables with `count` values of 100 bytes, from revision 2 on.
    fn written(count: i64) -> (Memory, impl Fn(i64) -> Revision) {
        let tables = Memory::new();
        let encoder = Encoder::new(&Default::default());
        let at = |main| Revision { main, sub: 0 };
        let mut batch = Batch::default();
        for main in 2..2 + count {
            let version = Version {
                modified: at(main),
                created: main,
                version: 1,
            };
            let (bytes, _) = encoder.put(b"k", version, &[main as u8; 100], main);
            batch.put(Table::Revisions, record::key(at(main)).to_vec(), bytes);
        }
        tables.commit(&batch).expect("written");
        (tables, at)
    }

    /// The bytes that one record of these tests takes in the read cache.
    const KEPT: usize = 113 + KEPT_OVERHEAD;

    #[test]
    fn records_read_back_are_kept_within_the_budget() {
        let (tables, at) = written(98);
        let reread = Arc::new(ReadCache::new(4000));
        for main in 2..100 {
            let mut reader = Reader::new(&reread);
            for _ in 0..2 {
                let kv = reader.load_kv(&tables, at(main)).expect("there");
                assert_eq!((kv.lease, &kv.value[..]), (main, &[main as u8; 100][..]));
            }
        }
        assert!((3000..=4000).contains(&reread.bytes()));
        let nothing = Memory::new();
        let kept = |main: &i64| Reader::new(&reread).load(&nothing, at(*main)).is_ok();
        assert!(kept(&99));
        assert_eq!((2..100).filter(kept).count(), 4000 / KEPT);
    }

    #[test]
    fn a_scan_larger_than_the_cache_still_gets_hits() {
        let (tables, at) = written(100);
        let reread = Arc::new(ReadCache::new(80 * KEPT));
        let nothing = Memory::new();
        let mut found = 0;
        for round in 0..10 {
            let mut reader = Reader::new(&reread);
            for main in 2..102 {
                found += (round > 0 && reader.load(&nothing, at(main)).is_ok()) as usize;
                reader.load(&tables, at(main)).expect("there");
            }
        }
        assert!(found > 9 * 50, "{found} of 900");
    }

    #[test]
    fn one_request_evicts_half_of_the_records_at_most() {
        let (tables, at) = written(400);
        let reread = Arc::new(ReadCache::new(100 * KEPT));
        let nothing = Memory::new();
        let read = |view: &Memory, revisions: std::ops::Range<i64>| {
            let mut reader = Reader::new(&reread);
            revisions
                .filter(|main| reader.load(view, at(*main)).is_ok())
                .count()
        };
        read(&tables, 2..52);
        read(&tables, 52..102);
        assert_eq!(read(&nothing, 2..102), 100);
        read(&tables, 102..402);
        assert!(read(&nothing, 2..102) >= 50);
    }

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
    fn loaded_records_take_their_memory_from_the_ring() {
        const BUDGET: usize = 64 << 10;
        let (tables, at) = written(400);
        let mut cache = Cache::new(BUDGET);
        let fill = |cache: &mut Cache| {
            for _ in 0..1000 {
                cache.push(0, &[1; 100]);
            }
        };
        fill(&mut cache);
        assert_eq!(cache.bytes(), BUDGET);
        for main in 2..402 {
            let kv = cache.reader().load(&tables, at(main));
            kv.expect("there");
        }
        let reread = cache.reread.bytes();
        assert!(reread > BUDGET / 5, "{reread} bytes");
        fill(&mut cache);
        assert!((BUDGET * 3 / 4..=BUDGET).contains(&cache.bytes()));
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
