//! The file format of etcd's Raft log.
//!
//! A file is a sequence of frames: a little-endian `u64`, a [`super::messages::Record`], and padding to a multiple of 8
//! bytes. The low 56 bits of the number are the length of the record. With padding, its top byte is `0x80 | padding`.
//! The checksum is a CRC-32C of the data of all records so far, and continues from one file to the next.

pub mod read;
pub mod write;

/// The types of records, and the message in their data.
pub mod record {
    /// The record's data is a `Metadata` message.
    pub(crate) const METADATA: i64 = 1;
    /// The record's data is an `Entry` message.
    pub const ENTRY: i64 = 2;
    /// The record's data is a `HardState` message.
    pub(crate) const STATE: i64 = 3;
    /// A record without data, which carries the checksum over from the previous file.
    pub(crate) const CRC: i64 = 4;
    /// The record's data is a `WalSnapshot` message.
    pub(crate) const SNAPSHOT: i64 = 5;
}

/// The name of a log file, or of a `.snap` file: two numbers and an extension.
pub(crate) fn file_name(first: u64, second: u64, extension: &str) -> String {
    format!("{first:016x}-{second:016x}.{extension}")
}
