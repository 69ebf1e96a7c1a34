//! Free space on the disks of a member.
//!
//! A disk is *low* with less than 64 MiB of free space, or an eighth of a small disk. Data should then stop growing, and
//! the rest is for deletions and compactions. Another program can take that rest. So the *reserve*, the file `.reserve`
//! in the data directory, holds some more space, which the next start frees. A sparse copy of that file holds none.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_interfaces::disk_space::{LOW_BYTES, low};
use kv_metrics as metrics;

use super::disk::{Disk, File};

/// The name of the reserve file. It is hidden, so that a listing of the directory looks like etcd's.
const RESERVE: &str = ".reserve";

/// The name of the temporary file with which [`can_allocate`] tests whether the disk has space. No other program uses
/// this name.
const PROBE: &str = ".kv-probe";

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
    is_low: AtomicBool,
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
            is_low: AtomicBool::new(false),
        }
    }

    /// Measures the free space, and returns a directory whose disk is low. `buffered` is the number of bytes that are
    /// not yet written. Allocates the reserve if there is space for it. Blocks.
    pub fn measure(&self, buffered: u64) -> Option<&Path> {
        let mut low_dir = None;
        let data = self.free_in(&self.data);
        if let Some((free, size)) = data {
            // A deletion of millions of keys takes far more memory than disk space.
            let needed = low(size) + reserve(size) + buffered.min(LOW_BYTES);
            if free + self.reserved() < needed {
                low_dir = Some(&*self.data);
            } else if let Some(file) = &self.reserve
                && self.reserved() < reserve(size)
            {
                // If this fails, the next measurement tries again.
                file.allocate(reserve(size)).ok();
            }
        }

        let log = self.free_in(&self.log);
        if log.is_some_and(|(free, size)| free < low(size)) {
            low_dir = low_dir.or(Some(&*self.log));
        }

        if let Some((least, _)) = data.into_iter().chain(log).min() {
            metrics::DISK_FREE.set(i64::try_from(least).unwrap_or(i64::MAX));
        }
        self.is_low.store(low_dir.is_some(), Ordering::Relaxed);
        low_dir
    }

    /// Returns true if a disk was low at the last measurement.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed)
    }

    /// Returns true if the disk of the data directory is low now, without counting buffered bytes. Blocks.
    pub fn is_data_disk_low(&self) -> bool {
        !self.fits(0)
    }

    /// Returns true if the data directory can grow by `bytes` before its disk is low. Blocks.
    pub fn fits(&self, bytes: u64) -> bool {
        let data = self.free_in(&self.data);
        data.is_none_or(|(free, size)| free >= bytes + low(size))
    }

    /// Frees the reserve if a disk is low. Returns a directory whose disk still lacks the space for a start. Blocks.
    pub fn prepare_start(&self) -> Option<&Path> {
        self.measure(0)?;
        if let Some(file) = &self.reserve {
            // If this fails, the start waits for other space.
            file.set_len(0).ok();
        }

        // Half of the reserve is enough, so that a member that has used some of it can start again.
        let is_full = |(free, size)| free < reserve(size) / 2;
        let mut dirs = [&*self.data, &*self.log].into_iter();
        dirs.find(|dir| self.free_in(dir).is_some_and(is_full))
    }

    /// Returns the free bytes and the size of the disk with this directory.
    fn free_in(&self, dir: &Path) -> Option<(u64, u64)> {
        self.disk.free(dir).filter(|_| self.is_known)
    }

    fn reserved(&self) -> u64 {
        let file = self.reserve.as_ref();
        file.and_then(|file| file.len().ok()).unwrap_or_default()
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
    fn disk_is_low_below_the_threshold_with_the_buffered_bytes() {
        let disk = empty_disk();
        let space = space_on(&disk);
        space.measure(0);
        let cases = [
            // Columns: free bytes, buffered bytes, is low.
            (LOW_BYTES, 0, false),
            (LOW_BYTES, 1, true),
            (LOW_BYTES - 1, 0, true),
            (0, 0, true),
            (2 * LOW_BYTES, 10 * LOW_BYTES, false),
        ];
        for (free, buffered, is_low) in cases {
            leave(&disk, free);
            space.measure(buffered);
            assert_eq!(space.is_low(), is_low, "{free} {buffered}");
            assert_eq!(space.reserved(), RESERVED);
        }
    }

    #[test]
    fn start_on_a_low_disk_frees_the_reserve_until_there_is_space() {
        let disk = empty_disk();
        assert_eq!(space_on(&disk).prepare_start(), None);
        assert_eq!(space_on(&disk).reserved(), RESERVED);
        leave(&disk, 0);
        assert_eq!(space_on(&disk).prepare_start(), None);
        leave(&disk, 0);
        assert_eq!(space_on(&disk).prepare_start(), Some(Path::new("/d")));

        let space = space_on(&disk);
        for (free, reserved) in [(LOW_BYTES, 0), (LOW_BYTES + RESERVED, RESERVED)] {
            leave(&disk, free);
            assert_eq!(space.measure(0).is_some(), reserved == 0);
            assert_eq!(space.reserved(), reserved);
        }
    }
}
