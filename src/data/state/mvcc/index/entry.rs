//! The versions of one key: the newest one, and older ones that are not yet compacted.
//!
//! Invariants:
//! - An entry has at least one version, and its versions are in strictly ascending revision order.
//! - The cache handle belongs to the newest version.

use super::blocks::Blocks;
use super::node::touch;
use super::stamp::Stamp;
use super::{Handle, Version};
use crate::mvcc::Revision;

/// The versions of a key that were superseded, oldest first. Never empty.
///
/// The newest superseded version is stored inline, because most keys have only one.
#[derive(Debug)]
struct History {
    last: Stamp,
    older: Option<Box<Blocks<Stamp>>>,
}

impl History {
    fn push(&mut self, stamp: Stamp) {
        let older = self.older.get_or_insert_with(|| Box::new(Blocks::new()));
        older.push(std::mem::replace(&mut self.last, stamp));
    }

    fn len(&self) -> usize {
        1 + self.older.as_ref().map_or(0, |older| older.len())
    }

    fn get(&self, index: usize) -> &Stamp {
        match &self.older {
            Some(older) if index < older.len() => older.get(index),
            _ => &self.last,
        }
    }

    /// The number of versions at or before revision `main`.
    fn known(&self, main: i64) -> usize {
        if self.last.main() <= main {
            return self.len();
        }
        let older = self.older.as_ref();
        older.map_or(0, |older| older.partition_point(|s| s.main() <= main))
    }

    /// Drops the first `count` versions. At least one must remain.
    fn drop_front(&mut self, count: usize) {
        let Some(older) = &mut self.older else {
            return;
        };
        older.drop_front(count);
        if older.is_empty() {
            self.older = None;
        }
    }
}

/// All versions of one key in the index. The summaries in the inner nodes are computed from these entries.
#[derive(Debug)]
pub(super) struct Entry {
    newest: Stamp,
    value: Handle,
    history: Option<Box<History>>,
}

const _: () = assert!(size_of::<Entry>() == 40);

impl Entry {
    pub(super) fn new(version: Version, value: Handle) -> Entry {
        Entry {
            newest: Stamp::new(version),
            value,
            history: None,
        }
    }

    #[inline]
    pub(super) fn newest(&self) -> Version {
        self.newest.version()
    }

    #[inline]
    pub(super) fn is_live(&self) -> bool {
        self.newest.is_live()
    }

    pub(super) fn push(&mut self, version: Version, value: Handle) {
        let old = std::mem::replace(&mut self.newest, Stamp::new(version));
        assert!(
            old.modified() < version.modified,
            "{:?} written after {:?}",
            version.modified,
            old.modified()
        );

        self.value = value;
        match &mut self.history {
            Some(history) => history.push(old),
            None => {
                self.history = Some(Box::new(History {
                    last: old,
                    older: None,
                }));
            }
        }
    }

    pub(super) fn set_value(&mut self, modified: Revision, value: Handle) {
        if self.is_live() && self.newest.modified() == modified {
            self.value = value;
        }
    }

    /// The version that is live at `revision`.
    #[inline]
    pub(super) fn at(&self, revision: i64) -> Option<(Version, Handle)> {
        let stamp = self.stamp_at(revision)?;
        let value = if self.newest.main() <= revision {
            self.value
        } else {
            Handle::NONE
        };
        stamp.is_live().then(|| (stamp.version(), value))
    }

    #[inline]
    pub(super) fn live_at(&self, revision: i64) -> bool {
        // If the key is live and was created by `revision`, it was live then. No search of its history is needed.
        if self.is_live() && self.newest.created() <= revision {
            return true;
        }
        self.stamp_at(revision).is_some_and(Stamp::is_live)
    }

    #[inline]
    pub(super) fn stamp_at(&self, revision: i64) -> Option<&Stamp> {
        if self.newest.main() <= revision {
            return Some(&self.newest);
        }

        let history = self.history.as_ref()?;
        let last = history.known(revision).checked_sub(1)?;
        Some(history.get(last))
    }

    fn len(&self) -> usize {
        1 + self.history.as_ref().map_or(0, |history| history.len())
    }

    fn get(&self, index: usize) -> &Stamp {
        match &self.history {
            Some(history) if index < history.len() => history.get(index),
            _ => &self.newest,
        }
    }

    /// Returns true if this key has the version written at `at`.
    #[cfg(test)]
    pub(super) fn holds(&self, at: Revision) -> bool {
        let index = super::bytes::bisect(0..self.len(), |i| self.get(i).modified() < at);
        index < self.len() && self.get(index).modified() == at
    }

    pub(super) fn last_change(&self) -> i64 {
        self.newest.main()
    }

    /// Returns the first revision from `from` on that wrote or deleted the key.
    pub(super) fn first_change(&self, from: i64) -> Option<i64> {
        (self.last_change() >= from).then(|| {
            let index = super::bytes::bisect(0..self.len(), |i| self.get(i).main() < from);
            self.get(index).main()
        })
    }

    /// The versions of revisions up to `revision`, oldest first.
    pub(super) fn versions(&self, revision: i64) -> Versions<'_> {
        let end = super::bytes::bisect(0..self.len(), |i| self.get(i).main() <= revision);
        Versions {
            entry: self,
            next: 0,
            end,
        }
    }

    /// The revision at which the key was last created or deleted.
    pub(super) fn last_transition(&self) -> i64 {
        if self.is_live() {
            self.newest.created()
        } else {
            self.newest.main()
        }
    }

    /// Appends the key's creations (+1) and deletions (−1), each with its revision. A revision may appear several
    /// times. Stops when `turns` has `limit` elements.
    ///
    /// Steps back one generation (creation to deletion) at a time, so a million overwrites cost only one search.
    pub(super) fn transitions(&self, turns: &mut Vec<(i64, i32)>, limit: usize) {
        let mut end = self.len();
        while turns.len() < limit
            && let Some(last) = end.checked_sub(1)
        {
            touch();
            let stamp = self.get(last);
            if !stamp.is_live() {
                if last > 0 && self.get(last - 1).is_live() {
                    turns.push((stamp.main(), -1));
                }
                end = last;
                continue;
            }

            let created = stamp.created();
            let mut first = super::bytes::bisect(0..last, |i| self.get(i).main() < created);
            // Skip versions of an earlier generation that ended in the same revision in which this generation was
            // created.
            while self.get(first).created() != created {
                first += 1;
            }
            turns.push((self.get(first).main(), 1));
            end = first;
        }
    }

    /// The lowest revision at which a compaction frees a version of this key.
    pub(super) fn garbage(&self) -> i64 {
        let oldest = self.get(0);
        let passed = oldest.main() + 1;
        match (oldest.is_live(), self.len()) {
            (false, _) => passed,
            (true, 1) => i64::MAX,
            (true, _) => passed.max(self.get(1).main()),
        }
    }

    /// Frees up to `limit` versions that a compaction at `revision` does not need, oldest first. Returns true if the
    /// key itself must be removed.
    pub(super) fn compact(
        &mut self,
        revision: i64,
        limit: &mut usize,
        freed: &mut Vec<Revision>,
    ) -> bool {
        let garbage = self.superseded(revision);
        let count = garbage.min(*limit);
        freed.extend((0..count).map(|index| self.get(index).modified()));
        *limit -= count;
        match &mut self.history {
            Some(history) if count < history.len() => history.drop_front(count),
            history => *history = None,
        }

        let gone = self.history.is_none() && ends_before(&self.newest, revision) && *limit > 0;
        if gone {
            *limit -= 1;
            freed.push(self.newest.modified());
        }
        gone
    }

    /// Returns how many superseded versions a compaction at `revision` frees. These are all versions before `revision`,
    /// except one that is still visible there. All changes at `revision` itself are kept, because a watch may start
    /// there, and one transaction can delete a key and put it again.
    fn superseded(&self, revision: i64) -> usize {
        let Some(history) = &self.history else {
            return 0;
        };
        if self.newest.main() < revision {
            return history.len();
        }

        let older = history.known(revision - 1);
        let changed = self.newest.main() == revision || history.known(revision) > older;
        match older.checked_sub(1) {
            Some(last) if !changed && history.get(last).is_live() => last,
            _ => older,
        }
    }

    /// Bytes on the heap.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        let Some(history) = &self.history else {
            return 0;
        };
        let older = history.older.as_ref();
        size_of::<History>()
            + older.map_or(0, |older| size_of::<Blocks<Stamp>>() + older.heap_bytes())
    }
}

/// Versions of one key, oldest first.
pub(crate) struct Versions<'a> {
    entry: &'a Entry,
    next: usize,
    end: usize,
}

impl Versions<'_> {
    /// Advances this iterator past the versions that were written at or before `at`.
    pub(crate) fn skip_to_after(&mut self, at: Revision) {
        let range = self.next..self.end;
        self.next = super::bytes::bisect(range, |i| self.entry.get(i).modified() <= at);
    }

    /// Returns the last version that is older than `at`, with its cache handle if it is the key's newest version.
    pub(crate) fn last_before(&self, at: Revision) -> (Version, Handle) {
        let range = self.next..self.end;
        let end = super::bytes::bisect(range, |i| self.entry.get(i).modified() < at);
        let handle = if end == self.entry.len() {
            self.entry.value
        } else {
            Handle::NONE
        };
        let last = end.checked_sub(1).map(|last| self.entry.get(last));
        (last.map(Stamp::version).unwrap_or_default(), handle)
    }
}

impl Iterator for Versions<'_> {
    type Item = Version;

    fn next(&mut self) -> Option<Version> {
        let index = self.next;
        (index < self.end).then(|| {
            self.next += 1;
            self.entry.get(index).version()
        })
    }
}

/// Returns true for a tombstone before `revision`. A tombstone at the compacted revision stays, like all its changes.
fn ends_before(stamp: &Stamp, revision: i64) -> bool {
    !stamp.is_live() && stamp.main() < revision
}
