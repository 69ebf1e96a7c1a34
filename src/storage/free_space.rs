//! Free space on the disks of a member.
//!
//! | free space | what happens |
//! |---|---|
//! | low: less than 64 MiB, or an eighth of a small disk | another member becomes leader. If there is none with enough space, the cluster rejects writes (alarm NOSPACE) |
//! | full: less than a quarter of that | the member accepts no log entries from the leader, and does not write to its storage engine |
//!
//! Deletions, compactions, defragmentations and restarts need some space before they free any. The *reserve*, the file
//! `.reserve` in the data directory, holds that space, even if another program fills the disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kv_base::disk_space::{LOW_BYTES, full, low};
use kv_base::metrics;

use super::disk::{Disk, File};

/// The name of the reserve file. It is hidden, so that a listing of the directory looks like etcd's.
const RESERVE: &str = ".reserve";

/// The name of the temporary file with which [`can_allocate`] tests whether the disk has space. No other program uses
/// this name.
const PROBE: &str = ".kv-probe";

/// The [room](FreeSpace::room) on a large disk that has only the reserve left.
pub const RESERVE_ROOM: u64 = LOW_BYTES / 4;

/// Buffered changes are assumed to need at most this much disk space. Their size in memory can be far larger, for
/// example after one request has deleted millions of keys.
const MAX_BUFFERED_BYTES: u64 = 64 << 20;

/// Returns the size of the reserve file on a disk of `size` bytes.
fn reserve(size: u64) -> u64 {
    low(size) / 2
}

pub struct FreeSpace {
    disk: Arc<dyn Disk>,
    data: PathBuf,
    /// The log's directory, which may be on another disk.
    log: PathBuf,
    /// False if the file system does not report its free space.
    is_known: bool,
    /// The reserve file. `None` if it is missing or cannot be opened.
    reserve: Option<Arc<dyn File>>,
    /// Free bytes on the disk of the data directory, when last measured.
    free: AtomicU64,
    /// The bytes that could still be buffered and written, with the reserve, when last measured.
    room: AtomicU64,
    /// True if so little space was left that only a compaction may use it.
    is_nearly_exhausted: AtomicBool,
    is_low: AtomicBool,
    is_full: AtomicBool,
    /// False until this process has allocated the disk blocks of the reserve file. In a copy of a data directory, that
    /// file may be sparse.
    is_allocated: AtomicBool,
}

impl FreeSpace {
    /// Creates the reserve file, which holds disk space for recovering from a full disk, if it is missing and `create`
    /// is set. Leave `create` unset while the directory may still belong to another program.
    pub fn new(disk: Arc<dyn Disk>, data: &Path, log: &Path, create: bool) -> FreeSpace {
        let is_known = [data, log].iter().all(|dir| match disk.free(dir) {
            Some((0, _)) => !can_allocate(&*disk, dir),
            free => free.is_some(),
        });
        let reserve = is_known.then(|| disk.open(&data.join(RESERVE), create).ok());
        FreeSpace {
            is_known,
            disk,
            data: data.into(),
            log: log.into(),
            reserve: reserve.flatten(),
            free: AtomicU64::new(0),
            room: AtomicU64::new(u64::MAX),
            is_nearly_exhausted: AtomicBool::new(false),
            is_low: AtomicBool::new(false),
            is_full: AtomicBool::new(false),
            is_allocated: AtomicBool::new(false),
        }
    }

    /// Measures the free space, and returns the directory whose disk is full. `buffered` is the number of bytes that
    /// are not yet written. Frees the reserve if the data needs the space, and restores it later. Blocks.
    pub fn measure(&self, buffered: u64) -> Option<&Path> {
        // A disk that is low on space needs a quarter more than the threshold to count as normal again. Otherwise, the
        // next few writes would make it low again.
        let was_low = self.is_low();
        let needed = |size| low(size) + if was_low { low(size) / 4 } else { 0 };
        let (mut is_low, mut is_full, mut is_nearly_exhausted) = (false, None, false);
        let data = self.free_in(&self.data);
        if let Some((free, size)) = data {
            let before = self.free.swap(free, Ordering::Relaxed);
            let is_shrinking = free < before;
            let mut free = free.saturating_sub(buffered.min(MAX_BUFFERED_BYTES));
            // Free the reserve file only once the free space has stopped shrinking: a program that is filling the disk
            // would take that space too.
            if free < full(size) && !is_shrinking {
                free += self.release();
            }
            let reserved = self.reserved();
            let room = (free + reserved).saturating_sub(full(size));
            self.room.store(room, Ordering::Relaxed);
            is_nearly_exhausted = room < full(size) / 4;
            is_low = free + reserved < needed(size) + reserve(size);
            is_full = (free < full(size)).then_some(&*self.data);
            let is_allocated =
                reserved >= reserve(size) && self.is_allocated.load(Ordering::Relaxed);
            if !is_low && !is_allocated {
                self.restore(size);
            }
        }
        // The log's disk is measured last: freeing the reserve file above may have added space to it.
        let log = self.free_in(&self.log);
        if let Some((least, _)) = data.into_iter().chain(log).min() {
            metrics::DISK_FREE.set(i64::try_from(least).unwrap_or(i64::MAX));
        }
        if let Some((free, size)) = log {
            is_low |= free < needed(size);
            // A separate disk for the log has no reserve.
            is_nearly_exhausted |= is_full.is_none() && free < full(size) / 4;
            is_full = is_full.or((free < full(size)).then_some(&*self.log));
        }
        self.is_nearly_exhausted
            .store(is_nearly_exhausted, Ordering::Relaxed);
        self.is_low.store(is_low, Ordering::Relaxed);
        self.is_full.store(is_full.is_some(), Ordering::Relaxed);
        is_full
    }

    /// Returns the free bytes and the size of the disk with this directory.
    fn free_in(&self, dir: &Path) -> Option<(u64, u64)> {
        self.disk.free(dir).filter(|_| self.is_known)
    }

    /// Returns the directory whose disk has the least free space, and the free bytes. Blocks.
    pub fn least(&self) -> Option<(&Path, u64)> {
        let dirs = [&*self.data, &*self.log].into_iter();
        let free = dirs.filter_map(|dir| Some((dir, self.free_in(dir)?.0)));
        free.min_by_key(|(_, free)| *free)
    }

    fn reserved(&self) -> u64 {
        let file = self.reserve.as_ref();
        file.and_then(|file| file.len().ok()).unwrap_or_default()
    }

    fn restore(&self, size: u64) {
        let Some(file) = &self.reserve else {
            return;
        };
        let allocated = file.allocate(reserve(size));
        self.is_allocated
            .store(allocated.is_ok(), Ordering::Relaxed);
        if let Err(fault) = allocated {
            tracing::debug!(error = %fault, "cannot reserve disk space");
        }
    }

    /// Frees the disk space that the reserve file holds, and returns the number of freed bytes.
    fn release(&self) -> u64 {
        let reserved = self.reserved();
        let file = self.reserve.as_ref();
        let is_free = file.is_some_and(|file| file.set_len(0).is_ok());
        if is_free { reserved } else { 0 }
    }

    /// Returns false if a file system does not report its free space.
    pub fn is_known(&self) -> bool {
        self.is_known
    }

    /// Returns true while a disk has little free space.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed)
    }

    /// Returns true while this member must not accept log entries from the leader.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Free bytes on the disk of the data directory, when last measured.
    pub fn free(&self) -> u64 {
        if self.is_known {
            self.free.load(Ordering::Relaxed)
        } else {
            u64::MAX
        }
    }

    /// How many more buffered bytes could be written, when last measured.
    pub fn room(&self) -> u64 {
        self.room.load(Ordering::Relaxed)
    }

    /// Like [`FreeSpace::room`], but 0 if the last space is needed for a compaction.
    pub fn deletion_room(&self) -> u64 {
        if self.is_nearly_exhausted.load(Ordering::Relaxed) {
            0
        } else {
            self.room()
        }
    }

    /// Returns true if the disk of the data may lack the space that ends an alarm, but has the little that an engine needs
    /// to free some. Blocks.
    pub(crate) fn needs_blocks(&self) -> bool {
        let free = self.free_in(&self.data);
        free.is_some_and(|(free, size)| (full(size) / 4..2 * low(size)).contains(&free))
    }

    /// Returns true if the storage engine can write this many bytes. This is checked in advance, because an engine
    /// cannot continue after a failed write. Frees the reserve if an urgent write needs it. Blocks.
    pub(crate) fn can_write(&self, bytes: u64, is_urgent: bool) -> bool {
        let free = self.free_in(&self.data);
        free.is_none_or(|(free, size)| {
            let needed = full(size) + bytes.min(MAX_BUFFERED_BYTES);
            let helps = free + self.reserved() >= needed;
            free >= needed || is_urgent && helps && free + self.release() >= needed
        })
    }
}

/// Tests whether a file can grow. Some network file systems always report zero free space.
fn can_allocate(disk: &dyn Disk, dir: &Path) -> bool {
    let probe = dir.join(PROBE);
    let Ok(file) = disk.open(&probe, true) else {
        return false;
    };
    let is_possible = file.allocate(1 << 20).is_ok();
    disk.remove(&probe).ok();
    is_possible
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sim_disk::SimDisk;

    const SIZE: u64 = 1 << 30;
    const RESERVED: u64 = LOW_BYTES / 2;

    /// Lets files of other programs take all but `free` bytes.
    fn leave(disk: &SimDisk, free: u64) {
        disk.set_others(0);
        let (all, _) = disk.free(Path::new("/")).expect("a size");
        disk.set_others(all - free);
    }

    fn empty_disk() -> SimDisk {
        let disk = SimDisk::new(1);
        disk.set_capacity(Some(SIZE));
        disk.create_dir(Path::new("/d")).expect("a directory");
        disk
    }

    fn space_on(disk: &SimDisk) -> FreeSpace {
        let dir = Path::new("/d");
        FreeSpace::new(Arc::new(disk.clone()), dir, dir, true)
    }

    #[test]
    fn disk_without_free_space_is_full_only_if_a_file_cannot_grow() {
        let disk = empty_disk();
        assert!(can_allocate(&disk, Path::new("/d")));
        leave(&disk, 0);
        assert!(!can_allocate(&disk, Path::new("/d")));
        assert_eq!(disk.files(), [] as [PathBuf; 0]);
        assert!(space_on(&disk).measure(0).is_some());
    }

    #[test]
    fn full_disk_takes_only_what_fits() {
        let disk = empty_disk();
        let space = space_on(&disk);
        assert!(space.measure(0).is_none());
        leave(&disk, LOW_BYTES);
        assert!(space.measure(LOW_BYTES).is_some());
        assert!(space.can_write(LOW_BYTES / 2, true));
        assert!(!space.can_write(LOW_BYTES, false));
        assert_eq!(space.reserved(), RESERVED, "not needed yet");
        assert!(space.can_write(LOW_BYTES, true));
        assert_eq!(space.reserved(), 0);
        // A deletion of millions of keys takes much more memory than disk space.
        assert!(space.can_write(10 * LOW_BYTES, false));
        leave(&disk, LOW_BYTES);
        assert!(!space.can_write(LOW_BYTES, true));
    }

    #[test]
    fn reserve_is_freed_on_a_full_disk_and_restored_later() {
        let disk = empty_disk();
        let space = space_on(&disk);
        let cases = [
            // Columns: free bytes; then, after measuring: is low, is full, size of the reserve.
            (LOW_BYTES + RESERVED, false, false, RESERVED),
            (LOW_BYTES - 1, true, false, RESERVED),
            (LOW_BYTES / 4 - 1, true, true, RESERVED),
            // The free space has stopped shrinking, so the space of the reserve file is released.
            (LOW_BYTES / 4 - 1, true, false, 0),
            (LOW_BYTES / 4 - 1, true, true, 0),
            (LOW_BYTES + RESERVED, true, false, 0),
            (2 * LOW_BYTES, false, false, RESERVED),
        ];
        for (case, (free, is_low, is_full, reserved)) in cases.into_iter().enumerate() {
            leave(&disk, free);
            space.measure(0);
            assert_eq!(space.is_low(), is_low, "case {case}");
            assert_eq!(space.is_full(), is_full, "case {case}");
            assert_eq!(space.reserved(), reserved, "case {case}");
        }
    }

    #[test]
    fn room_includes_the_reserve_and_excludes_buffered_bytes() {
        let disk = empty_disk();
        let space = space_on(&disk);
        space.measure(0);
        leave(&disk, LOW_BYTES);
        space.measure(LOW_BYTES / 2);
        assert_eq!(space.room(), RESERVED + LOW_BYTES / 4);
        leave(&disk, 0);
        space.measure(0);
        assert_eq!(space.room(), RESERVE_ROOM);
    }
}
