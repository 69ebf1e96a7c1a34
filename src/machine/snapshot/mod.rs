//! The tables as one stream of bytes, and back.
//!
//! The stream is what `Maintenance.Snapshot` sends and `snapshot save` keeps. It opens with a magic number
//! and a header, then come the records of all tables in chunks, then a trailer that counts and sums them up,
//! and zeros up to the announced whole number of blocks, so that tools find the SHA-256 behind it by the
//! length alone.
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

use crate::error::Fault;
use crate::mvcc::Store;
use crate::storage;
use crate::storage::Batch;
use crate::storage::Table;

pub use export::Export;
pub use import::Import;
pub(super) use small::SmallTables;

/// The length of a snapshot is a multiple of this.
pub const BLOCK_BYTES: u64 = 512;

/// The length of the SHA-256 that follows a snapshot in a file and on the wire.
pub const DIGEST_BYTES: u64 = 32;
// Else its length would not tell whether a file has one.
const _: () = assert!(DIGEST_BYTES < BLOCK_BYTES);

const MAGIC: &[u8; 8] = b"kvsnap\r\n";
const FORMAT: u32 = 1;

const HEADER: u8 = b'H';
const RECORDS: u8 = b'R';
const TRAILER: u8 = b'E';

const FRAME_HEADER_BYTES: usize = 8;
const TRAILER_BYTES: usize = 1 + 8 + 4;

/// A frame is closed by the record that fills it this far.
const FRAME_BYTES: usize = 512 << 10;

/// No frame is longer: a frame holds one record beyond its mark, and no record is this long.
const LONGEST_FRAME: usize = 1 << 30;
const _: () = assert!(FRAME_BYTES < LONGEST_FRAME);

/// Bytes that one step reads from the tables, roughly.
const STEP_BYTES: usize = 1 << 20;

/// Copied as a whole, in this order, before the leases, the tree and the revisions.
const SMALL_TABLES: [Table; 5] = [
    Table::Meta,
    Table::Members,
    Table::Alarms,
    Table::Users,
    Table::Roles,
];

/// Returns true if a file of this length ends with a digest.
pub fn has_digest(length: u64) -> bool {
    length % BLOCK_BYTES == DIGEST_BYTES
}

/// What is known of a snapshot once all of it was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C over all records.
    pub hash: u32,
    pub revision: i64,
    /// Live keys.
    pub total_keys: i64,
    /// Bytes without the digest.
    pub size: u64,
    pub version: String,
    /// See [`Machine::state_hash`](super::Machine::state_hash).
    pub state_hash: u64,
}

impl Status {
    /// Makes sure that `store`, which was restored from the snapshot, has every key of it. Checksums vouch for what is
    /// there, not for what was never sent.
    pub fn check_keys(&self, store: &Store) -> storage::Result<()> {
        let (found, promised) = (store.live_keys() as i64, self.total_keys);
        match found == promised {
            true => Ok(()),
            false => Err(Fault::damaged(
                "snapshot",
                format!("found {found} keys, expected {promised}"),
            )),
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

/// Reads a whole snapshot, without its digest, and hands its records to `keep`.
pub fn read(
    source: &mut dyn io::Read,
    keep: &mut dyn FnMut(Batch) -> storage::Result<()>,
) -> Result<Status, ReadError> {
    let mut import = Import::new();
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

/// Verifies a whole snapshot, without its digest, and tells what it is.
pub fn status(source: &mut dyn io::Read) -> Result<Status, ReadError> {
    read(source, &mut |_| Ok(()))
}
