//! Finds the events of a key range in a slice of history.
//!
//! A deletion lists its keys in ascending order. So a binary search finds a watcher's events even among millions.

use std::ops::Range;
use std::sync::Arc;

use crate::mvcc::Event;
use crate::proto::KeyRange;

/// Events, split into runs with ascending keys.
pub struct Runs<'a>(Vec<&'a [Arc<Event>]>);

impl<'a> Runs<'a> {
    pub fn new(events: &'a [Arc<Event>]) -> Runs<'a> {
        Runs(events.chunk_by(|a, b| a.kv.key <= b.kv.key).collect())
    }

    /// Returns the cost of one [`Runs::find`]. `weight` is the cost of a comparison with the key of an event.
    pub fn search_weight(&self, weight: fn(&Event) -> usize) -> usize {
        let costs = self.0.iter().map(|run| {
            let heaviest = run.iter().map(|event| weight(event)).max().unwrap_or(0);
            heaviest * (1 + run.len().ilog2() as usize)
        });
        costs.sum()
    }

    /// Returns the positions of the events whose keys are in `range`, in ascending order.
    pub fn find(&self, range: &KeyRange) -> Vec<Range<usize>> {
        let (mut found, mut offset) = (Vec::new(), 0);
        for run in &self.0 {
            let from = run.partition_point(|event| event.kv.key[..] < range.start[..]);
            let count = run[from..].partition_point(|event| range.contains(&event.kv.key));
            if count > 0 {
                found.push(offset + from..offset + from + count);
            }
            offset += run.len();
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::mvccpb::KeyValue;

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
        let runs = Runs::new(&events);
        for (start, end) in [("b", ""), ("aa", "c"), ("c", "\0"), ("c", "a"), ("e", "")] {
            let range = KeyRange::new(start.as_bytes(), end.as_bytes());
            let scanned = (0..events.len()).filter(|at| range.contains(&events[*at].kv.key));
            let found = runs.find(&range).into_iter().flatten();
            assert!(found.eq(scanned), "{start:?} {end:?}");
        }
    }
}
