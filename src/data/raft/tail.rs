//! Reads changes for watchers: from the recent changes if they reach back far enough, else from the store.
//!
//! Each reader follows the recent changes at its own speed. A reader that falls behind skips to the newest revision,
//! and reads the gap from the store. So no change is missed, and applying never waits for a reader.

use std::future::Future;
use std::sync::Arc;

use kv_api::KeyRange;
use kv_interfaces::Fault;
use kv_runtime::blocking::blocking;
use kv_state::mvcc::Event;

use super::apply::State;
use super::apply::recent_changes::{AppliedChange, Behind};

pub struct Tail {
    state: Arc<State>,
    /// All changes up to this revision have been read or skipped.
    revision: i64,
}

/// The result of reading earlier revisions with [`Tail::read_back`].
pub enum PastEvents {
    /// The events of complete revisions, and the next revision to read.
    Events(Vec<Arc<Event>>, i64),
    /// The requested revision is compacted. The value is the revision of the compaction.
    Compacted(i64),
    /// The events of the requested revision do not fit into the given memory. The range contains all their keys.
    TooLarge(KeyRange),
    /// A snapshot replaced the data during the read.
    Replaced,
}

impl Tail {
    /// Returns a reader that starts after the newest revision, and that revision.
    pub(crate) fn new(state: &Arc<State>) -> (Tail, i64) {
        let revision = state.machine.read().store.revision();
        let state = state.clone();
        (Tail { state, revision }, revision)
    }

    /// Returns up to `limit` unread changes, without waiting.
    pub fn read(&mut self, limit: usize) -> Result<Vec<Arc<AppliedChange>>, Behind> {
        let changes = self.state.recent_changes.read(&mut self.revision, limit);
        self.state.recent_changes.keep_after(self.revision);
        changes
    }

    /// Skips all unread changes, and returns the newest revision.
    pub fn skip(&mut self) -> i64 {
        self.revision = self.state.machine.read().store.revision();
        self.revision
    }

    /// Returns once there are unread changes, or this reader has fallen behind the recent changes.
    pub fn wait(&self) -> impl Future<Output = ()> + Send + use<'_> {
        self.state.recent_changes.wait(self.revision)
    }

    /// Reads revisions `from..=upto`, but stops after about `revisions` revisions or `bytes` bytes. Reports damage only
    /// if revision `from` itself cannot be read. Events from the store take at most `memory` bytes.
    pub fn read_back(
        &self,
        from: i64,
        upto: i64,
        revisions: usize,
        bytes: usize,
        memory: usize,
    ) -> impl Future<Output = Result<PastEvents, Fault>> + Send + use<> {
        let (past, compacted) = {
            let machine = self.state.machine.read();
            (machine.store.past(from, upto), machine.store.compacted())
        };

        // Try the recent changes first, even for compacted revisions. The exception is the compaction revision
        // itself, which is read from the store. The store keeps all changes of that revision, including deletions.
        let recent = (from != compacted).then(|| self.recent(from, upto, revisions, bytes));
        let tables = self.state.tables.clone();

        async move {
            if let Some((events, next)) = recent.flatten() {
                return Ok(PastEvents::Events(events, next));
            }
            let Ok(past) = past else {
                return Ok(PastEvents::Compacted(compacted));
            };

            blocking(move || {
                let mut past = past.within(memory);
                Ok(match past.read(&*tables, revisions, bytes)? {
                    None => PastEvents::Replaced,
                    Some((_, next)) if next == from && from <= upto => past
                        .first_keys(&*tables)?
                        .map_or(PastEvents::Replaced, PastEvents::TooLarge),
                    Some((events, next)) => PastEvents::Events(events, next),
                })
            })
            .await
        }
    }

    /// Reads revisions `from..=upto` from the recent changes, with the same limits as [`Tail::read_back`]. Watchers
    /// share these events, so each is encoded only once. Returns the events and the next revision to read, or `None` if
    /// they do not contain revision `from`.
    fn recent(
        &self,
        from: i64,
        upto: i64,
        revisions: usize,
        bytes: usize,
    ) -> Option<(Vec<Arc<Event>>, i64)> {
        let recent_changes = &self.state.recent_changes;
        let changes = recent_changes.read(&mut (from - 1), revisions).ok()?;

        let mut events = Vec::new();
        let mut next = from;
        let mut size = 0;
        for change in changes {
            if change.revision > upto || size > bytes {
                break;
            }
            size += change.bytes();

            // Skip the events before revision `from`. One change can span several revisions: if several leases expire
            // together, each gets its own.
            let later = change
                .events
                .iter()
                .filter(|event| event.revision() >= from);
            events.extend(later.cloned());
            next = change.revision + 1;
        }
        (next > from).then_some((events, next))
    }
}
