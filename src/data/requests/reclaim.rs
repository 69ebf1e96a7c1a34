//! Deletes compacted records. This change is not in the log: each member decides on its own when to make it.

use std::time::Instant;

use kv_metrics as metrics;
use kv_raft::Node;
use kv_state::mvcc::Progress;

/// Deletes one batch of at most `records` compacted records. Returns the progress, and the number of deletions.
pub fn reclaim_slice(node: &Node, records: usize) -> (Progress, usize) {
    let mut machine = node.machine_mut();
    // Another thread may have filled the write buffer. Writing would then block with the lock held.
    if !node.tables().has_capacity() {
        return (Progress::More, 0);
    }

    let held = Instant::now();
    let (batch, progress) = machine.store.compact_at_most(records);
    let deleted = batch.writes.len();
    metrics::DB_COMPACTION_KEYS.inc_by(deleted as u64);

    let applied = machine.applied().map_or(0, |applied| applied.index);
    // Write the batch before the lock is released, so that it stays in order with the writes of applied entries.
    node.tables().write(batch, applied);
    metrics::INDEX_COMPACTION_PAUSE.observe(held.elapsed().as_secs_f64() * 1e3);
    (progress, deleted)
}
