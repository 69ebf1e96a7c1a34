//! The file format of bbolt, etcd's database: a B+ tree per bucket, in pages of one size.
//!
//! Numbers are little-endian. Only the two meta pages have a checksum.
//!
//! ```text
//! page            id u64, flags u16, count u16, overflow u32; it spans overflow + 1 pages
//! leaf element    flags u32, position u32, key length u32, value length u32
//! branch element  position u32, key length u32, child page u64
//! bucket          root page u64, sequence u64; followed by a leaf page if the root is 0
//! meta            magic u32, version u32, page size u32, flags u32, bucket, freelist page u64,
//!                 number of pages u64, transaction u64, checksum u64
//! ```
//!
//! The position of a key is relative to its element. The value follows the key.
//!
//! The crates `nut` and `bbolt-rs` need a stored freelist, which etcd's files do not have.

pub(crate) mod read;
pub(crate) mod write;

pub(crate) const MAGIC: u32 = kv_storage::disk::BBOLT_MAGIC;
pub(crate) const VERSION: u32 = 2;

pub(crate) const PAGE_HEADER_BYTES: usize = 16;
/// Bytes of one element header, which has the same size in leaf pages and in branch pages.
pub(crate) const ELEMENT_BYTES: usize = 16;
pub(crate) const BUCKET_HEADER_BYTES: usize = 16;
/// Bytes of a meta page's fields that precede its checksum.
pub(crate) const META_BYTES: usize = 56;

pub(crate) const BRANCH_PAGE: u16 = 1;
pub(crate) const LEAF_PAGE: u16 = 2;
pub(crate) const META_PAGE: u16 = 4;
/// The flag of a leaf element whose value is a bucket.
pub(crate) const BUCKET_ELEMENT: u32 = 1;
/// The value of the freelist page ID if the file stores no freelist.
pub(crate) const NO_FREELIST: u64 = u64::MAX;

/// The checksum of a meta page: 64-bit FNV-1a.
pub(crate) fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}
