//! Checks the disk space for an incoming snapshot, which is a second copy of the data.
//!
//! A transfer is aborted while some space is still left, because a full disk would stop the member. The leader then
//! pauses before its next attempt.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kv_base::Fault;
use kv_storage::disk::Disk;
use kv_storage::free_space::FreeSpace;
use kv_storage::successor::Successor;
use tracing::warn;

/// Creates the engines for incoming snapshots.
pub(crate) struct Space {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) free_space: Arc<FreeSpace>,
    pub(crate) writes: Writes,
}

/// Counts the disk writes for incoming snapshots, so that the stall checks detect a write that hangs.
#[derive(Default)]
pub(crate) struct Writes {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Writes {
    /// Runs `write`. Its size must not depend on the size of the snapshot, or a large snapshot would count as a stall.
    pub(crate) fn track<T>(&self, write: impl FnOnce() -> T) -> T {
        self.begun.fetch_add(1, Ordering::Relaxed);
        let result = write();
        self.ended.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// Returns whether a write is in progress, and how many writes have ended.
    pub(crate) fn progress(&self) -> (bool, u64) {
        let ended = self.ended.load(Ordering::Relaxed);
        (self.begun.load(Ordering::Relaxed) > ended, ended)
    }
}

impl Space {
    /// Creates an engine for a transfer. Fails if disk space is low.
    pub(crate) fn begin(&self) -> Result<Successor, Fault> {
        self.check(0)?;
        let create = || Successor::create(self.disk.clone(), &self.dir);
        self.writes.track(create)
    }

    /// Aborts the transfer if disk space is low. `bytes` is the amount received so far, for the error message.
    pub(crate) fn check(&self, bytes: u64) -> Result<(), Fault> {
        if !self.free_space.is_data_disk_low() {
            return Ok(());
        }
        let reason = format!("not enough disk space, after receiving {} MiB", bytes >> 20);
        let error = io::Error::new(io::ErrorKind::StorageFull, reason);
        let fault = Fault::io("receive a database snapshot in", &self.dir, error);
        warn!(error = %fault, "cannot store a database snapshot; free disk space for a second copy of the data");
        Err(fault)
    }
}
