//! The in-memory index from keys to versions: which keys are live at a revision, and what compaction may free.
//!
//! The index is a counted B+tree. A leaf holds keys and all their versions since the last compaction. For each child,
//! an inner node holds the number of live keys, and the last revision that created or deleted a key. An inner node also
//! has a *log*: its number of live keys at each revision. So counting a range follows two paths from the root, at any
//! uncompacted revision. Reading a page visits only its own keys, and compaction finds its garbage without a queue.
//!
//! An inner node also holds the last revision that changed a key of each child. So the search for the next event of a
//! watch visits only the leaves that have changed.
//!
//! A deleted key stays as a tombstone until it is compacted. The index does not store values. It only keeps an opaque
//! [`Handle`] for the value cache.
//!
//! Invariants:
//! - The versions of a key are added in revision order.
//! - At each uncompacted revision, the count of a range equals the number of keys that a walk visits.
//!
//! `BTreeMap` and counted maps such as `indexset` cannot count the keys of a range at a past revision.

mod blocks;
mod build;
mod bytes;
mod entry;
mod leaf;
mod log;
mod node;
mod separators;
mod stamp;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use kv_api::KeyRange;

pub(crate) use self::build::Builder;
pub(crate) use self::entry::Versions;
use self::node::{Allowance, Node, Search, Span, Write};
pub use self::stamp::REVISION_LIMIT;
use crate::mvcc::{Revision, deletion_bytes};

/// The callback of a walk over the index, called for each key. `Break` ends the walk.
pub(crate) type Visit<'a> = dyn FnMut(&[u8], Version, Handle) -> ControlFlow<()> + 'a;

/// The callback of an export of the index, called for each key with its versions.
pub(crate) type Export<'a> = dyn FnMut(&[u8], Versions<'_>) -> ControlFlow<()> + 'a;

/// The callback of a range deletion, called for each key with the cache handle of its value before this revision.
pub(crate) type Deleted<'a> = dyn FnMut(&[u8], Handle) + 'a;

/// One version of a key. `version` 0 is a tombstone, which has no `created` either.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    pub modified: Revision,
    pub created: i64,
    pub version: i64,
}

impl Version {
    #[inline]
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }
}

/// Where the newest value of a key is cached, and whether the key has a lease. Opaque to the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Handle(u64);

impl Handle {
    /// The handle of a key whose cache location and lease are unknown.
    pub(crate) const NONE: Handle = Handle(u64::MAX);

    /// The handle of a key that is not cached and has no lease. A restored key has this handle until
    /// [`Index::set_handle`] is called.
    pub(crate) const BARE: Handle = Handle(0);

    #[inline]
    pub(crate) fn new(raw: u64) -> Handle {
        Handle(raw)
    }

    #[inline]
    pub(crate) fn get(self) -> u64 {
        self.0
    }
}

/// Every version of every key since the last compaction. A node has up to `N` keys or children.
#[derive(Debug)]
pub struct Index<const N: usize = 64> {
    root: Node<N>,
    live: u64,
    /// The sum of [`key_bytes`] over all keys, including deleted ones that are not compacted.
    key_bytes: usize,
    /// The length of the longest key that this index has ever had.
    longest_key: usize,
    compacted: i64,
}

impl<const N: usize> Default for Index<N> {
    fn default() -> Index<N> {
        Index {
            root: Node::new(),
            live: 0,
            key_bytes: 0,
            longest_key: 0,
            compacted: 0,
        }
    }
}

impl<const N: usize> Index<N> {
    /// The newest version of `key`, if the key is live.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<(Version, Handle)> {
        self.get_at(key, i64::MAX)
    }

    /// The version of `key` that was live at `revision`, with a handle if it is the newest.
    #[inline]
    pub(crate) fn get_at(&self, key: &[u8], revision: i64) -> Option<(Version, Handle)> {
        self.root.entry(key)?.at(revision)
    }

    /// The last version of `key` up to `revision`, which may be a tombstone.
    pub(crate) fn last_change(&self, key: &[u8], revision: i64) -> Option<Version> {
        let stamp = self.root.entry(key)?.stamp_at(revision)?;
        Some(stamp.version())
    }

    /// Adds a new version of `key` at revision `at`. Returns that version, and the cache handle of the key's value
    /// before this revision.
    pub(crate) fn put(&mut self, key: &[u8], at: Revision, value: Handle) -> (Version, Handle) {
        let made = self.write(key, Change::Put { at, value });
        made.expect("a put always makes a version")
    }

    /// Adds a tombstone for `key`. Returns the cache handle of the key's value before this revision. If the key does
    /// not exist, returns `None` and changes nothing.
    pub(crate) fn delete(&mut self, key: &[u8], at: Revision) -> Option<Handle> {
        let (_, before) = self.write(key, Change::Delete { at })?;
        Some(before)
    }

    /// Like [`Index::delete`] for each live key of `range` in ascending order, but visits each node only once. The
    /// tombstones get consecutive sub-revisions from `at` on. Returns their number.
    pub(crate) fn delete_range(
        &mut self,
        range: &KeyRange,
        mut at: Revision,
        visit: &mut Deleted<'_>,
    ) -> u32 {
        if range.is_empty() {
            return 0;
        }

        let deleted = self
            .root
            .delete(span(range), &mut at, &mut Vec::new(), visit);
        self.live -= u64::from(deleted);
        deleted
    }

    /// Stores the cache handle of the version of `key` that was written at `modified`, if that is still the newest
    /// version.
    pub(crate) fn set_handle(&mut self, key: &[u8], modified: Revision, value: Handle) {
        if let Some(entry) = self.root.entry_mut(key) {
            entry.set_value(modified, value);
        }
    }

    /// Replays a stored version. Revisions of one key must come in ascending order.
    ///
    /// Compact the empty index first with [`compact`](Index::compact). Revisions before the compacted one then take no
    /// memory in the logs of the inner nodes.
    pub fn restore(&mut self, key: &[u8], version: Version) {
        self.write(key, Change::Restore(version));
    }

    fn write(&mut self, key: &[u8], change: Change) -> Option<(Version, Handle)> {
        let outcome = self.root.write(&Write {
            key,
            change,
            compacted: self.compacted,
        })?;

        assert!(
            self.live > 0 || outcome.delta >= 0,
            "only a counted key can be deleted"
        );
        self.live = self.live.wrapping_add_signed(outcome.delta.into());
        if outcome.is_new_key {
            self.key_bytes += key_bytes(key.len());
            self.longest_key = self.longest_key.max(key.len());
        }
        if let Some(split) = outcome.split {
            self.root.grow_root(split);
        }

        Some((outcome.made, outcome.before))
    }

    /// How many keys of `range` were live at `revision`, which must not be compacted.
    pub(crate) fn count(&self, range: &KeyRange, revision: i64) -> u64 {
        if range.is_empty() {
            0
        } else {
            self.root.count(span(range), revision, false)
        }
    }

    /// See [`Store::first_change`](crate::mvcc::Store::first_change). `from` must be after the last compaction.
    pub(crate) fn first_change(
        &self,
        range: &KeyRange,
        from: i64,
        to: i64,
        keys_left: &mut usize,
    ) -> i64 {
        let mut search = Search {
            from,
            first: to + 1,
            keys_left: *keys_left,
        };
        if !range.is_empty() {
            self.root.find_change(span(range), &mut search);
        }

        *keys_left = search.keys_left;
        search.first
    }

    /// Visits the keys of `range` that were live at `revision`, in ascending order.
    pub(crate) fn walk(&self, range: &KeyRange, revision: i64, visit: &mut Visit<'_>) {
        self.walk_stepwise(range, revision, &mut |key, version, handle| {
            if version.is_tombstone() {
                return ControlFlow::Continue(());
            }
            visit(key, version, handle)
        });
    }

    /// Like [`Index::walk`], but also visits a key with a tombstone in each searched leaf that had no live key. The
    /// caller can pause there: at an old revision, thousands of other keys can lie between two live keys.
    pub(crate) fn walk_stepwise(&self, range: &KeyRange, revision: i64, visit: &mut Visit<'_>) {
        if !range.is_empty() {
            // Ignore the result: it only says whether the visitor stopped early, which the caller already knows.
            let _ = self
                .root
                .walk(span(range), revision, &mut Vec::new(), visit);
        }
    }

    /// Visits the keys of `range` in ascending order, each with its last version that is older than `before`. A key
    /// that did not exist then is visited with a tombstone.
    pub(crate) fn walk_before(&self, range: &KeyRange, before: Revision, visit: &mut Visit<'_>) {
        self.export(&range.start, before.main, &mut |key, versions| {
            if !range.contains(key) {
                return ControlFlow::Break(());
            }
            let (version, handle) = versions.last_before(before);
            visit(key, version, handle)
        });
    }

    /// Runs one slice of a compaction at `revision`, which visits about `leaves` leaves.
    ///
    /// Adds the versions the tables may drop to `freed`. Returns true when nothing is left to free.
    /// Call it again to continue: the tree itself records what is left.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        leaves: usize,
        freed: &mut Vec<Revision>,
    ) -> bool {
        self.compacted = self.compacted.max(revision);
        let leaves = leaves.max(1);
        let mut allowed = Allowance {
            nodes: leaves,
            versions: leaves.saturating_mul(blocks::BLOCK),
            freed_key_bytes: 0,
        };

        if self.root.garbage() <= revision {
            self.root.compact(revision, &mut allowed, freed);
            self.root.shrink_root();
            self.key_bytes -= allowed.freed_key_bytes;
        }
        self.root.garbage() > revision
    }

    /// Declares that revisions before `revision` will not be read, so that the logs of the inner nodes can omit them.
    pub fn begin_at(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
    }

    /// Returns true if the index has the version of `key` written at `at`.
    #[cfg(test)]
    pub(crate) fn holds(&self, key: &[u8], at: Revision) -> bool {
        self.root.entry(key).is_some_and(|entry| entry.holds(at))
    }

    /// Visits the keys from `from` on in ascending order, each with its versions up to `revision`. A key may have no
    /// such version.
    pub(crate) fn export(&self, from: &[u8], revision: i64, visit: &mut Export<'_>) {
        let range = Span {
            from: Some(from),
            to: None,
        };
        // Ignore the result: it only says whether the visitor stopped early, which the caller already knows.
        let _ = self.root.export(range, revision, &mut Vec::new(), visit);
    }

    /// The number of live keys.
    #[inline]
    pub fn live(&self) -> u64 {
        self.live
    }

    /// Returns the memory in bytes that the deletion of `range` would take now. Visits its keys, unless all are short.
    pub(crate) fn deletion_bytes(&self, range: &KeyRange) -> usize {
        if deletion_bytes(self.longest_key) == deletion_bytes(0) {
            return self.count(range, i64::MAX) as usize * deletion_bytes(0);
        }

        let mut bytes = 0;
        self.walk(range, i64::MAX, &mut |key, _, _| {
            bytes += deletion_bytes(key.len());
            ControlFlow::Continue(())
        });
        bytes
    }

    /// Estimates the memory of the index, given the number of its versions. Shared prefixes make it smaller.
    pub(crate) fn bytes(&self, versions: usize) -> usize {
        self.key_bytes + versions * VERSION_BYTES
    }
}

/// The bytes that one version takes in the index, including its share of the key counts in the inner nodes.
const VERSION_BYTES: usize = 32;

/// The memory of a key of `length` bytes, without its versions. Its slot in a partly filled leaf takes about 48 bytes.
fn key_bytes(length: usize) -> usize {
    length + 48
}

fn span(range: &KeyRange) -> Span<'_> {
    Span {
        from: Some(&range.start[..]).filter(|start| !start.is_empty()),
        to: range.end.as_deref(),
    }
}

/// What a write does to a key.
#[derive(Clone, Copy)]
enum Change {
    Put { at: Revision, value: Handle },
    Delete { at: Revision },
    Restore(Version),
}

impl Change {
    /// Returns the version that this put or deletion creates for a key whose newest version is `prior`. `None` if it
    /// deletes a key that does not exist.
    fn after(self, prior: Option<Version>) -> Option<Version> {
        let prior = prior.filter(|prior| !prior.is_tombstone());
        match self {
            Change::Put { at, .. } => Some(Version {
                modified: at,
                created: prior.map_or(at.main, |prior| prior.created),
                version: prior.map_or(1, |prior| prior.version + 1),
            }),
            Change::Delete { at } => prior.map(|_| Version {
                modified: at,
                ..Version::default()
            }),
            Change::Restore(version) => Some(version),
        }
    }

    fn value(self) -> Handle {
        match self {
            Change::Put { value, .. } => value,
            Change::Delete { .. } => Handle::NONE,
            Change::Restore(_) => Handle::BARE,
        }
    }
}
