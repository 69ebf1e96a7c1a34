//! Receives a snapshot from the leader.
//!
//! The member writes the chunks into new tables, and restores a state machine from them. Only the final swap blocks
//! requests. The sending side is in `peers/sender.rs`.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use kv_interfaces::Fault;
use kv_metrics as metrics;
use kv_runtime::blocking::discard;
use kv_state::machine::Machine;
use kv_state::machine::snapshot::Import;
use kv_storage::disk::DirLock;
use kv_storage::tables::successor::{Ready, Successor};
use kv_text as text;
use prometheus::{Histogram, IntGauge};
use tracing::{info, warn};

use super::install::Installer;
use crate::log::entry;
use crate::log::entry::SnapshotMeta;

/// The receiver of a snapshot flushes and checks the free space after so many bytes. It takes the small steps only if the
/// disk will soon be low, because each flush costs several syncs.
const MIN_FLUSH_BYTES: u64 = 2 << 20;
const MAX_FLUSH_BYTES: u64 = 16 << 20;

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

/// The receiving side of a snapshot transfer.
pub(crate) struct Receiver {
    successor: Successor,
    installer: Arc<Installer>,
    import: Import,
    offset: u64,
    flushed: u64,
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

impl Installer {
    /// Creates the tables for the snapshot that member `from` sends. Blocks.
    pub(crate) fn receive(self: &Arc<Self>, from: &str) -> Result<Receiver, Fault> {
        let lock = self.lock.upgrade();
        let lock = lock.ok_or_else(|| Fault::Stopped("this member has stopped".into()))?;
        self.check_space(0)?;

        info!("receiving database snapshot");
        Ok(Receiver {
            successor: Successor::create(self.disk.clone(), &self.dir)?,
            installer: self.clone(),
            import: Import::default(),
            offset: 0,
            flushed: 0,
            start: Instant::now(),
            _active: ActiveTransfer::new(
                metrics::SNAPSHOT_RECEIVE_INFLIGHTS.with_label_values(&[from]),
            ),
            durations: metrics::SNAPSHOT_RECEIVE_DURATION.with_label_values(&[from]),
            lock,
        })
    }

    /// Aborts the transfer while some space is still left, because a full disk would stop the member. `bytes` is the
    /// amount received so far.
    fn check_space(&self, bytes: u64) -> Result<(), Fault> {
        if !self.free_space.is_data_disk_low() {
            return Ok(());
        }

        let reason = format!(
            "not enough disk space, after receiving {} MiB; a repair leaves files in member/snap/old.*",
            bytes >> 20
        );
        let error = io::Error::new(io::ErrorKind::StorageFull, reason);
        let fault = Fault::io("receive a database snapshot in", &self.dir, error);
        warn!(error = %fault, "cannot store a database snapshot; free disk space for a second copy of the data");
        Err(fault)
    }
}

impl Receiver {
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

        let has_space = self.installer.free_space.fits(2 * MAX_FLUSH_BYTES);
        let flush_bytes = if has_space {
            MAX_FLUSH_BYTES
        } else {
            MIN_FLUSH_BYTES
        };
        if self.offset - self.flushed >= flush_bytes {
            let timer = metrics::SNAP_DB_FSYNC.start_timer();
            tables.flush()?;
            timer.observe_duration();
            self.installer.check_space(self.offset)?;
            self.flushed = self.offset;
        }
        Ok(())
    }

    /// Verifies the snapshot, and prepares it for installation. Blocks.
    pub(crate) fn finish(self) -> Result<(SnapshotMeta, Received), Fault> {
        let status = self.import.finish()?;
        let tables = self.successor.tables();
        let machine = Machine::restore(tables, &self.installer.machine)?;
        status.check_keys(&machine.store)?;
        let meta = meta(&machine)
            .map_err(|error| Fault::damaged("received snapshot", error.to_string()))?;

        let timer = metrics::SNAP_DB_FSYNC.start_timer();
        let ready = self.successor.finish()?;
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
