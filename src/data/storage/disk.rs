//! The file system interface, with a real implementation and a simulated one that loses unsynced data.
//!
//! A write, creation, rename or removal is only guaranteed to survive a power loss after a sync: [`File::sync`] for
//! contents, [`Disk::sync_dir`] for names. Files are created with mode 0600, directories with 0700.

use std::any::Any;
use std::fs::{DirBuilder, OpenOptions, TryLockError};
use std::ops::Deref;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use kv_interfaces::tables::Result;
use kv_interfaces::{Fault, LocalCause, Reason};
use rustix::fs::FallocateFlags;

use crate::catalog::{Catalog, Sled};

/// The name of the lock file that is used if the directory itself cannot be locked.
const LOCK: &str = "LOCK";

/// The tables and the checkpoint sync their files, and free obsolete ones, in steps of this many bytes. A sync of the log
/// waits for one such step, which takes about 2 ms.
pub(crate) const STEP_BYTES: u64 = 1 << 20;

/// The directory and file operations that the log and the tables need.
pub trait Disk: Send + Sync + 'static {
    /// Creates the directory and its missing parents, and makes them durable. Existing directories are not changed.
    fn create_dir(&self, path: &Path) -> Result<()>;
    /// Paths of everything in `dir`, in order of their names.
    fn list(&self, dir: &Path) -> Result<Vec<PathBuf>>;
    /// Opens a file for reading and writing. With `create`, a missing file is created.
    fn open(&self, path: &Path, create: bool) -> Result<Arc<dyn File>>;
    /// Renames a file, or a directory with all that is in it.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Removes a file, or a directory with all that is in it.
    fn remove(&self, path: &Path) -> Result<()>;
    /// Makes creations, renames and removals in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> Result<()>;
    /// Opens or creates the catalog in the directory `dir`.
    fn open_catalog(&self, dir: &Path) -> Result<Box<dyn Catalog>> {
        Ok(Box::new(Sled::open(dir)?))
    }
    /// The available and the total bytes of the file system that contains `dir`, if known.
    fn free(&self, _dir: &Path) -> Option<(u64, u64)> {
        None
    }
    /// Locks `dir` exclusively, also against this process, until the lock is dropped. Fails immediately if it is
    /// already locked. Creates no file if the file system can lock directories.
    fn lock(&self, dir: &Path) -> Result<DirLock>;
}

/// One open file, written and read by position.
pub trait File: Send + Sync + 'static {
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()>;
    /// Reads until `buffer` is full or the file ends; returns the bytes read.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize>;
    /// Makes the contents durable. After an error the state of the file is unknown.
    fn sync(&self) -> Result<()>;
    fn set_len(&self, len: u64) -> Result<()>;
    /// Extends the file to at least `len` bytes, and preallocates the space if the file system supports that.
    fn allocate(&self, len: u64) -> Result<()>;
    fn len(&self) -> Result<u64>;
    fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Returns true if the file is known to have no name any more.
    fn is_removed(&self) -> bool {
        false
    }
}

/// The only handle of a file. If the file was removed, dropping the handle frees its space in [steps](STEP_BYTES).
///
/// A file system that discards freed blocks would otherwise delay the log's syncs until the whole file is freed.
pub(crate) struct SoleHandle {
    file: Arc<dyn File>,
    /// False on a file system that reports no links for any file.
    had_name: bool,
}

impl SoleHandle {
    pub(crate) fn new(file: Arc<dyn File>) -> SoleHandle {
        let had_name = !file.is_removed();
        SoleHandle { file, had_name }
    }
}

impl Deref for SoleHandle {
    type Target = dyn File;

    fn deref(&self) -> &dyn File {
        &*self.file
    }
}

impl Drop for SoleHandle {
    fn drop(&mut self) {
        if self.had_name && self.is_removed() {
            // After an error, closing the file frees the rest.
            let steps = self.len().unwrap_or(0) / STEP_BYTES;
            let mut lengths = (1..=steps).rev().map(|step| step * STEP_BYTES);
            lengths.try_for_each(|length| self.set_len(length)).ok();
        }
    }
}

/// An exclusive lock on a directory. It is released when dropped or when the process exits.
pub struct DirLock {
    pub(crate) _held: Box<dyn Any + Send + Sync>,
}

/// Locks a directory of the real file system. See [`Disk::lock`].
pub fn lock_dir(path: &Path) -> Result<DirLock> {
    RealDisk.lock(path)
}

/// Like [`Path::is_dir`], but a denied access is an error, so that it is not reported as missing data.
pub fn is_dir(path: &Path) -> Result<bool> {
    match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(Fault::io("access", path, error))
        }
        found => Ok(found.is_ok_and(|found| found.is_dir())),
    }
}

/// Removes `path`. A missing path is not an error.
pub fn remove_if_there(disk: &dyn Disk, path: &Path) -> Result<()> {
    match disk.remove(path) {
        Err(fault) if !is_missing(&fault) => Err(fault),
        _ => Ok(()),
    }
}

/// Returns the contents of a small text file, or `None` if it is missing.
pub fn read_text(disk: &dyn Disk, path: &Path) -> Result<Option<String>> {
    let file = match disk.open(path, false) {
        Err(fault) if is_missing(&fault) => return Ok(None),
        file => file?,
    };

    let mut text = vec![0; file.len()? as usize];
    let read = file.read_at(&mut text, 0)?;
    Ok(Some(String::from_utf8_lossy(&text[..read]).into_owned()))
}

/// Returns the contents of a real file, also on a read-only disk. A missing file counts as empty.
pub(crate) fn read_remains(path: &Path) -> Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read.map_err(|error| Fault::io("read", path, error)),
    }
}

/// Atomically and durably replaces the contents of the file `name` in `dir`.
pub fn replace_text(disk: &dyn Disk, dir: &Path, name: &str, text: &str) -> Result<()> {
    let unfinished = dir.join(format!("{name}.tmp"));
    let file = disk.open(&unfinished, true)?;
    file.set_len(0)?;
    file.write_at(text.as_bytes(), 0)?;
    file.sync()?;

    disk.rename(&unfinished, &dir.join(name))?;
    disk.sync_dir(dir)
}

/// The magic number in the meta pages of an etcd database.
pub const BBOLT_MAGIC: u32 = 0xED0C_DAED;

/// Returns true if `head` is the start of an etcd database: a page header, then the magic number of a meta page.
pub fn is_bbolt(head: &[u8]) -> bool {
    head.get(16..20) == Some(&BBOLT_MAGIC.to_le_bytes())
}

/// Returns true for a "not found" error.
pub fn is_missing(fault: &Fault) -> bool {
    matches!(fault, Fault::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
}

pub(crate) fn in_use(dir: &Path) -> Fault {
    let text = format!("directory {} is in use by another process", dir.display());
    Fault::InUse(Reason::new(LocalCause::DirectoryInUse, text))
}

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir(&self, path: &Path) -> Result<()> {
        let creating = |error| Fault::io("create directory", path, error);
        let path = std::path::absolute(path).map_err(creating)?;
        let missing: Vec<_> = path.ancestors().take_while(|dir| !dir.is_dir()).collect();
        // The last existing directory may not be durable yet. An error is ignored, because its parent can be unreadable.
        if let Some(parent) = path.ancestors().nth(missing.len() + 1) {
            self.sync_dir(parent).ok();
        }

        for dir in missing.into_iter().rev() {
            match DirBuilder::new().mode(0o700).create(dir) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
                made => made.map_err(creating)?,
            }
            self.sync_dir(dir.parent().unwrap_or(dir))?;
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> Result<Vec<PathBuf>> {
        let listing = |error| Fault::io("list directory", dir, error);
        let mut paths = Vec::new();
        for entry in fs::read_dir(dir).map_err(listing)? {
            paths.push(entry.map_err(listing)?.path());
        }
        paths.sort();
        Ok(paths)
    }

    fn open(&self, path: &Path, create: bool) -> Result<Arc<dyn File>> {
        let file = open_options(create)
            .open(path)
            .map_err(|error| Fault::io("open", path, error))?;
        let path = path.to_path_buf();
        Ok(Arc::new(RealFile { path, file }))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        fs::rename(from, to).map_err(|error| Fault::io("rename", from, error))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        let removed = match fs::symlink_metadata(path) {
            Ok(found) if found.is_dir() => fs::remove_dir_all(path),
            _ => fs::remove_file(path),
        };
        removed.map_err(|error| Fault::io("remove", path, error))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        fs::File::open(dir)
            .and_then(|dir| dir.sync_all())
            .map_err(|error| Fault::io("sync directory", dir, error))
    }

    fn free(&self, dir: &Path) -> Option<(u64, u64)> {
        // Some file systems report a size of zero. Their free space counts as unknown.
        let found = rustix::fs::statvfs(dir).ok();
        let found = found.filter(|found| found.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Some((bytes(found.f_bavail), bytes(found.f_blocks)))
    }

    fn lock(&self, dir: &Path) -> Result<DirLock> {
        let failed = |error| Fault::io("lock directory", dir, error);
        let directory = fs::File::open(dir).map_err(failed)?;
        let held = match directory.try_lock() {
            // Some network file systems only lock files that are open for writing.
            Err(TryLockError::Error(_)) => {
                let file = open_options(true).open(dir.join(LOCK)).map_err(failed)?;
                file.try_lock().map(|()| file)
            }
            other => other.map(|()| directory),
        };

        match held {
            Ok(held) => Ok(DirLock {
                _held: Box::new(Locked(held)),
            }),
            Err(TryLockError::WouldBlock) => Err(in_use(dir)),
            Err(TryLockError::Error(error)) => Err(failed(error)),
        }
    }
}

/// The operating system's file system, for commands that only read. It needs no write access, and each change fails.
#[derive(Clone, Copy, Debug)]
pub struct ReadOnlyDisk;

fn read_only(path: &Path) -> Fault {
    Fault::io("change", path, io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    fn create_dir(&self, path: &Path) -> Result<()> {
        Err(read_only(path))
    }

    fn list(&self, dir: &Path) -> Result<Vec<PathBuf>> {
        RealDisk.list(dir)
    }

    fn open(&self, path: &Path, _: bool) -> Result<Arc<dyn File>> {
        let file = fs::File::open(path).map_err(|error| Fault::io("open", path, error))?;
        let path = path.to_path_buf();
        Ok(Arc::new(RealFile { path, file }))
    }

    fn rename(&self, from: &Path, _: &Path) -> Result<()> {
        Err(read_only(from))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        Err(read_only(path))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        Err(read_only(dir))
    }

    fn open_catalog(&self, dir: &Path) -> Result<Box<dyn Catalog>> {
        Err(read_only(dir))
    }

    fn lock(&self, dir: &Path) -> Result<DirLock> {
        RealDisk.lock(dir)
    }
}

/// Unlocks the file when dropped. Closing is not enough: a child process shares the file between `fork` and `exec`.
struct Locked(fs::File);

impl Drop for Locked {
    fn drop(&mut self) {
        self.0.unlock().ok();
    }
}

fn open_options(create: bool) -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(create).mode(0o600);
    options
}

struct RealFile {
    path: PathBuf,
    file: fs::File,
}

impl RealFile {
    fn fault(&self, action: &'static str, error: io::Error) -> Fault {
        Fault::io(action, &self.path, error)
    }
}

impl File for RealFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        self.file
            .write_all_at(bytes, offset)
            .map_err(|error| self.fault("write", error))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self
                .file
                .read_at(&mut buffer[filled..], offset + filled as u64)
            {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.fault("read", error)),
            }
        }
        Ok(filled)
    }

    fn sync(&self) -> Result<()> {
        self.file
            .sync_data()
            .map_err(|error| self.fault("sync", error))
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.file
            .set_len(len)
            .map_err(|error| self.fault("resize", error))
    }

    fn allocate(&self, len: u64) -> Result<()> {
        use rustix::io::Errno;
        const UNSUPPORTED: [Errno; 3] = [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS];

        // On macOS, the call would shorten the file.
        if self.len()? > len {
            return Ok(());
        }

        loop {
            return match rustix::fs::fallocate(&self.file, FallocateFlags::empty(), 0, len) {
                Ok(()) => Ok(()),
                Err(Errno::INTR) => continue,
                Err(errno) if UNSUPPORTED.contains(&errno) => self.set_len(len),
                Err(errno) => Err(self.fault("allocate disk space for", errno.into())),
            };
        }
    }

    fn len(&self) -> Result<u64> {
        let found = self.file.metadata();
        Ok(found
            .map_err(|error| self.fault("read the length of", error))?
            .len())
    }

    fn is_removed(&self) -> bool {
        self.file.metadata().is_ok_and(|found| found.nlink() == 0)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn files_and_directories_are_private() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("modes");
        RealDisk.create_dir(&dir.join("a/b")).unwrap();
        RealDisk.create_dir(&dir.join("a/b")).unwrap();
        let file = RealDisk.open(&dir.join("a/b/f"), true).unwrap();
        file.allocate(4096).unwrap();
        file.write_at(b"hello", 4094).unwrap();
        let mut buffer = [0; 8];
        assert_eq!(file.read_at(&mut buffer, 4093).unwrap(), 6);
        assert_eq!(&buffer[..6], b"\0hello");
        assert_eq!(file.len().unwrap(), 4099);
        assert_eq!(mode(&dir.join("a/b")), 0o700);
        assert_eq!(mode(&dir.join("a/b/f")), 0o600);
        assert_eq!(RealDisk.list(&dir.join("a")).unwrap(), [dir.join("a/b")]);
    }

    #[test]
    fn a_sole_handle_shortens_only_a_file_without_a_name() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("file"), dir.path().join("link"));
        let observer = RealDisk.open(&path, true).unwrap();
        observer.set_len(3 * STEP_BYTES).unwrap();
        fs::hard_link(&path, &link).unwrap();
        for (name, left) in [(path, 3 * STEP_BYTES), (link, STEP_BYTES)] {
            let handle = SoleHandle::new(RealDisk.open(&name, false).unwrap());
            RealDisk.remove(&name).unwrap();
            drop(handle);
            assert_eq!(observer.len().unwrap(), left);
        }
    }

    #[test]
    fn second_lock_is_refused_in_one_line() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("lock");
        RealDisk.create_dir(&dir).unwrap();
        let lock = lock_dir(&dir).unwrap();
        let refused = lock_dir(&dir).err().unwrap().to_string();
        assert_eq!(
            refused,
            format!("directory {} is in use by another process", dir.display())
        );
        drop(lock);
        lock_dir(&dir).unwrap();
    }

    #[test]
    fn lock_is_released_even_if_a_child_process_shares_the_file() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("shared");
        RealDisk.create_dir(&dir).unwrap();
        let lock = lock_dir(&dir).unwrap();
        let held = lock._held.downcast_ref::<Locked>().unwrap();
        let _shared = held.0.try_clone().unwrap();
        drop(lock);
        lock_dir(&dir).unwrap();
    }
}
