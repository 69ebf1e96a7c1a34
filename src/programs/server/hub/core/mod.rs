//! Decides which watcher receives which events. It has no tasks or locks, and does not read the store.
//!
//! A watcher is a cursor: `next` is the first revision that it has not received. It is in one of three states:
//!
//! - Synced: it is matched against each new change.
//! - Unsynced: it receives slices of history until it has caught up. It is "served" while its slice is loaded.
//! - Dead: its next revision was compacted. Its ID stays in use until the client cancels the watch.
//!
//! The `tip` is the last revision that was dispatched to the synced watchers. A watcher is synced only if it has all its
//! events up to the tip. So no event is skipped or repeated when a watcher changes its state.
//!
//! An unsynced watcher skips the revisions in which the index has no change of its keys: when it is created, and after
//! each slice that had one.
//!
//! The `async` methods never wait. They only yield, because the hub shares its thread with apply, and there may be
//! millions of watchers. Do not cancel them while the hub is still in use.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use kv_api::KeyRange;
use kv_api::error::{ApiError, DUPLICATE_WATCH, EMPTY_RANGE, Unlisted, reason};
use kv_api::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use kv_metrics as metrics;
use kv_overload::Charge;
use kv_state::auth::Who;
use kv_state::mvcc::Event;
use kv_streams::WatchIds;
use kv_streams::outbox::Outbox;
use kv_streams::watch_frame;
use kv_streams::watch_frame::Frame;
use slab::Slab;
use tracing::warn;

use super::by_key::ByKey;
use super::encoded::{EVENTS_PER_STEP, EncodeWithPrevious, Encoded};
use super::matching::Matching;
use super::unsynced::UnsyncedWatchers;
use super::watcher::{State, Watcher};

/// Maximum number of watchers that get events from one slice of history, as in etcd. More would block the hub for too long.
const WATCHERS_PER_SLICE: usize = 512;

/// Maximum number of watchers that pass one slice of history, with or without events. After a failover, all watchers
/// resume at once, and each has to pass the revisions faster than they are written.
const PASSING_WATCHERS: usize = 32_768;

/// A slice with very many events may serve more watchers: one for this many events. Serving them takes less time than
/// reading the slice again.
const EVENTS_PER_WATCHER: usize = 10;

/// Maximum number of watcher-event pairs matched in one step. Matching a large deletion against all its watchers at
/// once could take seconds and gigabytes.
const MAX_PAIRS: usize = 1_000_000;

/// The previous values of a revision with more events are loaded as history, because that may take seconds.
pub(crate) const MAX_SYNCED_PREVIOUS: usize = 8192;

/// The hub yields after it has matched this many watcher-event pairs. That takes about ten milliseconds.
const PAIRS_PER_YIELD: usize = 100_000;

/// Adding or removing a watcher takes as long as this many matches of a watcher against an event.
const LISTING_PAIRS: usize = 10;

/// Maximum number of keys that are checked to find a watcher's next change. Only those near a changed key count.
pub(crate) const MAX_CHECKED_KEYS: usize = 2000;

/// The same limit for a new watcher: four leaves of the index. The requests of all other streams wait behind that search.
pub(crate) const FIRST_CHECKED_KEYS: usize = 256;

/// Calls [`Store::first_change`](kv_state::mvcc::Store::first_change).
pub(crate) type FirstChange<'a> = dyn Fn(&KeyRange, i64, i64, &mut usize) -> i64 + Sync + 'a;

/// An unsynced watcher that gets the current slice of history.
struct Served {
    id: usize,
    /// The positions in the slice of the events in the watcher's key range.
    found: Vec<usize>,
}

/// Returns the events before `revision`.
pub(crate) fn before(events: &[Arc<Event>], revision: i64) -> &[Arc<Event>] {
    &events[..events.partition_point(|event| event.revision() < revision)]
}

struct Stream {
    outbox: Arc<Outbox>,
    /// The index in `Core::watchers` for each watch ID in use.
    ids: BTreeMap<i64, usize>,
    free: WatchIds,
    /// Number of the stream's watchers that are synced.
    synced_count: usize,
    /// The start revisions and indexes of the watchers that were created with a start after the tip.
    starts: BTreeSet<(i64, usize)>,
}

/// Sets the state of a watcher, and updates the number of synced watchers of its stream.
fn set_state(streams: &mut HashMap<u64, Stream>, watcher: &mut Watcher, state: State) {
    let was = std::mem::replace(&mut watcher.state, state);
    if (was == State::Synced) == (state == State::Synced) {
        return;
    }

    if let Some(open_stream) = streams.get_mut(&watcher.stream) {
        match state {
            State::Synced => open_stream.synced_count += 1,
            _ => open_stream.synced_count -= 1,
        }
    }
}

/// Advances a watcher to the next change of its keys, or past `tip`. Returns the work, in watcher-event pairs.
fn skip_unchanged(
    watcher: &mut Watcher,
    tip: i64,
    max_keys: usize,
    first_change: &FirstChange<'_>,
) -> usize {
    if watcher.next > tip {
        return 0;
    }

    let mut keys_left = max_keys;
    watcher.next = first_change(&watcher.range, watcher.next, tip, &mut keys_left);
    LISTING_PAIRS + max_keys - keys_left
}

#[derive(Default)]
pub(crate) struct Core {
    identity: ResponseHeader,
    fragment_bytes: usize,
    tip: i64,
    /// All watchers. They are contiguous in memory, because a change is often sent to all of them.
    watchers: Slab<Watcher>,
    /// The number of watchers that have requested previous values (`prev_kv`).
    prev_kvs: usize,
    /// The number of watchers that are dead.
    dead: usize,
    /// The revisions whose previous values are too large to be loaded for synced watchers. They are sent as history.
    incomplete: Vec<i64>,
    streams: HashMap<u64, Stream>,
    matching: Matching,
    pub(crate) unsynced: UnsyncedWatchers,
    /// The watchers that wait for the previous values of the current slice. They are in no queue meanwhile.
    served: Option<Vec<Served>>,
    /// The revision of the last compaction.
    compacted: i64,
    /// The work that the hub has done since it last yielded, counted in matches of one watcher against one event. A
    /// progress check of a watcher counts as one match. Adding or removing a watcher counts as [`LISTING_PAIRS`].
    pairs: usize,
}

impl Core {
    /// Creates a core without watchers at the store's revision `tip`. `identity` is the template for response headers:
    /// all fields except the revision.
    pub(crate) fn new(identity: ResponseHeader, fragment_bytes: usize, tip: i64) -> Core {
        Core {
            identity,
            fragment_bytes,
            tip,
            ..Core::default()
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.watchers.is_empty()
    }

    /// The last revision that was dispatched to the synced watchers.
    pub(crate) fn tip(&self) -> i64 {
        self.tip
    }

    /// Sets the term and the leader in the headers of responses.
    pub(crate) fn set_term(&mut self, term: u64, leader: u64) {
        self.identity.raft_term = term;
        self.identity.leader_id = leader;
    }

    pub(crate) fn set_compacted(&mut self, compacted: i64) {
        self.compacted = compacted;
    }

    fn header(&self, revision: i64) -> Bytes {
        watch_frame::header(&ResponseHeader {
            revision,
            ..self.identity
        })
    }

    pub(crate) fn open(&mut self, stream: u64, outbox: Arc<Outbox>) {
        let opened = Stream {
            outbox,
            ids: BTreeMap::new(),
            free: WatchIds::default(),
            synced_count: 0,
            starts: BTreeSet::new(),
        };
        self.streams.insert(stream, opened);
    }

    pub(crate) async fn close(&mut self, stream: u64) {
        if let Some(closed) = self.streams.remove(&stream) {
            for id in closed.ids.into_values() {
                self.forget(id);
                self.yield_if_due().await;
            }
            self.unsynced.close(stream);
        }
    }

    fn forget(&mut self, id: usize) {
        if let Some(mut watcher) = self.watchers.try_remove(id) {
            self.prev_kvs -= usize::from(watcher.prev_kv);
            self.dead -= usize::from(watcher.state == State::Dead);
            set_state(&mut self.streams, &mut watcher, State::Dead);
            if let Some(open_stream) = self.streams.get_mut(&watcher.stream) {
                open_stream.starts.remove(&(watcher.start, id));
            }
            self.matching.remove(id, &watcher.range);
            self.unsynced.remove(watcher.stream, watcher.next, id);
            self.pairs += LISTING_PAIRS;
        }

        if self.watchers.is_empty() {
            // No watcher is left. Replace the collections to free their memory, because they do not shrink.
            self.watchers = Slab::new();
            self.matching = Matching::default();
        }
    }

    /// Registers a watcher and sends the response.
    ///
    /// `arrival_revision` is the store's revision when the request arrived. It may be before or after the tip.
    /// A watch without a start revision reports exactly the writes after it.
    pub(crate) fn create(
        &mut self,
        stream: u64,
        request: &WatchCreateRequest,
        who: Option<Arc<Who>>,
        arrival_revision: i64,
        charge: Charge,
        first_change: &FirstChange<'_>,
    ) {
        let header = self.header(arrival_revision);
        let Some(open_stream) = self.streams.get_mut(&stream) else {
            return;
        };
        let watch_id = match open_stream.admit(request) {
            Ok(watch_id) => watch_id,
            Err(reason) => {
                self.refuse(stream, reason, arrival_revision);
                return;
            }
        };

        let created = WatchResponse {
            created: true,
            ..WatchResponse::default()
        };
        open_stream
            .outbox
            .push(Frame::control(header, watch_id, &created));

        let watcher = Watcher::new(
            stream,
            open_stream.outbox.clone(),
            watch_id,
            request,
            who,
            arrival_revision,
            charge,
        );
        let start = watcher.start;
        self.prev_kvs += usize::from(watcher.prev_kv);
        let id = self.watchers.insert(watcher);
        open_stream.ids.insert(watch_id, id);
        if start > self.tip {
            open_stream.starts.insert((start, id));
        }

        if (1..self.compacted).contains(&request.start_revision) {
            self.end_compacted(id, self.compacted);
        } else {
            let watcher = &mut self.watchers[id];
            self.pairs += skip_unchanged(watcher, self.tip, FIRST_CHECKED_KEYS, first_change);
            self.place(id);
        }
    }

    /// Rejects a create request.
    pub(crate) fn refuse(&mut self, stream: u64, reason: &str, arrival_revision: i64) {
        let header = self.header(arrival_revision);
        if let Some(open_stream) = self.streams.get(&stream) {
            let refusal = WatchResponse {
                created: true,
                canceled: true,
                cancel_reason: reason.to_string(),
                ..WatchResponse::default()
            };
            open_stream
                .outbox
                .push(Frame::control(header, -1, &refusal));
        }
    }

    /// Checks the permission of every watcher again, after users, roles or authentication have changed.
    ///
    /// A watch without permission is cancelled. If its user is no longer known, the whole stream ends: clients then
    /// open another one, and authenticate again.
    pub(crate) async fn recheck_permissions(
        &mut self,
        may: impl Fn(&Who, &KeyRange) -> Result<(), ApiError>,
    ) {
        let streams: Vec<u64> = self.streams.keys().copied().collect();
        for stream in streams {
            let ids: Vec<usize> = self.streams[&stream].ids.values().copied().collect();
            for id in ids {
                let watcher = &self.watchers[id];
                let watch_id = watcher.watch_id;
                self.pairs += LISTING_PAIRS;
                let allowed = may(
                    watcher.who.as_deref().unwrap_or(&Who::Anonymous),
                    &watcher.range,
                );

                match allowed {
                    Ok(()) => {}
                    Err(ApiError::PermissionDenied) => {
                        self.cancel_with(stream, watch_id, reason(ApiError::PermissionDenied));
                    }
                    Err(_) => {
                        self.streams[&stream]
                            .outbox
                            .end(Unlisted::WatcherUnknown.into());
                        self.close(stream).await;
                        break;
                    }
                }
                self.yield_if_due().await;
            }
        }
    }

    /// Adds a watcher to the synced or to the unsynced watchers, depending on the next revision that it needs.
    fn place(&mut self, id: usize) {
        let Some(watcher) = self.watchers.get_mut(id) else {
            return;
        };

        self.pairs += LISTING_PAIRS;
        let is_new = if watcher.next > self.tip {
            set_state(&mut self.streams, watcher, State::Synced);
            self.matching.add(id, &watcher.range)
        } else {
            set_state(&mut self.streams, watcher, State::Unsynced);
            self.unsynced.insert(id, watcher)
        };
        debug_assert!(is_new, "watcher {id} is already listed");
    }

    pub(crate) fn cancel(&mut self, stream: u64, watch_id: i64) {
        self.cancel_with(stream, watch_id, String::new());
    }

    fn cancel_with(&mut self, stream: u64, watch_id: i64, cancel_reason: String) {
        let header = self.header(self.tip);
        let Some(open_stream) = self.streams.get_mut(&stream) else {
            return;
        };

        if let Some(id) = open_stream.ids.remove(&watch_id) {
            let canceled = WatchResponse {
                canceled: true,
                cancel_reason,
                ..WatchResponse::default()
            };
            open_stream
                .outbox
                .push(Frame::control(header, watch_id, &canceled));
            self.forget(id);
        }
    }

    /// Responds to a progress request, if all watchers of the stream have received all dispatched events.
    pub(crate) fn progress(&mut self, stream: u64) {
        let header = self.header(self.tip);
        let Some(open_stream) = self.streams.get(&stream) else {
            return;
        };

        debug_assert!(open_stream.synced_count <= open_stream.ids.len());
        let have_started = open_stream
            .starts
            .last()
            .is_none_or(|(start, _)| *start <= self.tip);
        let are_synced = have_started && open_stream.synced_count == open_stream.ids.len();
        if are_synced && !open_stream.ids.is_empty() && open_stream.outbox.takes_new_events() {
            open_stream
                .outbox
                .push(Frame::control(header, -1, &WatchResponse::default()));
        }
    }

    /// Sends a progress notification to each idle watcher of a stream that has requested them.
    pub(crate) fn notify_idle(&mut self, stream: u64) {
        let header = self.header(self.tip);
        let Some(open_stream) = self.streams.get(&stream) else {
            return;
        };

        self.pairs += open_stream.ids.len();
        for id in open_stream.ids.values() {
            let Some(watcher) = self.watchers.get_mut(*id) else {
                continue;
            };
            let had_events = std::mem::take(&mut watcher.had_events);
            let is_due = watcher.progress && !had_events && watcher.is_synced(self.tip);
            if is_due && open_stream.outbox.takes_new_events() {
                let progress =
                    Frame::control(header.clone(), watcher.watch_id, &WatchResponse::default());
                open_stream.outbox.push(progress);
            }
        }
    }

    /// Returns the events for which a synced watcher needs the previous value. After [`MAX_PAIRS`] matches, all
    /// remaining events are included without a check.
    pub(crate) async fn needing_previous<'a>(
        &mut self,
        events: impl IntoIterator<Item = &'a Arc<Event>>,
    ) -> Vec<Arc<Event>> {
        if self.prev_kvs == 0 {
            return Vec::new();
        }

        let events = Vec::from_iter(events);
        let mut wanted = Vec::new();
        let mut pairs = 0;
        let revisions = events.chunk_by(|a, b| a.revision() == b.revision());
        let small: Vec<_> = revisions
            .filter(|revision| revision.len() <= MAX_SYNCED_PREVIOUS)
            .flatten()
            .collect();

        for &event in small {
            let mut is_wanted = pairs > MAX_PAIRS;
            let mut matched = 0;
            if !is_wanted {
                self.matching.matching(&event.kv.key, |id| {
                    matched += 1;
                    is_wanted |= self.watchers[id].prev_kv && self.watchers[id].wants(event);
                });
            }

            if is_wanted {
                wanted.push(event.clone());
            }
            pairs += matched;
            self.pairs += 1 + matched;
            self.yield_if_due().await;
        }
        wanted
    }

    /// Chooses the watchers that get the `events` before revision `to`, and returns the events whose previous values
    /// they need. [`Core::catch_up`] must follow, with the same events.
    pub(crate) async fn needing_previous_in_slice(
        &mut self,
        events: &[Arc<Event>],
        to: i64,
    ) -> Vec<Arc<Event>> {
        if self.prev_kvs == 0 {
            return Vec::new();
        }

        let mut is_wanted = vec![false; events.len()];
        let served = self.take_unsynced(events, to).await;
        for Served { id, found } in &served {
            let watcher = &self.watchers[*id];
            // Include a watcher even if its response queue is full, because the queue may drain while the previous
            // values are loaded.
            for at in found.iter().filter(|_| watcher.prev_kv) {
                is_wanted[*at] |= watcher.wants(&events[*at]);
            }
            self.pairs += found.len();
            self.yield_if_due().await;
        }
        self.served = Some(served);

        let wanted = events
            .iter()
            .zip(is_wanted)
            .filter(|(_, is_wanted)| *is_wanted);
        wanted.map(|(event, _)| event.clone()).collect()
    }

    /// Yields to other tasks if the hub has matched [`PAIRS_PER_YIELD`] watcher-event pairs since it last yielded.
    pub(crate) async fn yield_if_due(&mut self) {
        if self.pairs >= PAIRS_PER_YIELD {
            self.pairs = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Sets the revisions that lack previous values in the next calls of [`Core::dispatch`].
    pub(crate) fn set_incomplete(&mut self, revisions: &[i64]) {
        revisions.clone_into(&mut self.incomplete);
    }

    /// Sends a change to the synced watchers, with one response for each revision.
    pub(crate) async fn dispatch(
        &mut self,
        events: &[Arc<Event>],
        revision: i64,
        previous: &mut EncodeWithPrevious<'_>,
    ) {
        let mut rest = &events[before(events, self.tip + 1).len()..];
        while let Some(first) = rest.first() {
            self.tip = first.revision();
            let group = before(rest, self.tip + 1);
            rest = &rest[group.len()..];
            self.dispatch_revision(group, previous).await;
        }
        self.tip = self.tip.max(revision);
    }

    async fn dispatch_revision(
        &mut self,
        events: &[Arc<Event>],
        previous: &mut EncodeWithPrevious<'_>,
    ) {
        let mut hits: Vec<(usize, usize)> = Vec::new();
        for (at, event) in events.iter().enumerate() {
            let known = hits.len();
            if known > MAX_PAIRS {
                return self.unsync_watchers_of(events).await;
            }
            self.matching
                .matching(&event.kv.key, |id| hits.push((id, at)));
            self.pairs += 1 + hits.len() - known;
            self.yield_if_due().await;
        }
        if hits.is_empty() {
            return;
        }

        hits.sort_unstable();
        let has_previous =
            events.len() <= MAX_SYNCED_PREVIOUS && !self.incomplete.contains(&self.tip);
        let header = self.header(self.tip);
        let mut encoded = Encoded::new(events, previous);

        let mut wanted = Vec::new();
        let mut rest = &hits[..];
        while let Some(&(id, _)) = rest.first() {
            self.yield_if_due().await;
            let hit = &rest[..rest.iter().take_while(|hit| hit.0 == id).count()];
            rest = &rest[hit.len()..];
            let Some(watcher) = self.watchers.get_mut(id) else {
                continue;
            };
            debug_assert_eq!(watcher.state, State::Synced, "watcher {id} is matched");

            let matched = hit.iter().map(|(_, at)| *at);
            wanted.clear();
            wanted.extend(matched.filter(|at| watcher.wants(&events[*at])));
            if wanted.is_empty() {
                continue;
            }

            let is_loaded = !watcher.prev_kv || has_previous;
            if is_loaded && watcher.outbox.takes_new_events() {
                let events = encoded.take(&wanted, watcher.prev_kv);
                watcher.deliver(&header, events, self.fragment_bytes);
                watcher.next = self.tip + 1;
                self.pairs += wanted.len();
            } else {
                self.continue_at(id, self.tip);
            }
        }
    }

    /// Skips to revision `tip` without dispatching the changes. All synced watchers become unsynced, and catch up from
    /// the history.
    pub(crate) async fn unsync_all(&mut self, tip: i64) {
        let missed = self.tip + 1;
        self.tip = self.tip.max(tip);

        let watchers = self.watchers.iter();
        let synced = watchers.filter(|(_, watcher)| watcher.state == State::Synced);
        for id in Vec::from_iter(synced.map(|(id, _)| id)) {
            self.continue_at(id, missed);
            self.yield_if_due().await;
        }
    }

    /// Marks all synced watchers that match one of `events` as unsynced. They then receive these events from the
    /// history, a limited number of watchers at a time.
    async fn unsync_watchers_of(&mut self, events: &[Arc<Event>]) {
        let mut removed = Vec::new();
        for event in events {
            let mut ids = Vec::new();
            self.matching.matching(&event.kv.key, |id| ids.push(id));

            // Remove the watchers first and place them later, so that each matches only one event. A watcher that
            // starts at a later revision stays synced.
            for id in ids {
                self.matching.remove(id, &self.watchers[id].range);
                removed.push(id);
                self.pairs += LISTING_PAIRS;
                self.yield_if_due().await;
            }
            self.pairs += 1;
            self.yield_if_due().await;
        }

        for id in removed {
            self.continue_at(id, self.tip);
            self.yield_if_due().await;
        }
    }

    /// Makes a synced watcher continue at `revision`, as a synced or an unsynced watcher. It must have received all
    /// earlier events.
    fn continue_at(&mut self, id: usize, revision: i64) {
        if let Some(watcher) = self.watchers.get_mut(id) {
            self.matching.remove(id, &watcher.range);
            // The watcher's next revision may still be below `revision`, because it advances only with changes in the
            // watcher's key range.
            watcher.next = watcher.next.max(revision);
            watcher.needs_search = true;
            self.place(id);
        }
    }

    /// Removes and returns the watchers that get the current slice, which ends before revision `to`. A watcher counts
    /// with its search and its own events, so that watchers of few keys share one read of a large deletion.
    async fn take_unsynced(&mut self, events: &[Arc<Event>], to: i64) -> Vec<Served> {
        let max_served = PASSING_WATCHERS.max(events.len() / EVENTS_PER_WATCHER);
        let max_receivers = WATCHERS_PER_SLICE.max(events.len() / EVENTS_PER_WATCHER);
        let sorted = ByKey::new(events);
        let comparisons = 1 + events.len().max(1).ilog2() as usize;

        let mut served = Vec::new();
        let mut receivers = 0;
        let mut pairs = 0;
        while served.len() < max_served && receivers < max_receivers && pairs < MAX_PAIRS {
            let Some(id) = self.unsynced.pop(to) else {
                break;
            };
            self.watchers[id].state = State::Served;
            let found = sorted.find(&self.watchers[id].range);

            receivers += usize::from(!found.is_empty());
            pairs += comparisons + found.len();
            self.pairs += comparisons + found.len();
            served.push(Served { id, found });
            self.yield_if_due().await;
        }
        served
    }

    /// Keeps `revision`, the first of the current slice, from the watchers that need a previous value that is not loaded.
    /// They try again, unless no watcher has all its previous values. Then those with the most `loaded` bytes are
    /// cancelled, as after a compaction.
    pub(crate) fn hold_back(
        &mut self,
        events: &[Arc<Event>],
        revision: i64,
        loaded: impl Fn(&Event) -> Option<usize>,
    ) {
        let events = before(events, revision + 1);

        let mut held = Vec::new();
        let mut has_progress = false;
        self.served
            .get_or_insert_default()
            .retain(|Served { id, found }| {
                let watcher = self.watchers.get(*id);
                let Some(watcher) = watcher.filter(|watcher| watcher.state == State::Served) else {
                    // The values may have been loaded for this watcher, which was cancelled meanwhile.
                    has_progress = true;
                    return false;
                };
                if !watcher.prev_kv {
                    return true;
                }

                let found = found.iter().filter_map(|at| events.get(*at));
                let needed = found.filter(|event| watcher.wants(event) && !event.is_creation());
                let mut sizes = needed.map(|event| loaded(event));
                let bytes: usize = sizes.clone().flatten().sum();
                let is_held = sizes.any(|size| size.is_none());
                held.extend(is_held.then_some((bytes, *id)));
                has_progress |= bytes > 0 && !is_held;
                !is_held
            });

        let most = held
            .iter()
            .max()
            .filter(|_| !has_progress)
            .map(|largest| largest.0);
        for (bytes, id) in held {
            if most.is_some_and(|most| bytes >= most / 2) {
                self.end_compacted(id, revision + 1);
            } else {
                self.place(id);
            }
        }

        if most.is_some() {
            warn!(
                revision,
                "the previous values of a revision are damaged or do not fit into memory: canceled their watches as compacted; raise --memory-limit if no damage is logged"
            );
        }
    }

    /// Sends a slice of history to the next unsynced watchers. The slice has whole revisions, from the last result of
    /// [`UnsyncedWatchers::select`] up to but not including `to`. Events from `to` on are not sent.
    ///
    /// Some clients resume after the revision in the header, so it must be below the next event. It is the tip, as in
    /// etcd, only if the watcher's range is unchanged from `to` up to the tip. Otherwise it is the end of the slice.
    pub(crate) async fn catch_up(
        &mut self,
        events: &[Arc<Event>],
        to: i64,
        previous: &mut EncodeWithPrevious<'_>,
        first_change: &FirstChange<'_>,
    ) {
        let served = match self.served.take() {
            Some(served) => served,
            None => self.take_unsynced(events, to).await,
        };

        let events = before(events, to);
        let tip_header = self.header(self.tip);
        let slice_header = self.header(to - 1);
        let mut encoded = Encoded::new(events, previous);

        // Synced watchers get no events meanwhile, so further searches wait for their watcher's next slice.
        let tip = self.tip;
        let mut searched = 0;
        let mut search_if_due = |watcher: &mut Watcher| {
            if searched >= MAX_PAIRS || !std::mem::take(&mut watcher.needs_search) {
                return 0;
            }
            let pairs = skip_unchanged(watcher, tip, MAX_CHECKED_KEYS, first_change);
            searched += pairs;
            pairs
        };

        for Served { id, found } in served {
            self.yield_if_due().await;
            // The watcher may have been cancelled meanwhile, and a new one may have its index.
            let Some(watcher) = self
                .watchers
                .get_mut(id)
                .filter(|watcher| watcher.state == State::Served)
            else {
                continue;
            };

            watcher.needs_search |= !found.is_empty();
            self.pairs += found.len();
            let wanted: Vec<usize> = found
                .into_iter()
                .filter(|at| *at < events.len() && watcher.wants(&events[*at]))
                .collect();

            // The responses for earlier watchers may have filled the outbox.
            if wanted.is_empty() {
                watcher.next = to.max(watcher.next);
                self.pairs += search_if_due(watcher);
            } else if watcher.outbox.takes_old_events() {
                let events = if wanted.len() > EVENTS_PER_STEP {
                    encoded.take_in_steps(&wanted, watcher.prev_kv).await
                } else {
                    encoded.take(&wanted, watcher.prev_kv)
                };
                if watcher.outbox.reserve(events.bytes()) {
                    watcher.next = to;
                    self.pairs += search_if_due(watcher);

                    let is_last = watcher.next > self.tip;
                    let header = if is_last { &tip_header } else { &slice_header };
                    watcher.deliver(header, events, self.fragment_bytes);
                }
            }
            self.place(id);
        }
    }

    /// Cancels the watchers that need a revision from the last result of [`UnsyncedWatchers::select`] up to
    /// but not including `next`. Those revisions are compacted or damaged. Clients can continue with `next`.
    pub(crate) async fn end_before(&mut self, next: i64) {
        while let Some(id) = self.unsynced.pop(next) {
            self.end_compacted(id, next);
            self.yield_if_due().await;
        }
    }

    /// Skips the first revision of the current slice, which does not fit into memory. Its keys are within `keys`. The
    /// watchers of these keys are cancelled, as after a compaction.
    pub(crate) async fn skip_revision(&mut self, revision: i64, keys: &KeyRange) {
        let mut cancelled = 0;
        while let Some(id) = self.unsynced.pop(revision + 1) {
            let watcher = &mut self.watchers[id];
            if keys.contains(&watcher.range.start) || watcher.range.contains(&keys.start) {
                self.end_compacted(id, revision + 1);
                cancelled += 1;
            } else {
                watcher.next = revision + 1;
                self.place(id);
            }
            self.yield_if_due().await;
        }

        if cancelled > 0 {
            warn!(
                revision,
                watches = cancelled,
                "the events of a revision do not fit into memory: canceled its watches as compacted; raise --memory-limit"
            );
        }
    }

    /// Cancels a watcher whose next revision was compacted. Its client can continue from `compacted`. The caller must
    /// first remove the watcher from `matching` and `unsynced`.
    fn end_compacted(&mut self, id: usize, compacted: i64) {
        let header = self.header(0);
        let Some(watcher) = self.watchers.get_mut(id) else {
            return;
        };

        watcher.state = State::Dead;
        self.dead += 1;
        self.pairs += LISTING_PAIRS;
        kv_metrics::WATCHES_COMPACTED.inc();

        let ended = WatchResponse {
            canceled: true,
            compact_revision: compacted,
            ..WatchResponse::default()
        };
        let ended = Frame::control(header, watcher.watch_id, &ended);
        watcher.outbox.push(ended);
    }

    /// The number of watchers that are unsynced.
    pub(crate) fn unsynced_count(&self) -> usize {
        self.watchers.len() - self.matching.len() - self.dead
    }

    pub(crate) fn update_metrics(&self) {
        metrics::WATCH_STREAMS.set(self.streams.len() as i64);
        metrics::WATCHERS.set(self.watchers.len() as i64);
        metrics::SLOW_WATCHERS.set(self.unsynced_count() as i64);
    }
}

impl Stream {
    /// Checks a create request and chooses the watch ID. A rejected request uses no ID.
    fn admit(&mut self, request: &WatchCreateRequest) -> Result<i64, &'static str> {
        let (key, end) = (&request.key, &request.range_end);
        let is_bounded = !end.is_empty() && *end != [0];
        if is_bounded && key >= end {
            return Err(EMPTY_RANGE);
        }

        let is_taken = |id: i64| self.ids.contains_key(&id);
        let chosen = self.free.choose(request.watch_id, is_taken);
        chosen.ok_or(DUPLICATE_WATCH)
    }
}

#[cfg(test)]
mod tests;
