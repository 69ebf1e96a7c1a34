//! The stored values that commands need in order to be applied: the values that they compare or write again.
//!
//! These values are loaded in advance, so that nothing is read from disk while the store is locked.
//!
//! A short transaction can compare gigabytes of values. So each value is replaced at once by a *stand-in*: one of a few
//! shared values, which compares with every operand as the real value does.

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::ops::ControlFlow;

use bytes::Bytes;
use foldhash::fast::FixedState;
use kv_api::KeyRange;
use kv_api::error::Error;
use kv_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_api::etcdserverpb::{Compare, PutRequest};
use kv_api::mvccpb::KeyValue;
use kv_interfaces::tables::View;

use super::index::Version;
use super::{Pin, Revision, Store, record};

/// A part of a command that needs the values or leases of its keys. The index has neither.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Stored<'a> {
    Compared(&'a Compare),
    /// A put with `ignore_value` or `ignore_lease`.
    Reused(&'a PutRequest),
}

impl Stored<'_> {
    pub fn by_compare(compare: &Compare) -> Option<Stored<'_>> {
        let target = compare.target();
        matches!(target, CompareTarget::Value | CompareTarget::Lease)
            .then_some(Stored::Compared(compare))
    }

    pub(crate) fn by_put(put: &PutRequest) -> Option<Stored<'_>> {
        (put.ignore_value || put.ignore_lease).then_some(Stored::Reused(put))
    }
}

/// The stored values that the commands of a log entry, or a single command, compare or write again.
pub struct Values {
    /// The store's revision when the values were collected.
    pub(super) revision: i64,
    pub(super) pin: Pin,
    /// In ascending order: the empty value, each operand, and the smallest value after each operand. The stand-in of a
    /// value is the last of them that does not exceed it.
    stand_ins: Vec<Bytes>,
    /// The lease of each version, and the position of its stand-in. A fixed hash seed is safe: the store assigns the
    /// revisions, so clients cannot cause collisions.
    known: HashMap<Revision, (i64, usize), FixedState>,
    /// The values that are written again.
    kept: HashMap<Revision, Bytes, FixedState>,
    kept_bytes: usize,
    /// True if the values are only checked and measured.
    is_preload: bool,
    /// The versions that are needed from disk, and whether their values are written again.
    missing: BTreeMap<Revision, bool>,
    error: Option<Error>,
}

impl Values {
    /// Prepares to [add](Values::add) any of `parts`, at the store's current revision.
    pub(crate) fn new<'a>(store: &Store, parts: impl IntoIterator<Item = Stored<'a>>) -> Values {
        let mut stand_ins = vec![Bytes::new(), Bytes::from_static(&[0])];
        for part in parts {
            if let Stored::Compared(compare) = part
                && let Some(TargetUnion::Value(operand)) = &compare.target_union
            {
                let next = Bytes::from([&operand[..], &[0]].concat());
                stand_ins.extend([next.slice(..operand.len()), next]);
            }
        }
        stand_ins.sort_unstable();

        Values {
            revision: store.revision(),
            pin: store.pin(store.revision()),
            stand_ins,
            known: HashMap::default(),
            kept: HashMap::default(),
            kept_bytes: 0,
            is_preload: false,
            missing: BTreeMap::new(),
            error: None,
        }
    }

    /// The number of values that are still to be loaded. May be slightly too high.
    pub fn missing(&self) -> usize {
        self.missing.len()
    }

    /// The size of the values that are written again, once they are loaded.
    pub fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// Takes the error of a value that could not be loaded.
    pub fn take_error(&mut self) -> Option<Error> {
        self.error.take()
    }

    /// Adds the values that a `part` of a command needs, and records those that are not in memory.
    pub fn add(&mut self, store: &Store, part: Stored<'_>) {
        if self.pin.is_void() {
            return;
        }

        let (range, is_kept) = match part {
            Stored::Compared(compare) => (KeyRange::new(&compare.key, &compare.range_end), false),
            Stored::Reused(put) => (KeyRange::new(&put.key, &[]), put.ignore_value),
        };

        let revision = self.revision;
        let mut visit = |_: &[u8], version: Version, handle| {
            let at = version.modified;
            if let Some((lease, value)) = store.cache.get(handle) {
                self.insert(at, lease, value, is_kept);
            } else {
                *self.missing.entry(at).or_default() |= is_kept;
            }
            ControlFlow::Continue(())
        };
        store.index.walk(&range, revision, &mut visit);
    }

    fn insert(&mut self, at: Revision, lease: i64, value: &[u8], is_kept: bool) {
        self.kept_bytes += usize::from(is_kept) * value.len();
        if self.is_preload {
            return;
        }

        let after = self.stand_ins.partition_point(|other| other[..] <= *value);
        self.known.insert(at, (lease, after - 1));
        if is_kept {
            // Copy the value, because a slice would keep its whole record alive.
            let copy = || Bytes::copy_from_slice(value);
            self.kept.entry(at).or_insert_with(copy);
        }
    }

    /// Loads the missing values, one at a time. Do not lock the store meanwhile.
    pub fn load(self, view: &dyn View) -> Values {
        self.load_with_progress(view, || ())
    }

    /// Like [`Values::load`]. Calls `progress` before each value.
    pub fn load_with_progress(mut self, view: &dyn View, progress: impl Fn()) -> Values {
        for (at, is_kept) in mem::take(&mut self.missing) {
            progress();
            match record::load_kv(view, at) {
                Ok(kv) => self.insert(at, kv.lease, &kv.value, is_kept),
                Err(fault) => {
                    self.error = Some(Pin::explain(Some(&self.pin), view, fault));
                    break;
                }
            }
        }
        self
    }
}

impl Store {
    /// Finds the values of a command, so that the caller can check and measure them before it proposes the command.
    pub fn preload(&self, parts: &[Stored<'_>]) -> Values {
        let mut values = Values::new(self, []);
        values.is_preload = true;
        parts.iter().for_each(|part| values.add(self, *part));
        values
    }

    /// Collects the newest values for a single command.
    #[cfg(test)]
    pub(crate) fn values(&self, parts: &[Stored<'_>]) -> Values {
        let mut values = Values::new(self, parts.iter().copied());
        parts.iter().for_each(|part| values.add(self, *part));
        values
    }

    /// Returns the lease and the value, or its stand-in, that were written to `key` at revision `at`. They come from the
    /// preloaded `values`, or from an earlier change in the same log entry.
    pub(super) fn value(&self, values: Option<&Values>, key: &[u8], at: Revision) -> KeyValue {
        if let Some(values) = values
            && let Some(&(lease, stand_in)) = values.known.get(&at)
        {
            let value = values.kept.get(&at).unwrap_or(&values.stand_ins[stand_in]);
            return KeyValue {
                lease,
                value: value.clone(),
                ..KeyValue::default()
            };
        }

        // Events are in revision order, and `sub` is the index of an event in its revision. The index can be lower
        // if the revision was copied from a cluster that had compacted a part of it.
        let first = self
            .events
            .partition_point(|event| event.revision() < at.main);
        // Compare no keys otherwise: a transaction can visit a key of a megabyte 65,000 times.
        if at.main > self.compacted() {
            return self.events[first + at.sub as usize].kv.clone();
        }

        let end = self.events.len().min(first + at.sub as usize + 1);
        let mut candidates = self.events[first..end].iter().rev();
        let event = candidates.find(|event| event.revision() == at.main && event.kv.key == key);
        let event = event.expect("it is loaded, or changed in this entry");
        event.kv.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::range::tests::Bench;

    fn compare(key: &str, range_end: &str, operand: &[u8]) -> Compare {
        Compare {
            key: key.into(),
            range_end: range_end.into(),
            target: CompareTarget::Value as i32,
            target_union: Some(TargetUnion::Value(operand.into())),
            ..Compare::default()
        }
    }

    #[test]
    fn a_stand_in_compares_with_every_operand_like_its_value() {
        let all: [&[u8]; 8] = [b"", b"\0", b"\0\0", b"a", b"a\0", b"a\0\0", b"ab", b"b"];
        let (bench, at) = (Bench::new(0), Revision { main: 2, sub: 0 });
        for operands in all.iter().flat_map(|one| all.map(|other| [*one, other])) {
            let compares = operands.map(|operand| compare("k", "", operand));
            let mut values = Values::new(&bench.store, compares.iter().map(Stored::Compared));
            for value in all {
                values.insert(at, 0, value, false);
                let stand_in = bench.store.value(Some(&values), b"k", at).value;
                // A comparison without an operand uses the empty value.
                for operand in [operands[0], operands[1], &[]] {
                    assert_eq!(stand_in[..].cmp(operand), value.cmp(operand));
                }
            }
        }
    }

    #[test]
    fn a_preload_measures_the_kept_values() {
        let mut bench = Bench::new(3);
        // After a restart, no value is in memory.
        bench.store = Store::restore(&bench.tables, 1 << 20).expect("no damage");
        let all = compare("0", "1", b"");
        let keep = PutRequest {
            key: "000001".into(),
            ignore_value: true,
            ..PutRequest::default()
        };
        let parts = [Stored::Compared(&all), Stored::Reused(&keep)];
        let values = bench.store.preload(&parts);
        assert_eq!(values.missing(), 3);
        let values = values.load(&bench.tables);
        assert_eq!(values.kept_bytes(), "old".len());
        assert!(values.known.is_empty() && values.kept.is_empty());
    }
}
