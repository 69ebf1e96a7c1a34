//! HashKV: a hash that is equal on members with the same history, and equal to etcd's.
//!
//! The hash is the CRC-32C of the word `key` and of the stored revisions in order. It omits the revisions that a
//! compaction at the hashed revision would drop. Old records are checked against the index, because the hash must not
//! depend on how many of them are already deleted.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use kv_api::KeyRange;
use kv_api::error::{ApiError, Error};
use kv_interfaces::tables;
use kv_interfaces::tables::{Pair, View};

use super::pin::Pin;
use super::record::Pages;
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
    pages: Pages,
    page: Option<Page>,
    /// The stored hash of a compaction, if the requested revision is that of a compaction.
    known: Option<HashKv>,
    pin: Pin,
}

/// Records that are read, and not hashed yet.
#[derive(Default)]
struct Page {
    /// The records as they are hashed. One checksum over many of them is much faster than one for each.
    bytes: Vec<u8>,
    /// The records from before the last compaction: their revision, their key, and their place in `bytes`.
    old: Vec<(Revision, Bytes, Range<usize>)>,
}

impl Page {
    fn new(pairs: Vec<Pair>, compacted: i64) -> tables::Result<Page> {
        let size = pairs.iter().map(|(key, value)| 2 * key.len() + value.len());
        let mut bytes = Vec::with_capacity(size.sum());
        let mut old = Vec::new();
        for pair in pairs {
            let start = bytes.len();
            let (at, key) = record::append_for_hash(&mut bytes, &pair)?;
            if at.main <= compacted {
                old.push((at, pair.1.slice_ref(key), start..bytes.len()));
            }
        }
        Ok(Page { bytes, old })
    }
}

impl HashScan {
    fn new(store: &Store, revision: i64, compacted: i64, kept_at: i64) -> HashScan {
        HashScan {
            hash: crc32c::crc32c(b"key"),
            revision,
            compacted,
            kept_at,
            pages: Pages::new(0, revision),
            page: Some(Page::default()),
            known: None,
            pin: store.pin(compacted.max(0)),
        }
    }

    /// Starts a scan for the hash at `revision`; 0 means the current revision.
    pub fn start(store: &Store, revision: i64) -> Result<HashScan, ApiError> {
        let compacted = store.compacted();
        let known = store.compactor.remembered(revision);
        let is_compacted = revision > 0 && revision < compacted;
        if is_compacted && known.is_none() {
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
        HashScan::new(store, revision, previous, revision)
    }

    /// Reads the next page of records from the tables.
    pub fn read(&mut self, view: &dyn View) -> tables::Result<()> {
        if self.known.is_none() {
            let pairs = self.pages.read_pairs(view)?;
            let page = pairs.map(|pairs| Page::new(pairs, self.compacted));
            self.page = page.transpose()?;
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

        let mut from = 0;
        for (at, key, place) in page.old {
            let live = store.index.get_at(&key, self.kept_at);
            if live.is_none_or(|(version, _)| version.modified != at) {
                self.hash = crc32c::crc32c_append(self.hash, &page.bytes[from..place.start]);
                from = place.end;
            }
        }
        self.hash = crc32c::crc32c_append(self.hash, &page.bytes[from..]);
        Ok(None)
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
