//! Utilities that every layer may use.

pub mod blocking;
pub mod clock;
pub mod go;
pub mod ids;
pub mod metrics;
pub mod packet;
pub mod release;
pub mod rotation;
pub mod signals;
pub mod systemd;
pub mod table;
pub mod task;
pub mod telemetry;
pub mod text;
pub mod threads;
pub mod worker;
