//! The environment of the process: threads, tasks, the clock, signals, memory and the server's log.
//!
//! Each task has a name and an owner that stops it. A simulation replaces the threads and the clock.

#![expect(
    clippy::disallowed_methods,
    reason = "this crate starts all tasks and writes the log"
)]

pub mod blocking;
pub mod clock;
pub mod interrupt;
pub mod os;
pub mod process_memory;
pub mod resource_usage;
pub mod signals;
pub mod supervisor;
pub mod sync;
mod systemd;
pub mod task;
pub mod telemetry;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod threads;
mod worker;

pub use systemd::notify_init;
pub use worker::Worker;
