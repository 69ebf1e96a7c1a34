//! XXX

pub mod disk_space;
mod fault;
pub mod metrics;
pub mod release;
pub mod tables;
pub mod text;
mod uptime;

pub use fault::Fault;
pub use fault::os_text;
pub use uptime::Uptime;
