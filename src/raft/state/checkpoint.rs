//! Maintains the index checkpoint: loads it at startup, and rewrites it when enough has changed.
//!
//! A checkpoint is never ahead of the tables: it is published only after they have flushed all entries that it covers.
//! An unusable checkpoint is logged and deleted at once, and the start reads all records instead.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kv_base::{Fault, text};
use kv_runtime::blocking::blocking;
use kv_state::machine::{Machine, Options};
use kv_state::mvcc::{Checkpoint, Loaded, Store};
use kv_storage::checkpoint;
use kv_storage::checkpoint::{Reader, Writer};
use kv_storage::disk::Disk;
use kv_storage::tables::Tables;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::install::Installer;
use super::{State, StoreLock};
use crate::fatal::Fatal;

// A checkpoint speeds up the next start, but costs a scan of the whole index. It is due when a third of all records are
// new, or after a time proportional to the number of records. That time is 100 s for a million records, so that timed
// checkpoints write less than 1 MB per second at any size.
const ALL_PER_NEW: u64 = 3;
const WAIT_PER_RECORD: Duration = Duration::from_micros(100);

/// In an idle store, the time between checkpoints (see `WAIT_PER_RECORD`) is divided by this number, because a
/// checkpoint then delays no writes.
const IDLE_WAIT_SHARE: u32 = 10;

/// At shutdown, an index checkpoint is written only if at least one in this many records is newer than the last
/// checkpoint. Fewer new records hardly slow down the next start.
const ALL_PER_NEW_AT_STOP: u64 = 10;

/// How often to check whether a checkpoint is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after a failed checkpoint. An immediate retry would not help on a full disk, and a missing checkpoint only
/// slows down the next start.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// While a compaction runs, the pause before the next checkpoint is this multiple of the last checkpoint's duration,
/// because a checkpoint blocks compaction.
const RECLAIM_PER_CHECKPOINT: u32 = 5;

// Checkpoints are written in short slices of work. The pause after a slice is this multiple
// of the slice's duration. The urgent factor applies if a compaction is waiting, or if heavy writes would make the
// checkpoint outdated before it is done.
const PAUSE_PER_SLICE: u32 = 4;
const URGENT_PAUSE_PER_SLICE: u32 = 1;

/// Where a member keeps its checkpoint.
#[derive(Clone)]
pub(crate) struct CheckpointConfig {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    /// No checkpoint is written for fewer new records than this, unless it releases tombstones. See
    /// [`Options::checkpoint_records`](crate::options::Options).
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
        } else if checkpoint::exists(&*self.disk, &self.dir)? {
            // From now on, the store does not keep the tombstones that this checkpoint depends on.
            checkpoint::discard(&*self.disk, &self.dir)?;
        }
        Ok(machine)
    }

    fn load(&self, tables: &Tables) -> Result<Option<Loaded>, Fault> {
        let Some(mut reader) = Reader::open(&*self.disk, &self.dir, tables.id())? else {
            return Ok(None);
        };
        if reader.commits() > tables.commits() {
            let reason = format!(
                "it needs commit {} of the tables, but they end at commit {}",
                reader.commits(),
                tables.commits()
            );
            return Err(Fault::damaged(reader.path().display().to_string(), reason));
        }
        Loaded::read(&mut || reader.block(), tables).map(Some)
    }
}

/// The store's statistics that decide when a checkpoint is due.
struct StoreStats {
    revision: i64,
    /// The number of records that were written since the last checkpoint.
    since: u64,
    records: u64,
    /// True while a compaction is in progress.
    reclaims: bool,
    /// True if compacted tombstones wait for the next checkpoint. A few with long keys can fill the quota.
    holds: bool,
}

impl StoreStats {
    fn at(store: &Store) -> StoreStats {
        StoreStats {
            revision: store.revision(),
            since: store.records_since_checkpoint(),
            records: store.records(),
            reclaims: store.is_reclaiming(),
            holds: store.holds_tombstones(),
        }
    }

    fn has_many_new_records(&self) -> bool {
        self.since * ALL_PER_NEW >= self.records
    }
}

/// When the next checkpoint is due.
#[derive(Clone, Copy)]
struct Schedule {
    /// When the last checkpoint was written, or this process started.
    last: Instant,
    /// The store's revision at the last check of whether a checkpoint is due.
    revision: i64,
    min_records: u64,
    /// The earliest time at which a failed checkpoint is retried.
    again: Instant,
    /// The earliest time for the next checkpoint while a compaction is in progress, or waits for one.
    rested: Instant,
    /// True if a compaction may cancel the next checkpoint. Never true twice in a row, because compactions may never
    /// stop.
    yields: bool,
}

impl Schedule {
    fn new(min_records: u64) -> Schedule {
        let now = Instant::now();
        Schedule {
            min_records,
            last: now,
            revision: 0,
            again: now,
            rested: now,
            yields: true,
        }
    }

    fn due(&mut self, now: Instant, store: &StoreStats) -> bool {
        let StoreStats {
            revision,
            since,
            records,
            reclaims,
            holds,
        } = *store;
        let idle = std::mem::replace(&mut self.revision, revision) == revision;
        let is_wanted = since >= self.min_records || holds;
        if !is_wanted || now < self.again || ((reclaims || holds) && now < self.rested) {
            return false;
        }
        let records = u32::try_from(records).unwrap_or(u32::MAX);
        let wait = if idle {
            WAIT_PER_RECORD * (records / IDLE_WAIT_SHARE)
        } else {
            WAIT_PER_RECORD * records
        };
        store.has_many_new_records() || now - self.last >= wait
    }
}

/// The background task that writes checkpoints.
pub(crate) struct Checkpointer {
    pub(crate) place: CheckpointConfig,
    pub(crate) state: Arc<State>,
    pub(crate) installer: Arc<Installer>,
    pub(crate) fatal: Fatal,
    pub(crate) stop: CancellationToken,
}

impl Checkpointer {
    pub(crate) async fn run(self) {
        let checkpointer = Arc::new(self);
        let mut schedule = Schedule::new(checkpointer.place.min_records);
        while !checkpointer.stop.is_cancelled() {
            let work = {
                let checkpointer = checkpointer.clone();
                move || -> Result<_, Fault> {
                    checkpointer.installer.follow_log()?;
                    let stats = StoreStats::at(&checkpointer.machine().read().store);
                    if schedule.due(Instant::now(), &stats) {
                        checkpointer.write_or_warn(PAUSE_PER_SLICE, &mut schedule);
                    }
                    Ok(schedule)
                }
            };
            match blocking(work).await {
                Ok(next) => schedule = next,
                Err(fault) => return checkpointer.fatal.stop(&fault),
            }
            tokio::select! {
                () = checkpointer.stop.cancelled() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Writes a final checkpoint if it speeds up the next start enough. Applying must have stopped.
    pub(crate) fn close(&self) {
        let StoreStats { since, records, .. } = StoreStats::at(&self.machine().read().store);
        let min_records = self.place.min_records;
        if since >= min_records && since * ALL_PER_NEW_AT_STOP >= records {
            self.write_or_warn(0, &mut Schedule::new(min_records));
        }
    }

    fn machine(&self) -> &StoreLock {
        &self.state.machine
    }

    /// Writes a checkpoint. A failure slows down the next start, and can discard the last checkpoint.
    fn write_or_warn(&self, pause: u32, schedule: &mut Schedule) {
        let start = Instant::now();
        match self.write(pause, schedule.yields) {
            Ok(Some((revision, bytes))) => {
                info!(
                    revision,
                    bytes,
                    took = %text::format_duration(start.elapsed()),
                    "saved the index checkpoint"
                );
                schedule.last = Instant::now();
                schedule.rested = schedule.last + RECLAIM_PER_CHECKPOINT * start.elapsed();
                schedule.yields = true;
            }
            Ok(None) => schedule.yields = false,
            Err(fault) => {
                warn!(error = %fault, "cannot save the index checkpoint; the next start takes longer");
                schedule.again = Instant::now() + RETRY_AFTER_FAILURE;
                self.discard_if_it_holds_tombstones();
            }
        }
        // Wake the task that deletes the tombstones which the previous checkpoint needed.
        self.state.compacted.send_modify(|_| ());
    }

    /// Deletes the last checkpoint, so that a compaction can free the disk space of the tombstones that it depends on.
    fn discard_if_it_holds_tombstones(&self) {
        if !self.machine().read().store.holds_tombstones() {
            return;
        }
        match checkpoint::discard(&*self.place.disk, &self.place.dir) {
            Ok(()) => self.machine().write().store.checkpoint_discarded(),
            Err(fault) => warn!(error = %fault, "cannot delete the index checkpoint"),
        }
    }

    /// Writes a checkpoint of the current revision, and returns that revision and its size in bytes. Returns `None` if
    /// the member stops, a snapshot is installed, or `yields` is set and a compaction is in progress.
    fn write(&self, pause: u32, yields: bool) -> Result<Option<(i64, u64)>, Fault> {
        let (mut checkpoint, owner) = {
            let machine = self.machine().read();
            // Check this first, because starting a checkpoint copies the records that a compaction has yet to delete.
            if pause > 0 && yields && machine.store.is_reclaiming() {
                return Ok(None);
            }
            let owner = self.state.tables.id();
            (Checkpoint::start(&machine.store), owner)
        };
        let revision = checkpoint.revision();
        let CheckpointConfig { disk, dir, .. } = &self.place;
        let mut writer = Writer::create(disk.clone(), dir)?;
        let written = self.fill(&mut writer, &mut checkpoint, owner, pause, yields);
        let written = written.and_then(|is_whole| {
            if is_whole {
                let tables = &self.state.tables;
                tables.flush()?;
                writer.finish(owner, tables.commits()).map(|()| true)
            } else {
                Ok(false)
            }
        });
        if !matches!(written, Ok(true)) {
            writer.abandon();
            return written.map(|_| None);
        }
        let store = |of: fn(&mut Store, &Checkpoint)| {
            let mut machine = self.machine().write();
            let same = self.is_same(owner);
            if same {
                of(&mut machine.store, &checkpoint);
            }
            same
        };
        // Until `checkpoint_published`, a start may find this checkpoint or the previous one. So the store keeps all
        // tombstones that either of them needs.
        if !store(Store::publish_checkpoint) {
            writer.abandon();
            return Ok(None);
        }
        let bytes = match writer.publish() {
            Ok(bytes) => bytes,
            Err(fault) => {
                // After this failure, the next start might find the old or the new checkpoint, but the store expects
                // the old one. So delete both.
                if let Err(left) = checkpoint::discard(&**disk, dir) {
                    self.fatal.stop(&left);
                }
                return Err(fault);
            }
        };
        // Let compaction continue only after the checkpoint is published. A tombstone that left the index earlier would
        // remain in the tables and in the checkpoint, and would never be deleted.
        store(Store::checkpoint_published);
        Ok(Some((revision, bytes)))
    }

    /// Returns false once a snapshot has replaced the tables. The caller must hold the store's lock.
    fn is_same(&self, id: u64) -> bool {
        self.state.tables.id() == id
    }

    fn fill(
        &self,
        writer: &mut Writer,
        checkpoint: &mut Checkpoint,
        owner: u64,
        pause: u32,
        yields: bool,
    ) -> Result<bool, Fault> {
        loop {
            let (block, took, stats) = {
                let machine = self.machine().read();
                if !self.is_same(owner) {
                    return Ok(false);
                }
                // Time only the encoding of the checkpoint block. Waiting for the lock or the disk uses no CPU, so it
                // must not lengthen the pause that follows.
                let start = Instant::now();
                let block = machine.checkpoint_block(checkpoint);
                (block, start.elapsed(), StoreStats::at(&machine.store))
            };
            let Some(block) = block else {
                return Ok(true);
            };
            writer.append(&block)?;
            if pause > 0 {
                if self.stop.is_cancelled() || (stats.reclaims && yields) {
                    return Ok(false);
                }
                let is_urgent = stats.reclaims || stats.has_many_new_records();
                let pause = if is_urgent {
                    URGENT_PAUSE_PER_SLICE
                } else {
                    pause
                };
                thread::sleep(took * pause);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_is_due_by_new_records_or_by_time() {
        let begin = Instant::now();
        let at = |seconds: u64| begin + Duration::from_secs(seconds);
        let cases = [
            // Columns: seconds elapsed, store is busy, compaction runs, new records, all records, checkpoint is due.
            (0, true, false, 49_999, 49_999, false),
            (0, true, false, 50_000, 150_000, true),
            (0, true, false, 50_000, 150_001, false),
            (99, true, false, 60_000, 1_000_000, false),
            (100, true, false, 60_000, 1_000_000, true),
            (9, false, false, 60_000, 1_000_000, false),
            (10, false, false, 60_000, 1_000_000, true),
            (100_000, false, false, 49_999, 1_000_000, false),
            (4, true, true, 50_000, 50_000, false),
            (5, true, true, 50_000, 50_000, true),
        ];
        for (seconds, busy, reclaims, since, records, due) in cases {
            let mut schedule = Schedule {
                last: begin,
                revision: if busy { 1 } else { 2 },
                again: begin,
                rested: at(5),
                yields: true,
                min_records: 50_000,
            };
            let stats = StoreStats {
                revision: 2,
                since,
                records,
                reclaims,
                holds: false,
            };
            assert_eq!(
                schedule.due(at(seconds), &stats),
                due,
                "{seconds} s, {since} of {records}"
            );
        }
    }
}
