//! An in-memory engine on an ordered map, without persistence. Tests use it as the reference for the other engines.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use kv_base::tables::{Batch, Budget, Engine, Pair, Removed, Result, Table, View, Write};
use parking_lot::RwLock;

use super::full_key;

#[derive(Default)]
pub struct Memory {
    /// The pairs, by key with table prefix. A commit holds the lock throughout, so readers see all of it or none of it.
    pairs: RwLock<BTreeMap<Bytes, Bytes>>,
}

impl Memory {
    pub fn new() -> Memory {
        Memory::default()
    }
}

impl View for Memory {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.pairs.read().get(&full_key(table, key)[..]).cloned())
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        mut budget: Budget,
    ) -> Result<Vec<Pair>> {
        let Some((from, to)) = super::bounds(table, from, to) else {
            return Ok(Vec::new());
        };
        let pairs = self.pairs.read();
        let range = pairs.range::<[u8], _>((Bound::Included(&from[..]), Bound::Excluded(&to[..])));
        let mut found = Vec::new();
        for (key, value) in range {
            if budget.is_spent() {
                break;
            }
            let key = key.slice(super::PREFIX..);
            budget.spend(&key, value);
            found.push((key, value.clone()));
        }
        Ok(found)
    }
}

impl Engine for Memory {
    fn path(&self) -> &Path {
        Path::new("(memory)")
    }

    fn commit(&self, batch: &Batch) -> Result<Removed> {
        let mut removed = Removed::default();
        let mut pairs = self.pairs.write();
        for write in &batch.writes {
            let key = Bytes::from(full_key(write.table(), write.key()));
            match write {
                Write::Put { value, .. } => drop(pairs.insert(key, value.clone())),
                Write::Delete { key: short, .. } => {
                    let old = pairs.remove(&key);
                    old.into_iter()
                        .for_each(|old| removed.add(short, old.len()));
                }
            }
        }
        Ok(removed)
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn size(&self) -> Result<u64> {
        let pairs = self.pairs.read();
        let bytes = pairs.iter().map(|(key, value)| key.len() + value.len());
        Ok(bytes.sum::<usize>() as u64)
    }

    fn compact(&self) -> Result<()> {
        Ok(())
    }
}
