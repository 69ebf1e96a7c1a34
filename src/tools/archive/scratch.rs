//! Temporary directories. They hold unencrypted data, so only their owner can read them.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::{Error, Result};

const PREFIX: &str = ".kv-archive-";

/// A directory that is removed when this is dropped. If the process is killed, the next one removes it.
pub(super) struct Scratch {
    path: PathBuf,
    _lock: File,
}

impl Scratch {
    /// Creates a directory in `TMPDIR`.
    pub(super) fn new() -> Result<Scratch> {
        Scratch::inside(&std::env::temp_dir())
    }

    pub(super) fn inside(parent: &Path) -> Result<Scratch> {
        remove_abandoned(parent);
        let path = parent.join(format!("{PREFIX}{:016x}", fastrand::u64(..)));
        DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .map_err(|error| {
                let (parent, reason) = (parent.display(), kv_cli::reason(&error));
                Error::Failed(format!(
                    "cannot create temporary files in {parent}: {reason}; choose another directory"
                ))
            })?;
        let lock = File::open(&path)?;
        lock.lock()?;
        Ok(Scratch { path, _lock: lock })
    }

    pub(super) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.path).ok();
    }
}

/// Removes the directories that no process has locked. An empty one stays: its process may be about to lock it.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_name().to_string_lossy().starts_with(PREFIX)
            && fs::read_dir(&path).is_ok_and(|mut files| files.next().is_some())
            && File::open(&path).is_ok_and(|dir| dir.try_lock().is_ok())
        {
            fs::remove_dir_all(path).ok();
        }
    }
}
