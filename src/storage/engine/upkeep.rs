//! Upkeep that an engine may need besides commits and flushes. Only sled needs it: it must be reopened to free memory.
//!
//! The write buffer runs the upkeep on its engine thread. The layers above only learn whether a read may be slow.

use kv_base::Fault;
use kv_base::tables::Result;

/// Frees the memory that an engine accumulates.
pub trait Upkeep: Send + Sync {
    /// Frees memory that reads and writes have accumulated, if there is a lot of it. Only the committing thread may
    /// call this, between a flush and the next commit.
    fn refresh(&self) -> Result<()>;

    /// Returns true if [`Upkeep::refresh`] would do its work now, which can take seconds.
    fn is_refresh_due(&self) -> bool {
        false
    }

    /// Counts `bytes` as written, because the process has grown by that much during a commit.
    fn note_growth(&self, _bytes: usize) {}

    /// Makes the next refresh return unused space to the file system.
    fn note_low_disk(&self) {}

    /// Returns the damage that prevents all further commits, if any. Reads still see the last flush.
    fn read_only(&self) -> Option<Fault> {
        None
    }

    /// Estimates the memory of the engine's own index. This never blocks.
    fn index_bytes(&self) -> usize {
        0
    }

    /// Returns the engine's current condition. This never blocks.
    fn condition(&self) -> Condition;
}

/// Whether an engine can serve reads at its usual speed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Ready,
    /// Reads have used so much memory that [`Upkeep::refresh`] should be called.
    NeedsRefresh,
    /// Reads may block for a long time.
    Busy,
}
