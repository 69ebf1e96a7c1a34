//! The store of etcd's v2 API: a tree of files and directories. It is deterministic: each command carries its time.
//!
//! The store is independent of the v3 keys. It is held in memory and persisted in [`Table::V2`], in the same batch as
//! the log entry that changed it. So every member has the same tree, index and history.
//!
//! Invariants:
//! - A write takes the next index, and adds one event. A rejected write changes nothing.
//! - The history is in index order, and always has the newest event, from which a restart reads the index.
//! - The root always exists, and no node remains below a removed directory.
//! - A node is in the list of deadlines if and only if it has a TTL.
//!
//! | | |
//! |---|---|
//! | [`tree`] | the tree and its operations |
//! | [`path`] | node paths, ordered as in listings |
//! | [`nodes`] | a copy-on-write map of all nodes |
//! | [`history`] | recent events, for watches from a past index |
//! | [`watchers`] | the watchers that wait for events |
//! | [`page`] | events and listings as JSON |
//! | [`refusal`] | the errors of the v2 API |
//!
//! [`Table::V2`]: kv_interfaces::tables::Table::V2

pub(crate) mod history;
pub(crate) mod nodes;
pub mod page;
pub(crate) mod path;
pub(crate) mod refusal;
mod stats;
#[cfg(test)]
mod tests;
pub mod tree;
pub mod watchers;

pub use path::NodePath;
pub use refusal::{Code, V2Error};
pub use tree::Tree;
pub(crate) use tree::{Records, cost};
pub use watchers::Watch;

/// The internal path prefix of all client keys. Clients never see it.
pub const KEYS: &str = "/1";

/// The internal path prefix of v2 users and roles.
pub const AUTH: &str = "/2";

/// The cause of a rejection for lack of a permission.
pub const INSUFFICIENT: &str = "Insufficient credentials";

/// The v2 index of a new store. etcd uses three indexes to register its first member, so the first write gets index 4.
pub(crate) const FIRST_INDEX: u64 = 3;

/// Removes the internal prefix from a path.
pub fn shown(path: &str) -> &str {
    path.strip_prefix(KEYS).unwrap_or(path)
}
