//! The gRPC front: finds the method, checks what holds for every call, hands over to the service.

mod auth;
mod call;
mod cluster;
pub mod counted;
mod election;
mod health;
mod kv;
mod lease;
mod line;
mod lock;
mod maintenance;
mod stats;
mod unary;
mod watch;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream;
use http::HeaderMap;
use http::Request;
use http::Response;
use http::request::Parts;
use http_body::Frame;
use http_body_util::BodyExt;
use http_body_util::Full;
use http_body_util::StreamBody;
use hyper::body::Incoming;
use tokio_stream::Stream;
use tonic::Code;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tower_service::Service;

use self::call::Received;
use self::counted::Call;
use self::counted::Cut;
use self::counted::Messages;
use self::line::Lines;
use self::unary::Ask;
use self::unary::Services;
use super::body::Body;
use super::body::Unary;
use super::body::trailers;
use super::caller;
use super::data::Data;
use super::member::Member;
use crate::error::ApiError;
use crate::error::Unlisted;
use crate::net::Remote;
use crate::net::memory::Charge;
use crate::net::memory::Kind;
use crate::net::memory::SMALL_BYTES;
use crate::net::memory::call_bytes;
use crate::proto::etcdserverpb::maintenance_server::MaintenanceServer;
use crate::proto::healthpb::health_server::HealthServer;
use crate::rpc::Encoding;
use crate::rpc::Inbound;
use crate::rpc::Method;
use crate::rpc::Shape;
use crate::rpc::head;
use crate::rpc::message;

/// Every gRPC service of a member.
pub struct Grpc {
    member: Arc<Member>,
    unary: Services,
    /// These are asked for their streams only.
    maintenance: MaintenanceServer<maintenance::Service>,
    health: HealthServer<health::Service>,
}

/// Why a body did not come to its end.
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Sizes are checked before messages are gathered; tonic's own limit must not interfere.
const NO_LIMIT: usize = usize::MAX;

impl Grpc {
    pub fn new(member: Arc<Member>) -> Grpc {
        counted::register();
        let kv = Arc::new(kv::Service::new(member.clone()));
        let lease = Arc::new(lease::Service::new(member.clone()));
        let lines = Lines::new(member.clone(), kv.clone(), lease.clone());
        let lines = Arc::new(lines);
        let unary = Services {
            member: member.clone(),
            kv,
            lease,
            cluster: Arc::new(cluster::Service::new(member.clone())),
            maintenance: Arc::new(maintenance::Service::new(member.clone())),
            auth: Arc::new(auth::Service::new(member.clone())),
            health: Arc::new(health::Service {
                stops_for_defrag: member.config.gate("StopGRPCServiceOnDefrag"),
            }),
            lock: lock::Service::new(lines.clone()),
            election: election::Service::new(lines),
        };
        let maintenance = MaintenanceServer::from_arc(unary.maintenance.clone());
        Grpc {
            maintenance: maintenance.max_decoding_message_size(NO_LIMIT),
            health: HealthServer::from_arc(unary.health.clone()),
            unary,
            member,
        }
    }

    pub async fn call(&self, request: Request<Incoming>, remote: Arc<Remote>) -> Response<Body> {
        let timeout = match head::check(&request) {
            Ok(timeout) => timeout,
            Err(refusal) => return refusal.map(|()| Body::empty()),
        };
        let Some(method) = Method::find(request.uri().path()) else {
            return refuse(&head::unknown(request.uri().path()));
        };
        let (parts, body) = request.into_parts();
        match method.shape() {
            Shape::Unary => match self.unary(method, parts, body, timeout, &remote).await {
                Ok((frame, encoding, charge)) => reply(Data::from(frame).charged(charge), encoding),
                Err(status) => refuse(&status),
            },
            // Boxed, so that a unary call does not carry the room for it.
            _ => Box::pin(self.stream(method, parts, body, timeout, &remote)).await,
        }
    }

    /// Answers a unary call with one frame and its memory, whichever way the call came.
    pub async fn unary<B>(
        &self,
        method: Method,
        mut parts: Parts,
        mut body: B,
        timeout: Option<Duration>,
        remote: &Arc<Remote>,
    ) -> Result<(Bytes, Encoding, Charge), Status>
    where
        B: http_body::Body<Data = Bytes, Error: Into<Failure>> + Unpin,
    {
        let mut call = self.begin(method, &parts.headers)?;
        parts.extensions.insert(remote.clone());
        let answer = async {
            let mut charge = remote.memory.open_call(0)?;
            remote.memory.caught_up(Kind::Responses).await;
            let encoding = Encoding::of(&parts.headers)?;
            let limit = self.member.config.max_receive_bytes();
            let message = message::receive(&mut body, encoding, limit, remote).await?;
            // What else comes is not kept while the call waits.
            drop(body);
            // These wait for hours, and charge what they keep of their request.
            let is_lock = matches!(method, Method::Lock | Method::Campaign);
            if !is_lock {
                charge.resize(call_bytes(message.len()))?;
            }
            counted::note_received(method, message.len());
            let ask = Ask {
                headers: parts.headers,
                extensions: parts.extensions,
                message,
            };
            let answer = self.unary.answer(method, ask).await?;
            let length = answer.message().len();
            if length >= SMALL_BYTES && !is_lock {
                charge = remote.memory.charge(Kind::Responses);
                charge.set_urgent();
                charge.resize(length).map_err(|error| match method {
                    Method::Put | Method::DeleteRange | Method::Txn => {
                        Unlisted::AnswerTooLong.into()
                    }
                    _ => Status::from(error),
                })?;
            }
            let frame = match encoding {
                Encoding::Identity => message::seal(answer, encoding)?,
                // Boxed, so that other calls do not carry the room for it.
                Encoding::Gzip => Box::pin(message::pack(answer, encoding)).await?,
            };
            Ok((frame, encoding, charge))
        };
        // Pinned here: moved into each arm, it would make the call three times as large.
        let mut answer = pin!(answer);
        let answered = match timeout {
            Some(Duration::ZERO) => Err(deadline_exceeded()),
            Some(timeout) => tokio::time::timeout(timeout, answer.as_mut())
                .await
                .unwrap_or_else(|_| Err(deadline_exceeded())),
            None => answer.await,
        };
        match &answered {
            Ok((frame, ..)) => {
                call.end(Code::Ok);
                counted::note_sent(method, frame.len() - message::PREFIX);
            }
            Err(status) => call.end(status.code()),
        }
        answered
    }

    /// Answers any other call with a stream of frames, whichever way the call came.
    pub async fn stream<B>(
        &self,
        method: Method,
        mut parts: Parts,
        body: B,
        timeout: Option<Duration>,
        remote: &Arc<Remote>,
    ) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes, Error: Into<Failure>> + Send + 'static,
    {
        let mut call = match self.begin(method, &parts.headers) {
            Ok(call) => call,
            Err(status) => return refuse(&status),
        };
        parts.extensions.insert(remote.clone());
        let open = match timeout {
            Some(Duration::ZERO) => Err(deadline_exceeded()),
            _ => remote.memory.open_call(0).map_err(Status::from),
        };
        let open = match open {
            Ok(open) => open,
            Err(status) => {
                call.end(status.code());
                return refuse(&status);
            }
        };
        let cut = self.cut(method, caller::needs_leader(&parts.headers), timeout);
        let body = Received::new(body, method);
        let answer = self.dispatch(method, Request::from_parts(parts, body), remote);
        let response = match timeout {
            Some(timeout) => tokio::time::timeout(timeout, answer)
                .await
                .unwrap_or_else(|_| deadline_exceeded().into_http()),
            None => answer.await,
        };
        call::watch(response, call, cut, open)
    }

    /// Starts to count a call, and looks whether it may go on.
    fn begin(&self, method: Method, headers: &HeaderMap) -> Result<Call, Status> {
        let traces = self.member.traces.as_ref();
        let span = traces.and_then(|traces| traces.begin(method, headers));
        let mut call = Call::start(method, self.member.config.extensive_metrics, span);
        let admitted = self.admit(method, headers).map_err(Status::from);
        match admitted {
            Ok(()) => Ok(call),
            Err(status) => {
                call.end(status.code());
                Err(status)
            }
        }
    }

    /// The checks before any service sees the call.
    fn admit(&self, method: Method, headers: &HeaderMap) -> Result<(), ApiError> {
        if self.member.node.is_learner() && !method.is_for_learners() {
            return Err(ApiError::NotSupportedForLearner);
        }
        caller::note_version(headers, method.shape() == Shape::Unary)?;
        if caller::needs_leader(headers) && !self.member.node.has_leader() {
            return Err(ApiError::NoLeader);
        }
        Ok(())
    }

    /// What ends a stream from outside.
    fn cut(&self, method: Method, needs_leader: bool, timeout: Option<Duration>) -> Option<Cut> {
        // Streams that end by themselves are let finish when the server stops.
        let endless = method.shape() == Shape::Bidirectional
            || matches!(method, Method::HealthWatch | Method::Observe);
        if !(endless || needs_leader || timeout.is_some()) {
            return None;
        }
        let member = self.member.clone();
        Some(Box::pin(async move {
            tokio::select! {
                () = member.stop.cancelled(), if endless => ApiError::Stopped.into(),
                status = member.leader_lost(), if needs_leader => status,
                () = tokio::time::sleep(timeout.unwrap_or_default()), if timeout.is_some() => deadline_exceeded(),
            }
        }))
    }

    /// Answers the calls that are no unary ones.
    async fn dispatch(
        &self,
        method: Method,
        request: Request<Received>,
        remote: &Arc<Remote>,
    ) -> Response<Messages> {
        let encoding = match Encoding::of(request.headers()) {
            Ok(encoding) => encoding,
            Err(status) => return status.into_http(),
        };
        let limit = self.member.config.max_receive_bytes();
        let one_by_one = |body: Received| Inbound::new(body, encoding, limit, remote);
        // Where requests come one by one, each is refused by itself.
        match method {
            Method::Watch => return watch::call(&self.member, request.map(one_by_one)).await,
            Method::LeaseKeepAlive => return self.unary.lease.keep_alive(request.map(one_by_one)),
            _ => {}
        }
        let (mut parts, mut body) = request.into_parts();
        // Who asks is asked about when the question is there: until then he may lose the right.
        let message = match message::receive(&mut body, encoding, limit, remote).await {
            Ok(message) => message,
            Err(status) => return status.into_http(),
        };
        // It takes as much as a range of all keys. Who loses the right while it waits for its turn is not let in.
        let mut reserved = remote.memory.charge(Kind::Responses);
        if method == Method::Snapshot
            && let Err(error) = reserved.wait(4 << 20).await
        {
            return Status::from(error).into_http();
        }
        let (headers, extensions) = (&parts.headers, &mut parts.extensions);
        let let_in = unary::let_in(&self.member, method, headers, extensions);
        if let Err(refused) = let_in.await {
            return match method {
                // etcd's own client asks there, and ends without a word.
                Method::Observe => frames(Encoding::Identity, stream::empty()),
                _ => {
                    let checked = self.unary.kv.check(method, &message);
                    checked.err().unwrap_or(refused).into_http()
                }
            };
        }
        let answered = match method {
            Method::RangeStream => {
                return self.range_stream(parts, &message, encoding, remote).await;
            }
            Method::Observe => return self.observe(parts, &message, encoding, remote),
            Method::Snapshot => self.maintenance.clone().call(again(parts, &message)).await,
            Method::HealthWatch => self.health.clone().call(again(parts, &message)).await,
            _ => return unary::unimplemented(method).into_http(),
        };
        let response = answered.unwrap_or_else(|never: Infallible| match never {});
        response.map(|body| {
            body.map_frame(|frame| frame.map_data(Data::from))
                .boxed_unsync()
        })
    }

    async fn range_stream(
        &self,
        parts: Parts,
        message: &[u8],
        encoding: Encoding,
        remote: &Arc<Remote>,
    ) -> Response<Messages> {
        let who = parts.extensions.get().cloned().unwrap_or_default();
        let answer = async {
            let request = message::decode(message)?;
            let memory = remote.memory.charge(Kind::Responses);
            let kv = &self.unary.kv;
            kv.range_stream(who, request, encoding, memory).await
        };
        match answer.await {
            Ok(messages) => frames(encoding, messages),
            Err(status) => Status::into_http(status),
        }
    }

    fn observe(
        &self,
        parts: Parts,
        message: &[u8],
        encoding: Encoding,
        remote: &Arc<Remote>,
    ) -> Response<Messages> {
        let request = match message::decode(message) {
            Ok(request) => request,
            Err(status) => return status.into_http(),
        };
        let metadata = MetadataMap::from_headers(parts.headers);
        let request = tonic::Request::from_parts(metadata, parts.extensions, request);
        let leaders = self.unary.election.observe(request);
        let (member, remote) = (self.member.clone(), remote.clone());
        frames(
            encoding,
            leaders
                .map(move |leader| {
                    let mut leader = leader?;
                    leader.header.iter_mut().for_each(|it| member.sign(it));
                    message::write(&leader)
                })
                .then(move |leader| {
                    let mut memory = remote.memory.charge(Kind::Responses);
                    async move {
                        let leader = leader?;
                        memory.set(leader.message().len());
                        Ok((message::pack(leader, encoding).await?, memory))
                    }
                }),
        )
    }
}

/// A call whose message was read, for tonic to read it again.
fn again(mut parts: Parts, message: &[u8]) -> Request<Full<Bytes>> {
    // tonic reads plain messages only, and believes the header.
    parts.headers.remove("grpc-encoding");
    let length = (message.len() as u32).to_be_bytes();
    let frame = [&[0][..], &length[..], message].concat();
    Request::from_parts(parts, Full::new(frame.into()))
}

/// The body of an answer: its messages, each as one frame, and trailers.
fn frames(
    encoding: Encoding,
    frames: impl Stream<Item = Result<(Bytes, Charge), Status>> + Send + 'static,
) -> Response<Messages> {
    let frames = frames
        .map(|frame| frame.map(|(frame, memory)| Frame::data(Data::from(frame).charged(memory))));
    let frames = frames.chain(stream::once(async { Ok(trailers()) }));
    head::reply(encoding).map(|()| StreamBody::new(frames).boxed_unsync())
}

fn deadline_exceeded() -> Status {
    Unlisted::ContextDeadline.into()
}

fn reply(frame: Data, encoding: Encoding) -> Response<Body> {
    head::reply(encoding).map(|()| Body::Unary(Unary::Message(frame)))
}

fn refuse(status: &Status) -> Response<Body> {
    head::refuse(status).map(|()| Body::empty())
}
