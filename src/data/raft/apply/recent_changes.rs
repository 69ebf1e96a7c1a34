//! The buffer of recent changes, shared by all watchers.
//!
//! The applier appends changes, and each reader asks for those after its revision.
//! If its next change was evicted, the reader is behind and reads from the store.
//!
//! The buffer is limited in bytes. The two newest changes always stay, and a change that exceeds the limit is at first
//! not counted. So one large change does not put an up-to-date reader behind. Changes that the watch hub has not read
//! have a higher limit, because a compaction in the same backlog can remove them from the store.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use kv_interfaces::Uptime;
use kv_runtime::sync::{Mutex, Notify};
use kv_state::mvcc::Event;

/// The memory that an event takes in addition to its key and value.
const EVENT_BYTES: usize = 168;

/// A change that exceeds the limit is not counted in this many calls of [`RecentChanges::push`]. Other changes can follow it before
/// readers run.
const UNCOUNTED_PUSHES: usize = 4;

/// Changes that the watch hub has not read may take this many times the limit.
const UNREAD_FACTOR: usize = 8;

/// What one proposal changed.
#[derive(Debug)]
pub struct AppliedChange {
    /// The index of the log entry with the proposal.
    pub index: u64,
    /// The store's revision after the change.
    pub revision: i64,
    /// When this member applied the change.
    pub at: Uptime,
    pub events: Vec<Arc<Event>>,
}

impl AppliedChange {
    /// Estimates the memory that this change takes.
    pub(crate) fn bytes(&self) -> usize {
        let events = self.events.iter();
        events
            .map(|event| EVENT_BYTES + event.kv.key.len() + event.kv.value.len())
            .sum()
    }
}

/// The newest changes, in order.
pub(crate) struct RecentChanges {
    limit: usize,
    /// See [`RecentChanges::keep_after`].
    kept_after: AtomicI64,
    buffer: Mutex<Buffer>,
    more: Notify,
}

struct Buffer {
    /// The changes with their bytes. Never empty: the first one only marks the revision after which reads can begin.
    changes: VecDeque<(Arc<AppliedChange>, usize)>,
    bytes: usize,
    /// The bytes of the last change that has exceeded the limit, and for how many more pushes they are not counted.
    uncounted: (usize, usize),
}

impl Buffer {
    fn new(start: AppliedChange) -> Buffer {
        Buffer {
            changes: VecDeque::from([(Arc::new(start), 0)]),
            bytes: 0,
            uncounted: (0, 0),
        }
    }

    fn newest(&self) -> &AppliedChange {
        &self.changes.back().expect("it is never empty").0
    }

    /// Returns the position of the last change for which `is_past` is true. `None` if that change was evicted.
    fn last(&self, is_past: impl Fn(&AppliedChange) -> bool) -> Option<usize> {
        let later = self.changes.partition_point(|(change, _)| is_past(change));
        later.checked_sub(1)
    }
}

/// The error for a reader that is too slow: the changes after its revision were evicted from the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Behind;

impl RecentChanges {
    /// Creates an empty buffer that keeps about `limit` bytes of changes. `start` is a placeholder without events: it
    /// gives the revision and log index after which the buffer begins.
    pub(crate) fn new(start: AppliedChange, limit: usize) -> RecentChanges {
        RecentChanges {
            limit,
            kept_after: AtomicI64::new(-1),
            buffer: Mutex::new(Buffer::new(start)),
            more: Notify::new(),
        }
    }

    /// Discards all changes, and continues the buffer after the revision of `start`. Readers at earlier revisions must
    /// catch up from the store.
    pub(crate) fn restart(&self, start: AppliedChange) {
        let _old = std::mem::replace(&mut *self.buffer.lock(), Buffer::new(start));
        self.notify();
    }

    /// Appends changes, oldest first. Readers can see them at once; [`RecentChanges::notify`] wakes waiting readers. Returns
    /// the evicted changes: freeing them can take long, so the caller drops them after releasing its locks.
    pub(crate) fn push(
        &self,
        changes: impl IntoIterator<Item = AppliedChange>,
    ) -> Vec<Arc<AppliedChange>> {
        let mut buffer = self.buffer.lock();
        for change in changes {
            assert!(
                change.revision > buffer.newest().revision,
                "a change out of order"
            );
            let bytes = change.bytes();
            if bytes > self.limit {
                buffer.uncounted = (bytes, UNCOUNTED_PUSHES);
            }
            buffer.bytes += bytes;
            buffer.changes.push_back((Arc::new(change), bytes));
        }

        let (bytes, pushes) = buffer.uncounted;
        buffer.uncounted.1 = pushes.saturating_sub(1);
        let limit = self.limit + if pushes > 0 { bytes } else { 0 };

        let mut evicted = Vec::new();
        while buffer.bytes > limit && buffer.changes.len() > 2 {
            let is_needed = buffer.changes[0].0.revision == self.kept_after.load(Ordering::Relaxed);
            if is_needed && buffer.bytes <= UNREAD_FACTOR * self.limit {
                break;
            }
            let (oldest, bytes) = buffer.changes.pop_front().expect("more than two");
            buffer.bytes -= bytes;
            evicted.push(oldest);
        }
        evicted
    }

    /// Evicts all changes if they exceed the limit, and the newest was applied before `before`. Only later changes would
    /// otherwise free a large deletion, and a member whose memory is full accepts few.
    pub(crate) fn evict_if_idle(&self, before: Uptime) {
        let mut buffer = self.buffer.lock();
        if buffer.bytes <= self.limit || buffer.newest().at >= before {
            return;
        }

        let start = AppliedChange {
            events: Vec::new(),
            ..*buffer.newest()
        };
        let old = std::mem::replace(&mut *buffer, Buffer::new(start));
        drop((buffer, old));
    }

    /// Notes that the watch hub has read all changes up to `revision`.
    pub(crate) fn keep_after(&self, revision: i64) {
        self.kept_after.store(revision, Ordering::Relaxed);
    }

    /// Wakes the waiting readers.
    pub(crate) fn notify(&self) {
        self.more.notify_waiters();
    }

    /// Returns the last change for which `is_past` is true. `None` if that change was evicted.
    pub(crate) fn last(
        &self,
        is_past: impl Fn(&AppliedChange) -> bool,
    ) -> Option<Arc<AppliedChange>> {
        let buffer = self.buffer.lock();
        Some(buffer.changes[buffer.last(is_past)?].0.clone())
    }

    /// Reads up to `limit` changes after `revision`, and advances it.
    pub(crate) fn read(
        &self,
        revision: &mut i64,
        limit: usize,
    ) -> Result<Vec<Arc<AppliedChange>>, Behind> {
        let buffer = self.buffer.lock();
        let last = buffer
            .last(|change| change.revision <= *revision)
            .ok_or(Behind)?;

        let unread = buffer.changes.range(last + 1..).take(limit);
        let changes: Vec<_> = unread.map(|(change, _)| change.clone()).collect();
        *revision = changes.last().map_or(*revision, |last| last.revision);
        Ok(changes)
    }

    /// Returns once the buffer ends after `revision`.
    pub(crate) async fn wait(&self, revision: i64) {
        loop {
            let mut more = std::pin::pin!(self.more.notified());
            more.as_mut().enable();
            if self.buffer.lock().newest().revision > revision {
                return;
            }
            more.await;
        }
    }
}

#[cfg(test)]
impl RecentChanges {
    /// Returns the revision of the newest change.
    pub(crate) fn tip(&self) -> i64 {
        self.buffer.lock().newest().revision
    }

    /// Returns `revision` unless a later change was evicted.
    fn after(&self, mut revision: i64) -> Option<i64> {
        self.read(&mut revision, 0).ok().map(|_| revision)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_api::mvccpb;
    use kv_runtime::testing::schedules::explore;

    use super::*;

    fn change(revision: i64, value: usize) -> AppliedChange {
        let kv = mvccpb::KeyValue {
            key: format!("{revision}").into(),
            value: vec![0; value].into(),
            mod_revision: revision,
            ..Default::default()
        };
        AppliedChange {
            index: revision as u64,
            revision,
            at: Uptime(Duration::from_secs(revision as u64)),
            events: vec![Arc::new(Event::put(kv))],
        }
    }

    fn start(revision: i64) -> AppliedChange {
        AppliedChange {
            events: Vec::new(),
            ..change(revision, 0)
        }
    }

    fn revisions(read: &[Arc<AppliedChange>]) -> Vec<i64> {
        read.iter().map(|change| change.revision).collect()
    }

    #[test]
    fn large_change_is_evicted_without_later_changes() {
        let at = |seconds| Uptime(Duration::from_secs(seconds));
        let recent = RecentChanges::new(start(1), 1000);
        recent.push([change(2, 1)]);
        recent.evict_if_idle(at(9));
        recent.push([change(3, 5000)]);
        recent.evict_if_idle(at(3));
        let mut old = recent.after(1).expect("nothing is evicted yet");
        recent.evict_if_idle(at(4));
        assert_eq!(recent.read(&mut old, 9).unwrap_err(), Behind);
        assert!(recent.after(2).is_none());
        let mut new = recent.after(3).expect("the newest revision");
        recent.push([change(4, 1)]);
        assert_eq!(revisions(&recent.read(&mut new, 9).unwrap()), [4]);
    }

    #[test]
    fn backlog_waits_for_the_hub_within_a_limit() {
        let recent = RecentChanges::new(start(1), 1000);
        recent.keep_after(1);
        recent.push((2..10).map(|revision| change(revision, 500)));
        assert!(recent.after(1).is_some());
        recent.push((10..20).map(|revision| change(revision, 500)));
        assert!(recent.after(17).is_none());
    }

    #[test]
    fn readers_advance_independently() {
        let recent = RecentChanges::new(start(1), 1 << 20);
        let (mut slow, mut fast) = (recent.tip(), recent.tip());
        recent.push([change(2, 1), change(3, 1)]);
        assert_eq!(revisions(&recent.read(&mut fast, 9).unwrap()), [2, 3]);
        recent.push([change(4, 1)]);
        assert_eq!(revisions(&recent.read(&mut fast, 9).unwrap()), [4]);
        assert_eq!(revisions(&recent.read(&mut slow, 2).unwrap()), [2, 3]);
        assert_eq!(revisions(&recent.read(&mut slow, 2).unwrap()), [4]);
        assert!(recent.read(&mut slow, 2).unwrap().is_empty());
    }

    #[test]
    fn reader_is_behind_once_its_position_is_evicted() {
        let recent = RecentChanges::new(start(1), 1000);
        let mut cursor = recent.tip();
        recent.push([change(2, 400)]);
        recent.push([change(3, 400)]);
        recent.push([change(4, 400)]);
        assert_eq!(recent.read(&mut cursor, 9).unwrap_err(), Behind);
        let mut tip = recent.tip();
        recent.push([change(5, 100_000)]);
        assert_eq!(revisions(&recent.read(&mut tip, 9).unwrap()), [5]);
        assert!(recent.read(&mut tip, 9).unwrap().is_empty());
    }

    #[test]
    fn changes_after_a_large_one_do_not_evict_it_at_once() {
        let recent = RecentChanges::new(start(1), 10_000);
        let mut cursor = recent.tip();
        recent.push([change(2, 100_000), change(3, 1), change(4, 1)]);
        recent.push([change(5, 1)]);
        assert_eq!(
            revisions(&recent.read(&mut cursor, 9).unwrap()),
            [2, 3, 4, 5]
        );
        for revision in (6..).take(UNCOUNTED_PUSHES) {
            recent.push([change(revision, 1)]);
        }
        assert!(recent.after(2).is_none() && recent.after(3).is_some());
    }

    #[test]
    fn revision_can_be_read_until_it_is_evicted() {
        let recent = RecentChanges::new(start(1), 1000);
        recent.push([change(2, 1), change(4, 1), change(5, 1)]);
        for (revision, rest) in [
            (1, vec![2, 4, 5]),
            (2, vec![4, 5]),
            (3, vec![4, 5]),
            (9, vec![]),
        ] {
            let mut cursor = recent.after(revision).expect("still here");
            assert_eq!(revisions(&recent.read(&mut cursor, 9).unwrap()), rest);
        }
        assert!(recent.after(0).is_none());
        recent.push([change(6, 800)]);
        assert!(recent.after(1).is_none());
        assert!(recent.after(6).is_some());
    }

    #[tokio::test]
    async fn restart_leaves_every_reader_behind() {
        let recent = RecentChanges::new(start(1), 1000);
        recent.push([change(2, 1)]);
        let mut cursor = recent.tip();
        recent.restart(start(90));
        recent.wait(cursor).await;
        assert_eq!(recent.read(&mut cursor, 9).unwrap_err(), Behind);
        assert!(recent.after(2).is_none());
        let mut cursor = recent.after(90).expect("where it begins");
        recent.push([change(91, 1)]);
        assert_eq!(revisions(&recent.read(&mut cursor, 9).unwrap()), [91]);
    }

    #[tokio::test]
    async fn waiting_ends_with_the_next_change() {
        let recent = Arc::new(RecentChanges::new(start(1), 1000));
        let cursor = recent.tip();
        let waiting = {
            let recent = recent.clone();
            tokio::spawn(async move { recent.wait(cursor).await })
        };
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        recent.push([change(2, 1)]);
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished(), "readers must wait for `notify`");
        recent.notify();
        waiting.await.expect("no panic");
    }

    #[test]
    fn reader_gets_each_change_in_order_or_is_behind_in_random_schedules() {
        // With the small size limit, the buffer keeps only the two newest changes.
        for limit in [1, 1 << 20] {
            explore(move || {
                let recent = Arc::new(RecentChanges::new(start(1), limit));
                let (mut cursor, applier) = (recent.tip(), recent.clone());
                shuttle::thread::spawn(move || {
                    for revision in 2..=5 {
                        applier.push([change(revision, 1)]);
                        applier.notify();
                    }
                    applier.restart(start(9));
                });
                let mut read = Vec::new();
                while let Ok(changes) = recent.read(&mut cursor, 2) {
                    read.extend(revisions(&changes));
                    shuttle::future::block_on(recent.wait(cursor));
                }
                assert!([2, 3, 4, 5].starts_with(&read), "{read:?}");
            });
        }
    }
}
