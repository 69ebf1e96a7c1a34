//! Seeds, waits, a manual clock and thread schedules for the tests of all crates.

pub mod manual_clock;
pub mod schedules;
pub mod seed;
pub mod wait;
