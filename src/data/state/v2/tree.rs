//! The v2 store and all operations on it.
//!
//! An operation runs all its checks before it changes anything. Each write takes the next index and adds one event to
//! the history. Watchers are notified before the writing client gets its response.
//!
//! Invariants:
//! - A rejected write changes nothing, and takes no index.
//! - The root always exists. The parent of every other node exists, and is a directory.
//! - Each node with a TTL has exactly one deadline, and each deadline belongs to such a node.
//! - Each change of a node or of the history is also in the batch.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use kv_api::kvpb::{V2Action, V2Event, V2Node, V2Request};
use kv_interfaces::tables::{Batch, Pair, Table, View};
use kv_interfaces::{Fault, tables};
use kv_metrics as metrics;
use prost::Message;

use super::history::{Change, History};
use super::nodes::{Nodes, Walk};
use super::page::Listing;
use super::path::MAX_LEVELS;
use super::stats::Stats;
use super::watchers::{EventSink, WatchOptions, Watchers};
use super::{AUTH, Code, FIRST_INDEX, INSUFFICIENT, KEYS, NodePath, V2Error, Watch, shown};
use crate::mvcc;

/// The first byte of a key in the v2 table says whether the record is a node or an event.
const NODE: u8 = b'n';
const EVENT: u8 = b'e';

/// Maximum TTL in seconds: the largest value that a Go duration can hold.
pub const MAX_TTL_SECONDS: u64 = 9_223_372_036;

/// Maximum number of nodes that one log entry expires.
pub(crate) const EXPIRE_BATCH: usize = 250;

/// A log entry stops expiring nodes after this many bytes, which take a few milliseconds. Each deleted record counts
/// as [`OVERHEAD_BYTES`], in addition to the values.
pub(crate) const EXPIRE_BYTES: usize = 4 << 20;

/// Bytes charged to the quota for each write, in addition to its path and value.
pub(crate) const OVERHEAD_BYTES: u64 = 256;

/// The bytes that a request is charged against the quota.
pub(crate) fn cost(request: &V2Request) -> u64 {
    match request.action() {
        V2Action::Delete | V2Action::CompareAndDelete | V2Action::Expire => 0,
        _ => OVERHEAD_BYTES + (request.path.len() + request.value.len()) as u64,
    }
}

/// Returns true if a request may copy a stored value without replacing it, so that many short requests can copy the
/// same large value. A refresh writes the value again, and a failed comparison returns it.
pub(crate) fn repeats_value(request: &V2Request) -> bool {
    request.refresh || !request.prev_value.is_empty()
}

/// An upper bound on the bytes of the paths that a request stores. Each missing parent directory stores its full path.
pub fn path_bytes(request: &V2Request) -> usize {
    match request.action() {
        V2Action::Set | V2Action::Create => request.path.matches('/').count() * request.path.len(),
        _ => 0,
    }
}

/// The tree of nodes, with its history and watchers.
pub struct Tree {
    nodes: Nodes,
    /// The memory that the deletion of the whole tree takes.
    deletion_bytes: usize,
    /// The nodes with a TTL, ordered by expiration time.
    deadlines: BTreeSet<(i64, NodePath)>,
    index: u64,
    history: History,
    watchers: Arc<Watchers>,
    stats: Stats,
}

impl Default for Tree {
    fn default() -> Tree {
        let mut nodes = Nodes::default();
        for path in ["/", KEYS] {
            let directory = V2Node {
                dir: true,
                ..V2Node::default()
            };
            nodes.insert(NodePath::new(path), directory);
        }

        Tree {
            nodes,
            deletion_bytes: 0,
            deadlines: BTreeSet::new(),
            index: FIRST_INDEX,
            history: History::default(),
            watchers: Arc::default(),
            stats: Stats::default(),
        }
    }
}

impl Tree {
    /// Loads the store from its table.
    pub(crate) fn restore(view: &dyn View) -> tables::Result<Tree> {
        let mut tree = Tree::default();
        for page in tables::pages(view, Table::V2) {
            for (key, value) in page? {
                tree.restore_one(&key, &value)?;
            }
        }
        Ok(tree)
    }

    /// Returns the table records of the current state, for a snapshot.
    pub(crate) fn records(&self) -> Records {
        Records {
            events: self.history.events().into_iter(),
            nodes: Walk::whole(&self.nodes),
        }
    }

    fn restore_one(&mut self, key: &[u8], value: &[u8]) -> tables::Result<()> {
        let damaged = |reason: &str| Fault::damaged("table of v2 keys", reason);
        let garbled = |_| damaged("a record does not decode");
        match key.split_first() {
            Some((&NODE, node_path)) => {
                let node_path =
                    NodePath::from_table(node_path).ok_or_else(|| damaged("no path"))?;
                self.insert_node(node_path, V2Node::decode(value).map_err(garbled)?);
            }
            Some((&EVENT, _)) => {
                let change = Change::new(V2Event::decode(value).map_err(garbled)?);
                if change.index() <= self.index {
                    return Err(damaged("a change is out of order"));
                }
                self.index = change.index();
                self.history.push(change);
            }
            _ => return Err(damaged("a record of no known kind")),
        }
        Ok(())
    }

    /// The index of the last write.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The number of watchers.
    pub fn watchers(&self) -> usize {
        self.watchers.count()
    }

    /// The JSON for `/v2/stats/store`.
    pub fn stats(&self) -> String {
        self.stats.page(self.watchers())
    }

    /// Returns true if any node has expired at `now_ms`.
    pub fn has_expired(&self, now_ms: i64) -> bool {
        let first = self.deadlines.first();
        first.is_some_and(|(deadline, _)| *deadline <= now_ms)
    }

    /// The bytes that the deletion of the whole tree needs.
    pub(crate) fn deletion_bytes(&self) -> usize {
        self.deletion_bytes
    }

    /// Returns the value of a file, for server code that keeps its own data in the store.
    pub fn read(&self, path: &str) -> Option<&str> {
        self.nodes.get(&NodePath::new(path))?.value.as_deref()
    }

    /// Estimates the bytes that applying a request allocates beyond its own size: the paths of its parents, and the
    /// stored value that its event or its error repeats. A request that stores no path still looks them up.
    pub fn copied_bytes(&self, request: &V2Request) -> usize {
        let levels = request.path.matches('/').count().min(MAX_LEVELS);
        levels * request.path.len() + self.read(&request.path).map_or(0, str::len)
    }

    /// The names in a directory, sorted. The iterator reads a copy of the tree, so it needs no lock.
    pub fn names(&self, path: &str) -> impl Iterator<Item = String> + use<> {
        let node_path = NodePath::new(path);
        let below = Walk::listed(&self.nodes, &node_path, false).skip(1);
        let name = |(node_path, _): (NodePath, _)| {
            let path = node_path.to_string();
            path.rsplit('/').next().unwrap_or_default().to_string()
        };
        below.map(name)
    }

    /// Returns the listing for a get request.
    pub fn get(&self, path: &str, recursive: bool, now_ms: i64) -> Result<Listing, V2Error> {
        let node_path = NodePath::new(path);
        let found = self.find(&node_path);
        self.stats.note_get(recursive, found.is_ok());
        found?;

        let nodes = Walk::listed(&self.nodes, &node_path, recursive);
        Ok(Listing::new(nodes, now_ms))
    }

    /// Starts a watch. `sink` receives the next event, or every later event for a streaming watch.
    pub fn watch(&self, watch_options: &WatchOptions, sink: EventSink) -> Result<Watch, V2Error> {
        metrics::STORE_WATCH_REQUESTS.inc();
        let since = if watch_options.since == 0 {
            self.index + 1
        } else {
            watch_options.since
        };

        let past = self
            .history
            .since(since, &watch_options.node_path, watch_options.recursive);
        let limit = if watch_options.stream { usize::MAX } else { 1 };
        let past: Vec<_> = past
            .map_err(|refusal| self.refuse(refusal.code, refusal.cause))?
            .take(limit)
            .cloned()
            .collect();

        let waits = watch_options.stream || past.is_empty();
        let registration = waits.then(|| self.watchers.register(watch_options, since, sink));
        Ok(Watch {
            index: self.index,
            past,
            registration,
        })
    }

    /// Applies a write atomically. `now_ms` is the time of the proposal.
    pub fn apply(
        &mut self,
        batch: &mut Batch,
        request: &V2Request,
        now_ms: i64,
    ) -> Result<Arc<V2Event>, V2Error> {
        let action = request.action();
        let index_before = self.index;
        let writes_before = batch.writes.len();
        let done = self.change(batch, request, now_ms);

        assert_eq!(
            self.index - index_before,
            u64::from(done.is_ok()),
            "a write takes one index, and a rejected write takes none"
        );
        assert!(
            done.is_ok() || batch.writes.len() == writes_before,
            "a rejected write changes nothing"
        );

        self.stats.note(action, done.is_ok());
        done
    }

    fn change(
        &mut self,
        batch: &mut Batch,
        request: &V2Request,
        now_ms: i64,
    ) -> Result<Arc<V2Event>, V2Error> {
        let mut node_path = NodePath::new(&request.path);
        if request.in_order {
            node_path = node_path.child(&format!("{:020}", self.index + 1));
        }

        let compares = request.action() == V2Action::CompareAndDelete;
        if !compares && [NodePath::new("/"), NodePath::new(KEYS)].contains(&node_path) {
            return Err(self.refuse(Code::RootReadOnly, "/".into()));
        }

        let is_directory =
            || request.dir || self.nodes.get(&node_path).is_some_and(|node| node.dir);
        let sets_ttl_at_path = request.ttl.is_some() && !request.in_order;
        if request.protects_children && sets_ttl_at_path && is_directory() {
            return Err(self.refuse(Code::Unauthorized, INSUFFICIENT.into()));
        }

        match request.action() {
            V2Action::Set | V2Action::Create => self.create(batch, request, node_path, now_ms),
            V2Action::Update | V2Action::CompareAndSwap => {
                self.update(batch, request, node_path, now_ms)
            }
            V2Action::Delete | V2Action::CompareAndDelete => {
                self.delete(batch, request, node_path, now_ms)
            }
            // A request cannot have the action `Expire`. Only the method `expire` removes expired nodes.
            V2Action::Expire => Err(self.refuse(Code::InvalidField, String::new())),
        }
    }

    /// Creates or replaces a node, and creates its missing parent directories.
    fn create(
        &mut self,
        batch: &mut Batch,
        request: &V2Request,
        node_path: NodePath,
        now_ms: i64,
    ) -> Result<Arc<V2Event>, V2Error> {
        let missing = self.missing_parents(&node_path)?;
        let previous = self.nodes.get(&node_path).cloned();
        if let Some(node) = &previous {
            if request.action() == V2Action::Create {
                return Err(self.refuse_at(Code::NodeExist, &node_path));
            }
            if node.dir {
                return Err(self.refuse_at(Code::NotFile, &node_path));
            }
        } else if request.refresh && request.action() == V2Action::Set {
            return Err(self.refuse_at(Code::KeyNotFound, &node_path));
        }

        let next = self.index + 1;
        let mut node = V2Node {
            created_index: next,
            modified_index: next,
            dir: true,
            ..V2Node::default()
        };
        for parent in missing {
            self.put(batch, parent, node.clone());
        }

        node.expires_ms = expiration(request, now_ms);
        node.dir = request.dir;
        node.value = match &previous {
            _ if request.dir => None,
            Some(previous) if request.refresh => previous.value.clone(),
            _ => Some(request.value.clone()),
        };
        self.put(batch, node_path.clone(), node.clone());

        let event = event(request, &node_path, node, previous, now_ms);
        Ok(self.note(batch, event, &[]))
    }

    /// Updates an existing node.
    fn update(
        &mut self,
        batch: &mut Batch,
        request: &V2Request,
        node_path: NodePath,
        now_ms: i64,
    ) -> Result<Arc<V2Event>, V2Error> {
        let previous = self.find(&node_path)?.clone();
        let compares = request.action() == V2Action::CompareAndSwap;
        let needs_file = compares || !request.value.is_empty();
        if previous.dir && needs_file {
            return Err(self.refuse_at(Code::NotFile, &node_path));
        }
        if compares {
            self.compare(request, &previous)?;
        }

        let mut node = (*previous).clone();
        node.expires_ms = expiration(request, now_ms);
        if !node.dir {
            node.modified_index = self.index + 1;
            if !request.refresh {
                node.value = Some(request.value.clone());
            }
        }
        self.put(batch, node_path.clone(), node.clone());

        // The event always has the new modified index. A stored directory keeps its old one.
        node.modified_index = self.index + 1;
        let event = event(request, &node_path, node, Some(previous), now_ms);
        Ok(self.note(batch, event, &[]))
    }

    fn delete(
        &mut self,
        batch: &mut Batch,
        request: &V2Request,
        node_path: NodePath,
        now_ms: i64,
    ) -> Result<Arc<V2Event>, V2Error> {
        let previous = self.find(&node_path)?.clone();
        if request.action() == V2Action::CompareAndDelete {
            if previous.dir {
                return Err(self.refuse_at(Code::NotFile, &node_path));
            }
            self.compare(request, &previous)?;
        } else if previous.dir && !request.recursive {
            if !request.dir {
                return Err(self.refuse_at(Code::NotFile, &node_path));
            }
            if self.all_below(&node_path).next().is_some() {
                return Err(self.refuse_at(Code::DirNotEmpty, &node_path));
            }
        }

        Ok(self.remove(batch, request.action(), node_path, previous, now_ms))
    }

    /// Removes up to [`EXPIRE_BATCH`] expired nodes, earliest first, and returns their number.
    pub(crate) fn expire(&mut self, batch: &mut Batch, now_ms: i64) -> usize {
        let mut expired = 0;
        let mut bytes = 0;
        while expired < EXPIRE_BATCH && bytes < EXPIRE_BYTES && self.has_expired(now_ms) {
            let Some((deadline, node_path)) = self.deadlines.first().cloned() else {
                break;
            };
            debug_assert_eq!(
                self.nodes.get(&node_path).map(|node| node.expires_ms),
                Some(deadline),
                "each deadline belongs to a node that expires at that time"
            );
            let Some(previous) = self.nodes.get(&node_path).cloned() else {
                break;
            };

            let writes = batch.writes.len();
            let event = self.remove(batch, V2Action::Expire, node_path, previous, now_ms);
            bytes += event.encoded_len() + (batch.writes.len() - writes) * OVERHEAD_BYTES as usize;
            self.stats.note(V2Action::Expire, true);
            expired += 1;
        }
        expired
    }

    /// Removes a node and everything below it.
    fn remove(
        &mut self,
        batch: &mut Batch,
        action: V2Action,
        node_path: NodePath,
        previous: Arc<V2Node>,
        now_ms: i64,
    ) -> Arc<V2Event> {
        debug_assert!(node_path != NodePath::new("/"), "the root is never removed");

        let mut below: Vec<NodePath> = self.all_below(&node_path).cloned().collect();
        // Free each path as soon as the batch has its copy, or a large directory would need twice its memory.
        below.retain(|node_path| {
            self.remove_node(batch, node_path);
            self.watchers.is_watched(node_path)
        });
        self.remove_node(batch, &node_path);
        debug_assert!(
            self.all_below(&node_path).next().is_none(),
            "no node remains below a removed directory"
        );

        let event = V2Event {
            action: action as i32,
            path: node_path.to_string(),
            node: Some(V2Node {
                created_index: previous.created_index,
                modified_index: self.index + 1,
                dir: previous.dir,
                ..V2Node::default()
            }),
            previous: Some((*previous).clone()),
            time_ms: now_ms,
            quiet: false,
        };
        self.note(batch, event, &below)
    }

    /// Assigns the next index to an event, stores it in the history, and notifies the watchers.
    fn note(&mut self, batch: &mut Batch, event: V2Event, removed: &[NodePath]) -> Arc<V2Event> {
        self.index += 1;
        batch.put(Table::V2, event_key(self.index), event.encode_to_vec());
        let change = Change::new(event);
        assert_eq!(
            change.index(),
            self.index,
            "an event must have the tree's current index"
        );

        if !change.event.quiet {
            self.watchers.notify(&change, removed);
        }

        let event = change.event.clone();
        for index in self.history.push(change) {
            batch.delete(Table::V2, event_key(index));
        }
        event
    }

    fn put(&mut self, batch: &mut Batch, node_path: NodePath, node: V2Node) {
        batch.put(Table::V2, node_key(&node_path), node.encode_to_vec());
        self.insert_node(node_path, node);
    }

    fn insert_node(&mut self, node_path: NodePath, node: V2Node) {
        let before = self.nodes.get(&node_path);
        if before.is_none() {
            self.deletion_bytes += mvcc::deletion_bytes(node_path.as_bytes().len());
        }
        if let Some(before) = before.filter(|before| before.expires_ms != 0) {
            let was_listed = self
                .deadlines
                .remove(&(before.expires_ms, node_path.clone()));
            debug_assert!(was_listed, "a node with a TTL has a deadline");
        }

        if node.expires_ms != 0 {
            self.deadlines.insert((node.expires_ms, node_path.clone()));
        }
        self.nodes.insert(node_path, node);
    }

    fn remove_node(&mut self, batch: &mut Batch, node_path: &NodePath) {
        batch.delete(Table::V2, node_key(node_path));
        let Some(node) = self.nodes.get(node_path) else {
            return;
        };

        if node.expires_ms != 0 {
            let was_listed = self.deadlines.remove(&(node.expires_ms, node_path.clone()));
            debug_assert!(was_listed, "a node with a TTL has a deadline");
        }
        self.nodes.remove(node_path);
        self.deletion_bytes -= mvcc::deletion_bytes(node_path.as_bytes().len());
    }

    fn find(&self, node_path: &NodePath) -> Result<&Arc<V2Node>, V2Error> {
        if let Some(node) = self.nodes.get(node_path) {
            return Ok(node);
        }

        let mut file = None;
        for node_path in node_path.ancestors_and_self() {
            match self.nodes.get(&node_path) {
                Some(node) => file = (!node.dir).then_some(node_path),
                None => {
                    return Err(match &file {
                        Some(file) => self.refuse_at(Code::NotDir, file),
                        None => self.refuse_at(Code::KeyNotFound, &node_path),
                    });
                }
            }
        }
        Err(self.refuse_at(Code::KeyNotFound, node_path))
    }

    /// Returns the parent directories of `node_path` that do not exist yet, from the root down.
    fn missing_parents(&self, node_path: &NodePath) -> Result<Vec<NodePath>, V2Error> {
        if node_path.levels() > MAX_LEVELS {
            let cause = format!("a path has at most {MAX_LEVELS} levels");
            return Err(self.refuse(Code::InvalidField, cause));
        }

        let mut missing = Vec::new();
        for parent in node_path.ancestors_and_self().take(node_path.levels()) {
            match self.nodes.get(&parent) {
                None => missing.push(parent),
                Some(node) if node.dir => {}
                Some(_) => return Err(self.refuse_at(Code::NotDir, &parent)),
            }
        }
        Ok(missing)
    }

    fn compare(&self, request: &V2Request, node: &V2Node) -> Result<(), V2Error> {
        match difference(request, node) {
            None => Ok(()),
            Some(cause) => Err(self.refuse(Code::TestFailed, cause)),
        }
    }

    /// Iterates over all paths below a directory, including hidden ones.
    fn all_below<'a>(&'a self, node_path: &'a NodePath) -> impl Iterator<Item = &'a NodePath> {
        let paths = self.nodes.from(node_path).map(|(node_path, _)| node_path);
        let after = paths.skip_while(move |path| *path == node_path);
        after.take_while(|path| node_path.is_ancestor_of(path))
    }

    fn refuse(&self, code: Code, cause: String) -> V2Error {
        V2Error {
            code,
            cause,
            index: self.index,
        }
    }

    fn refuse_at(&self, code: Code, node_path: &NodePath) -> V2Error {
        self.refuse(code, shown(&node_path.to_string()).to_string())
    }
}

/// The table records of one consistent state, in key order. They are encoded on demand.
#[derive(Clone)]
pub(crate) struct Records {
    events: vec::IntoIter<Arc<V2Event>>,
    nodes: Walk,
}

impl Iterator for Records {
    type Item = Pair;

    fn next(&mut self) -> Option<Pair> {
        if let Some(event) = self.events.next() {
            let index = Change::index_of(&event);
            return Some((event_key(index), event.encode_to_vec().into()));
        }

        // The built-in root directories are not stored.
        let (node_path, node) = self.nodes.find(|(_, node)| node.created_index != 0)?;
        Some((node_key(&node_path), node.encode_to_vec().into()))
    }
}

/// Describes how a node fails the preconditions of a request, or returns `None` if it meets them.
fn difference(request: &V2Request, node: &V2Node) -> Option<String> {
    let value = node.value.as_deref().unwrap_or_default();
    let same_value = request.prev_value.is_empty() || request.prev_value == value;
    let same_index = request.prev_index == 0 || request.prev_index == node.modified_index;

    let value = || format!("[{} != {value}]", request.prev_value);
    let index = || format!("[{} != {}]", request.prev_index, node.modified_index);
    match (same_value, same_index) {
        (true, true) => None,
        (true, false) => Some(index()),
        (false, true) => Some(value()),
        (false, false) => Some(format!("{} {}", value(), index())),
    }
}

fn event(
    request: &V2Request,
    node_path: &NodePath,
    node: V2Node,
    previous: Option<Arc<V2Node>>,
    now_ms: i64,
) -> V2Event {
    // A refresh that creates a node, or makes a file a directory, is a change like any other.
    let quiet = request.refresh
        && previous
            .as_ref()
            .is_some_and(|previous| previous.dir == node.dir);
    V2Event {
        action: request.action,
        path: node_path.to_string(),
        node: Some(node),
        previous: previous.map(|node| (*node).clone()),
        time_ms: now_ms,
        quiet,
    }
}

/// The expiration time in milliseconds since the Unix epoch; 0 without a TTL.
fn expiration(request: &V2Request, now_ms: i64) -> i64 {
    let ms = |ttl: u64| ttl.min(MAX_TTL_SECONDS) as i64 * 1000;
    request.ttl.map_or(0, |ttl| now_ms.saturating_add(ms(ttl)))
}

fn node_key(node_path: &NodePath) -> Bytes {
    [&[NODE], node_path.as_bytes()].concat().into()
}

fn event_key(index: u64) -> Bytes {
    [&[EVENT], &index.to_be_bytes()[..]].concat().into()
}

/// The store path of a v2 auth file: a user, a role, or the `enabled` flag.
pub fn auth_path(name: &str) -> String {
    format!("{AUTH}/{name}")
}
