//! Numbers the starts of a member, to detect a start with outdated data.
//!
//! A member may start with an older copy of its data, such as yesterday's disk image or the files below a mount point.
//! It has then forgotten votes and acknowledged entries. So each start gets a higher number, which is saved before the
//! member sends anything, and then published to the cluster. An older copy is detected because it reuses a count.
//!
//! The count is saved in the log's directory, because it protects the log. The data directory may be on another disk.
//!
//! The upper half of a number is the count. The lower half is random, to distinguish two starts with the same count.

use std::path::Path;

use kv_base::tables;
use kv_storage::disk;
use kv_storage::disk::Disk;
use kv_storage::wal::STARTS;

/// Counts another start durably, and returns its number. The file is overwritten in place, because a full disk has no
/// space for a new one.
pub(crate) fn count(disk: &dyn Disk, wal: &Path) -> tables::Result<u64> {
    let path = wal.join(STARTS);
    let text = disk::read_text(disk, &path)?;
    // Trim the text, because an editor may have added a line break.
    let last = text.and_then(|text| text.trim().parse::<u32>().ok());
    let next = last.unwrap_or_default().saturating_add(1);
    let file = disk.open(&path, true)?;
    file.write_at(format!("{next:010}\n").as_bytes(), 0)?;
    file.sync()?;
    disk.sync_dir(wal)?;
    Ok(u64::from(next) << 32 | u64::from(fastrand::u32(..)))
}

/// Returns true if start number `own` comes from older data than the `published` start number.
pub(crate) fn is_outdated(own: u64, published: u64) -> bool {
    own != published && own >> 32 <= published >> 32
}

#[cfg(test)]
mod tests {
    use kv_storage::testing::sim_disk::SimDisk;

    use super::*;

    #[test]
    fn starts_are_counted_on_a_full_disk() {
        let (disk, dir) = (SimDisk::new(1), Path::new("/d"));
        disk.create_dir(dir).expect("a directory");
        let count = || count(&disk, dir).expect("counted") >> 32;
        assert_eq!((count(), count()), (1, 2));
        disk.set_capacity(Some(0));
        assert_eq!(count(), 3);
        disk.replace(&dir.join(STARTS), b"7\n".into());
        disk.set_capacity(None);
        assert_eq!((count(), count()), (8, 9));
    }
}
