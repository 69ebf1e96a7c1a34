//! Gateway calls with a streaming response: each message is one line of JSON.
//!
//! The HTTP status is sent only with the first message, so that it can show an early error. A later error is sent as
//! the last line.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;
use std::task::ready;
use std::time::Duration;

use bytes::Buf;
use bytes::Bytes;
use bytes::BytesMut;
use http::Response;
use http::StatusCode;
use http::request::Parts;
use http_body::Frame;
use http_body_util::BodyExt;
use http_body_util::Full;
use tonic::Code;
use tonic::Status;
use tracing::debug;

use super::Gateway;
use super::JSON;
use super::LARGE_BYTES;
use super::answer;
use super::first;
use super::mark;
use super::read;
use super::shown;
use super::status_code;
use super::values::Values;
use crate::error::Unlisted;
use crate::net::Remote;
use crate::net::memory::Kind;
use crate::proto::json;
use crate::proto::json::Escape;
use crate::proto::json::Type;
use crate::rpc::Method;
use crate::rpc::Shape;
use crate::rpc::message::PREFIX;
use crate::rpc::paths::Route;
use crate::runtime::blocking::blocking;
use crate::runtime::blocking::blocking_if;
use crate::runtime::task::Boxed;
use crate::runtime::task::boxed;
use crate::server::body::Body;
use crate::server::data::Data;
use crate::server::grpc::counted::CountedResponse;

/// Runs a streaming call and returns its HTTP response.
pub async fn call(
    gateway: &Gateway,
    route: &'static Route,
    parts: Parts,
    values: Values,
    timeout: Option<Duration>,
    remote: &Arc<Remote>,
) -> Result<Response<Body>, Status> {
    let (grpc, method) = (&gateway.grpc, route.method);
    let response = match method.shape() {
        Shape::Bidirectional => {
            let messages = Messages {
                values,
                of: route.takes,
                begun: false,
                reading: None,
            };
            grpc.stream(method, parts.headers, messages, timeout, remote)
                .await
        }
        _ => {
            let message = Full::new(first(route, values).await?);
            grpc.stream(method, parts.headers, message, timeout, remote)
                .await
        }
    };
    Ok(match answers(response) {
        Ok(answers) => {
            // Do not charge watch events to the memory budget while they are converted to JSON: the watch stream's
            // response queue still has a charge for them.
            let (kind, unwritten) = match method {
                Method::Watch => (Kind::Events, None),
                _ => (Kind::Responses, Some(remote.clone())),
            };
            let lines = Lines {
                first: None,
                answers: Written::new(answers, unwritten),
                of: route.gives,
            };
            let response = respond(lines).await;
            response.map(|body| body.charged_as(&remote.memory, kind))
        }
        Err(status) => refuse(&status),
    })
}

/// Returns the messages of a gRPC response, or the error in its headers.
pub fn answers(response: Response<Body>) -> Result<Answers, Status> {
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }
    let watched = match response.into_body() {
        Body::Grpc(watched) => Some(watched),
        _ => None,
    };
    Ok(Answers {
        watched,
        rest: BytesMut::new(),
    })
}

/// Waits for the first line, which determines the HTTP status.
async fn respond(mut lines: Lines) -> Response<Body> {
    match poll_fn(|cx| lines.poll_next(cx)).await {
        None => Response::new(Body::empty()),
        Some(Err(status)) => refuse(&status),
        Some(Ok(first)) => {
            lines.first = Some(first);
            let mut response = answer(StatusCode::OK, JSON, "");
            mark(&mut response);
            response.map(|_| Body::Stream(lines.boxed_unsync()))
        }
    }
}

fn refuse(status: &Status) -> Response<Body> {
    answer(status_code(status.code()), JSON, error(status))
}

fn error(status: &Status) -> String {
    format!("{{\"error\":{}}}\n", shown(status, Escape::Html))
}

/// After skipping this many invalid JSON values in a request stream, the task yields to other tasks.
const AT_ONCE: usize = 100;

/// Converts the JSON values of a body to the request messages of a call.
struct Messages {
    values: Values,
    of: &'static Type,
    begun: bool,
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
                let reading = blocking(move || read(of, &text, &account));
                self.reading.insert(boxed(reading))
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
        for _ in 0..AT_ONCE {
            let Some(message) = ready!(self.poll_next(cx)) else {
                return Poll::Ready(None);
            };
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
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Splits a gRPC response body into messages.
pub struct Answers {
    /// The gRPC response body. `None` after its last message.
    watched: Option<Box<CountedResponse>>,
    /// Bytes of the gRPC response body that were received, but not yet returned as a message.
    rest: BytesMut,
}

impl Answers {
    /// Waits until a complete message is available. Returns the call's status as an error if the call failed.
    pub fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(), Status>>> {
        while self.next_end().is_none() {
            let Some(watched) = &mut self.watched else {
                return Poll::Ready(None);
            };
            let end = match ready!(watched.poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        data.each(&mut |piece| self.rest.extend_from_slice(piece));
                        continue;
                    }
                    Err(frame) => frame.trailers_ref().and_then(Status::from_header_map),
                },
                Some(Err(status)) => Some(status),
                None => None,
            };
            self.watched = None;
            if let Some(status) = end.filter(|status| status.code() != Code::Ok) {
                return Poll::Ready(Some(Err(status)));
            }
        }
        Poll::Ready(Some(Ok(())))
    }

    /// Takes the next message, if it is complete.
    pub fn take(&mut self) -> Option<Bytes> {
        let end = self.next_end()?;
        let mut message = self.rest.split_to(end).freeze();
        if self.rest.is_empty() {
            // Free the buffer. Otherwise an idle stream would keep the memory of its longest message.
            self.rest = BytesMut::new();
        }
        message.advance(PREFIX);
        Some(message)
    }

    fn next_end(&self) -> Option<usize> {
        let mut length = self.rest.get(1..PREFIX)?;
        let end = PREFIX + length.get_u32() as usize;
        (self.rest.len() >= end).then_some(end)
    }
}

/// Formats response messages for a client, on a blocking thread if they are large.
pub struct Written<T> {
    answers: Answers,
    /// The connection whose memory budget is charged for messages while they are converted. Many messages may wait for
    /// a blocking thread.
    remote: Option<Arc<Remote>>,
    /// The conversion of gRPC response messages to the client's format, while it runs on a blocking thread.
    writing: Option<Boxed<Result<T, Status>>>,
}

impl<T: Send + 'static> Written<T> {
    pub fn new(answers: Answers, remote: Option<Arc<Remote>>) -> Written<T> {
        Written {
            answers,
            remote,
            writing: None,
        }
    }

    /// Waits for more gRPC response messages, and returns them as formatted by the callback `write`.
    pub fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(&[Bytes]) -> Result<T, Status> + Send + 'static,
    ) -> Poll<Option<Result<T, Status>>> {
        let writing = match &mut self.writing {
            Some(writing) => writing,
            None => {
                let Some(()) = ready!(self.answers.poll_more(cx)).transpose()? else {
                    return Poll::Ready(None);
                };
                let mut messages: Vec<Bytes> = std::iter::from_fn(|| self.answers.take()).collect();
                let bytes: usize = messages.iter().map(Bytes::len).sum();
                if let Some(remote) = &self.remote {
                    messages = messages
                        .into_iter()
                        .map(|it| remote.memory.unsent(it))
                        .collect();
                }
                let writing = blocking_if(bytes >= LARGE_BYTES, move || write(&messages));
                self.writing.insert(boxed(writing))
            }
        };
        let written = ready!(writing.as_mut().poll(cx));
        self.writing = None;
        Poll::Ready(Some(written))
    }
}

/// The messages of a response as lines of JSON.
struct Lines {
    first: Option<String>,
    answers: Written<String>,
    of: &'static Type,
}

impl Lines {
    /// Returns the next lines, or the error that ended the call.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<String, Status>>> {
        let of = self.of;
        self.answers.poll_next(cx, move |messages| {
            let mut lines = String::new();
            for message in messages {
                lines.push_str("{\"result\":");
                let written = json::write(of, message, Escape::Html, &mut lines);
                written.ok_or(Unlisted::AnswerNotJson)?;
                lines.push_str("}\n");
            }
            Ok(lines)
        })
    }
}

impl http_body::Body for Lines {
    type Data = Data;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Data>, Status>>> {
        let lines = match self.first.take() {
            Some(first) => Some(first),
            None => {
                let next = ready!(self.poll_next(cx));
                next.map(|next| next.unwrap_or_else(|status| error(&status)))
            }
        };
        Poll::Ready(lines.map(|lines| Ok(Frame::data(Bytes::from(lines).into()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a response with one received message of `size` bytes.
    fn received(size: usize) -> Answers {
        let mut rest = BytesMut::zeroed(PREFIX + size);
        rest[1..PREFIX].copy_from_slice(&(size as u32).to_be_bytes());
        Answers {
            watched: None,
            rest,
        }
    }

    #[tokio::test]
    async fn long_messages_are_written_on_a_blocking_thread() {
        let here = std::thread::current().id();
        for (size, is_aside) in [(LARGE_BYTES - 1, false), (LARGE_BYTES, true)] {
            let mut written = Written::new(received(size), None);
            let next = poll_fn(|cx| written.poll_next(cx, |_| Ok(std::thread::current().id())));
            let writer = next.await.expect("a message").expect("a thread");
            assert_eq!(writer != here, is_aside, "{size} bytes");
        }
    }

    #[tokio::test]
    async fn messages_count_as_unread_while_they_are_written() {
        let remote = Remote::new("127.0.0.1:1".into());
        let mut held = Vec::new();
        for _ in 0..20 {
            let mut written = Written::new(received(8 << 20), Some(remote.clone()));
            let next = poll_fn(|cx| written.poll_next(cx, |messages| Ok(messages.to_vec())));
            held.push(next.await.expect("a message").expect("its bytes"));
        }
        assert_eq!(remote.memory.used(Kind::Responses), 160 << 20);
        drop(held);
        assert_eq!(remote.memory.used(Kind::Responses), 0);
    }
}
