//! Reads what is intact in damaged tables. It changes no file, and needs no catalog: the journal lists the blocks too.
//!
//! The journal can have one commit more than the catalog. That commit is valid, because its segments and its log entries
//! were synced first.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kv_interfaces::tables::{Batch, Result, Table};

use super::files::{JOURNAL, SEGMENT, SPARE, decode_blocks, path_of};
use super::journal::{Rows, intact_start};
use super::segment::{Key, MAX_DIRECTORY_BYTES, entries, verified_count};
use crate::bit_flip::{correct_by_syndrome, correct_by_trial};
use crate::disk::{Disk, RealDisk, read_remains};
use crate::tables::{format, successor};

/// The files of tables that may be damaged.
pub struct Remains {
    db: PathBuf,
    /// The result of the intact commits of the journal.
    rows: Rows,
    /// False if bytes follow these commits. They are damaged, or a crash has interrupted their commit.
    pub is_journal_whole: bool,
}

/// A record in a segment.
pub enum Salvaged {
    Intact(Key, Bytes),
    /// The stored bytes, and bytes that differ in one bit and match the checksum. Such a match can be an accident.
    Damaged(Key, Bytes, Option<Bytes>),
    /// The record and the directory of its block are both damaged.
    Unknown,
}

type Visit<'a> = &'a mut dyn FnMut(Salvaged) -> Result<()>;

impl Remains {
    /// Reads the journal of the tables in `dir`.
    pub fn read(dir: &Path) -> Result<Remains> {
        let db = successor::newest_tables(dir);
        let stated = read_remains(&db.join(format::FILE)).unwrap_or_default();
        format::check_text(&db, &String::from_utf8_lossy(&stated))?;

        let mut journals = files_of(&db, &[JOURNAL, SPARE])?;
        let mut rows = Rows::default();
        let mut is_journal_whole = false;
        // A crash can leave a new journal without its first commit.
        while let Some(path) = journals.pop() {
            let read = |kind| read_remains(&path.with_extension(kind));
            let copies = [read(JOURNAL)?, read(SPARE)?];
            let intact = intact_start(&copies);
            let length = intact.len();
            if let Some(found) = Rows::new(intact).filter(|_| length > 0) {
                rows = found;
                is_journal_whole = copies.iter().all(|copy| copy.len() <= length);
                break;
            }
        }

        Ok(Remains {
            db,
            rows,
            is_journal_whole,
        })
    }

    /// The contents of all tables but the revisions.
    pub fn small_tables(&self) -> Batch {
        let mut batch = Batch::default();
        for table in Table::ALL {
            for (key, value) in self.rows.range(table as u8, &[]) {
                batch.put(table, key.to_vec(), value.to_vec());
            }
        }
        batch
    }

    /// Returns true if each segment exists that the journal lists.
    pub fn has_listed_segments(&self) -> bool {
        let mut numbers = decode_blocks(&self.rows).into_keys();
        numbers.all(|number| path_of(&self.db, number, SEGMENT).exists())
    }

    /// Visits each record that the journal lists, in key order.
    pub fn listed_records(&self, visit: Visit<'_>) -> Result<()> {
        let mut segments = Vec::from_iter(decode_blocks(&self.rows));
        segments.sort_by_key(|(_, blocks)| blocks.first().map(|block| block.first));

        for (number, blocks) in segments {
            let mut file = read_remains(&path_of(&self.db, number, SEGMENT))?;
            for block in blocks {
                // In a lost block, it is unknown which records are deleted.
                let bytes = file
                    .get_mut(block.offset as usize..)
                    .filter(|_| !block.is_lost());
                visit_block(
                    bytes.map_or(&[], with_corrected_directory),
                    block.live,
                    visit,
                )?;
            }
        }
        Ok(())
    }

    /// Visits the records of all segment files, including deleted ones. The files are in the order of their first keys,
    /// and can overlap. A file ends at its first damaged directory.
    pub fn all_records(&self, visit: Visit<'_>) -> Result<()> {
        let mut files = BTreeMap::new();
        for path in files_of(&self.db, &[SEGMENT])? {
            let first = entries(&read_remains(&path)?, 1)[0].key;
            files.insert((first, files.len()), path);
        }

        for path in files.values() {
            let mut rest = &read_remains(path)?[..];
            while let Some(count) = verified_count(rest) {
                let end = visit_block(rest, (1 << count) - 1, visit)?;
                rest = rest.get(end.max(1)..).unwrap_or_default();
            }
            if !rest.is_empty() {
                visit(Salvaged::Unknown)?;
            }
        }
        Ok(())
    }
}

fn files_of(db: &Path, kinds: &[&str]) -> Result<Vec<PathBuf>> {
    let mut paths = RealDisk.list(db)?;
    paths.retain(|path| {
        kinds
            .iter()
            .any(|kind| path.extension() == Some(kind.as_ref()))
    });
    Ok(paths)
}

/// Corrects a single flipped bit in the directory of a block. The records still have to match their own checksums.
fn with_corrected_directory(block: &mut [u8]) -> &[u8] {
    if verified_count(block).is_none() {
        let end = MAX_DIRECTORY_BYTES.min(block.len());
        correct_by_trial(&mut block[..end], |start| verified_count(start).is_some());
    }
    block
}

/// Visits the records that have a bit in `live`. Returns the end of the last one.
fn visit_block(block: &[u8], live: u64, visit: Visit<'_>) -> Result<usize> {
    let count = verified_count(block);
    let mut end = 0;
    for entry in entries(block, live) {
        end = entry.value.end;
        let value = Bytes::copy_from_slice(block.get(entry.value.clone()).unwrap_or_default());
        visit(if entry.is_intact(block) {
            Salvaged::Intact(entry.key, value)
        } else if count.is_some() {
            let corrected = correct_by_syndrome(&value, entry.syndrome(&value));
            Salvaged::Damaged(entry.key, value, corrected.map(Bytes::from))
        } else {
            Salvaged::Unknown
        })?;
    }
    Ok(end)
}
