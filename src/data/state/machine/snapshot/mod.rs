//! The snapshot format: all tables as one stream of bytes.
//!
//! Members send this stream to each other, and `kv snapshot save` stores it. It has a magic number, a header, the
//! records of all tables in frames, and a trailer with their count and checksum. Zeros pad it to the announced length,
//! which is a whole number of blocks. Tools can therefore tell from the length of a file whether a SHA-256 follows.
//!
//! ```text
//! magic (8) | frame: header | frame: records | ... | frame: trailer | zeros
//! frame  = payload length (u32 LE) | CRC-32C (u32 LE) of frame number and payload | payload
//! record = table tag (1) | key length (varint) | key | value length (varint) | value
//! ```

mod export;
mod import;
mod small;

use std::io;

pub use export::{Export, Format, Walk};
pub use import::Import;
use kv_api::snapshot::MAGIC;
use kv_interfaces::tables::{Batch, Table};
use kv_interfaces::{Fault, Reason, tables};
pub(super) use small::SmallTables;

use crate::mvcc::Store;

const FORMAT: u32 = 1;

const HEADER: u8 = b'H';
const RECORDS: u8 = b'R';
const TRAILER: u8 = b'E';

const FRAME_HEADER_BYTES: usize = 8;
const TRAILER_BYTES: usize = 1 + 8 + 4;

/// The target size of a snapshot frame. A frame ends after the record with which it reaches this size.
const FRAME_BYTES: usize = 512 << 10;

/// The limit for a received frame. A frame exceeds [`FRAME_BYTES`] by one record at most, and no record is this long.
const LONGEST_FRAME: usize = 1 << 30;
const _: () = assert!(FRAME_BYTES < LONGEST_FRAME);

/// The approximate number of bytes that one step of a snapshot export reads from the tables.
const STEP_BYTES: usize = 1 << 20;

/// The tables at the start of a snapshot, in order. The leases, the v2 tree and the revisions follow.
const SMALL_TABLES: [Table; 5] = [
    Table::Meta,
    Table::Members,
    Table::Alarms,
    Table::Users,
    Table::Roles,
];

/// The summary of a snapshot that was read completely.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C over all records.
    pub hash: u32,
    pub revision: i64,
    /// The number of live keys.
    pub total_keys: i64,
    /// The size of the snapshot in bytes, without the digest.
    pub size: u64,
    pub version: String,
    /// The running hash of the state. See [`Machine::state_hash`](super::Machine::state_hash).
    pub state_hash: u64,
}

impl Status {
    /// Checks that `store`, which was restored from the snapshot, has all its keys. Checksums cannot detect records
    /// that were never sent.
    pub fn check_keys(&self, store: &Store) -> tables::Result<()> {
        let found = store.live_keys() as i64;
        let promised = self.total_keys;
        if found == promised {
            Ok(())
        } else {
            Err(Fault::damaged(
                "snapshot",
                format!("found {found} keys, expected {promised}"),
            ))
        }
    }
}

fn frame_checksum(number: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), payload)
}

/// Why a snapshot could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl From<ReadError> for Reason {
    fn from(error: ReadError) -> Reason {
        match error {
            ReadError::Io(error) => error.into(),
            ReadError::Fault(fault) => fault.into(),
        }
    }
}

/// Reads a whole snapshot, without its digest, and passes its records to `keep`.
pub fn read(
    source: &mut dyn io::Read,
    keep: &mut dyn FnMut(Batch) -> tables::Result<()>,
) -> Result<Status, ReadError> {
    try_read(source, &mut |batch| keep(batch).map_err(ReadError::Fault))
}

/// Like [`read`], but `keep` can end the reading with an error of its own type.
pub fn try_read<E: From<Fault> + From<io::Error>>(
    source: &mut dyn io::Read,
    keep: &mut dyn FnMut(Batch) -> Result<(), E>,
) -> Result<Status, E> {
    let mut import = Import::default();
    let mut piece = vec![0; STEP_BYTES];
    loop {
        match source.read(&mut piece)? {
            0 => return Ok(import.finish()?),
            length => {
                let batch = import.push(&piece[..length])?;
                if !batch.is_empty() {
                    keep(batch)?;
                }
            }
        }
    }
}

/// Verifies a whole snapshot, without its digest, and returns its summary.
#[cfg(any(test, feature = "testing"))]
pub fn status(source: &mut dyn io::Read) -> Result<Status, ReadError> {
    read(source, &mut |_| Ok(()))
}
