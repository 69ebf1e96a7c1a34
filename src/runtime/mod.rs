//! The execution environment of the process: threads, tasks, the clock, signals and systemd. Simulations replace the
//! threads and the clock.

pub mod blocking;
pub mod clock;
#[cfg(test)]
pub mod seed;
pub mod signals;
pub mod supervisor;
pub mod sync;
pub mod systemd;
pub mod task;
pub mod threads;
#[cfg(test)]
pub mod wait;
pub mod worker;
