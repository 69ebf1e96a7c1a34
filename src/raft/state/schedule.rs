//! Decides when a snapshot is due. The applier reports its progress, and the purger waits for the notification.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use crate::options::Options;

/// Notifies `due` after a number of applied entries, or of appended log bytes, since the last snapshot.
pub(crate) struct SnapshotSchedule {
    entries: u64,
    bytes: u64,
    last: AtomicU64,
    last_bytes: AtomicU64,
    pub(crate) due: Notify,
}

impl SnapshotSchedule {
    /// Initializes the schedule after a restart. The index of the last snapshot is estimated as the purged index plus
    /// the number of entries that the log retains for slow followers.
    pub(crate) fn resume(options: &Options, purged: Option<u64>, applied: u64) -> SnapshotSchedule {
        let kept = options.snapshot_catchup_entries;
        let snapshot = purged.map_or(0, |purged| purged + kept);
        let bytes = options.tables.bytes as u64;
        SnapshotSchedule::new(options.snapshot_count, bytes, snapshot.min(applied))
    }

    fn new(entries: u64, bytes: u64, applied: u64) -> SnapshotSchedule {
        SnapshotSchedule {
            entries: entries.max(1),
            bytes,
            last: AtomicU64::new(applied),
            last_bytes: AtomicU64::new(0),
            due: Notify::new(),
        }
    }

    pub(super) fn passed(&self, applied: u64, appended: u64) {
        if applied - self.last.load(Ordering::Relaxed) >= self.entries
            || appended - self.last_bytes.load(Ordering::Relaxed) >= self.bytes
        {
            self.last.store(applied, Ordering::Relaxed);
            self.last_bytes.store(appended, Ordering::Relaxed);
            self.due.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_snapshot_is_due_every_so_many_entries_or_bytes() {
        let schedule = SnapshotSchedule::new(10, 1000, 5);
        let cases = [
            // Columns: applied index, appended bytes, snapshot is due.
            (14, 999, false),
            (15, 999, true),
            (24, 1998, false),
            (25, 1999, true),
            (26, 2999, true),
            (35, 3998, false),
            (40, 3998, true),
        ];
        for (applied, appended, due) in cases {
            schedule.passed(applied, appended);
            let notified = schedule.due.notified().now_or_never().is_some();
            assert_eq!(notified, due, "{applied} {appended}");
        }
    }
}
