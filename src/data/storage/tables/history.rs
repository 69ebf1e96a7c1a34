//! The table of revisions: a list of segments in key order, which do not overlap.
//!
//! New records have higher keys than all earlier ones, and go to the last segment. No record is ever changed.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kv_interfaces::Fault;
use kv_interfaces::tables::{Pair, Result, ScanLimit};

use super::segment::{Block, Entry, KEY_BYTES, Key, Segment};

/// A clone shares the segments, and a change copies the one that it changes. So readers need no lock.
#[derive(Clone, Default)]
pub(super) struct History {
    /// Each segment has at least one block.
    pub segments: Vec<Arc<Segment>>,
    /// The highest key that was ever stored.
    pub newest: Key,
}

/// A number of bytes in segments, and how many of them belong to deleted records.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub total: u64,
    pub dead: u64,
}

impl Usage {
    fn of(segments: &[Arc<Segment>]) -> Usage {
        Usage {
            total: segments.iter().map(|one| u64::from(one.length)).sum(),
            dead: segments.iter().map(|one| u64::from(one.dead)).sum(),
        }
    }

    pub(super) fn live(self) -> u64 {
        self.total - self.dead
    }

    pub(super) fn is_half_dead(self) -> bool {
        self.dead >= self.live()
    }
}

/// The block that [`History::get`] has read last, with its segment and its live records.
pub(super) type LastBlock = Option<(Arc<Segment>, Bytes, Vec<Entry>)>;

impl History {
    pub(super) fn usage(&self) -> Usage {
        Usage::of(&self.segments)
    }

    /// Returns the position of the only segment that can have `key`.
    fn segment_of(&self, key: &[u8]) -> usize {
        let begins_before = |segment: &Arc<Segment>| &segment.blocks[0].first[..] <= key;
        self.segments
            .partition_point(begins_before)
            .saturating_sub(1)
    }

    pub(super) fn get(&self, key: &[u8], last: &mut LastBlock) -> Result<Option<Bytes>> {
        last.take_if(|(_, _, entries)| entries.iter().all(|entry| entry.key != key));
        let (segment, block, entries) = match (last, self.segments.get(self.segment_of(key))) {
            (Some(last), _) => last,
            (last, Some(segment)) => {
                let (block, entries) = segment.read(segment.block_of(key))?;
                last.insert((segment.clone(), block, entries))
            }
            (None, None) => return Ok(None),
        };

        let Some(entry) = entries.iter().find(|entry| entry.key == key) else {
            return Ok(None);
        };

        // A cached value must not keep a much larger block in memory.
        let value = segment.value(block, entry)?;
        Ok(Some(if value.len() < block.len() / 8 * 7 {
            Bytes::copy_from_slice(&value)
        } else {
            value
        }))
    }

    /// See [`View::scan_page`](kv_interfaces::tables::View::scan_page). `value` takes a record's value from its block.
    pub(super) fn scan(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        mut budget: ScanLimit,
        value: fn(&Segment, &Bytes, &Entry) -> Result<Bytes>,
    ) -> Result<Vec<Pair>> {
        // A start after a checkpoint must not read the newest block, which may be damaged.
        if from > &self.newest[..] {
            return Ok(Vec::new());
        }

        let is_after = |key: &Key| to.is_some_and(|to| &key[..] >= to);
        // The keys share one allocation.
        let mut keys = Vec::new();
        let mut values = Vec::new();
        'scan: for segment in &self.segments[self.segment_of(from)..] {
            for number in segment.block_of(from)..segment.blocks.len() {
                if budget.is_spent() || is_after(&segment.blocks[number].first) {
                    break 'scan;
                }
                let (block, entries) = segment.read(number)?;
                for entry in entries.iter().filter(|entry| &entry.key[..] >= from) {
                    if budget.is_spent() || is_after(&entry.key) {
                        break 'scan;
                    }
                    let value = value(segment, &block, entry)?;
                    budget.spend(&entry.key, &value);
                    keys.extend_from_slice(&entry.key);
                    values.push(value);
                }
            }
        }

        let mut keys = Bytes::from(keys);
        let pairs = values
            .into_iter()
            .map(|value| (keys.split_to(KEY_BYTES), value));
        Ok(pairs.collect())
    }

    /// Deletes the records with the sorted `keys`, and drops the segments that become empty. Returns the damage that
    /// has prevented some deletion, if any.
    pub(super) fn delete(&mut self, keys: &[Key]) -> Result<Option<Fault>> {
        let mut damage = None;
        let mut keys = &keys[..keys.partition_point(|key| *key <= self.newest)];
        while let Some(key) = keys.first()
            && !self.segments.is_empty()
        {
            let at = self.segment_of(key);
            let block = self.segments[at].block_of(key);
            let next = self.segments[at].blocks.get(block + 1);
            let next = next.or_else(|| Some(&self.segments.get(at + 1)?.blocks[0]));
            let count = keys.partition_point(|key| next.is_none_or(|next| *key < next.first));

            match Arc::make_mut(&mut self.segments[at]).delete(block, &keys[..count]) {
                Err(fault) if fault.is_damage() => damage = Some(fault),
                deleted => deleted?,
            }
            keys = &keys[count..];
        }

        self.segments.retain(|segment| !segment.is_empty());
        Ok(damage)
    }

    fn blocks(&self) -> impl Iterator<Item = &Block> {
        self.segments.iter().flat_map(|segment| &segment.blocks)
    }

    /// Returns true if each segment has blocks, and all blocks are in the order of their keys and their offsets.
    pub(super) fn is_ordered(&self) -> bool {
        let has_blocks = |segment: &Arc<Segment>| {
            let offsets = segment.blocks.iter().map(|block| block.offset);
            !segment.blocks.is_empty() && offsets.chain([segment.length]).is_sorted()
        };
        self.segments.iter().all(has_blocks) && self.blocks().is_sorted_by(|a, b| a.first < b.first)
    }

    /// Returns the range of keys of each lost block, except for the newest block.
    pub(super) fn lost_ranges(&self) -> Vec<Range<Key>> {
        let neighbours = self.blocks().zip(self.blocks().skip(1));
        let lost = neighbours.filter(|(block, _)| block.is_lost());
        lost.map(|(block, next)| block.first..next.first).collect()
    }

    /// Deletes all records of the lost block that begins with `first`. Their bytes count as live until the next rewrite,
    /// because their number is unknown.
    pub(super) fn clear_lost(&mut self, first: &Key) {
        let at = self.segment_of(first);
        let segment = self.segments.get_mut(at).map(Arc::make_mut);
        let blocks = segment.into_iter().flat_map(|segment| &mut segment.blocks);
        blocks
            .filter(|block| block.first == *first && block.is_lost())
            .for_each(|block| block.live = 0);
        self.segments.retain(|segment| !segment.is_empty());
    }

    /// Chooses neighbouring segments to rewrite as one. They include the first segment that `is_due`, or the first two
    /// that together fill at most half of `max_bytes`. So the number of segments follows the size of the live records.
    pub(super) fn choose(
        &self,
        is_due: impl Fn(&Segment, Usage) -> bool,
        max_bytes: u64,
    ) -> Option<Range<usize>> {
        let pays = |run: Range<usize>| match self.segments.get(run).map(Usage::of) {
            Some(usage) if usage.is_half_dead() => usage.live() <= max_bytes,
            Some(usage) => usage.live() <= max_bytes / 2,
            None => false,
        };
        let is_intact = |at: usize| !self.segments[at].blocks.iter().any(Block::is_lost);

        let first = (0..self.segments.len()).find(|&at| {
            let is_due = is_due(&self.segments[at], Usage::of(&self.segments[at..=at]));
            (is_due || pays(at..at + 2) && is_intact(at + 1)) && is_intact(at)
        })?;

        let (mut start, mut end) = (first, first + 1);
        while start > 0 && pays(start - 1..end) && is_intact(start - 1) {
            start -= 1;
        }
        while pays(start..end + 1) && is_intact(end) {
            end += 1;
        }
        Some(start..end)
    }
}
