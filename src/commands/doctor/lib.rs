//! Finds problems of a cluster, with evidence and a fix for each. `kv doctor`, `kv top` and the console use it.
//!
//! It uses only the client API, `/health` and `/metrics`, so it works with a real etcd as well. Evidence flows one way:
//!
//! 1. [`survey`], [`inspect`] and [`archive`] ask the servers, and fill a [`Cluster`].
//! 2. The [`rules`] are plain functions of that value.
//! 3. [`examine`] ranks their findings.
//!
//! [`explain()`] adds a part of the evidence to the error of a failed command.

mod archive;
mod cluster;
mod explain;
mod inspect;
mod links;
mod load;
mod rules;
mod survey;
mod text;

pub use cluster::{Cluster, Known, MemberProbe, lacks_disk_space};
pub use explain::{explain, flags_for_repairs};
pub use inspect::{find_proxies, logged_in, peer_objection};
pub use load::Load;
pub use rules::{Finding, Level, add_flags, examine, to_json};
pub use survey::{Depth, Scope, Survey, probe, with_short_timeout};
pub use text::{behind_proxy, size};
