//! The state of one client's watch stream: its watchers, their sources, and its pending progress requests.
//!
//! Only `recv` waits. All other methods return immediately.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::error::{ApiError, DUPLICATE_WATCH, Detailed, reason};
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use kv_overload::Charge;
use kv_streams::WatchIds;
use kv_streams::charge_watch;
use kv_streams::outbox::Outbox;
use kv_streams::watch_frame::Frame;
use tonic::Status;

use super::batch::{Batch, revision};
use super::feed::{ReadResult, Reader};
use super::hub::{Group, Hub};
use super::notifier::{Notifier, Reason};
use crate::caller::Credentials;

/// Maximum number of pending create requests per client stream. Further requests are not read, which bounds memory.
const MAX_CREATING: usize = 1024;

/// Maximum number of pending progress requests. The cluster never answers some, and clients ask again, so few are
/// enough.
const MAX_PROGRESS_REQUESTS: usize = 16;

/// Minimum interval between a client's progress requests while `MAX_PROGRESS_REQUESTS` are pending. Faster requests are
/// ignored. Otherwise a client that asks continuously would evict the requests whose responses are still in flight.
const PROGRESS_REQUEST_PAUSE: Duration = Duration::from_millis(1);

/// The stream yields after it has read this many events from feeds. That takes up to ten milliseconds. Events that are
/// filtered out never fill the client's queue.
const EVENTS_PER_YIELD: usize = 100_000;

/// The number and the bytes of the responses for unshared watches that wait for the stream's task. This is enough to
/// keep the connection busy.
const MAX_UNREAD: usize = 16;
const MAX_UNREAD_BYTES: u32 = 1 << 20;

pub(crate) struct Watchers {
    hub: Arc<Hub>,
    caller: Credentials,
    outbox: Arc<Outbox>,
    notifier: Arc<Notifier>,
    own: Option<Dedicated>,
    /// The watchers by ID. Unlike a hash map, a B-tree frees the memory of cancelled watchers.
    all: BTreeMap<i64, Watcher>,
    /// Maps the IDs of the client's unshared watches on the cluster to the client's own watch IDs.
    numbers: BTreeMap<i64, i64>,
    /// The IDs of the client's unshared watches whose creation the cluster has not confirmed yet. Progress responses do
    /// not apply to these watches.
    awaited: BTreeSet<i64>,
    creating: HashMap<i64, (WatchCreateRequest, Charge)>,
    /// A client request that is delayed until the cluster has answered all pending create requests.
    held: Option<Held>,
    free: WatchIds,
    progress_requests: VecDeque<PendingProgress>,
    progress_requested_at: Instant,
    /// The most recent response header that was received from the cluster.
    header: ResponseHeader,
    /// The revision of the newest event that was queued for the client.
    sent: i64,
    /// The number of events that the current call of [`Watchers::read`] has read from feeds.
    events_read: usize,
}

enum Held {
    /// A cancel or progress request from the client.
    Request(RequestUnion),
    /// The error response to a create request that exceeded the memory budget. The request itself is not kept.
    Rejection,
}

/// The stream to the cluster for this client's watchers that do not share a feed.
struct Dedicated {
    watch: kv_client::Watch,
    output: kv_client::Output,
    responses: kv_client::Inbox,
    _ticket: Arc<()>,
}

struct Watcher {
    /// The client's request. Its start revision is advanced to the next revision that the watcher needs.
    request: WatchCreateRequest,
    /// The watcher's start revision when it was created.
    from: i64,
    /// The cluster's revision when it last created an unshared watch for this watcher.
    created_at: i64,
    group: Arc<Group>,
    source: EventSource,
    _charge: Charge,
}

enum EventSource {
    Dedicated(i64),
    Shared(Reader),
    /// The watcher's next revision was compacted. The watch ID stays in use until the client cancels the watcher.
    Compacted,
}

/// A progress request from the client, which covers all its watchers.
#[derive(Default)]
struct PendingProgress {
    /// The cluster's progress response for the client's unshared watches. It is `None` if no response is needed, and
    /// `Some(None)` while the response is pending.
    own: Option<Option<ResponseHeader>>,
    /// The cluster's progress response for the client's shared watches. It is `None` if no response is needed, and
    /// `Some(None)` while the response is pending.
    shared: Option<Option<ResponseHeader>>,
}

impl Watchers {
    pub(crate) fn new(
        hub: Arc<Hub>,
        caller: Credentials,
        outbox: Arc<Outbox>,
        notifier: Arc<Notifier>,
    ) -> Watchers {
        Watchers {
            hub,
            caller,
            outbox,
            notifier,
            own: None,
            all: BTreeMap::new(),
            numbers: BTreeMap::new(),
            awaited: BTreeSet::new(),
            creating: HashMap::new(),
            held: None,
            free: WatchIds::default(),
            progress_requests: VecDeque::new(),
            progress_requested_at: Instant::now(),
            header: ResponseHeader::default(),
            sent: 0,
            events_read: 0,
        }
    }

    /// Returns true if the client's next request can be handled, unless the client is behind.
    pub(crate) fn takes_requests(&self) -> bool {
        self.held.is_none() && self.creating.len() < MAX_CREATING
    }

    /// Waits for the next response on this client's own stream to the cluster.
    pub(crate) async fn recv(&mut self) -> kv_client::Result<WatchResponse> {
        match &mut self.own {
            Some(own) => own
                .responses
                .recv()
                .await
                .unwrap_or(Err(kv_client::Error::Canceled)),
            None => std::future::pending().await,
        }
    }

    /// Handles a request from the client.
    pub(crate) fn handle_request(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                match charge_watch(self.outbox.account(), &request) {
                    Some(charge) => {
                        let number = self.start_dedicated(WatchCreateRequest {
                            watch_id: 0,
                            ..request.clone()
                        })?;
                        self.creating.insert(number, (request, charge));
                    }
                    None if self.creating.is_empty() => self.reject_create(),
                    // Delay the rejection, because a client matches it to its oldest pending create request.
                    None => self.held = Some(Held::Rejection),
                }
            }
            // Delay cancel and progress requests: they may refer to a watcher that is still being created.
            Some(request) if !self.creating.is_empty() => self.held = Some(Held::Request(request)),
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.ask_progress(),
            None => {}
        }
        Ok(())
    }

    fn reject_create(&mut self) {
        let reason = reason(ApiError::TooManyRequests);
        self.enqueue(&refused(Some(self.header), reason));
    }

    /// Starts an unshared watch on this client's own stream to the cluster, and opens that stream if necessary.
    fn start_dedicated(&mut self, request: WatchCreateRequest) -> Result<i64, Status> {
        let own = self.own.get_or_insert_with(|| {
            let (mut output, responses) = kv_client::Output::new(MAX_UNREAD, MAX_UNREAD_BYTES);
            output.charge_to(self.outbox.account());
            let (watch, ticket) = self.hub.dedicated_stream(&self.caller);
            Dedicated {
                watch,
                output,
                responses,
                _ticket: ticket,
            }
        });

        // Request unfragmented responses from the cluster. The proxy itself fragments them for the client.
        let request = WatchCreateRequest {
            fragment: false,
            ..request
        };
        Ok(own.watch.feed(request, own.output.clone())?)
    }

    fn enqueue(&mut self, response: &WatchResponse) {
        self.outbox.push(Frame::control(Bytes::new(), 0, response));
    }

    /// Handles a response on this client's own stream to the cluster. An error ends the client's stream.
    pub(crate) fn handle_response(
        &mut self,
        response: kv_client::Result<WatchResponse>,
    ) -> Result<(), Status> {
        let response = response?;
        if let Some(header) = response.header.filter(|header| header.revision > 0) {
            self.header = header;
        }
        if response.created {
            self.awaited.remove(&response.watch_id);
        }

        if response.watch_id == -1 {
            self.handle_progress(&response);
        } else if let Some((request, charge)) = self.creating.remove(&response.watch_id) {
            self.created(request, charge, response);
            self.handle_held_request()?;
        } else if let Some(id) = self.numbers.get(&response.watch_id).copied() {
            self.handle_watcher_response(id, response)?;
        }
        Ok(())
    }

    /// Handles the delayed request once no create request is pending.
    fn handle_held_request(&mut self) -> Result<(), Status> {
        if !self.creating.is_empty() {
            return Ok(());
        }

        // Free the map of pending create requests, because most streams create no more watchers.
        self.creating = HashMap::new();
        match self.held.take() {
            Some(Held::Request(request)) => self.handle_request(WatchRequest {
                request_union: Some(request),
            })?,
            Some(Held::Rejection) => self.reject_create(),
            None => {}
        }
        Ok(())
    }

    /// Handles the cluster's response to a create request, which may be a rejection.
    fn created(
        &mut self,
        mut request: WatchCreateRequest,
        charge: Charge,
        response: WatchResponse,
    ) {
        let number = response.watch_id;
        if response.canceled {
            self.enqueue(&WatchResponse {
                watch_id: -1,
                ..response
            });
            return self.close_dedicated_if_unused();
        }

        let is_taken = |id: i64| self.all.contains_key(&id);
        let Some(id) = self.free.choose(request.watch_id, is_taken) else {
            self.enqueue(&refused(response.header, DUPLICATE_WATCH.into()));
            return self.cancel_dedicated(number);
        };

        let now = response.header.map_or(0, |header| header.revision);
        if request.start_revision == 0 {
            request.start_revision = now + 1;
        }
        // A watch of a future revision must not start a feed. The cluster would then ignore the progress requests of
        // all clients that share the feed's stream.
        let is_current = request.start_revision == now + 1;

        let watcher = Watcher {
            from: request.start_revision,
            created_at: now,
            group: self.hub.group(&self.caller, &request),
            source: EventSource::Dedicated(number),
            request,
            _charge: charge,
        };
        self.all.insert(id, watcher);
        self.numbers.insert(number, id);

        // Discard the client's pending progress requests, because the cluster's responses to them would not cover the
        // new watcher.
        self.progress_requests.clear();
        self.enqueue(&WatchResponse {
            watch_id: id,
            ..response
        });
        self.try_share(id, is_current);
    }

    /// Handles the cluster's response for a watcher that has an unshared watch.
    fn handle_watcher_response(
        &mut self,
        id: i64,
        mut response: WatchResponse,
    ) -> Result<(), Status> {
        if response.created && response.canceled {
            let refused = ApiError::from_reason(&response.cancel_reason);
            if refused != Some(ApiError::PermissionDenied) {
                // The cluster has rejected the watch that the proxy created again for an existing watcher. End the
                // client's stream, so that the client retries, possibly with a newer token.
                let reason = response.cancel_reason;
                return Err(Detailed::WatchNotRecreated { reason }.into());
            }
            response.created = false;
        }

        let Some(watcher) = self.all.get_mut(&id) else {
            return Ok(());
        };
        let now = response.header.map_or(0, |header| header.revision);
        if response.created {
            watcher.created_at = now;
            return Ok(());
        }

        response.watch_id = id;
        if response.canceled {
            self.ended(id, response);
            return Ok(());
        }

        let last = response.events.last().map_or(now, revision);
        watcher.request.start_revision = watcher.request.start_revision.max(last + 1);
        // While a watch catches up, its headers have old revisions too.
        let is_current = last == now && now >= watcher.created_at;

        if response.events.is_empty() {
            self.enqueue(&response);
        } else {
            let batch = Batch::new(response.header.unwrap_or_default(), response.events);
            batch.send(&watcher.request, id, 0, &self.outbox);
            self.sent = self.sent.max(last);
        }

        self.try_share(id, is_current);
        Ok(())
    }

    /// Handles a watcher that the cluster has cancelled.
    fn ended(&mut self, id: i64, response: WatchResponse) {
        if let Some(watcher) = self.all.get_mut(&id) {
            if let EventSource::Dedicated(number) = watcher.source {
                self.numbers.remove(&number);
            }
            watcher.source = EventSource::Compacted;
        }
        if response.compact_revision == 0 {
            self.all.remove(&id);
        }

        self.enqueue(&response);
        self.close_dedicated_if_unused();
    }

    /// Moves a watcher to its group's shared watch (feed), if the feed has all events that the watcher still needs.
    fn try_share(&mut self, id: i64, is_current: bool) {
        let Some(watcher) = self.all.get_mut(&id) else {
            return;
        };
        let EventSource::Dedicated(number) = watcher.source else {
            return;
        };

        let next = watcher.request.start_revision;
        if let Some(reader) = watcher.group.join(next, is_current, &self.notifier, id) {
            watcher.source = EventSource::Shared(reader);
            // Discard the client's pending progress requests, because the cluster's responses to them would not cover
            // the watcher after its move to a shared watch.
            self.progress_requests.clear();
            self.cancel_dedicated(number);
        }
    }

    /// Cancels an unshared watch on the cluster.
    fn cancel_dedicated(&mut self, number: i64) {
        self.numbers.remove(&number);
        self.awaited.remove(&number);
        if let Some(own) = &self.own {
            own.watch.remove(number);
        }
        self.close_dedicated_if_unused();
    }

    /// Closes this client's own stream to the cluster if it has no watchers. Progress requests then stop waiting for
    /// its responses.
    fn close_dedicated_if_unused(&mut self) {
        let is_used = !self.numbers.is_empty() || !self.creating.is_empty();
        if is_used || self.own.take().is_none() {
            return;
        }

        for pending in &mut self.progress_requests {
            pending.own = pending.own.filter(Option::is_some);
        }
        self.send_ready_progress();
    }

    fn cancel(&mut self, id: i64) {
        let Some(watcher) = self.all.remove(&id) else {
            return;
        };
        if let EventSource::Dedicated(number) = watcher.source {
            self.cancel_dedicated(number);
        }

        let revision = self.header.revision.max(self.sent);
        self.enqueue(&WatchResponse {
            header: Some(ResponseHeader {
                revision,
                ..self.header
            }),
            watch_id: id,
            canceled: true,
            ..WatchResponse::default()
        });
    }

    /// Queues new events from the feeds, until there are no more events or the client's queue is full. Returns true if
    /// there may be more.
    pub(crate) fn read(&mut self) -> Result<bool, Status> {
        self.events_read = 0;
        while self.outbox.takes_new_events() && self.events_read < EVENTS_PER_YIELD {
            match self.notifier.next() {
                Some(Reason::Watcher(id)) => {
                    if !self.read_for(id)? {
                        self.notifier.wake(id);
                    }
                }
                Some(Reason::Progress(header)) => self.handle_shared_progress(header)?,
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Reads the feed of one watcher. Returns false if it stopped early because the client's queue is full, or the
    /// stream must yield.
    fn read_for(&mut self, id: i64) -> Result<bool, Status> {
        while let Some(watcher) = self.all.get_mut(&id) {
            let EventSource::Shared(reader) = &mut watcher.source else {
                break;
            };
            if !self.outbox.takes_new_events() || self.events_read >= EVENTS_PER_YIELD {
                return Ok(false);
            }

            let next = watcher.request.start_revision;
            match reader.read(next) {
                ReadResult::Nothing => break,
                ReadResult::Gone => self.move_to_dedicated(id)?,
                ReadResult::Batch(batch) => {
                    batch.send(&watcher.request, id, next, &self.outbox);
                    watcher.request.start_revision = next.max(batch.last + 1);
                    self.events_read += batch.events.len();
                    self.header = batch.header;
                    self.sent = self.sent.max(batch.last);
                }
                // Forward the progress notification only if its revision is at least the last one that the watcher has
                // received or skipped.
                ReadResult::Notice(header) if next <= header.revision + 1 => {
                    watcher.request.start_revision = header.revision + 1;
                    if watcher.request.progress_notify {
                        self.enqueue(&WatchResponse {
                            header: Some(header),
                            watch_id: id,
                            ..WatchResponse::default()
                        });
                    }
                }
                ReadResult::Notice(_) => {}
            }
        }
        Ok(true)
    }

    /// Moves a watcher from a shared feed to its own watch on the cluster. The cluster then sends the missing events,
    /// or an error.
    fn move_to_dedicated(&mut self, id: i64) -> Result<(), Status> {
        let Some(request) = self.all.get(&id).map(|watcher| watcher.request.clone()) else {
            return Ok(());
        };

        let number = self.start_dedicated(WatchCreateRequest {
            watch_id: 0,
            ..request
        })?;
        self.numbers.insert(number, id);
        self.awaited.insert(number);
        if let Some(watcher) = self.all.get_mut(&id) {
            watcher.source = EventSource::Dedicated(number);
        }

        self.progress_requests.clear();
        Ok(())
    }
}

/// Handling of progress requests, which report the revision up to which all watchers have been sent every event.
impl Watchers {
    /// Returns true if a watcher with an unshared watch on the cluster could share one with other watchers of its
    /// range.
    pub(crate) fn may_share(&self) -> bool {
        let mut numbers = self.numbers.values();
        numbers.any(|id| {
            self.all
                .get(id)
                .is_some_and(|watcher| watcher.group.is_shared())
        })
    }

    /// Requests progress for the client's unshared watches. The response lets synced watchers move to a shared feed.
    pub(crate) fn request_dedicated_progress(&self) {
        if let Some(own) = &self.own {
            own.watch.request_progress();
        }
    }

    fn ask_progress(&mut self) {
        if self.progress_requests.len() >= MAX_PROGRESS_REQUESTS {
            if self.progress_requested_at.elapsed() < PROGRESS_REQUEST_PAUSE {
                return;
            }
            self.progress_requests.pop_front();
        }
        self.progress_requested_at = Instant::now();

        let mut pending = PendingProgress::default();
        for watcher in self.all.values() {
            match &watcher.source {
                // As in etcd, ignore progress requests until the client has cancelled its compacted watchers.
                EventSource::Compacted => return,
                EventSource::Dedicated(_) => pending.own = Some(None),
                EventSource::Shared(reader) if pending.shared.is_none() => {
                    reader.feed().upstream().ask_progress(&self.notifier);
                    pending.shared = Some(None);
                }
                EventSource::Shared(_) => {}
            }
        }

        if pending.own.is_some() {
            self.request_dedicated_progress();
        }
        self.progress_requests.push_back(pending);
    }

    /// Handles the cluster's progress response for the client's unshared watches.
    fn handle_progress(&mut self, response: &WatchResponse) {
        let Some(header) = response.header else {
            return;
        };
        self.store_progress(|pending| &mut pending.own, header);

        let numbers = self.numbers.iter();
        let confirmed = numbers.filter(|(number, _)| !self.awaited.contains(number));
        let ids: Vec<i64> = confirmed.map(|(_, id)| *id).collect();
        for id in ids {
            if let Some(watcher) = self.all.get_mut(&id) {
                let next = watcher.request.start_revision.max(header.revision + 1);
                watcher.request.start_revision = next;
                self.try_share(id, true);
            }
        }
    }

    /// Handles the cluster's progress response for the shared watches (feeds) that the client reads.
    fn handle_shared_progress(&mut self, header: ResponseHeader) -> Result<(), Status> {
        let shares = |watcher: &Watcher| matches!(watcher.source, EventSource::Shared(_));
        let all = self.all.iter();
        let ids: Vec<i64> = all
            .filter(|(_, watcher)| shares(watcher))
            .map(|(id, _)| *id)
            .collect();

        for id in ids {
            // Queue all events before reporting progress, or older events would follow the report. Watchers with
            // unread events stay queued in the notifier.
            if !self.read_for(id)? {
                self.leave_unanswered();
                return Ok(());
            }
        }

        self.store_progress(|pending| &mut pending.shared, header);
        Ok(())
    }

    /// Discards the client's oldest progress request that waits for the shared watches. Like a member, the proxy
    /// reports no progress to a client that has unread events.
    fn leave_unanswered(&mut self) {
        let mut pending = self.progress_requests.iter();
        if let Some(first) = pending.position(|pending| pending.shared == Some(None)) {
            self.progress_requests.remove(first);
        }
        self.send_ready_progress();
    }

    /// Stores a progress response from the cluster in the oldest progress request that waits for it. `part` selects the
    /// request's field: the one for unshared watches, or the one for shared watches.
    fn store_progress(
        &mut self,
        part: impl Fn(&mut PendingProgress) -> &mut Option<Option<ResponseHeader>>,
        header: ResponseHeader,
    ) {
        let waiting = self.progress_requests.iter_mut().map(part);
        if let Some(missing) = waiting.flatten().find(|answer| answer.is_none()) {
            *missing = Some(header);
        }
        self.send_ready_progress();
    }

    /// Answers the progress requests that have all the responses that they need from the cluster.
    fn send_ready_progress(&mut self) {
        while let Some(headers) = self
            .progress_requests
            .front()
            .and_then(PendingProgress::headers)
        {
            self.progress_requests.pop_front();
            let oldest = headers.into_iter().min_by_key(|header| header.revision);
            if let Some(header) = oldest.filter(|header| self.is_done(header.revision)) {
                self.enqueue(&WatchResponse {
                    header: Some(header),
                    watch_id: -1,
                    ..WatchResponse::default()
                });
            }
        }
    }

    /// Returns true if `revision` can be reported as progress: no newer event was sent, and no watcher starts later.
    fn is_done(&self, revision: i64) -> bool {
        self.sent <= revision
            && self
                .all
                .values()
                .all(|watcher| watcher.from <= revision + 1)
    }
}

impl PendingProgress {
    /// Returns the headers of the cluster's responses to this progress request, or `None` if one of the responses is
    /// still pending.
    fn headers(&self) -> Option<Vec<ResponseHeader>> {
        let parts = [self.own, self.shared];
        parts.into_iter().flatten().collect()
    }
}

fn refused(header: Option<ResponseHeader>, reason: String) -> WatchResponse {
    WatchResponse {
        header,
        watch_id: -1,
        created: true,
        canceled: true,
        cancel_reason: reason,
        ..WatchResponse::default()
    }
}

#[cfg(test)]
mod tests;
