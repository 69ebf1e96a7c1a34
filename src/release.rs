//! The etcd release that this program is compatible with.

/// The server version reported to members and clients.
pub const VERSION: &str = "3.7.1";
/// The cluster version if all members run this release.
pub const CLUSTER_VERSION: &str = "3.7";
