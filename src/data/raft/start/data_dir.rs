//! The data directory: its layout, its lock, and checks of its contents.
//!
//! The server has already handled the directories of etcd and of a proxy. Tables and a log that cannot belong together
//! are reported as damage.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv_interfaces::{Fault, tables};
use kv_storage::disk::{DirLock, Disk, is_missing};
use kv_storage::tables::{check_format, successor};
use tracing::warn;

use crate::log::entry;
use crate::log::entry::LogId;

/// A checked data directory, locked while this value lives.
pub(crate) struct DataDir {
    /// The member's directory. It contains `snap`, and also `wal` unless the log is stored elsewhere.
    pub(crate) member: PathBuf,
    pub(crate) wal: PathBuf,
    pub(crate) snap: PathBuf,
    /// True if the member already has a write-ahead log.
    pub(crate) has_log: bool,
    /// True if the member already has tables. They are created after the log.
    pub(crate) has_data: bool,
    /// True if the member's directory existed before.
    pub(crate) has_member: bool,
    pub(crate) lock: Arc<DirLock>,
}

impl DataDir {
    /// Creates missing directories, and takes the lock. `wal` is the log's directory, if that is elsewhere.
    pub(crate) fn open(disk: &dyn Disk, path: &Path, wal: Option<&Path>) -> Result<DataDir, Fault> {
        let (member, wal, snap) = member_dirs(path, wal);
        let names = names(disk, path)?;
        log_contents(path, &names);
        check_format(disk, &snap)?;

        // Create the log's directory first: if that fails, nothing else has been created.
        for dir in [&wal, &member, &snap] {
            disk.create_dir(dir)?;
        }
        let lock = Arc::new(disk.lock(&member)?);

        let above = path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        disk.sync_dir(above.unwrap_or(Path::new(".")))?;
        disk.sync_dir(path)?;
        disk.sync_dir(&member)?;

        Ok(DataDir {
            has_member: names.iter().any(|name| name == "member"),
            has_log: has_log(disk, &wal)?,
            has_data: has_data(disk, &snap)?,
            member,
            wal,
            snap,
            lock,
        })
    }
}

/// Removes unfinished files of an earlier process. Does nothing if the directory belongs to another program, and fails
/// if it is in use.
pub fn remove_unfinished(disk: &dyn Disk, data_dir: &Path) -> Result<(), Fault> {
    let (member, _, snap) = member_dirs(data_dir, None);
    let _lock = disk.lock(&member)?;
    if kv_storage::tables::exists(disk, &snap) {
        successor::remove_unfinished(disk, &snap)?;
    }
    Ok(())
}

/// The name of the directory that some file systems create in their root.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// The prefix of the subdirectories in which a repair saves the old files. kv never deletes them.
pub(crate) const SAVED_PREFIX: &str = "old.";

/// Returns the member's directory, the log's directory and the tables' directory.
pub fn member_dirs(path: &Path, wal: Option<&Path>) -> (PathBuf, PathBuf, PathBuf) {
    let member = path.join("member");
    let wal = wal.map_or_else(|| member.join("wal"), Path::to_path_buf);
    let snap = member.join("snap");
    (member, wal, snap)
}

pub(crate) fn has_log(disk: &dyn Disk, wal: &Path) -> tables::Result<bool> {
    let names = names(disk, wal)?;
    Ok(names.iter().any(|name| name.ends_with(".wal")))
}

fn has_data(disk: &dyn Disk, snap: &Path) -> tables::Result<bool> {
    let names = names(disk, snap)?;
    Ok(names.iter().any(|name| is_data(name)))
}

/// Returns true if `name` in the tables' directory belongs to the current data. That directory may be the root of a
/// file system.
pub(crate) fn is_data(name: &str) -> bool {
    name != LOST_AND_FOUND && !name.starts_with(SAVED_PREFIX)
}

/// Returns true if there is neither a log nor tables. Only the other members can then know whether this member has
/// run before.
pub fn is_blank(disk: &dyn Disk, path: &Path, wal: Option<&Path>) -> Result<bool, Fault> {
    let (_, wal, snap) = member_dirs(path, wal);
    Ok(!has_log(disk, &wal)? && !has_data(disk, &snap)?)
}

/// The names in `dir`; none if there is no such directory.
fn names(disk: &dyn Disk, dir: &Path) -> tables::Result<Vec<String>> {
    let paths = match disk.list(dir) {
        Err(fault) if is_missing(&fault) => return Ok(Vec::new()),
        paths => paths?,
    };
    let names = paths.iter().filter_map(|path| path.file_name());
    Ok(names
        .map(|name| name.to_string_lossy().into_owned())
        .collect())
}

/// Logs what etcd logs about the `names` in the data directory.
fn log_contents(path: &Path, names: &[String]) {
    let ours = [
        "member",
        "fixtures",
        LOST_AND_FOUND,
        "member.etcd",
        "recovery",
    ];
    for name in names.iter().filter(|name| !ours.contains(&name.as_str())) {
        warn!(
            filename = %name,
            data_dir = %path.display(),
            "found invalid file under data directory"
        );
    }
}

/// Rejects tables and a log in `dir` that cannot belong together. `last` and `purged` come from the log, `applied`
/// from the tables. `term_at` reads the term of an entry that is still in the log. If the tables were `replaced` from a
/// snapshot, they may be ahead of the log.
pub(crate) fn check_order(
    dir: &Path,
    applied: Option<LogId>,
    last: Option<LogId>,
    purged: Option<LogId>,
    replaced: bool,
    term_at: impl FnOnce(u64) -> Result<u64, Fault>,
) -> Result<(), Fault> {
    let damaged = |reason: String| Err(Fault::damaged(dir.display().to_string(), reason));
    let Some(applied) = applied else {
        return match purged {
            Some(purged) => damaged(format!(
                "the log was purged up to entry {}, but the engine is empty",
                purged.index()
            )),
            None => Ok(()),
        };
    };

    let index = applied.index();
    if replaced && last.is_none_or(|last| last.index() < index) {
        return Ok(());
    }
    let Some(last) = last.filter(|last| last.index() >= index) else {
        let end = last.map_or("is empty".into(), |last| {
            format!("ends at {}", last.index())
        });
        return damaged(format!(
            "the engine has applied entry {index}, but the log {end}"
        ));
    };

    let term = match purged {
        Some(purged) if purged.index() > index => {
            return damaged(format!(
                "the log was purged up to entry {}, but the engine has only applied {index}",
                purged.index()
            ));
        }
        Some(purged) if purged.index() == index => entry::term(&purged),
        _ if last.index() == index => entry::term(&last),
        _ => term_at(index)?,
    };
    if term != entry::term(&applied) {
        return damaged(format!(
            "the engine has applied entry {index} of term {}, but the log has it in term {term}",
            entry::term(&applied)
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_storage::testing::sim_disk::SimDisk;

    use super::*;
    use crate::log::entry::log_id;

    #[test]
    fn only_unfinished_files_of_members_are_removed() {
        let (disk, dir) = (SimDisk::new(1), Path::new("/data"));
        let (member, _, snap) = member_dirs(dir, None);
        disk.create_dir(&snap).expect("a directory");
        let names = ["index.tmp", "next.2", "next.year", "photo"];
        for name in names {
            disk.open(&snap.join(name), true).expect("a file");
        }
        let left = || names.map(|name| disk.contents(&snap.join(name)).is_some());
        remove_unfinished(&disk, dir).expect("there is nothing to do");
        assert_eq!(left(), [true; 4], "another program's");
        disk.create_dir(&snap.join("db/catalog")).expect("tables");
        let lock = disk.lock(&member).expect("not locked");
        assert!(remove_unfinished(&disk, dir).is_err());
        assert_eq!(left(), [true; 4], "another process uses them");
        drop(lock);
        remove_unfinished(&disk, dir).expect("removed");
        assert_eq!(left(), [false, false, true, true]);
    }

    #[test]
    fn tables_and_a_log_that_do_not_belong_together_are_damage() {
        let id = |index| Some(log_id(2, index));
        let cases = [
            // Columns: applied, last, purged, term of the entry in the log, expected error.
            (None, None, None, 0, ""),
            (None, id(9), None, 0, ""),
            (id(5), id(9), None, 2, ""),
            (id(9), id(9), None, 0, ""),
            (id(5), id(9), id(5), 0, ""),
            (id(5), id(9), id(3), 2, ""),
            (
                None,
                id(9),
                id(3),
                0,
                "purged up to entry 3, but the engine is empty",
            ),
            (id(5), None, None, 0, "but the log is empty"),
            (
                id(10),
                id(9),
                None,
                0,
                "applied entry 10, but the log ends at 9",
            ),
            (
                id(2),
                id(9),
                id(3),
                0,
                "purged up to entry 3, but the engine has only applied 2",
            ),
            (
                id(5),
                id(9),
                id(3),
                1,
                "entry 5 of term 2, but the log has it in term 1",
            ),
        ];
        for (applied, last, purged, term, reason) in cases {
            let result = check_order(Path::new("d"), applied, last, purged, false, |_| Ok(term));
            match result {
                Ok(()) => assert!(reason.is_empty(), "{reason}"),
                Err(error) => {
                    assert!(!reason.is_empty(), "{error}");
                    assert!(error.to_string().contains(reason), "{error}");
                }
            }
        }
    }
}
