//! A file that etcd wrote: a snapshot, or the database of a stopped member.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use kv_base::Fault;
use kv_cmdline::Failure;
use kv_etcd_files::database::{Contents, Database};
use kv_etcd_files::{DATABASE, database, dirs, wal};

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
        let data_dir = path
            .ancestors()
            .nth(3)
            .filter(|_| path.ends_with("snap/db"));
        let own = data_dir.map(|dir| dirs::own_dirs(dir, None).0);
        if let Some(own) = own.filter(|own| Some(&**own) != data_dir) {
            kv_cmdline::remark(format_args!(
                "Warning: this database is outdated, because kv has imported it. The current one is {}.",
                own.join(DATABASE).display()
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
