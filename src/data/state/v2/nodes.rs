//! A copy-on-write map from paths to nodes.
//!
//! The map is split into parts, which clones share until a part changes. So a long listing or a snapshot reads a
//! consistent state without blocking writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::vec;

use kv_api::kvpb::V2Node;

use super::NodePath;

/// The number of nodes that a [`Walk`] fetches at a time.
const NODES_PER_BATCH: usize = 256;
/// A batch also ends after this many bytes of paths, because each directory can need a search that compares them.
const PATH_BYTES_PER_BATCH: usize = 64 << 10;

/// The v2 node map is split into parts of at most this many nodes. The first write after a clone copies one part and
/// the list of parts, and this size keeps both small.
const NODES_PER_PART: usize = 256;

type Part = BTreeMap<NodePath, Arc<V2Node>>;

/// A map that is cheap to clone. After a clone, writes copy the list of parts once, and each changed part once.
#[derive(Clone)]
pub(crate) struct Nodes(Arc<BTreeMap<NodePath, Arc<Part>>>);

impl Default for Nodes {
    fn default() -> Nodes {
        // The first part of the map starts at the root. The root sorts before every other path, so every path belongs
        // to a part.
        let first = (NodePath::new("/"), Arc::default());
        Nodes(Arc::new(BTreeMap::from([first])))
    }
}

impl Nodes {
    /// Returns the part of the node map that `node_path` belongs to, with the path at which that part starts.
    fn part_of(&self, node_path: &NodePath) -> (&NodePath, &Arc<Part>) {
        let upto = self.0.range::<NodePath, _>(..=node_path).next_back();
        upto.expect("the first part begins with the root")
    }

    /// Returns the part of the map that `node_path` belongs to, for writing. Copies that part first if a clone shares
    /// it.
    fn change(&mut self, node_path: &NodePath) -> (NodePath, &mut Part) {
        let parts = Arc::make_mut(&mut self.0);
        let upto = parts.range_mut::<NodePath, _>(..=node_path).next_back();
        let (first, part) = upto.expect("the first part begins with the root");
        (first.clone(), Arc::make_mut(part))
    }

    pub(crate) fn get(&self, node_path: &NodePath) -> Option<&Arc<V2Node>> {
        self.part_of(node_path).1.get(node_path)
    }

    pub(crate) fn insert(&mut self, node_path: NodePath, node: V2Node) {
        let (_, part) = self.change(&node_path);
        part.insert(node_path, Arc::new(node));

        if part.len() > NODES_PER_PART
            && let Some(middle) = part.keys().nth(NODES_PER_PART / 2).cloned()
        {
            let upper = part.split_off(&middle);
            Arc::make_mut(&mut self.0).insert(middle, Arc::new(upper));
        }
    }

    pub(crate) fn remove(&mut self, node_path: &NodePath) {
        let (first, part) = self.change(node_path);
        part.remove(node_path);

        // A part must not keep a deleted path as its start, because that path can be long.
        if first == *node_path && first != NodePath::new("/") {
            let parts = Arc::make_mut(&mut self.0);
            let part = parts.remove(&first).expect("it was found");
            if let Some(next) = part.keys().next().cloned() {
                parts.insert(next, part);
            }
        }
    }

    /// Iterates over the nodes from `node_path` on, in order.
    pub(crate) fn from<'a>(
        &'a self,
        node_path: &'a NodePath,
    ) -> impl Iterator<Item = (&'a NodePath, &'a Arc<V2Node>)> {
        let (first, _) = self.part_of(node_path);
        let parts = self.0.range::<NodePath, _>(first..);
        parts.flat_map(move |(_, part)| part.range::<NodePath, _>(node_path..))
    }
}

/// Iterates in order over the nodes as they were when the walk was created.
#[derive(Clone)]
pub(crate) struct Walk {
    nodes: Nodes,
    root: NodePath,
    recursive: bool,
    hidden: bool,
    /// The path at which the next batch starts; `None` at the end.
    from: Option<NodePath>,
    ready: vec::IntoIter<(NodePath, Arc<V2Node>)>,
}

impl Walk {
    /// Walks `root` and the nodes below it that a listing shows.
    pub(crate) fn listed(nodes: &Nodes, root: &NodePath, recursive: bool) -> Walk {
        Walk {
            nodes: nodes.clone(),
            root: root.clone(),
            recursive,
            hidden: false,
            from: Some(root.clone()),
            ready: Vec::new().into_iter(),
        }
    }

    /// Walks all nodes, including hidden ones.
    pub(crate) fn whole(nodes: &Nodes) -> Walk {
        Walk {
            hidden: true,
            ..Walk::listed(nodes, &NodePath::new("/"), true)
        }
    }

    fn refill(&mut self) {
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut is_full = false;

        while !is_full && let Some(from) = self.from.take() {
            for (node_path, node) in self.nodes.from(&from) {
                let is_root = *node_path == self.root;
                if !is_root && !self.root.is_ancestor_of(node_path) {
                    break;
                }
                let omits_hidden = !is_root && !self.hidden;
                if omits_hidden && node_path.is_hidden() {
                    // Skip all hidden nodes of the directory in one step: there can be millions.
                    self.from = node_path.parent().map(|parent| parent.after_hidden());
                    break;
                }

                found.push((node_path.clone(), node.clone()));
                bytes += node_path.as_bytes().len();
                is_full = found.len() >= NODES_PER_BATCH || bytes >= PATH_BYTES_PER_BATCH;
                let skips_children = !is_root && node.dir && !self.recursive;
                if skips_children {
                    self.from = Some(node_path.end());
                    break;
                }
                if is_full {
                    self.from = Some(node_path.next());
                    break;
                }
            }
        }

        self.ready = found.into_iter();
    }
}

impl Iterator for Walk {
    type Item = (NodePath, Arc<V2Node>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.ready.len() == 0 {
            self.refill();
        }
        self.ready.next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_start_with_paths_that_exist() {
        let (mut nodes, path) = (Nodes::default(), |number| {
            NodePath::new(&format!("/{number:04}"))
        });
        (0..1000).for_each(|number| nodes.insert(path(number), V2Node::default()));
        (0..1000)
            .step_by(2)
            .for_each(|number| nodes.remove(&path(number)));
        assert!(nodes.0.len() > 2);
        assert!(
            nodes
                .0
                .keys()
                .skip(1)
                .all(|first| nodes.get(first).is_some())
        );
        assert!((0..1000).all(|number| nodes.get(&path(number)).is_some() == (number % 2 == 1)));
    }
}
