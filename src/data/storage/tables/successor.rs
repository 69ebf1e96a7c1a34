//! Builds new tables next to those in use, then replaces the old ones atomically, even across a crash.
//!
//! The new tables are built in a staging directory, which is deleted if they are not used. When all their data is
//! durable, the directory is renamed to `ready`. This is the commit point: the new files then replace the old ones,
//! either immediately or at the next start. The empty `ready` directory remains until the log has caught up with the
//! new tables. The tables may be ahead of the log only while `ready` exists.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kv_interfaces::tables::Result;

use crate::checkpoint;
use crate::disk::{Disk, is_missing, remove_if_there};
use crate::tables::{DB, Tables};

/// The name prefix of staging directories.
const STAGING_PREFIX: &str = "next.";
pub(super) const READY: &str = "ready";

/// New tables that are being filled from a snapshot.
pub struct Successor {
    tables: Tables,
    /// Declared after the tables, which must be closed before their directory is removed.
    ready: Ready,
}

/// A temporary path. It is removed on drop, unless it has been renamed.
pub struct TempPath {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl TempPath {
    /// Chooses an unused name in `dir`.
    fn new(disk: Arc<dyn Disk>, dir: &Path) -> TempPath {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("{STAGING_PREFIX}{number}"));
        TempPath { disk, path }
    }
}

impl Drop for TempPath {
    fn drop(&mut self) {
        if let Err(fault) = remove_if_there(&*self.disk, &self.path) {
            tracing::warn!(error = %fault, "cannot remove the files of unused tables");
        }
    }
}

impl Successor {
    /// Creates empty tables next to those in `dir`.
    pub fn create(disk: Arc<dyn Disk>, dir: &Path) -> Result<Successor> {
        let staging = TempPath::new(disk.clone(), dir);
        let tables = Tables::without_log(disk, &staging.path)?;
        let dir = dir.to_path_buf();
        Ok(Successor {
            tables,
            ready: Ready { staging, dir },
        })
    }

    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Flushes and closes the new tables, so that they can replace the current ones.
    pub fn finish(self) -> Result<Ready> {
        self.tables.close()?;
        Ok(self.ready)
    }
}

/// Complete, durable tables that can replace those in `dir`.
pub struct Ready {
    staging: TempPath,
    dir: PathBuf,
}

/// The files of replaced tables. Dropping this value deletes them, which takes long if they are large.
pub type Replaced = TempPath;

impl Ready {
    /// Moves the new files into the data directory. Returns where they are now, and the old files.
    pub(crate) fn install(self) -> Result<(Arc<dyn Disk>, PathBuf, Replaced)> {
        let disk = self.staging.disk.clone();
        let ready = self.dir.join(READY);
        remove_if_there(&*disk, &ready)?;

        // This is the commit point. From now on, the next start uses the new tables.
        disk.rename(&self.staging.path, &ready)?;
        disk.sync_dir(&self.dir)?;

        let replaced = TempPath::new(disk.clone(), &self.dir);
        disk.rename(&self.dir.join(DB), &replaced.path)?;
        move_ready_files(&*disk, &self.dir)?;
        Ok((disk, self.dir, replaced))
    }
}

/// Completes a replacement that a crash interrupted. Returns true if the tables were replaced and [`forget`] has not
/// been called since. They may then be ahead of the log.
pub fn recover(disk: &dyn Disk, dir: &Path) -> Result<bool> {
    remove_unfinished(disk, dir)?;
    move_ready_files(disk, dir)
}

/// Removes the staging directories and the temporary checkpoint file that an earlier process left in `dir`.
pub fn remove_unfinished(disk: &dyn Disk, dir: &Path) -> Result<()> {
    for path in disk.list(dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let number = name.strip_prefix(STAGING_PREFIX).map(str::parse::<u64>);
        if name == checkpoint::UNFINISHED || number.is_some_and(|number| number.is_ok()) {
            remove_if_there(disk, &path)?;
        }
    }
    Ok(())
}

/// Moves the tables in `ready` to `dir`. Returns false if `ready` does not exist.
fn move_ready_files(disk: &dyn Disk, dir: &Path) -> Result<bool> {
    let ready = dir.join(READY);
    let files = match disk.list(&ready) {
        Err(fault) if is_missing(&fault) => return Ok(false),
        files => files?,
    };

    if files.contains(&ready.join(DB)) {
        // Delete the index checkpoint, because it describes the old records.
        checkpoint::discard(disk, dir)?;
        remove_if_there(disk, &dir.join(DB))?;
        disk.rename(&ready.join(DB), &dir.join(DB))?;
    }

    disk.sync_dir(&ready)?;
    disk.sync_dir(dir)?;
    Ok(true)
}

/// Returns the directory of the tables that the next start would use.
pub fn newest_tables(dir: &Path) -> PathBuf {
    let ready = dir.join(READY).join(DB);
    if ready.exists() { ready } else { dir.join(DB) }
}

/// Returns true if the tables in `dir` may be ahead of their log.
pub fn is_ahead(disk: &dyn Disk, dir: &Path) -> bool {
    disk.list(&dir.join(READY)).is_ok()
}

/// Records that the log has caught up with the new tables.
pub fn forget(disk: &dyn Disk, dir: &Path) -> Result<()> {
    remove_if_there(disk, &dir.join(READY))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_interfaces::tables::{Batch, Table, View};
    use kv_runtime::blocking::SimScheduler;

    use super::*;
    use crate::disk::RealDisk;
    use crate::testing::sim_disk::SimDisk;

    fn put(tables: &Tables, key: &str, applied: u64) {
        let mut batch = Batch::default();
        batch.put(Table::Meta, key.to_string(), "value");
        tables.write(batch, applied);
    }

    fn keys(tables: &Tables) -> Vec<String> {
        let pairs = tables.scan(Table::Meta, b"", None, 9).expect("sound");
        let keys = pairs.iter().map(|(key, _)| String::from_utf8_lossy(key));
        keys.map(|key| key.into_owned()).collect()
    }

    fn successor(disk: impl Disk, dir: &Path) -> Result<Successor> {
        let successor = Successor::create(Arc::new(disk), dir)?;
        put(successor.tables(), "new", 90);
        Ok(successor)
    }

    fn files(dir: &Path) -> usize {
        RealDisk.list(dir).expect("a directory").len()
    }

    #[test]
    fn successor_replaces_the_tables() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        let tables = Tables::open_offline(dir).expect("tables");
        put(&tables, "old", 3);
        tables.flush().expect("flushed");
        put(&tables, "on its way", 4);
        let id = tables.id();

        let ready = successor(RealDisk, dir).and_then(Successor::finish);
        let replaced = tables.replace(ready.expect("durable")).expect("replaced");
        assert_eq!(keys(&tables), ["new"]);
        assert_eq!(tables.flushed(), 90);
        assert_ne!(tables.id(), id, "new data has a new ID");
        let before = files(dir);
        drop(replaced);
        assert_eq!(files(dir), before - 1);
        put(&tables, "newer", 91);
        tables.close().expect("closed");

        assert!(recover(&RealDisk, dir).expect("nothing to do"));
        forget(&RealDisk, dir).expect("forgotten");
        assert!(!recover(&RealDisk, dir).expect("nothing to do"));
        let tables = Tables::open_offline(dir).expect("tables");
        assert_eq!(keys(&tables), ["new", "newer"]);
    }

    #[test]
    fn unused_successor_leaves_no_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let make = || successor(RealDisk, dir.path()).expect("made");
        let unused = (make(), make().finish().expect("durable"));
        assert_eq!(files(dir.path()), 2);
        drop(unused);
        assert_eq!(files(dir.path()), 0);
    }

    #[test]
    fn power_cut_leaves_either_the_old_or_the_new_tables() {
        // Run without background threads, so that every run performs the same disk operations.
        SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
        let dir = Path::new("/member/snap");
        let open = |disk: &SimDisk| Tables::without_log(Arc::new(disk.clone()), dir);
        let replace = |disk: &SimDisk| open(disk)?.replace(successor(disk.clone(), dir)?.finish()?);
        let begun = SimDisk::new(1);
        let old = open(&begun).expect("tables");
        put(&old, "old", 3);
        old.close().expect("closed");
        let whole = begun.after_power_cut(0);
        assert!(replace(&whole).is_ok());
        let (mut olds, mut news) = (0, 0);
        for (cut, seed) in
            (0..whole.operations()).flat_map(|cut| (0..8).map(move |seed| (cut, seed)))
        {
            let disk = begun.after_power_cut(seed);
            disk.cut_at(cut);
            let is_finished = replace(&disk).is_ok();
            let disk = disk.after_power_cut(seed);
            recover(&disk, dir).expect("settled");
            match &keys(&open(&disk).expect("tables"))[..] {
                [key] if key == "new" => news += 1,
                [key] if key == "old" && !is_finished => olds += 1,
                keys => panic!("cut at {cut}, seed {seed}: {keys:?}"),
            }
        }
        SimScheduler::set(None);
        assert!(olds > 0 && news > 0);
    }
}
