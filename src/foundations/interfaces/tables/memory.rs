//! Tables in memory, for tools that read a snapshot or another database, and for tests.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::RwLock;

use super::{Batch, Pair, Result, ScanLimit, Table, View, Write};

#[derive(Default)]
pub struct Memory {
    tables: RwLock<[BTreeMap<Bytes, Bytes>; Table::ALL.len()]>,
}

impl Memory {
    pub fn commit(&self, batch: &Batch) {
        let mut tables = self.tables.write();
        for write in &batch.writes {
            let pairs = &mut tables[write.table().index()];
            match write {
                Write::Put { key, value, .. } => pairs.insert(key.clone(), value.clone()),
                Write::Delete { key, .. } => pairs.remove(key),
            };
        }
    }
}

impl View for Memory {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.tables.read()[table.index()].get(key).cloned())
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: ScanLimit,
    ) -> Result<Vec<Pair>> {
        let tables = self.tables.read();
        let pairs = tables[table.index()].range(Bytes::copy_from_slice(from)..);
        Ok(budget.take(pairs.map(|(key, value)| (key.clone(), value.clone())), to))
    }
}
