//! A copy of the small tables in memory, so that a snapshot reads nothing from disk while the store is locked.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kv_interfaces::tables;
use kv_interfaces::tables::{Batch, Pair, Table, View, Write};

use super::SMALL_TABLES;

/// The contents of the tables in [`SMALL_TABLES`], as a map from a table's position in that list and a key to the
/// value. Clones share the map until one of them changes.
#[derive(Clone)]
pub(crate) struct SmallTables(Arc<BTreeMap<(usize, Bytes), Bytes>>);

impl SmallTables {
    pub(crate) fn restore(view: &dyn View) -> tables::Result<SmallTables> {
        let mut all = BTreeMap::new();
        for (position, table) in SMALL_TABLES.into_iter().enumerate() {
            let pairs = tables::whole_table(view, table)?.into_iter();
            all.extend(pairs.map(|(key, value)| ((position, key), value)));
        }
        Ok(SmallTables(Arc::new(all)))
    }

    /// Applies those writes of `batch` that go to a small table.
    pub(crate) fn apply(&mut self, batch: &Batch) {
        for write in &batch.writes {
            let Some(position) = SMALL_TABLES
                .iter()
                .position(|table| *table == write.table())
            else {
                continue;
            };

            let all = Arc::make_mut(&mut self.0);
            let key = (position, write.key().clone());
            match write {
                Write::Put { value, .. } => all.insert(key, value.clone()),
                Write::Delete { .. } => all.remove(&key),
            };
        }
    }

    /// The number of key-value pairs in all small tables.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// All pairs, in the order of a snapshot.
    pub(super) fn into_pairs(self) -> Vec<(Table, Pair)> {
        let all = Arc::unwrap_or_clone(self.0).into_iter();
        all.map(|((position, key), value)| (SMALL_TABLES[position], (key, value)))
            .collect()
    }
}
