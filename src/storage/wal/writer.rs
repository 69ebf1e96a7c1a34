//! Writes the log: collects records into a group, writes and syncs the group, then runs the callbacks.
//!
//! This file has no threads and no waiting. The owner of the writer decides when to flush.
//!
//! A group never spans two segments. A callback runs only when all earlier records are durable and readable.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_base::tables::Result;
use kv_base::{metrics, text};

use super::index::{Change, Index, Published, Slot, State};
use super::record::{Group, Record, SECTOR, seal_sector};
use super::recover::{Found, Listing, droppable, is_droppable};
use super::segment::{Active, Header, Spares};
use super::{Done, Options};
use crate::disk::Disk;

/// The collected records are written once they reach this many bytes, so that the buffer and the duration of one write
/// stay bounded.
const GROUP_BYTES: usize = 4 << 20;
/// A newly allocated segment is filled with zeros this far ahead of the log, so that most syncs update no metadata.
const AHEAD_BYTES: u64 = 128 << 10;
/// Zeros are written ahead of the log only for writes of up to this many bytes. For larger writes, the file system's
/// metadata updates cost less than writing the zeros.
const FILLED_GROUP: usize = 4 << 10;
const _: () = assert!(FILLED_GROUP < GROUP_BYTES);
/// A sync that takes longer than this is logged as a warning, as in etcd.
const WARN_SYNC: Duration = Duration::from_secs(1);

/// Statistics since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    /// The number of writes to the log. One write can hold many records.
    pub(crate) writes: u64,
    pub(crate) syncs: u64,
    /// The number of bytes written to the log.
    pub(crate) bytes: u64,
    /// The number of segment files created.
    pub(crate) segments: u64,
}

pub(crate) struct Writer {
    options: Options,
    spares: Spares,
    published: Arc<Published>,
    /// The vote, the commit index and the purge point, with which the next segment starts. Includes the effect of
    /// records that are collected but not yet written.
    state: State,
    active: Active,
    group: Group,
    /// The changes to the in-memory index that take effect once the collected records are durable.
    changes: Vec<Change>,
    /// The callbacks to run once the collected records are durable.
    waiting: Vec<Done>,
    counters: Counters,
    /// When a segment was last removed.
    removed: Option<Instant>,
}

impl Writer {
    /// Recovers the log in `dir`, or creates one.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
    ) -> Result<(Writer, super::Recovered)> {
        let listing = Listing::of(&*disk, dir)?;
        let found = listing.recover(&*disk, dir, &options)?;
        let spares = Spares::new(disk, dir, options.segment_bytes, options.no_sync);
        let found = match found {
            Some(found) => found,
            None => fresh(&spares, &options)?,
        };
        let recovered = super::Recovered {
            cluster_id: found.cluster_id,
            member_id: found.member_id,
            vote: found.state.vote.clone(),
            committed: found.state.committed.clone(),
            purged: found.state.purged,
            last: found.state.last,
            repaired: found.repaired,
            foreign: listing.foreign,
        };
        let options = Options {
            cluster_id: found.cluster_id,
            member_id: found.member_id,
            ..options
        };
        let published = Published::new(spares.disk.clone(), found.index, found.state.last);
        let mut writer = Writer {
            options,
            spares,
            published: Arc::new(published),
            state: found.state,
            active: found.active,
            group: Group::new(),
            changes: Vec::new(),
            waiting: Vec::new(),
            counters: Counters::default(),
            removed: None,
        };
        writer.retire()?;
        Ok((writer, recovered))
    }

    pub(crate) fn published(&self) -> &Arc<Published> {
        &self.published
    }

    #[cfg(test)]
    pub(crate) fn counters(&self) -> Counters {
        self.counters
    }

    /// If a segment holds only purged entries, how long to wait before removing it.
    pub(crate) fn next_removal(&self) -> Option<Duration> {
        let purged = self.state.purged?.index;
        let has_purged_segment = is_droppable(&self.published.index.read().files, purged);
        has_purged_segment.then_some(self.options.removal_pause)
    }

    /// Adds a record to the next write. First writes the collected records if the buffer or the segment is full.
    pub(crate) fn add(&mut self, record: &Record) -> Result<()> {
        let full = |writer: &Writer| {
            writer.active.end + writer.group.len_with(record) as u64 > writer.options.segment_bytes
        };
        if !self.group.is_empty() && (self.group.len() >= GROUP_BYTES || full(self)) {
            self.flush()?;
        }
        if self.group.is_empty() {
            self.group.begin(self.active.end, self.active.chain);
            // A record larger than a segment gets an oversized segment of its own.
            if full(self) && self.active.end > self.active.start {
                self.roll()?;
                self.group.begin(self.active.end, self.active.chain);
            }
        }
        let location = self.group.push(record);
        self.state.note(record);
        self.changes.push(match record {
            Record::Entry(entry) => {
                Change::Entry(entry.index, Slot::new(self.active.sequence, location))
            }
            other => Change::Other(other.clone()),
        });
        Ok(())
    }

    /// Registers `done` to be called once all records added so far are durable.
    pub(crate) fn on_durable(&mut self, done: Done) {
        self.waiting.push(done);
    }

    /// Removes and returns the callbacks that still wait for their records to become durable.
    pub(crate) fn take_waiting(&mut self) -> Vec<Done> {
        std::mem::take(&mut self.waiting)
    }

    /// Syncs all added records, makes them readable, runs the callbacks and retires purged segments, in this order.
    pub(crate) fn flush(&mut self) -> Result<()> {
        if !self.group.is_empty() {
            self.write_group()?;
            self.publish();
        }
        assert!(
            self.changes.is_empty(),
            "records are readable before their callbacks run"
        );
        for done in self.waiting.drain(..) {
            done(Ok(()));
        }
        self.retire()
    }

    fn write_group(&mut self) -> Result<()> {
        let started = Instant::now();
        let active = &mut self.active;
        let (bytes, chain) = self.group.seal(active.group + 1);
        let end = active.end + bytes.len() as u64;
        active.file.write_at(bytes, active.end)?;
        if end > active.filled && bytes.len() <= FILLED_GROUP && end < self.options.segment_bytes {
            let upto = self.options.segment_bytes.min(end + AHEAD_BYTES);
            active.file.write_at(&vec![0; (upto - end) as usize], end)?;
            active.filled = upto;
        }
        self.counters.writes += 1;
        self.counters.bytes += end - active.end;
        metrics::WAL_WRITE.observe(started.elapsed().as_secs_f64());
        metrics::WAL_WRITE_BYTES.add((end - active.end) as i64);
        if !self.options.no_sync {
            let started = Instant::now();
            active.file.sync()?;
            let took = started.elapsed();
            self.counters.syncs += 1;
            metrics::WAL_FSYNC.observe(took.as_secs_f64());
            if took > WARN_SYNC {
                tracing::warn!(
                    took = %text::format_duration(took),
                    "expected-duration" = %text::format_duration(WARN_SYNC),
                    "slow fdatasync"
                );
            }
        }
        active.end = end;
        active.group += 1;
        active.chain = chain;
        self.group.begin(end, chain);
        Ok(())
    }

    /// Adds the records that were just synced to the log's in-memory index, which makes them visible to readers.
    fn publish(&mut self) {
        let mut index = self.published.index.write();
        let mut truncations = 0;
        for change in self.changes.drain(..) {
            match change {
                Change::Entry(at, slot) => index.push(at, slot),
                Change::Other(record) => {
                    index.follow(&record);
                    truncations += usize::from(matches!(record, Record::Truncate(_)));
                }
            }
        }
        drop(index);
        self.published.advance(self.state.last, truncations);
    }

    /// Keeps fully purged segments as spare files for reuse, or removes one if there are enough spares. The purge point
    /// must be durable.
    fn retire(&mut self) -> Result<()> {
        let (Some(purged), Some(pause)) = (self.state.purged, self.next_removal()) else {
            return Ok(());
        };
        let wanted = self.spares.wanted();
        let removes = self.removed.is_none_or(|at| at.elapsed() >= pause);
        let limit = wanted + usize::from(removes);
        if limit == 0 {
            return Ok(());
        }
        let dropped = droppable(&mut self.published.index.write().files, purged.index, limit);
        if dropped.len() > wanted {
            self.removed = Some(Instant::now());
        }
        let dropped: Vec<_> = dropped.into_iter().map(|old| old.path).collect();
        self.spares.retire(&dropped)
    }

    fn roll(&mut self) -> Result<()> {
        assert!(self.changes.is_empty(), "a group never spans two segments");
        let header = Header {
            sequence: self.active.sequence + 1,
            first_index: next_index(&self.state),
            cluster_id: self.options.cluster_id,
            member_id: self.options.member_id,
            group: self.active.group + 1,
            previous_chain: self.active.chain,
            last: self.state.last,
        };
        let next = Active::begin(&self.spares, &header, &self.state.records())?;
        let before = std::mem::replace(&mut self.active, next);
        let has_space = before.end + SECTOR as u64 <= self.options.segment_bytes;
        if has_space && !self.options.no_sync {
            // Mark the old segment's end with a sector whose group number follows the new segment's header. If the
            // later segments are lost, recovery then reports damage instead of accepting a shorter log. The new segment
            // is already durable.
            let mut sector = [0; SECTOR];
            seal_sector(&mut sector, before.end / SECTOR as u64, header.group + 1, 0);
            before.file.write_at(&sector, before.end)?;
        }
        let Active { sequence, path, .. } = &self.active;
        let mut index = self.published.index.write();
        index.add_file(*sequence, path, self.options.segment_bytes);
        self.counters.segments += 1;
        Ok(())
    }

    /// Removes the spare segment files. Flush the writer before this call, and do not use it afterwards.
    pub(crate) fn close(&mut self) -> Result<()> {
        assert!(self.group.is_empty(), "closed with records to write");
        self.spares.clear()
    }
}

fn next_index(state: &State) -> u64 {
    state.last.map_or(0, |last| last.index + 1)
}

/// The first segment of a new log.
fn fresh(spares: &Spares, options: &Options) -> Result<Found> {
    let header = Header {
        sequence: 0,
        first_index: 0,
        cluster_id: options.cluster_id,
        member_id: options.member_id,
        group: 0,
        previous_chain: 0,
        last: None,
    };
    let active = Active::begin(spares, &header, &[])?;
    let mut index = Index::default();
    index.add_file(active.sequence, &active.path, options.segment_bytes);
    Ok(Found {
        cluster_id: options.cluster_id,
        member_id: options.member_id,
        state: State::default(),
        index,
        active,
        repaired: false,
    })
}
