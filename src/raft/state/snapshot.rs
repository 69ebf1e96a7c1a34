//! Receives a snapshot from the leader.
//!
//! The member writes the chunks into a second engine, and restores a state machine from it. Only the final swap blocks
//! requests. The sending side is in `peers/sender.rs`.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use kv_base::{Fault, metrics, text};
use kv_runtime::blocking::discard;
use kv_state::machine;
use kv_state::machine::Machine;
use kv_state::machine::snapshot::Import;
use kv_storage::disk::DirLock;
use kv_storage::prefetch;
use kv_storage::successor::{Ready, Successor};
use parking_lot::Mutex;
use prometheus::{Histogram, IntGauge};
use tracing::info;

use super::space::Space;
use crate::log::entry;
use crate::log::entry::{SnapshotMeta, Vote};

/// The receiver of a snapshot syncs after this many bytes, because one large sync would delay the writes of every log
/// on the same disk.
const SYNC_BYTES: u64 = 2 << 20;

/// openraft's snapshot data: a snapshot from another member, or `None` for this member's own state. That is read only
/// when the snapshot is sent.
pub(crate) struct Content(pub Option<Box<Received>>);

/// openraft drops a snapshot that it rejects on the consensus thread.
impl Drop for Content {
    fn drop(&mut self) {
        if let Some(received) = self.0.take() {
            discard(received);
        }
    }
}

/// The newest incoming transfer. It replaces any earlier one, because a deposed leader abandons its transfer silently.
#[derive(Default)]
pub(crate) struct Incoming(Mutex<Newest>);

#[derive(Default)]
struct Newest {
    number: u64,
    /// The sender's vote, and the data received so far. `None` while a chunk is being written.
    begun: Option<(Vote, Box<Receiver>)>,
}

impl Incoming {
    /// Starts a new transfer. Returns its number, and the receiver of the previous transfer.
    pub(crate) fn begin(&self) -> (u64, Option<Box<Receiver>>) {
        let mut newest = self.0.lock();
        newest.number += 1;
        let before = newest.begun.take();
        (newest.number, before.map(|(_, receiver)| receiver))
    }

    /// Takes the receiver of a transfer. `None` if another transfer has begun since.
    pub(crate) fn take(&self, number: u64) -> Option<Box<Receiver>> {
        let mut newest = self.0.lock();
        let begun = if newest.number == number {
            newest.begun.take()
        } else {
            None
        };
        begun.map(|(_, receiver)| receiver)
    }

    /// Puts the receiver back for the next chunk, or drops it if another transfer has begun. Blocks.
    pub(crate) fn keep(&self, number: u64, vote: Vote, receiver: Box<Receiver>) {
        let mut newest = self.0.lock();
        if newest.number == number {
            newest.begun = Some((vote, receiver));
        }
    }

    /// Takes the receiver if its sender's vote is lower than `own`, which means that the sender was deposed.
    pub(crate) fn take_outdated(&self, own: Vote) -> Option<Box<Receiver>> {
        let mut newest = self.0.lock();
        let begun = newest.begun.take_if(|(vote, _)| own > *vote);
        begun.map(|(_, receiver)| receiver)
    }
}

/// The receiving side of a snapshot transfer.
pub(crate) struct Receiver {
    successor: Successor,
    space: Arc<Space>,
    options: machine::Options,
    import: Import,
    offset: u64,
    synced: u64,
    start: Instant,
    _active: ActiveTransfer,
    durations: Histogram,
    /// The directory lock. Dropped last, because the next owner of the directory may use the same file names.
    lock: Arc<DirLock>,
}

/// Counts a transfer in a gauge until it is dropped, also if the transfer is cancelled.
pub(crate) struct ActiveTransfer(IntGauge);

impl ActiveTransfer {
    pub(crate) fn new(gauge: IntGauge) -> ActiveTransfer {
        gauge.inc();
        ActiveTransfer(gauge)
    }
}

impl Drop for ActiveTransfer {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// A snapshot that is complete and verified.
pub(crate) struct Received {
    pub(crate) machine: Machine,
    pub(crate) ready: Ready,
    /// The directory lock. Dropped last, as in [`Receiver`].
    pub(crate) lock: Arc<DirLock>,
}

impl Receiver {
    /// Creates an engine for the snapshot that member `from` sends. Blocks.
    pub(crate) fn begin(
        space: &Arc<Space>,
        options: machine::Options,
        from: &str,
        lock: Arc<DirLock>,
    ) -> Result<Receiver, Fault> {
        Ok(Receiver {
            successor: space.begin()?,
            space: space.clone(),
            options,
            import: Import::new(),
            offset: 0,
            synced: 0,
            start: Instant::now(),
            _active: ActiveTransfer::new(
                metrics::SNAPSHOT_RECEIVE_INFLIGHTS.with_label_values(&[from]),
            ),
            durations: metrics::SNAPSHOT_RECEIVE_DURATION.with_label_values(&[from]),
            lock,
        })
    }

    /// Writes the next chunk. Blocks.
    pub(crate) fn push(&mut self, offset: u64, data: &[u8]) -> Result<(), Fault> {
        if offset != self.offset {
            let reason = format!("chunk at offset {offset}, expected offset {}", self.offset);
            return Err(Fault::damaged("received snapshot", reason));
        }
        self.offset += data.len() as u64;
        let batch = self.import.push(data)?;
        let applied = self.import.header().and_then(|header| header.applied);
        let index = applied.map_or(0, |applied| applied.index);
        let tables = self.successor.tables();
        tables.write(batch, index);
        if self.offset - self.synced >= SYNC_BYTES {
            let timer = metrics::SNAP_DB_FSYNC.start_timer();
            self.space.writes.track(|| tables.flush())?;
            timer.observe_duration();
            self.space.check(self.offset)?;
            self.synced = self.offset;
        }
        Ok(())
    }

    /// Verifies the snapshot, and prepares it for installation. Blocks.
    pub(crate) fn finish(self) -> Result<(SnapshotMeta, Received), Fault> {
        let status = self.import.finish()?;
        let tables = self.successor.tables();
        let machine = Machine::restore_from(None, prefetch::loader(tables), &self.options)?;
        status.check_keys(&machine.store)?;
        let meta = meta(&machine)
            .map_err(|error| Fault::damaged("received snapshot", error.to_string()))?;
        let timer = metrics::SNAP_DB_FSYNC.start_timer();
        let successor = self.successor;
        let ready = self.space.writes.track(|| successor.finish())?;
        timer.observe_duration();
        let took = self.start.elapsed().as_secs_f64();
        metrics::SNAP_DB_SAVE.observe(took);
        self.durations.observe(took);
        info!(
            revision = status.revision,
            "incoming-snapshot-size-bytes" = status.size,
            took = %text::format_duration(self.start.elapsed()),
            "received and saved database snapshot"
        );
        let received = Received {
            machine,
            ready,
            lock: self.lock,
        };
        Ok((meta, received))
    }
}

/// Returns openraft's snapshot metadata for the state.
pub(crate) fn meta(machine: &Machine) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: machine.applied().as_ref().map(entry::log_id_from),
        last_membership: entry::stored_membership(machine.membership())?,
    })
}
