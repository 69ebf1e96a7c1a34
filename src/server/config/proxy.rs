//! Options of the v2 proxy mode, in which the process forwards requests to members instead of being one.

use std::time::Duration;

/// The value of `--proxy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Off,
    On,
    /// The proxy forwards reads and rejects writes.
    ReadOnly,
}

/// The `--proxy*` flags.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) mode: Mode,
    /// True if the process becomes a v2 proxy when discovery finds that the cluster already has all its members.
    pub(crate) is_fallback: bool,
    /// How long the v2 proxy prefers other members after a request to a member has failed.
    pub(crate) failure_wait: Duration,
    pub(crate) refresh_interval: Duration,
    pub(crate) dial_timeout: Duration,
    /// Timeout of the v2 proxy for reading a member's response. Zero means no timeout.
    pub(crate) read_timeout: Duration,
}
