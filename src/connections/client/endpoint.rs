//! Dials one server, and sends requests on the resulting HTTP/2 connection.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::HOST;
use http::{HeaderValue, Uri};
use http_body::Frame;
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kv_api::error::{Detailed, Unlisted};
use kv_net::tls::{self, Summary};
use kv_net::{Address, Dialer, Page, Stream, Target};
use tokio::io::BufReader;
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;

use crate::outgoing::Outgoing;
use crate::ranking::Ranking;
use crate::{Cause, Metrics};

/// HTTP/2 connection window, in bytes. It is the maximum, so that unread responses do not block other calls.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;

/// Size in bytes of a connection's read buffer. Without the buffer, the HTTP/2 library reads only 8 KiB per system
/// call.
const READ_BYTES: usize = 64 << 10;

/// The address of one server, and the dialer that connects to it.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The address as the user wrote it.
    pub text: String,
    pub(super) target: Target,
    dialer: Dialer,
}

impl Endpoint {
    /// Does not validate the address. An invalid address fails when it is dialled.
    pub(crate) fn new(text: &str, is_secure: bool, dialer: Dialer) -> Endpoint {
        let (_, address) = Address::read(text);
        Endpoint {
            text: text.to_string(),
            target: Target { address, is_secure },
            dialer,
        }
    }

    /// Returns true if both endpoints have the same address and TLS setting, as `a:1` and `http://a:1` do.
    pub(super) fn has_same_target(&self, other: &Endpoint) -> bool {
        self.target == other.target
    }

    /// The scheme and authority of requests to this server.
    fn origin(&self) -> Uri {
        let authority = self.target.address.authority();
        let scheme = if self.target.is_secure {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{authority}/")
            .parse()
            .unwrap_or_else(|_| Uri::from_static("http://localhost/"))
    }

    /// Fetches a plain HTTP page, such as `/metrics`.
    pub async fn http_get(&self, path: &str, timeout: Duration) -> io::Result<Page> {
        self.dialer.get(&self.target, path, timeout).await
    }

    /// Fetches and parses `/metrics`.
    pub async fn metrics(&self, timeout: Duration) -> Option<Metrics> {
        let page = self.http_get("/metrics", timeout).await.ok()?;
        Some(Metrics::parse(&page.text()))
    }

    /// Returns the certificate that the server presents, if it uses TLS.
    pub async fn certificate(&self, timeout: Duration) -> Option<Summary> {
        let target = Some(&self.target).filter(|target| target.is_secure)?;
        let inspected = tokio::time::timeout(timeout, self.dialer.inspect(target));
        inspected.await.ok()?.ok()
    }

    /// Forwards a plain HTTP request.
    pub async fn forward<B>(
        &self,
        mut request: http::Request<B>,
    ) -> io::Result<http::Response<Incoming>>
    where
        B: http_body::Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static,
    {
        let authority = self.target.address.authority();
        let host = HeaderValue::from_str(&authority).map_err(io::Error::other)?;
        request.headers_mut().insert(HOST, host);
        self.dialer.send(&self.target, request).await
    }

    /// Opens a connection.
    ///
    /// With TLS 1.3 a server rejects a client certificate only after the client has completed the handshake. So a
    /// connection counts as open when the server has sent its first bytes.
    ///
    /// The error kind is `InvalidData` if either side rejected the other: because of a certificate, or because only one
    /// side uses TLS. A retry would fail too.
    pub(super) async fn dial(
        &self,
        keepalive: Keepalive,
        stream_window_bytes: u32,
    ) -> Result<Dialled, Problem> {
        let stream = self.dialer.connect(&self.target, true).await;
        let stream = stream.map_err(|error| self.unreached(&error))?;
        let peer = self.peer(&stream);

        let stream = BufReader::with_capacity(READ_BYTES, stream);
        let (stream, greeting) = Outgoing::new(stream);
        let tls_failure = stream.tls_failure.clone();
        let received = stream.received.clone();

        let (send, driver) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(stream_window_bytes)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(Some(keepalive.interval.max(Keepalive::MIN_INTERVAL)))
            .keep_alive_timeout(keepalive.timeout)
            .keep_alive_while_idle(keepalive.while_idle)
            // Allow any number of stream resets. Late frames for cancelled calls cause resets, and the default limit
            // would close the connection.
            .max_local_error_reset_streams(None::<usize>)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| Problem::new("", io::ErrorKind::Other, error))?;
        let connection = Connection {
            send,
            origin: self.origin(),
            peer: peer.into(),
            ranking: Arc::default(),
        };

        let mut ended = Box::pin(async move {
            let reason = match driver.await {
                Ok(()) => io::Error::other("connection closed"),
                Err(error) => reason(&error),
            };
            Problem {
                known: tls_failure.get().copied().map(Cause::Tls),
                ..Problem::new("", reason.kind(), reason)
            }
        });

        tokio::select! {
            biased;
            problem = &mut ended => Err(Problem {
                cause: format!("error reading server preface: {}", problem.cause),
                known: problem.known.or(Some(Cause::Tls(tls::Cause::Closed))),
                ..problem
            }),
            _ = greeting => Ok(Dialled { connection, ended, received }),
        }
    }

    /// Describes the connection in the format of gRPC for Go.
    fn peer(&self, stream: &Stream) -> String {
        let (remote, local) = match stream.ends() {
            Some((remote, local)) => (remote.to_string(), local.to_string()),
            None => (self.target.address.authority().into_owned(), "@".into()),
        };
        let auth = if self.target.is_secure {
            "tls"
        } else {
            "insecure"
        };
        format!("Peer{{Addr: '{remote}', LocalAddr: '{local}', AuthInfo: '{auth}'}}")
    }

    /// Rewrites a dial error in the wording of gRPC for Go.
    fn unreached(&self, error: &io::Error) -> Problem {
        let known = Cause::of_dial(&self.target.address, error);
        let problem = match self.target.address.dial_failure(error) {
            Some(cause) => Problem::new(DIALING, error.kind(), cause),
            None => Problem::new("transport: ", error.kind(), error),
        };
        Problem { known, ..problem }
    }
}

/// A new connection, and the means to monitor it.
pub(super) struct Dialled {
    pub(super) connection: Connection,
    /// Resolves with the reason when the connection ends. If this is dropped, the connection accepts no more calls, and
    /// closes after the running ones.
    pub(super) ended: BoxFuture<'static, Problem>,
    /// Notified whenever bytes arrive.
    pub(super) received: Arc<Notify>,
}

/// The prefix that gRPC for Go gives to a failed lookup or connection attempt.
pub(super) const DIALING: &str = "transport: Error while dialing: ";

/// Why a connection broke or could not be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The text that gRPC for Go puts before the cause.
    pub(super) prefix: &'static str,
    pub(super) kind: io::ErrorKind,
    pub cause: String,
    /// The cause as a value, if there is advice for it.
    pub known: Option<Cause>,
}

impl Problem {
    pub(super) fn new(prefix: &'static str, kind: io::ErrorKind, cause: impl ToString) -> Problem {
        let cause = cause.to_string();
        Problem {
            prefix,
            kind,
            cause,
            known: None,
        }
    }
}

/// Ping interval and ping timeout for a connection with open calls.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    pub interval: Duration,
    pub timeout: Duration,
    /// If true, keepalive pings are sent even while no call is open.
    pub while_idle: bool,
}

impl Keepalive {
    /// Minimum interval between keepalive pings. Servers close connections that ping much more often.
    const MIN_INTERVAL: Duration = Duration::from_secs(10);
}

impl Default for Keepalive {
    fn default() -> Keepalive {
        Keepalive {
            interval: Duration::from_secs(10),
            timeout: Duration::from_secs(6),
            while_idle: false,
        }
    }
}

/// An open connection; clones share it.
#[derive(Clone)]
pub(super) struct Connection {
    send: http2::SendRequest<Body>,
    origin: Uri,
    /// Identifies the connection in logs.
    pub(super) peer: Arc<str>,
    pub(super) ranking: Arc<Ranking>,
}

impl Connection {
    pub(super) fn origin(&self) -> Uri {
        self.origin.clone()
    }

    pub(super) fn is_usable(&self) -> bool {
        !self.send.is_closed()
    }
}

/// Gets the size in bytes of each part of a response as it arrives, and can fail the call.
pub type Meter = Arc<dyn Fn(usize) -> Result<(), Status> + Send + Sync>;

/// The streamed body of a server's response.
pub struct ResponseBody(Incoming, Option<Meter>);

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.0).poll_frame(cx).map_err(lost);
        if let (Some(meter), Poll::Ready(Some(Ok(frame)))) = (&self.1, &polled) {
            meter(frame.data_ref().map_or(0, Bytes::len))?;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}

impl tower_service::Service<http::Request<Body>> for Connection {
    type Response = http::Response<ResponseBody>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let meter = request.extensions().get::<Meter>().cloned();
        let sent = self.send.try_send_request(request);
        Box::pin(async move {
            match sent.await {
                Ok(response) => Ok(response.map(|body| ResponseBody(body, meter))),
                Err(mut error) => match error.take_message() {
                    Some(_) => Err(Status::from(Unlisted::NotSent)),
                    None => Err(lost(error.into_error())),
                },
            }
        })
    }
}

/// The cause of an error: a lost connection, or `InvalidData` if the server speaks another protocol.
fn reason(error: &hyper::Error) -> io::Error {
    let source = error.source();
    let lost = source.and_then(|source| source.downcast_ref::<io::Error>());
    let kind = lost.map_or(io::ErrorKind::InvalidData, io::Error::kind);
    let text = source.map_or_else(|| error.to_string(), |source| source.to_string());
    io::Error::new(kind, text)
}

/// Converts the error of a broken connection. The outcome of the call is unknown, so only idempotent calls are retried.
fn lost(error: hyper::Error) -> Status {
    let reason = reason(&error).to_string();
    let status = Status::from_error(Box::new(error));
    match status.code() {
        tonic::Code::Unknown | tonic::Code::Cancelled => Detailed::ConnectionLost { reason }.into(),
        _ => status,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_authority_is_the_host_or_the_socket_file_name() {
        let cases = [
            ("127.0.0.1:2379", "127.0.0.1:2379"),
            ("http://a:1", "a:1"),
            ("unix:localhost:1", "localhost:1"),
            ("unix://localhost:1", "localhost:1"),
            ("unix:///run/etcd.sock", "etcd.sock"),
            ("unix:///run/a b", "localhost"),
        ];
        for (text, authority) in cases {
            let origin = Endpoint::new(text, false, Dialer::default()).origin();
            assert_eq!(origin.authority().expect("one"), authority, "{text}");
        }
    }
}
