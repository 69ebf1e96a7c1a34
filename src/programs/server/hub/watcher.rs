//! One watcher: its key range, its filters and its position.
//!
//! `next` is the first revision that the watcher has not received. `core/mod.rs` uses it to tell if the watcher is synced.

use std::sync::Arc;

use bytes::Bytes;
use kv_api::KeyRange;
use kv_api::etcdserverpb::WatchCreateRequest;
use kv_api::etcdserverpb::watch_create_request::FilterType;
use kv_metrics as metrics;
use kv_overload::Charge;
use kv_state::auth::Who;
use kv_state::mvcc::{Event, EventType};
use kv_streams::outbox::Outbox;
use kv_streams::watch_frame::{Events, Frame};

/// Whether a watcher is synced, unsynced, or cancelled by a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The watcher is synced: it is in `Core::matching`, and receives each new change.
    Synced,
    /// The watcher has missed a revision that was already dispatched. It waits in `Core::unsynced` for history.
    Unsynced,
    /// The watcher is unsynced, and has left `Core::unsynced` to get the current slice of history.
    Served,
    /// The watcher was cancelled because its next revision was compacted. It is not in `Core::matching` or
    /// `Core::unsynced`.
    Dead,
}

pub(crate) struct Watcher {
    pub(crate) stream: u64,
    /// The response queue of the watcher's stream.
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) watch_id: i64,
    pub(crate) range: KeyRange,
    /// The user whose permissions apply; `None` stands for `Who::Anonymous`.
    pub(crate) who: Option<Arc<Who>>,
    /// The store's revision when the request arrived, or the start revision if that is later. Progress notifications
    /// never report a lower revision.
    pub(crate) start: i64,
    pub(crate) next: i64,
    /// False after a search for the watcher's next change. Until it passes a change, another search would find no more.
    pub(crate) needs_search: bool,
    pub(crate) state: State,
    pub(crate) puts: bool,
    pub(crate) deletes: bool,
    pub(crate) prev_kv: bool,
    fragment: bool,
    pub(crate) progress: bool,
    /// True if the watcher has received events since the last tick of the progress timer.
    pub(crate) had_events: bool,
    _charge: Charge,
}

/// The key range of a watch request. An empty key stands for the lowest key.
pub(crate) fn range(request: &WatchCreateRequest) -> KeyRange {
    let key: &[u8] = match &request.key[..] {
        [] => b"\0",
        key => key,
    };
    KeyRange::new(key, &request.range_end)
}

impl Watcher {
    pub(crate) fn new(
        stream: u64,
        outbox: Arc<Outbox>,
        watch_id: i64,
        request: &WatchCreateRequest,
        who: Option<Arc<Who>>,
        arrival_revision: i64,
        charge: Charge,
    ) -> Watcher {
        let filters = |kind: FilterType| request.filters.contains(&(kind as i32));
        Watcher {
            stream,
            outbox,
            watch_id,
            range: range(request),
            who,
            start: request.start_revision.max(arrival_revision),
            next: match request.start_revision {
                0 => arrival_revision + 1,
                start => start,
            },
            needs_search: true,
            state: State::Unsynced,
            puts: !filters(FilterType::Noput),
            deletes: !filters(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress: request.progress_notify,
            had_events: false,
            _charge: charge,
        }
    }

    pub(crate) fn wants(&self, event: &Event) -> bool {
        let is_accepted = match event.kind {
            EventType::Put => self.puts,
            EventType::Delete => self.deletes,
        };
        is_accepted && event.revision() >= self.next
    }

    /// Returns true if the watcher has received all events up to `tip`, and does not start in the future.
    pub(crate) fn is_synced(&self, tip: i64) -> bool {
        self.state == State::Synced && self.start <= tip
    }

    pub(crate) fn deliver(&mut self, header: &Bytes, events: Events, limit: usize) {
        self.had_events = true;
        metrics::EVENTS.inc_by(events.as_slice().len() as u64);
        let whole = Frame::events(header.clone(), self.watch_id, events);
        self.outbox
            .push_fragments(whole, self.fragment.then_some(limit));
    }
}
