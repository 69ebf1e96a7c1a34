//! The task that serves one client's watch stream: it reads requests and sends responses.

use std::sync::Arc;
use std::time::Duration;

use http::Response;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::WatchRequest;
use kv_net::flow::Charge;
use kv_net::rpc::shared_bytes::Data;
use kv_runtime::task;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::hub::Hub;
use super::notifier::Notifier;
use super::watchers::Watchers;
use crate::body;
use crate::body::Body;
use crate::caller::{Caller, Requests};

/// Maximum number of responses queued for the connection: enough to batch writes, and little memory for a client that
/// does not read. A response of `LARGE_BYTES` or more waits for an empty queue.
const MAX_QUEUED_RESPONSES: usize = 16;
const LARGE_BYTES: usize = 64 << 10;

/// The first and the longest pause between attempts to move idle watchers to a shared feed. The pause doubles each
/// time, because a range with one watcher for a long time rarely gets a second watcher.
const MIN_SHARE_PAUSE: Duration = Duration::from_secs(1);
const MAX_SHARE_PAUSE: Duration = Duration::from_secs(64);

/// How often a stream that waits for memory checks the budget again.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Answers a Watch call.
pub(crate) fn call(
    hub: Arc<Hub>,
    caller: Caller,
    requests: Requests,
    open: Charge,
    stop: CancellationToken,
) -> Response<Body> {
    let (responses, pieces) = mpsc::channel(MAX_QUEUED_RESPONSES);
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
        watchers: Watchers::new(hub, caller, requests.remote.clone(), notifier.clone()),
        notifier,
        requests: Some(requests),
        paused_until: None,
        responses,
        share_pause: MIN_SHARE_PAUSE,
        share_at: Instant::now() + MIN_SHARE_PAUSE,
    };
    // The serving task ends with the client's watch stream, or when the proxy stops.
    task::detach(
        "proxied watch",
        remote.in_turns(task::boxed(stream.run(stop, leaderless))),
    );
    body::stream(tokio_stream::wrappers::ReceiverStream::new(pieces), open)
}

struct Stream {
    watchers: Watchers,
    notifier: Arc<Notifier>,
    /// The client's requests. `None` once the client has closed its sending side; its watchers then keep running.
    requests: Option<Requests>,
    /// No request is read before this time. See [`Watchers::pause_after`].
    paused_until: Option<Instant>,
    responses: mpsc::Sender<Result<Data, Status>>,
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
            // Ignore a send error: the client may have disconnected.
            let _ = self.responses.send(Err(status)).await;
        }
    }

    /// Serves the stream until the client disconnects.
    async fn serve(&mut self) -> Result<(), Status> {
        loop {
            let has_more = self.watchers.read()?;
            let is_behind = self.watchers.is_behind();
            if has_more && !is_behind {
                tokio::task::yield_now().await;
            }
            let next_size = self.watchers.next_size();
            let needed = match next_size {
                Some(LARGE_BYTES..) => MAX_QUEUED_RESPONSES,
                _ => 1,
            };
            let is_time = tokio::select! {
                permits = self.responses.reserve_many(needed), if next_size.is_some() => match permits {
                    Ok(mut permits) => {
                        if let (Some(permit), Some(piece)) = (permits.next(), self.watchers.next_piece()) {
                            permit.send(Ok(piece));
                        }
                        false
                    }
                    Err(_) => return Ok(()),
                },
                request = next(&mut self.requests, self.paused_until), if !is_behind && self.watchers.takes_requests() => {
                    match request {
                        Some(request) => {
                            let request = request?;
                            let pause = self.watchers.pause_after(&request);
                            self.paused_until = pause.map(|pause| Instant::now() + pause);
                            self.watchers.handle_request(request)?;
                        }
                        None => self.requests = None,
                    }
                    (self.share_pause, self.share_at) = (MIN_SHARE_PAUSE, Instant::now() + MIN_SHARE_PAUSE);
                    false
                }
                response = self.watchers.recv(), if !is_behind => {
                    self.watchers.handle_response(response)?;
                    false
                }
                () = self.notifier.notified(), if !is_behind => false,
                () = std::future::ready(()), if has_more && !is_behind => false,
                () = tokio::time::sleep(MEMORY_RETRY_INTERVAL), if is_behind && next_size.is_none() => false,
                () = self.responses.closed() => return Ok(()),
                () = tokio::time::sleep_until(self.share_at) => true,
            };
            if is_time {
                self.try_share_idle_watchers();
            }
        }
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

async fn next(
    requests: &mut Option<Requests>,
    paused_until: Option<Instant>,
) -> Option<Result<WatchRequest, Status>> {
    if let Some(until) = paused_until {
        tokio::time::sleep_until(until).await;
    }
    match requests {
        Some(requests) => requests.message().await.transpose(),
        None => std::future::pending().await,
    }
}
