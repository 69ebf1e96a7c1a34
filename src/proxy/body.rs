//! Response bodies of the proxy: relayed responses, the proxy's own messages, and HTTP pages.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::buf::Chain;
use bytes::{Buf, Bytes};
use http::{HeaderMap, HeaderValue, Response};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use kv_api::encoded::Encoded;
use kv_api::error::{Detailed, Unlisted};
use kv_client::{Forwarded, Meter, Relayed, ResponseBody};
use kv_net::Remote;
use kv_net::flow::{Charge, Kind};
use kv_net::rpc::message::{PREFIX, pack};
use kv_net::rpc::{Encoding, Method, head};
use kv_runtime::task;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tonic::{Code, Status};

/// HTTP/2 stream window towards the cluster: the bytes of one response that can arrive before the client reads them.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// A chunk of a response stream, as two consecutive buffers. The second one can be shared with the streams of other
/// clients.
pub(crate) type Piece = Chain<Bytes, Bytes>;

pub(crate) fn piece(bytes: Bytes) -> Piece {
    bytes.chain(Bytes::new())
}

pub(crate) enum Body {
    /// An HTTP page, or a single gRPC message.
    Bytes(Option<Bytes>),
    /// A gRPC response that was received completely from the cluster: its data frames, then its trailers.
    Messages(std::vec::IntoIter<Bytes>, Option<HeaderMap>),
    /// A large or streaming response from the cluster. It is dropped if the client stops reading. The second field is
    /// the size limit to check on the first frame, or `None` if it was already checked.
    Streamed(Arc<Streamed>, Option<usize>),
    /// A member's response to a plain HTTP request.
    Page {
        body: Forwarded,
        _permit: OwnedSemaphorePermit,
    },
    Stream {
        pieces: mpsc::Receiver<Result<Piece, Status>>,
        _open: Charge,
    },
    Done,
}

/// gRPC responses of more than this many bytes are streamed to the client. Smaller ones fit into the HTTP/2 stream
/// window, so the member sends them in full anyway, and the proxy buffers them.
const MAX_BUFFERED_BYTES: usize = STREAM_WINDOW_BYTES as usize;

/// A streamed response is dropped if the client reads none of it for this long. The response would delay other clients,
/// because members limit the unread bytes of the shared connection.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The part of a response that the client has not read yet.
struct Remainder {
    received: std::vec::IntoIter<Bytes>,
    body: ResponseBody,
    /// The memory charge for this response: the bytes received from the member, plus the bytes that HTTP/2 flow control
    /// still lets the member send.
    charge: Option<Charge>,
    /// Reserves one of the limited HTTP/2 streams to the cluster for this long-lived call, until this field is dropped.
    _ticket: Option<Arc<()>>,
}

/// A response that is streamed from the cluster to the client.
pub(crate) struct Streamed {
    method: Method,
    /// The part of the cluster's response that the client has not read yet. `None` once the proxy has discarded it.
    rest: Mutex<Option<Remainder>>,
    /// The number of times that the client's connection has polled this response. If this count stops growing, the
    /// client may have stalled.
    polls: AtomicUsize,
    /// True while the client waits for data from the cluster.
    is_waiting: AtomicBool,
}

impl Streamed {
    /// Wraps the unread part of a response from the cluster, and starts a task that drops it if the client stops
    /// reading.
    fn watched(method: Method, rest: Remainder) -> Arc<Streamed> {
        let streamed = Arc::new(Streamed {
            method,
            rest: Mutex::new(Some(rest)),
            polls: AtomicUsize::new(0),
            is_waiting: AtomicBool::new(false),
        });
        let watched = Arc::downgrade(&streamed);
        // The task that checks for a stalled client ends when the response is finished or dropped.
        task::detach("stalled client check", async move {
            let mut seen = usize::MAX;
            while let Some(streamed) = watched.upgrade() {
                let polls = streamed.polls.load(Ordering::Relaxed);
                if polls == seen && !streamed.is_waiting.load(Ordering::Relaxed) {
                    streamed.rest.lock().take();
                    return;
                }
                seen = polls;
                drop(streamed);
                tokio::time::sleep(STALL_TIMEOUT).await;
            }
        });
        streamed
    }

    /// Polls the next frame of the cluster's response. Fails if the proxy has discarded the response because the client
    /// stalled.
    fn poll(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut rest = self.rest.lock();
        let Some(rest) = &mut *rest else {
            let reason = "the client did not read it for 10 s; try again";
            return Poll::Ready(Some(Err(dropped(self.method, reason))));
        };
        let polled = match rest.received.next() {
            Some(data) => Poll::Ready(Some(Ok(Frame::data(data)))),
            None => http_body::Body::poll_frame(Pin::new(&mut rest.body), cx),
        };
        if let (Some(charge), Poll::Ready(Some(Ok(frame)))) = (&rest.charge, &polled) {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            charge.account().note_sent(bytes);
        }
        self.is_waiting
            .store(polled.is_pending(), Ordering::Relaxed);
        self.polls.fetch_add(1, Ordering::Relaxed);
        polled
    }
}

/// Relays a response from the cluster.
///
/// All clients share the connections to the members, so unread data on them delays every client. A small response is
/// therefore buffered completely before it is sent, and charged to the client's budget for unread bytes.
pub(crate) async fn relay(
    method: Method,
    answer: Relayed,
    max_bytes: usize,
    remote: &Arc<Remote>,
) -> Result<Response<Body>, Status> {
    if http_body::Body::is_end_stream(answer.body()) {
        return Ok(answer.map(|_| Body::Done));
    }
    let (head, mut body) = answer.into_parts();
    let (mut frames, mut trailers) = (Vec::new(), None);
    let (mut received, mut size) = (0, 0);
    let mut charge = remote.account().charge(Kind::Responses);
    while let Some(frame) = body.frame().await {
        let frame = frame?;
        // The first frame of the response starts with the gRPC prefix, which has the length of the message.
        let announced = if frames.is_empty() {
            PREFIX + check_length(&frame, max_bytes)?
        } else {
            0
        };
        match frame.into_data() {
            Ok(data) => {
                received += data.len();
                frames.push(data);
            }
            Err(frame) => {
                trailers = frame.into_trailers().ok();
                break;
            }
        }
        let known = announced.max(received);
        if known <= size {
            continue;
        }
        size = known;
        let is_large = size > MAX_BUFFERED_BYTES;
        let kept = if is_large {
            received + MAX_BUFFERED_BYTES
        } else {
            size
        };
        reserve(method, &mut charge, kept)?;
        if is_large {
            let streamed = Streamed::watched(
                method,
                Remainder {
                    received: frames.into_iter(),
                    body,
                    charge: Some(charge.unsent(kept)),
                    _ticket: None,
                },
            );
            return Ok(Response::from_parts(head, Body::Streamed(streamed, None)));
        }
    }
    // Attach the memory charge of the whole response to its last frame, so that the memory stays charged until all
    // frames are sent.
    if let Some(last) = frames.last_mut().filter(|_| charge.bytes() > 0) {
        *last = charge.unsent(size).attach(std::mem::take(last));
    }
    let body = Body::Messages(frames.into_iter(), trailers);
    Ok(Response::from_parts(head, body))
}

/// Charges a response that the proxy decodes, while it arrives and until the result is dropped.
pub(crate) fn meter(method: Method, remote: &Remote) -> Meter {
    /// The response exists as received, as decoded, where short keys take six times as much, and as encoded again.
    const COPIES: usize = 8;
    let state = Mutex::new((remote.account().charge(Kind::Responses), 0));
    Arc::new(move |bytes| {
        let (charge, received) = &mut *state.lock();
        *received += bytes;
        reserve(method, charge, COPIES * *received)
    })
}

fn reserve(method: Method, charge: &mut Charge, size: usize) -> Result<(), Status> {
    let reason = "the client has too many unread responses; read them and try again";
    let reserved = charge.reserve(size, size);
    reserved.map_err(|_| dropped(method, reason))
}

/// The error for a response that the proxy has discarded. If the call was a write, the cluster has already applied it,
/// so the error must not make the client retry.
fn dropped(method: Method, reason: &str) -> Status {
    if method.writes_keys() {
        Unlisted::ResponseTooLarge.into()
    } else {
        Detailed::ResponseDropped {
            reason: reason.into(),
        }
        .into()
    }
}

/// Relays the messages of a stream as they arrive, because the stream may never end.
pub(crate) fn follow(
    method: Method,
    answer: Relayed,
    max_bytes: usize,
    ticket: Arc<()>,
) -> Response<Body> {
    answer.map(|body| {
        if http_body::Body::is_end_stream(&body) {
            Body::Done
        } else {
            let streamed = Streamed::watched(
                method,
                Remainder {
                    received: Vec::new().into_iter(),
                    body,
                    // The stream is not charged to the memory budget, so that a client with many open streams can still
                    // send other calls.
                    charge: None,
                    _ticket: Some(ticket),
                },
            );
            Body::Streamed(streamed, Some(max_bytes))
        }
    })
}

/// Checks the length prefix of a message against the limit, and returns the length.
fn check_length(frame: &Frame<Bytes>, limit: usize) -> Result<usize, Status> {
    let prefix = frame.data_ref().and_then(|data| data.get(1..PREFIX));
    let length = prefix.map_or(0, |mut length| length.get_u32() as usize);
    if length > limit {
        Err(Detailed::ReceivedTooLarge { length, limit }.into())
    } else {
        Ok(length)
    }
}

/// Builds a response with one message from the proxy itself. It is charged to the client's budget, because a client can
/// send many requests before it reads a response.
pub(crate) async fn reply(
    method: Method,
    response: Encoded,
    encoding: Encoding,
    remote: &Arc<Remote>,
) -> Result<Response<Body>, Status> {
    let mut charge = remote.account().charge(Kind::Responses);
    reserve(method, &mut charge, response.message().len())?;
    let (frame, _) = pack(response, encoding, charge).await?;
    let frames = vec![remote.account().unsent(frame)];
    let trailers = trailers_for(&Status::ok(""));
    Ok(head::reply(encoding).map(|()| Body::Messages(frames.into_iter(), Some(trailers))))
}

/// Builds a streaming response from the proxy itself. An error in `pieces` ends the stream with that status.
pub(crate) fn stream(
    pieces: mpsc::Receiver<Result<Piece, Status>>,
    open: Charge,
) -> Response<Body> {
    let body = Body::Stream {
        pieces,
        _open: open,
    };
    head::reply(Encoding::Identity).map(|()| body)
}

pub(crate) fn refuse(status: &Status) -> Response<Body> {
    head::refuse(status).map(|()| Body::Done)
}

/// Builds the trailers for the final status of a call.
fn trailers_for(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    match status.code() {
        Code::Ok => drop(trailers.insert("grpc-status", HeaderValue::from_static("0"))),
        _ => head::put_status(&mut trailers, status),
    }
    trailers
}

impl Body {
    fn end(&mut self, status: Status) -> Poll<Option<Result<Frame<Piece>, Status>>> {
        *self = Body::Done;
        Poll::Ready(Some(Ok(Frame::trailers(trailers_for(&status)))))
    }
}

impl http_body::Body for Body {
    type Data = Piece;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Piece>, Status>>> {
        let data = |bytes| Poll::Ready(Some(Ok(Frame::data(bytes))));
        match &mut *self {
            Body::Bytes(page) => match page.take() {
                Some(page) => data(piece(page)),
                None => Poll::Ready(None),
            },
            Body::Messages(frames, trailers) => match frames.next() {
                Some(frame) => data(piece(frame)),
                None => Poll::Ready(trailers.take().map(|headers| Ok(Frame::trailers(headers)))),
            },
            Body::Streamed(streamed, max_bytes) => match ready!(streamed.poll(cx)) {
                Some(Ok(frame)) => {
                    match max_bytes.take().map(|limit| check_length(&frame, limit)) {
                        Some(Err(status)) => self.end(status),
                        _ => Poll::Ready(Some(Ok(frame.map_data(piece)))),
                    }
                }
                // The response from the cluster failed midway. End the client's stream with a gRPC status instead of
                // resetting it.
                Some(Err(status)) => self.end(status),
                None => Poll::Ready(None),
            },
            Body::Page { body, .. } => {
                let frame = ready!(Pin::new(body).poll_frame(cx));
                let frame = frame.map(|frame| frame.map(|frame| frame.map_data(piece)));
                Poll::Ready(frame)
            }
            Body::Stream { pieces, .. } => match ready!(pieces.poll_recv(cx)) {
                Some(Ok(piece)) => data(piece),
                Some(Err(status)) => self.end(status),
                None => self.end(Status::ok("")),
            },
            Body::Done => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Body::Done | Body::Bytes(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Bytes(page) => {
                SizeHint::with_exact(page.as_ref().map_or(0, |page| page.len() as u64))
            }
            _ => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn unread_responses_are_limited_per_client() {
        let remote = Remote::new("127.0.0.1:1".into());
        let call = |method| {
            let (bytes, start) = (vec![0; 1 << 20], PREFIX);
            let sent = reply(
                method,
                Encoded { bytes, start },
                Encoding::Identity,
                &remote,
            );
            sent.now_or_never().expect("nothing is compressed")
        };
        let answer = || call(Method::Range).ok();
        let unread: Vec<_> = std::iter::from_fn(answer).take(1000).collect();
        assert_eq!(unread.len(), 512);
        let advice = |method| call(method).err().expect("dropped").message().to_string();
        assert!(advice(Method::Range).contains("try again"));
        assert!(advice(Method::Txn).contains("was applied"));
        drop(unread);
        assert!(answer().is_some());
    }
}
