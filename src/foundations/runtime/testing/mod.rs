//! Seeds, waits, a manual clock, thread schedules and transcripts for the tests of all crates.

pub mod manual_clock;
pub mod scheduler;
pub mod schedules;
pub mod seed;
pub mod transcript;
pub mod wait;
