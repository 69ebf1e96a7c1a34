//! [`Store`], the handle for keys, leases and the v2 tree.
//!
//! Its writes are in `calls.rs`. Its other calls that wait are in `ranges.rs`, `leases.rs`, `watches.rs` and `origins.rs`.

use kv_state::v2::page::Listing;
use kv_state::v2::watchers::{EventSink, WatchOptions};
use kv_state::v2::{Refusal, Watch};

use super::Node;

/// Reads and changes the data for a service. All results are owned values, so a service never holds the store's lock.
#[derive(Clone)]
pub struct Store {
    pub(super) node: Node,
}

impl Node {
    pub fn store(&self) -> Store {
        Store { node: self.clone() }
    }
}

impl Store {
    pub fn revision(&self) -> i64 {
        self.node.machine().store.revision()
    }

    /// The revision of the last compaction.
    pub fn compacted(&self) -> i64 {
        self.node.machine().store.compacted()
    }

    /// Returns the value of a v2 file.
    pub fn v2_value(&self, path: &str) -> Option<String> {
        self.node.machine().v2.read(path).map(str::to_string)
    }

    /// Returns the size of a v2 file in bytes.
    pub fn v2_size(&self, path: &str) -> Option<usize> {
        self.node.machine().v2.read(path).map(str::len)
    }

    /// Returns the names in a v2 directory.
    pub fn v2_names(&self, path: &str) -> Vec<String> {
        let names = self.node.machine().v2.names(path);
        names.collect()
    }

    /// Begins to list a v2 path. Also returns the index of the v2 tree.
    pub fn v2_get(&self, path: &str, recursive: bool) -> Result<(Listing, u64), Refusal> {
        let now_ms = self.node.clock().wall_ms();
        let tree = &self.node.machine().v2;
        Ok((tree.get(path, recursive, now_ms)?, tree.index()))
    }

    pub fn v2_watch(&self, options: &WatchOptions, sink: EventSink) -> Result<Watch, Refusal> {
        self.node.machine().v2.watch(options, sink)
    }

    pub fn v2_stats(&self) -> String {
        self.node.machine().v2.stats()
    }
}
