//! Temporary directories. They hold unencrypted data, so only their owner can read them.
//!
//! The crate `tempfile` never removes the directory of a killed process, but here the next process does.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use kv_interfaces::tables::Result;
use kv_interfaces::{Fault, Reason};
use kv_storage::disk::{DirLock, Disk, RealDisk};

const PREFIX: &str = ".kv-scratch-";

/// A directory that is removed when this is dropped. If the process is killed, the next one removes it.
pub struct Scratch {
    path: PathBuf,
    _lock: DirLock,
}

impl Scratch {
    /// Creates a directory in `TMPDIR`.
    pub fn new() -> Result<Scratch> {
        Scratch::inside(&std::env::temp_dir())
    }

    /// Creates a directory next to `file`, which must not exist. See [`Scratch::publish`].
    pub fn beside(file: &Path) -> Result<Scratch> {
        if file.symlink_metadata().is_ok() {
            let reason = format!(
                "{} exists; choose another name, or move it away",
                file.display()
            );
            return Err(Fault::WrongFiles(reason));
        }
        Scratch::inside(parent(file))
    }

    /// Durably renames a temporary file to `file`.
    pub fn publish(temporary: &Path, file: &Path) -> Result<()> {
        RealDisk.rename(temporary, file)?;
        RealDisk.sync_dir(parent(file))
    }

    pub fn inside(parent: &Path) -> Result<Scratch> {
        remove_abandoned(parent);
        let path = parent.join(format!("{PREFIX}{:016x}", fastrand::u64(..)));
        DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .map_err(|error| {
                let context = format!("cannot create temporary files in {}", parent.display());
                let reason = Reason::os(&error).context(context);
                Fault::NoResource(reason.map(|text| text + "; choose another directory"))
            })?;
        let lock = RealDisk.lock(&path)?;
        Ok(Scratch { path, _lock: lock })
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

/// Returns the directory of `file`.
pub fn parent(file: &Path) -> &Path {
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
    dir.unwrap_or(Path::new("."))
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
        let is_abandoned = entry.file_name().to_string_lossy().starts_with(PREFIX)
            && fs::read_dir(&path).is_ok_and(|mut files| files.next().is_some())
            && RealDisk.lock(&path).is_ok();
        if is_abandoned {
            fs::remove_dir_all(path).ok();
        }
    }
}
