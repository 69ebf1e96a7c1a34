//! An encoded message and its size limit. The store writes such messages, and `connections/net/rpc/message.rs` frames them.

use tonic::Status;

use crate::error::Detailed;

/// Maximum size in bytes of an outgoing gRPC message.
pub const LONGEST_BYTES: usize = i32::MAX as usize;

/// An encoded protobuf message at `bytes[start..]`. The unused bytes before `start` leave space for the gRPC prefix.
pub struct Encoded {
    pub bytes: Vec<u8>,
    pub start: usize,
}

impl Encoded {
    pub fn message(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Extends the message by `length` bytes at the front, and returns the new bytes for the caller to fill.
    pub fn before(&mut self, length: usize) -> &mut [u8] {
        let end = self.start;
        self.start -= length;
        &mut self.bytes[self.start..end]
    }
}

/// Returns the error for an oversized message of at least `length` bytes.
pub fn too_long(length: usize) -> Status {
    let limit = LONGEST_BYTES;
    Detailed::TooLargeToReturn { length, limit }.into()
}
