//! The counted tree: leaves hold versions, inner nodes hold summaries of what is below them.
//!
//! For child `i` of an inner node,
//! - `live[i]` is the number of live keys below it;
//! - `newest[i]` is at least the revision of every key creation or deletion below it;
//! - `changed[i]` is at least the revision of every change below it;
//! - `garbage[i]` is at most the lowest revision at which a compaction frees anything below it;
//!
//! and the node's log gives, for every revision it covers, how many keys below the node were live.
//! The bounds may be loose, but never wrong. An overwrite neither creates nor deletes a key, so it only raises
//! `changed` and lowers `garbage`. The root has no log, because a log is only read on behalf of the parent.

use std::ops::ControlFlow;

use super::entry::Entry;
use super::leaf::Leaf;
use super::log::Log;
use super::separators::Separators;
use super::{Change, Deleted, Export, Handle, Version, Visit};
use crate::mvcc::Revision;

/// A split rebuilds the log of a node only from fewer key creations and deletions than this, which takes about 2 ms.
/// One transaction can split the same node 60 times.
pub(super) const REPLAY_LIMIT: usize = 16_384;

#[derive(Debug)]
pub(super) enum Node<const N: usize> {
    Leaf(Box<Leaf<N>>),
    Inner(Box<Inner<N>>),
}

#[derive(Debug)]
pub(super) struct Inner<const N: usize> {
    separators: Separators<N>,
    live: [u32; N],
    newest: [i64; N],
    changed: [i64; N],
    garbage: [i64; N],
    children: Vec<Node<N>>,
    log: Option<Log>,
}

/// A change of one key in the index. It also carries the compaction revision, below which the index is never read.
pub(super) struct Write<'a> {
    pub(super) key: &'a [u8],
    pub(super) change: Change,
    pub(super) compacted: i64,
}

/// The effect of a write on a subtree, with which the parent updates its summaries.
pub(super) struct Outcome<const N: usize> {
    pub(super) made: Version,
    /// The key's cache handle before the revision of the change.
    pub(super) before: Handle,
    /// The change in the number of live keys.
    pub(super) delta: i32,
    /// True if the index had no version of the key.
    pub(super) is_new_key: bool,
    /// The lowest compaction revision that frees a version which this write has superseded.
    garbage: i64,
    pub(super) split: Option<Split<N>>,
}

pub(super) struct Split<const N: usize> {
    pub(super) separator: Vec<u8>,
    pub(super) right: Node<N>,
}

/// A key range within a node. A bound is `None` if it excludes no key of the node.
#[derive(Clone, Copy)]
pub(super) struct Span<'a> {
    pub(super) from: Option<&'a [u8]>,
    pub(super) to: Option<&'a [u8]>,
}

impl<'a> Span<'a> {
    /// Returns the part of this key range that applies to child `index`. The whole range covers the children
    /// `first..=last`.
    fn of(self, index: usize, first: usize, last: usize) -> Span<'a> {
        Span {
            from: self.from.filter(|_| index == first),
            to: self.to.filter(|_| index == last),
        }
    }

    fn is_whole(&self) -> bool {
        self.from.is_none() && self.to.is_none()
    }
}

/// A search for the first change in a range of keys, at revision `from` or later.
pub(super) struct Search {
    pub(super) from: i64,
    /// The earliest change so far. The search gives up by setting this to `from`.
    pub(super) first: i64,
    /// How many more keys may be checked.
    pub(super) keys_left: usize,
}

/// How many more nodes and versions the current step of a compaction may process.
pub(super) struct Allowance {
    pub(super) nodes: usize,
    pub(super) versions: usize,
    /// The bytes of index memory that this compaction slice has freed by removing keys.
    pub(super) freed_key_bytes: usize,
}

impl Allowance {
    fn is_spent(&self) -> bool {
        self.nodes == 0 || self.versions == 0
    }
}

impl<const N: usize> Node<N> {
    pub(super) fn new() -> Node<N> {
        Node::Leaf(Box::new(Leaf::new()))
    }

    #[inline]
    pub(super) fn entry(&self, key: &[u8]) -> Option<&Entry> {
        let mut node = self;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.entry(key),
                Node::Inner(inner) => node = &inner.children[inner.separators.child(key)],
            }
        }
    }

    pub(super) fn entry_mut(&mut self, key: &[u8]) -> Option<&mut Entry> {
        let mut node = self;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.entry_mut(key),
                Node::Inner(inner) => {
                    let child = inner.separators.child(key);
                    node = &mut inner.children[child];
                }
            }
        }
    }

    /// Applies a write to this subtree. Returns `None` if there is nothing to change.
    pub(super) fn write(&mut self, write: &Write<'_>) -> Option<Outcome<N>> {
        match self {
            Node::Leaf(leaf) => write_leaf(leaf, write),
            Node::Inner(inner) => inner.write(write),
        }
    }

    /// Deletes the live keys of `span`, and returns their number. Each key advances the sub-revision of `next`. Short
    /// keys are assembled in `buffer`.
    pub(super) fn delete(
        &mut self,
        span: Span<'_>,
        next: &mut Revision,
        buffer: &mut Vec<u8>,
        visit: &mut Deleted<'_>,
    ) -> u32 {
        let now = next.main;
        let first_sub = next.sub;

        match self {
            Node::Leaf(leaf) => {
                let (low, high) = leaf_range(leaf, span);
                for index in low..high {
                    let entry = &leaf.entries()[index];
                    if !entry.is_live() {
                        continue;
                    }

                    let before = entry.at(now - 1).map_or(Handle::NONE, |(_, value)| value);
                    let tombstone = Version {
                        modified: *next,
                        ..Version::default()
                    };
                    leaf.update(index, |entry| entry.push(tombstone, Handle::NONE));
                    next.sub += 1;
                    visit(leaf.key(index, buffer), before);
                }
            }
            Node::Inner(inner) => {
                let (first, last) = inner.children(span);
                for index in first..=last {
                    if inner.live[index] == 0 {
                        continue;
                    }
                    let span = span.of(index, first, last);
                    let deleted = inner.children[index].delete(span, next, buffer, visit);
                    if deleted == 0 {
                        continue;
                    }

                    inner.live[index] -= deleted;
                    inner.newest[index] = now;
                    inner.changed[index] = now;
                    inner.garbage[index] = inner.garbage[index].min(now);
                    if let Some(log) = &mut inner.log {
                        log.push(now, log.last() - deleted);
                    }
                }
            }
        }

        next.sub - first_sub
    }

    fn len(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.len(),
            Node::Inner(inner) => inner.children.len(),
        }
    }

    pub(super) fn live(&self) -> u32 {
        match self {
            Node::Leaf(leaf) => leaf.live(),
            Node::Inner(inner) => inner.live(),
        }
    }

    fn newest(&self) -> i64 {
        match self {
            Node::Leaf(leaf) => leaf.entries().iter().map(Entry::last_transition).max(),
            Node::Inner(inner) => inner.newest[..inner.children.len()].iter().copied().max(),
        }
        .unwrap_or(0)
    }

    fn changed(&self) -> i64 {
        match self {
            Node::Leaf(leaf) => leaf.entries().iter().map(Entry::last_change).max(),
            Node::Inner(inner) => inner.changed[..inner.children.len()].iter().copied().max(),
        }
        .unwrap_or(0)
    }

    /// Lowers the result of `search` to the first change in `span`. Visits only the children that have changed since.
    pub(super) fn find_change(&self, span: Span<'_>, search: &mut Search) {
        touch();
        match self {
            Node::Leaf(leaf) => {
                let (low, high) = leaf_range(leaf, span);
                let Some(keys_left) = search.keys_left.checked_sub(high - low) else {
                    search.first = search.from;
                    return;
                };

                let entries = leaf.entries()[low..high].iter();
                let changes = entries.filter_map(|entry| entry.first_change(search.from));
                search.first = changes.fold(search.first, i64::min);
                search.keys_left = keys_left;
            }
            Node::Inner(inner) => {
                let (first, last) = inner.children(span);
                for index in first..=last {
                    if inner.changed[index] >= search.from && search.first > search.from {
                        inner.children[index].find_change(span.of(index, first, last), search);
                    }
                }
            }
        }
    }

    /// Returns a lower bound for the revisions at which a compaction frees anything in this subtree.
    pub(super) fn garbage(&self) -> i64 {
        match self {
            Node::Leaf(leaf) => leaf.entries().iter().map(Entry::garbage).min(),
            Node::Inner(inner) => return inner.garbage(),
        }
        .unwrap_or(i64::MAX)
    }

    /// The number of keys in this subtree that were live at `revision`.
    fn live_at(&self, revision: i64) -> u64 {
        touch();
        match self {
            Node::Leaf(leaf) => {
                let live = leaf.entries().iter().filter(|e| e.live_at(revision));
                live.count() as u64
            }
            Node::Inner(inner) => match inner.logged(revision) {
                Some(live) => live,
                None => (0..inner.children.len())
                    .map(|index| inner.child_live_at(index, revision))
                    .sum(),
            },
        }
    }

    /// The number of keys of `span` that were live at `revision`. `settled` means that no key in this subtree was
    /// created or deleted after `revision`.
    pub(super) fn count(&self, span: Span<'_>, revision: i64, settled: bool) -> u64 {
        touch();
        match self {
            Node::Leaf(leaf) => {
                let (low, high) = leaf_range(leaf, span);
                if settled {
                    return u64::from(leaf.live_between(low, high));
                }
                let entries = leaf.entries()[low..high].iter();
                entries.filter(|entry| entry.live_at(revision)).count() as u64
            }
            Node::Inner(inner) => inner.count(span, revision),
        }
    }

    /// Visits the keys of `span` that were live at `revision`, and one tombstone for each leaf that is searched in vain.
    /// Short keys are assembled in `buffer`.
    pub(super) fn walk(
        &self,
        span: Span<'_>,
        revision: i64,
        buffer: &mut Vec<u8>,
        visit: &mut Visit<'_>,
    ) -> ControlFlow<()> {
        touch();
        match self {
            Node::Leaf(leaf) => {
                let (low, high) = leaf_range(leaf, span);
                let mut has_live = false;
                for index in low..high {
                    if let Some((version, value)) = leaf.entries()[index].at(revision) {
                        has_live = true;
                        visit(leaf.key(index, buffer), version, value)?;
                    }
                }
                if !has_live && low < high {
                    visit(leaf.key(high - 1, buffer), Version::default(), Handle::NONE)?;
                }
            }
            Node::Inner(inner) => {
                let (first, last) = inner.children(span);
                for index in (first..=last).filter(|index| !inner.is_empty_at(*index, revision)) {
                    let span = span.of(index, first, last);
                    inner.children[index].walk(span, revision, buffer, visit)?;
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Visits every key of `span` and its versions up to `revision`. A key may have no such version.
    pub(super) fn export(
        &self,
        span: Span<'_>,
        revision: i64,
        buffer: &mut Vec<u8>,
        visit: &mut Export<'_>,
    ) -> ControlFlow<()> {
        match self {
            Node::Leaf(leaf) => {
                let (low, high) = leaf_range(leaf, span);
                for index in low..high {
                    let key = leaf.key(index, buffer);
                    visit(key, leaf.entries()[index].versions(revision))?;
                }
            }
            Node::Inner(inner) => {
                let (first, last) = inner.children(span);
                for (index, child) in inner.children.iter().enumerate().take(last + 1).skip(first) {
                    let span = span.of(index, first, last);
                    child.export(span, revision, buffer, visit)?;
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Builds inner nodes over a sorted list of sibling nodes, and returns the root. Each node in `row` comes with the
    /// key that separates it from the previous node.
    pub(super) fn over(mut row: Vec<(Vec<u8>, Node<N>)>, now: i64, compacted: i64) -> Node<N> {
        while row.len() > 1 {
            let root = row.len() <= N;
            let mut nodes = row.into_iter();
            row = Vec::new();
            while let Some((separator, first)) = nodes.next() {
                let mut inner = Inner::new(first);
                for (separator, node) in nodes.by_ref().take(N - 1) {
                    inner.insert_child(inner.children.len(), &separator, node);
                }
                if !root {
                    inner.begin_log(now, compacted, usize::MAX);
                }
                row.push((separator, Node::Inner(Box::new(inner))));
            }
        }

        row.pop().map_or_else(Node::new, |(_, root)| root)
    }

    /// Removes the versions that a compaction at `revision` has made obsolete, in key order, until `allowed` is used up.
    pub(super) fn compact(
        &mut self,
        revision: i64,
        allowed: &mut Allowance,
        freed: &mut Vec<Revision>,
    ) {
        touch();
        match self {
            Node::Leaf(leaf) => {
                allowed.nodes = allowed.nodes.saturating_sub(1);
                allowed.freed_key_bytes +=
                    leaf.remove_if(|entry| entry.compact(revision, &mut allowed.versions, freed));
            }
            Node::Inner(inner) => inner.compact(revision, allowed, freed),
        }
    }

    /// Merges the right sibling, which has the same height, into this node.
    fn absorb(&mut self, separator: &[u8], right: Node<N>) {
        match (self, right) {
            (Node::Leaf(leaf), Node::Leaf(right)) => leaf.absorb(*right),
            (Node::Inner(inner), Node::Inner(right)) => inner.absorb(separator, *right),
            _ => unreachable!("neighbours of unequal height"),
        }
    }

    /// Replaces a root that has one child with that child, and a root without children with an empty leaf.
    pub(super) fn shrink_root(&mut self) {
        while let Node::Inner(inner) = self
            && inner.children.len() <= 1
        {
            let only = inner.children.pop().unwrap_or_else(Node::new);
            *self = only;
            if let Node::Inner(inner) = self {
                inner.log = None;
            }
        }
    }

    /// Adds a level to the tree after the root has split. The two halves become the children of a new root.
    pub(super) fn grow_root(&mut self, split: Split<N>) {
        let left = std::mem::replace(self, Node::new());
        let mut root = Inner::new(left);
        root.insert_child(1, &split.separator, split.right);
        *self = Node::Inner(Box::new(root));
    }
}

fn write_leaf<const N: usize>(leaf: &mut Leaf<N>, write: &Write<'_>) -> Option<Outcome<N>> {
    let Write { key, change, .. } = *write;
    let found = leaf.search(key);
    let entry = found.ok().map(|index| &leaf.entries()[index]);
    let prior = entry.map(Entry::newest);
    let made = change.after(prior)?;

    let before = entry.and_then(|entry| entry.at(made.modified.main - 1));
    let was_live = prior.is_some_and(|prior| !prior.is_tombstone());
    let mut outcome = Outcome {
        made,
        before: before.map_or(Handle::NONE, |(_, value)| value),
        delta: i32::from(!made.is_tombstone()) - i32::from(was_live),
        is_new_key: found.is_err(),
        garbage: made.modified.main,
        split: None,
    };

    match found {
        Ok(index) => leaf.update(index, |entry| entry.push(made, change.value())),
        Err(index) => {
            let entry = Entry::new(made, change.value());
            outcome.garbage = entry.garbage();
            let split = leaf.insert(index, key, entry);
            outcome.split = split.map(|(separator, right)| Split {
                separator,
                right: Node::Leaf(right),
            });
        }
    }

    Some(outcome)
}

fn leaf_range<const N: usize>(leaf: &Leaf<N>, span: Span<'_>) -> (usize, usize) {
    let low = span.from.map_or(0, |from| leaf.lower_bound(from));
    let high = span.to.map_or(leaf.len(), |to| leaf.lower_bound(to));
    (low, high.max(low))
}

impl<const N: usize> Inner<N> {
    fn new(only: Node<N>) -> Inner<N> {
        let mut inner = Inner {
            separators: Separators::new(),
            live: [0; N],
            newest: [0; N],
            changed: [0; N],
            garbage: [0; N],
            children: vec![only],
            log: None,
        };
        inner.summarise(0);
        inner
    }

    fn live(&self) -> u32 {
        self.live[..self.children.len()].iter().sum()
    }

    fn garbage(&self) -> i64 {
        let log = self.log.as_ref().map_or(i64::MAX, Log::droppable);
        let children = self.garbage[..self.children.len()].iter();
        children.fold(log, |lowest, kid| lowest.min(*kid))
    }

    /// Returns the number of live keys below this node at `revision`. `None` if the node has no recorded key count for
    /// that revision.
    fn logged(&self, revision: i64) -> Option<u64> {
        self.log.as_ref()?.at(revision).map(u64::from)
    }

    fn child_live_at(&self, index: usize, revision: i64) -> u64 {
        if self.newest[index] <= revision {
            u64::from(self.live[index])
        } else {
            self.children[index].live_at(revision)
        }
    }

    /// True if no key below child `index` was live at `revision`. Returns false if finding out would be expensive.
    fn is_empty_at(&self, index: usize, revision: i64) -> bool {
        if self.newest[index] <= revision {
            return self.live[index] == 0;
        }
        match &self.children[index] {
            Node::Leaf(_) => false,
            Node::Inner(inner) => inner.logged(revision) == Some(0),
        }
    }

    /// The first and the last child that can hold keys of `span`.
    fn children(&self, span: Span<'_>) -> (usize, usize) {
        let first = span.from.map_or(0, |from| self.separators.child(from));
        let last = span.to.map(|to| self.separators.child(to));
        (first, last.unwrap_or(self.children.len() - 1))
    }

    fn count(&self, span: Span<'_>, revision: i64) -> u64 {
        let (first, last) = self.children(span);
        let of_child = |index: usize| {
            let span = span.of(index, first, last);
            if span.is_whole() {
                self.child_live_at(index, revision)
            } else {
                let settled = self.newest[index] <= revision;
                self.children[index].count(span, revision, settled)
            }
        };
        (first..=last).map(of_child).sum()
    }

    fn write(&mut self, write: &Write<'_>) -> Option<Outcome<N>> {
        let index = self.separators.child(write.key);
        let mut outcome = self.children[index].write(write)?;

        // A replayed change from before the last compaction is counted at the compaction revision, because earlier
        // revisions are never read. All such changes then share one entry in the log of key counts.
        let now = outcome.made.modified.main.max(write.compacted);
        self.changed[index] = self.changed[index].max(now);
        self.garbage[index] = self.garbage[index].min(outcome.garbage);
        if outcome.delta != 0 {
            self.live[index] = self.live[index].wrapping_add_signed(outcome.delta);
            self.newest[index] = now;
            if let Some(log) = &mut self.log {
                log.push(now, log.last().wrapping_add_signed(outcome.delta));
                outcome.garbage = outcome.garbage.min(log.droppable());
            }
        }

        if let Some(split) = outcome.split.take() {
            self.summarise(index);
            outcome.split = self.adopt(index + 1, split, now, write.compacted);
        }
        if let Some(split) = &outcome.split {
            let garbage = self.garbage().min(split.right.garbage());
            outcome.garbage = outcome.garbage.min(garbage);
        }

        Some(outcome)
    }

    /// Recomputes this node's summary of child `index`.
    fn summarise(&mut self, index: usize) {
        let child = &self.children[index];
        self.live[index] = child.live();
        self.newest[index] = child.newest();
        self.changed[index] = child.changed();
        self.garbage[index] = child.garbage();
    }

    /// Inserts a child at `index`. A full node splits: it keeps the lower children, and returns a new node with the
    /// others.
    fn adopt(
        &mut self,
        index: usize,
        split: Split<N>,
        now: i64,
        compacted: i64,
    ) -> Option<Split<N>> {
        if self.children.len() < N {
            self.insert_child(index, &split.separator, split.right);
            return None;
        }

        let (separator, mut right) = if index == N && split.right.len() == 1 {
            // Keys arrive in sorted order, so keep this node full instead of halving it.
            (split.separator, Inner::new(split.right))
        } else {
            let cut = N / 2;
            let (separator, mut right) = self.split_off(cut);
            if index <= cut {
                self.insert_child(index, &split.separator, split.right);
            } else {
                right.insert_child(index - cut, &split.separator, split.right);
            }
            (separator, right)
        };

        self.begin_log(now, compacted, REPLAY_LIMIT);
        right.begin_log(now, compacted, REPLAY_LIMIT);
        let right = Node::Inner(Box::new(right));
        Some(Split { separator, right })
    }

    /// Starts the log of live key counts after a node is split. A parent of leaves rebuilds its whole log from their
    /// versions. That would take too long for higher nodes, or with `limit` key creations and deletions. The log then
    /// starts at `now`, and earlier revisions are counted from the children.
    fn begin_log(&mut self, now: i64, compacted: i64, limit: usize) {
        let mut turns = Vec::new();
        for child in &self.children {
            if let Node::Leaf(leaf) = child {
                for entry in leaf.entries() {
                    entry.transitions(&mut turns, limit);
                }
            }
            if matches!(child, Node::Inner(_)) || turns.len() >= limit {
                self.log = Some(Log::starting(now, self.live()));
                return;
            }
        }

        self.log = Some(Log::replay(turns, compacted));
    }

    fn insert_child(&mut self, index: usize, separator: &[u8], child: Node<N>) {
        let len = self.children.len();
        self.separators.insert(index - 1, separator);
        if len == self.children.capacity() {
            self.children.reserve_exact(8.min(N - len));
        }
        self.children.insert(index, child);

        self.live.copy_within(index..len, index + 1);
        self.newest.copy_within(index..len, index + 1);
        self.changed.copy_within(index..len, index + 1);
        self.garbage.copy_within(index..len, index + 1);
        self.summarise(index);
    }

    fn remove_child(&mut self, index: usize) -> Node<N> {
        let len = self.children.len();
        if len > 1 {
            self.separators.remove(index.saturating_sub(1));
        }

        self.live.copy_within(index + 1..len, index);
        self.newest.copy_within(index + 1..len, index);
        self.changed.copy_within(index + 1..len, index);
        self.garbage.copy_within(index + 1..len, index);
        self.children.remove(index)
    }

    fn split_off(&mut self, cut: usize) -> (Vec<u8>, Inner<N>) {
        let (separator, separators) = self.separators.split_off(cut - 1);
        let len = self.children.len();
        let mut right = Inner {
            separators,
            live: [0; N],
            newest: [0; N],
            changed: [0; N],
            garbage: [0; N],
            children: self.children.split_off(cut),
            log: None,
        };

        right.live[..len - cut].copy_from_slice(&self.live[cut..len]);
        right.newest[..len - cut].copy_from_slice(&self.newest[cut..len]);
        right.changed[..len - cut].copy_from_slice(&self.changed[cut..len]);
        right.garbage[..len - cut].copy_from_slice(&self.garbage[cut..len]);
        self.children.shrink_to_fit();
        (separator, right)
    }

    fn absorb(&mut self, separator: &[u8], mut right: Inner<N>) {
        let len = self.children.len();
        let more = right.children.len();
        self.separators.append(separator, &right.separators);
        self.live[len..len + more].copy_from_slice(&right.live[..more]);
        self.newest[len..len + more].copy_from_slice(&right.newest[..more]);
        self.changed[len..len + more].copy_from_slice(&right.changed[..more]);
        self.garbage[len..len + more].copy_from_slice(&right.garbage[..more]);
        self.children.append(&mut right.children);

        self.log = match (&self.log, &right.log) {
            (Some(left), Some(right)) => Some(Log::sum(left, right)),
            _ => unreachable!("only the root has no log, and it has no neighbour"),
        };
    }

    fn compact(&mut self, revision: i64, allowed: &mut Allowance, freed: &mut Vec<Revision>) {
        if let Some(log) = &mut self.log {
            let blocks = log.trim(revision, allowed.nodes);
            allowed.nodes -= blocks;
        }

        let mut index = 0;
        while index < self.children.len() && !allowed.is_spent() {
            if self.garbage[index] > revision {
                index += 1;
                continue;
            }
            self.children[index].compact(revision, allowed, freed);
            self.garbage[index] = self.children[index].garbage();
            index = self.tidy(index);
        }
    }

    /// Removes child `index` if it is empty, or merges it with a sibling if both fit in three quarters of a node.
    /// Returns the index at which to continue. A merged child is visited again, because it may have garbage left.
    fn tidy(&mut self, index: usize) -> usize {
        if self.children[index].len() == 0 {
            self.remove_child(index);
            return index;
        }

        let fits =
            |a: usize, b: usize| self.children[a].len() + self.children[b].len() <= N * 3 / 4;
        if index > 0 && fits(index - 1, index) {
            self.join(index - 1);
            return index - 1;
        }
        if index + 1 < self.children.len() && fits(index, index + 1) {
            self.join(index);
        }
        index
    }

    /// Merges children `index` and `index + 1`.
    fn join(&mut self, index: usize) {
        let separator = self.separators.get(index).to_vec();
        let newest = self.newest[index].max(self.newest[index + 1]);
        let right = self.remove_child(index + 1);
        self.children[index].absorb(&separator, right);

        self.summarise(index);
        self.newest[index] = newest;
    }
}

#[inline]
pub(super) fn touch() {
    #[cfg(test)]
    touched::NODES.set(touched::NODES.get() + 1);
}

#[cfg(test)]
impl<const N: usize> Node<N> {
    /// Bytes of the node and everything below it.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.bytes(),
            Node::Inner(inner) => {
                let below: usize = inner.children.iter().map(Node::bytes).sum();
                let children = inner.children.capacity() * size_of::<Node<N>>();
                let log = inner.log.as_ref().map_or(0, Log::heap_bytes);
                size_of::<Inner<N>>() + children + inner.separators.heap_bytes() + log + below
            }
        }
    }

    pub(super) fn height(&self) -> usize {
        match self {
            Node::Leaf(_) => 1,
            Node::Inner(inner) => 1 + inner.children[0].height(),
        }
    }

    /// Panics unless every summary below is correct. `since` is the oldest revision that may be read.
    pub(super) fn check(&self, span: Span<'_>, since: i64, now: i64, root: bool) {
        match self {
            Node::Leaf(leaf) => {
                assert!(root || leaf.len() > 0, "empty leaf");
                leaf.check(span.from, span.to);
            }
            Node::Inner(inner) => inner.check(span, since, now, root),
        }
    }

    fn each_entry<'a>(&'a self, visit: &mut dyn FnMut(&'a Entry)) {
        match self {
            Node::Leaf(leaf) => leaf.entries().iter().for_each(visit),
            Node::Inner(inner) => inner.children.iter().for_each(|kid| kid.each_entry(visit)),
        }
    }
}

#[cfg(test)]
impl<const N: usize> Inner<N> {
    fn check(&self, span: Span<'_>, since: i64, now: i64, root: bool) {
        let len = self.children.len();
        assert!(
            len >= if root { 2 } else { 1 } && len <= N,
            "{len} children"
        );
        assert_eq!(self.separators.len(), len - 1);
        assert_eq!(
            self.log.is_none(),
            root,
            "every inner node but the root must have a log"
        );

        for (index, kid) in self.children.iter().enumerate() {
            assert_eq!(kid.height(), self.children[0].height());
            assert_eq!(
                self.live[index],
                kid.live(),
                "wrong number of live keys for a child"
            );
            assert!(self.newest[index] >= kid.newest(), "`newest` is too low");
            assert!(self.changed[index] >= kid.changed(), "`changed` is too low");
            assert!(
                self.garbage[index] <= kid.garbage(),
                "`garbage` is too high"
            );

            let from = index.checked_sub(1).map(|i| self.separators.get(i));
            let to = (index + 1 < len).then(|| self.separators.get(index));
            let span = Span {
                from: from.or(span.from),
                to: to.or(span.to),
            };
            kid.check(span, since, now, false);
        }

        if let Some(log) = &self.log {
            self.check_log(log, since, now);
        }
    }

    fn check_log(&self, log: &Log, since: i64, now: i64) {
        assert_eq!(log.last(), self.live(), "the log ends with a wrong count");
        for step in 0..=4 {
            let revision = since + (now - since) * step / 4;
            let mut live = 0;
            for kid in &self.children {
                kid.each_entry(&mut |entry| live += u32::from(entry.live_at(revision)));
            }
            if let Some(logged) = log.at(revision) {
                assert_eq!(logged, live, "a log at {revision} of {since}..={now}");
            }
        }
    }
}

/// Counts the nodes that reads and compactions visit, and the versions that splits replay, so that tests can measure
/// cost without a clock.
#[cfg(test)]
pub(super) mod touched {
    use std::cell::Cell;

    thread_local!(pub(crate) static NODES: Cell<usize> = const { Cell::new(0) });

    /// Returns the number of index nodes that `work` visits.
    pub(crate) fn by(work: impl FnOnce()) -> usize {
        NODES.set(0);
        work();
        NODES.get()
    }
}
