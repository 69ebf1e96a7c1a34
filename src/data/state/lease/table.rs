//! All leases by ID, in a map that is cloned in constant time.
//!
//! A snapshot or a list of all leases clones the map while the store is locked, and reads the clone without the lock.
//! The map consists of shards that clones share. A shard is copied when it changes while a clone exists.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use kv_api::kvpb::LeaseRecord;

use super::{Lease, LeaseId};

/// The number of shards of the lease map. With a million leases, a shard has 100 KB and is copied in tens of
/// microseconds.
const SHARDS: usize = 1024;

#[derive(Clone, Debug)]
pub struct Leases {
    shards: Vec<Arc<BTreeMap<LeaseId, Lease>>>,
    /// The hash is random, so that clients cannot choose lease IDs that all fall into one shard.
    hasher: RandomState,
    len: usize,
}

impl Default for Leases {
    fn default() -> Leases {
        let empty = Arc::default();
        Leases {
            shards: vec![empty; SHARDS],
            hasher: RandomState::new(),
            len: 0,
        }
    }
}

impl Leases {
    fn shard(&self, id: LeaseId) -> usize {
        self.hasher.hash_one(id) as usize % SHARDS
    }

    fn shard_mut(&mut self, id: LeaseId) -> &mut BTreeMap<LeaseId, Lease> {
        let shard = self.shard(id);
        Arc::make_mut(&mut self.shards[shard])
    }

    pub(super) fn get(&self, id: LeaseId) -> Option<&Lease> {
        match id {
            // Skip the hash for ID 0, because most puts have no lease.
            LeaseId(0) => None,
            _ => self.shards[self.shard(id)].get(&id),
        }
    }

    pub(super) fn get_mut(&mut self, id: LeaseId) -> Option<&mut Lease> {
        self.shard_mut(id).get_mut(&id)
    }

    pub(super) fn insert(&mut self, id: LeaseId, lease: Lease) {
        let replaced = self.shard_mut(id).insert(id, lease);
        self.len += usize::from(replaced.is_none());
    }

    pub(super) fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        let removed = self.shard_mut(id).remove(&id)?;
        self.len -= 1;
        Some(removed)
    }

    /// Returns all leases, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&LeaseId, &Lease)> {
        self.shards.iter().flat_map(|shard| shard.iter())
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Lease> {
        let used = self.shards.iter_mut().filter(|shard| !shard.is_empty());
        used.flat_map(|shard| Arc::make_mut(shard).values_mut())
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Converts all leases. Releases each shard at once, because every change of a shared shard copies it.
    fn convert<T>(self, each: impl Fn(LeaseId, &Lease) -> T) -> Vec<T> {
        let mut all = Vec::with_capacity(self.len);
        for shard in self.shards {
            all.extend(shard.iter().map(|(id, lease)| each(*id, lease)));
        }
        all
    }

    /// All IDs, ordered by deadline on the leader, and by ID on other members.
    pub fn ids(self) -> Vec<LeaseId> {
        let mut order = self.convert(|id, lease| (lease.deadline, id));
        order.sort_unstable();
        order.into_iter().map(|(_, id)| id).collect()
    }

    /// The records of [`Table::Leases`](kv_interfaces::tables::Table::Leases), in the order of that table.
    pub(crate) fn records(self) -> Vec<LeaseRecord> {
        let mut records = self.convert(|id, lease| lease.record(id));
        records.sort_unstable_by_key(|record| LeaseId(record.id).table_key());
        records
    }
}
