//! Writes a certificate or a key, so that it appears whole or not at all.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;
use std::{fs, io};

/// Creates a file with `mode`, or replaces it atomically. A replaced file keeps its owner and mode, so that a service
/// can still read it after root has changed it.
pub fn replace_file(path: &Path, mode: u32, text: &str) -> io::Result<()> {
    // Replace the target of a symbolic link, not the link.
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    let temporary = path.with_added_extension(format!("{:x}.tmp", fastrand::u32(..)));
    let mut options = OpenOptions::new();
    let options = options.write(true).create_new(true).mode(mode);
    let mut file = options.open(&temporary)?;

    let mut publish = || {
        if let Ok(old) = fs::metadata(&path) {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
            file.set_permissions(old.permissions())?;
        }

        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    };
    publish().inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}
