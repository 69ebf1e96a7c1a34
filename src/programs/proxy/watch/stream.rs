//! The task that serves one client's watch stream: it reads requests and sends responses.

use std::sync::Arc;
use std::time::Duration;

use http::Response;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::WatchRequest;
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_overload::Charge;
use kv_runtime::task;
use kv_streams::outbox::{BATCH_BYTES, Outbox};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::hub::Hub;
use super::notifier::Notifier;
use super::watchers::Watchers;
use crate::body;
use crate::body::Body;
use crate::caller::{Credentials, Requests};

/// The first and the longest pause between attempts to move idle watchers to a shared feed. The pause doubles each
/// time, because a range with one watcher for a long time rarely gets a second watcher.
const MIN_SHARE_PAUSE: Duration = Duration::from_secs(1);
const MAX_SHARE_PAUSE: Duration = Duration::from_secs(64);

/// Answers a Watch call.
pub(crate) fn call(
    hub: Arc<Hub>,
    caller: Credentials,
    requests: Requests,
    open: Charge,
    stop: CancellationToken,
) -> Response<Body> {
    let outbox = Outbox::new(open.account().clone());
    let closed = CancellationToken::new();
    let notifier = Arc::<Notifier>::default();

    let asked = hub.clone();
    let needs_leader = caller.needs_leader();
    let leaderless = async move {
        // Box the future of the leader check, so that its memory is freed after the check.
        if needs_leader && let Some(status) = Box::pin(asked.leaderless()).await {
            return status;
        }
        std::future::pending().await
    };

    let remote = requests.remote.clone();
    let stream = Stream {
        watchers: Watchers::new(hub, caller, outbox.clone(), notifier.clone()),
        notifier,
        requests: Some(requests),
        outbox: outbox.clone(),
        closed: closed.clone(),
        share_pause: MIN_SHARE_PAUSE,
        share_at: Instant::now() + MIN_SHARE_PAUSE,
    };

    // The serving task ends with the client's watch stream, or when the proxy stops.
    task::detach(
        "proxied watch",
        remote.in_turns(task::boxed(stream.run(stop, leaderless))),
    );

    let closes = closed.drop_guard();
    let responses = futures_util::stream::poll_fn(move |cx| {
        let _closes_on_drop = &closes;
        let frames = outbox.poll(cx, BATCH_BYTES);
        frames.map_ok(|frames| outbox.encode(frames))
    });
    body::stream(responses, open)
}

struct Stream {
    watchers: Watchers,
    notifier: Arc<Notifier>,
    /// The client's requests. `None` once the client has closed its sending side; its watchers then keep running.
    requests: Option<Requests>,
    outbox: Arc<Outbox>,
    /// Cancelled when the client has disconnected.
    closed: CancellationToken,
    share_pause: Duration,
    share_at: Instant,
}

impl Stream {
    async fn run(mut self, stop: CancellationToken, leaderless: impl Future<Output = Status>) {
        let ended = tokio::select! {
            ended = self.serve() => ended,
            status = leaderless => Err(status),
            () = stop.cancelled() => Err(ApiError::Stopped.into()),
        };
        if let Err(status) = ended {
            self.outbox.end(status);
        }
    }

    /// Serves the stream until the client disconnects.
    async fn serve(&mut self) -> Result<(), Status> {
        loop {
            let has_more = self.watchers.read()?;
            let is_behind = !self.outbox.takes_new_events();
            if has_more && !is_behind {
                tokio::task::yield_now().await;
            }

            let is_time_to_share = tokio::select! {
                request = next(&mut self.requests), if !is_behind && self.watchers.takes_requests() => {
                    match request.transpose()? {
                        Some(request) => self.handle_request(request).await?,
                        None => self.requests = None,
                    }
                    self.share_pause = MIN_SHARE_PAUSE;
                    self.share_at = Instant::now() + MIN_SHARE_PAUSE;
                    false
                }
                response = self.watchers.recv(), if !is_behind => {
                    self.watchers.handle_response(response)?;
                    false
                }
                () = self.notifier.notified(), if !is_behind => false,
                () = std::future::ready(()), if has_more && !is_behind => false,
                () = self.outbox.wait_for_new_events(), if is_behind => false,
                () = self.closed.cancelled() => return Ok(()),
                () = tokio::time::sleep_until(self.share_at) => true,
            };

            if is_time_to_share {
                self.try_share_idle_watchers();
            }
        }
    }

    async fn handle_request(&mut self, request: WatchRequest) -> Result<(), Status> {
        // A progress request visits all watchers of the stream.
        if let Some(RequestUnion::ProgressRequest(_)) = request.request_union {
            tokio::task::yield_now().await;
        }
        self.watchers.handle_request(request)
    }

    /// Requests a progress response from the cluster if some watchers could move to a shared watch. Only synced
    /// watchers may move, and in a range without events only a progress response shows that they are synced.
    fn try_share_idle_watchers(&mut self) {
        if self.watchers.may_share() {
            self.watchers.request_dedicated_progress();
        }
        self.share_pause = (2 * self.share_pause).min(MAX_SHARE_PAUSE);
        self.share_at = Instant::now() + self.share_pause;
    }
}

async fn next(requests: &mut Option<Requests>) -> Option<Result<WatchRequest, Status>> {
    match requests {
        Some(requests) => requests.message().await.transpose(),
        None => std::future::pending().await,
    }
}
