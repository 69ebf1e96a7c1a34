//! A file that etcd wrote: a snapshot, or the database of a stopped member.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_cmdline::Failure;
use kv_etcd_files::database::{Contents, Database};
use kv_etcd_files::{DATABASE, database, dirs, wal};
use kv_interfaces::Fault;

use super::database::retry_while_in_use;
use super::saved::Saved;

pub struct EtcdFile {
    /// The database file as raw bytes, to check its digest.
    pub(crate) saved: Saved,
    pub(crate) database: Database,
    _lock: File,
}

impl EtcdFile {
    /// Waits up to `timeout` for a running etcd to stop; zero means no limit.
    pub(crate) fn open(path: &Path, saved: Saved, timeout: Duration) -> Result<EtcdFile, Failure> {
        let lock = retry_while_in_use(timeout, || database::lock(path))?;
        let database = Database::open(path).map_err(failure)?;
        database.check_without_log().map_err(failure)?;

        let log = path.parent().map(|snap| snap.with_file_name("wal"));
        let has_log = |log: &&Path| wal::read::files(log).is_ok_and(|files| !files.is_empty());
        if let Some(current) = imported_as(path) {
            kv_cmdline::remark(format_args!(
                "Warning: this database is outdated, because kv has imported it. The current one is {}.",
                current.display()
            ));
        } else if let Some(log) = log.as_deref().filter(has_log) {
            kv_cmdline::remark(format_args!(
                "Warning: the write-ahead log in {} may have changes that are not in this database. To include them, \
                 start `kv server` on the data directory.",
                log.display()
            ));
        }

        Ok(EtcdFile {
            saved,
            database,
            _lock: lock,
        })
    }

    /// Reads and verifies the whole database.
    pub(crate) fn contents(&self) -> Result<Contents, Failure> {
        self.database.read(&mut |_, _| Ok(())).map_err(failure)
    }
}

fn failure(fault: Fault) -> Failure {
    super::database::read_failure(fault.into())
}

/// Returns the path of kv's database, if `path` names etcd's database in an imported data directory.
fn imported_as(path: &Path) -> Option<PathBuf> {
    let data_dir = path.ancestors().nth(3)?;
    let (own, _) = dirs::own_dirs(data_dir, None);
    let is_outdated = path.ends_with("member.etcd/snap/db") && own.join(DATABASE).is_dir();
    (is_outdated || path.ends_with("snap/db") && own != data_dir).then(|| own.join(DATABASE))
}

/// Fails if etcd's database was at `path` until an import.
pub(crate) fn check_not_moved(path: &Path) -> Result<(), Failure> {
    match imported_as(path) {
        Some(current) if !path.exists() => Err(Failure::error(format!(
            "kv has imported this database; use {}",
            current.display()
        ))),
        _ => Ok(()),
    }
}
