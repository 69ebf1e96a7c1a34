//! The watchers of the v2 store, indexed by path.
//!
//! An event looks up only its own path and its parents, so watchers of other paths add no cost.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::NodePath;
use super::history::Change;
use crate::proto::kvpb::V2Event;

/// Maximum number of concurrent watchers.
pub const MAX_WATCHERS: usize = 100_000;

/// Receives an event without blocking. Returns false if the watcher's queue is full.
pub type EventSink = Box<dyn Fn(&Arc<V2Event>) -> bool + Send + Sync>;

/// The parameters of a watch.
#[derive(Clone, Debug)]
pub struct WatchOptions {
    pub node_path: NodePath,
    /// True if the watch also covers everything below the path.
    pub recursive: bool,
    /// True if the watch sends all events, and does not end after the first one.
    pub stream: bool,
    /// The first index to report; 0 means from now on.
    pub since: u64,
}

/// A started watch.
pub struct Watch {
    /// The store's index when the watch started.
    pub index: u64,
    /// The matching events from the history.
    pub past: Vec<Arc<V2Event>>,
    /// Keeps the watcher registered. `None` if an event from the history has already completed the watch.
    pub registration: Option<Registration>,
}

struct Waiter {
    recursive: bool,
    stream: bool,
    since: u64,
    sink: EventSink,
}

#[derive(Default)]
struct Waiting {
    /// The watchers of each path by ID, so that the oldest is notified first.
    paths: HashMap<NodePath, BTreeMap<u64, Waiter>>,
    count: usize,
    last: u64,
}

/// All registered watchers.
#[derive(Default)]
pub struct Watchers(Mutex<Waiting>);

/// Unregisters its watcher when dropped.
pub struct Registration {
    watchers: Arc<Watchers>,
    node_path: NodePath,
    id: u64,
}

impl Watchers {
    /// Registers a watcher. Returns `None` if there are too many.
    pub fn register(
        self: &Arc<Self>,
        watch_options: &WatchOptions,
        since: u64,
        sink: EventSink,
    ) -> Option<Registration> {
        let mut waiting = self.0.lock();
        if waiting.count >= MAX_WATCHERS {
            return None;
        }
        waiting.count += 1;
        waiting.last += 1;
        let id = waiting.last;
        let waiter = Waiter {
            recursive: watch_options.recursive,
            stream: watch_options.stream,
            since,
            sink,
        };
        let here = waiting
            .paths
            .entry(watch_options.node_path.clone())
            .or_default();
        here.insert(id, waiter);
        Some(Registration {
            watchers: self.clone(),
            node_path: watch_options.node_path.clone(),
            id,
        })
    }

    pub fn count(&self) -> usize {
        self.0.lock().count
    }

    /// Notifies all watchers that match the event. `removed` lists the paths that were deleted with a directory.
    pub fn notify(&self, change: &Change, removed: &[NodePath]) {
        let mut waiting = self.0.lock();
        debug_assert_eq!(
            waiting.count == 0,
            waiting.paths.is_empty(),
            "a path is listed only while it has a counted watcher"
        );
        if waiting.count == 0 {
            return;
        }
        for node_path in change.node_path.ancestors_and_self() {
            waiting.notify(&node_path, change);
        }
        for node_path in removed {
            waiting.notify(node_path, change);
        }
    }
}

impl Waiting {
    fn notify(&mut self, node_path: &NodePath, change: &Change) {
        let Some(here) = self.paths.get_mut(node_path) else {
            return;
        };
        let before = here.len();
        here.retain(|_, waiter| {
            let concerned =
                change.index() >= waiter.since && change.concerns(node_path, waiter.recursive);
            // Drop a watcher whose queue is full, or that wanted only one event. This ends its response.
            !concerned || ((waiter.sink)(&change.event) && waiter.stream)
        });
        self.count -= before - here.len();
        if here.is_empty() {
            self.paths.remove(node_path);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut waiting = self.watchers.0.lock();
        let Some(here) = waiting.paths.get_mut(&self.node_path) else {
            return;
        };
        if here.remove(&self.id).is_none() {
            return;
        }
        let empty = here.is_empty();
        waiting.count -= 1;
        if empty {
            waiting.paths.remove(&self.node_path);
        }
    }
}
