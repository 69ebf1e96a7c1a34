//! Another member's state takes the place of this one's, because the log does not reach back to where this one is.

use std::mem;
use std::sync::Arc;
use std::sync::Weak;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

use tracing::info;

use super::Applied;
use super::apply::Applier;
use super::history::History;
use super::snapshot::Incoming;
use super::snapshot::Received;
use super::snapshot::Receiver;
use super::space::Space;
use crate::error::Fault;
use crate::machine;
use crate::raft::log::entry;
use crate::raft::log::entry::SnapshotMeta;
use crate::storage::disk::DirLock;
use crate::storage::successor;
use crate::util::metrics;
use crate::util::text;

/// Receives states, and exchanges the present one for them.
pub struct Installer {
    pub applier: Arc<Applier>,
    /// Where another engine is made.
    pub space: Arc<Space>,
    /// Gone once the member has stopped.
    pub lock: Weak<DirLock>,
    pub machine: machine::Options,
    pub incoming: Incoming,
    /// The last entry in an engine that took another one's place, until the log has followed; else 0.
    pub ahead_of_log: AtomicU64,
}

impl Installer {
    /// Begins to fill an engine beside the present one, with the state that member `from` sends. Blocks.
    pub fn receive(&self, from: &str) -> Result<Receiver, Fault> {
        let lock = self.lock.upgrade();
        let lock = lock.ok_or_else(|| Fault::Refused("this member has stopped".into()))?;
        let receiver = Receiver::begin(&self.space, self.machine.clone(), from, lock)?;
        info!("receiving database snapshot");
        Ok(receiver)
    }

    /// Exchanges everything this member has for what another one has sent. Blocks.
    pub fn install(&self, meta: &SnapshotMeta, received: Received) -> Result<(), Fault> {
        let Applier {
            state,
            log,
            waiters,
            clock,
            ..
        } = &*self.applier;
        let start = clock.uptime();
        info!("applying snapshot");
        metrics::SNAPSHOT_APPLY_IN_PROGRESS.set(1);
        // Everybody else waits for the machine: not for what the engine is at as well.
        state.tables.settle();
        let (now, replaced) = {
            let mut machine = state.machine.write();
            // Before anything can be read of the new tables: whoever reads without the lock looks at its pin after.
            machine.store.void_pins();
            let files = state.tables.replace(received.ready)?;
            let flushed = state.tables.flushed();
            debug_assert_eq!(meta.last_log_id.map_or(0, |id| id.index()), flushed);
            self.ahead_of_log.store(flushed, Ordering::Release);
            let former = mem::replace(&mut *machine, received.machine);
            // The quota is about these tables; that the others were full must not raise an alarm about them.
            state.measured.store(0, Ordering::Relaxed);
            log.set_membership(meta.last_membership.membership());
            // Something may be left to reclaim in these tables, also if they were compacted as the others were.
            let compacted = machine.store.compacted();
            state.compacted.send_replace(compacted);
            let now = Applied {
                index: meta.last_log_id.map_or(0, |id| id.index()),
                revision: machine.store.revision(),
            };
            state.hashes.restart(&machine);
            waiters.fail_covered(meta.last_log_id.as_ref().map_or(0, entry::term));
            let restart = |history: &History| history.restart(now.as_change(clock.uptime()));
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
        // Freeing much data takes seconds, so it happens when readers can continue.
        drop(replaced);
        Ok(())
    }

    /// Notes when the log has followed an engine that took another one's place: from then on a start that finds it
    /// behind knows that some of it was lost.
    pub fn follow_log(&self) -> Result<(), Fault> {
        let Applier { state, log, .. } = &*self.applier;
        // Held, so that no other engine comes meanwhile.
        let _machine = state.machine.read();
        let ahead = self.ahead_of_log.load(Ordering::Acquire);
        if ahead > 0 && log.durable() >= ahead {
            successor::forget(&*self.space.disk, &self.space.dir)?;
            self.ahead_of_log.store(0, Ordering::Release);
        }
        Ok(())
    }
}
