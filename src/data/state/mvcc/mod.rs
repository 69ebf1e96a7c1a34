//! The multi-version key-value store. It reads from a `View`, and returns its writes in a `Batch`.
//!
//! Each transaction that changes a key gets the next revision, and each of its changes a sub-revision. Nothing is
//! overwritten: a put adds a version, and a deletion adds a tombstone. A read may use any revision since the last
//! compaction. [`Store`] has the [`index`] of all versions and the [`cache`] of the newest values in memory. The
//! records are in the tables.
//!
//! Invariants:
//! - The current revision grows by exactly one for each transaction that writes, however deeply nested.
//! - All checks come before the first change, so a rejected request changes nothing.
//! - What is visible at a revision never changes, until a compaction passes it.
//! - A version in the index has its record in the tables; a missing one is damage, not absence.
//! - Records are written in revision order, and always above the last compaction.
//! - A compaction frees no version after its revision, and deletes records in revision order.
//! - A read returns only keys that are live at its revision, and no more than it has counted or may return.
//! - The cache returns exactly what was stored in it, and stays within its budget.

pub(crate) mod append;
pub(crate) mod cache;
pub(crate) mod checkpoint;
pub mod compact;
pub(crate) mod event;
pub(crate) mod hash;
pub mod index;
pub mod origin;
mod page;
mod pin;
pub(crate) mod range;
pub mod record;
mod sorted;
pub(crate) mod store;
pub(crate) mod stream;
#[cfg(test)]
mod tests;
pub mod txn;
pub mod values;

pub use checkpoint::{Checkpoint, Loaded};
pub use compact::Progress;
pub use event::{Event, EventType};
pub use hash::{HashKv, HashScan};
use kv_api::etcdserverpb::PutRequest;
pub use pin::Pin;
pub use range::{Found, RangeScan, check as check_range, check_stream};
pub use store::{Lookup, Store, check_delete, check_put};
pub use stream::Chunks;
pub use values::{Stored, Values};

/// The position of a version in the history: the revision of its transaction, and its index in that transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    pub main: i64,
    pub sub: u32,
}

impl Revision {
    /// The position of the first change after `revision`.
    fn after(revision: i64) -> Revision {
        Revision {
            main: revision + 1,
            sub: 0,
        }
    }

    /// Returns the revision that a Range sees if it runs just before this change in the same transaction: the
    /// transaction's revision if it has already changed a key, and otherwise the revision before it.
    fn current(self) -> i64 {
        self.main - i64::from(self.sub == 0)
    }
}

/// Bytes that a put is charged against the quota, in addition to its key and value.
const PUT_OVERHEAD: u64 = 256;

/// Returns the memory in bytes that the deletion of a key of `length` bytes takes until it is flushed.
///
/// Its event, its record, its tombstone in the index and the write buffer take 512 bytes with a key of up to 64. The rest of
/// the key is in the record, which the event and the write buffer share.
pub(crate) const fn deletion_bytes(length: usize) -> usize {
    512 + length.saturating_sub(64)
}

/// Returns the bytes that a put is charged against the storage quota.
pub fn put_cost(put: &PutRequest) -> u64 {
    PUT_OVERHEAD + put.key.len() as u64 + put.value.len() as u64
}
