//! The stored values that commands need in order to be applied: the values that they compare or write again.
//!
//! These values are loaded in advance, so that nothing is read from disk while the store is locked.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::ops::ControlFlow;

use bytes::Bytes;
use foldhash::fast::FixedState;
use kv_api::KeyRange;
use kv_api::error::{ApiError, Error};
use kv_api::mvccpb::KeyValue;
use kv_base::tables::View;

use super::cache::Reader;
use super::index::{Handle, Version};
use super::{Pin, Revision, Store};

/// One command may compare or rewrite at most this many stored values, and this many bytes of them. A value that is
/// compared twice counts twice. All members must reject the same commands, so never change these numbers.
const MAX_VALUES: usize = 10_000;
pub const MAX_BYTES: usize = 64 << 20;

/// The stored values that the commands of a log entry, or a single command, compare or write again.
pub struct Values {
    /// The store's revision when the values were collected.
    pub(super) revision: i64,
    pub(super) pin: Pin,
    /// The values, by revision. A fixed hash seed is safe: the store assigns the revisions, so clients cannot cause
    /// collisions. The keys are left empty, because `MAX_BYTES` does not count them.
    kvs: HashMap<Revision, KeyValue, FixedState>,
    /// Commands that depend on values which are not in memory yet, each with all versions on which it depends.
    incomplete: Vec<(usize, Vec<Revision>)>,
    refused: BTreeMap<usize, Error>,
    reader: Reader,
    /// False if a command may compare any number of keys and values.
    pub(super) has_limits: bool,
}

impl Values {
    /// Lifts the limits on what a command may compare. Call it before [`Values::add`].
    pub(crate) fn without_limits(mut self) -> Values {
        self.has_limits = false;
        self
    }

    /// The number of values that are still to be loaded. May be slightly too high.
    pub fn missing(&self) -> usize {
        let versions = self.incomplete.iter().map(|(_, versions)| versions.len());
        versions.sum()
    }

    /// Takes the errors of the commands that depend on too many values, or on a damaged value.
    pub fn take_refused(&mut self) -> BTreeMap<usize, Error> {
        mem::take(&mut self.refused)
    }

    /// Adds the current values that a command needs, and records those that are not in memory. Each element of `ranges`
    /// is a `(key, range_end)`, as in a request.
    pub(crate) fn add(&mut self, store: &Store, command: usize, ranges: &[(&[u8], &[u8])]) {
        let (mut versions, mut bytes, mut is_complete) = (Vec::new(), 0, true);
        let has_limits = self.has_limits;
        let is_over =
            |values: usize, bytes: usize| has_limits && (values > MAX_VALUES || bytes > MAX_BYTES);
        for (key, range_end) in ranges {
            let range = KeyRange::new(key, range_end);
            let mut visit = |_: &[u8], version: Version, handle| {
                let at = version.modified;
                versions.push(at);
                let kv = match self.kvs.entry(at) {
                    Entry::Occupied(known) => Some(known.into_mut()),
                    Entry::Vacant(vacant) => {
                        let cached = store.cached(&[], version, handle);
                        let cached = cached.or_else(|| store.cache.loaded(at).map(without_key));
                        cached.map(|kv| vacant.insert(kv))
                    }
                };
                match kv {
                    Some(kv) => bytes += kv.value.len(),
                    None => is_complete = false,
                }
                if is_over(versions.len(), bytes) {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            };
            store.index.walk(&range, store.revision(), &mut visit);
            if is_over(versions.len(), bytes) {
                self.refused.insert(command, ApiError::TooManyOps.into());
                return;
            }
        }
        if !is_complete {
            self.incomplete.push((command, versions));
        }
    }

    /// Loads the missing values. Do not lock the store meanwhile.
    pub fn load(self, view: &dyn View) -> Values {
        self.load_observed(view, || {})
    }

    /// Like [`Values::load`], but calls `on_read` after each read.
    pub fn load_observed(mut self, view: &dyn View, mut on_read: impl FnMut()) -> Values {
        for (command, mut versions) in mem::take(&mut self.incomplete) {
            versions.sort_unstable();
            if let Err(error) = self.load_versions(&versions, view, &mut on_read) {
                self.refused.insert(command, error);
            }
        }
        self
    }

    fn load_versions(
        &mut self,
        versions: &[Revision],
        view: &dyn View,
        on_read: &mut dyn FnMut(),
    ) -> Result<(), Error> {
        let mut bytes = 0;
        for at in versions {
            let kv = match self.kvs.entry(*at) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(vacant) => {
                    let kv = self.reader.load_kv(view, *at).map(without_key);
                    on_read();
                    vacant.insert(kv.map_err(|fault| Pin::explain(Some(&self.pin), view, fault))?)
                }
            };
            bytes += kv.value.len();
            if self.has_limits && bytes > MAX_BYTES {
                return Err(ApiError::TooManyOps.into());
            }
        }
        Ok(())
    }
}

/// Drops the key of a loaded version. Copies the value, because a slice would keep the whole record alive.
fn without_key(kv: KeyValue) -> KeyValue {
    KeyValue {
        key: Bytes::new(),
        value: Bytes::copy_from_slice(&kv.value),
        ..kv
    }
}

/// Measures stored values without copying them. The index does not know their sizes.
pub struct ValueSizes {
    bytes: usize,
    missing: Vec<Revision>,
    reader: Reader,
}

impl ValueSizes {
    /// The number of values that may have to be read from disk.
    pub fn missing(&self) -> usize {
        self.missing.len()
    }

    /// Returns true if the values have more than `most` bytes. Reads only as many as it takes to decide that. An
    /// unreadable value counts as empty: [`Values::load`] reports it later.
    pub fn exceed(mut self, most: usize, view: &dyn View) -> bool {
        while self.bytes <= most
            && let Some(at) = self.missing.pop()
        {
            self.bytes += self.reader.load(view, at).map_or(0, |kv| kv.len());
        }
        self.bytes > most
    }
}

impl Store {
    /// Begins to measure the current values in `ranges`.
    pub fn value_sizes(&self, ranges: &[(&[u8], &[u8])]) -> ValueSizes {
        let mut sizes = ValueSizes {
            bytes: 0,
            missing: Vec::new(),
            reader: self.cache.reader(),
        };
        self.walk_values(ranges, |version, handle| match self.cache.get(handle) {
            Some((_, value)) => sizes.bytes += value.len(),
            None => sizes.missing.push(version.modified),
        });
        sizes
    }

    /// Returns true if one of the current values in `ranges` was written after `revision`.
    pub fn has_values_after(&self, ranges: &[(&[u8], &[u8])], revision: i64) -> bool {
        let mut is_newer = false;
        self.walk_values(ranges, |version, _| {
            is_newer |= version.modified.main > revision;
        });
        is_newer
    }

    /// Counts the current values in `ranges`, up to a little more than a command may depend on.
    pub fn count_values(&self, ranges: &[(&[u8], &[u8])]) -> usize {
        let mut count = 0;
        self.walk_values(ranges, |_, _| count += 1);
        count
    }

    /// Finds the current values in the key `ranges` that are not cached, so that the caller can load them into the
    /// cache.
    pub fn missing_values(&self, ranges: &[(&[u8], &[u8])]) -> Values {
        let mut missing = Vec::new();
        let is_allowed = self.walk_values(ranges, |version, handle| {
            if !self.cache.has(version.modified, handle) {
                missing.push(version.modified);
            }
        });
        let mut values = self.values(&[]);
        if is_allowed && !missing.is_empty() {
            values.incomplete.push((0, missing));
        }
        values
    }

    /// Visits the current versions in the key `ranges`. Stops and returns false after `MAX_VALUES`, because such a
    /// command is rejected.
    fn walk_values(
        &self,
        ranges: &[(&[u8], &[u8])],
        mut visit: impl FnMut(Version, Handle),
    ) -> bool {
        let mut visited = 0;
        ranges.iter().all(|(key, range_end)| {
            let range = KeyRange::new(key, range_end);
            self.index
                .walk(&range, self.revision(), &mut |_, version, handle| {
                    visit(version, handle);
                    visited += 1;
                    if visited > MAX_VALUES {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                });
            visited <= MAX_VALUES
        })
    }

    /// Collects the newest values for a single command, see [`Values::add`].
    pub(crate) fn values(&self, ranges: &[(&[u8], &[u8])]) -> Values {
        let mut values = Values {
            revision: self.revision(),
            pin: self.pin(self.revision()),
            kvs: HashMap::default(),
            has_limits: true,
            incomplete: Vec::new(),
            refused: BTreeMap::new(),
            reader: self.cache.reader(),
        };
        values.add(self, 0, ranges);
        values
    }

    /// Returns the `KeyValue` that was written to `key` at revision `at`. It comes from the preloaded `values`, or from
    /// an earlier change in the same log entry. Its key may be empty.
    pub(super) fn value<'a>(
        &'a self,
        values: Option<&'a Values>,
        key: &[u8],
        at: Revision,
    ) -> &'a KeyValue {
        let loaded = values.and_then(|values| values.kvs.get(&at));
        loaded.unwrap_or_else(|| {
            // Events are in revision order, and `sub` is the index of an event in its revision. The index can be lower
            // if the revision was copied from a cluster that had compacted a part of it.
            let first = self
                .events
                .partition_point(|event| event.revision() < at.main);
            // Compare no keys otherwise: a transaction can visit a key of a megabyte 65,000 times.
            if at.main > self.compacted() {
                return &self.events[first + at.sub as usize].kv;
            }
            let end = self.events.len().min(first + at.sub as usize + 1);
            let mut candidates = self.events[first..end].iter().rev();
            let event = candidates.find(|event| event.revision() == at.main && event.kv.key == key);
            &event.expect("it is loaded, or changed in this entry").kv
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::range::tests::Bench;

    /// Sharing matters, because a log entry can have hundreds of commands that compare the same large value.
    #[test]
    fn commands_of_an_entry_share_one_copy_of_a_cached_value() {
        let bench = Bench::caching(1 << 20, 1);
        let mut values = bench.store.values(&[]);
        let copy = |values: &mut Values, command| {
            values.add(&bench.store, command, &[(b"000000", b"")]);
            let kv = values.kvs.values().next().expect("it is cached");
            kv.value.as_ptr()
        };
        assert_eq!(copy(&mut values, 0), copy(&mut values, 1));
        assert_eq!(values.missing(), 0);
    }

    #[test]
    fn only_values_that_are_not_in_memory_are_loaded_in_advance() {
        let all: &[(&[u8], &[u8])] = &[(b"", &[0])];
        let cached = Bench::caching(1 << 20, 3).store.missing_values(all);
        assert_eq!((cached.missing(), cached.kvs.len()), (0, 0));
        let mut bench = Bench::new(3);
        // After a restart, no value is in memory.
        bench.store = Store::restore(&bench.tables, 1 << 20).expect("no damage");
        let values = bench.store.missing_values(all);
        assert_eq!(values.missing(), 3);
        assert_eq!(values.load(&bench.tables).kvs.len(), 3);
        assert_eq!(
            bench.store.missing_values(all).missing(),
            0,
            "loaded before"
        );
    }

    #[test]
    fn a_damaged_value_refuses_only_the_commands_that_need_it() {
        let bench = Bench::new(2);
        let mut values = bench.store.values(&[]);
        for (command, key) in [b"000000", b"000001", b"000000"].iter().enumerate() {
            values.add(&bench.store, command, &[(*key, b"")]);
        }
        bench.damage(2);
        let refused = values.load(&bench.tables).take_refused();
        assert_eq!(refused.into_keys().collect::<Vec<_>>(), [0, 2]);
    }

    #[test]
    fn values_keep_neither_keys_nor_records() {
        let all: &[(&[u8], &[u8])] = &[(b"", &[0])];
        let mut bench = Bench::caching(1 << 20, 1);
        let written = bench.store.values(all);
        bench.store = Store::restore(&bench.tables, 1 << 20).expect("no damage");
        let loaded = bench.store.values(all).load(&bench.tables);
        let reread = bench.store.values(all);
        for values in [written, loaded, reread] {
            let kv = values.kvs.values().next().expect("one value");
            assert!(kv.key.is_empty() && kv.value.is_unique());
            assert_eq!(kv.value, "old");
        }
    }

    #[test]
    fn no_more_values_are_collected_beyond_the_limit() {
        let bench = Bench::caching(1 << 20, 2);
        let mut ranges = vec![(&b"000000"[..], &b""[..]); MAX_VALUES + 1];
        ranges.push((&b"000001"[..], &b""[..]));
        let values = bench.store.values(&ranges);
        assert_eq!((values.refused.len(), values.kvs.len()), (1, 1));
    }
}
