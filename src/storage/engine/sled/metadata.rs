//! Decodes sled's metadata, which says where each leaf is stored.
//!
//! The metadata is a list of updates: `leaf u64 | tree u64 | location u64 | length u64 | lowest key`, all little-endian.
//! The highest byte of the location is the size class plus one, the rest is the slot. Location 0 removes the leaf.

use std::io::{ErrorKind, Read};
use std::path::Path;

use bytes::Buf;
use kv_base::Fault;
use kv_base::tables::Result;

use super::files;

/// The updates in the newest snapshot and in the logs after it, oldest first. All of them can be decoded.
pub(super) struct Metadata(Vec<u8>);

#[derive(Default)]
pub(super) struct Update<'a> {
    pub(crate) leaf: u64,
    pub(crate) tree: u64,
    /// `None` if the leaf was removed.
    pub(crate) location: Option<Location>,
    pub(crate) lowest_key: &'a [u8],
}

#[derive(Clone, Copy)]
pub(super) struct Location {
    /// The position of the slab file in [`super::slabs::list`].
    pub(crate) class: usize,
    pub(crate) slot: u64,
}

impl Metadata {
    /// Fails if the metadata has more than `most` bytes.
    pub(crate) fn read(db: &Path, most: usize) -> Result<Metadata> {
        let invalid = || Fault::damaged(db.display().to_string(), "cannot decode sled's metadata");
        let (compressed, mut updates) = (files::read_frames(db)?, Vec::new());
        zstd::Decoder::with_buffer(&compressed[..])
            .and_then(|decoder| decoder.take(most as u64).read_to_end(&mut updates))
            .map_err(|_| invalid())?;
        if updates.len() == most {
            return Err(Fault::io("read", db, ErrorKind::OutOfMemory.into()));
        }
        let rest = &mut &updates[..];
        while !rest.is_empty() {
            take_update(rest).ok_or_else(invalid)?;
        }
        Ok(Metadata(updates))
    }

    /// Returns the offset of each update.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = usize> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let offset = self.0.len() - rest.len();
            take_update(&mut rest).map(|_| offset)
        })
    }

    /// Returns the slots that any update refers to, even if a later one has moved the leaf.
    pub(crate) fn locations(&self) -> impl Iterator<Item = Location> {
        self.offsets().filter_map(|at| self.update(at).location)
    }

    /// Returns the update at one of the [`Metadata::offsets`].
    pub(crate) fn update(&self, offset: usize) -> Update<'_> {
        take_update(&mut &self.0[offset..]).unwrap_or_default()
    }
}

fn take_update<'a>(rest: &mut &'a [u8]) -> Option<Update<'a>> {
    let leaf = rest.try_get_u64_le().ok()?;
    let tree = rest.try_get_u64_le().ok()?;
    let location = rest.try_get_u64_le().ok()?;
    Some(Update {
        leaf,
        tree,
        location: (location >> 56).checked_sub(1).map(|class| Location {
            class: class as usize,
            slot: location & (u64::MAX >> 8),
        }),
        lowest_key: take_bytes(rest)?,
    })
}

/// Takes a length as a u64, and that many bytes, from the start of `rest`.
pub(super) fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(rest.try_get_u64_le().ok()?).ok()?;
    rest.split_off(..length)
}
