//! Finds problems of a cluster, with evidence and a fix for each. `kv doctor`, `kv top` and the console use it.
//!
//! It uses only the client API and `/metrics`, so it works with a real etcd as well. [`survey`] collects the state of the
//! [`cluster`], [`rules`] evaluate it, and [`explain()`] adds a part of it to the error of a failed command.

mod archive;
mod cluster;
mod explain;
mod links;
mod load;
mod rules;
mod survey;

pub use archive::examine_archive;
pub use cluster::{
    Cluster, MemberProbe, find_proxies, lacks_disk_space, logged_in, peer_objection,
};
pub use explain::{explain, flags_for_repairs};
use kv_cmdline::Failure;
pub use load::Load;
pub use rules::{Finding, Level, add_flags, examine, to_json};
pub use survey::{Depth, Known, Scope, Survey, probe, with_short_timeout};

/// Returns the error of a command that is about members, and has reached a proxy at `endpoints`.
pub fn behind_proxy(endpoints: &[String]) -> Failure {
    Failure::error(format!(
        "the members cannot be seen through the proxy at {}; pass their own addresses in --endpoints",
        endpoints.join(", ")
    ))
}

/// Formats a database size from a Status response.
pub fn size(bytes: i64) -> String {
    kv_text::human_size(bytes.max(0) as u64)
}
