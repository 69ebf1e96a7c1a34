//! The write-ahead log, the source of truth of a member.
//!
//! Entries, votes, the commit index, truncations and purges are records of one ordered stream, in segments of 4 MiB.
//! One thread writes with group commit: all records that were queued during the last sync share one write and one
//! fdatasync. Then their callbacks run in order. There is no batching timer. Recovery truncates a torn tail. Damage
//! anywhere else fails the open, with the file and offset (`recover.rs`). After a failed write or sync, the log stays
//! failed.
//!
//! Callbacks run on the log's thread. They must not block or wait for the log.
//!
//! Only the active segment stays open; the others are open only while they are read. So the number of open files does
//! not grow with the log.
//!
//! A simulation has no writer thread: see [`kv_runtime::Worker`].
//!
//! The crate `raft-log` 0.4 does not reuse its files, so each of its syncs must also store a new file size.

mod index;
mod record;
mod recover;
mod salvage;
mod segment;
mod writer;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_interfaces::Fault;
use kv_interfaces::tables::Result;

use self::index::Published;
use self::recover::Listing;
pub use self::salvage::salvage;
use self::segment::{Header, parse_name};
pub use self::segment::{PAIR, is_own};
pub use self::writer::Wal;
use super::disk::{Disk, ReadOnlyDisk, is_missing};

/// One log entry. Its data is opaque to this module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub index: u64,
    pub term: u64,
    pub data: Bytes,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

/// A callback. Called when the preceding records are durable, or with the error that prevents this.
pub type Done = Box<dyn FnOnce(std::result::Result<(), Arc<Fault>>) + Send>;

#[derive(Clone, Debug)]
pub struct Options {
    /// Size of a segment, a multiple of 512 and at most 1 GiB. With smaller segments, the log starts to reuse already
    /// written blocks sooner.
    pub segment_bytes: u64,
    /// The minimum time between two removals of purged segments. A disk that discards freed blocks (TRIM) delays syncs
    /// meanwhile.
    pub removal_pause: Duration,
    /// Skips every sync. For tests and throw-away data only.
    pub no_sync: bool,
    /// The identity that is written to each segment. Opening a log with another identity fails. Zero matches any.
    pub cluster_id: u64,
    pub member_id: u64,
    /// Gets the data of each entry when the log is opened. Its error fails the open, before any file has changed.
    pub check_entry: fn(&[u8]) -> Result<()>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: 4 << 20,
            removal_pause: Duration::from_secs(1),
            no_sync: false,
            cluster_id: 0,
            member_id: 0,
            check_entry: |_| Ok(()),
        }
    }
}

/// What the log held when it was opened.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    pub cluster_id: u64,
    pub member_id: u64,
    pub vote: Option<Bytes>,
    pub committed: Option<Bytes>,
    /// The last purged position, if any entry was ever purged.
    pub purged: Option<Position>,
    pub last: Option<Position>,
    /// True if the log ended with an incomplete write, which was removed.
    pub repaired: bool,
}

/// The member that a log belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub cluster_id: u64,
    pub member_id: u64,
    /// True if the log has no entry, and none was ever purged.
    pub is_empty: bool,
    /// True if the log has no entry, but contains a vote.
    pub has_voted: bool,
}

/// Returns the owner of the log in `dir`, if any segment header is readable. Changes nothing.
pub fn owner(disk: &dyn Disk, dir: &Path) -> Option<Owner> {
    let paths = disk.list(dir).ok()?;
    let segments: Vec<&PathBuf> = paths
        .iter()
        .filter(|path| parse_name(path).is_some())
        .collect();

    segments.iter().find_map(|path| {
        let file = disk.open(path, false).ok()?;
        let (header, _) = Header::read(&*file, path).ok()?;
        let state = match segments.len() {
            1 => recover::read_state(disk, path).ok(),
            _ => None,
        };

        let empty = state.filter(|state| state.last.is_none());
        Some(Owner {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            is_empty: empty.is_some(),
            has_voted: empty.is_some_and(|state| state.vote.is_some()),
        })
    })
}

/// The log of a stopped member. Reading it needs no write access, and leaves a torn tail in place.
pub struct Reader(Published);

impl Reader {
    /// Verifies the log in `dir`. `None` if there is no log.
    pub fn open(dir: &Path, options: &Options) -> Result<Option<(Reader, Recovered)>> {
        let listing = match Listing::of(&ReadOnlyDisk, dir) {
            Err(fault) if is_missing(&fault) => return Ok(None),
            listing => listing?,
        };
        let Some(found) = listing.read(&ReadOnlyDisk, options)? else {
            return Ok(None);
        };

        let summary = found.summary();
        let published = Published::new(Arc::new(ReadOnlyDisk), found.index, summary.last);
        Ok(Some((Reader(published), summary)))
    }

    /// See [`Wal::read`].
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>> {
        self.0.read(range, max_bytes)
    }
}

#[cfg(test)]
mod tests;
