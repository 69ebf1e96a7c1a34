//! Finds the events of a key range in a slice of history, by a binary search.

use std::sync::Arc;

use kv_api::KeyRange;
use kv_state::mvcc::Event;

pub(crate) struct ByKey<'a> {
    events: &'a [Arc<Event>],
    /// The positions of the events, ordered by key.
    order: Vec<usize>,
}

impl<'a> ByKey<'a> {
    /// Takes linear time for a deletion, because that lists its keys in ascending order.
    pub(crate) fn new(events: &'a [Arc<Event>]) -> ByKey<'a> {
        let mut order = Vec::from_iter(0..events.len());
        order.sort_by_key(|at| &events[*at].kv.key);
        ByKey { events, order }
    }

    /// Returns the positions of the events whose keys are in `range`, in ascending order.
    pub(crate) fn find(&self, range: &KeyRange) -> Vec<usize> {
        let key = |at: &usize| &self.events[*at].kv.key[..];
        let rest = &self.order[self.order.partition_point(|at| *key(at) < range.start[..])..];
        let mut found = rest[..rest.partition_point(|at| range.contains(key(at)))].to_vec();
        found.sort_unstable();
        found
    }
}

#[cfg(test)]
mod tests {
    use kv_api::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn a_search_finds_the_same_events_as_a_scan() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut key = || vec![random.u8(b'a'..=b'd'); random.usize(1..=2)];
        let events = std::iter::repeat_with(|| {
            Arc::new(Event::put(KeyValue {
                key: key().into(),
                ..KeyValue::default()
            }))
        });
        let events: Vec<Arc<Event>> = events.take(500).collect();
        let sorted = ByKey::new(&events);
        for (start, end) in [("b", ""), ("aa", "c"), ("c", "\0"), ("c", "a"), ("e", "")] {
            let range = KeyRange::new(start.as_bytes(), end.as_bytes());
            let scanned = (0..events.len()).filter(|at| range.contains(&events[*at].kv.key));
            let found = sorted.find(&range).into_iter();
            assert!(found.eq(scanned), "{start:?} {end:?}");
        }
    }
}
