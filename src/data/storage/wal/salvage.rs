//! Reads the end of a damaged log, and changes none of its files.

use std::fs;
use std::path::Path;

use kv_interfaces::Fault;
use kv_interfaces::tables::Result;

use super::record::{Record, SECTOR, Sector, classify};
use super::segment::parse_name;
use super::{Entry, Options, recover};
use crate::bit_flip::correct_by_trial;
use crate::disk::{Disk, RealDisk, read_remains};

/// Returns the entries from the index `first` on, up to any damage. Also returns true if the log ends there, and is not truncated.
/// Each segment is copied to the directory `scratch` for a moment.
pub fn salvage(dir: &Path, first: u64, scratch: &Path) -> Result<(Vec<Entry>, bool)> {
    let mut entries = Vec::<Entry>::new();
    let mut is_whole = false;
    let paths = RealDisk.list(dir)?;
    for path in paths.iter().filter(|path| parse_name(path).is_some()) {
        let copy = scratch.join(path.file_name().unwrap_or_default());
        let segment = read_remains(path)?;
        // A segment is allocated in full when it is created.
        let is_truncated = (segment.len() as u64) < Options::default().segment_bytes;
        let written = fs::write(&copy, corrected(segment));
        written.map_err(|error| Fault::io("write", &copy, error))?;

        let state = recover::read_records(&RealDisk, &copy, &mut |record| match record {
            Record::Entry(entry) if entry.index == first + entries.len() as u64 => {
                entries.push(entry)
            }
            Record::Truncate(last) => {
                entries.retain(|entry| Some(entry.index) <= last.map(|last| last.index))
            }
            _ => {}
        });
        RealDisk.remove(&copy)?;

        if let Err(Fault::Unsupported(text)) = state {
            let text = text.replace(&*copy.to_string_lossy(), &path.to_string_lossy());
            return Err(Fault::Unsupported(text));
        }

        let last = (first + entries.len() as u64).checked_sub(1);
        is_whole =
            !is_truncated && state.is_ok_and(|state| state.last.map(|last| last.index) == last);
    }
    Ok((entries, is_whole))
}

/// Corrects the first corrupt sector of a segment, if it has a single flipped bit. That bit would otherwise cost all later
/// entries. Two valid sectors differ in at least six bits, so the checksum identifies it.
fn corrected(mut segment: Vec<u8>) -> Vec<u8> {
    let is_corrupt = |sector: &[u8], index| classify(sector, index) == Sector::Corrupt;
    let mut sectors = segment.as_chunks_mut::<SECTOR>().0.iter_mut().zip(0..);
    if let Some((sector, index)) = sectors.find(|(sector, index)| is_corrupt(*sector, *index)) {
        correct_by_trial(sector, |sector| !is_corrupt(sector, index));
    }
    segment
}
