//! The number of live keys in a subtree at each revision, as an append-only step function.

use super::blocks::{BLOCK, Blocks};

/// The maximum number of key count changes that [`Log::sum`] merges. Merging that many takes 0.2 ms.
const SUM_LIMIT: usize = 64 * BLOCK;

#[derive(Clone, Copy, Debug)]
struct Step {
    /// The revision at which the number of live keys changed, as an offset from `Log::base`.
    offset: u32,
    live: u32,
}

/// The number of live keys at every revision from `from` on. Has one step for each revision that changed the number.
#[derive(Debug)]
pub(super) struct Log {
    from: i64,
    base: i64,
    steps: Blocks<Step>,
}

impl Log {
    /// Creates a log that is valid for all revisions, and starts with no live keys.
    pub(super) fn new() -> Log {
        Log {
            from: i64::MIN,
            base: 0,
            steps: Blocks::new(),
        }
    }

    /// Creates a log of key counts that begins at `revision`, with `live` keys.
    pub(super) fn starting(revision: i64, live: u32) -> Log {
        let mut log = Log {
            from: revision,
            ..Log::new()
        };
        log.push(revision, live);
        log
    }

    /// Builds a log that is valid from `from` on, from key creations (+1) and deletions (−1) in any order.
    pub(super) fn replay(mut turns: Vec<(i64, i32)>, from: i64) -> Log {
        for (revision, _) in &mut turns {
            *revision = from.max(*revision);
        }
        // Neighbouring keys often have one revision, because of a transaction or a compaction. That shortens the sort.
        sum_neighbours(&mut turns);
        turns.sort_unstable_by_key(|(revision, _)| *revision);
        sum_neighbours(&mut turns);

        let mut log = Log { from, ..Log::new() };
        let mut live = 0i32;
        for (revision, change) in turns.into_iter().filter(|(_, change)| *change != 0) {
            live += change;
            let live = u32::try_from(live).expect("more keys were deleted than created");
            log.push(revision, live);
        }
        log
    }

    /// Returns the combined log of two subtrees. If merging would take too long, the result starts at their last
    /// change.
    pub(super) fn sum(a: &Log, b: &Log) -> Log {
        if a.steps.len() + b.steps.len() > SUM_LIMIT {
            let now = a.changed().max(b.changed());
            return Log::starting(now, a.last() + b.last());
        }

        let from = a.from.max(b.from);
        let steps_after_from = |log: &Log| {
            let steps: Vec<(i64, u32)> = log.iter().filter(|(at, _)| *at > from).collect();
            steps.into_iter().peekable()
        };
        let mut steps_a = steps_after_from(a);
        let mut steps_b = steps_after_from(b);

        let mut live_a = a.known(from);
        let mut live_b = b.known(from);
        let mut log = Log { from, ..Log::new() };
        if live_a + live_b > 0 {
            log.push(from, live_a + live_b);
        }

        loop {
            let next = steps_a.peek().into_iter().chain(steps_b.peek());
            let Some(revision) = next.map(|(at, _)| *at).min() else {
                return log;
            };
            if let Some((_, live)) = steps_a.next_if(|(at, _)| *at == revision) {
                live_a = live;
            }
            if let Some((_, live)) = steps_b.next_if(|(at, _)| *at == revision) {
                live_b = live;
            }
            log.push(revision, live_a + live_b);
        }
    }

    /// Records `live` keys from `revision` on. A second change in the same revision replaces the first.
    pub(super) fn push(&mut self, revision: i64, live: u32) {
        if self.steps.is_empty() {
            self.base = revision;
        }

        // The revision is too far from the base for a 32-bit offset, so restart this log of key counts. Counts at older
        // revisions are then summed from the node's children.
        let Ok(offset) = u32::try_from(revision - self.base) else {
            *self = Log::starting(revision, live);
            return;
        };

        match self.steps.last_mut() {
            Some(last) if last.offset == offset => last.live = live,
            last => {
                assert!(last.is_none_or(|last| last.offset < offset));
                self.steps.push(Step { offset, live });
            }
        }
    }

    /// The number of live keys at `revision`, or `None` if that is before the log begins.
    pub(super) fn at(&self, revision: i64) -> Option<u32> {
        (revision >= self.from).then(|| self.known(revision))
    }

    fn known(&self, revision: i64) -> u32 {
        let offset = revision.saturating_sub(self.base);
        let reached = self
            .steps
            .partition_point(|step| i64::from(step.offset) <= offset);
        reached
            .checked_sub(1)
            .map_or(0, |last| self.steps.get(last).live)
    }

    /// The current number of live keys.
    pub(super) fn last(&self) -> u32 {
        self.steps.last().map_or(0, |step| step.live)
    }

    /// The last revision at which the number of live keys changed.
    fn changed(&self) -> i64 {
        let last = self.steps.last();
        last.map_or(self.from, |step| self.base + i64::from(step.offset))
    }

    /// Returns the lowest compaction revision at which [`Log::trim`] can drop old key counts and free memory.
    pub(super) fn droppable(&self) -> i64 {
        let second = self.steps.second_block();
        second.map_or(i64::MAX, |step| self.base + i64::from(step.offset))
    }

    /// Drops up to `limit` blocks of key counts that only reads before `revision` need. Returns the number of dropped
    /// blocks.
    pub(super) fn trim(&mut self, revision: i64, limit: usize) -> usize {
        let mut dropped = 0;
        while dropped < limit && self.droppable() <= revision {
            self.from = self.droppable();
            self.steps.drop_first_block();
            dropped += 1;
        }
        dropped
    }

    fn iter(&self) -> impl Iterator<Item = (i64, u32)> {
        let base = self.base;
        let steps = self.steps.iter();
        steps.map(move |step| (base + i64::from(step.offset), step.live))
    }

    /// Bytes on the heap.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.steps.heap_bytes()
    }
}

/// Replaces consecutive changes of one revision by their sum.
fn sum_neighbours(turns: &mut Vec<(i64, i32)>) {
    turns.dedup_by(|(revision, change), (kept, sum)| {
        let is_same = revision == kept;
        if is_same {
            *sum += *change;
        }
        is_same
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_sums_the_changes_of_one_revision() {
        let turns = vec![
            (5, 1),
            (3, 1),
            (5, -1),
            (9, -1),
            (4, 1),
            (4, 1),
            (1, 1),
            (0, -1),
        ];
        let log = Log::replay(turns, 2);
        assert_eq!(log.at(1), None);
        let at = [2, 3, 4, 5, 8, 9, 100].map(|revision| log.at(revision));
        assert_eq!(at, [0, 1, 3, 3, 3, 2, 2].map(Some));
        assert_eq!(log.last(), 2);
        assert_eq!(log.steps.len(), 3);
    }

    #[test]
    fn sum_is_correct_where_both_logs_are_valid() {
        let mut random = fastrand::Rng::with_seed(3);
        for _ in 0..200 {
            let mut logs = [Log::new(), Log::starting(20, 5)];
            for revision in 21..200 {
                for log in &mut logs {
                    if random.u8(..4) == 0 {
                        log.push(revision, random.u32(..100));
                    }
                }
            }
            let sum = Log::sum(&logs[0], &logs[1]);
            assert_eq!(sum.at(19), None);
            for revision in 20..210 {
                let both = logs[0].known(revision) + logs[1].known(revision);
                assert_eq!(sum.at(revision), Some(both), "at {revision}");
            }
        }
    }

    #[test]
    fn sum_of_long_logs_begins_at_their_last_change() {
        let mut logs = [Log::new(), Log::new()];
        for revision in 1..=SUM_LIMIT as i64 {
            logs[revision as usize % 2].push(revision, revision as u32);
        }
        logs[0].push(SUM_LIMIT as i64 + 7, 5);
        let sum = Log::sum(&logs[0], &logs[1]);
        let last = SUM_LIMIT as i64 + 7;
        assert_eq!(sum.at(last - 1), None);
        assert_eq!(sum.at(last), Some(5 + logs[1].last()));
    }

    #[test]
    fn trim_drops_only_blocks_before_the_revision() {
        let mut log = Log::new();
        for revision in 1..=1000 {
            log.push(revision, revision as u32 * 2);
        }
        assert_eq!(log.droppable(), 257);
        assert_eq!(log.trim(256, 9), 0);
        assert_eq!(log.trim(600, 1), 1);
        assert_eq!(log.trim(600, 9), 1);
        assert_eq!(log.at(512), None);
        assert_eq!(log.at(513), Some(1026));
        assert_eq!(log.at(600), Some(1200));
        assert_eq!(log.last(), 2000);
    }

    #[test]
    fn offset_overflow_restarts_the_log() {
        let mut log = Log::starting(10, 1);
        log.push(10 + i64::from(u32::MAX), 2);
        assert_eq!(log.at(10), Some(1));
        log.push(11 + i64::from(u32::MAX), 3);
        assert_eq!(log.at(10), None);
        assert_eq!(log.at(i64::MAX), Some(3));
    }
}
