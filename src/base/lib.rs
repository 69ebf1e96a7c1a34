//! What all crates share: faults, metrics, Go's text formats, and the interface of the tables.
//!
//! Nothing here opens a file, starts a task or reads a clock, so the state machine can use all of it.

pub mod disk_space;
mod fault;
pub mod metrics;
pub mod release;
pub mod tables;
pub mod text;
mod uptime;

pub use fault::{Fault, os_text};
pub use uptime::Uptime;
