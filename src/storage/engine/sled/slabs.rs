//! Truncates sled's slab files. sled stores its leaves in one file per size class. sled itself never shortens a file
//! whose leaves all moved to other classes before the directory was opened.
//!
//! A snapshot of sled's metadata lists every leaf: `id u64 | tree u64 | location u64 | length u64 | lowest key`, all
//! little-endian. The highest byte of the location is the class plus one, the rest is the slot. Classes are numbered
//! in order of their slot size, which is also their file name.

use std::fs;
use std::path::Path;

use bytes::Buf;

use super::files;
use crate::error::Fault;
use crate::storage::Result;

const DIR: &str = "slabs";

/// The number of size classes. sled creates a file for each of them whenever it opens.
const CLASSES: usize = 78;

/// Truncates every slab file after its last leaf. Call this only right after opening and syncing the directory, when
/// the newest snapshot lists all leaves.
pub(super) fn trim(db: &Path) -> Result<()> {
    let Some(snapshot) = files::newest_snapshot(db)? else {
        return Ok(());
    };
    let dir = db.join(DIR);
    let classes = classes(&dir)?;
    if classes.len() != CLASSES {
        // Truncate nothing if the directory has an unknown file: sled's size classes would be mapped to the wrong
        // files.
        return Ok(());
    }
    let used = slots(&snapshot).ok_or_else(|| {
        Fault::damaged(
            db.display().to_string(),
            "cannot decode the snapshot of sled's metadata",
        )
    })?;
    for (class, slot_bytes) in classes.into_iter().enumerate() {
        let path = dir.join(slot_bytes.to_string());
        let end = used.get(class).copied().unwrap_or(0) * slot_bytes;
        let cut = || match fs::metadata(&path)?.len() > end {
            true => fs::File::options().write(true).open(&path)?.set_len(end),
            false => Ok(()),
        };
        cut().map_err(|error| Fault::io("shorten", &path, error))?;
    }
    Ok(())
}

/// Returns the slot size in bytes of each of sled's slab files in `dir`, which is also the file's name.
fn classes(dir: &Path) -> Result<Vec<u64>> {
    let entries = fs::read_dir(dir).map_err(|error| Fault::io("list", dir, error))?;
    let mut sizes = Vec::new();
    for entry in entries {
        let name = entry
            .map_err(|error| Fault::io("list", dir, error))?
            .file_name();
        sizes.extend(name.to_string_lossy().parse::<u64>());
    }
    sizes.sort_unstable();
    Ok(sizes)
}

/// Returns for each slab file how many slots it needs, up to the last slot that sled's metadata `snapshot` uses.
fn slots(snapshot: &[u8]) -> Option<Vec<u64>> {
    let mut used = vec![0; usize::from(u8::MAX)];
    let decoded = zstd::decode_all(snapshot).ok()?;
    let mut rest = &decoded[..];
    while !rest.is_empty() {
        rest = rest.get(16..)?;
        let location = rest.try_get_u64_le().ok()?;
        let length = rest.try_get_u64_le().ok()?;
        rest = rest.get(usize::try_from(length).ok()?..)?;
        let class = (location >> 56).checked_sub(1)?;
        let slot = location & (u64::MAX >> 8);
        let end: &mut u64 = used.get_mut(class as usize)?;
        *end = (*end).max(slot + 1);
    }
    Some(used)
}
