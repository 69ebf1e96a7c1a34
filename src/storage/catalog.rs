//! The catalog, in sled. It says which files belong to the tables, and where they end. Writing it commits a flush.
//!
//! sled 0.34 writes with `sync_file_range`, which neither empties the disk's cache nor stores the length of a file. So
//! each write is followed by a sync. sled reuses a part of its file only several writes after it became obsolete.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use kv_base::Fault;
use kv_base::tables::Result;

use crate::disk::{Disk, File, RealDisk, in_use};

/// One record that is replaced atomically. A simulation has its own implementation, because sled uses real files.
pub trait Catalog: Send {
    fn read(&self) -> Result<Option<Vec<u8>>>;

    /// Replaces the record, and returns when that is durable.
    fn write(&self, record: &[u8]) -> Result<()>;
}

const KEY: &[u8] = b"files";

/// sled's unit of allocation. Opening reads the last one in small pieces, which takes 20 ms at the default size.
const SEGMENT_BYTES: usize = 128 << 10;

/// sled may store a longer record in a file of its own.
const INLINE_BYTES: usize = SEGMENT_BYTES / 16;

/// After sled was closed, one of its threads can hold the directory's lock a moment longer.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Sled {
    dir: PathBuf,
    db: sled::Db,
    /// The file to which sled appends.
    log: Arc<dyn File>,
}

impl Sled {
    /// Opens or creates the catalog in `dir`.
    pub(crate) fn open(dir: &Path) -> Result<Sled> {
        RealDisk.create_dir(dir)?;
        // The last process may have ended before its sync. What it wrote must be durable before anything depends on it.
        sync_all(dir)?;
        let config = sled::Config::new()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            .flush_every_ms(None);
        let start = Instant::now();
        let db = loop {
            match config.open().map_err(|error| fault(dir, error)) {
                Err(Fault::InUse(_)) if start.elapsed() < UNLOCK_TIMEOUT => {
                    thread::sleep(Duration::from_millis(1));
                }
                opened => break opened?,
            }
        };
        sync_all(dir)?;
        Ok(Sled {
            log: RealDisk.open(&dir.join("db"), false)?,
            dir: dir.to_path_buf(),
            db,
        })
    }
}

impl Catalog for Sled {
    fn read(&self) -> Result<Option<Vec<u8>>> {
        let record = self.db.get(KEY).map_err(|error| fault(&self.dir, error))?;
        Ok(record.map(|record| record.to_vec()))
    }

    fn write(&self, record: &[u8]) -> Result<()> {
        let written = self.db.insert(KEY, record).and_then(|_| self.db.flush());
        written.map_err(|error| fault(&self.dir, error))?;
        if record.len() <= INLINE_BYTES {
            self.log.sync()
        } else {
            sync_all(&self.dir)
        }
    }
}

/// Syncs a file, or a directory with all that is in it. A file that sled removes meanwhile is skipped.
fn sync_all(path: &Path) -> Result<()> {
    if path.is_dir() {
        RealDisk
            .list(path)?
            .iter()
            .try_for_each(|path| sync_all(path))?;
    }
    match fs::File::open(path).and_then(|file| file.sync_all()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Fault::io("sync", path, error))
        }
        _ => Ok(()),
    }
}

fn fault(dir: &Path, error: sled::Error) -> Fault {
    match error {
        sled::Error::Io(error) if error.to_string().contains("could not acquire lock") => {
            in_use(dir)
        }
        sled::Error::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
            Fault::io("access", dir, error)
        }
        error => Fault::damaged(dir.display().to_string(), error.to_string()),
    }
}
