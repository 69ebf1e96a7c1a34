//! A simulated disk, and an engine that fails on demand.

pub mod faulty;
pub mod sim_disk;
