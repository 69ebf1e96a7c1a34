//! Bulk-loads an index from versions in key order. Fills the leaves one by one, then builds the inner nodes.

use std::cmp::Ordering;

use super::entry::Entry;
use super::leaf::{Keys, Leaf};
use super::node::Node;
use super::{Handle, Index, Version, bytes, key_bytes};

/// Builds an index from versions that are sorted by key, then by revision.
pub(crate) struct Builder<const N: usize = 64> {
    keys: Keys,
    entries: Vec<Entry>,
    /// The last key of the previous leaf.
    before: Vec<u8>,
    row: Vec<(Vec<u8>, Node<N>)>,
    newest: i64,
    key_bytes: usize,
    longest_key: usize,
}

impl<const N: usize> Default for Builder<N> {
    fn default() -> Builder<N> {
        Builder {
            keys: Keys::default(),
            entries: Vec::with_capacity(N),
            before: Vec::new(),
            row: Vec::new(),
            newest: 0,
            key_bytes: 0,
            longest_key: 0,
        }
    }
}

impl<const N: usize> Builder<N> {
    /// Adds a version. Returns false and changes nothing if it is out of order or its numbers are out of range.
    #[must_use]
    pub(crate) fn push(&mut self, key: &[u8], version: Version) -> bool {
        if !version.fits_index() {
            return false;
        }

        match key.cmp(self.keys.last().unwrap_or(&self.before)) {
            Ordering::Equal => match self.entries.last_mut() {
                Some(entry) if entry.newest().modified < version.modified => {
                    entry.push(version, Handle::BARE);
                }
                _ => return false,
            },
            Ordering::Greater => {
                if self.keys.len() == N {
                    self.close_leaf();
                }
                self.keys.push(key);
                self.key_bytes += key_bytes(key.len());
                self.longest_key = self.longest_key.max(key.len());
                self.entries.push(Entry::new(version, Handle::BARE));
            }
            Ordering::Less => return false,
        }

        self.newest = self.newest.max(version.modified.main);
        true
    }

    /// The number of different keys so far.
    pub(crate) fn keys(&self) -> u64 {
        (self.row.len() * N + self.keys.len()) as u64
    }

    /// Returns the index of all pushed versions. Revisions before `compacted` must not be read.
    pub(crate) fn finish(mut self, compacted: i64) -> Index<N> {
        if self.keys.len() > 0 {
            self.close_leaf();
        }

        let now = self.newest.max(compacted);
        let root = Node::over(self.row, now, compacted);
        Index {
            live: root.live().into(),
            key_bytes: self.key_bytes,
            longest_key: self.longest_key,
            root,
            compacted: compacted.max(0),
        }
    }

    fn close_leaf(&mut self) {
        let entries = std::mem::replace(&mut self.entries, Vec::with_capacity(N));
        let separator = if self.row.is_empty() {
            Vec::new()
        } else {
            bytes::separator(&self.before, self.keys.get(0))
        };

        self.before.clear();
        self.before
            .extend_from_slice(self.keys.last().unwrap_or_default());

        let leaf = Leaf::of(&mut self.keys, entries);
        self.keys.clear();
        self.row.push((separator, Node::Leaf(Box::new(leaf))));
    }
}
