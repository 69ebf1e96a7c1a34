//! Triggers snapshots, and purges the log entries that a snapshot covers. openraft does neither by itself.
//!
//! The log keeps the last entries of the snapshot for slow followers, and all that the receiver of a snapshot
//! [still needs](crate::log::retention). It does so only within its size limit, and not in a cluster of one.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal as Ended;
use openraft::{LogIdOptionExt, RaftMetrics};
use tracing::info;

use super::Node;
use crate::log::entry::Types;
use crate::log::retention::Retention;
use crate::options::Options;

/// The shortest time between two snapshots, because each one flushes the tables.
const SNAPSHOT_PAUSE: Duration = Duration::from_millis(100);

/// How often the log is purged while no snapshot is due. A follower may have caught up meanwhile.
const PURGE_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Purger {
    pub(super) node: Node,
    pub(super) options: Options,
    pub(super) retention: Arc<Retention>,
    /// The size of the log's disk in bytes.
    pub(super) disk_bytes: u64,
}

impl Purger {
    /// Runs until the node stops.
    pub(super) async fn run(self) {
        let log = self.node.log();
        let options = &self.options;
        let mut applied = self.node.applied();
        // The bytes that were appended to the log before the last snapshot.
        let mut appended = 0;
        while self.purge().await.is_ok() {
            tokio::time::sleep(SNAPSHOT_PAUSE).await;

            let snapshot = snapshot_index(&self.node);
            let due = applied.wait_for(|applied| {
                applied.index >= snapshot.saturating_add(options.snapshot_count.max(1))
                    || log.appended() - appended >= options.tables.bytes as u64
            });
            let is_due = tokio::time::timeout(PURGE_EVERY, due).await.is_ok();

            // A member with a low disk may get no further entries that make a snapshot due.
            let needs_space = || self.node.is_disk_low() && self.node.state().index() > snapshot;
            if is_due || needs_space() {
                appended = log.appended();
                take_snapshot(&self.node).await;
            } else {
                // After a crash, a start and `kv utl` apply only the unflushed entries that the log records as committed.
                log.write_committed();
            }
        }
    }

    #[expect(clippy::result_large_err, reason = "the error is openraft's")]
    async fn purge(&self) -> Result<(), Ended<Types>> {
        let log = self.node.log();
        let snapshot = snapshot_index(&self.node);

        // The log may grow to the size of the data, because a snapshot is cheaper to send only then.
        let limit = self.node.tables().size().max(self.options.kept_log_bytes);
        let surplus = log
            .surplus(limit.min(self.disk_bytes / 4))
            .unwrap_or(0)
            .min(snapshot);
        self.retention.give_up(surplus);

        let held = self.retention.held(snapshot, &self.node.progress());
        let kept = if log.is_alone() {
            0
        } else {
            self.options.snapshot_catchup_entries
        };
        let upto = snapshot
            .saturating_sub(kept)
            .min(held.unwrap_or(u64::MAX))
            .max(surplus);

        if upto > log.bounds().1.index().unwrap_or(0) {
            self.node.raft().trigger().purge_log(upto).await?;
        }
        Ok(())
    }
}

/// Purges the applied entries, so that each new member begins with a snapshot. Returns early if the node stops.
pub(super) async fn purge_applied(node: &Node) {
    take_snapshot(node).await;

    let upto = snapshot_index(node);
    let is_purged = |report: &RaftMetrics<Types>| report.purged.index() >= Some(upto);
    if node.raft().trigger().purge_log(upto).await.is_ok() {
        node.raft()
            .wait(None)
            .metrics(is_purged, "purge")
            .await
            .ok();
    }
}

async fn take_snapshot(node: &Node) {
    let raft = node.raft();
    let applied = node.state().index();
    info!(
        "local-member-id" = format!("{:x}", node.identity().member_id),
        "local-member-applied-index" = applied,
        "triggering snapshot"
    );

    // openraft builds one snapshot at a time, and ignores triggers meanwhile.
    while snapshot_index(node) < applied {
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
        let is_saved = |report: &RaftMetrics<Types>| report.snapshot.index() >= Some(applied);
        let _ = raft
            .wait(Some(SNAPSHOT_PAUSE))
            .metrics(is_saved, "snapshot")
            .await;
    }

    info!(
        "snapshot-index" = snapshot_index(node),
        "saved snapshot to disk"
    );
}

/// The last entry that openraft's last snapshot covers, or 0.
fn snapshot_index(node: &Node) -> u64 {
    let metrics = node.raft().data_metrics();
    let snapshot = metrics.borrow_watched().snapshot;
    snapshot.index().unwrap_or(0)
}
