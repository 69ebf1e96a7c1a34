//! The unsynced watchers, and the order in which their streams get slices of history.
//!
//! A fair queue selects the stream. The slice starts at the lowest revision that this stream needs, and its client pays
//! for the events that are read. The watchers of other streams share the slice if it has their next revision. So
//! watchers that resume from about the same revision, as after a failover, soon advance together.
//!
//! Watchers that are over a slice apart would advance at the same speed, and each would read the history on its own.
//! So a *sweep* goes through the streams in the order of their revisions, with slices that no client pays for. The
//! streams that it reaches continue together, and the history is read a few times, however many need it.
//!
//! Two limits keep the sweep from starving the clients that pay. It never gets two slices in a row. And it must earn
//! its work: whenever a paid slice starts ahead of a waiting stream, the sweep may do as much work as that slice took.
//!
//! A stream is parked while its outbox is not [ready](Outbox::is_ready). Each stream in `queues` is either parked, or
//! selected, or in `order` once.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::task::{Wake, Waker};

use kv_overload::FairQueue;
use kv_streams::outbox::Outbox;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::watcher::Watcher;

pub(crate) struct UnsyncedWatchers {
    queues: HashMap<u64, Queue>,
    /// The streams that wait for a slice, and since when.
    order: FairQueue<(u64, Instant)>,
    /// The streams that have watchers and are not parked, by the lowest revision that they need.
    ready: BTreeSet<(i64, u64)>,
    /// The first revision of the current slice, and the stream that pays for it.
    selected: (i64, u64),
    /// The work that the sweep has earned and not done yet, in the unit of `cost`.
    sweep_credit: isize,
    /// The first revision of the sweep's last slice.
    swept: i64,
    /// The work for the current slice, in events and watchers.
    pub(crate) cost: usize,
    /// The parked streams that have become ready. A stream sends its ID once each time it is parked.
    resume: mpsc::UnboundedSender<u64>,
    resumed: mpsc::UnboundedReceiver<u64>,
}

/// The unsynced watchers of one stream, ordered by their next revision.
struct Queue {
    outbox: Arc<Outbox>,
    watchers: BTreeSet<(i64, usize)>,
    is_parked: bool,
}

impl Queue {
    fn position(&self, stream: u64) -> Option<(i64, u64)> {
        let (next, _) = self.watchers.first()?;
        (!self.is_parked).then_some((*next, stream))
    }
}

/// Resumes a parked stream.
struct Resume(u64, mpsc::UnboundedSender<u64>);

impl Wake for Resume {
    fn wake(self: Arc<Resume>) {
        // Ignore a send error: the hub has stopped.
        let _ = self.1.send(self.0);
    }
}

/// The IDs of streams start at 1.
const NO_STREAM: u64 = 0;
const NONE_SELECTED: (i64, u64) = (0, NO_STREAM);

impl Default for UnsyncedWatchers {
    fn default() -> UnsyncedWatchers {
        let (resume, resumed) = mpsc::unbounded_channel();
        UnsyncedWatchers {
            queues: HashMap::new(),
            order: FairQueue::new(),
            ready: BTreeSet::new(),
            selected: NONE_SELECTED,
            sweep_credit: 0,
            swept: 0,
            cost: 0,
            resume,
            resumed,
        }
    }
}

impl UnsyncedWatchers {
    /// Adds an unsynced watcher. Returns false if it is already queued.
    pub(crate) fn insert(&mut self, id: usize, watcher: &Watcher) -> bool {
        let stream = watcher.stream;
        let outbox = &watcher.outbox;
        self.queues.entry(stream).or_insert_with(|| {
            self.order
                .push(outbox.account().clone(), (stream, Instant::now()));
            Queue {
                outbox: outbox.clone(),
                watchers: BTreeSet::new(),
                is_parked: false,
            }
        });
        self.change(stream, |queue| queue.watchers.insert((watcher.next, id))) == Some(true)
    }

    pub(crate) fn remove(&mut self, stream: u64, next: i64, id: usize) {
        self.change(stream, |queue| queue.watchers.remove(&(next, id)));
    }

    /// Forgets a stream that has no watchers left.
    pub(crate) fn close(&mut self, stream: u64) {
        if let Some(queue) = self.queues.remove(&stream) {
            queue.outbox.release();
        }
    }

    /// Waits until a parked stream has become ready. Cancel safe.
    pub(crate) async fn wait(&mut self) {
        if let Some(stream) = self.resumed.recv().await {
            self.enqueue(stream, 0);
        }
    }

    /// Puts a stream that was parked or selected back into the fair queue, and lets its client pay `cost`.
    fn enqueue(&mut self, stream: u64, cost: usize) {
        let resume = |queue: &mut Queue| {
            queue.is_parked = false;
            queue.outbox.account().clone()
        };
        if let Some(account) = self.change(stream, resume) {
            self.order.push(account.clone(), (stream, Instant::now()));
            self.order.spend(&account, cost as u64);
        }
    }

    /// Ends the current slice, and selects the stream for the next one. Returns the lowest revision that the stream
    /// needs, and its outbox.
    pub(crate) fn select(&mut self) -> Option<(i64, Arc<Outbox>)> {
        let (from, served) = std::mem::replace(&mut self.selected, NONE_SELECTED);
        let cost = std::mem::take(&mut self.cost);
        let was_unpaid = from > 0 && served == NO_STREAM;
        if was_unpaid {
            self.sweep_credit -= cost.max(1) as isize;
        } else if self.ready.first().is_some_and(|(next, _)| *next < from) {
            self.sweep_credit += cost as isize;
        }

        self.enqueue(served, cost);
        while let Ok(stream) = self.resumed.try_recv() {
            self.enqueue(stream, 0);
        }

        if self.sweep_credit > 0
            && !was_unpaid
            && let Some((from, outbox)) = self.next_of_sweep()
        {
            // The stream stays in the fair queue.
            self.selected = (from, NO_STREAM);
            self.swept = from;
            return Some((from, outbox));
        }

        while let Some((account, (stream, since))) = self.order.pop() {
            let queue = self.queues.get(&stream);
            let Some((queue, position)) = queue.zip(queue.and_then(|queue| queue.position(stream)))
            else {
                self.close(stream);
                continue;
            };

            let resume = Arc::new(Resume(stream, self.resume.clone()));
            if queue.outbox.is_ready(resume.into()) {
                account.flow().note_wait(since.elapsed());
                self.selected = position;
                return Some((position.0, queue.outbox.clone()));
            }
            self.change(stream, |queue| queue.is_parked = true);
        }
        None
    }

    /// Returns the next revision that a stream with a ready outbox needs, and that outbox. After the last such stream,
    /// the sweep starts again with the first.
    fn next_of_sweep(&self) -> Option<(i64, Arc<Outbox>)> {
        let position = (self.swept + 1, NO_STREAM);
        let ahead = self.ready.range(position..);
        let behind = self.ready.range(..position);
        ahead.chain(behind).find_map(|(from, stream)| {
            let outbox = &self.queues.get(stream)?.outbox;
            // The stream is not parked, so this replaces no waker.
            let is_ready = outbox.is_ready(Waker::noop().clone());
            is_ready.then(|| (*from, outbox.clone()))
        })
    }

    /// Removes and returns a watcher whose next revision is in the current slice, which ends before `to`. The watchers
    /// of the selected stream come first.
    pub(crate) fn pop(&mut self, to: i64) -> Option<usize> {
        let (from, selected) = self.selected;
        let first_of = |stream: u64| {
            let &(next, id) = self
                .queues
                .get(&stream)?
                .watchers
                .range((from, 0)..)
                .next()?;
            (next < to).then_some((stream, next, id))
        };

        let other = || first_of(self.ready.range((from, 0)..).next()?.1);
        let (stream, next, id) = first_of(selected).or_else(other)?;
        self.remove(stream, next, id);
        self.cost += 1;
        Some(id)
    }

    /// Changes the queue of a stream, if it has one, and updates its position in `ready`.
    fn change<T>(&mut self, stream: u64, change: impl FnOnce(&mut Queue) -> T) -> Option<T> {
        let queue = self.queues.get_mut(&stream)?;
        if let Some(position) = queue.position(stream) {
            let was_ready = self.ready.remove(&position);
            debug_assert!(was_ready, "a stream is ready at its lowest revision");
        }

        let changed = change(queue);
        self.ready.extend(queue.position(stream));
        Some(changed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }
}
