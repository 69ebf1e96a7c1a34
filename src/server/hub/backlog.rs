//! The unsynced watchers, in one queue per stream.
//!
//! While its outbox is full, a stream is skipped ("parked"). This is tracked per stream, because a stream may have very
//! many watchers.
//!
//! Slices of history start alternately at the lowest revision, and at the longest waiting stream of the next client. The
//! first rule lets watchers reach the same revision, so that they share slices. The second rule prevents a flood of
//! watches from blocking others. It serves addresses in turn, and the connections of each address.
//!
//! A stream is in `ready` and in `waiting` exactly once if it has watchers and is not parked, and otherwise not at all.

use std::collections::{BTreeSet, HashMap};

/// The group of a stream's address, and a number that identifies its connection.
pub(crate) type Client = (usize, usize);

#[derive(Default)]
pub(crate) struct Backlog {
    queues: HashMap<u64, Queue>,
    /// The streams that can receive history now, as pairs of revision and stream ID. The revision is the lowest one
    /// that a watcher of the stream needs, and determines the order.
    ready: BTreeSet<(i64, u64)>,
    /// The same streams, as their client, [`Queue::since`] and stream ID.
    waiting: BTreeSet<(Client, u64, u64)>,
    /// The group of addresses that was selected last, and the connection that was selected last in each group.
    last_group: usize,
    last_connections: HashMap<usize, usize>,
    /// The number of calls of [`Backlog::select`].
    slices: u64,
    /// The position in `ready` at which the current slice starts.
    start: (i64, u64),
}

/// The unsynced watchers of one stream, ordered by their next revision.
#[derive(Default)]
struct Queue {
    watchers: BTreeSet<(i64, usize)>,
    client: Client,
    is_parked: bool,
    /// The number of the slice at which the stream was last queued, served or parked.
    since: u64,
}

impl Queue {
    fn position(&self, stream: u64) -> Option<(i64, u64)> {
        let (next, _) = self.watchers.first()?;
        (!self.is_parked).then_some((*next, stream))
    }
}

impl Backlog {
    /// Adds an unsynced watcher to its stream's queue. Returns false if the watcher is already queued.
    pub(crate) fn insert(&mut self, client: Client, stream: u64, next: i64, id: usize) -> bool {
        self.change(stream, |queue| {
            queue.client = client;
            queue.watchers.insert((next, id))
        })
    }

    pub(crate) fn remove(&mut self, stream: u64, next: i64, id: usize) {
        self.change(stream, |queue| queue.watchers.remove(&(next, id)));
    }

    /// Stops sending history to a stream until it is resumed. The caller must ensure that the stream's response queue
    /// notifies the hub when it has drained.
    pub(crate) fn park(&mut self, stream: u64) {
        let now = self.slices;
        self.change(stream, |queue| (queue.is_parked, queue.since) = (true, now));
    }

    pub(crate) fn resume(&mut self, stream: u64) {
        self.change(stream, |queue| queue.is_parked = false);
    }

    /// Selects the stream for the next slice. Returns the lowest revision that it needs, and its ID. Skips streams that
    /// wait for their response queue to drain.
    pub(crate) fn select(&mut self) -> Option<(i64, u64)> {
        let lowest = *self.ready.first()?;
        self.slices += 1;
        self.start = match self.slices % 2 {
            1 => lowest,
            _ => {
                let stream = self.next_stream()?;
                self.queues[&stream].position(stream)?
            }
        };
        Some(self.start)
    }

    /// Moves on to the next client, and returns its stream that has waited longest.
    fn next_stream(&mut self) -> Option<u64> {
        let first_from = |client: Client| self.waiting.range((client, 0, 0)..).next().copied();
        let first = first_from((self.last_group + 1, 0)).or_else(|| first_from((0, 0)))?;
        let (group, _) = first.0;
        let last = self.last_connections.get(&group);
        let next = last.and_then(|last| first_from((group, last + 1)));
        let ((_, connection), _, stream) = next.filter(|entry| entry.0.0 == group).unwrap_or(first);
        self.last_group = group;
        self.last_connections.insert(group, connection);
        Some(stream)
    }

    /// Removes and returns the unsynced watcher with the lowest next revision that is at least the selected one, and
    /// before `to`.
    pub(crate) fn pop(&mut self, to: i64) -> Option<(i64, usize)> {
        let first = self.ready.range(self.start..).next();
        let (_, stream) = *first.filter(|(next, _)| *next < to)?;
        let now = self.slices;
        self.change(stream, |queue| {
            queue.since = now;
            queue.watchers.pop_first()
        })
    }

    /// Changes one stream's queue of unsynced watchers. Then updates that stream's position in the order in which
    /// streams receive history.
    fn change<T>(&mut self, stream: u64, change: impl FnOnce(&mut Queue) -> T) -> T {
        let queue = self.queues.entry(stream).or_insert(Queue {
            since: self.slices,
            ..Queue::default()
        });
        if let Some(position) = queue.position(stream) {
            self.waiting.remove(&(queue.client, queue.since, stream));
            let was_ready = self.ready.remove(&position);
            debug_assert!(was_ready, "a stream is ready at its lowest revision");
        }
        let changed = change(queue);
        if let Some(position) = queue.position(stream) {
            self.waiting.insert((queue.client, queue.since, stream));
            let is_new = self.ready.insert(position);
            debug_assert!(is_new, "a stream is in `ready` at most once");
        }
        if queue.watchers.is_empty() {
            self.queues.remove(&stream);
        }
        changed
    }

    #[cfg(test)]
    fn take(&mut self, to: i64, most: usize) -> Vec<(i64, usize)> {
        std::iter::from_fn(|| self.pop(to)).take(most).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.ready.is_empty() && self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parked_stream_keeps_its_watchers_and_blocks_no_other_stream() {
        let mut backlog = Backlog::default();
        for (stream, next, id) in [(1, 5, 0), (2, 3, 1), (1, 4, 2), (2, 9, 3)] {
            assert!(backlog.insert((0, 0), stream, next, id));
        }
        assert_eq!(backlog.select(), Some((3, 2)));
        backlog.park(2);
        assert!(!backlog.insert((0, 0), 2, 3, 1));
        assert!(backlog.insert((0, 0), 2, 2, 4));
        assert_eq!(backlog.select(), Some((4, 1)));
        assert_eq!(backlog.take(5, 9), [(4, 2)]);
        backlog.resume(2);
        backlog.remove(2, 3, 1);
        assert_eq!(backlog.select(), Some((2, 2)));
        assert_eq!(backlog.take(10, 2), [(2, 4), (5, 0)]);
        assert_eq!(backlog.take(10, 2), [(9, 3)]);
        assert!(backlog.is_empty());
    }

    #[test]
    fn a_flood_of_old_watches_does_not_block_a_later_one() {
        let mut backlog = Backlog::default();
        backlog.insert((0, 0), 1, 9000, 0);
        let mut taken = Vec::new();
        for id in 1..=2 {
            backlog.insert((0, 0), 1 + id as u64, 1, id);
            let (from, _) = backlog.select().expect("a stream");
            taken.extend(backlog.take(from + 1000, 512));
        }
        assert_eq!(taken, [(1, 1), (9000, 0)]);
    }

    #[test]
    fn a_flood_of_streams_does_not_block_another_connection_or_address() {
        let mut backlog = Backlog::default();
        for stream in 1..=100 {
            backlog.insert((5, 1), stream, 1, stream as usize);
        }
        backlog.insert((5, 2), 101, 9000, 101);
        backlog.insert((6, 3), 102, 8000, 102);
        let mut served = Vec::new();
        for _ in 0..6 {
            let (from, _) = backlog.select().expect("a stream");
            served.extend(backlog.take(from + 1, 1).into_iter().map(|(_, id)| id));
        }
        assert!(served.contains(&101) && served.contains(&102), "{served:?}");
    }
}
