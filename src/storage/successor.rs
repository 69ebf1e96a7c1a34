//! Builds a new engine next to the one in use, then replaces the old engine atomically, even across a crash.
//!
//! The new engine is built in a staging directory, which is deleted if the engine is not used. When all its data is
//! durable, the directory is renamed to `ready`. This is the commit point: the new files then replace the old ones,
//! either immediately or at the next start. The empty `ready` directory remains until the log has caught up with the
//! new engine. The engine may be ahead of the log only while `ready` exists.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kv_base::Fault;
use kv_base::tables::Result;

use super::buffer::Tables;
use super::disk::{Disk, is_missing, remove_if_there};
use super::engine::{Kind, OpenEngine};
use super::{buffer, checkpoint};

/// The name prefix of staging directories.
const STAGING_PREFIX: &str = "next.";
const READY: &str = "ready";

/// How long to wait for the old engine's threads to release their file locks.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// New tables that are being filled from a snapshot.
pub struct Successor {
    kind: Kind,
    dir: PathBuf,
    tables: Tables,
    engine: OpenEngine,
    /// The directory in which the new engine is built. This field is declared after the engine, which must be closed
    /// before its directory is removed.
    staging: TempPath,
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
        // Truncate first: a failed engine keeps its files open, and an open file keeps its disk space after it is
        // removed.
        truncate_all(&*self.disk, &self.path);
        if let Err(fault) = remove_if_there(&*self.disk, &self.path) {
            tracing::warn!(error = %fault, "cannot remove the files of an unused storage engine");
        }
    }
}

/// Truncates a file, or all files below a directory. Ignores errors.
fn truncate_all(disk: &dyn Disk, path: &Path) {
    match disk.list(path) {
        Ok(below) => below.iter().for_each(|path| truncate_all(disk, path)),
        // The path is not a directory, or is missing.
        Err(_) => {
            let cut = disk.open(path, false).and_then(|file| file.set_len(0));
            cut.ok();
        }
    }
}

impl Successor {
    /// Creates empty tables next to the engine in `dir`.
    pub fn create(kind: Kind, disk: Arc<dyn Disk>, dir: &Path) -> Result<Successor> {
        let staging = TempPath::new(disk, dir);
        let engine = staging.disk.open_engine(kind, &staging.path, true)?;
        let tables = Tables::open(
            engine.clone(),
            buffer::Options::default(),
            // The data comes from a snapshot, so there is no log to wait for.
            Box::new(|| u64::MAX),
            // Only log the fault: the writer gets it from its next flush.
            Box::new(
                |fault| tracing::warn!(error = %fault, "cannot write the received snapshot to a new storage engine"),
            ),
        )?;
        Ok(Successor {
            kind,
            dir: dir.to_path_buf(),
            tables,
            engine,
            staging,
        })
    }

    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Flushes and closes the new tables, so that they can replace the current ones.
    pub fn finish(self) -> Result<Ready> {
        self.tables.flush()?;
        self.tables.close()?;
        drop(self.tables);
        if self.kind == Kind::Memory {
            return Ok(Ready::Memory(self.engine));
        }
        drop(self.engine);
        Ok(Ready::Files(self.kind, self.staging, self.dir))
    }
}

/// Complete, durable tables that can replace the current ones.
pub enum Ready {
    Memory(OpenEngine),
    /// The engine kind, the staging directory and the destination directory.
    Files(Kind, TempPath, PathBuf),
}

/// The files of a replaced engine. Dropping this value deletes them, which takes long if they are large.
pub type Replaced = Vec<TempPath>;

impl Ready {
    /// Passes the commit point. From then on, the next start uses the new engine. The old one can stay open until then.
    pub fn commit(&self) -> Result<()> {
        let Ready::Files(_, staging, dir) = self else {
            return Ok(());
        };
        let (disk, ready) = (&*staging.disk, dir.join(READY));
        remove_if_there(disk, &ready)?;
        disk.rename(&staging.path, &ready)?;
        disk.sync_dir(dir)
    }

    /// Moves the new engine's files into the data directory, and opens that engine. The old engine must be closed.
    pub(super) fn open(self) -> Result<(OpenEngine, Replaced)> {
        self.commit()?;
        let (kind, staging, dir) = match self {
            Ready::Memory(engine) => return Ok((engine, Vec::new())),
            Ready::Files(kind, staging, dir) => (kind, staging, dir),
        };
        let disk = &*staging.disk;
        let replaced = rename_old_files(&staging.disk, &dir, &dir.join(READY))?;
        move_ready_files(disk, &dir)?;
        let start = Instant::now();
        loop {
            match disk.open_engine(kind, &dir, false) {
                Err(Fault::InUse(_)) if start.elapsed() < UNLOCK_TIMEOUT => {
                    std::thread::sleep(Duration::from_millis(1));
                }
                opened => return Ok((opened?, replaced)),
            }
        }
    }
}

/// Gives temporary names to the files in `dir` that the files in `ready` will replace. After a crash, the next start
/// deletes the renamed files.
fn rename_old_files(disk: &Arc<dyn Disk>, dir: &Path, ready: &Path) -> Result<Replaced> {
    let mut replaced = Vec::new();
    for file in disk.list(ready)? {
        let target = dir.join(file.file_name().expect("it was listed"));
        let old = TempPath::new(disk.clone(), dir);
        match disk.rename(&target, &old.path) {
            Err(fault) if is_missing(&fault) => {}
            renamed => {
                renamed?;
                replaced.push(old);
            }
        }
    }
    Ok(replaced)
}

/// Completes a replacement that a crash interrupted. Returns true if the engine was replaced and [`forget`] has not
/// been called since. The engine may then be ahead of the log.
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

/// Moves the files in `ready` to `dir`. Returns false if `ready` does not exist.
fn move_ready_files(disk: &dyn Disk, dir: &Path) -> Result<bool> {
    let ready = dir.join(READY);
    let files = match disk.list(&ready) {
        Err(fault) if is_missing(&fault) => return Ok(false),
        files => files?,
    };
    if !files.is_empty() {
        // Delete the index checkpoint, because it describes the old engine's records.
        checkpoint::discard(disk, dir)?;
    }
    for file in files {
        let target = dir.join(file.file_name().expect("it was listed"));
        remove_if_there(disk, &target)?;
        disk.rename(&file, &target)?;
    }
    disk.sync_dir(&ready)?;
    disk.sync_dir(dir)?;
    Ok(true)
}

/// Returns true if the engine in `dir` may be ahead of its log.
pub fn is_ahead(disk: &dyn Disk, dir: &Path) -> bool {
    disk.list(&dir.join(READY)).is_ok()
}

/// Records that the log has caught up with the new engine.
pub fn forget(disk: &dyn Disk, dir: &Path) -> Result<()> {
    remove_if_there(disk, &dir.join(READY))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kv_base::tables::{Batch, Table, View};
    use kv_runtime::blocking::SimScheduler;

    use super::*;
    use crate::disk::RealDisk;
    use crate::engine;
    use crate::testing::sim_disk::SimDisk;

    fn tables(kind: Kind, dir: &Path) -> Tables {
        let engine = engine::open(kind, dir).expect("an engine");
        let fatal = Box::new(|fault| panic!("{fault}"));
        let options = buffer::Options::default();
        Tables::open(engine, options, Box::new(|| u64::MAX), fatal).expect("sound")
    }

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

    #[test]
    fn successor_replaces_the_engine() {
        for kind in [Kind::Memory, Kind::Sled, Kind::Redb] {
            let dir = tempfile::tempdir().expect("a directory");
            let old = tables(kind, dir.path());
            put(&old, "old", 3);
            old.flush().expect("flushed");
            put(&old, "on its way", 4);
            let id = old.id();

            let successor = Successor::create(kind, Arc::new(RealDisk), dir.path()).expect("made");
            put(successor.tables(), "new", 90);
            let replaced = old.replace(successor.finish().expect("durable"));
            let replaced = replaced.expect("replaced");
            assert_eq!(keys(&old), ["new"], "{kind}");
            let left = || {
                let files = fs::read_dir(dir.path()).expect("there");
                let names = files.map(|file| file.expect("readable").file_name());
                let left = names.filter(|name| name.to_string_lossy().starts_with(STAGING_PREFIX));
                left.count()
            };
            assert_eq!(left() > 0, kind != Kind::Memory, "{kind}");
            drop(replaced);
            assert_eq!(left(), 0, "{kind}");
            assert_eq!(old.flushed(), 90);
            assert_ne!(old.id(), id, "new data has a new ID");
            put(&old, "newer", 91);
            old.flush().expect("flushed");
            old.close().expect("closed");
            drop(old);
            if kind == Kind::Memory {
                continue;
            }
            assert!(
                recover(&RealDisk, dir.path()).expect("nothing to do"),
                "not forgotten yet"
            );
            assert!(is_ahead(&RealDisk, dir.path()));
            forget(&RealDisk, dir.path()).expect("forgotten");
            assert!(!is_ahead(&RealDisk, dir.path()));
            assert!(!recover(&RealDisk, dir.path()).expect("nothing to do"));
            assert_eq!(keys(&tables(kind, dir.path())), ["new", "newer"]);
        }
    }

    #[test]
    fn interrupted_replacement_is_completed_after_a_crash() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        let old = tables(Kind::Redb, dir);
        put(&old, "old", 3);
        old.close().expect("closed");
        drop(old);

        let unfinished = Successor::create(Kind::Redb, Arc::new(RealDisk), dir).expect("made");
        put(unfinished.tables(), "never", 5);
        drop(unfinished);
        assert!(!recover(&RealDisk, dir).expect("removed"));
        assert_eq!(keys(&tables(Kind::Redb, dir)), ["old"]);

        let successor = Successor::create(Kind::Redb, Arc::new(RealDisk), dir).expect("made");
        put(successor.tables(), "new", 90);
        let Ready::Files(_, staging, _) = successor.finish().expect("durable") else {
            panic!("redb has files");
        };
        // Simulate a crash after the first file was moved.
        fs::rename(&staging.path, dir.join("ready")).expect("there");
        fs::remove_file(dir.join("db")).expect("there");
        fs::rename(dir.join("ready/db"), dir.join("db")).expect("there");
        assert!(recover(&RealDisk, dir).expect("moved"));
        assert_eq!(keys(&tables(Kind::Redb, dir)), ["new"]);
    }

    #[test]
    fn unused_successor_leaves_no_files() {
        for kind in [Kind::Sled, Kind::Redb] {
            let dir = tempfile::tempdir().expect("a directory");
            let old = tables(kind, dir.path());
            put(&old, "old", 95);
            let files = || fs::read_dir(dir.path()).expect("there").count();
            let before = files();
            let successor = || {
                let successor =
                    Successor::create(kind, Arc::new(RealDisk), dir.path()).expect("made");
                put(successor.tables(), "new", 90);
                successor
            };
            let (half, whole) = (successor(), successor().finish().expect("durable"));
            assert_eq!(files(), before + 2);
            drop((half, whole));
            assert_eq!(files(), before);
            old.close().expect("closed");
            drop(old);
            assert!(!recover(&RealDisk, dir.path()).expect("nothing to do"));
            assert_eq!(keys(&tables(kind, dir.path())), ["old"]);
        }
    }

    #[test]
    fn files_that_a_failed_engine_keeps_open_take_no_space() {
        let dir = tempfile::tempdir().expect("a directory");
        let staging = TempPath::new(Arc::new(RealDisk), dir.path());
        let slabs = staging.path.join("db/slabs");
        fs::create_dir_all(&slabs).expect("a directory");
        fs::write(slabs.join("64"), [7_u8; 1000]).expect("written");
        let open = fs::File::open(slabs.join("64")).expect("there");
        drop(staging);
        assert_eq!(open.metadata().expect("open").len(), 0);
        assert_eq!(fs::read_dir(dir.path()).expect("there").count(), 0);
    }

    /// Replaces the engine in `dir` with a new one. Returns false if a disk operation failed.
    fn replace_engine(disk: &SimDisk, dir: &Path) -> bool {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let successor = Successor::create(Kind::Sled, disk, dir);
        let finished = successor.and_then(|successor| {
            put(successor.tables(), "new", 90);
            successor.finish()
        });
        finished.and_then(Ready::open).is_ok()
    }

    #[test]
    fn power_cut_leaves_either_the_old_or_the_new_engine() {
        let dir = Path::new("/member/snap");
        let begun = SimDisk::new(1);
        let old = begun.open_engine(Kind::Sled, dir, true).expect("an engine");
        let mut batch = Batch::default();
        batch.put(Table::Meta, "old", "value");
        old.commit(&batch).expect("written");
        old.flush().expect("flushed");
        drop(old);
        // Run without background threads, so that every run performs the same disk operations.
        SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
        let whole = begun.after_power_cut(0);
        assert!(replace_engine(&whole, dir));
        let (mut olds, mut news) = (0, 0);
        for (cut, seed) in
            (0..whole.operations()).flat_map(|cut| (0..8).map(move |seed| (cut, seed)))
        {
            let disk = begun.after_power_cut(seed);
            disk.cut_at(cut);
            let finished = replace_engine(&disk, dir);
            let disk = disk.after_power_cut(seed);
            recover(&disk, dir).expect("settled");
            let engine = disk.open_engine(Kind::Sled, dir, true).expect("an engine");
            let has = |key: &str| {
                engine
                    .get(Table::Meta, key.as_bytes())
                    .expect("sound")
                    .is_some()
            };
            assert!(has("old") != has("new"), "cut at {cut}, seed {seed}");
            assert!(has("new") || !finished, "cut at {cut}, seed {seed}");
            if has("new") { news += 1 } else { olds += 1 }
        }
        SimScheduler::set(None);
        assert!(olds > 0 && news > 0);
    }
}
