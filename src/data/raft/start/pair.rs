//! Checks that a log and tables belong together.
//!
//! Both directories store the same random number. If one directory has no number, it gets the number of the other.
//! Nothing else would reveal mixed-up disks or copies: clusters created with the same flags have the same IDs, and
//! entries with the same terms and indexes.

use std::path::Path;

use kv_interfaces::{Fault, tables};
use kv_storage::disk::{Disk, read_text};
use kv_storage::wal::PAIR;
use tracing::warn;

use crate::start::data_dir::DataDir;

/// Rejects a log and tables with different numbers. Returns their numbers, and changes nothing.
pub fn check_pair(disk: &dyn Disk, wal: &Path, snap: &Path) -> Result<[Option<u64>; 2], Fault> {
    match [wal, snap].map(|dir| read(disk, dir)) {
        [Some(log), Some(data)] if log != data => Err(Fault::WrongFiles(format!(
            "the log in {} does not belong to the data in {}: one of them comes from another member, or from an \
             older copy; put the right one back",
            wal.display(),
            snap.display()
        ))),
        known => Ok(known),
    }
}

/// Like [`check_pair`], but writes the number where it is missing.
pub(crate) fn check(disk: &dyn Disk, dir: &DataDir) -> Result<(), Fault> {
    let dirs = [&*dir.wal, &*dir.snap];
    let known = check_pair(disk, &dir.wal, &dir.snap)?;
    let number = known[0].or(known[1]).unwrap_or_else(|| fastrand::u64(..));
    for (place, _) in dirs.iter().zip(known).filter(|(_, known)| known.is_none()) {
        if let Err(fault) = write(disk, place, number) {
            // Failing to write the `pair` file is not fatal: nothing else has changed, and the next start tries again.
            warn!(error = %fault, "cannot save which data the log belongs to; the next start tries again");
        }
    }
    Ok(())
}

fn text(number: u64) -> String {
    let digits = format!("{number:016x}");
    let sum = crc32c::crc32c(digits.as_bytes());
    format!("{digits} {sum:08x}\n")
}

/// Reads the number in a directory. A torn, corrupt or unreadable file counts as missing.
fn read(disk: &dyn Disk, dir: &Path) -> Option<u64> {
    let found = read_text(disk, &dir.join(PAIR)).ok()??;
    let number = u64::from_str_radix(found.get(..16)?, 16).ok()?;
    found.starts_with(&text(number)).then_some(number)
}

fn write(disk: &dyn Disk, dir: &Path, number: u64) -> tables::Result<()> {
    let file = disk.open(&dir.join(PAIR), true)?;
    file.write_at(text(number).as_bytes(), 0)?;
    file.sync()?;
    disk.sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kv_storage::testing::sim_disk::SimDisk;

    use super::*;

    #[test]
    fn mismatched_log_and_tables_are_rejected_and_a_corrupt_file_is_rewritten() {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let open = |name: &str| DataDir::open(&*disk, Path::new(name), None).expect("a directory");
        let (one, other) = (open("/one"), open("/other"));
        for dir in [&one, &other, &one] {
            check(&*disk, dir).expect("the log and the tables belong together");
        }
        let corrupt = |dir: &Path| {
            let file = disk.open(&dir.join(PAIR), false).expect("it is there");
            file.write_at(b"x", 3).expect("written");
        };
        for place in [&one.wal, &one.snap] {
            let before = read(&*disk, place);
            corrupt(place);
            check(&*disk, &one).expect("the other file is intact");
            assert_eq!(read(&*disk, place), before);
        }
        let mixed = DataDir {
            snap: other.snap.clone(),
            ..one
        };
        let refused = check(&*disk, &mixed)
            .expect_err("the numbers differ")
            .to_string();
        assert!(
            refused.contains("does not belong to the data in /other"),
            "{refused}"
        );
    }
}
