//! Finds problems of a cluster, with evidence and a fix for each. `kv doctor`, `kv top` and the console use it.
//!
//! It uses only the client API and `/metrics`, so it works with a real etcd as well. [`cluster`] collects the state of the
//! cluster, [`rules`] evaluate it, and [`explain()`] adds a part of it to the error of a failed command.

mod cluster;
mod explain;
mod rules;

pub use cluster::Cluster;
pub use cluster::Node;
pub use cluster::logged_in;
pub use cluster::peer_objection;
pub use cluster::probe;
pub use explain::explain;
pub use rules::Finding;
pub use rules::Level;
pub use rules::examine;
