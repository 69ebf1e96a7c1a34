//! Gateway calls with a streaming response: each message is one line of JSON.
//!
//! The HTTP status is sent only with the first message, so that it can show an early error. A later error is sent as
//! the last line.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::stream::try_unfold;
use futures_util::{StreamExt, TryStreamExt};
use http::{HeaderMap, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full};
use kv_api::error::Unlisted;
use kv_api::json;
use kv_api::json::{Escape, MessageDescriptor};
use kv_net::Remote;
use kv_net::flow::{Account, Kind, SMALL_BYTES};
use kv_net::rpc::message::BUFFERED_FRAME_BYTES;
use kv_net::rpc::paths::Route;
use kv_net::rpc::shared_bytes::Data;
use kv_net::rpc::{Method, Shape};
use kv_runtime::task::{Boxed, boxed};
use tonic::{Code, Status};
use tracing::debug;

use super::chunks::{Chunks, Texts, streamed};
use super::values::Values;
use super::{Gateway, JSON, LARGE_BYTES, answer, first, read, read_any, reply, shown, status_code};
use crate::body::Body;

/// Runs a streaming call and returns its HTTP response.
pub(crate) async fn call(
    gateway: &Gateway,
    route: &'static Route,
    headers: HeaderMap,
    mut values: Values,
    timeout: Option<Duration>,
    remote: &Arc<Remote>,
) -> Result<Response<Body>, Status> {
    let (grpc, method) = (&gateway.grpc, route.method);
    let response = match method.shape() {
        Shape::Bidirectional => {
            let messages = Messages {
                values,
                of: &route.takes,
                begun: false,
                values_read: 0,
                reading: None,
            };
            grpc.stream(method, headers, messages, timeout, remote)
                .await
        }
        _ => {
            let message = Full::new(first(route, &mut values).await?);
            drop(values);
            grpc.stream(method, headers, message, timeout, remote).await
        }
    };
    Ok(match answers(response) {
        Ok(answers) => {
            let kind = if method == Method::Watch {
                Kind::Events
            } else {
                Kind::Responses
            };
            respond(lines(answers, &route.gives, remote.account(), kind)).await
        }
        Err(status) => refuse(&status),
    })
}

/// Returns the messages of a gRPC response, or the error in its headers.
fn answers(response: Response<Body>) -> Result<Answers, Status> {
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }
    Ok(Answers {
        body: response.into_body(),
        rest: Data::default(),
    })
}

/// Formats each message as a line. A chunk never has text of two lines.
fn lines(
    answers: Answers,
    of: &'static MessageDescriptor,
    account: Arc<Account>,
    kind: Kind,
) -> Texts {
    let next = move |answers| next_line(answers, of, account.clone(), kind);
    Box::pin(try_unfold(answers, next).try_flatten())
}

async fn next_line(
    mut answers: Answers,
    of: &'static MessageDescriptor,
    account: Arc<Account>,
    kind: Kind,
) -> Result<Option<(Texts, Answers)>, Status> {
    let Some(message) = answers.message().await? else {
        return Ok(None);
    };
    let (bytes, mut source) = (message.remaining(), account.charge(kind));
    // Services reserve no memory for short responses, but a stream can have thousands of unread renewals.
    if kind == Kind::Responses && bytes < SMALL_BYTES {
        source.wait(BUFFERED_FRAME_BYTES + bytes).await?;
    }
    let start = std::iter::once(Some("{\"result\":".to_string()));
    let pieces = start.chain(json::write(of, message, Escape::Html));
    let pieces = pieces.chain([Some("}\n".to_string())]);
    let line = Chunks::new(Box::new(pieces), source.unsent(bytes), kind);
    Ok(Some((line.texts(), answers)))
}

/// Waits for the first line, which determines the HTTP status.
async fn respond(mut lines: Texts) -> Response<Body> {
    match lines.next().await {
        None => Response::new(Body::empty()),
        Some(Err(status)) => refuse(&status),
        Some(Ok(first)) => {
            let error_line = |status: Status| Data::from(Bytes::from(error(&status)));
            let rest = lines.map(move |line| Ok::<_, Status>(line.unwrap_or_else(error_line)));
            reply(streamed(first, Box::pin(rest)))
        }
    }
}

fn refuse(status: &Status) -> Response<Body> {
    answer(status_code(status.code()), JSON, error(status))
}

fn error(status: &Status) -> String {
    format!("{{\"error\":{}}}\n", shown(status, Escape::Html))
}

/// After this many JSON values of a request stream, valid or not, the task yields to other tasks.
const AT_ONCE: usize = 100;

/// Converts the JSON values of a body to the request messages of a call.
struct Messages {
    values: Values,
    of: &'static MessageDescriptor,
    begun: bool,
    /// The number of values since the task last yielded.
    values_read: usize,
    /// The conversion of a large JSON value to protobuf, while it runs on a blocking thread.
    reading: Option<Boxed<Result<Bytes, Status>>>,
}

impl Messages {
    /// Converts the next value to a message, on a blocking thread if it is large.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let reading = match &mut self.reading {
            Some(reading) => reading,
            None => {
                let Some(text) = ready!(self.values.poll_next(cx)).transpose()? else {
                    return Poll::Ready(None);
                };
                let (of, account) = (self.of, self.values.account().clone());
                if text.len() < LARGE_BYTES {
                    return Poll::Ready(Some(read(of, &text, &account)));
                }
                self.reading.insert(boxed(read_any(of, text, account)))
            }
        };
        let message = ready!(reading.as_mut().poll(cx));
        self.reading = None;
        Poll::Ready(Some(message))
    }
}

impl http_body::Body for Messages {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        while self.values_read < AT_ONCE {
            let Some(message) = ready!(self.poll_next(cx)) else {
                return Poll::Ready(None);
            };
            self.values_read += 1;
            match message {
                // An invalid value does not end a stream that has started.
                Err(status) if self.begun && status.code() == Code::InvalidArgument => {
                    debug!(
                        error = status.message(),
                        "ignoring an invalid message on a JSON stream"
                    );
                }
                message => {
                    self.begun = true;
                    return Poll::Ready(Some(message.map(Frame::data)));
                }
            }
        }
        self.values_read = 0;
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Splits a gRPC response body into messages. Each frame of the body must consist of whole messages.
struct Answers {
    body: Body,
    /// The messages of the last frame that were not returned yet.
    rest: Data,
}

impl Answers {
    /// Returns the next message, which the caller must charge. Returns the call's status as an error if the call
    /// failed. Cancelling this function loses no message.
    async fn message(&mut self) -> Result<Option<Data>, Status> {
        while !self.rest.has_remaining() {
            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            match frame?.into_data() {
                Ok(data) => self.rest = data.uncharged(),
                Err(frame) => {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    let failure = status.filter(|status| status.code() != Code::Ok);
                    return failure.map_or(Ok(None), Err);
                }
            }
        }
        let length = self.rest.try_get_u8().and_then(|_| self.rest.try_get_u32());
        let length = length.map_err(|_| Unlisted::AnswerNotJson)? as usize;
        // Only small messages share a frame. A large message is not copied, because many watchers may share its bytes.
        Ok(Some(if length < self.rest.remaining() {
            Data::from(self.rest.copy_to_bytes(length))
        } else {
            std::mem::take(&mut self.rest)
        }))
    }
}

#[cfg(test)]
mod tests {

    use futures_util::FutureExt;
    use kv_api::etcdserverpb::SnapshotResponse;
    use kv_net::rpc::Encoding;
    use kv_net::rpc::message::encode;
    use kv_net::testing::accounts;

    use super::*;

    /// Returns the lines of a response whose only frame has a message for each of `sizes`.
    fn snapshot(sizes: &[usize], account: &Arc<Account>) -> Texts {
        let frames = sizes.iter().flat_map(|size| {
            let chunk = SnapshotResponse {
                blob: vec![0; *size],
                ..SnapshotResponse::default()
            };
            encode(&chunk, Encoding::Identity).expect("a frame")
        });
        let body = Body::text(frames.collect::<Vec<u8>>()).charged(account);
        let answers = answers(Response::new(body)).expect("no status");
        let route = kv_net::rpc::paths::find("/v3/maintenance/snapshot").expect("a route");
        lines(answers, &route.gives, account.clone(), Kind::Responses)
    }

    #[tokio::test]
    async fn each_line_has_its_own_chunk() {
        let [account] = accounts(1 << 30);
        let mut lines = snapshot(&[3, 0], &account);
        for want in ["{\"result\":{\"blob\":\"AAAA\"}}\n", "{\"result\":{}}\n"] {
            let line = lines.next().await.expect("a line").expect("well formed");
            assert_eq!(line.chunk(), want.as_bytes());
        }
        assert!(lines.next().await.is_none());
    }

    #[tokio::test]
    async fn a_short_line_waits_for_memory() {
        let [account] = accounts(1 << 20);
        let unread = account.charge(Kind::Responses).unsent(1 << 20);
        let mut lines = snapshot(&[3], &account);
        assert!(lines.next().now_or_never().is_none());
        drop(unread);
        assert!(lines.next().await.is_some_and(|line| line.is_ok()));
    }
}
