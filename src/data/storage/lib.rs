//! Persistent storage: the write-ahead log and the tables. It handles bytes, not revisions.
//!
//! The write-ahead log ([`wal`]) is the source of truth. The [`tables`] store the result of applying the log, in
//! append-only files. Their [`catalog`] is in sled. After a crash, the tables reopen exactly at some earlier flush.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod bit_flip;
mod catalog;
pub mod checkpoint;
pub mod disk;
mod free_space;
pub mod tables;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod wal;

pub use catalog::Catalog;
pub use free_space::FreeSpace;
