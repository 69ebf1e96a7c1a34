//! The storage engines: ordered byte stores that all pass one conformance suite.
//!
//! A key in an engine is `[table tag, space id 0, key...]`. Apart from that prefix, keys are opaque here.

pub mod memory;
pub(crate) mod packed;
pub(crate) mod redb;
pub(crate) mod sled;
pub(crate) mod slot;
pub mod upkeep;

mod marker;

use std::fmt;
use std::ops::Deref;
use std::panic::PanicHookInfo;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use kv_base::Fault;
use kv_base::tables::{Engine, Result, Table};
pub use marker::{BBOLT_MAGIC, is_bbolt};

use self::packed::Packed;
use self::upkeep::Upkeep;

/// The number of bytes in front of each key: the table's tag, and a byte that is reserved for tenants.
const PREFIX: usize = 2;

/// The second byte of every key in an engine. It is reserved for separate key spaces of tenants, and is always 0 so
/// far.
const SPACE: u8 = 0;

/// Which engine keeps the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    #[default]
    Sled,
    Redb,
    Memory,
}

impl Kind {
    /// The engines that store files, with a marker file next to them.
    pub(crate) const ON_DISK: [Kind; 2] = [Kind::Sled, Kind::Redb];

    pub fn name(self) -> &'static str {
        match self {
            Kind::Sled => "sled",
            Kind::Redb => "redb",
            Kind::Memory => "memory",
        }
    }

    /// Returns true if this kind of engine leaks its buffers after a disk error. They stay in memory until the process
    /// exits.
    pub fn leaks_after_error(self) -> bool {
        self == Kind::Sled
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(name: &str) -> std::result::Result<Kind, String> {
        [Kind::Sled, Kind::Redb, Kind::Memory]
            .into_iter()
            .find(|kind| kind.name() == name)
            .ok_or_else(|| format!("unknown storage engine {name:?}: use sled, redb or memory"))
    }
}

/// An open storage engine, with the handle that frees its accumulated memory if it needs one. The engine is closed when
/// the last clone is dropped.
#[derive(Clone)]
pub struct OpenEngine {
    pub engine: Arc<dyn Engine>,
    pub upkeep: Option<Arc<dyn Upkeep>>,
}

impl<E: Engine> From<Box<E>> for OpenEngine {
    fn from(engine: Box<E>) -> OpenEngine {
        OpenEngine {
            engine: Arc::<E>::from(engine),
            upkeep: None,
        }
    }
}

impl Deref for OpenEngine {
    type Target = dyn Engine;

    fn deref(&self) -> &Self::Target {
        &*self.engine
    }
}

/// Changes `PATH` so that sled does not run the program `sync`, which waits for every disk of the machine. Call this
/// before any engine is opened and before a second thread starts.
pub fn prepare_process() {
    sled::hide_sync();
}

/// Opens or creates the engine `kind` as `db` in the directory `dir`.
pub fn open(kind: Kind, dir: &Path) -> Result<OpenEngine> {
    match kind {
        Kind::Memory => Ok(Box::new(Packed::new(memory::Memory::new())).into()),
        Kind::Redb => Ok(Box::new(Packed::new(redb::Redb::open(dir)?)).into()),
        Kind::Sled => {
            let sled = Arc::new(sled::Sled::open(dir)?);
            Ok(OpenEngine {
                engine: Arc::new(Packed::new(sled.clone())),
                upkeep: Some(sled),
            })
        }
    }
}

/// Like [`open`], but does not verify all of the engine's pages. With redb, that takes a second per gigabyte.
///
/// The caller must know which pairs exist, and check each of them: see [`Tables::pairs`].
///
/// [`Tables::pairs`]: super::buffer::Tables::pairs
pub(crate) fn open_unchecked(kind: Kind, dir: &Path) -> Result<OpenEngine> {
    match kind {
        Kind::Redb => Ok(Box::new(Packed::new(redb::Redb::open_unchecked(dir)?)).into()),
        kind => open(kind, dir),
    }
}

/// The kind of the engine in `dir`; `None` if there is no marker file.
pub fn find(dir: &Path) -> Result<Option<Kind>> {
    marker::owner(dir)
}

/// sled's panic message after its own thread has failed, for example on a full disk. It does not indicate damage.
const HELPER_ENDED: &str = "unable to send log to compact to worker";

/// Converts a panic in an engine's library to a fault; `None` for any other panic. Some kinds of file damage cause
/// such panics. Meant for the panic hook of a process that aborts on panic.
pub fn describe_panic(panic: &PanicHookInfo<'_>) -> Option<Fault> {
    const LIBRARIES: [&str; 7] = [
        "sled-",
        "redb-",
        "concurrent-map-",
        "ebr-",
        "inline-array-",
        "pagetable-",
        "stack-map-",
    ];
    let location = panic.location()?;
    let mut parts = location.file().split('/');
    parts.find(|part| LIBRARIES.iter().any(|library| part.starts_with(library)))?;
    let open: Vec<_> = marker::open_engines()
        .iter()
        .map(|db| db.display().to_string())
        .collect();
    let message = panic.payload_as_str().unwrap_or("no message");
    let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
    let reason = format!(
        "the storage engine panicked: {message} ({}:{})",
        location.file().rsplit('/').next().unwrap_or_default(),
        location.line()
    );
    Some(if message.contains(HELPER_ENDED) {
        Fault::Stopped(reason)
    } else {
        Fault::damaged(open.join(", "), reason)
    })
}

/// The key as an engine stores it.
fn full_key(table: Table, key: &[u8]) -> Vec<u8> {
    let mut full = Vec::with_capacity(PREFIX + key.len());
    full.extend_from_slice(&[table as u8, SPACE]);
    full.extend_from_slice(key);
    full
}

/// The half-open range of full keys for `[from, to)` of a table; `None` if it is empty.
fn bounds(table: Table, from: &[u8], to: Option<&[u8]>) -> Option<(Vec<u8>, Vec<u8>)> {
    let end = match to {
        Some(to) => full_key(table, to),
        None => vec![table as u8, SPACE + 1],
    };
    let start = full_key(table, from);
    (start < end).then_some((start, end))
}

fn sync_parent(path: &Path) -> std::io::Result<()> {
    match path.parent() {
        Some(dir) => std::fs::File::open(dir)?.sync_all(),
        None => Ok(()),
    }
}

/// Length of a file, or of all files below a directory.
fn disk_bytes(path: &Path) -> Result<u64> {
    fn count(path: &Path) -> std::io::Result<u64> {
        let metadata = match path.symlink_metadata() {
            // The file was removed after its directory was listed.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(0),
            metadata => metadata?,
        };
        if !metadata.is_dir() {
            return Ok(metadata.len());
        }
        let mut entries = path.read_dir()?;
        entries.try_fold(0, |sum, entry| Ok(sum + count(&entry?.path())?))
    }
    count(path).map_err(|error| Fault::io("measure", path, error))
}

#[cfg(test)]
mod tests;
