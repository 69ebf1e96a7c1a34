//! The Watch service: one stream has many watchers. Requests go to the hub, responses come from its outbox.
//!
//! Requests are read by a task of their own, so that a client that does not read its events can still
//! create and cancel. The end of the requests is not the end of the stream.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::BufMut;
use futures_util::FutureExt;
use http_body_util::BodyExt;
use kv_api::error::Error;
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::etcdserverpb::{WatchCreateRequest, WatchRequest};
use kv_base::metrics;
use kv_net::flow::{Account, Charge, Kind};
use kv_net::rpc::shared_bytes::{Data, Joined};
use kv_net::rpc::{Inbound, reduce_filters, request_bytes};
use kv_raft::{Arrival, Node};
use kv_runtime::task;
use kv_state::auth::Who;
use tokio::time::{Interval, MissedTickBehavior};
use tonic::Status;

use super::super::call::Call;
use super::super::hub;
use super::super::hub::frame::Frame;
use super::super::hub::{Requests, Responses};
use crate::grpc::call_metrics::{Messages, Received};

/// Watch responses that are ready at the same time are sent in one batch of up to this many bytes.
const TOGETHER_BYTES: usize = 32 << 10;

/// Approximate size in bytes of an encoded watch response without its events.
const RESPONSE_OVERHEAD: usize = 64;

/// Limits on the requests that are read ahead while earlier requests wait: their number, and the bytes of their keys.
const REQUESTS_AHEAD: usize = 1024;
const AHEAD_BYTES: usize = 64 << 10;

/// A watch request with fewer bytes of keys than this is accepted even if the memory budget is used up. Such a request
/// needs less memory than is already charged for its stream.
const SMALL_REQUEST_BYTES: usize = 4 << 10;

/// A watch request (or the stream's end, or an error), this member's state when it arrived, and its memory charge.
type Arrived = (Result<Option<WatchRequest>, Status>, Arrival, Charge);

pub(crate) async fn watch(call: Call, inbound: Inbound<Received>) -> Result<Messages, Status> {
    let (member, account) = (call.member.clone(), call.account().clone());
    let opened = member.node.arrival();
    let (requests, responses) = member
        .hub
        .open(Some(account.clone()), account.clone())
        .await?;
    let remote = call.remote.clone();
    let watching = Watching {
        call,
        requests,
        ticker: None,
    };
    let arrivals = Arrivals::new(inbound, &member.node, opened);
    let follow = remote.in_turns(task::boxed(watching.follow(arrivals)));
    member.streams.spawn("watch", follow);
    Ok(Sent(responses, account).boxed_unsync())
}

/// The response body of a watch stream. Batches responses that are ready. Ends with an error, which becomes the
/// trailers.
struct Sent(Responses, Arc<Account>);

impl http_body::Body for Sent {
    type Data = Data;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Data>, Status>>> {
        let ready = self.0.poll(cx, TOGETHER_BYTES);
        // Give the outgoing frame its own memory charge. The charge of the stream's response queue is released at the
        // next poll, and HTTP/2 polls again while it still buffers the frame.
        let charged = |responses| timed(responses).charged_frame(self.1.charge(Kind::Events));
        ready.map_ok(|responses| http_body::Frame::data(charged(responses)))
    }
}

/// Encodes responses, and records the duration in the metric for their kind: events, progress notifications, or
/// replies to requests.
fn timed(responses: Vec<Frame>) -> Data {
    let events: usize = responses
        .iter()
        .map(|frame| frame.events.as_slice().len())
        .sum();
    let control = responses.iter().any(|frame| !frame.control.is_empty());
    let start = Instant::now();
    let data = messages(responses);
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

/// Encodes responses as consecutive gRPC messages.
fn messages(responses: Vec<Frame>) -> Data {
    let mut out = Joined::default();
    out.small().reserve(responses.len() * RESPONSE_OVERHEAD);
    for frame in responses {
        out.small().put_u8(0);
        out.small().put_u32(frame.size() as u32);
        frame.encode(&mut out);
    }
    out.finish()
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
                () = tick(&mut self.ticker) => self.requests.tick().await,
                () = self.requests.ended() => return,
            };
            if let Err(status) = sent {
                return self.requests.fail(status);
            }
        }
    }

    async fn pass(&mut self, request: WatchRequest, arrival: Arrival) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                if request.progress_notify && self.ticker.is_none() {
                    self.ticker = Some(jittered(self.call.member.config.progress_interval));
                }
                let prepared = async {
                    let now = match request.start_revision {
                        // Box the future that finds the start revision, so that the future of a stream stays small.
                        0 => Box::pin(self.call.member.node.watch_start(arrival)).await,
                        _ => arrival.revision(),
                    };
                    (now, self.identify(&request).await)
                };
                // This can wait for a leader, or to verify a token. An ended stream must not keep waiting: its call is
                // no longer charged, so a client could leave any number of such tasks behind.
                let (now, identified) = tokio::select! {
                    biased;
                    () = self.requests.ended() => return Ok(()),
                    prepared = prepared => prepared,
                };
                let who = match identified {
                    Ok(who) => Ok(who),
                    Err(Error::Api(error)) => Err(error),
                    Err(error) => return Err(error.into()),
                };
                self.requests.create(request, who, now).await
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
        // Create the copy of the key range inside the permission check. The copy is not charged to the memory budget,
        // so it must not exist while this member catches up with the leader.
        let allowed = member.allow(|machine| machine.watch(&who, &hub::range(request)).map(drop));
        allowed.await?;
        Ok(who.without_expiry())
    }
}

/// Reads the requests of a stream as soon as they arrive. A watch must report every write after its request arrived,
/// even if earlier requests are slow. While the connection is short of memory, it reads one request at a time.
struct Arrivals {
    inbound: Inbound<Received>,
    node: Node,
    ahead: VecDeque<Arrived>,
    /// The total size in bytes of the watch requests that were read since the read-ahead queue was last empty.
    ahead_bytes: usize,
    has_ended: bool,
}

impl Arrivals {
    /// `opened` is the member's state when the stream was opened. Requests that are already buffered arrived at that
    /// time.
    fn new(inbound: Inbound<Received>, node: &Node, opened: Arrival) -> Arrivals {
        let mut arrivals = Arrivals {
            inbound,
            node: node.clone(),
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            has_ended: false,
        };
        while arrivals.has_capacity()
            && let Some(message) = arrivals.inbound.message().now_or_never()
        {
            arrivals.keep(message, opened);
        }
        arrivals
    }

    fn has_capacity(&self) -> bool {
        let memory = &self.inbound.remote.account();
        !self.has_ended
            && self.ahead.len() < REQUESTS_AHEAD
            && self.ahead_bytes < AHEAD_BYTES
            && (self.ahead.is_empty() || memory.room(Kind::Requests) > 0)
    }

    /// Queues a request. A large request for which there is no memory ends the stream. A small one is always accepted,
    /// so that other clients cannot end the stream by using up the budget. That does not apply without a login.
    fn keep(&mut self, mut message: Result<Option<WatchRequest>, Status>, arrival: Arrival) {
        let mut bytes = 0;
        if let Ok(Some(request)) = &mut message
            && let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union
        {
            reduce_filters(create);
            bytes = request_bytes(create);
        }
        let mut charge = self.inbound.remote.account().charge(Kind::Requests);
        if bytes < SMALL_REQUEST_BYTES {
            charge.set(size_of::<Arrived>() + bytes);
        } else if let Err(error) = charge.resize(size_of::<Arrived>() + bytes) {
            message = Err(error.into());
        }
        self.ahead_bytes += bytes;
        self.has_ended = !matches!(message, Ok(Some(_)));
        self.ahead.push_back((message, arrival, charge));
    }

    /// Returns the next watch request, or the end of the client's requests. Further calls after the end never complete.
    async fn next(&mut self) -> Arrived {
        loop {
            if let Some(next) = self.ahead.pop_front() {
                return next;
            }
            // Free the queue, so that an idle stream uses no memory for requests.
            (self.ahead, self.ahead_bytes) = (VecDeque::new(), 0);
            if self.has_ended {
                return std::future::pending().await;
            }
            let message = self.inbound.message().await;
            self.keep(message, self.node.arrival());
        }
    }

    /// Awaits `work`. Meanwhile, reads the client's next watch requests into the read-ahead queue.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                message = self.inbound.message(), if self.has_capacity() => {
                    self.keep(message, self.node.arrival());
                }
            }
        }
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
    use std::convert::Infallible;

    use bytes::{Buf, Bytes};
    use futures_util::StreamExt;
    use http_body_util::{Full, StreamBody};
    use kv_api::etcdserverpb::{PutRequest, ResponseHeader, WatchResponse};
    use kv_api::mvccpb::KeyValue;
    use kv_net::Remote;
    use kv_net::rpc::{Encoding, Method, message};
    use kv_net::testing::accounts;
    use kv_state::auth::Caller;
    use kv_state::machine::Command;
    use kv_state::mvcc::Event;
    use prost::Message;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::super::super::hub::frame;
    use super::super::super::hub::frame::Events;
    use super::*;
    use crate::testing::single_member::{call, server, with_member};

    fn decode(message: impl Buf) -> WatchResponse {
        WatchResponse::decode(message).expect("a message")
    }

    #[test]
    fn each_message_has_a_length_prefix() {
        let told = frame::header(&ResponseHeader::default());
        let event = Event::put(KeyValue {
            key: "a".into(),
            value: vec![7; 300].into(),
            ..KeyValue::default()
        });
        let one = Frame::events(told.clone(), 1, Events::new(vec![event.encoded()]));
        let two = Frame::control(told, -1, &WatchResponse::default());
        let mut sent = messages(vec![one.clone(), two.clone()]);
        let sent = sent.copy_to_bytes(sent.remaining());
        let mut rest = &sent[..];
        for frame in [one, two] {
            assert_eq!(rest.get_u8(), 0);
            let (message, behind) = rest.split_at(4 + frame.size());
            assert_eq!(message[..4], (frame.size() as u32).to_be_bytes());
            let mut alone = Joined::default();
            frame.encode(&mut alone);
            assert_eq!(decode(&message[4..]), decode(alone.finish()));
            rest = behind;
        }
        assert!(rest.is_empty());
    }

    #[tokio::test]
    async fn requests_are_read_while_earlier_ones_wait() {
        with_member("watch-arrivals", async |node, _| {
            let (client, sent) = mpsc::unbounded_channel();
            let sent = UnboundedReceiverStream::new(sent).map(http_body::Frame::data);
            let body = StreamBody::new(sent.map(Ok::<_, Infallible>));
            let body = Received::new(body, Method::Watch);
            let remote = Remote::new("127.0.0.1:1".into());
            let inbound = Inbound::new(body, Encoding::Identity, 1 << 20, &remote);
            let mut arrivals = Arrivals::new(inbound, node, node.arrival());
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
        node: &Node,
        memory: &Arc<Account>,
        request: WatchCreateRequest,
        count: usize,
    ) -> Arrivals {
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(request)),
        };
        let sent = message::encode(&request, Encoding::Identity).expect("a frame");
        let body = Received::new(Full::new(Bytes::from(sent.repeat(count))), Method::Watch);
        let remote = kv_net::testing::remote(memory);
        let inbound = Inbound::new(body, Encoding::Identity, 1 << 20, &remote);
        Arrivals::new(inbound, node, node.arrival())
    }

    #[tokio::test]
    async fn a_queued_request_is_charged_and_keeps_only_known_filters() {
        with_member("watch-queued", async |node, _| {
            let [memory] = accounts(1 << 30);
            let request = WatchCreateRequest {
                key: vec![7; 100_000],
                filters: [7, 1].repeat(1000),
                ..WatchCreateRequest::default()
            };
            let mut arrivals = arrived(node, &memory, request, 1);
            let (message, _, charge) = arrivals.next().await;
            let Ok(Some(Some(RequestUnion::CreateRequest(request)))) =
                message.map(|message| message.map(|request| request.request_union))
            else {
                panic!("expected a create request");
            };
            assert_eq!(request.filters, [1]);
            assert!(memory.used(Kind::Requests) >= 100_000);
            drop(charge);
            assert_eq!(memory.used(Kind::Requests), 0);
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
            assert_eq!(memory.used(Kind::Requests), 0);
        })
        .await;
    }

    #[tokio::test]
    async fn small_responses_are_charged_and_stop_further_requests() {
        with_member("watch-sent", async |node, _| {
            let [memory] = accounts(1 << 20);
            let (hub, task) = hub::Hub::new(node, 1 << 20, false);
            let opened = hub.open(Some(memory.clone()), memory.clone()).await;
            let (requests, responses) = opened.expect("a hub");
            let create = || requests.create(WatchCreateRequest::default(), Ok(Who::Anonymous), 1);
            create().await.expect("a hub");
            let mut sent = Sent(responses, memory.clone());
            let frame = tokio::select! {
                frame = sent.frame() => frame,
                _ = task.run(Default::default()) => panic!("the hub has stopped"),
            };
            assert!(memory.used(Kind::Events) > 0);
            drop(frame);
            assert_eq!(memory.used(Kind::Events), 0);
            let _unread = memory.charge(Kind::Events).unsent(1 << 20);
            assert!(create().now_or_never().is_none());
        })
        .await;
    }
}
