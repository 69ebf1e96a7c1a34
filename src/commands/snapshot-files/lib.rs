//! What the commands share that work on files, without a server.
//!
//! [`database`] opens a snapshot or the data of a stopped member, of kv or of etcd. [`saved`] reads and writes snapshot
//! files. [`scratch`] holds a result until it is complete.

pub mod database;
mod etcd;
pub mod saved;
pub mod scratch;
