//! Keeps the checkpoint of the index: reads it at the start, and writes it again when enough has changed. The records
//! that the start did not have to read are checked in the background.
//!
//! A checkpoint is never ahead of the engine: it is published when the engine holds durably what had been
//! applied when it began. One that cannot be used is told in one line, removed before anything else
//! happens, and the start reads every record instead.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use std::time::Instant;

use tokio_util::sync::CancellationToken;
use tracing::info;
use tracing::warn;

use super::State;
use super::StoreLock;
use super::install::Installer;
use crate::error::Fault;
use crate::machine::Machine;
use crate::machine::Options;
use crate::mvcc::Audit;
use crate::mvcc::Checkpoint;
use crate::mvcc::Loaded;
use crate::mvcc::Store;
use crate::mvcc::audit::Next;
use crate::raft::fatal::Fatal;
use crate::storage;
use crate::storage::Table;
use crate::storage::buffer::Tables;
use crate::storage::checkpoint;
use crate::storage::checkpoint::Owner;
use crate::storage::checkpoint::Reader;
use crate::storage::checkpoint::Writer;
use crate::storage::disk::Disk;
use crate::util::text;
use crate::util::turns::blocking;

// When a checkpoint is written. It spares the next start to read the records before it, and costs a walk over the whole
// index. So it is due when a third of all records is new, or else after a while that grows with their number: 100 s for a
// million, which is less than a megabyte a second whatever the size.
const ALL_PER_NEW: u64 = 3;
const WAIT_PER_RECORD: Duration = Duration::from_micros(100);

/// While nothing is written a checkpoint disturbs nobody, and waits a tenth of that.
const IDLE_WAIT_SHARE: u32 = 10;

/// At the end of the process there is time for one that spares less.
const ALL_PER_NEW_AT_STOP: u64 = 10;

/// How often it is looked whether one is due.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A full disk gets no better by writing much again at once, and without one only the next start takes longer.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// Records that were damaged are read again after a pause, which doubles up to this.
const LONGEST_AUDIT_PAUSE: Duration = Duration::from_secs(60);

/// Reclaiming waits for a checkpoint. While there is something to reclaim, it has five times as long until the next one.
const RECLAIM_PER_CHECKPOINT: u32 = 5;

// Writing and reading happen in slices, and after each one others have the processor, for four times as long; for as long
// as the slice if a compaction waits, or if so much is written that the checkpoint would be old when it is done.
const REST_PER_SLICE: u32 = 4;
const PRESSING_REST_PER_SLICE: u32 = 1;

/// Where a member keeps its checkpoint.
#[derive(Clone)]
pub struct CheckpointPlace {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub cluster_id: u64,
    pub member_id: u64,
    /// See [`Options::checkpoint_records`](crate::raft::options::Options).
    pub fewest: u64,
}

impl CheckpointPlace {
    fn owner(&self, tables: &Tables) -> Owner {
        Owner {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            engine: tables.id(),
        }
    }

    /// Restores the machine: from the checkpoint and the records after it, or else from every record.
    pub fn restore(&self, tables: &Tables, options: &Options) -> Result<Machine, Fault> {
        let start = Instant::now();
        let loaded = match self.load(tables) {
            Ok(loaded) => loaded,
            Err(Fault::Refused(reason)) => return Err(Fault::Refused(reason)),
            Err(fault) => {
                warn!(
                    error = %fault,
                    "cannot use the index checkpoint; reading all records instead"
                );
                // What is not used now must never be used: from here on nobody looks after it.
                checkpoint::discard(&*self.disk, &self.dir)?;
                None
            }
        };
        let upto = loaded.as_ref().map(Loaded::revision);
        let read = start.elapsed();
        let counted = tables.pairs();
        if let Some((_, others)) = counted {
            check_others(tables, others)?;
        }
        let machine = Machine::restore_from(loaded, tables, options)?;
        let records = machine.store.records();
        if let (None, Some((revisions, _))) = (upto, counted)
            && records != revisions
        {
            let reason = format!("found {records} records, expected {revisions}");
            return Err(Fault::damaged("table of revisions", reason));
        }
        if let Some(upto) = upto {
            info!(
                "checkpoint-revision" = upto,
                revision = machine.store.revision(),
                keys = machine.store.live_keys(),
                "checkpoint-took" = %text::format_duration(read),
                took = %text::format_duration(start.elapsed()),
                "restored the index from its checkpoint"
            );
        }
        Ok(machine)
    }

    fn load(&self, tables: &Tables) -> Result<Option<Loaded>, Fault> {
        let owner = self.owner(tables);
        let Some(mut reader) = Reader::open(&*self.disk, &self.dir, owner)? else {
            return Ok(None);
        };
        if reader.applied() > tables.flushed() {
            let reason = format!(
                "it covers log entry {}, but the engine ends at entry {}",
                reader.applied(),
                tables.flushed()
            );
            return Err(Fault::damaged(reader.path().display().to_string(), reason));
        }
        Loaded::read(&mut || reader.block(), tables).map(Some)
    }
}

/// Counts what is in the small tables: a checksum does not tell of a pair that is missing.
fn check_others(tables: &Tables, expected: u64) -> Result<(), Fault> {
    let mut found = 0;
    for table in Table::ALL {
        if !matches!(table, Table::Revisions | Table::Storage) {
            for page in storage::pages(tables, table) {
                found += page?.len() as u64;
            }
        }
    }
    match found == expected {
        true => Ok(()),
        false => Err(Fault::damaged(
            "the small tables",
            format!("found {found} pairs, expected {expected}"),
        )),
    }
}

/// What the pace depends on.
struct Look {
    revision: i64,
    /// Records since the last checkpoint, and all of them.
    since: u64,
    records: u64,
    /// A compaction is at work.
    reclaims: bool,
}

impl Look {
    fn at(store: &Store) -> Look {
        Look {
            revision: store.revision(),
            since: store.records_since_checkpoint(),
            records: store.records(),
            reclaims: store.is_reclaiming(),
        }
    }

    fn has_much_new(&self) -> bool {
        self.since * ALL_PER_NEW >= self.records
    }
}

/// When the next checkpoint is due.
#[derive(Clone, Copy)]
struct Pace {
    /// When the last one was made, or this process began.
    last: Instant,
    /// The newest revision at the last look.
    revision: i64,
    fewest: u64,
    /// Not before this, because an attempt has failed.
    again: Instant,
    /// Nor before this while a compaction is at work.
    rested: Instant,
    /// It makes way for a compaction. Never two in a row: there may always be one.
    yields: bool,
    /// The last checkpoint was written after damage was found, so that the next start need not read those records.
    covers_damage: bool,
}

impl Pace {
    fn new(fewest: u64) -> Pace {
        let now = Instant::now();
        Pace {
            fewest,
            last: now,
            revision: 0,
            again: now,
            rested: now,
            yields: true,
            covers_damage: false,
        }
    }

    fn due(&mut self, now: Instant, store: &Look) -> bool {
        let Look {
            revision,
            since,
            records,
            reclaims,
        } = *store;
        let idle = std::mem::replace(&mut self.revision, revision) == revision;
        if since < self.fewest || now < self.again || (reclaims && now < self.rested) {
            return false;
        }
        let records = u32::try_from(records).unwrap_or(u32::MAX);
        let wait = match idle {
            true => WAIT_PER_RECORD * (records / IDLE_WAIT_SHARE),
            false => WAIT_PER_RECORD * records,
        };
        store.has_much_new() || now - self.last >= wait
    }
}

/// Records that were not read yet.
#[derive(Clone, Copy)]
struct Unread {
    /// The tables they are in, see [`Tables::id`].
    engine: u64,
    /// Their revisions.
    from: i64,
    last: i64,
}

/// When records are compared with the index again after that has found damage.
#[derive(Clone, Copy)]
struct Retry {
    at: Instant,
    pause: Duration,
}

impl Retry {
    fn new() -> Retry {
        Retry {
            at: Instant::now(),
            pause: LOOK_EVERY,
        }
    }

    fn later(self) -> Retry {
        Retry {
            at: Instant::now() + self.pause,
            pause: (2 * self.pause).min(LONGEST_AUDIT_PAUSE),
        }
    }
}

/// The background work on the checkpoint.
pub struct Checkpointer {
    pub place: CheckpointPlace,
    pub state: Arc<State>,
    pub installer: Arc<Installer>,
    pub fatal: Fatal,
    pub stop: CancellationToken,
}

impl Checkpointer {
    /// Looks after the checkpoint until the member stops, which it does by itself if it finds damage and is not needed.
    pub async fn run(self, is_needed: impl Fn() -> bool + Send + Sync) {
        let checkpointer = Arc::new(self);
        let mut pace = Pace::new(checkpointer.place.fewest);
        let (mut unread, mut retry) = (checkpointer.unread(), Retry::new());
        while !checkpointer.stop.is_cancelled() {
            let work = {
                let checkpointer = checkpointer.clone();
                move || -> Result<_, Fault> {
                    checkpointer.installer.follow_log()?;
                    checkpointer.release();
                    let audited = match Instant::now() >= retry.at {
                        true => checkpointer.audit(unread),
                        false => Ok(unread),
                    };
                    if checkpointer.is_due(&mut pace) {
                        checkpointer.write_or_warn(REST_PER_SLICE, &mut pace);
                    }
                    Ok((pace, audited))
                }
            };
            let audited = blocking(work).await.and_then(|(next, audited)| {
                pace = next;
                audited
            });
            match audited {
                Ok(left) => unread = left,
                // The others may be able to do without this member when the records are read again.
                Err(fault) if fault.is_damage() && is_needed() => {
                    checkpointer.state.tables.note_damage(&fault);
                    retry = retry.later();
                }
                Err(fault) => return checkpointer.fatal.stop(&fault),
            }
            tokio::select! {
                () = checkpointer.stop.cancelled() => {}
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
        }
    }

    /// Writes a last checkpoint if it spares the next start enough. Nothing may be applied any more.
    pub fn close(&self) {
        let Look { since, records, .. } = Look::at(&self.machine().read().store);
        let fewest = self.place.fewest;
        let is_worth_it = since >= fewest && since * ALL_PER_NEW_AT_STOP >= records;
        if is_worth_it || self.is_damaged() {
            self.write_or_warn(0, &mut Pace::new(fewest));
        }
    }

    fn machine(&self) -> &StoreLock {
        &self.state.machine
    }

    fn is_due(&self, pace: &mut Pace) -> bool {
        let now = Instant::now();
        if self.is_damaged() && !pace.covers_damage {
            return now >= pace.again;
        }
        let look = Look::at(&self.machine().read().store);
        pace.due(now, &look)
    }

    /// True if records cannot be read. A start that has to read all of them would be refused.
    fn is_damaged(&self) -> bool {
        self.state.tables.damage().is_some()
    }

    /// Drops the tombstones that were held back for an older checkpoint.
    fn release(&self) {
        loop {
            let mut machine = self.machine().write();
            if !self.state.tables.has_room() {
                return;
            }
            let batch = machine.store.release_held();
            if batch.is_empty() {
                return;
            }
            let applied = machine.applied().map_or(0, |applied| applied.index);
            self.state.tables.write(batch, applied);
        }
    }

    /// What the start has left unread: without a checkpoint, nothing.
    fn unread(&self) -> Option<Unread> {
        let machine = self.machine().read();
        let last = machine.store.last_checkpoint()?;
        Some(Unread {
            engine: self.state.tables.id(),
            from: 0,
            last,
        })
    }

    /// Compares the records of some revisions with the index, for as long as the next look may wait.
    /// Returns what is left.
    fn audit(&self, unread: Option<Unread>) -> Result<Option<Unread>, Fault> {
        let Some(mut unread) = unread else {
            return Ok(None);
        };
        let begin = Instant::now();
        while !self.stop.is_cancelled() && begin.elapsed() < LOOK_EVERY {
            let next = Audit::start(&self.machine().read().store, unread.from, unread.last);
            let mut audit = match next {
                Next::Begun(audit) => audit,
                Next::Later => return Ok(Some(unread)),
                Next::Done => {
                    info!("checked all records; no damage found");
                    return Ok(None);
                }
            };
            unread.from = loop {
                let start = Instant::now();
                let compared = self.compare(&mut audit, unread.engine)?;
                thread::sleep(start.elapsed() * REST_PER_SLICE);
                match compared {
                    Some(next) => break next,
                    None if self.stop.is_cancelled() => return Ok(Some(unread)),
                    None => {}
                }
            };
        }
        Ok(Some(unread))
    }

    /// Reads and compares the next page of an audit that began in the tables `engine`. At its end, returns the
    /// revision to go on with.
    pub(in crate::raft) fn compare(
        &self,
        audit: &mut Audit,
        engine: u64,
    ) -> Result<Option<i64>, Fault> {
        let read = audit.read(&*self.state.tables);
        let machine = self.machine().read();
        if !self.is_same(engine) {
            // What looks like damage is the difference between two states, and of a snapshot every record was
            // read when it came.
            return Ok(Some(i64::MAX));
        }
        read?;
        audit.feed(&machine.store)
    }

    /// A failure costs a slower start, and no more.
    fn write_or_warn(&self, pause: u32, pace: &mut Pace) {
        let (start, is_damaged) = (Instant::now(), self.is_damaged());
        match self.write(pause, pace.yields) {
            Ok(Some((revision, bytes))) => {
                info!(
                    revision,
                    bytes,
                    took = %text::format_duration(start.elapsed()),
                    "saved the index checkpoint"
                );
                pace.last = Instant::now();
                pace.rested = pace.last + RECLAIM_PER_CHECKPOINT * start.elapsed();
                pace.yields = true;
                pace.covers_damage = is_damaged;
            }
            Ok(None) => pace.yields = false,
            Err(fault) => {
                warn!(error = %fault, "cannot save the index checkpoint; the next start takes longer");
                pace.again = Instant::now() + RETRY_AFTER_FAILURE;
            }
        }
    }

    /// Writes a checkpoint of the current revision; `None` if the member stops meanwhile, or a compaction begins
    /// for which it `yields`.
    fn write(&self, pause: u32, yields: bool) -> Result<Option<(i64, u64)>, Fault> {
        let (mut checkpoint, applied, owner) = {
            let machine = self.machine().read();
            let applied = machine.applied().map_or(0, |applied| applied.index);
            let owner = self.place.owner(&self.state.tables);
            (Checkpoint::start(&machine.store), applied, owner)
        };
        let revision = checkpoint.revision();
        let CheckpointPlace { disk, dir, .. } = &self.place;
        let mut writer = Writer::create(disk.clone(), dir, owner, applied)?;
        let written = self.fill(&mut writer, &mut checkpoint, owner, pause, yields);
        let written = written.and_then(|is_whole| match is_whole {
            true => writer.finish().map(|()| true),
            false => Ok(false),
        });
        if !matches!(written, Ok(true)) {
            writer.abandon();
            return written.map(|_| None);
        }
        if let Err(fault) = self.state.tables.flush() {
            writer.abandon();
            return Err(fault);
        }
        assert!(
            self.state.tables.flushed() >= applied,
            "a checkpoint ahead of the engine"
        );
        let store = |of: fn(&mut Store, &Checkpoint)| {
            let mut machine = self.machine().write();
            let same = self.is_same(owner.engine);
            if same {
                of(&mut machine.store, &checkpoint);
            }
            same
        };
        // From here until the store hears that it is published, a start may find this checkpoint or the one before.
        // So no tombstone goes meanwhile that either of them needs.
        if !store(Store::publish_checkpoint) {
            writer.abandon();
            return Ok(None);
        }
        let bytes = match writer.publish() {
            Ok(bytes) => bytes,
            Err(fault) => {
                // The store goes on for the one before. Which of them a start would find is uncertain, so neither stays.
                if let Err(left) = checkpoint::discard(&**disk, dir) {
                    self.fatal.stop(&left);
                }
                return Err(fault);
            }
        };
        // Reclaiming has waited until here: a tombstone that leaves the index before the checkpoint is in
        // place would be in the tables, in the checkpoint's index, and on nobody's list.
        store(Store::checkpoint_published);
        Ok(Some((revision, bytes)))
    }

    /// False once a snapshot of another member has taken the place of everything. Asked with the machine held.
    fn is_same(&self, engine: u64) -> bool {
        self.state.tables.id() == engine
    }

    fn fill(
        &self,
        writer: &mut Writer,
        checkpoint: &mut Checkpoint,
        owner: Owner,
        pause: u32,
        yields: bool,
    ) -> Result<bool, Fault> {
        loop {
            let (block, took, look) = {
                let machine = self.machine().read();
                if !self.is_same(owner.engine) {
                    return Ok(false);
                }
                // To wait for the machine or the disk takes nothing from others.
                let start = Instant::now();
                let block = machine.checkpoint_block(checkpoint);
                (block, start.elapsed(), Look::at(&machine.store))
            };
            let Some(block) = block else {
                return Ok(true);
            };
            writer.append(&block)?;
            if pause > 0 {
                if self.stop.is_cancelled() || (look.reclaims && yields) {
                    return Ok(false);
                }
                let is_pressing = look.reclaims || look.has_much_new();
                let pause = if is_pressing {
                    PRESSING_REST_PER_SLICE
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
    fn due_by_share_by_time_and_when_idle() {
        let begin = Instant::now();
        let at = |seconds: u64| begin + Duration::from_secs(seconds);
        let cases = [
            // seconds, busy, reclaims, records since, of all, due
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
            let mut pace = Pace {
                last: begin,
                revision: if busy { 1 } else { 2 },
                again: begin,
                rested: at(5),
                yields: true,
                covers_damage: false,
                fewest: 50_000,
            };
            let look = Look {
                revision: 2,
                since,
                records,
                reclaims,
            };
            assert_eq!(
                pace.due(at(seconds), &look),
                due,
                "{seconds} s, {since} of {records}"
            );
        }
    }
}
