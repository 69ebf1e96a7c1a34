//! When a disk counts as low on space.

/// A disk with fewer free bytes than this is low on space. They are enough for a few log segments, a flush of the
/// tables, and the rewrite of one of their segments.
pub const LOW_BYTES: u64 = 64 << 20;

/// The free bytes below which a disk of `size` bytes counts as low on space.
pub fn low(size: u64) -> u64 {
    LOW_BYTES.min(size / 8)
}

/// The error that a member reports in its status while its disk is low on space.
pub const WARNING: &str = "the disk of this member is nearly full";

/// The error that a member reports in its status while writes fail for a low disk, which may be that of another member.
pub const WRITES_FAIL: &str = "writes fail, because a disk is nearly full";
