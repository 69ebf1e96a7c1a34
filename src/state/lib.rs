//! XXX

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod auth;
pub mod cluster;
pub mod lease;
pub mod machine;
pub mod mvcc;
#[cfg(test)]
mod testing;
pub mod v2;
