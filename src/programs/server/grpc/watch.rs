//! The Watch service: one stream has many watchers. Requests go to the hub, responses come from its outbox.
//!
//! Requests are read by a task of their own, so that a client that does not read its events can still
//! create and cancel. The end of the requests is not the end of the stream.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use http_body_util::BodyExt;
use kv_api::error::Error;
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::etcdserverpb::{WatchCreateRequest, WatchRequest};
use kv_metrics as metrics;
use kv_net::rpc::shared_bytes::Data;
use kv_net::rpc::{Inbound, Method};
use kv_overload::{Account, Charge, Kind};
use kv_requests::{DataService, WatchArrival};
use kv_runtime::task;
use kv_state::auth::Who;
use kv_streams::outbox::{BATCH_BYTES, Outbox};
use kv_streams::request_bytes;
use kv_streams::watch_frame::Frame;
use tokio::task::coop::unconstrained;
use tokio::time::{Interval, MissedTickBehavior};
use tonic::Status;

use super::super::call::Call;
use super::super::hub;
use super::super::hub::{Requests, Responses};
use crate::audit;
use crate::grpc::call_metrics::{Messages, Received};

/// The maximum number of requests that a stream reads ahead. A client can send the requests for all its watches at once,
/// and the HTTP/2 library closes a connection with about 35,000 unread frames.
const REQUESTS_AHEAD: usize = 1 << 17;

/// A watch request (or the stream's end, or an error), this member's state when it arrived, and its memory charge.
type Arrived = (Result<Option<WatchRequest>, Status>, WatchArrival, Charge);

pub(crate) async fn watch(call: Call, inbound: Inbound<Received>) -> Result<Messages, Status> {
    let member = call.member.clone();
    let account = call.account().clone();
    let opened = member.data.arrival();
    let (requests, responses) = member.hub.open(Some(account.clone()), account).await?;

    let remote = call.remote.clone();
    let arrivals = Arrivals::new(inbound, &member.data, call.account(), opened);
    let watching = Watching {
        call,
        requests,
        ticker: None,
    };
    let follow = remote.in_turns(task::boxed(watching.follow(arrivals)));
    member.streams.spawn("watch", follow);
    Ok(Sent(responses).boxed_unsync())
}

/// The response body of a watch stream. Batches responses that are ready. Ends with an error, which becomes the
/// trailers.
struct Sent(Responses);

impl http_body::Body for Sent {
    type Data = Data;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Data>, Status>>> {
        let ready = self.0.poll(cx, BATCH_BYTES);
        ready.map_ok(|responses| http_body::Frame::data(timed(&self.0.outbox, responses)))
    }
}

/// Encodes responses, and records the duration in the metric for their kind: events, progress notifications, or
/// replies to requests.
fn timed(outbox: &Outbox, responses: Vec<Frame>) -> Data {
    let events: usize = responses
        .iter()
        .map(|frame| frame.events.as_slice().len())
        .sum();
    let control = responses.iter().any(|frame| !frame.control.is_empty());

    let start = Instant::now();
    let data = outbox.encode(responses);
    let took = start.elapsed().as_secs_f64();

    match (events, control) {
        (0, true) => metrics::WATCH_CONTROL_DURATION.observe(took),
        (0, false) => metrics::WATCH_PROGRESS_DURATION.observe(took),
        (events, _) => {
            metrics::WATCH_STREAM_DURATION.observe(took);
            metrics::WATCH_STREAM_PER_EVENT.observe(took / events as f64);
        }
    }
    data
}

/// The half of a watch stream that reads the client's requests and forwards them to the hub.
struct Watching {
    call: Call,
    requests: Requests,
    ticker: Option<Interval>,
}

impl Watching {
    /// Forwards requests to the hub until the stream ends.
    async fn follow(mut self, mut arrivals: Arrivals) {
        loop {
            let next = async {
                arrivals.during(self.requests.has_capacity()).await;
                arrivals.next().await
            };
            let sent = tokio::select! {
                (message, arrival, _charge) = next => match message {
                    Ok(Some(request)) => arrivals.during(self.pass(request, arrival)).await,
                    // The client has closed its request side, but still receives events.
                    Ok(None) => Ok(()),
                    Err(status) => return self.requests.fail(status),
                },
                () = tick(&mut self.ticker) => self.requests.notify_idle().await,
                () = self.requests.ended() => return,
            };
            if let Err(status) = sent {
                return self.requests.fail(status);
            }
        }
    }

    async fn pass(&mut self, request: WatchRequest, arrival: WatchArrival) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                if request.progress_notify && self.ticker.is_none() {
                    self.ticker = Some(jittered(self.call.member.config.progress_interval));
                }

                let prepared = async {
                    let arrival_revision = match request.start_revision {
                        // Box the future that finds the start revision, so that the future of a stream stays small.
                        0 => Box::pin(self.call.member.data.watch_start(arrival)).await,
                        _ => arrival.revision(),
                    };
                    (arrival_revision, self.identify(&request).await)
                };

                // This can wait for a leader, or to verify a token. An ended stream must not keep waiting: its call is
                // no longer charged, so a client could leave any number of such tasks behind.
                let (arrival_revision, identified) = tokio::select! {
                    biased;
                    () = self.requests.ended() => return Ok(()),
                    prepared = prepared => prepared,
                };

                let who = match identified {
                    Ok(who) => Ok(who),
                    Err(Error::Api(error)) => {
                        audit::refusal(&self.call, Method::Watch, &error.into());
                        Err(error)
                    }
                    Err(error) => return Err(error.into()),
                };
                self.requests.create(request, who, arrival_revision).await
            }
            Some(RequestUnion::CancelRequest(request)) => {
                self.requests.cancel(request.watch_id).await
            }
            Some(RequestUnion::ProgressRequest(_)) => self.requests.progress().await,
            None => Ok(()),
        }
    }

    /// Identifies the user of a new watch. Before a missing permission is reported, this member catches up with the
    /// leader. The hub checks the permission again.
    async fn identify(&self, request: &WatchCreateRequest) -> Result<Who, Error> {
        let member = &self.call.member;
        let who = member.identify(&self.call.credentials).await?;
        let range = || hub::range(request);
        member.data.allow_watch(&who, range).await?;
        Ok(who.without_expiry())
    }
}

/// Reads the requests of a stream as soon as they arrive. A watch must report every write after its request arrived,
/// even if earlier requests are slow. While the client is short of memory, it reads one request at a time.
struct Arrivals {
    inbound: Inbound<Received>,
    data: DataService,
    account: Arc<Account>,
    ahead: VecDeque<Arrived>,
    has_ended: bool,
}

impl Arrivals {
    /// `opened` is the member's state when the stream was opened. Requests that are already buffered arrived at that
    /// time.
    fn new(
        inbound: Inbound<Received>,
        data: &DataService,
        account: &Arc<Account>,
        opened: WatchArrival,
    ) -> Arrivals {
        let mut arrivals = Arrivals {
            inbound,
            data: data.clone(),
            account: account.clone(),
            ahead: VecDeque::new(),
            has_ended: false,
        };
        arrivals.read_ahead(&mut Context::from_waker(Waker::noop()), Some(opened));
        arrivals
    }

    fn read_ahead(&mut self, cx: &mut Context<'_>, arrival: Option<WatchArrival>) {
        while !self.has_ended
            && self.ahead.len() < REQUESTS_AHEAD
            && (self.ahead.is_empty() || self.account.room(Kind::Requests) > 0)
        {
            // Do not yield after 128 messages: the connection would receive frames faster than they are taken.
            let next = unconstrained(self.inbound.message::<WatchRequest>());
            let Poll::Ready(message) = pin!(next).poll(cx) else {
                return;
            };

            let mut charge = self.account.charge(Kind::Requests);
            charge.set(size_of::<Arrived>());
            if let Ok(Some(request)) = &message
                && let Some(RequestUnion::CreateRequest(create)) = &request.request_union
            {
                charge.set(size_of::<Arrived>() + request_bytes(create));
            }

            self.has_ended = !matches!(message, Ok(Some(_)));
            let arrival = arrival.unwrap_or_else(|| self.data.arrival());
            self.ahead.push_back((message, arrival, charge));
        }
    }

    /// Returns the next watch request, or the end of the client's requests. Further calls after the end never complete.
    async fn next(&mut self) -> Arrived {
        poll_fn(|cx| {
            self.read_ahead(cx, None);
            if self.ahead.is_empty() {
                // Free the queue, so that an idle stream uses no memory for requests.
                self.ahead = VecDeque::new();
            }
            self.ahead.pop_front().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Awaits `work`, and reads the client's next requests meanwhile.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|cx| {
            let done = work.as_mut().poll(cx);
            if done.is_pending() {
                self.read_ahead(cx, None);
            }
            done
        })
        .await
    }
}

/// Returns a timer whose period is up to 10% longer than `period`, so that streams do not tick at the same time.
fn jittered(period: Duration) -> Interval {
    let period = period.mul_f64(1.0 + fastrand::f64() / 10.0);
    let mut ticker = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker
}

async fn tick(ticker: &mut Option<Interval>) {
    match ticker {
        Some(ticker) => {
            ticker.tick().await;
        }
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {

    use bytes::Bytes;
    use futures_util::StreamExt;
    use http_body_util::{Full, StreamBody};
    use kv_api::etcdserverpb::PutRequest;
    use kv_net::Remote;
    use kv_net::rpc::{Encoding, Method, message};
    use kv_overload::testing::accounts;
    use kv_state::auth::Caller;
    use kv_state::machine::Command;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::testing::single_member::{call, server, with_member};

    #[tokio::test]
    async fn requests_are_read_while_earlier_ones_wait() {
        with_member("watch-arrivals", async |node, _| {
            let (client, sent) = mpsc::unbounded_channel();
            let sent = UnboundedReceiverStream::new(sent).map(http_body::Frame::data);
            let body = StreamBody::new(sent.map(Ok::<_, !>));
            let body = Received::new(body, Method::Watch);
            let remote = Remote::new("127.0.0.1:1".into());
            let inbound = Inbound::new(body, Encoding::Identity, 1 << 20, &remote);
            let mut arrivals = Arrivals::new(inbound, node, &remote.account(), node.arrival());
            let before = node.arrival().revision();
            let earlier = async {
                // Five zero bytes are an empty gRPC message.
                client.send(Bytes::from_static(&[0; 5])).expect("a stream");
                let put = Command::Put(PutRequest {
                    key: "k".into(),
                    ..PutRequest::default()
                });
                node.propose(put, Caller::default()).await
            };
            arrivals
                .during(earlier)
                .await
                .expect("the member is the leader");
            let (message, arrival, _) = arrivals.next().await;
            assert_eq!(message.expect("a message"), Some(WatchRequest::default()));
            assert_eq!(arrival.revision(), before);
            assert!(node.arrival().revision() > before);
        })
        .await;
    }

    /// Returns a stream that has received `count` copies of `request`, on a connection with this account.
    fn arrived(
        node: &DataService,
        memory: &Arc<Account>,
        request: WatchCreateRequest,
        count: usize,
    ) -> Arrivals {
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(request)),
        };
        let sent = message::encode(&request, Encoding::Identity).expect("a frame");
        let body = Received::new(Full::new(Bytes::from(sent.repeat(count))), Method::Watch);
        let remote = kv_overload::testing::remote(memory);
        let inbound = Inbound::new(body, Encoding::Identity, 1 << 20, &remote);
        Arrivals::new(inbound, node, memory, node.arrival())
    }

    #[tokio::test]
    async fn a_queued_request_is_charged() {
        with_member("watch-queued", async |node, _| {
            let [memory] = accounts(1 << 30);
            let request = WatchCreateRequest {
                key: vec![7; 100_000],
                ..WatchCreateRequest::default()
            };
            let mut arrivals = arrived(node, &memory, request, 1);
            let (_, _, charge) = arrivals.next().await;
            assert!(memory.used(Kind::Requests) >= 100_000);
            drop((charge, arrivals));
            assert_eq!(memory.used(Kind::Requests), 0);
        })
        .await;
    }

    #[tokio::test]
    async fn a_burst_of_requests_is_read_without_yielding() {
        with_member("watch-burst", async |node, _| {
            let [memory] = accounts(1 << 30);
            let arrivals = arrived(node, &memory, WatchCreateRequest::default(), 50_000);
            assert!(arrivals.has_ended && arrivals.ahead.len() > 50_000);
        })
        .await;
    }

    #[tokio::test]
    async fn without_memory_small_requests_are_read_one_at_a_time() {
        with_member("watch-short", async |node, _| {
            let [memory] = accounts(1 << 20);
            let mut others = memory.charge(Kind::Requests);
            others.set(1 << 20);
            let mut arrivals = arrived(node, &memory, WatchCreateRequest::default(), 10);
            for _ in 0..10 {
                assert!(arrivals.ahead.len() <= 1);
                assert!(matches!(arrivals.next().await, (Ok(Some(_)), ..)));
            }
        })
        .await;
    }

    #[tokio::test]
    async fn an_ended_stream_abandons_its_create_request() {
        with_member("watch-ended", async |node, _| {
            let (server, [memory]) = (server(node), accounts(1 << 30));
            // The hub does not run, so a request that reaches its queue stays charged.
            let (hub, _task) = hub::Hub::new(node, 1 << 20, false);
            let (requests, responses) = hub.open(None, memory.clone()).await.expect("a hub");
            let mut watching = Watching {
                call: call(&server),
                requests,
                ticker: None,
            };
            drop(responses);
            let create = WatchCreateRequest {
                key: vec![7; 100],
                start_revision: 1,
                ..WatchCreateRequest::default()
            };
            let request = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            watching.pass(request, node.arrival()).await.expect("a hub");
            assert_eq!(memory.used(Kind::Watches), 0);
        })
        .await;
    }

    #[tokio::test]
    async fn small_responses_are_charged_until_they_are_sent() {
        with_member("watch-sent", async |node, _| {
            let [memory] = accounts(1 << 20);
            let (hub, task) = hub::Hub::new(node, 1 << 20, false);
            let opened = hub.open(Some(memory.clone()), memory.clone()).await;
            let (requests, responses) = opened.expect("a hub");
            let created = requests.create(WatchCreateRequest::default(), Ok(Who::Anonymous), 1);
            created.await.expect("a hub");
            let mut sent = Sent(responses);
            let frame = tokio::select! {
                frame = sent.frame() => frame,
                _ = task.run(Default::default()) => panic!("the hub has stopped"),
            };
            assert!(memory.used(Kind::Events) > 0);
            drop(frame);
            assert_eq!(memory.used(Kind::Events), 0);
        })
        .await;
    }
}
