//! The replicated state machine: keys, leases, users, members and the v2 tree.
//!
//! The effect of a command depends only on the command and the data, so all members get the same result. This crate has
//! no tasks, files or clocks. It reads through the `View` of its caller, returns its writes as a `Batch`, and gets the
//! time with each log entry. Start at [`machine::Machine::apply`].

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod auth;
pub mod cluster;
pub mod lease;
pub mod machine;
pub mod mvcc;
#[cfg(test)]
mod testing;
pub mod v2;
