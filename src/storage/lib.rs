//! Persistent storage: the write-ahead log and the tables. It handles bytes, not revisions.
//!
//! The write-ahead log ([`wal`]) is the source of truth. An [`engine`] stores the result of applying the log. After a
//! crash, it reopens exactly at some earlier flushed batch. [`buffer::Tables`] is a write buffer in front of the engine.
//! It makes writes readable immediately, adds checksums, and commits and flushes on a background thread.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod buffer;
pub mod checkpoint;
pub mod disk;
pub mod engine;
pub mod free_space;
pub mod prefetch;
pub mod successor;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod wal;
