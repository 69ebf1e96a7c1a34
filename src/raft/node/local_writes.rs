//! Changes to the state machine that are not in the log. Each member decides on its own when to make them.
//!
//! Each method holds the store's lock for writing until it returns. Lease renewals are in `leases.rs`.

use std::time::Instant;

use kv_api::kvpb::LeaseCheckpointRequest;
use kv_base::{Uptime, metrics};
use kv_state::lease::LeaseId;
use kv_state::mvcc::{HashKv, Progress};

use super::Node;

impl Node {
    /// Deletes one batch of at most `records` compacted records. Returns the progress, and the number of deletions.
    pub fn reclaim_slice(&self, records: usize) -> (Progress, usize) {
        let mut machine = self.machine_mut();
        // Another thread may have filled the write buffer. Writing would then block with the lock held.
        if !self.tables().has_capacity() {
            return (Progress::More, 0);
        }
        let held = Instant::now();
        let (batch, progress) = machine.store.compact_at_most(records);
        let deleted = batch.writes.len();
        metrics::DB_COMPACTION_KEYS.inc_by(deleted as u64);
        let applied = machine.applied().map_or(0, |applied| applied.index);
        // Write the batch before the lock is released, so that it stays in order with the writes of applied entries.
        self.tables().write(batch, applied);
        metrics::INDEX_COMPACTION_PAUSE.observe(held.elapsed().as_secs_f64() * 1e3);
        (progress, deleted)
    }

    /// Stores the hash of a pending compaction, which members compare to detect corruption.
    pub fn record_compaction_hash(&self, hash: HashKv) {
        self.machine_mut().store.compaction_hashed(hash);
    }

    /// Remembers a hash that was computed for a request, so that it can be returned again.
    pub fn record_answered_hash(&self, hash: HashKv) {
        self.machine_mut().store.hash_answered(hash);
    }

    /// Returns up to `limit` lease checkpoints that are due at `now`. The caller proposes them.
    pub fn take_lease_checkpoints(&self, now: Uptime, limit: usize) -> LeaseCheckpointRequest {
        let lessor = &mut self.machine_mut().lessor;
        let due = lessor.take_checkpoints(now, limit).into_iter();
        let due = due.filter_map(|checkpoint| {
            Some((checkpoint, lessor.generation(LeaseId(checkpoint.id))?))
        });
        let (checkpoints, generations) = due.unzip();
        LeaseCheckpointRequest {
            checkpoints,
            generations,
        }
    }

    /// Limits the value cache, to enforce `--memory-limit`. See [`kv_state::mvcc::Store::limit_cache`].
    pub fn limit_cache(&self, percent: usize) -> usize {
        self.machine_mut().store.limit_cache(percent)
    }

    /// Frees the events of a large change, if no key has changed since `before`.
    pub fn evict_idle_history(&self, before: Uptime) {
        self.state().recent_changes.evict_if_idle(before);
    }

    /// Lets a test outside this module change the state machine under the store's lock.
    #[cfg(any(test, feature = "testing"))]
    pub fn change_local(&self, change: impl FnOnce(&mut kv_state::machine::Machine)) {
        change(&mut self.machine_mut());
    }
}
