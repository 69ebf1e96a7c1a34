//! Detects that a disk is mounted over the data directory while this process runs.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_etcd_files::dirs;
use kv_interfaces::Fault;
use kv_runtime::blocking::blocking;
use kv_runtime::os::Mounts;
use kv_storage::disk::RealDisk;
use tracing::warn;

use super::{import, repair};
use crate::config::Config;

/// How often the directories are checked if the kernel does not report mounts.
const INTERVAL: Duration = Duration::from_secs(1);

/// Device and inode of a directory.
type Id = (u64, u64);

/// The directories with the data and the log of a member, as they were when the process started.
#[derive(Clone)]
pub(crate) struct Directories {
    data_dir: PathBuf,
    wal_dir: Option<PathBuf>,
    /// Path and ID of each directory, or of its nearest existing ancestor. Only a mount changes these IDs.
    ids: Vec<(PathBuf, Option<Id>)>,
}

impl Directories {
    pub(crate) fn of(config: &Config) -> Directories {
        let data_dir = config.data_dir.clone();
        let wal_dir = config.wal_dir.clone();

        // An import replaces `member`, and with it a log directory inside.
        let given = import::dirs(config);
        let paths = if given.awaits_import() {
            [Some(data_dir.clone()), given.own().wal.and(wal_dir.clone())]
        } else {
            [Some(data_dir.join("member")), wal_dir.clone()]
        };
        let ids = paths.iter().flatten().filter_map(|path| {
            let path = std::path::absolute(path).ok()?;
            let mut existing = path.ancestors().filter(|path| id(path).is_some());
            existing.next().map(|path| (path.into(), id(path)))
        });

        Directories {
            ids: ids.collect(),
            data_dir,
            wal_dir,
        }
    }

    /// Restarts the process when a disk with other data is mounted over one of the directories. Otherwise new files
    /// would be mixed with that data. Returns only if the restart fails.
    pub(crate) async fn restart_if_covered(&self) -> Fault {
        let mounts = Mounts::watch();
        loop {
            let _ = tokio::time::timeout(INTERVAL, mounts.changed()).await;
            let before = self.clone();
            // Check the data directories for a new mount on a blocking thread, because the disk may hang.
            if blocking(move || before.are_covered()).await {
                warn!(
                    "a disk with data was mounted over the data directory; starting again with that data"
                );
                repair::restart();
                return Fault::WrongFiles("a disk was mounted over the data directory".into());
            }
        }
    }

    /// Returns true if a disk was mounted over the data or log directory since the process started, and that disk
    /// contains data.
    pub(crate) fn are_covered(&self) -> bool {
        let is_blank = || {
            let (data, wal) = dirs::own_dirs(&self.data_dir, self.wal_dir.as_deref());
            kv_raft::is_blank(&RealDisk, &data, wal.as_deref())
        };
        let is_other = |(path, before): &(PathBuf, Option<Id>)| id(path) != *before;
        self.ids.iter().any(is_other) && matches!(is_blank(), Ok(false))
    }
}

fn id(dir: &Path) -> Option<Id> {
    let found = fs::metadata(dir).ok()?;
    Some((found.dev(), found.ino()))
}
