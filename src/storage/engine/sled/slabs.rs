//! Lists and truncates sled's slab files. sled stores its leaves in one file per size class. sled itself never shortens a
//! file whose leaves all moved to other classes before the directory was opened.

use std::fs;
use std::path::{Path, PathBuf};

use kv_base::Fault;
use kv_base::tables::Result;
use rustix::fs::{FallocateFlags, fallocate};

use super::metadata::Metadata;

/// The number of size classes. sled creates a file for each of them whenever it opens.
const CLASSES: usize = 78;

/// A shorter hole would rarely contain a whole disk block.
const MIN_HOLE_BYTES: u64 = 8 << 10;

pub(super) struct Slab {
    pub(crate) path: PathBuf,
    /// The size of each slot, which is also the file's name.
    pub(crate) slot_bytes: u64,
}

/// Truncates every slab file after its last leaf. Read `metadata` right after opening and syncing the directory.
pub(super) fn trim(db: &Path, metadata: &Metadata) -> Result<()> {
    let mut slots = [0; u8::MAX as usize];
    for location in metadata.locations() {
        slots[location.class] = slots[location.class].max(location.slot + 1);
    }
    for (Slab { path, slot_bytes }, slots) in list(db)?.into_iter().zip(slots) {
        let end = slots * slot_bytes;
        let cut = || {
            if fs::metadata(&path)?.len() > end {
                fs::File::options().write(true).open(&path)?.set_len(end)
            } else {
                Ok(())
            }
        };
        cut().map_err(|error| Fault::io("shorten", &path, error))?;
    }
    Ok(())
}

/// Returns the disk blocks of free slots to the file system. sled shortens a file only after a fifth of it is free, so a
/// compaction that moves leaves to other classes could otherwise fill the disk. Call this only right after [`trim`].
pub(super) fn punch_holes(db: &Path, metadata: &Metadata) -> Result<()> {
    let mut used: Vec<_> = metadata
        .locations()
        .map(|location| (location.class, location.slot))
        .collect();
    used.sort_unstable();
    for (class, Slab { path, slot_bytes }) in list(db)?.into_iter().enumerate() {
        let file = fs::File::options().write(true).open(&path);
        let file = file.map_err(|error| Fault::io("open", &path, error))?;
        let mut start = 0;
        for (_, slot) in used.iter().filter(|(slot_class, _)| *slot_class == class) {
            let bytes = (slot * slot_bytes).saturating_sub(start);
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            // Not every file system supports holes. The slots then keep their blocks.
            if bytes >= MIN_HOLE_BYTES && fallocate(&file, mode, start, bytes).is_err() {
                break;
            }
            start = (slot + 1) * slot_bytes;
        }
    }
    Ok(())
}

/// Returns the slab files in the order of their size classes. Returns none if there is an unknown file, because the
/// classes would then be mapped to the wrong files.
pub(super) fn list(db: &Path) -> Result<Vec<Slab>> {
    let dir = db.join("slabs");
    let unlisted = |error| Fault::io("list", &dir, error);
    let mut slabs = Vec::new();
    for entry in fs::read_dir(&dir).map_err(unlisted)? {
        let entry = entry.map_err(unlisted)?;
        if let Ok(slot_bytes) = entry.file_name().to_string_lossy().parse() {
            let path = entry.path();
            slabs.push(Slab { path, slot_bytes });
        }
    }
    if slabs.len() != CLASSES {
        slabs.clear();
    }
    slabs.sort_unstable_by_key(|slab| slab.slot_bytes);
    Ok(slabs)
}
