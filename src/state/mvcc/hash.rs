//! HashKV: a hash that is equal on members with the same history, and equal to etcd's.
//!
//! The hash is the CRC-32C of the word `key` and of the stored revisions in order. It omits the revisions that a
//! compaction at the hashed revision would drop. Old records are checked against the index, because the hash must not
//! depend on how many of them are already deleted.
//!
//! The hash of a compaction covers all records since the previous compaction. These records need not be read, because
//! their checksums are computed when they are written. The tables detect damaged records by themselves.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;

use kv_api::KeyRange;
use kv_api::error::{ApiError, Error};
use kv_base::tables;
use kv_base::tables::View;

use super::pin::Pin;
use super::record::{Pages, Record};
use super::{Revision, Store, record};

/// The result of HashKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    pub compact_revision: i64,
    pub hash_revision: i64,
}

/// A running HashKV computation. Call [`read`](HashScan::read), without the store's lock, and [`feed`](HashScan::feed)
/// in turns.
pub struct HashScan {
    hash: u32,
    revision: i64,
    compacted: i64,
    /// A record from before the last compaction is hashed only if it is its key's current version at this revision.
    kept_at: i64,
    /// The ranges of revisions that remain to be hashed, in order. Each has records to read, or a known checksum.
    parts: VecDeque<Part>,
    page: Option<Vec<Record>>,
    /// The stored hash of a compaction, if the requested revision is that of a compaction.
    known: Option<HashKv>,
    pin: Pin,
}

enum Part {
    Stored(Pages),
    Written(Checksum),
}

/// The CRC-32C and the length of the records of some revisions.
#[derive(Clone, Copy, Default)]
struct Checksum {
    hash: u32,
    bytes: usize,
}

/// Checksums of the records written since the last compaction, one per block of revisions. With them, the hash of a
/// compaction need not read those records.
pub(super) struct Checksums {
    blocks: BTreeMap<i64, Checksum>,
    /// The number of the first block of revisions whose checksum is complete. Earlier blocks have records that were
    /// written before this store was restored.
    first: i64,
}

/// One checksum covers a block of 4096 revisions. Adding it to a hash takes 0.1 ms, as long as reading a hundred
/// records.
const BLOCK_BITS: u32 = 12;

impl Checksums {
    /// Starts collecting checksums, for a store that already has the records up to `revision`.
    pub(crate) fn after(revision: i64) -> Checksums {
        Checksums {
            blocks: BTreeMap::new(),
            first: (revision >> BLOCK_BITS) + 1,
        }
    }

    pub(crate) fn add(&mut self, at: Revision, is_tombstone: bool, record: &[u8]) {
        let encoded = record::encoded(record).expect("it was just made");
        debug_assert!(
            self.blocks.keys().next_back() <= Some(&(at.main >> BLOCK_BITS)),
            "records are hashed in revision order"
        );
        let block = self.blocks.entry(at.main >> BLOCK_BITS).or_default();
        block.hash = record::hash(block.hash, at, is_tombstone, encoded);
        block.bytes += record::ETCD_KEY_BYTES + usize::from(is_tombstone) + encoded.len();
    }

    /// Drops the checksums that no hash needs after the compaction at `revision`.
    pub(crate) fn compact(&mut self, revision: i64) {
        self.blocks = self.blocks.split_off(&(revision >> BLOCK_BITS));
    }

    /// Splits the revisions up to `revision` into the parts to hash. A whole block after revision `previous` is hashed
    /// by its known checksum. All other records must be read.
    fn parts(&self, previous: i64, revision: i64) -> VecDeque<Part> {
        let first = self.first.max((previous >> BLOCK_BITS) + 1);
        let end = ((revision + 1) >> BLOCK_BITS).max(first);
        let stored = |from, last| Part::Stored(Pages::new(from, last));
        let written = self.blocks.range(first..end);
        let mut parts = VecDeque::from([stored(0, revision.min((first << BLOCK_BITS) - 1))]);
        parts.extend(written.map(|(_, checksum)| Part::Written(*checksum)));
        if end << BLOCK_BITS <= revision {
            parts.push_back(stored(end << BLOCK_BITS, revision));
        }
        parts
    }
}

impl HashScan {
    fn new(store: &Store, revision: i64, compacted: i64, kept_at: i64) -> HashScan {
        HashScan {
            hash: crc32c::crc32c(b"key"),
            revision,
            compacted,
            kept_at,
            parts: VecDeque::from([Part::Stored(Pages::new(0, revision))]),
            page: Some(Vec::new()),
            known: None,
            pin: store.pin(compacted.max(0)),
        }
    }

    /// Starts a scan for the hash at `revision`; 0 means the current revision.
    pub fn start(store: &Store, revision: i64) -> Result<HashScan, ApiError> {
        let compacted = store.compacted();
        let known = store.compactor.remembered(revision);
        if known.is_none() && revision > 0 && revision < compacted {
            return Err(ApiError::Compacted);
        }
        if revision > store.revision() {
            return Err(ApiError::FutureRev);
        }
        let revision = if revision == 0 {
            store.revision()
        } else {
            revision
        };
        let mut scan = HashScan::at(store, revision);
        scan.known = known;
        Ok(scan)
    }

    /// Starts a scan for the hash at `revision`, which the store must have.
    fn at(store: &Store, revision: i64) -> HashScan {
        let compacted = store.compacted();
        // If no key is live at `revision`, etcd hashes all stored records.
        let kept_at = if store.any_live(revision) {
            revision
        } else {
            compacted
        };
        HashScan::new(store, revision, compacted, kept_at)
    }

    /// Starts a scan for the hash at the current revision. Unlike [`HashScan::start`] with revision 0, it never returns
    /// the stored hash of a compaction at revision 0.
    pub fn newest(store: &Store) -> HashScan {
        HashScan::at(store, store.revision())
    }

    /// Starts a scan for the hash of the compaction at `revision`.
    pub(super) fn of_compaction(store: &Store, revision: i64, previous: i64) -> HashScan {
        HashScan {
            parts: store.checksums.parts(previous, revision),
            ..HashScan::new(store, revision, previous, revision)
        }
    }

    /// Reads the next page of records from the tables.
    pub fn read(&mut self, view: &dyn View) -> tables::Result<()> {
        while self.known.is_none()
            && let Some(part) = self.parts.front_mut()
        {
            match part {
                Part::Stored(pages) => {
                    self.page = pages.read(view)?;
                    if self.page.is_some() {
                        break;
                    }
                }
                Part::Written(of) => {
                    self.hash = crc32c::crc32c_combine(self.hash, of.hash, of.bytes);
                }
            }
            self.parts.pop_front();
        }
        Ok(())
    }

    /// Hashes the records that [`HashScan::read`] has read, and returns the result after the last page. Fails if a
    /// snapshot has replaced the store, because the hash would mix two states.
    pub fn feed(&mut self, store: &Store) -> Result<Option<HashKv>, ApiError> {
        if self.known.is_some() {
            return Ok(self.known);
        }
        if self.pin.is_void() {
            return Err(ApiError::Compacted);
        }
        let Some(page) = self.page.take() else {
            return Ok(Some(HashKv {
                hash: self.hash,
                compact_revision: self.compacted,
                hash_revision: self.revision,
            }));
        };
        for record in &page {
            if self.counts(store, record) {
                let is_tombstone = record.is_tombstone();
                self.hash = record::hash(self.hash, record.at, is_tombstone, &record.encoded);
            }
        }
        Ok(None)
    }

    fn counts(&self, store: &Store, record: &Record) -> bool {
        if record.at.main > self.compacted {
            return true;
        }
        let live = store.index.get_at(&record.kv.key, self.kept_at);
        live.is_some_and(|(version, _)| version.modified == record.at)
    }
}

impl Store {
    /// Returns true if any key existed at `revision`. If none did, members with the same history may have different
    /// hashes, as in etcd: all records are hashed before a compaction at that revision, and none after it.
    pub fn any_live(&self, revision: i64) -> bool {
        let all = KeyRange::new(b"\0", b"\0");
        let mut any = false;
        self.index.walk(&all, revision, &mut |_, _, _| {
            any = true;
            ControlFlow::Break(())
        });
        any
    }

    /// Computes HashKV in a single call.
    pub fn hash_kv(&self, view: &dyn View, revision: i64) -> Result<HashKv, Error> {
        let mut scan = HashScan::start(self, revision)?;
        loop {
            scan.read(view)?;
            if let Some(hash) = scan.feed(self)? {
                return Ok(hash);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use kv_api::kvpb::Origin;
    use kv_base::tables::{Batch, Memory};

    use super::*;

    fn finish(mut scan: HashScan, store: &Store, tables: &Memory) -> HashKv {
        loop {
            scan.read(tables).expect("readable");
            if let Some(hash) = scan.feed(store).expect("the same store") {
                return hash;
            }
        }
    }

    fn write(tables: &Memory, change: impl FnOnce(&mut Batch)) {
        let mut batch = Batch::default();
        change(&mut batch);
        tables.commit(&batch);
    }

    #[test]
    fn checksums_give_the_same_hash_as_reading_the_records() {
        let (tables, origin) = (Memory::new(), Origin::default());
        let mut store = Store::restore(&tables, 0).expect("empty");
        for revisions in [1, 300, 15_000, 100, 13_000] {
            for number in 0..revisions {
                let key = (number % 91).to_string().into_bytes();
                write(&tables, |batch| {
                    if number % 5 == 4 {
                        let range = DeleteRangeRequest {
                            key,
                            ..Default::default()
                        };
                        store.delete_range(batch, &range, &origin);
                    } else {
                        let put = PutRequest {
                            key,
                            ..Default::default()
                        };
                        let done = store.put(batch, &put, &|_| false, &origin, None);
                        done.expect("written");
                    }
                });
            }
            let (previous, revision) = (store.compacted(), store.revision() - revisions / 3);
            write(&tables, |batch| {
                store.compact(batch, revision).expect("not yet compacted");
            });
            let quick = store.compaction_hash().expect("it is not finished");
            let mut parts = quick.parts.iter();
            let is_spared = parts.any(|part| matches!(part, Part::Written(_)));
            assert!(is_spared || revisions < 10_000, "{revisions}");
            let read = HashScan::new(&store, revision, previous, revision);
            let hash = finish(quick, &store, &tables);
            assert_eq!(hash, finish(read, &store, &tables), "{revisions}");
            while store.is_reclaiming() {
                let (batch, _) = store.compact_slice();
                tables.commit(&batch);
            }
        }
        assert!(store.checksums.blocks.len() < 10);
    }
}
