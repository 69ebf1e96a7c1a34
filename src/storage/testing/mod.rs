//! A simulated disk with an engine for it, and an engine that fails on demand.

pub mod faulty;
pub(crate) mod plain;
pub mod sim_disk;
