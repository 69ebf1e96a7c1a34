//! Finds the watchers of a key. Single keys are in a hash map, ranges in an interval tree.
//!
//! `core/mod.rs` decides whether a watcher is synced.
//!
//! The interval tree of the crate `iset` needs bounds that are `Copy`, so it cannot own keys.

use std::collections::{BTreeSet, HashMap};

use kv_api::KeyRange;

/// The synced watchers, by key range.
#[derive(Default)]
pub(crate) struct Matching {
    len: usize,
    keys: HashMap<Vec<u8>, BTreeSet<usize>>,
    ranges: Intervals,
}

impl Matching {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Adds a watcher. Returns false if it was listed.
    pub(crate) fn add(&mut self, id: usize, range: &KeyRange) -> bool {
        let is_new = match single(range) {
            Some(key) => self.keys.entry(key.to_vec()).or_default().insert(id),
            None => self.ranges.insert(range, id),
        };
        self.len += usize::from(is_new);
        is_new
    }

    /// Removes a watcher, if it is listed.
    pub(crate) fn remove(&mut self, id: usize, range: &KeyRange) {
        let Some(key) = single(range) else {
            self.len -= usize::from(self.ranges.remove(range, id));
            return;
        };

        if let Some(ids) = self.keys.get_mut(key) {
            self.len -= usize::from(ids.remove(&id));
            if ids.is_empty() {
                self.keys.remove(key);
            }
        }
    }

    /// Visits every watcher of `key` once.
    pub(crate) fn matching(&self, key: &[u8], mut visit: impl FnMut(usize)) {
        if let Some(ids) = self.keys.get(key) {
            ids.iter().copied().for_each(&mut visit);
        }
        visit_ranges(&self.ranges.root, key, &mut visit);
    }
}

/// Returns the key if the range contains exactly one key.
fn single(range: &KeyRange) -> Option<&[u8]> {
    match range.end.as_deref()? {
        [start @ .., 0] if *start == range.start => Some(&range.start),
        _ => None,
    }
}

/// Distinct ranges in a treap, ordered by start. Each node stores the highest end in its subtree.
///
/// A search skips the subtrees that start after the key or end before it, so it costs O(log n) per matching range.
/// Watchers of the same range share a node: a thousand watchers of one prefix are one match.
#[derive(Default)]
struct Intervals {
    root: Option<Box<Node>>,
}

struct Node {
    range: KeyRange,
    ids: BTreeSet<usize>,
    priority: u64,
    /// The highest range end in this subtree. `None` means the end of the key space.
    furthest: Option<Vec<u8>>,
    left: Option<Box<Node>>,
    right: Option<Box<Node>>,
}

type Tree = Option<Box<Node>>;

fn beyond(end: &Option<Vec<u8>>, key: &[u8]) -> bool {
    end.as_ref().is_none_or(|end| key < &end[..])
}

/// The sort key of nodes: by start, then by end. An unbounded end sorts last.
fn order(range: &KeyRange) -> (&[u8], bool, Option<&[u8]>) {
    (&range.start, range.end.is_none(), range.end.as_deref())
}

impl Node {
    fn new(range: &KeyRange, id: usize, priority: u64) -> Box<Node> {
        Box::new(Node {
            furthest: range.end.clone(),
            range: range.clone(),
            ids: BTreeSet::from([id]),
            priority,
            left: None,
            right: None,
        })
    }

    /// Recomputes the highest range end in this subtree from the node and its children.
    fn update(&mut self) {
        let below = [&self.left, &self.right].into_iter().flatten();
        let furthest = below
            .map(|child| &child.furthest)
            .chain([&self.range.end])
            .max_by_key(|end| (end.is_none(), end.as_deref()));
        let furthest = furthest.expect("the node has its own end");
        if *furthest != self.furthest {
            self.furthest = furthest.clone();
        }
    }
}

impl Intervals {
    fn insert(&mut self, range: &KeyRange, id: usize) -> bool {
        if let Some(node) = find(&mut self.root, range) {
            return node.ids.insert(id);
        }

        let node = Node::new(range, id, fastrand::u64(..));
        self.root = Some(insert(self.root.take(), node));
        true
    }

    fn remove(&mut self, range: &KeyRange, id: usize) -> bool {
        let Some(node) = find(&mut self.root, range) else {
            return false;
        };

        let was_listed = node.ids.remove(&id);
        if node.ids.is_empty() {
            self.root = remove(self.root.take(), range);
        }
        was_listed
    }
}

fn visit_ranges(tree: &Tree, key: &[u8], visit: &mut dyn FnMut(usize)) {
    let Some(node) = tree.as_ref().filter(|node| beyond(&node.furthest, key)) else {
        return;
    };

    visit_ranges(&node.left, key, visit);
    if node.range.start[..] <= *key {
        if beyond(&node.range.end, key) {
            node.ids.iter().copied().for_each(&mut *visit);
        }
        visit_ranges(&node.right, key, visit);
    }
}

fn find<'a>(mut tree: &'a mut Tree, range: &KeyRange) -> Option<&'a mut Node> {
    use std::cmp::Ordering::*;
    while let Some(node) = tree {
        tree = match order(range).cmp(&order(&node.range)) {
            Less => &mut node.left,
            Greater => &mut node.right,
            Equal => return Some(node),
        };
    }
    None
}

fn insert(tree: Tree, mut new: Box<Node>) -> Box<Node> {
    let Some(mut root) = tree else {
        return new;
    };
    if new.priority > root.priority {
        (new.left, new.right) = split(Some(root), &new.range);
        new.update();
        return new;
    }

    if order(&new.range) < order(&root.range) {
        root.left = Some(insert(root.left.take(), new));
    } else {
        root.right = Some(insert(root.right.take(), new));
    }
    root.update();
    root
}

/// Splits a tree into the nodes before `range` and the others.
fn split(tree: Tree, range: &KeyRange) -> (Tree, Tree) {
    let Some(mut root) = tree else {
        return (None, None);
    };

    if order(&root.range) < order(range) {
        let (before, after) = split(root.right.take(), range);
        root.right = before;
        root.update();
        (Some(root), after)
    } else {
        let (before, after) = split(root.left.take(), range);
        root.left = after;
        root.update();
        (before, Some(root))
    }
}

fn remove(tree: Tree, range: &KeyRange) -> Tree {
    use std::cmp::Ordering::*;
    let mut root = tree?;
    match order(range).cmp(&order(&root.range)) {
        Less => root.left = remove(root.left.take(), range),
        Greater => root.right = remove(root.right.take(), range),
        Equal => return join(root.left.take(), root.right.take()),
    }
    root.update();
    Some(root)
}

/// Joins two trees. All nodes of `left` must sort before all nodes of `right`.
fn join(left: Tree, right: Tree) -> Tree {
    let (mut left, mut right) = match (left, right) {
        (Some(left), Some(right)) => (left, right),
        (one, other) => return one.or(other),
    };

    if left.priority > right.priority {
        left.right = join(left.right.take(), Some(right));
        left.update();
        Some(left)
    } else {
        right.left = join(Some(left), right.left.take());
        right.update();
        Some(right)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hits(watchers: &Matching, key: &[u8]) -> Vec<usize> {
        let mut ids = Vec::new();
        watchers.matching(key, |id| ids.push(id));
        ids.sort_unstable();
        ids
    }

    fn depth(tree: &Tree) -> usize {
        tree.as_ref()
            .map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    #[test]
    fn ranges_select_as_etcd_documents() {
        let cases: &[(&[u8], &[u8])] = &[
            (b"a", b""),
            (b"a", b"c"),
            (b"b", b"\0"),
            (b"\0", b"\0"),
            (b"c", b"a"),
            (b"", b"\0"),
            (b"a", b"a\0"),
        ];
        let mut watchers = Matching::default();
        for (id, (key, end)) in cases.iter().enumerate() {
            assert!(watchers.add(id, &KeyRange::new(key, end)));
        }
        assert!(!watchers.add(0, &KeyRange::new(b"a", b"")));
        assert_eq!(hits(&watchers, b"a"), [0, 1, 3, 5, 6]);
        assert_eq!(hits(&watchers, b"a\0"), [1, 3, 5]);
        assert_eq!(hits(&watchers, b"b"), [1, 2, 3, 5]);
        assert_eq!(hits(&watchers, b"zz"), [2, 3, 5]);
        for _ in 0..2 {
            watchers.remove(1, &KeyRange::new(b"a", b"c"));
            assert_eq!(watchers.len(), 6);
        }
        assert_eq!(hits(&watchers, b"a\0"), [3, 5]);
    }

    #[test]
    fn the_tree_matches_like_a_list_of_ranges() {
        for seed in 1..=4 {
            // `Intervals::insert` uses the generator of the thread.
            fastrand::seed(seed);
            let mut random = fastrand::Rng::with_seed(seed);
            let mut watchers = Matching::default();
            let mut list: Vec<(usize, KeyRange)> = Vec::new();
            for id in 0..4000 {
                let mut key = || vec![random.u8(b'a'..=b'd'); random.usize(1..=3)];
                let (start, end) = (key(), key());
                let range = match random.u8(0..4) {
                    0 => KeyRange::new(&start, b""),
                    1 => KeyRange::new(&start, b"\0"),
                    _ => KeyRange::new(&start, &end),
                };
                watchers.add(id, &range);
                list.push((id, range));
                if random.u8(0..3) == 0 {
                    let (id, range) = list.swap_remove(random.usize(..list.len()));
                    watchers.remove(id, &range);
                    assert_eq!(watchers.len(), list.len());
                }
                let probe = vec![random.u8(b'a'..=b'e'); random.usize(1..=4)];
                if id % 10 == 0 {
                    let mut expected: Vec<usize> = list
                        .iter()
                        .filter(|(_, range)| range.contains(&probe))
                        .map(|(id, _)| *id)
                        .collect();
                    expected.sort_unstable();
                    assert_eq!(hits(&watchers, &probe), expected, "seed {seed}, step {id}");
                }
            }
        }
    }

    #[test]
    fn sorted_insertions_keep_the_tree_balanced() {
        let mut watchers = Matching::default();
        let range = |id| {
            let key = format!("/pods/{id:05}/");
            KeyRange::new(key.as_bytes(), format!("{key}~").as_bytes())
        };
        for id in 0..10_000 {
            watchers.add(id, &range(id));
        }
        assert!(depth(&watchers.ranges.root) < 50);
        assert_eq!(hits(&watchers, b"/pods/07777/x"), [7777]);
        for id in 0..10_000 {
            watchers.remove(id, &range(id));
        }
        assert!(watchers.ranges.root.is_none());
    }
}
