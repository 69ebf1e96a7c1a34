//! Sets of keys, stored as ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::KeyRange;

/// A set of keys, as a map from the start to the end of each range. The ranges neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRanges(BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl KeyRanges {
    /// The ranges in ascending order. They do not overlap.
    pub fn into_ranges(self) -> impl Iterator<Item = KeyRange> {
        let ranges = self.0.into_iter();
        ranges.map(|(start, end)| KeyRange { start, end })
    }

    /// Adds a key range, and merges it with the ranges that it overlaps or touches. Start and end keys are moved
    /// instead of copied where possible, because a key can be as long as a request.
    pub fn add(&mut self, range: KeyRange) {
        if range.is_empty() {
            return;
        }

        let KeyRange { start, mut end } = range;
        // Merge into the new range all existing ranges that start inside it or at its end.
        let after = (Bound::Excluded(&start[..]), Bound::Unbounded);
        while let Some((next, _)) = self.0.range::<[u8], _>(after).next()
            && end.as_ref().is_none_or(|end| next <= end)
        {
            let next = next.clone();
            let next_end = self.0.remove(&next).flatten();
            if is_later(&next_end, &end) {
                end = next_end;
                break;
            }
        }

        // If an existing range starts earlier and overlaps or touches the new range, extend the existing range.
        let until = (Bound::Unbounded, Bound::Included(&start[..]));
        if let Some((_, own)) = self.0.range_mut::<[u8], _>(until).next_back()
            && own.as_ref().is_none_or(|own| *own >= start)
        {
            if is_later(&end, own) {
                *own = end;
            }
            return;
        }

        self.0.insert(start, end);
    }

    /// Adds all ranges of `other`.
    pub fn join(&mut self, other: KeyRanges) {
        for (start, end) in other.0 {
            self.add(KeyRange { start, end });
        }
    }

    /// Returns the end of the range that contains `key`, if any.
    pub fn end_around(&self, key: &[u8]) -> Option<&Option<Vec<u8>>> {
        let until = (Bound::Unbounded, Bound::Included(key));
        let (_, end) = self.0.range::<[u8], _>(until).next_back()?;
        end.as_ref().is_none_or(|end| key < &end[..]).then_some(end)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.end_around(key).is_some()
    }

    /// Returns true if the set contains every possible key of `range`. An empty range is covered if its start key is.
    pub fn covers(&self, range: &KeyRange) -> bool {
        match (self.end_around(&range.start), &range.end) {
            (Some(None), _) => true,
            (Some(Some(own)), Some(end)) => end <= own,
            (Some(Some(_)), None) | (None, _) => false,
        }
    }
}

/// Returns true if a range that ends at `end` reaches further than one that ends at `other`. `None` means no end.
fn is_later(end: &Option<Vec<u8>>, other: &Option<Vec<u8>>) -> bool {
    match (end, other) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(end), Some(other)) => end > other,
    }
}

/// Returns the first of `keys` in `[start, end)`.
pub fn first_within<'a>(
    keys: &BTreeSet<&'a [u8]>,
    start: &[u8],
    end: &Option<Vec<u8>>,
) -> Option<&'a [u8]> {
    let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    let mut within = keys.range::<[u8], _>((Bound::Included(start), end));
    within.next().copied()
}

#[cfg(test)]
mod tests {
    use kv_runtime::testing::seed::test_seed;

    use super::*;

    #[test]
    fn set_contains_exactly_the_added_ranges() {
        let ends: [&[u8]; 9] = [b"", b"\0", b"b", b"b\0", b"c", b"d", b"e", b"f", b"g"];
        let mut random = fastrand::Rng::with_seed(test_seed());
        for _ in 0..2000 {
            let (mut ranges, mut added) = (KeyRanges::default(), Vec::new());
            for _ in 0..random.usize(..8) {
                let start = ends[random.usize(2..ends.len())];
                let range = KeyRange::new(start, ends[random.usize(..ends.len())]);
                added.push(range.clone());
                ranges.add(range);
            }
            for key in ends {
                let expected = added.iter().any(|range| range.contains(key));
                assert_eq!(ranges.contains(key), expected, "{key:?} in {added:?}");
            }
            let stored: Vec<_> = ranges.0.iter().collect();
            let apart = |pair: &[(&Vec<u8>, &Option<Vec<u8>>)]| {
                pair[0].1.as_ref().is_some_and(|end| end < pair[1].0)
            };
            assert!(stored.windows(2).all(apart), "{stored:?}");
        }
    }

    #[test]
    fn adjacent_ranges_cover_a_range_together() {
        type Pair = (&'static [u8], &'static [u8]);
        let cases: &[(&[Pair], Pair, bool)] = &[
            (&[(b"a", b"b"), (b"b", b"c")], (b"a", b"c"), true),
            (&[(b"a", b"b"), (b"b", b"c")], (b"a", b"c\0"), false),
            (&[(b"a", b"b"), (b"c", b"d")], (b"a", b"d"), false),
            (&[(b"a", b"b"), (b"b", b"c")], (b"a", b"\0"), false),
            (&[(b"c", b"d"), (b"d", b"\0")], (b"c", b"\0"), true),
            (&[(b"c", b"d"), (b"d", b"\0")], (b"\xff", b""), true),
            (&[(b"k", b"")], (b"k", b"k\0"), true),
            (&[(b"k", b"")], (b"k", b"k\0\0"), false),
            (&[(b"k", b""), (b"k\0", b"")], (b"k", b"k\0\0"), true),
            (&[(b"k", b"")], (b"k", b"\0"), false),
            (&[(b"a", b"c")], (b"b", b"a"), true),
            (&[(b"a", b"c")], (b"c", b"a"), false),
            (&[], (b"a", b"a"), false),
        ];
        for (held, (key, end), covered) in cases {
            let mut ranges = KeyRanges::default();
            for (key, end) in *held {
                ranges.add(KeyRange::new(key, end));
            }
            let range = KeyRange::new(key, end);
            assert_eq!(ranges.covers(&range), *covered, "{range:?} in {held:?}");
        }
    }

    #[test]
    fn merging_does_not_copy_the_bounds_that_stay() {
        let range = KeyRange::new(&[b'a'; 1000], &[b'c'; 1000]);
        let addresses = |start: &[u8], end: &Option<Vec<u8>>| {
            (start.as_ptr(), end.as_ref().map(|end| end.as_ptr()))
        };
        let before = addresses(&range.start, &range.end);
        let mut ranges = KeyRanges::default();
        ranges.add(range);
        ranges.add(KeyRange::new(b"b", b"c"));
        let (start, end) = ranges.0.first_key_value().expect("one range");
        assert_eq!(addresses(start, end), before);
        ranges.add(KeyRange::new(b"a", b"b"));
        let (start, end) = ranges.0.first_key_value().expect("one range");
        assert_eq!((ranges.0.len(), &start[..]), (1, &b"a"[..]));
        assert_eq!(addresses(start, end).1, before.1);
    }
}
