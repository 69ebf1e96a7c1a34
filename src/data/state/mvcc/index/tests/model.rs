//! A reference implementation of the index on an ordered map, for tests. It is simple, and counts in linear time.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use kv_api::KeyRange;

use crate::mvcc::Revision;
use crate::mvcc::index::{Handle, Version, Visit};

#[derive(Default)]
struct Chain {
    /// The versions of the key, oldest first. There is always at least one.
    versions: Vec<Version>,
    value: Option<Handle>,
}

impl Chain {
    fn newest(&self) -> Version {
        *self.versions.last().expect("a chain is never empty")
    }

    fn at(&self, revision: i64) -> Option<(Version, Handle)> {
        let known = self
            .versions
            .partition_point(|version| version.modified.main <= revision);
        let found = *self.versions.get(known.checked_sub(1)?)?;
        let newest = known == self.versions.len();
        let value = self.value.filter(|_| newest).unwrap_or(Handle::NONE);
        (!found.is_tombstone()).then_some((found, value))
    }

    /// How many versions, from the oldest on, a compaction at `revision` frees.
    fn garbage(&self, revision: i64) -> usize {
        let before = |revision| {
            let versions = &self.versions;
            versions.partition_point(|version| version.modified.main < revision)
        };
        let older = before(revision);
        // All changes at the compacted revision itself stay until a later compaction.
        let visible = older == before(revision + 1)
            && older
                .checked_sub(1)
                .is_some_and(|last| !self.versions[last].is_tombstone());
        older - usize::from(visible)
    }
}

/// Every version of every key since the last compaction.
#[derive(Default)]
pub(crate) struct Index {
    keys: BTreeMap<Vec<u8>, Chain>,
    live: u64,
}

impl Index {
    pub(crate) fn new() -> Index {
        Index::default()
    }

    /// The newest version of `key`, if the key is live.
    pub(crate) fn get(&self, key: &[u8]) -> Option<(Version, Handle)> {
        self.get_at(key, i64::MAX)
    }

    /// The version of `key` that was live at `revision`.
    pub(crate) fn get_at(&self, key: &[u8], revision: i64) -> Option<(Version, Handle)> {
        self.keys.get(key)?.at(revision)
    }

    /// Returns the cache handle that a key had before the revision of a change.
    fn before(&self, key: &[u8], at: Revision) -> Handle {
        let before = self.get_at(key, at.main - 1);
        before.map_or(Handle::NONE, |(_, value)| value)
    }

    /// Adds a version. Returns it, and the handle that the key had before this revision.
    pub(crate) fn put(&mut self, key: &[u8], at: Revision, value: Handle) -> (Version, Handle) {
        let before = self.before(key, at);
        let made = match self.get(key) {
            Some((last, _)) => Version {
                modified: at,
                created: last.created,
                version: last.version + 1,
            },
            None => Version {
                modified: at,
                created: at.main,
                version: 1,
            },
        };
        self.push(key, made, value);
        (made, before)
    }

    /// Adds a tombstone for `key`. Returns the handle that the key had before this revision. If the key is not live,
    /// returns `None` and changes nothing.
    pub(crate) fn delete(&mut self, key: &[u8], at: Revision) -> Option<Handle> {
        let before = self.before(key, at);
        let live = self.get(key).is_some();
        if live {
            let tombstone = Version {
                modified: at,
                ..Version::default()
            };
            self.push(key, tombstone, Handle::NONE);
        }
        live.then_some(before)
    }

    /// Stores the cache handle of the version of `key` that was written at `modified`, if that is still the newest
    /// version.
    pub(crate) fn set_handle(&mut self, key: &[u8], modified: Revision, value: Handle) {
        let Some(chain) = self.keys.get_mut(key) else {
            return;
        };
        let newest = chain.newest();
        if newest.modified == modified && !newest.is_tombstone() {
            chain.value = Some(value);
        }
    }

    fn push(&mut self, key: &[u8], version: Version, value: Handle) {
        if self.get(key).is_some() {
            self.live -= 1;
        }
        if !version.is_tombstone() {
            self.live += 1;
        }
        let chain = match self.keys.get_mut(key) {
            Some(chain) => chain,
            None => self.keys.entry(key.to_vec()).or_default(),
        };
        if let Some(last) = chain.versions.last() {
            assert!(last.modified < version.modified, "revisions only grow");
        }
        chain.versions.push(version);
        chain.value = Some(value);
    }

    /// How many keys of `range` were live at `revision`, which must not be compacted.
    pub(crate) fn count(&self, range: &KeyRange, revision: i64) -> u64 {
        let mut count = 0;
        self.walk(range, revision, &mut |_, _, _| {
            count += 1;
            ControlFlow::Continue(())
        });
        count
    }

    /// Visits the keys of `range` that were live at `revision`, in ascending order.
    pub(crate) fn walk(&self, range: &KeyRange, revision: i64, visit: &mut Visit<'_>) {
        if range.is_empty() {
            return;
        }
        let end = range
            .end
            .as_deref()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let bounds = (Bound::Included(&range.start[..]), end);
        for (key, chain) in self.keys.range::<[u8], _>(bounds) {
            if let Some((version, value)) = chain.at(revision)
                && visit(key, version, value).is_break()
            {
                return;
            }
        }
    }

    /// Runs one slice of a compaction at `revision`, which frees versions of up to `64 * leaves` keys.
    ///
    /// Returns true when nothing is left to free.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        leaves: usize,
        freed: &mut Vec<Revision>,
    ) -> bool {
        let limit = leaves.saturating_mul(64);
        let (mut cleaned, mut emptied) = (0, Vec::new());
        for (key, chain) in &mut self.keys {
            let garbage = chain.garbage(revision);
            if garbage == 0 {
                continue;
            }
            if cleaned == limit {
                break;
            }
            cleaned += 1;
            freed.extend(chain.versions.drain(..garbage).map(|old| old.modified));
            if chain.versions.is_empty() {
                emptied.push(key.clone());
            }
        }
        for key in emptied {
            self.keys.remove(&key);
        }
        cleaned < limit
    }

    pub(crate) fn first_change(&self, range: &KeyRange, from: i64) -> Option<i64> {
        let chains = self.keys.iter().filter(|(key, _)| range.contains(key));
        let versions = chains.flat_map(|(_, chain)| &chain.versions);
        versions
            .map(|version| version.modified.main)
            .filter(|main| *main >= from)
            .min()
    }

    /// Every version in revision order, as a restart would replay them.
    pub(crate) fn stored(&self) -> Vec<(Vec<u8>, Version)> {
        let each = self.keys.iter();
        let mut all: Vec<_> = each
            .flat_map(|(key, chain)| chain.versions.iter().map(|v| (key.clone(), *v)))
            .collect();
        all.sort_by_key(|(_, version)| version.modified);
        all
    }

    /// Simulates a restart: afterwards, no value is cached.
    pub(crate) fn forget_handles(&mut self) {
        let chains = self.keys.values_mut();
        chains.for_each(|chain| chain.value = Some(Handle::BARE));
    }

    /// The number of live keys.
    pub(crate) fn live(&self) -> u64 {
        self.live
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(main: i64) -> Revision {
        Revision { main, sub: 0 }
    }

    #[test]
    fn tombstone_at_the_compacted_revision_stays_until_a_later_one() {
        let mut index = Index::new();
        index.put(b"a", at(2), Handle::NONE);
        assert!(index.delete(b"a", at(3)).is_some());
        assert!(index.delete(b"a", at(4)).is_none());
        let mut freed = Vec::new();
        assert!(index.compact(3, usize::MAX, &mut freed));
        assert_eq!(freed, [at(2)]);
        assert!(index.compact(4, usize::MAX, &mut freed));
        assert_eq!(freed, [at(2), at(3)]);
    }

    #[test]
    fn put_after_delete_in_one_revision_starts_a_new_generation() {
        let mut index = Index::new();
        index.put(b"a", at(2), Handle::new(5));
        let deleted = index.delete(b"a", Revision { main: 3, sub: 0 });
        let (made, before) = index.put(b"a", Revision { main: 3, sub: 1 }, Handle::new(7));
        assert_eq!((deleted, before), (Some(Handle::new(5)), Handle::NONE));
        assert_eq!((made.created, made.version), (3, 1));
        assert_eq!(index.get_at(b"a", 3), Some((made, Handle::new(7))));
        assert_eq!(index.get_at(b"a", 2).map(|(v, _)| v.modified), Some(at(2)));
    }
}
