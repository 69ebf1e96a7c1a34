//! The task behind a [`Watch`](super::Watch): runs one stream and all watchers on it.
//!
//! The task tracks the next revision to deliver to each watcher. When the stream breaks, it opens a new stream on any
//! server and recreates every watcher from that revision. The watcher's owner (the code that reads its responses) does
//! not notice the reconnect.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::time::Duration;

use futures_util::{StreamExt, TryFutureExt};
use kv_api::error::{ApiError, Unlisted};
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use kv_net::rpc::Method;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_stream::Stream;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Code;

use super::Output;
use crate::{Client, Error, Result};

/// Interval of the task's own progress requests, which advance the revision of idle watchers.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// Interval for repeating a caller's progress request. A member ignores the request while a watcher is unsynced.
const PROGRESS_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The first pause before a lost stream is opened again.
const MIN_BACKOFF: Duration = Duration::from_millis(1);

/// The longest pause before a lost stream is opened again.
const MAX_BACKOFF: Duration = Duration::from_millis(100);

/// A progress response that was requested before a watcher was created can still arrive afterwards. This is the maximum
/// number of such late responses: a member queues fewer responses per stream.
const MAX_LATE_PROGRESS_RESPONSES: usize = 256;

/// A command from a `Watch` or `Watcher` to the task.
pub(crate) enum Control {
    Create {
        name: i64,
        request: WatchCreateRequest,
        output: Output,
    },
    Progress,
    Remove(i64),
}

/// The task's state for one watcher.
struct WatcherState {
    /// The request that recreates the watcher. Its start revision is the next revision to deliver.
    request: WatchCreateRequest,
    output: Output,
    /// The server's watch ID on the current stream.
    id: Option<i64>,
    /// True once the `created` response has been passed to the application.
    announced: bool,
    /// The fragments received so far of a fragmented response.
    fragments: Option<WatchResponse>,
    /// True once the watcher's start revision has been advanced past delivered events. The watcher then needs no event
    /// before its start revision.
    resumes: bool,
    /// After a reconnect, a watcher may restart one revision early. This is that revision, or 0. Its events were
    /// already delivered, so they are filtered out.
    repeated: i64,
    /// The number of progress requests that were unanswered when the watcher was created. The server may have answered
    /// them before it knew the watcher. So such a response applies to the watcher only if its revision is above
    /// `created_at`, the revision of the `created` response.
    early_progress: usize,
    created_at: i64,
}

type Answers = Pin<Box<dyn Stream<Item = Result<WatchResponse>> + Send>>;

/// One watch stream. It runs as long as its `Watch` or one of its watchers exists.
pub(crate) struct Session {
    client: Client,
    watchers: BTreeMap<i64, WatcherState>,
    /// Maps the server's watch IDs on the current stream to the keys of `watchers`.
    ids: BTreeMap<i64, i64>,
    /// Watchers whose create request is sent but not answered, oldest first.
    creating: VecDeque<i64>,
    /// Sends requests on the current stream. The channel is unbounded, but only the application's requests fill it.
    requests: Option<mpsc::UnboundedSender<WatchRequest>>,
    pause: Duration,
    /// Unanswered progress requests that the task has sent on its own since the application last requested progress.
    internal_progress: usize,
    /// True if the application has requested progress and no progress response has arrived since.
    owner_waits: bool,
    /// Unanswered progress requests on the current stream. Servers never answer some of them.
    unanswered: usize,
    /// Number of progress notifications that the application has requested and not received yet. A request stays open
    /// if its response was lost, or did not cover the newest watchers.
    progress_due: usize,
}

impl Session {
    pub(crate) fn new(client: Client) -> Session {
        Session {
            client,
            watchers: BTreeMap::new(),
            ids: BTreeMap::new(),
            creating: VecDeque::new(),
            requests: None,
            pause: MIN_BACKOFF,
            internal_progress: 0,
            owner_waits: false,
            unanswered: 0,
            progress_due: 0,
        }
    }

    /// Runs the stream. Unless it `reconnects`, its first failure ends all watchers.
    pub(crate) async fn run(
        mut self,
        mut control: mpsc::UnboundedReceiver<Control>,
        reconnects: bool,
    ) {
        let mut answers: Option<Answers> = None;
        let mut periodic = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        let mut again = interval_at(
            Instant::now() + PROGRESS_RETRY_INTERVAL,
            PROGRESS_RETRY_INTERVAL,
        );
        for interval in [&mut periodic, &mut again] {
            interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }

        loop {
            if self.watchers.is_empty() {
                answers = None;
                self.requests = None;
            } else if answers.is_none() {
                answers = Some(self.connect());
            }

            let answer = async {
                match &mut answers {
                    Some(answers) => answers.next().await.unwrap_or_else(|| Err(closed())),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                command = control.recv() => match command {
                    Some(command) => self.control(command),
                    // The `Watch` and all its watchers were dropped.
                    None => return,
                },
                // Without progress, an idle watcher would resume from an old revision, which may be compacted.
                _ = periodic.tick(), if !self.ids.is_empty() => self.request_internal_progress(),
                _ = again.tick(), if self.progress_due > 0 && !self.ids.is_empty() => self.request_internal_progress(),
                answer = answer => match answer {
                    Ok(response) => self.deliver(response).await,
                    Err(error) if is_final(&error) || !reconnects => return self.fail(error).await,
                    Err(_) => {
                        answers = None;
                        tokio::time::sleep(self.pause).await;
                        self.pause = self.pause.mul_f64(1.25).min(MAX_BACKOFF);
                    }
                },
            }
        }
    }

    /// Opens a stream and creates every watcher on it.
    fn connect(&mut self) -> Answers {
        // Unbounded, because the create requests of all watchers are queued before the stream reads any.
        let (requests, queue) = mpsc::unbounded_channel();
        self.requests = Some(requests);
        self.creating.clear();
        self.ids.clear();
        self.unanswered = 0;
        self.internal_progress = 0;
        if std::mem::take(&mut self.owner_waits) {
            self.progress_due = self.progress_due.max(1);
        }

        let names: Vec<i64> = self.watchers.keys().copied().collect();
        for name in names {
            self.create(name);
        }

        let channel = self.client.channel.clone();
        let options = self.client.stream_options();
        let queue = UnboundedReceiverStream::new(queue);
        let opening = async move { channel.stream(Method::Watch, queue, options).await };
        Box::pin(opening.try_flatten_stream())
    }

    /// Sends the create request for a watcher, starting at the revision it has reached.
    fn create(&mut self, name: i64) {
        let Some(watcher) = self.watchers.get_mut(&name) else {
            return;
        };

        watcher.id = None;
        watcher.fragments = None;
        watcher.early_progress = self.unanswered.min(MAX_LATE_PROGRESS_RESPONSES);
        watcher.created_at = i64::MAX;

        let mut request = watcher.request.clone();
        watcher.repeated = 0;
        if watcher.resumes && request.start_revision > 1 {
            // Start one revision earlier, and filter out the repeated events. Servers ignore progress requests while a
            // watcher starts at a future revision, and the next write may not come for a long time.
            request.start_revision -= 1;
            watcher.repeated = request.start_revision;
        }

        self.creating.push_back(name);
        self.send(RequestUnion::CreateRequest(request));
    }

    fn request_internal_progress(&mut self) {
        self.internal_progress += 1;
        self.send_progress_request();
    }

    fn send_progress_request(&mut self) {
        self.unanswered += 1;
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    fn send(&self, request: RequestUnion) {
        if let Some(requests) = &self.requests {
            // If the stream has ended, the response side reports the error.
            let _ = requests.send(WatchRequest {
                request_union: Some(request),
            });
        }
    }

    fn control(&mut self, command: Control) {
        match command {
            Control::Create {
                name,
                mut request,
                output,
            } => {
                let namespace = &self.client.namespace;
                namespace.prefix_range(&mut request.key, &mut request.range_end);

                let watcher = WatcherState {
                    request,
                    output,
                    id: None,
                    announced: false,
                    fragments: None,
                    resumes: false,
                    repeated: 0,
                    early_progress: 0,
                    created_at: 0,
                };
                self.watchers.insert(name, watcher);

                if self.requests.is_some() {
                    self.create(name);
                }
            }
            Control::Progress => {
                // Expect a progress response only if a watcher exists that could receive it.
                self.internal_progress = 0;
                self.owner_waits = !self.watchers.is_empty();
                self.send_progress_request();
            }
            Control::Remove(name) => self.remove(name),
        }
    }

    /// Removes a watcher and cancels it on the server.
    fn remove(&mut self, name: i64) {
        let id = self.watchers.remove(&name).and_then(|watcher| watcher.id);
        if let Some(watch_id) = id {
            self.ids.remove(&watch_id);
            self.cancel(watch_id);
        }
    }

    fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    async fn deliver(&mut self, response: WatchResponse) {
        self.pause = MIN_BACKOFF;
        if response.created {
            self.created(response).await;
        } else if response.watch_id == -1 {
            self.progress(response).await;
        } else if let Some(&name) = self.ids.get(&response.watch_id) {
            self.deliver_to(name, response).await;
        }
    }

    /// Handles a progress response. It confirms that all events up to its revision were sent, but only for the watchers
    /// that the server had created by then.
    async fn progress(&mut self, response: WatchResponse) {
        debug_assert!(self.internal_progress <= self.unanswered);
        let was_asked = std::mem::take(&mut self.owner_waits) || self.internal_progress == 0;
        self.internal_progress = self.internal_progress.saturating_sub(1);
        self.unanswered = self.unanswered.saturating_sub(1);

        // The progress response may predate the newest watchers. If the application requested progress after starting
        // them, it needs another response.
        let mut is_early = false;
        let now = response.header.map_or(0, |header| header.revision);
        for watcher in self.watchers.values_mut() {
            if watcher.early_progress > 0 && now <= watcher.created_at {
                watcher.early_progress -= 1;
                is_early = true;
            } else if watcher.id.is_some() {
                watcher.advance(&response);
            }
        }

        self.progress_due += usize::from(was_asked);
        if is_early && self.progress_due > 0 {
            // Request progress again at once: the server has just answered, so its watchers are synced. Waiting for the
            // retry timer would be slow, because several more round trips may be needed.
            self.request_internal_progress();
        }
        if !is_early && self.creating.is_empty() {
            for _ in 0..std::mem::take(&mut self.progress_due) {
                self.notify_progress(&response).await;
            }
        }
    }

    /// Sends a progress notification to the queues of all watchers. Consecutive watchers that share a queue receive it
    /// once.
    async fn notify_progress(&mut self, response: &WatchResponse) {
        let mut previous: Option<Output> = None;
        for name in self.ids.values() {
            let Some(watcher) = self.watchers.get(name) else {
                continue;
            };
            let is_notified = previous
                .as_ref()
                .is_some_and(|previous| previous.is_same(&watcher.output));
            if is_notified {
                continue;
            }

            let output = watcher.output.clone();
            output.send(Ok(response.clone())).await;
            previous = Some(output);
        }
    }

    /// Handles the response to the oldest pending create request.
    async fn created(&mut self, mut response: WatchResponse) {
        let Some(name) = self.creating.pop_front() else {
            return;
        };
        if response.canceled {
            return self.deliver_to(name, response).await;
        }
        let Some(watcher) = self.watchers.get_mut(&name) else {
            // The watcher was dropped before the server confirmed it.
            return self.cancel(response.watch_id);
        };

        debug_assert!(watcher.id.is_none(), "{name} was created twice");
        watcher.id = Some(response.watch_id);
        watcher.created_at = response.header.map_or(i64::MAX, |header| header.revision);
        let start = watcher.request.start_revision;
        let starts_after_creation = start == 0 || start > watcher.created_at;
        if starts_after_creation {
            // The watcher's start revision is after the revision of its `created` response. So an older progress
            // response cannot make it skip events.
            watcher.early_progress = 0;
        }

        self.ids.insert(response.watch_id, name);
        if watcher.announced {
            return;
        }

        watcher.announced = true;
        if let (0, Some(header)) = (watcher.request.start_revision, &response.header) {
            // Replace "from now on" with a fixed start revision, so that a reconnect misses no events.
            watcher.request.start_revision = header.revision + 1;
            watcher.resumes = true;
        }

        response.watch_id = name;
        watcher.output.send(Ok(response)).await;
    }

    /// Delivers a response to its watcher and advances the watcher's revision.
    async fn deliver_to(&mut self, name: i64, response: WatchResponse) {
        let Some(watcher) = self.watchers.get_mut(&name) else {
            return;
        };
        let Some(mut response) = watcher.merge_fragments(response) else {
            return;
        };

        if watcher.only_repeated_is_compacted(&response) {
            watcher.resumes = false;
            if let Some(id) = watcher.id.take() {
                self.ids.remove(&id);
                self.cancel(id);
            }
            return self.create(name);
        }
        if watcher.remove_repeated(&mut response) {
            return;
        }

        watcher.advance(&response);
        response.watch_id = name;
        for event in &mut response.events {
            let kvs = event.kv.iter_mut().chain(&mut event.prev_kv);
            self.client.namespace.strip_all(kvs);
        }

        let ended = response.canceled;
        let compacted = response.compact_revision != 0;
        watcher.output.send(Ok(response)).await;
        if ended && compacted {
            // The server keeps the ID of a compacted watch until the client cancels it.
            self.remove(name);
        } else if ended {
            let watcher = self.watchers.remove(&name);
            if let Some(id) = watcher.and_then(|watcher| watcher.id) {
                self.ids.remove(&id);
            }
        }
    }

    /// Sends the final error to every watcher.
    async fn fail(self, error: Error) {
        for watcher in self.watchers.into_values() {
            watcher.output.send(Err(error.clone())).await;
        }
    }
}

impl WatcherState {
    /// Merges the fragments of a response. Returns `None` until the last fragment arrives.
    fn merge_fragments(&mut self, response: WatchResponse) -> Option<WatchResponse> {
        let more = response.fragment;
        let whole = match self.fragments.take() {
            Some(mut fragments) => {
                fragments.events.extend(response.events);
                fragments
            }
            None => response,
        };

        if more {
            self.fragments = Some(whole);
            return None;
        }
        Some(WatchResponse {
            fragment: false,
            ..whole
        })
    }

    /// Returns true if the watch was cancelled by a compaction that removed only events which were already delivered.
    fn only_repeated_is_compacted(&self, response: &WatchResponse) -> bool {
        let compacted = 1..=self.request.start_revision;
        response.canceled && self.repeated != 0 && compacted.contains(&response.compact_revision)
    }

    /// Removes the events that were already delivered on an earlier stream. Returns true if that removed all events.
    fn remove_repeated(&self, response: &mut WatchResponse) -> bool {
        let events = response.events.len();
        response.events.retain(|event| {
            let kv = event.kv.as_ref();
            kv.is_none_or(|kv| kv.mod_revision > self.repeated)
        });
        events > 0 && response.events.is_empty()
    }

    /// Advances the watcher's start revision past this response, so that a reconnect does not repeat its events.
    fn advance(&mut self, response: &WatchResponse) {
        let last = response.events.last().and_then(|event| event.kv.as_ref());
        let next = match (last, &response.header) {
            (Some(kv), _) => kv.mod_revision + 1,
            // A response without events means that all events up to its revision have been sent.
            (None, Some(header)) if !response.canceled => header.revision + 1,
            _ => return,
        };

        if next > self.request.start_revision {
            self.request.start_revision = next;
            self.resumes = true;
        }
    }
}

/// Returns true for errors that reconnecting does not fix.
fn is_final(error: &Error) -> bool {
    error.is(ApiError::NoLeader) || !matches!(error.code(), Code::Unavailable | Code::Internal)
}

fn closed() -> Error {
    Unlisted::StreamClosed.into()
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::ResponseHeader;
    use kv_api::mvccpb::{Event, KeyValue};

    use super::*;

    fn watching(start_revision: i64) -> WatcherState {
        WatcherState {
            request: WatchCreateRequest {
                start_revision,
                ..Default::default()
            },
            output: Output::new(1, 1).0,
            id: None,
            announced: true,
            fragments: None,
            resumes: false,
            repeated: 0,
            early_progress: 0,
            created_at: 0,
        }
    }

    fn response(revision: i64, events: &[i64], fragment: bool) -> WatchResponse {
        let event = |&mod_revision: &i64| Event {
            kv: Some(KeyValue {
                mod_revision,
                ..Default::default()
            }),
            ..Default::default()
        };
        WatchResponse {
            header: Some(ResponseHeader {
                revision,
                ..Default::default()
            }),
            events: events.iter().map(event).collect(),
            fragment,
            ..Default::default()
        }
    }

    fn created(watch_id: i64) -> WatchResponse {
        WatchResponse {
            watch_id,
            created: true,
            ..response(4, &[], false)
        }
    }

    fn progress(revision: i64) -> WatchResponse {
        WatchResponse {
            watch_id: -1,
            ..response(revision, &[], false)
        }
    }

    /// Returns a session whose responses the test supplies, and a receiver for the requests it sends.
    async fn session() -> (Session, mpsc::UnboundedReceiver<WatchRequest>) {
        let client = Client::connect(crate::Config::new(["127.0.0.1:1"])).await;
        let mut session = Session::new(client.expect("a client"));
        let (requests, sent) = mpsc::unbounded_channel();
        session.requests = Some(requests);
        (session, sent)
    }

    #[test]
    fn watcher_resumes_after_the_last_delivered_revision() {
        let cases: &[(i64, i64, &[i64], i64)] = &[
            // Columns: start revision, header revision, event revisions, expected next revision.
            (5, 9, &[5, 7], 8),
            (5, 9, &[], 10),
            (20, 9, &[], 20),
        ];
        for (start, revision, events, next) in cases {
            let mut watcher = watching(*start);
            watcher.advance(&response(*revision, events, false));
            assert_eq!(watcher.request.start_revision, *next);
        }
    }

    #[tokio::test]
    async fn progress_waits_for_pending_create_requests() {
        let (mut session, mut sent) = session().await;
        let (output, mut received) = Output::new(8, 1 << 20);
        for name in 0..2 {
            session.control(Control::Create {
                name,
                request: WatchCreateRequest::default(),
                output: output.clone(),
            });
        }
        session.control(Control::Progress);
        for answer in [created(0), progress(5), created(1)] {
            session.deliver(answer).await;
        }
        session.request_internal_progress();
        session.deliver(progress(6)).await;
        // Progress is requested before the next watcher is created, and answered after that.
        session.control(Control::Progress);
        session.control(Control::Create {
            name: 2,
            request: WatchCreateRequest {
                start_revision: 2,
                ..Default::default()
            },
            output: output.clone(),
        });
        // The first progress response immediately triggers another request.
        for answer in [created(2), progress(4), progress(4)] {
            session.deliver(answer).await;
        }
        let received = std::iter::from_fn(|| received.try_recv()?.ok());
        let expected = [created(0), created(1), progress(6), created(2), progress(4)];
        assert_eq!(received.collect::<Vec<_>>(), expected);
        assert_eq!(session.watchers[&2].request.start_revision, 5);
        let asked = std::iter::from_fn(|| sent.try_recv().ok()?.request_union);
        let asked = asked.filter(|request| matches!(request, RequestUnion::ProgressRequest(_)));
        assert_eq!(asked.count(), 4);
    }

    #[tokio::test]
    async fn progress_arrives_promptly_after_many_ignored_requests() {
        let (mut session, mut sent) = session().await;
        let (output, mut received) = Output::new(8, 1 << 20);
        for name in 0..2 {
            session.control(Control::Create {
                name,
                request: WatchCreateRequest {
                    start_revision: 2,
                    ..Default::default()
                },
                output: output.clone(),
            });
            session.deliver(created(name)).await;
            // The first watcher stays unsynced for a long time, so these requests get no response.
            for _ in 0..2 * MAX_LATE_PROGRESS_RESPONSES {
                session.control(Control::Progress);
            }
        }
        while sent.try_recv().is_ok() {}
        // From now on the server answers.
        session.request_internal_progress();
        while sent.try_recv().is_ok() {
            session.deliver(progress(4)).await;
        }
        let received = std::iter::from_fn(|| received.try_recv()?.ok());
        assert_eq!(
            received.collect::<Vec<_>>(),
            [created(0), created(1), progress(4)]
        );
    }

    #[tokio::test]
    async fn progress_request_survives_a_reconnect() {
        let (mut session, _) = session().await;
        let (output, mut received) = Output::new(8, 1 << 20);
        session.control(Control::Create {
            name: 0,
            request: WatchCreateRequest::default(),
            output,
        });
        drop(session.connect());
        session.deliver(created(0)).await;
        session.control(Control::Progress);
        drop(session.connect());
        session.deliver(created(0)).await;
        // Simulates the retry timer.
        session.request_internal_progress();
        session.deliver(progress(4)).await;
        let received = std::iter::from_fn(|| received.try_recv()?.ok());
        assert_eq!(received.collect::<Vec<_>>(), [created(0), progress(4)]);
    }

    #[tokio::test]
    async fn resumed_watcher_restarts_one_revision_early_without_duplicate_events() {
        let (mut session, mut sent) = session().await;
        let (output, mut received) = Output::new(8, 1 << 20);
        let compacted = |compact_revision| WatchResponse {
            canceled: true,
            compact_revision,
            ..WatchResponse::default()
        };
        session.control(Control::Create {
            name: 0,
            request: WatchCreateRequest::default(),
            output,
        });
        session.deliver(created(0)).await;
        session.create(0);
        for answer in [created(0), response(7, &[4, 6], false)] {
            session.deliver(answer).await;
        }
        session.create(0);
        // The first compaction removes only events that were already delivered.
        let answers = [
            created(0),
            response(7, &[6], false),
            compacted(7),
            created(0),
            compacted(9),
        ];
        for answer in answers {
            session.deliver(answer).await;
        }
        let received = std::iter::from_fn(|| received.try_recv()?.ok());
        let expected = [created(0), response(7, &[6], false), compacted(9)];
        assert_eq!(received.collect::<Vec<_>>(), expected);
        let asked = std::iter::from_fn(|| sent.try_recv().ok()?.request_union);
        let starts = asked.filter_map(|request| match request {
            RequestUnion::CreateRequest(create) => Some(create.start_revision),
            _ => None,
        });
        assert_eq!(starts.collect::<Vec<_>>(), [0, 4, 6, 7]);
    }

    #[test]
    fn fragments_are_merged_into_one_response() {
        let mut watcher = watching(0);
        assert_eq!(watcher.merge_fragments(response(4, &[2], true)), None);
        assert_eq!(watcher.merge_fragments(response(4, &[3], true)), None);
        let whole = watcher.merge_fragments(response(4, &[4], false));
        assert_eq!(whole, Some(response(4, &[2, 3, 4], false)));
    }
}
