//! Installs a snapshot from the leader, which replaces the whole state of this member.

use std::mem;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use kv_interfaces::Fault;
use kv_metrics as metrics;
use kv_state::machine;
use kv_storage::FreeSpace;
use kv_storage::disk::{DirLock, Disk};
use kv_storage::tables::successor;
use kv_text as text;
use parking_lot::Mutex;
use tracing::info;

use super::Applied;
use super::applier::Applier;
use super::recent_changes::RecentChanges;
use super::snapshot::Received;
use crate::log::entry;
use crate::log::entry::SnapshotMeta;

pub(crate) struct Installer {
    pub(crate) applier: Arc<Applier>,
    pub(crate) disk: Arc<dyn Disk>,
    /// The directory of the tables.
    pub(crate) dir: PathBuf,
    pub(crate) free_space: Arc<FreeSpace>,
    /// The lock of the data directory. This weak reference is dead once the member has stopped.
    pub(crate) lock: Weak<DirLock>,
    pub(crate) machine: machine::Options,
    /// The last index of an installed snapshot, while the synced log ends before it; otherwise 0. The lock is held
    /// while the directory `ready`, which records that on disk, is created or removed.
    pub(crate) ahead_of_log: Mutex<u64>,
}

impl Installer {
    /// Replaces the tables and the state machine with the received ones. Blocks. Returns the old data, which can take
    /// seconds to drop.
    pub(crate) fn install(
        &self,
        meta: &SnapshotMeta,
        received: Received,
    ) -> Result<impl Send + use<>, Fault> {
        let Applier {
            state,
            waiters,
            clock,
            ..
        } = &*self.applier;
        let start = clock.uptime();
        info!("applying snapshot");
        metrics::SNAPSHOT_APPLY_IN_PROGRESS.set(1);

        // Replacing the tables waits for a running flush. Under the store's lock, that would block all readers.
        state.tables.flush()?;
        let (now, replaced) = {
            let mut ahead_of_log = self.ahead_of_log.lock();
            let mut machine = state.machine.write();

            // Invalidate the pins before the new tables become readable: a reader without the lock checks its pin after
            // reading.
            machine.store.void_pins();
            let files = state.tables.replace(received.ready)?;
            let flushed = state.tables.flushed();
            debug_assert_eq!(meta.last_log_id.map_or(0, |id| id.index()), flushed);
            *ahead_of_log = flushed;
            let former = mem::replace(&mut *machine, received.machine);

            // Notify the subscribers even if the compacted revision is unchanged: the new tables may contain an
            // unfinished compaction.
            let compacted = machine.store.compacted();
            state.compacted.send_replace(compacted);
            let now = Applied {
                term: meta.last_log_id.as_ref().map_or(0, entry::term),
                index: meta.last_log_id.map_or(0, |id| id.index()),
                revision: machine.store.revision(),
            };

            state.hashes.restart(&machine);
            waiters.fail_covered(now.term);
            let restart = |recent: &RecentChanges| recent.restart(now.as_change(clock.uptime()));
            self.applier.publish(&machine, restart);
            (now, (files, former))
        };

        info!("applySnapshot: opened snapshot backend");
        metrics::SNAPSHOT_APPLY_IN_PROGRESS.set(0);
        info!(
            "applied-index" = now.index,
            revision = now.revision,
            took = %text::format_duration(clock.uptime().saturating_sub(start)),
            "applied snapshot"
        );
        Ok((replaced, received.lock))
    }

    /// Removes the empty directory `ready` of an installed snapshot, once the durable log has reached the snapshot's
    /// index. From then on, a start that finds the log behind the tables knows that entries were lost.
    pub(crate) fn end_install_if_log_caught_up(&self) -> Result<(), Fault> {
        let mut ahead = self.ahead_of_log.lock();
        if *ahead > 0 && self.applier.log.durable() >= *ahead {
            successor::forget(&*self.disk, &self.dir)?;
            *ahead = 0;
        }
        Ok(())
    }
}
