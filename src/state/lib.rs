//! XXX

pub mod auth;
pub mod cluster;
pub mod lease;
pub mod machine;
pub mod mvcc;
pub mod v2;
