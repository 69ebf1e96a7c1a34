//! The background tasks of a member.

pub(crate) mod compactor;
pub(crate) mod corruption;
pub(crate) mod keep_history;
pub(crate) mod leases;
pub(crate) mod monitor;
pub(crate) mod next_start;
pub(crate) mod quorum;
pub(crate) mod quota;
pub(crate) mod version;
