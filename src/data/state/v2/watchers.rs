//! The watchers of the v2 store, indexed by path.
//!
//! An event looks up only its own path and its parents, and visits only the watchers that receive it.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use kv_api::kvpb::V2Event;
use parking_lot::Mutex;

use super::NodePath;
use super::history::Change;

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

/// Whether a watcher is recursive, its first index, and its ID. In this order, the watchers that receive an event are
/// adjacent.
type Key = (bool, u64, u64);

struct Waiter {
    stream: bool,
    sink: EventSink,
}

#[derive(Default)]
struct Waiting {
    paths: HashMap<NodePath, BTreeMap<Key, Waiter>>,
    count: usize,
    last: u64,
}

/// All registered watchers.
#[derive(Default)]
pub(crate) struct Watchers(Mutex<Waiting>);

/// Unregisters its watcher when dropped.
pub struct Registration {
    /// Weak, so that all watches end when a snapshot replaces the store. They would receive no further events.
    watchers: Weak<Watchers>,
    node_path: NodePath,
    key: Key,
}

impl Watchers {
    pub(crate) fn register(
        self: &Arc<Self>,
        watch_options: &WatchOptions,
        since: u64,
        sink: EventSink,
    ) -> Registration {
        let mut waiting = self.0.lock();
        waiting.count += 1;
        waiting.last += 1;
        let key = (watch_options.recursive, since, waiting.last);

        let waiter = Waiter {
            stream: watch_options.stream,
            sink,
        };
        let here = waiting
            .paths
            .entry(watch_options.node_path.clone())
            .or_default();
        here.insert(key, waiter);

        Registration {
            watchers: Arc::downgrade(self),
            node_path: watch_options.node_path.clone(),
            key,
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().count
    }

    pub(crate) fn is_watched(&self, node_path: &NodePath) -> bool {
        self.0.lock().paths.contains_key(node_path)
    }

    /// Notifies all watchers that match the event. `removed` lists the watched paths that were deleted with a
    /// directory.
    pub(crate) fn notify(&self, change: &Change, removed: &[NodePath]) {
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
        for recursive in [false, true] {
            if !change.concerns(node_path, recursive) {
                continue;
            }
            let due = here.range((recursive, 0, 0)..=(recursive, change.index(), u64::MAX));
            // Drop a watcher whose queue is full, or that wanted only one event. This ends its response.
            let ended = due.filter(|(_, waiter)| {
                let is_queued = (waiter.sink)(&change.event);
                !is_queued || !waiter.stream
            });
            let ended: Vec<Key> = ended.map(|(key, _)| *key).collect();
            for key in ended {
                here.remove(&key);
            }
        }

        self.count -= before - here.len();
        if here.is_empty() {
            self.paths.remove(node_path);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let Some(watchers) = self.watchers.upgrade() else {
            return;
        };
        let mut waiting = watchers.0.lock();
        let Some(here) = waiting.paths.get_mut(&self.node_path) else {
            return;
        };
        if here.remove(&self.key).is_none() {
            return;
        }

        let empty = here.is_empty();
        waiting.count -= 1;
        if empty {
            waiting.paths.remove(&self.node_path);
        }
    }
}
