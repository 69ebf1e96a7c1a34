//! What all formats of a snapshot have in common.

/// The first bytes of a snapshot in kv's format. They tell it from etcd's.
pub const MAGIC: &[u8; 8] = b"kvsnap\r\n";

/// A snapshot is padded with zeros to a multiple of this many bytes.
pub const BLOCK_BYTES: u64 = 512;

/// The length of the SHA-256 that follows a snapshot in a file and on the wire.
pub const DIGEST_BYTES: u64 = 32;
// A digest must be shorter than a block, so that the length of a file shows whether it has one.
const _: () = assert!(DIGEST_BYTES < BLOCK_BYTES);

/// Returns true if a file of this length ends with a digest.
pub fn has_digest(length: u64) -> bool {
    length % BLOCK_BYTES == DIGEST_BYTES
}
