//! The marker file next to an engine's files. It records the engine kind, the format version and the last flush.
//!
//! `db.format` belongs to `db`, which is a directory (sled) or a file (redb). Its header names the engine and the
//! format version. The number of the last flush and the length of the engine's log at that time follow. An engine that
//! reopens at an earlier flush has lost durable data, even if its own checks pass.

use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use kv_base::Fault;
use kv_base::tables::Result;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};

use super::Kind;

const FILE: &str = "db.format";
const ENGINE: &str = "db";

const MAGIC: &[u8; 8] = b"kv-store";
const VERSION: u32 = 3;
const HEADER_BYTES: usize = 20;
const SLOT_BYTES: usize = 28;

/// The marker file records flushes alternately in two slots, each in its own sector of this many bytes. A torn write of
/// one slot then leaves the other intact.
const SECTOR: u64 = 512;
const SLOTS: u64 = 2;
const FILE_BYTES: usize = (SECTOR * (1 + SLOTS)) as usize;

/// The engines that are open in this process, for panic messages.
static OPEN: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

pub(super) struct Marker {
    path: PathBuf,
    db: PathBuf,
    file: fs::File,
    last: Flush,
}

/// A completed flush of the engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flush {
    /// Flushes are numbered from 1; 0 means that there was none yet.
    pub(crate) sequence: u64,
    /// The number of the engine's own log file, and its length after the flush. Zero if the engine has no such file.
    pub(crate) log: u64,
    pub(crate) log_bytes: u64,
}

/// An engine's files, with their locked marker.
pub(super) struct EngineFiles {
    pub(crate) marker: Marker,
    /// Path of the engine's own files.
    pub(crate) db: PathBuf,
}

impl EngineFiles {
    /// Opens or creates the marker for an engine of this kind in `dir`. Fails if the files belong to another engine or
    /// program.
    pub(crate) fn claim(kind: Kind, dir: &Path) -> Result<EngineFiles> {
        let mut builder = fs::DirBuilder::new();
        builder
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(|error| Fault::io("create directory", dir, error))?;
        let db = dir.join(ENGINE);
        let path = dir.join(FILE);
        if !exists(&path)? {
            refuse_foreign(&db)?;
            create(kind, dir, &path)?;
        }
        let marker = Marker::open(kind, path, &db)?;
        if marker.last.sequence == 0 {
            // No flush has ever completed, so existing files are left from an interrupted creation.
            remove(&db)?;
        } else if !exists(&db)? {
            return Err(Fault::damaged(
                db.display().to_string(),
                format!(
                    "it does not exist, although {} records a completed flush",
                    marker.path.display()
                ),
            ));
        }
        Ok(EngineFiles { marker, db })
    }

    /// Fails if the engine reopened at an earlier flush than the marker records.
    pub(crate) fn verify(&self, reopened_at: u64) -> Result<()> {
        let expected = self.marker.last.sequence;
        if reopened_at >= expected {
            return Ok(());
        }
        Err(Fault::damaged(
            self.db.display().to_string(),
            format!(
                "its last flush is {reopened_at}, but flush {expected} was completed; later writes are lost"
            ),
        ))
    }
}

/// How long to retry locking the marker. Opening an engine starts child processes, which briefly share their parent's
/// locks between `fork` and `exec`.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

fn lock(file: &fs::File) -> bool {
    let start = Instant::now();
    while flock(file, FlockOperation::NonBlockingLockExclusive).is_err() {
        if start.elapsed() > LOCK_TIMEOUT {
            return false;
        }
        thread::sleep(Duration::from_millis(5));
    }
    true
}

impl Marker {
    fn open(kind: Kind, path: PathBuf, db: &Path) -> Result<Marker> {
        let file = fs::File::options()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(|error| Fault::io("open", &path, error))?;
        if !lock(&file) {
            return Err(busy(db));
        }
        let mut bytes = Vec::with_capacity(FILE_BYTES);
        (&file)
            .read_to_end(&mut bytes)
            .map_err(|error| Fault::io("read", &path, error))?;
        check_header(kind, &bytes, &path, db)?;
        let slots = (0..SLOTS).map(|slot| read_slot(&bytes, slot));
        let Some(last) = slots.clone().flatten().max() else {
            return Err(damaged(&path, "no flush number has a valid checksum"));
        };
        if last.sequence == 0 && slots.flatten().count() < SLOTS as usize {
            // One slot of the marker file is invalid, and may have recorded the only flush. If that slot were ignored,
            // the data would look like an interrupted creation and be deleted.
            return Err(damaged(&path, "a flush number has an invalid checksum"));
        }
        if last.sequence > 0 {
            // Write and sync the slot again, because the previous process may have exited before its sync. If a power
            // cut reverted the slot to zero, the next open would delete the engine.
            file.write_all_at(&slot(last), slot_offset(last))
                .and_then(|()| file.sync_all())
                .map_err(|error| Fault::io("write", &path, error))?;
        }
        OPEN.lock().push(db.to_path_buf());
        Ok(Marker {
            path,
            db: db.to_path_buf(),
            file,
            last,
        })
    }

    /// The last recorded flush.
    pub(crate) fn last(&self) -> Flush {
        self.last
    }

    /// Remembers that `flush` is complete.
    ///
    /// Only the first flush is synced, because an engine with flush number 0 is deleted at the next open. After that, a
    /// number that is too low after a power loss only weakens the check for lost flushes.
    pub(crate) fn record(&mut self, flush: Flush) -> Result<()> {
        assert!(
            flush.sequence > self.last.sequence,
            "flush numbers only grow"
        );
        let first = self.last.sequence == 0;
        self.file
            .write_all_at(&slot(flush), slot_offset(flush))
            .and_then(|()| if first { self.file.sync_all() } else { Ok(()) })
            .map_err(|error| Fault::io("write", &self.path, error))?;
        self.last = flush;
        Ok(())
    }
}

/// Returns the offset in the marker file at which `flush` is recorded.
fn slot_offset(flush: Flush) -> u64 {
    SECTOR * (1 + flush.sequence % SLOTS)
}

impl Drop for Marker {
    fn drop(&mut self) {
        OPEN.lock().retain(|db| *db != self.db);
    }
}

/// Returns the kind of the engine whose marker is in `dir`.
pub(super) fn owner(dir: &Path) -> Result<Option<Kind>> {
    let (db, path) = (dir.join(ENGINE), dir.join(FILE));
    if !exists(&path)? {
        return Ok(None);
    }
    let bytes = fs::read(&path).map_err(|error| Fault::io("read", &path, error))?;
    let mut owner = Ok(None);
    for kind in Kind::ON_DISK {
        owner = check_header(kind, &bytes, &path, &db).map(|()| Some(kind));
        if owner.is_ok() {
            break;
        }
    }
    owner
}

/// Returns the paths of the open engines. Returns none if the list is locked at this moment.
pub(super) fn open_engines() -> Vec<PathBuf> {
    OPEN.try_lock().map_or_else(Vec::new, |open| open.clone())
}

fn header(kind: Kind) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(MAGIC);
    header[8..12].copy_from_slice(&VERSION.to_le_bytes());
    header[12..16].copy_from_slice(&(kind as u32).to_le_bytes());
    let sum = crc32c::crc32c(&header[..16]);
    header[16..].copy_from_slice(&sum.to_le_bytes());
    header
}

fn slot(flush: Flush) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    slot[..8].copy_from_slice(&flush.sequence.to_le_bytes());
    slot[8..16].copy_from_slice(&flush.log.to_le_bytes());
    slot[16..24].copy_from_slice(&flush.log_bytes.to_le_bytes());
    // Start the checksum at 1, so that a flush record of only zeros fails its checksum.
    let sum = crc32c::crc32c_append(1, &slot[..24]);
    slot[24..].copy_from_slice(&sum.to_le_bytes());
    slot
}

fn read_slot(bytes: &[u8], index: u64) -> Option<Flush> {
    let start = (SECTOR * (1 + index)) as usize;
    let found = bytes.get(start..start + SLOT_BYTES)?;
    let number = |at: usize| {
        let number = found[at..at + 8].try_into().ok();
        number.map(u64::from_le_bytes)
    };
    let flush = Flush {
        sequence: number(0)?,
        log: number(8)?,
        log_bytes: number(16)?,
    };
    (found == slot(flush)).then_some(flush)
}

fn check_header(kind: Kind, bytes: &[u8], path: &Path, db: &Path) -> Result<()> {
    let Some(found) = bytes.get(..HEADER_BYTES) else {
        return Err(damaged(path, "too short"));
    };
    if found == header(kind) {
        return Ok(());
    }
    let sum = u32::from_le_bytes([found[16], found[17], found[18], found[19]]);
    if &found[..8] != MAGIC || sum != crc32c::crc32c(&found[..16]) {
        return Err(damaged(path, "invalid header"));
    }
    let number =
        |at: usize| u32::from_le_bytes([found[at], found[at + 1], found[at + 2], found[at + 3]]);
    let version = number(8);
    if version > VERSION {
        return Err(Fault::Unsupported(format!(
            "{} has format {version}, but this version of kv reads only format {VERSION}; use a newer version",
            db.display()
        )));
    }
    if version < VERSION {
        return Err(Fault::Unsupported(format!(
            "{} has format {version}, but this version of kv reads only format {VERSION}; use the older version that wrote it",
            db.display()
        )));
    }
    let owner = Kind::ON_DISK
        .into_iter()
        .find(|owner| *owner as u32 == number(12));
    Err(match owner {
        Some(owner) => Fault::Misconfigured(format!(
            "{} was written by the storage engine {owner}, not {kind}; start with --storage-engine={owner}",
            db.display()
        )),
        None => damaged(path, "it belongs to an unknown storage engine"),
    })
}

/// Creates the marker atomically, through a temporary file.
fn create(kind: Kind, dir: &Path, path: &Path) -> Result<()> {
    let mut bytes = vec![0; FILE_BYTES];
    bytes[..HEADER_BYTES].copy_from_slice(&header(kind));
    for index in 1..=SLOTS {
        let start = (SECTOR * index) as usize;
        bytes[start..start + SLOT_BYTES].copy_from_slice(&slot(Flush::default()));
    }
    let unfinished = path.with_extension("format.tmp");
    let write = || {
        let mut file = fs::File::create(&unfinished)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(&unfinished, path)?;
        fs::File::open(dir)?.sync_all()
    };
    write().map_err(|error| Fault::io("create", path, error))
}

/// The error message if kv finds etcd's bbolt file in place of its own database. It is printed after the file's path.
const BBOLT: &str = "is an etcd database (bbolt), which kv does not change: import it first, with `kv server` or `kv utl snapshot restore`";

/// The magic number in the meta pages of an etcd database.
pub const BBOLT_MAGIC: u32 = 0xED0C_DAED;

/// Returns true if `head` is the start of an etcd database: a page header, then the magic number of a meta page.
pub fn is_bbolt(head: &[u8]) -> bool {
    head.get(16..20) == Some(&BBOLT_MAGIC.to_le_bytes())
}

/// Fails if `db` exists although it has no marker file, which means that another program wrote it. The error names that
/// program.
fn refuse_foreign(db: &Path) -> Result<()> {
    if !exists(db)? {
        return Ok(());
    }
    let what = if db.is_dir() {
        if exists(&db.join("durability_cookie"))? {
            "is a sled directory"
        } else {
            "is a directory of another program"
        }
    } else {
        let mut head = Vec::new();
        fs::File::open(db)
            .and_then(|file| file.take(20).read_to_end(&mut head))
            .map_err(|error| Fault::io("read", db, error))?;
        if is_bbolt(&head) {
            return Err(Fault::Unsupported(format!("{} {BBOLT}", db.display())));
        }
        if head.starts_with(b"redb") {
            "is a redb file"
        } else {
            "is a file of another program"
        }
    };
    Err(Fault::WrongFiles(format!(
        "{} {what}, but {FILE} is missing next to it; restore that file, or use another data directory",
        db.display()
    )))
}

pub(super) fn busy(db: &Path) -> Fault {
    Fault::InUse(format!("{} is in use by another process", db.display()))
}

fn damaged(path: &Path, reason: &str) -> Fault {
    Fault::damaged(path.display().to_string(), reason)
}

fn exists(path: &Path) -> Result<bool> {
    path.try_exists()
        .map_err(|error| Fault::io("check for", path, error))
}

fn remove(db: &Path) -> Result<()> {
    let removed = match db.is_dir() {
        true => fs::remove_dir_all(db),
        false if exists(db)? => fs::remove_file(db),
        false => Ok(()),
    };
    removed.map_err(|error| Fault::io("remove", db, error))
}
