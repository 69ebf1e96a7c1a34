//! Serializes events and listings like etcd's v2 API: one JSON object followed by a newline.

use std::fmt::Write;
use std::sync::Arc;

use jiff::Timestamp;
use kv_api::json;
use kv_api::json::Escape;
use kv_api::kvpb::{V2Action, V2Event, V2Node};

use super::nodes::Walk;
use super::{NodePath, shown};

/// A listing is serialized in pieces. A piece ends after the node with which it reaches this many bytes.
const PIECE_BYTES: usize = 32 << 10;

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
    nodes: Walk,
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
            nodes,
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

        while out.len() < PIECE_BYTES {
            let Some((node_path, node)) = self.nodes.next() else {
                self.close(&mut out, |_| true);
                out.push_str("}\n");
                break;
            };
            self.add(&mut out, node_path, node);
        }
        Some(out)
    }
}
