//! Finds problems of a cluster, with evidence and a fix for each. `kv doctor`, `kv top` and the console use it.
//!
//! It uses only the client API and `/metrics`, so it works with a real etcd as well. [`cluster`] collects the state of the
//! cluster, [`rules`] evaluate it.

mod cluster;
mod rules;

pub use cluster::Cluster;
pub use cluster::Node;
pub use cluster::has_full_disk;
pub use cluster::logged_in;
pub use cluster::own_certificate;
pub use cluster::peer_objection;
pub use rules::Finding;
pub use rules::Level;
pub use rules::examine;
