//! A simulated disk.

pub mod sim_disk;
