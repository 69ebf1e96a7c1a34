//! The recent events of the v2 store, for watches that start at a past index.

use std::collections::VecDeque;
use std::sync::Arc;

use kv_api::kvpb::V2Event;
use prost::Message;

use super::{Code, FIRST_INDEX, NodePath, V2Error};

/// Maximum number of events in the history, as in etcd.
pub(crate) const MAX_EVENTS: usize = 1000;

/// Maximum total size of the events. The newest event is kept even if it is larger.
pub(crate) const MAX_BYTES: usize = 16 << 20;

/// An event and its parsed path.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) node_path: NodePath,
    pub(crate) event: Arc<V2Event>,
}

impl Change {
    pub(crate) fn new(event: V2Event) -> Change {
        Change {
            node_path: NodePath::new(&event.path),
            event: Arc::new(event),
        }
    }

    pub(crate) fn index(&self) -> u64 {
        Change::index_of(&self.event)
    }

    pub(crate) fn index_of(event: &V2Event) -> u64 {
        let node = event.node.as_ref();
        node.map_or(0, |node| node.modified_index)
    }

    /// Returns true if a watcher of `node_path` receives this event.
    pub(crate) fn concerns(&self, node_path: &NodePath, recursive: bool) -> bool {
        if *node_path == self.node_path {
            return true;
        }
        if node_path.is_ancestor_of(&self.node_path) {
            return recursive && !node_path.hides(&self.node_path);
        }

        // Removing a directory also removes everything in it.
        let removed = self.event.node.as_ref();
        removed.is_some_and(|node| node.dir)
            && self.removes()
            && self.node_path.is_ancestor_of(node_path)
    }

    fn removes(&self) -> bool {
        use kv_api::kvpb::V2Action::*;
        matches!(self.event.action(), Delete | Expire)
    }
}

/// Consecutive events, oldest first.
#[derive(Debug, Default)]
pub(crate) struct History {
    changes: VecDeque<Change>,
    bytes: usize,
}

impl History {
    /// Appends an event, and returns the indexes of the events that it evicted.
    pub(crate) fn push(&mut self, change: Change) -> Vec<u64> {
        assert!(
            self.changes.back().map_or(0, Change::index) < change.index(),
            "events are appended in index order"
        );

        self.bytes += change.event.encoded_len();
        self.changes.push_back(change);

        let mut gone = Vec::new();
        while self.changes.len() > MAX_EVENTS || (self.bytes > MAX_BYTES && self.changes.len() > 1)
        {
            let Some(oldest) = self.changes.pop_front() else {
                break;
            };
            self.bytes -= oldest.event.encoded_len();
            gone.push(oldest.index());
        }

        debug_assert!(
            !self.changes.is_empty(),
            "the newest event is never evicted"
        );
        gone
    }

    /// Returns all events, oldest first.
    pub(crate) fn events(&self) -> Vec<Arc<V2Event>> {
        let events = self.changes.iter().map(|change| change.event.clone());
        events.collect()
    }

    /// Returns the events from index `since` on that a watcher of `node_path` receives. Fails if some were evicted.
    pub(crate) fn since<'a>(
        &'a self,
        since: u64,
        node_path: &'a NodePath,
        recursive: bool,
    ) -> Result<impl Iterator<Item = &'a Arc<V2Event>>, V2Error> {
        let oldest = self.changes.front().map_or(0, Change::index);
        let has_evicted = oldest > FIRST_INDEX + 1;
        if since < oldest && has_evicted {
            let cause = format!("the requested history has been cleared [{oldest}/{since}]");
            return Err(V2Error::of_request(Code::EventIndexCleared, cause));
        }

        let skipped = usize::try_from(since.saturating_sub(oldest)).unwrap_or(usize::MAX);
        let changes = self.changes.iter().skip(skipped);
        let fits =
            move |change: &&Change| !change.event.quiet && change.concerns(node_path, recursive);
        Ok(changes.filter(fits).map(|change| &change.event))
    }
}
