//! The background tasks of a member.

pub mod compactor;
pub mod corruption;
pub mod keep_history;
pub mod leases;
pub mod monitor;
pub mod quorum;
pub mod resource_usage;
pub mod version;
