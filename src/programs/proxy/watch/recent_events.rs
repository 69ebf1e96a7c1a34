//! The recent events of one range, shared by all its watchers.
//!
//! A reader's position is the next revision that it needs. The buffer is complete from [`RecentEvents::from`] on. A reader
//! at or after that revision gets every later event once and in order.

use std::collections::VecDeque;
use std::sync::Arc;

use kv_api::etcdserverpb::WatchResponse;
use kv_overload::{Account, Charge, Kind};

use super::batch::{Batch, revision};

/// Bytes of events to keep for slow readers. The newest batch may be larger, if the budget has memory for it.
const KEPT_BYTES: usize = 1 << 20;
/// Bytes of events to keep once all readers have read them, so that a watcher can join although it lags a little.
const READ_BYTES: usize = 32 << 10;

pub(crate) struct RecentEvents {
    /// The first revision from which the buffer has all events of its range.
    from: i64,
    /// The next revision that is expected from the cluster. All earlier events have been received.
    next: i64,
    batches: VecDeque<Arc<Batch>>,
    charge: Charge,
}

impl RecentEvents {
    pub(crate) fn new(from: i64, account: &Arc<Account>) -> RecentEvents {
        RecentEvents {
            from,
            next: from,
            batches: VecDeque::new(),
            charge: account.charge(Kind::Events),
        }
    }

    /// Returns true if this buffer has every event that a watcher needs from revision `next` on.
    pub(crate) fn covers(&self, next: i64) -> bool {
        next >= self.from
    }

    /// Appends the events of a response, except those that were already received.
    pub(crate) fn push(&mut self, response: WatchResponse) {
        let header = response.header.unwrap_or_default();
        let mut events = response.events;
        events.retain(|event| revision(event) >= self.next);
        if events.is_empty() {
            return;
        }

        let batch = Batch::new(header, events);
        debug_assert!(batch.last >= self.next, "batches are not in order");
        self.next = batch.last + 1;
        self.charge.set(self.charge.bytes() + batch.bytes);
        self.batches.push_back(Arc::new(batch));
        self.evict(KEPT_BYTES);
    }

    /// Discards all buffered events. Watchers that have not read them yet can no longer use this buffer.
    pub(crate) fn clear(&mut self) {
        self.from = self.next;
        self.batches = VecDeque::new();
        self.charge.set(0);
    }

    /// Call this only when all readers have read all events.
    pub(crate) fn shrink(&mut self) {
        if self.charge.account().room(Kind::Events) == 0 {
            self.clear();
        } else {
            self.evict(READ_BYTES);
        }
    }

    /// Discards the oldest events. Their readers continue with their own watches on the cluster.
    fn evict(&mut self, kept_bytes: usize) {
        while (self.charge.bytes() > kept_bytes && self.batches.len() > 1
            || self.charge.account().room(Kind::Events) == 0)
            && let Some(oldest) = self.batches.pop_front()
        {
            self.charge.set(self.charge.bytes() - oldest.bytes);
            self.from = oldest.last + 1;
        }
    }

    /// Returns the first batch with events at or after revision `next`.
    pub(crate) fn read(&self, next: i64) -> Option<Arc<Batch>> {
        let at = self.batches.partition_point(|batch| batch.last < next);
        self.batches.get(at).cloned()
    }
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::ResponseHeader;
    use kv_api::mvccpb::{Event, KeyValue};

    use super::*;

    fn response(header: i64, revisions: &[i64], size: usize) -> WatchResponse {
        let event = |&mod_revision: &i64| Event {
            kv: Some(KeyValue {
                mod_revision,
                value: vec![7; size].into(),
                ..KeyValue::default()
            }),
            ..Event::default()
        };
        WatchResponse {
            header: Some(ResponseHeader {
                revision: header,
                ..ResponseHeader::default()
            }),
            events: revisions.iter().map(event).collect(),
            ..WatchResponse::default()
        }
    }

    /// Reads all events from `next` on, as a watcher does.
    fn read_from(recent: &RecentEvents, mut next: i64) -> Vec<i64> {
        let mut seen = Vec::new();
        while let Some(batch) = recent.read(next) {
            let revisions = batch.events.iter().map(|event| event.0);
            seen.extend(revisions.filter(|revision| *revision >= next));
            next = batch.last + 1;
        }
        seen
    }

    #[test]
    fn reader_gets_every_later_event_once() {
        let mut recent = RecentEvents::new(5, &Arc::default());
        recent.push(response(9, &[5, 7], 1));
        // After a reconnect, the cluster repeats a revision.
        recent.push(response(9, &[7, 8], 1));
        recent.push(response(15, &[13, 15], 1));
        let cases: &[(i64, &[i64])] = &[
            (5, &[5, 7, 8, 13, 15]),
            (6, &[7, 8, 13, 15]),
            (8, &[8, 13, 15]),
            (9, &[13, 15]),
            (14, &[15]),
            (16, &[]),
        ];
        for (next, seen) in cases {
            assert!(recent.covers(*next));
            assert_eq!(read_from(&recent, *next), *seen, "from {next}");
        }
        assert!(!recent.covers(4));
    }

    #[test]
    fn evicted_revisions_are_not_covered() {
        let mut recent = RecentEvents::new(1, &Arc::default());
        for revision in 1..=10 {
            recent.push(response(revision, &[revision], KEPT_BYTES / 4));
        }
        let from = (1..).find(|next| recent.covers(*next)).expect("the end");
        assert!((5..10).contains(&from), "{from}");
        assert_eq!(read_from(&recent, from), (from..=10).collect::<Vec<_>>());
        recent.push(response(11, &[11], 2 * KEPT_BYTES));
        assert!(!recent.covers(10));
        assert_eq!(read_from(&recent, 11), [11]);
        recent.clear();
        assert!(!recent.covers(11) && recent.covers(12));
        assert!(read_from(&recent, 11).is_empty());
    }

    #[test]
    fn buffers_stay_within_the_budget_for_events() {
        let [account] = kv_overload::testing::accounts(10 << 20);
        let mut buffers: Vec<_> = (0..100).map(|_| RecentEvents::new(1, &account)).collect();
        for recent in &mut buffers {
            recent.push(response(1, &[1], KEPT_BYTES));
        }
        assert!(buffers[0].covers(1) && !buffers[99].covers(1));
        assert!(account.used(Kind::Events) <= 10 << 20);
        buffers.iter_mut().for_each(RecentEvents::shrink);
        assert!(account.room(Kind::Events) > 0);
    }

    #[test]
    fn events_that_all_readers_have_read_take_little_memory() {
        let [account] = kv_overload::testing::accounts(16 << 30);
        let mut recent = RecentEvents::new(1, &account);
        for revision in 1..=500 {
            recent.push(response(revision, &[revision], 1000));
        }
        assert!(recent.covers(1));

        recent.shrink();
        assert!(recent.charge.bytes() <= READ_BYTES);
        assert!(!recent.covers(1) && recent.covers(490));
    }
}
