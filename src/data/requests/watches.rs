//! Chooses the start revision of a watch whose request has none.
//!
//! The watch reports the changes after the last entry that this member knew as committed when the request arrived. So it
//! misses no later write. A member that lags can report an older write, as in etcd.
//!
//! A read index would not do. It is taken after the request, so it can cover a write that the client has sent without
//! waiting for the watch.

use crate::DataService;

/// The state of this member when a watch request arrived.
#[derive(Clone, Copy, Debug)]
pub struct WatchArrival {
    revision: i64,
    committed: u64,
}

impl WatchArrival {
    /// The store's revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }
}

impl DataService {
    /// Captures this member's state for a watch request. Must be called as soon as the request has been read.
    pub fn arrival(&self) -> WatchArrival {
        WatchArrival {
            revision: self.node.applied().borrow().revision,
            committed: self.node.committed(),
        }
    }

    /// Returns the revision after which a watch without a start revision reports changes. This member has applied it.
    pub async fn watch_start(&self, request: WatchArrival) -> i64 {
        let node = &self.node;
        let index = request.committed;
        node.apply_within(node.timing().request(), index, &self.shared.missed)
            .await;
        node.revision_at(index).unwrap_or(0).max(request.revision)
    }
}
