//! Maintains the index checkpoint: loads it at startup, and rewrites it when enough has changed or a compaction waits.
//!
//! A checkpoint is never ahead of the tables: it is published only after they have flushed all entries that it covers.
//! An unusable checkpoint is logged and deleted at once, and the start reads all records instead.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{mem, thread};

use kv_interfaces::Fault;
use kv_runtime::blocking::blocking;
use kv_state::machine::{Machine, Options};
use kv_state::mvcc::{Checkpoint, Loaded, Store};
use kv_storage::checkpoint;
use kv_storage::checkpoint::{Reader, Writer};
use kv_storage::disk::Disk;
use kv_storage::tables::Tables;
use kv_text as text;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::install::Installer;
use super::{State, StoreLock};
use crate::fatal::Fatal;

/// A checkpoint speeds up the next start, but costs a scan of the whole index. It is due when one in this many records
/// is new.
const ALL_PER_NEW: u64 = 3;

/// Replaces [`ALL_PER_NEW`] in an idle store, because a checkpoint then delays no writes.
const ALL_PER_NEW_IF_IDLE: u64 = 50;

/// Replaces it at shutdown. Reading a record at startup takes about this many times as long as saving one.
const ALL_PER_NEW_AT_SHUTDOWN: u64 = 10;

/// How often to check whether a checkpoint is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after a failed checkpoint. An immediate retry would not help on a full disk, and a missing checkpoint only
/// slows down the next start.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// Where a member keeps its checkpoint.
#[derive(Clone)]
pub(crate) struct CheckpointConfig {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    /// No checkpoint is written for fewer new records than this, unless a compaction waits for it, or a damaged member
    /// stops. See [`Options::checkpoint_records`](crate::options::Options).
    pub(crate) min_records: u64,
}

impl CheckpointConfig {
    /// Restores the machine: from the checkpoint and the records after it, or else from every record.
    pub(crate) fn restore(&self, tables: &Tables, options: &Options) -> Result<Machine, Fault> {
        let start = Instant::now();
        let loaded = match self.load(tables) {
            Ok(loaded) => loaded,
            Err(fault) => {
                warn!(
                    error = %fault,
                    "cannot use the index checkpoint; reading all records instead"
                );
                None
            }
        };
        let upto = loaded.as_ref().map(Loaded::revision);
        let read = start.elapsed();

        let machine = Machine::restore_from(loaded, tables, options)?;
        if let Some(upto) = upto {
            info!(
                "checkpoint-revision" = upto,
                revision = machine.store.revision(),
                keys = machine.store.live_keys(),
                "checkpoint-took" = %text::format_duration(read),
                took = %text::format_duration(start.elapsed()),
                "restored the index from its checkpoint"
            );
        } else {
            // From now on, the store does not keep the records that a checkpoint on disk would depend on.
            checkpoint::discard(&*self.disk, &self.dir)?;
        }
        Ok(machine)
    }

    fn load(&self, tables: &Tables) -> Result<Option<Loaded>, Fault> {
        let reader = Reader::open(&*self.disk, &self.dir, tables.id(), tables.commits())?;
        let Some(mut reader) = reader else {
            return Ok(None);
        };

        let loaded = Loaded::read(&mut || reader.block(), tables)?;
        if loaded.is_none() {
            info!(
                "the index checkpoint is older than the last compaction; reading all records instead"
            );
        }
        Ok(loaded)
    }
}

#[derive(Clone, Copy)]
struct Schedule {
    /// The store's revision at the last check. The store is idle if that has not changed.
    revision: i64,
    /// The earliest time at which a failed checkpoint is retried, unless a compaction waits.
    retry: Instant,
}

/// The background task that writes checkpoints.
pub(crate) struct Checkpointer {
    pub(crate) config: CheckpointConfig,
    pub(crate) state: Arc<State>,
    pub(crate) installer: Arc<Installer>,
    pub(crate) fatal: Fatal,
    pub(crate) stop: CancellationToken,
}

impl Checkpointer {
    pub(crate) async fn run(self) {
        let checkpointer = Arc::new(self);
        let mut compacted = checkpointer.state.compacted.subscribe();
        let mut schedule = Schedule {
            revision: 0,
            retry: Instant::now(),
        };

        while !checkpointer.stop.is_cancelled() {
            let shared = checkpointer.clone();
            match blocking(move || shared.check(schedule)).await {
                Ok(next) => schedule = next,
                Err(fault) => return checkpointer.fatal.stop(&fault),
            }

            tokio::select! {
                () = checkpointer.stop.cancelled() => {}
                _ = compacted.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Writes a checkpoint if one is due. Blocks.
    fn check(&self, mut schedule: Schedule) -> Result<Schedule, Fault> {
        self.installer.end_install_if_log_caught_up()?;
        let is_due = {
            let store = &self.machine().read().store;
            let is_idle =
                mem::replace(&mut schedule.revision, store.revision()) == store.revision();
            let all_per_new = if is_idle {
                ALL_PER_NEW_IF_IDLE
            } else {
                ALL_PER_NEW
            };
            let may_retry = Instant::now() >= schedule.retry;
            store.waits_for_checkpoint() || may_retry && self.is_outdated(store, all_per_new)
        };

        if is_due && !self.write_or_warn(true) {
            schedule.retry = Instant::now() + RETRY_AFTER_FAILURE;
        }
        Ok(schedule)
    }

    /// Writes a final checkpoint if it speeds up the next start enough. Applying must have stopped.
    pub(crate) fn close(&self) {
        let is_due = {
            let store = &self.machine().read().store;
            store.waits_for_checkpoint() || self.is_outdated(store, ALL_PER_NEW_AT_SHUTDOWN)
        };

        // Without a checkpoint, a damaged block would prevent the next start.
        if is_due || self.state.tables.damage().is_some() {
            self.write_or_warn(false);
        }
    }

    fn is_outdated(&self, store: &Store, all_per_new: u64) -> bool {
        let new = store.records_since_checkpoint();
        new >= self.config.min_records && new * all_per_new >= store.records()
    }

    fn machine(&self) -> &StoreLock {
        &self.state.machine
    }

    /// Writes a checkpoint. Returns false after a failure, which slows down the next start.
    fn write_or_warn(&self, is_serving: bool) -> bool {
        let Err(fault) = self.write(is_serving) else {
            return true;
        };
        warn!(error = %fault, "cannot save the index checkpoint; the next start takes longer");

        // The disk may be full, so a compaction must not wait any longer.
        if self.machine().read().store.waits_for_checkpoint() {
            match checkpoint::discard(&*self.config.disk, &self.config.dir) {
                Ok(()) => self.machine().write().store.checkpoint_discarded(),
                Err(fault) => warn!(error = %fault, "cannot delete the index checkpoint"),
            }
        }
        false
    }

    /// Writes a checkpoint of the current revision, unless a compaction is deleting records, the member stops, or a
    /// snapshot is installed.
    fn write(&self, is_serving: bool) -> Result<(), Fault> {
        let start = Instant::now();
        let tables = &self.state.tables;
        let (checkpoint, owner) = {
            let machine = self.machine().read();
            (Checkpoint::start(&machine.store), tables.id())
        };
        let Some(mut checkpoint) = checkpoint else {
            return Ok(());
        };

        let CheckpointConfig { disk, dir, .. } = &self.config;
        let mut writer = Writer::create(disk.clone(), dir)?;
        let is_whole = self.fill(&mut writer, &mut checkpoint, owner, is_serving);
        if !matches!(is_whole, Ok(true)) {
            writer.abandon();
            return is_whole.map(drop);
        }

        let bytes = writer.publish().inspect_err(|_| {
            // The next start might find the new checkpoint, which the store does not know.
            if let Err(left) = checkpoint::discard(&**disk, dir) {
                self.fatal.stop(&left);
            }
        })?;
        info!(
            revision = checkpoint.revision(),
            bytes,
            took = %text::format_duration(start.elapsed()),
            "saved the index checkpoint"
        );

        let mut machine = self.machine().write();
        if self.is_same(owner) {
            machine.store.checkpoint_published(&checkpoint);
        }
        Ok(())
    }

    /// Returns false once a snapshot has replaced the tables. The caller must hold the store's lock.
    fn is_same(&self, owner: u64) -> bool {
        self.state.tables.id() == owner
    }

    /// Writes and syncs the whole file. Returns false if the member stops, or a snapshot is installed.
    fn fill(
        &self,
        writer: &mut Writer,
        checkpoint: &mut Checkpoint,
        owner: u64,
        is_serving: bool,
    ) -> Result<bool, Fault> {
        loop {
            let (block, took) = {
                let machine = self.machine().read();
                let is_stopping = is_serving && self.stop.is_cancelled();
                if !self.is_same(owner) || is_stopping {
                    return Ok(false);
                }
                let start = Instant::now();
                (machine.checkpoint_block(checkpoint), start.elapsed())
            };
            let Some(block) = block else { break };

            writer.append(&block)?;
            if is_serving {
                // Leave the store's lock to the writers for at least half of the time.
                thread::sleep(took);
            }
        }

        self.state.tables.flush()?;
        writer.finish(owner, self.state.tables.commits())?;
        Ok(true)
    }
}
