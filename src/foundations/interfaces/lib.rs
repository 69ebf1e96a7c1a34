//! The interfaces between the layers: the [`tables`] that the state machine reads from the storage, and the errors that
//! all layers pass up.
//!
//! Nothing here opens a file, starts a task or reads a clock, so the state machine can use all of it.

pub mod disk_space;
mod fault;
mod loss;
mod reason;
pub mod tables;
mod uptime;

pub use fault::{Fault, os_text};
pub use loss::{RECOVER_LOSS, RESTORE_LOSS};
pub use reason::{LocalCause, Reason};
pub use uptime::Uptime;
