//! The catalog, in sled. It says which files belong to the tables, and where they end. Writing it commits a flush.
//!
//! ```text
//! catalog/current   the number of the database in use
//! catalog/7/        a sled database with one key
//! ```
//!
//! sled 0.34 is reliable as long as it only appends:
//!
//! - It writes with `sync_file_range`, which neither empties the disk's cache nor stores the length of a file. So each
//!   write is followed by a sync.
//! - Opening changes its files, and a crash at that time can make them unreadable. So only a copy is ever reopened.
//! - It can panic on damage once it has reused space. So a new database replaces the old one long before that.

use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use kv_interfaces::Fault;
use kv_interfaces::tables::Result;

use crate::disk::{Disk, File, ReadOnlyDisk, RealDisk, read_text, remove_if_there, replace_text};

/// One record that is replaced atomically. A simulation has its own implementation, because sled uses real files.
pub trait Catalog: Send {
    fn read(&self) -> Result<Option<Vec<u8>>>;

    /// Replaces the record, and returns when that is durable.
    fn write(&mut self, record: &[u8]) -> Result<()>;
}

const CURRENT: &str = "current";
const COPY: &str = "copy";
const KEY: &[u8] = b"files";

/// sled's unit of allocation. It stores a value of more than a quarter of this in a file of its own.
const SEGMENT_BYTES: usize = 256 << 10;

/// A database is replaced when its records have this many bytes. That takes a few hundred flushes.
const DATABASE_BYTES: usize = SEGMENT_BYTES / 8;

pub(crate) struct Sled {
    dir: PathBuf,
    /// The number of the database in use. `None` before the first record.
    current: Option<u64>,
    /// That database, if this process has created it.
    open: Option<Database>,
}

struct Database {
    db: sled::Db,
    /// The file to which sled appends.
    log: Arc<dyn File>,
    written: usize,
}

impl Sled {
    /// Opens or creates the catalog in `dir`.
    pub(crate) fn open(dir: &Path) -> Result<Sled> {
        RealDisk.create_dir(dir)?;
        // The last process may have ended before its sync. What it wrote must be durable before anything depends on it.
        sync_all(dir)?;

        Ok(Sled {
            dir: dir.to_path_buf(),
            current: read_current(dir)?,
            open: None,
        })
    }

    /// Writes `record` to a new database, which replaces the current one.
    fn replace(&mut self, record: &[u8]) -> Result<()> {
        let number = self.current.map_or(1, |current| current.wrapping_add(1));
        let path = self.dir.join(number.to_string());
        remove_if_there(&RealDisk, &path)?;
        let db = open(&path).and_then(|db| insert(&db, record).map(|()| db));
        let db = db.map_err(|error| fault(&path, error))?;

        sync_all(&path)?;
        RealDisk.sync_dir(&self.dir)?;
        replace_text(&RealDisk, &self.dir, CURRENT, &number.to_string())?;

        self.current = Some(number);
        self.open = Some(Database {
            db,
            log: RealDisk.open(&path.join("db"), false)?,
            written: record.len(),
        });

        let mut unused = RealDisk.list(&self.dir)?;
        unused.retain(|other| *other != path && !other.ends_with(CURRENT));
        unused.iter().try_for_each(|other| RealDisk.remove(other))
    }
}

impl Catalog for Sled {
    fn read(&self) -> Result<Option<Vec<u8>>> {
        let Some(current) = self.current else {
            return Ok(None);
        };

        read_copy(&self.dir.join(current.to_string()), &self.dir.join(COPY))
    }

    fn write(&mut self, record: &[u8]) -> Result<()> {
        match &mut self.open {
            Some(open) if open.written + record.len() <= DATABASE_BYTES => {
                open.written += record.len();
                insert(&open.db, record).map_err(|error| fault(&self.dir, error))?;
                open.log.sync()
            }
            _ => self.replace(record),
        }
    }
}

/// Reads the catalog in `dir`, which may be read-only.
pub(crate) fn read(dir: &Path) -> Result<Option<Vec<u8>>> {
    let Some(current) = read_current(dir)? else {
        return Ok(None);
    };

    let path = dir.join(current.to_string());
    let name = format!(".kv-catalog-{:016x}", fastrand::u64(..));
    // A container may lack the first directory.
    let mut faults = Vec::new();
    for place in [&std::env::temp_dir(), Path::new("/dev/shm"), dir] {
        match read_copy(&path, &place.join(&name)) {
            Err(fault @ Fault::Io { .. }) => faults.push(fault),
            record => return record,
        }
    }
    Err(faults.remove(0))
}

fn read_current(dir: &Path) -> Result<Option<u64>> {
    let path = dir.join(CURRENT);
    let text = read_text(&ReadOnlyDisk, &path)?;
    let current = text.map(|text| text.parse()).transpose();
    current.map_err(|_| damaged(&path, "it is not a number"))
}

/// Reads the record of the database at `path`, through a temporary `copy`.
fn read_copy(path: &Path, copy: &Path) -> Result<Option<Vec<u8>>> {
    if path.try_exists().is_ok_and(|exists| !exists) {
        return Err(damaged(path, "it is missing"));
    }
    remove_if_there(&RealDisk, copy)?;
    copy_all(path, copy).inspect_err(|_| drop(RealDisk.remove(copy)))?;

    let record = open(copy).and_then(|db| db.get(KEY));
    RealDisk.remove(copy)?;
    let record = record.map_err(|error| fault(path, error))?;
    Ok(record.map(|record| record.to_vec()))
}

fn open(path: &Path) -> sled::Result<sled::Db> {
    let config = sled::Config::new().path(path).segment_size(SEGMENT_BYTES);
    config.flush_every_ms(None).open()
}

fn insert(db: &sled::Db, record: &[u8]) -> sled::Result<()> {
    db.insert(KEY, record)?;
    db.flush().map(drop)
}

/// Syncs a file, or a directory with all that is in it.
fn sync_all(path: &Path) -> Result<()> {
    if path.is_dir() {
        RealDisk
            .list(path)?
            .iter()
            .try_for_each(|path| sync_all(path))?;
    }

    let synced = fs::File::open(path).and_then(|file| file.sync_all());
    synced.map_err(|error| Fault::io("sync", path, error))
}

/// Copies a file, or a directory with all that is in it.
fn copy_all(from: &Path, to: &Path) -> Result<()> {
    if !from.is_dir() {
        return copy_contents(from, to).map_err(|error| Fault::io("copy", from, error));
    }

    fs::create_dir(to).map_err(|error| Fault::io("create temporary directory", to, error))?;
    let copy = |path: &PathBuf| copy_all(path, &to.join(path.file_name().unwrap_or_default()));
    RealDisk.list(from)?.iter().try_for_each(copy)
}

/// `fs::copy` would also copy the mode, and some network file systems refuse `chmod`.
fn copy_contents(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = fs::File::open(from)?;
    let mut options = fs::OpenOptions::new();
    let mut target = options.write(true).create_new(true).mode(0o600).open(to)?;
    io::copy(&mut source, &mut target).map(drop)
}

fn fault(path: &Path, error: sled::Error) -> Fault {
    match error {
        sled::Error::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
            Fault::io("access", path, error)
        }
        error => damaged(path, &error.to_string()),
    }
}

fn damaged(path: &Path, reason: &str) -> Fault {
    Fault::damaged(path.display().to_string(), reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(dir: &Path) -> Option<Vec<u8>> {
        Sled::open(dir).unwrap().read().unwrap()
    }

    #[test]
    fn the_last_record_is_read_and_old_databases_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let mut catalog = Sled::open(dir.path()).unwrap();
        assert_eq!(catalog.read().unwrap(), None);
        for (round, length) in [100, 100, 20_000, 20_000, 200_000, 100, 100]
            .into_iter()
            .enumerate()
        {
            let record = vec![round as u8; length];
            catalog.write(&record).unwrap();
            assert!(read(dir.path()) == Some(record), "round {round}");
            assert_eq!(RealDisk.list(dir.path()).unwrap().len(), 2);
        }
    }

    #[test]
    fn a_crash_while_sled_opens_its_files_loses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        Sled::open(dir.path()).unwrap().write(b"first").unwrap();
        for opened in [COPY, "2"] {
            let opened = dir.path().join(opened);
            fs::create_dir(&opened).unwrap();
            fs::write(opened.join("snap.FFFFFFFFFFFFFFFF.generating"), "").unwrap();
        }
        assert_eq!(read(dir.path()).unwrap(), b"first");
        Sled::open(dir.path()).unwrap().write(b"second").unwrap();
        assert_eq!(read(dir.path()).unwrap(), b"second");
    }
}
