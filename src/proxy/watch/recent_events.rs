//! The recent events of one range, shared by all its watchers.
//!
//! A reader's position is the next revision that it needs. The buffer is complete from [`RecentEvents::from`] on. A reader
//! at or after that revision gets every later event once and in order.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kv_api::etcdserverpb::{ResponseHeader, WatchResponse};
use kv_api::mvccpb::Event;
use kv_net::flow::{Account, Charge, Kind};
use prost::Message;

/// Bytes of events to keep for slow readers. The newest batch may be larger, if the budget has memory for it.
const KEPT_BYTES: usize = 1 << 20;

/// The events of one response from the cluster. A revision is never split across batches.
pub(crate) struct Batch {
    pub(crate) header: ResponseHeader,
    pub(crate) events: Vec<Event>,
    /// The revision of the last event.
    pub(crate) last: i64,
    /// The events, encoded as the `events` field of a watch response.
    pub(crate) encoded: Bytes,
}

impl Batch {
    fn new(header: ResponseHeader, events: Vec<Event>) -> Batch {
        let only_events = WatchResponse {
            events,
            ..WatchResponse::default()
        };
        Batch {
            header,
            last: only_events.events.last().map_or(0, revision),
            encoded: only_events.encode_to_vec().into(),
            events: only_events.events,
        }
    }

    /// Estimates the memory of the batch, which has its events both encoded and decoded.
    fn memory(&self) -> usize {
        size_of::<Batch>() + 2 * self.encoded.len() + self.events.capacity() * size_of::<Event>()
    }

    /// Returns true if no event of the batch is older than revision `next`.
    pub(crate) fn is_all_from(&self, next: i64) -> bool {
        self.events
            .first()
            .is_none_or(|event| revision(event) >= next)
    }
}

pub(crate) fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

pub(crate) struct RecentEvents {
    /// The first revision from which the buffer has all events of its range.
    from: i64,
    /// The next revision that is expected from the cluster. All earlier events have been received.
    next: i64,
    batches: VecDeque<Arc<Batch>>,
    bytes: usize,
    charge: Charge,
}

impl RecentEvents {
    pub(crate) fn new(from: i64, account: &Arc<Account>) -> RecentEvents {
        RecentEvents {
            from,
            next: from,
            batches: VecDeque::new(),
            bytes: 0,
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
        self.bytes += batch.encoded.len();
        self.charge.set(self.charge.bytes() + batch.memory());
        self.batches.push_back(Arc::new(batch));
        self.evict();
    }

    /// Discards all buffered events. Watchers that have not read them yet can no longer use this buffer.
    pub(crate) fn clear(&mut self) {
        self.from = self.next;
        self.batches = VecDeque::new();
        self.bytes = 0;
        self.charge.set(0);
    }

    /// Call this only when all readers have read all events.
    pub(crate) fn clear_if_memory_is_short(&mut self) {
        if self.charge.account().room(Kind::Events) == 0 {
            self.clear();
        }
    }

    fn is_too_large(&self) -> bool {
        let account = self.charge.account();
        match self.batches.len() {
            0 => false,
            1 => account.room(Kind::Events) == 0,
            _ => self.bytes > KEPT_BYTES || account.room(Kind::Events) == 0,
        }
    }

    /// Discards the oldest events. Their readers continue with their own watches on the cluster.
    fn evict(&mut self) {
        while self.is_too_large() {
            if let Some(oldest) = self.batches.pop_front() {
                self.bytes -= oldest.encoded.len();
                self.charge.set(self.charge.bytes() - oldest.memory());
                self.from = oldest.last + 1;
            }
        }
        debug_assert!(self.from <= self.next);
    }

    /// Returns the first batch with events at or after revision `next`.
    pub(crate) fn read(&self, next: i64) -> Option<Arc<Batch>> {
        let at = self.batches.partition_point(|batch| batch.last < next);
        self.batches.get(at).cloned()
    }
}

#[cfg(test)]
mod tests {
    use kv_api::mvccpb::KeyValue;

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
            let revisions = batch.events.iter().map(revision);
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
        let [account] = kv_net::testing::accounts(100 << 20);
        let mut buffers: Vec<_> = (0..100).map(|_| RecentEvents::new(1, &account)).collect();
        for recent in &mut buffers {
            recent.push(response(1, &[1], KEPT_BYTES));
        }
        assert!(buffers[0].covers(1) && !buffers[99].covers(1));
        assert!(account.used(Kind::Events) <= 11 << 20);
        buffers
            .iter_mut()
            .for_each(RecentEvents::clear_if_memory_is_short);
        assert!(account.room(Kind::Events) > 0);
    }
}
