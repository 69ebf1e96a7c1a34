//! The etcd release that this program is compatible with, and the log entries that it can apply.

/// The highest level of a log entry that this version applies: see "File formats" in docs/reference/releases.md.
pub const FORMAT_LEVEL: u32 = 1;

/// The server version reported to members and clients.
pub const VERSION: &str = "3.7.5";
/// The cluster version if all members run this release.
pub const CLUSTER_VERSION: &str = "3.7";

/// The processor architecture, by the name that Go and therefore etcd use.
pub const ARCH: &str = match std::env::consts::ARCH.as_bytes() {
    b"x86_64" => "amd64",
    b"aarch64" => "arm64",
    _ => std::env::consts::ARCH,
};
