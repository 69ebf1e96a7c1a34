//! Paths in the v2 store, ordered as in listings.

use std::fmt;
use std::sync::Arc;

/// Maximum depth of a path. Each level costs a directory node that stores its full path.
pub(crate) const MAX_LEVELS: usize = 100;

/// A normalized path in the v2 store.
///
/// Slashes are stored as NUL bytes, so the contents of a directory sort directly after it. The keys in the table have
/// the same order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodePath(Arc<str>);

impl NodePath {
    /// Parses an absolute path, and resolves `//`, `.` and `..`.
    pub fn new(path: &str) -> NodePath {
        let mut parts: Vec<&str> = Vec::new();
        for part in path.split(['/', '\0']) {
            match part {
                "" | "." => {}
                ".." => {
                    parts.pop();
                }
                part => parts.push(part),
            }
        }

        let bytes = parts.iter().map(|part| part.len() + 1).sum();
        let mut node_path = String::with_capacity(bytes);
        for part in parts {
            node_path.push('\0');
            node_path.push_str(part);
        }
        NodePath(node_path.into())
    }

    /// Restores a path from its stored bytes.
    pub(crate) fn from_table(key: &[u8]) -> Option<NodePath> {
        Some(NodePath(std::str::from_utf8(key).ok()?.into()))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    pub(crate) fn child(&self, name: &str) -> NodePath {
        NodePath(format!("{}\0{name}", self.0).into())
    }

    /// The parent directory; `None` for the root.
    pub(crate) fn parent(&self) -> Option<NodePath> {
        let (parent, _) = self.0.rsplit_once('\0')?;
        Some(NodePath(parent.into()))
    }

    /// Iterates over all parent directories from the root down, and then the path itself.
    pub(crate) fn ancestors_and_self(&self) -> impl Iterator<Item = NodePath> {
        let ends = self.0.match_indices('\0').map(|(at, _)| at);
        let ends = ends.chain([self.0.len()]);
        ends.map(|end| NodePath(self.0[..end].into()))
    }

    /// The number of components in the path.
    pub(crate) fn levels(&self) -> usize {
        self.0.matches('\0').count()
    }

    /// Returns true if `other` is below this path, at any depth.
    pub(crate) fn is_ancestor_of(&self, other: &NodePath) -> bool {
        let rest = other.0.strip_prefix(&*self.0);
        rest.is_some_and(|rest| rest.starts_with('\0'))
    }

    /// Returns true if the name starts with `_`, so that listings of its directory omit it.
    pub(crate) fn is_hidden(&self) -> bool {
        let name = self.0.rsplit('\0').next();
        name.is_some_and(|name| name.starts_with('_'))
    }

    /// Returns true if any component between this path and its descendant `other` is hidden, including the last one.
    pub(crate) fn hides(&self, other: &NodePath) -> bool {
        let rest = other.0.get(self.0.len()..);
        rest.is_some_and(|rest| rest.contains("\0_"))
    }

    /// Returns a bound for range scans that sorts after this path and before its descendants.
    pub(crate) fn next(&self) -> NodePath {
        NodePath(format!("{}\0", self.0).into())
    }

    /// Returns a bound for range scans that sorts after all hidden nodes in this directory, and after their
    /// descendants.
    pub(crate) fn after_hidden(&self) -> NodePath {
        // The next character after `_`.
        self.child("`")
    }

    /// Returns a bound for range scans that sorts after all descendants of this path.
    pub(crate) fn end(&self) -> NodePath {
        NodePath(format!("{}\x01", self.0).into())
    }
}

impl fmt::Display for NodePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            "" => f.write_str("/"),
            node_path => f.write_str(&node_path.replace('\0', "/")),
        }
    }
}

impl fmt::Debug for NodePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
