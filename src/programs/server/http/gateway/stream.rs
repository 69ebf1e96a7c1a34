//! Gateway calls with a streaming response: each message is one line of JSON.
//!
//! The HTTP status is sent only with the first message, so that it can show an early error. A later error is sent as
//! the last line.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::stream::try_unfold;
use futures_util::{StreamExt, TryStreamExt};
use http::{HeaderMap, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use kv_api::error::Unlisted;
use kv_api::json;
use kv_api::json::{Escape, MessageDescriptor};
use kv_api::method::Shape;
use kv_net::Remote;
use kv_net::rpc::paths::Route;
use kv_net::rpc::shared_bytes::Data;
use kv_overload::Account;
use tonic::{Code, Status};
use tracing::debug;

use super::chunks::{Chunks, Texts, streamed};
use super::values::Values;
use super::{Gateway, JSON, answer, first, read, reply, shown, status_code};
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
    let grpc = &gateway.grpc;
    let method = route.method;
    let response = match method.shape() {
        Shape::Bidirectional => {
            let next = move |(values, has_begun)| next_request(values, &route.takes, has_begun);
            let messages = StreamBody::new(try_unfold((values, false), next));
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
        Ok(answers) => respond(lines(answers, &route.gives, remote.account())).await,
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
fn lines(answers: Answers, of: &'static MessageDescriptor, account: Arc<Account>) -> Texts {
    let next = move |answers| next_line(answers, of, account.clone());
    Box::pin(try_unfold(answers, next).try_flatten())
}

async fn next_line(
    mut answers: Answers,
    of: &'static MessageDescriptor,
    account: Arc<Account>,
) -> Result<Option<(Texts, Answers)>, Status> {
    let Some(message) = answers.message().await? else {
        return Ok(None);
    };

    let start = std::iter::once(Some("{\"result\":".to_string()));
    let pieces = start.chain(json::write(of, message, Escape::Html));
    let pieces = pieces.chain([Some("}\n".to_string())]);
    let line = Chunks::new(pieces, account);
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

/// Converts the next JSON value of a body to a request message. An invalid value does not end a stream that has begun.
async fn next_request(
    mut values: Values,
    of: &'static MessageDescriptor,
    has_begun: bool,
) -> Result<Option<(Frame<Bytes>, (Values, bool))>, Status> {
    while let Some(text) = values.next().await? {
        // Thousands of values may have arrived at once, so yield to other tasks.
        tokio::task::coop::consume_budget().await;
        let account = values.account().clone();
        match read(of, text, account).await {
            Err(status) if has_begun && status.code() == Code::InvalidArgument => {
                debug!(
                    error = status.message(),
                    "ignoring an invalid message on a JSON stream"
                );
            }
            message => return Ok(Some((Frame::data(message?), (values, true)))),
        }
    }
    Ok(None)
}

/// Splits a gRPC response body into messages. Each frame of the body must consist of whole messages.
struct Answers {
    body: Body,
    /// The messages of the last frame that were not returned yet.
    rest: Data,
}

impl Answers {
    /// Returns the next message. Returns the call's status as an error if the call
    /// failed. Cancelling this function loses no message.
    async fn message(&mut self) -> Result<Option<Data>, Status> {
        while !self.rest.has_remaining() {
            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            match frame?.into_data() {
                Ok(data) => self.rest = data,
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
    use kv_api::etcdserverpb::SnapshotResponse;
    use kv_net::rpc::Encoding;
    use kv_net::rpc::message::encode;
    use kv_overload::testing::accounts;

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
        let body = Body::text(frames.collect::<Vec<u8>>());
        let answers = answers(Response::new(body)).expect("no status");
        let route = kv_net::rpc::paths::find("/v3/maintenance/snapshot").expect("a route");
        lines(answers, &route.gives, account.clone())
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
}
