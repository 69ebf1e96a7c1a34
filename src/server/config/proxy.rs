//! Options of the v2 proxy mode, in which the process forwards requests to members instead of being one.

use std::time::Duration;

/// The value of `--proxy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Off,
    On,
    /// The proxy forwards reads and rejects writes.
    ReadOnly,
}

/// The `--proxy*` flags.
#[derive(Clone, Debug)]
pub struct Options {
    pub mode: Mode,
    /// Become a proxy if discovery finds that the cluster already has all its members.
    pub is_fallback: bool,
    /// How long a member is skipped after it failed.
    pub failure_wait: Duration,
    pub refresh_interval: Duration,
    pub dial_timeout: Duration,
    /// Timeout of the v2 proxy for reading a member's response. Zero means no timeout.
    pub read_timeout: Duration,
}
