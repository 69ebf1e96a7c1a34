//! Triggers snapshots, and purges the log entries that the engine has durably stored and that no follower needs.

use std::sync::Arc;
use std::time::Duration;

use kv_runtime::clock::Clock;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal as Ended;
use tracing::info;

use super::State;
use super::apply::Adapter;
use super::schedule::SnapshotSchedule;
use crate::log::entry::Types;
use crate::log::retention::Retention;
use crate::log::{Log, retention};

/// How often to check whether a follower has caught up, or a snapshot is complete.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait before a purge of the log is requested again from openraft.
const PURGE_AGAIN_AFTER: Duration = Duration::from_secs(1);

pub(crate) struct Purger {
    pub(crate) raft: Raft<Types, Adapter>,
    pub(crate) log: Arc<Log>,
    pub(crate) state: Arc<State>,
    pub(crate) schedule: Arc<SnapshotSchedule>,
    pub(crate) retention: Arc<Retention>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl Purger {
    /// Takes a snapshot whenever one is due, until openraft stops.
    pub(crate) async fn run(self) {
        while self.take_next().await.is_ok() {}
    }

    async fn take_next(&self) -> Result<(), Ended<Types>> {
        // Repeat the purge, because openraft delays it while sending those entries, and forgets it when taking a
        // snapshot.
        self.purge().await?;
        let due = self.schedule.due.notified();
        if tokio::time::timeout(PURGE_AGAIN_AFTER, due).await.is_err() {
            return Ok(());
        }
        // Delay the snapshot for a follower that catches up, unless the log is too large: only a snapshot allows a
        // purge.
        while self.surplus() <= self.snapshot() && self.is_held() {
            self.purge().await?;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        let applied = self.state.index();
        info!(
            "local-member-id" = format!("{:x}", self.log.member_id()),
            "local-member-applied-index" = applied,
            "triggering snapshot"
        );
        // openraft builds one snapshot at a time, and ignores triggers meanwhile.
        while self.snapshot() < Some(applied) {
            self.raft.trigger().snapshot().await?;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        info!("snapshot-index" = self.snapshot(), "saved snapshot to disk");
        Ok(())
    }

    /// Requests a purge of the log beyond openraft's automatic one, which keeps some entries for slow followers.
    ///
    /// A cluster of one has no followers, so all entries are purged. In a larger cluster, the oldest entries are purged
    /// until the log fits its size limit. Entries after the last snapshot always stay.
    async fn purge(&self) -> Result<(), Ended<Types>> {
        let snapshot = self.snapshot();
        let upto = self.surplus().min(snapshot);
        let (_, purged) = self.log.bounds();
        match upto.filter(|upto| *upto > purged.map_or(0, |id| id.index())) {
            // openraft ignores a repeated index, even if it postponed that purge as the leader and leads no more. It
            // accepts an index after the snapshot, and purges up to the snapshot.
            Some(upto) if Some(upto) == snapshot => self.raft.trigger().purge_log(upto + 1).await,
            Some(upto) => self.raft.trigger().purge_log(upto).await,
            None => Ok(()),
        }
    }

    /// Returns the index up to which the log is purged regardless of openraft's settings. In a cluster of one, that is
    /// the whole log. Otherwise it is the part above the size limit.
    fn surplus(&self) -> Option<u64> {
        if self.is_only_member() {
            return Some(u64::MAX);
        }
        let upto = self
            .log
            .surplus(self.retention.max_bytes(self.state.tables.size()));
        // The index up to which the log must be purged can decrease, because the log's size limit grows with the data.
        // Followers then get the entries above it again, instead of a snapshot.
        self.retention
            .give_up(upto.min(self.snapshot()).unwrap_or(0));
        upto
    }

    /// The last entry that openraft's last snapshot covers.
    fn snapshot(&self) -> Option<u64> {
        let metrics = self.raft.data_metrics();
        let snapshot = metrics.borrow_watched().snapshot;
        snapshot.map(|id| id.index())
    }

    /// Returns true while a member that was sent a snapshot needs the entries that would be purged next.
    fn is_held(&self) -> bool {
        let keep = self.raft.config().max_in_snapshot_log_to_keep;
        let upto = self.state.index().saturating_sub(keep);
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let matched = |id| retention::matched(&metrics, id).unwrap_or(0);
        let now = self.clock.uptime();
        self.retention.holds(upto, matched, now)
    }

    fn is_only_member(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.nodes().count() == 1
    }
}
