//! The format number of the tables. It has its own file, because a later version may have another catalog.
//!
//! The file has the number and its checksum, as in `1 90f599e3`. So damage never looks like a newer format. A damaged
//! or missing file is ignored: the catalog repeats the number.

use std::path::Path;

use kv_interfaces::Fault;
use kv_interfaces::tables::Result;

use super::DB;
use super::successor::READY;
use crate::disk::{Disk, read_text};

pub(super) const FORMAT: u32 = 1;
pub(super) const FILE: &str = "format";

fn text(format: u32) -> String {
    let checksum = crc32c::crc32c(format.to_string().as_bytes());
    format!("{format} {checksum:08x}\n")
}

/// Creates the file in `db`. The caller syncs that directory.
pub(super) fn write(disk: &dyn Disk, db: &Path) -> Result<()> {
    let file = disk.open(&db.join(FILE), true)?;
    file.write_at(text(FORMAT).as_bytes(), 0)?;
    file.sync()
}

/// Fails if a newer version has written the tables in `dir`, or their successor. Changes nothing.
pub fn check_format(disk: &dyn Disk, dir: &Path) -> Result<()> {
    for db in [dir.join(DB), dir.join(READY).join(DB)] {
        if let Ok(Some(found)) = read_text(disk, &db.join(FILE)) {
            check_text(&db, &found)?;
        }
    }
    Ok(())
}

/// Checks the contents of the file in `db`.
pub(super) fn check_text(db: &Path, found: &str) -> Result<()> {
    let (digits, _) = found.split_once(' ').unwrap_or_default();
    match digits.parse() {
        Ok(format) if found.starts_with(&text(format)) => check_number(db, format),
        _ => Ok(()),
    }
}

pub(super) fn check_number(path: &Path, format: u32) -> Result<()> {
    if format == FORMAT {
        return Ok(());
    }
    Err(Fault::Unsupported(format!(
        "{} has format {format}, but this version of kv reads only format {FORMAT}; upgrade kv",
        path.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flipped_bit_looks_like_a_newer_format() {
        let db = Path::new(DB);
        assert!(check_text(db, &text(FORMAT + 1)).is_err());

        for bit in 0..text(FORMAT).len() * 8 {
            let mut bytes = text(FORMAT).into_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(check_text(db, &String::from_utf8_lossy(&bytes)).is_ok());
        }
    }
}
