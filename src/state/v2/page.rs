//! Serializes events and listings like etcd's v2 API: one JSON object followed by a newline.

use std::fmt::Write;
use std::sync::Arc;

use jiff::Timestamp;
use kv_api::json;
use kv_api::json::Escape;
use kv_api::kvpb::{V2Action, V2Event, V2Node};

use super::nodes::Walk;
use super::{NodePath, shown};

/// The JSON of a v2 directory listing is sent in chunks. A chunk ends once its nodes have this many [`text_bytes`].
const CHUNK_BYTES: usize = 32 << 10;

/// The most bytes of JSON that one byte of text can become, as in `\u0001`.
pub const MAX_EXPANSION: usize = 6;

/// An upper bound on the JSON of a node without its path and value, in bytes.
const FIELD_BYTES: usize = 192;

/// Measures a node without reading its text. Its JSON has at most [`MAX_EXPANSION`] times as many bytes.
fn text_bytes(path: &[u8], node: &V2Node) -> usize {
    path.len() + node.value.as_ref().map_or(0, String::len) + FIELD_BYTES / MAX_EXPANSION
}

/// The [`text_bytes`] of the nodes in an event.
pub fn event_bytes(event: &V2Event) -> usize {
    let (path, nodes) = (
        event.path.as_bytes(),
        event.node.iter().chain(&event.previous),
    );
    nodes.map(|node| text_bytes(path, node)).sum()
}

/// Serializes an event, for the response to a write or a watch.
pub fn event(event: &V2Event) -> String {
    let mut out = String::new();
    let action = name(event.action());
    let _ = write!(out, r#"{{"action":"{action}""#);
    let nodes = [("node", &event.node), ("prevNode", &event.previous)];
    for (name, node) in nodes {
        if let Some(node) = node {
            let _ = write!(out, r#","{name}":"#);
            begin(&mut out, &event.path, node, event.time_ms);
            end(&mut out, node);
        }
    }
    out + "}\n"
}

/// The response to a write with `noValueOnSuccess`.
pub fn short(event: &V2Event) -> String {
    format!("{{\"action\":\"{}\"}}\n", name(event.action()))
}

/// The name of an action in JSON.
pub(crate) fn name(action: V2Action) -> &'static str {
    match action {
        V2Action::Set => "set",
        V2Action::Create => "create",
        V2Action::Update => "update",
        V2Action::CompareAndSwap => "compareAndSwap",
        V2Action::Delete => "delete",
        V2Action::CompareAndDelete => "compareAndDelete",
        V2Action::Expire => "expire",
    }
}

fn begin(out: &mut String, path: &str, node: &V2Node, now_ms: i64) {
    out.push('{');
    let start = out.len();
    let path = shown(path);
    if !path.is_empty() {
        field(out, start, "key", json::to_string(&path, Escape::Html));
    }
    if let Some(value) = &node.value {
        field(out, start, "value", json::to_string(value, Escape::Html));
    }
    if node.dir {
        field(out, start, "dir", true);
    }
    if node.expires_ms != 0 {
        let at = Timestamp::from_millisecond(node.expires_ms).unwrap_or(Timestamp::MAX);
        field(out, start, "expiration", format_args!("\"{at}\""));
        let left = seconds_left(node.expires_ms, now_ms);
        if left != 0 {
            field(out, start, "ttl", left);
        }
    }
}

fn end(out: &mut String, node: &V2Node) {
    // Always write a comma before an index. Only the root has no earlier field, and its indexes are 0, so they are
    // omitted.
    let indexes = [
        ("modifiedIndex", node.modified_index),
        ("createdIndex", node.created_index),
    ];
    for (name, index) in indexes.into_iter().filter(|(_, index)| *index != 0) {
        let _ = write!(out, r#","{name}":{index}"#);
    }
    out.push('}');
}

fn field(out: &mut String, start: usize, name: &str, value: impl std::fmt::Display) {
    let comma = if out.len() > start { "," } else { "" };
    let _ = write!(out, r#"{comma}"{name}":{value}"#);
}

/// The remaining TTL, rounded up. It can be negative for an expired node that is not removed yet.
fn seconds_left(expires_ms: i64, now_ms: i64) -> i64 {
    let left = expires_ms.saturating_sub(now_ms);
    left / 1000 + i64::from(left % 1000 > 0)
}

/// The response to a get. It is serialized in chunks, because a directory can be large and the client slow.
#[derive(Clone)]
pub struct Listing {
    /// `None` after the last node.
    nodes: Option<Walk>,
    /// The nodes of the next chunk, and their [`text_bytes`].
    due: Vec<(NodePath, Arc<V2Node>)>,
    due_bytes: usize,
    /// The nodes whose JSON object is still open, and whether each has started its list of children.
    open: Vec<(NodePath, Arc<V2Node>, bool)>,
    now_ms: i64,
    started: bool,
    shows_values_of_children: bool,
}

impl Listing {
    /// Starts the response to a get. `nodes` yields the requested node and then the nodes to list below it, in order.
    pub(crate) fn new(nodes: Walk, now_ms: i64) -> Listing {
        Listing {
            nodes: Some(nodes),
            due: Vec::new(),
            due_bytes: 0,
            open: Vec::new(),
            now_ms,
            started: false,
            shows_values_of_children: true,
        }
    }

    /// A client that may read only the directory gets the names of its children, but not their values.
    pub fn with_values_of_children(mut self, shows: bool) -> Listing {
        self.shows_values_of_children = shows;
        self
    }

    /// Returns true if the last chunk has been returned.
    pub fn is_done(&self) -> bool {
        self.started && self.open.is_empty()
    }

    /// Selects the nodes of the next chunk, and returns their [`text_bytes`].
    pub fn next_bytes(&mut self) -> usize {
        while self.due_bytes < CHUNK_BYTES {
            let Some((node_path, node)) = self.nodes.as_mut().and_then(Iterator::next) else {
                self.nodes = None;
                break;
            };
            self.due_bytes += text_bytes(node_path.as_bytes(), &node);
            self.due.push((node_path, node));
        }
        self.due_bytes
    }

    fn add(&mut self, out: &mut String, node_path: NodePath, mut node: Arc<V2Node>) {
        self.close(out, |open| !open.is_ancestor_of(&node_path));
        if let Some((_, _, listed)) = self.open.last_mut() {
            out.push_str(if *listed { "," } else { r#","nodes":["# });
            *listed = true;
            if !self.shows_values_of_children {
                Arc::make_mut(&mut node).value = None;
            }
        }
        begin(out, &node_path.to_string(), &node, self.now_ms);
        self.open.push((node_path, node, false));
    }

    /// Ends the JSON objects of the nodes that are still open in the listing, innermost first, while `is_done` returns
    /// true for their paths.
    fn close(&mut self, out: &mut String, is_done: impl Fn(&NodePath) -> bool) {
        while let Some((_, node, listed)) = self.open.pop_if(|(node_path, _, _)| is_done(node_path))
        {
            if listed {
                out.push(']');
            }
            end(out, &node);
        }
    }
}

impl Iterator for Listing {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        let mut out = String::new();
        if !self.started {
            self.started = true;
            out.push_str(r#"{"action":"get","node":"#);
        } else if self.open.is_empty() {
            return None;
        }
        self.next_bytes();
        self.due_bytes = 0;
        for (node_path, node) in std::mem::take(&mut self.due) {
            self.add(&mut out, node_path, node);
        }
        if self.nodes.is_none() {
            self.close(&mut out, |_| true);
            out.push_str("}\n");
        }
        Some(out)
    }
}
