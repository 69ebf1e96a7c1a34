//! Forwards plain HTTP requests for the proxy: health pages and JSON gateway calls.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response, Uri, header};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use kv_api::method::RetryPolicy;
use kv_net::rpc::paths;
use parking_lot::Mutex;
use tonic::Status;

use crate::{Client, Endpoint};

impl Client {
    /// Returns the endpoints for plain HTTP requests, best first.
    pub fn servers(&self) -> Vec<Endpoint> {
        let servers = self.channel.by_rank().into_iter();
        servers.map(|(endpoint, _)| endpoint).collect()
    }

    /// Forwards a request to the best server that accepts it. The response may begin before the request body has ended.
    pub async fn forward(&self, request: Request<Incoming>) -> io::Result<Response<Forwarded>> {
        let (head, body) = request.into_parts();
        let route = paths::find(head.uri.path());
        let is_read = route.is_none_or(|route| route.method.repeats() == RetryPolicy::Read);
        // A request counts as sent once its body is polled. An empty body is never polled, so a write without a body
        // counts as sent from the start.
        let is_empty_write = !is_read && http_body::Body::is_end_stream(&body);
        let body = SharedBody {
            body: Arc::new(Mutex::new(body)),
            is_started: Arc::new(AtomicBool::new(is_empty_write)),
        };

        let path = head.uri.path_and_query().cloned();
        let mut headers = head.headers;
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::TRANSFER_ENCODING);

        let mut failed = io::Error::other("the cluster has no members");
        for (endpoint, ranking) in self.channel.by_rank() {
            let mut request = Request::new(SharedBody {
                body: body.body.clone(),
                is_started: body.is_started.clone(),
            });
            *request.method_mut() = head.method.clone();
            // Send only the path. The endpoint sets the Host header.
            *request.uri_mut() = path.clone().map_or_else(Uri::default, Uri::from);
            *request.headers_mut() = headers.clone();

            let is_started = body.is_started.clone();
            let left = self.channel.failover(&ranking, true);
            let failover = async move {
                let status = left.await;
                // Do not fail over a write that was already sent: only this server knows its outcome.
                if is_read || !is_started.load(Ordering::Relaxed) {
                    status
                } else {
                    std::future::pending().await
                }
            };
            let mut failover = failover.fuse().boxed();

            let answered = tokio::select! {
                biased;
                answer = endpoint.forward(request) => answer,
                status = &mut failover => Err(io::Error::other(status.message())),
            };
            match answered {
                Ok(answer) => return Ok(relayed(answer, failover)),
                Err(error) => {
                    let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
                    if body.is_started.load(Ordering::Relaxed) && !is_refused {
                        return Err(error);
                    }
                    // Nothing was sent, so the next server can be tried.
                    failed = error;
                }
            }
        }
        Err(failed)
    }
}

/// Prepares a response for the client's connection by removing the hop-by-hop headers.
fn relayed(
    answer: Response<Incoming>,
    failover: BoxFuture<'static, Status>,
) -> Response<Forwarded> {
    let mut answer = answer.map(|body| Forwarded { body, failover });
    for name in [header::CONNECTION, header::TRANSFER_ENCODING] {
        answer.headers_mut().remove(name);
    }
    answer
}

/// A request body that can be offered to several servers in sequence.
struct SharedBody {
    /// The body, shared by all attempts. Only the attempt that reaches a server reads it.
    body: Arc<Mutex<Incoming>>,
    /// True if a server may have received part of the request.
    is_started: Arc<AtomicBool>,
}

impl http_body::Body for SharedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.is_started.store(true, Ordering::Relaxed);
        Pin::new(&mut *self.body.lock()).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.lock().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.lock().size_hint()
    }
}

/// The streamed body of a forwarded response.
pub struct Forwarded {
    body: Incoming,
    /// Resolves when the server becomes unhealthy and another server should be used.
    failover: BoxFuture<'static, Status>,
}

impl http_body::Body for Forwarded {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Pending => self
                .failover
                .as_mut()
                .poll(cx)
                .map(|status| Some(Err(status))),
            ready => ready.map_err(|error| Status::from_error(error.into())),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
