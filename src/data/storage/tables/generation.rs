//! Writes that are not in the files yet, sorted by table and key.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Bound;

use bytes::Bytes;
use kv_interfaces::tables::{Batch, Table, Write};

/// Approximate memory overhead of a map entry, without its key and value.
const ENTRY_BYTES: usize = 96;

/// A key and its new value; `None` is a deletion.
pub(super) type Change = (Bytes, Option<Bytes>);

/// The newest change of each key of one table.
///
/// New revisions arrive in key order, so they are appended to a list. That needs no search, and half the memory of a
/// map.
#[derive(Default)]
struct Changes {
    map: BTreeMap<Bytes, Option<Bytes>>,
    /// Changes in key order. Their keys are greater than all keys in `map`.
    tail: Vec<Change>,
}

impl Changes {
    /// The position of `key` in `tail`, or the position at which it belongs.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        self.tail.binary_search_by(|(other, _)| other[..].cmp(key))
    }

    /// Sets the change of `key`, and returns the change that it replaces.
    fn insert(&mut self, key: Bytes, value: Option<Bytes>) -> Option<Option<Bytes>> {
        let last = self.tail.last().map(|(last, _)| last);
        let last = last.or_else(|| self.map.keys().next_back());
        if last.is_none_or(|last| *last < key) {
            self.tail.push((key, value));
            return None;
        }

        match self.search(&key) {
            Ok(at) => return Some(mem::replace(&mut self.tail[at].1, value)),
            Err(0) => {}
            // Inserting into the list would shift its changes each time. This way, each change moves only once.
            Err(_) => self.map.extend(self.tail.drain(..)),
        }
        debug_assert!(self.tail.first().is_none_or(|(first, _)| key < *first));
        self.map.insert(key, value)
    }
}

/// A set of buffered writes that is flushed atomically. It holds only the newest change of each key.
#[derive(Default)]
pub(super) struct Generation {
    tables: [Changes; Table::ALL.len()],
    /// The approximate memory that these writes take, in bytes.
    pub(crate) bytes: usize,
    /// Log index of the newest write.
    pub(crate) applied: u64,
    /// The number of write batches that were buffered so far, including those that are already flushed.
    pub(crate) batches: u64,
}

impl Generation {
    /// Returns an empty generation that follows the log index `applied`, and this many batches.
    pub(crate) fn after(applied: u64, batches: u64) -> Generation {
        Generation {
            applied,
            batches,
            ..Generation::default()
        }
    }

    pub(crate) fn apply(&mut self, batch: Batch, applied: u64) {
        assert!(applied >= self.applied, "{applied} after {}", self.applied);
        self.applied = applied;
        self.batches += 1;

        // Only the revisions can have millions of writes in one batch.
        let revisions = &mut self.tables[Table::Revisions.index()];
        revisions.tail.reserve(batch.writes.len());
        for write in batch.writes {
            match write {
                Write::Put { table, key, value } => self.set(table, key, Some(value)),
                Write::Delete { table, key } => self.set(table, key, None),
            }
        }
    }

    fn set(&mut self, table: Table, key: Bytes, value: Option<Bytes>) {
        let entry = ENTRY_BYTES + key.len();
        let size = |value: &Option<Bytes>| entry + value.as_ref().map_or(0, Bytes::len);
        self.bytes += size(&value);
        if let Some(old) = self.tables[table.index()].insert(key, value) {
            self.bytes -= size(&old);
        }
    }

    /// The newest change of `key`, if it was changed at all.
    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<&Option<Bytes>> {
        let changes = &self.tables[table.index()];
        match changes.search(key) {
            Ok(at) => Some(&changes.tail[at].1),
            Err(_) => changes.map.get(key),
        }
    }

    /// The changes of a table in key order.
    pub(crate) fn changes(&self, table: Table) -> impl Iterator<Item = (&Bytes, &Option<Bytes>)> {
        self.range(table, &[], None)
    }

    /// The changes of `[from, to)` in key order. The range must not be empty.
    pub(crate) fn range(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = (&Bytes, &Option<Bytes>)> {
        let changes = &self.tables[table.index()];
        let end = to.map_or(Bound::Unbounded, Bound::Excluded);
        let mapped = changes.map.range::<[u8], _>((Bound::Included(from), end));

        let position = |key: &[u8]| changes.search(key).unwrap_or_else(|at| at);
        let tail = &changes.tail[position(from)..to.map_or(changes.tail.len(), position)];
        mapped.chain(tail.iter().map(|(key, value)| (key, value)))
    }
}

/// Merges two sorted sequences into at most `limit` changes. `newer` wins if both have a key.
pub(super) fn merge<'a>(
    newer: impl Iterator<Item = (&'a Bytes, &'a Option<Bytes>)>,
    older: impl Iterator<Item = (&'a Bytes, &'a Option<Bytes>)>,
    limit: usize,
) -> Vec<Change> {
    let mut newer = newer.peekable();
    let mut older = older.peekable();
    let mut merged = Vec::new();
    while merged.len() < limit {
        let next = match (newer.peek(), older.peek()) {
            (Some((new, _)), Some((old, _))) if new > old => older.next(),
            (Some((new, _)), Some((old, _))) if new == old => {
                older.next();
                newer.next()
            }
            (Some(_), _) => newer.next(),
            (None, _) => older.next(),
        };
        let Some((key, value)) = next else { break };
        merged.push((key.clone(), value.clone()));
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(writes: &[(&'static str, Option<&'static str>)]) -> Batch {
        let mut batch = Batch::default();
        for (key, value) in writes {
            match value {
                Some(value) => batch.put(Table::Meta, *key, *value),
                None => batch.delete(Table::Meta, *key),
            }
        }
        batch
    }

    #[test]
    fn overwritten_keys_take_no_more_memory() {
        let mut generation = Generation::default();
        generation.apply(batch(&[("applied", Some("1"))]), 1);
        let once = generation.bytes;
        for index in 2..100 {
            generation.apply(batch(&[("applied", Some("2"))]), index);
        }
        assert_eq!(generation.bytes, once);
        assert_eq!((generation.applied, generation.batches), (99, 99));
        generation.apply(batch(&[("applied", None)]), 100);
        assert_eq!(generation.bytes, once - 1);
    }

    #[test]
    fn writes_in_any_order_read_like_a_sorted_map() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut generation, mut model) = (Generation::default(), BTreeMap::new());
        for step in 0..250u8 {
            let near = random.u8(step.saturating_sub(6)..=step);
            let key = Bytes::from(vec![if random.bool() { step } else { near }]);
            let value = random.bool().then(|| Bytes::from(vec![step]));
            generation.set(Table::Revisions, key.clone(), value.clone());
            model.insert(key, value);
            assert!(generation.changes(Table::Revisions).eq(&model));
            let (from, to) = (Bytes::from(vec![near]), Bytes::from(vec![near + 3]));
            assert_eq!(generation.get(Table::Revisions, &from), model.get(&from));
            let found = generation.range(Table::Revisions, &from, Some(&to[..]));
            assert!(found.eq(model.range(from.clone()..to.clone())));
        }
    }

    #[test]
    fn newer_changes_win_a_merge() {
        let (mut older, mut newer) = (Generation::default(), Generation::default());
        older.apply(batch(&[("a", Some("1")), ("b", Some("1")), ("d", None)]), 1);
        newer.apply(batch(&[("b", None), ("c", Some("2"))]), 2);
        let merged = |limit| {
            let run = merge(
                newer.range(Table::Meta, b"", None),
                older.range(Table::Meta, b"", None),
                limit,
            );
            run.into_iter()
                .map(|(key, value)| format!("{key:?}={value:?}"))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            merged(9),
            r#"b"a"=Some(b"1") b"b"=None b"c"=Some(b"2") b"d"=None"#
        );
        assert_eq!(merged(2), r#"b"a"=Some(b"1") b"b"=None"#);
    }
}
