//! Serves HTTP/1 or HTTP/2 on a connection. Detects the protocol from the first bytes.
//!
//! The detection in `hyper-util` does not recognize a TLS handshake.

use std::error::Error;
use std::future::Future;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use kv_overload::Remote;
use kv_runtime::task::{self, Boxed};
use rustix::event::{PollFd, PollFlags, Timespec};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::rpc::body::{Body, InPieces};
use super::stream::{FIRST_BYTES, Stream};
use super::tls::Acceptor;
use super::{outgoing, tls};

/// How long a client may take to send its first byte, and then the rest of the bytes that identify the protocol.
const GREETING_TIMEOUT: Duration = Duration::from_secs(300);
const PREFACE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often an HTTP/1 connection is checked for a client that has left.
const HANGUP_CHECK_EVERY: Duration = Duration::from_secs(1);
const STREAM_WINDOW: u32 = 2 << 20;
/// The HTTP/2 flow-control window of a connection, which limits the bytes that are received but not read yet.
///
/// h2 closes a connection if its unread frames exceed half of this window, counting 256 bytes per small frame. With 16
/// MiB, about 35,000 can wait.
const CONNECTION_WINDOW: u32 = 16 << 20;
const FRAME_BYTES: u32 = 64 << 10;
/// How many HTTP/2 stream resets may be pending on one connection. The limit is high because a client that cancels many
/// watches resets many streams at once.
const PENDING_RESETS: usize = 4096;
/// The default limit on the concurrent HTTP/2 streams of a connection. Each stream uses a few kilobytes of memory.
const STREAMS: u32 = 1 << 14;
/// The size limit in bytes for the request line and headers in HTTP/1. It is large, because the v2 API has values in
/// its URLs.
const HEAD_BYTES: usize = 128 << 10;

pub type RequestBody = Incoming;

/// Starts the tasks for the HTTP/2 calls of a connection.
#[derive(Clone)]
struct Calls(Arc<Remote>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Calls {
    fn execute(&self, call: F) {
        task::for_hyper(self.0.clone().in_turns(task::boxed(call)));
    }
}

/// An HTTP request handler.
pub trait Service: Send + Sync + 'static {
    fn call(
        &self,
        request: Request<RequestBody>,
        remote: Arc<Remote>,
    ) -> impl Future<Output = Response<Body>> + Send;

    /// Returns true for health checks and metrics, which are answered even if the connection threads are blocked.
    fn is_probe(&self, _: &Request<RequestBody>) -> bool {
        false
    }
}

/// A [`Service`] as a trait object. hyper's server is thus compiled once, and not once for each service.
pub trait DynService: Send + Sync {
    fn respond(
        self: Arc<Self>,
        request: Request<RequestBody>,
        remote: Arc<Remote>,
    ) -> Boxed<Result<Response<Body>, !>>;

    fn is_probe(&self, request: &Request<RequestBody>) -> bool;
}

impl<S: Service> DynService for S {
    fn respond(
        self: Arc<S>,
        request: Request<RequestBody>,
        remote: Arc<Remote>,
    ) -> Boxed<Result<Response<Body>, !>> {
        Box::pin(async move { Ok(self.call(request, remote).await) })
    }

    fn is_probe(&self, request: &Request<RequestBody>) -> bool {
        Service::is_probe(self, request)
    }
}

/// Connection settings, shared by all listeners of a kind.
#[derive(Clone, Default)]
pub struct Settings {
    pub max_concurrent_streams: u32,
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
    /// Whether the listener accepts HTTP/1, HTTP/2, or both.
    pub http1: bool,
    pub http2: bool,
    /// The TLS acceptor, if the listener accepts TLS.
    pub tls: Option<Arc<Acceptor>>,
    /// True if the listener serves other members or health probes. It then accepts connections even if clients have
    /// reached the connection limit.
    pub is_essential: bool,
}

impl Settings {
    fn http2(&self, calls: Calls) -> http2::Builder<Calls> {
        let streams = match self.max_concurrent_streams {
            0 | u32::MAX => STREAMS,
            limit => limit,
        };

        let mut builder = http2::Builder::new(calls);
        builder
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .max_concurrent_streams(streams)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(FRAME_BYTES)
            .max_pending_accept_reset_streams(PENDING_RESETS);

        if !self.keepalive_interval.is_zero() && !self.keepalive_timeout.is_zero() {
            builder
                .keep_alive_interval(self.keepalive_interval)
                .keep_alive_timeout(self.keepalive_timeout);
        }
        builder
    }

    fn http1(&self) -> http1::Builder {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(GREETING_TIMEOUT)
            .max_header_size(HEAD_BYTES)
            .title_case_headers(true);
        builder
    }
}

/// Serves an already established stream until it closes: with HTTP/2 if the settings allow it, or else with HTTP/1.
#[cfg(feature = "testing")]
pub async fn serve_stream(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    service: Arc<dyn DynService>,
    settings: Settings,
    stop: CancellationToken,
) {
    let http2 = settings.http2;
    let connection = Connection {
        service,
        settings,
        remote: Remote::new("@".into()),
        tls: None,
        is_plain: true,
        stop,
    };

    if let Err(error) = connection.speak(stream, http2).await {
        tracing::debug!(error = %error, "client connection failed");
    }
}

/// Everything that is needed to serve one accepted connection, apart from its socket.
pub(crate) struct Connection {
    pub(crate) service: Arc<dyn DynService>,
    pub(crate) settings: Settings,
    pub(crate) remote: Arc<Remote>,
    pub(crate) tls: Option<Arc<Acceptor>>,
    pub(crate) is_plain: bool,
    pub(crate) stop: CancellationToken,
}

pub type BoxError = Box<dyn Error + Send + Sync>;

impl Connection {
    pub(crate) async fn run(self, mut stream: Stream) -> Result<(), BoxError> {
        let deadline = Instant::now() + tls::TIMEOUT;
        match self.greet(&mut stream).await? {
            // Box the future of a TLS connection, so that it does not enlarge the future of a connection without TLS.
            Protocol::Tls if self.tls.is_some() => {
                Box::pin(self.run_secure(stream, deadline)).await
            }
            Protocol::Http1 if !self.is_plain => {
                if let Some(tls) = &self.tls {
                    let reason = "tls: first record does not look like a TLS handshake";
                    tls.reject(&self.remote.address, "", &io::Error::other(reason));
                }
                Ok(refuse(stream, "Client sent an HTTP request to an HTTPS server.").await?)
            }
            Protocol::Tls => {
                Ok(refuse(stream, "Client sent a TLS handshake to an HTTP server.").await?)
            }
            spoken if self.is_plain => self.speak_as(spoken, stream).await,
            _ => Ok(()),
        }
    }

    /// Performs the TLS handshake, then serves HTTP on the encrypted stream.
    async fn run_secure(mut self, stream: Stream, deadline: Instant) -> Result<(), BoxError> {
        let Some(tls) = self.tls.take() else {
            return Ok(());
        };

        let ip = stream.remote();
        let accepted = tokio::select! {
            accepted = tls.accept(stream, ip, &self.remote, deadline) => accepted,
            () = self.stop.cancelled() => None,
        };
        let Some(accepted) = accepted else {
            return Ok(());
        };

        self.remote = self.remote.secure(accepted.common_name);
        let mut stream = Stream::Tls(accepted.stream);
        let spoken = match accepted.http2 {
            Some(true) => Protocol::Http2,
            Some(false) => Protocol::Http1,
            None => self.greet(&mut stream).await?,
        };
        self.speak_as(spoken, stream).await
    }

    async fn speak_as(self, spoken: Protocol, stream: Stream) -> Result<(), BoxError> {
        let http2 = match spoken {
            Protocol::Http1 if self.settings.http1 => false,
            Protocol::Http2 if self.settings.http2 => true,
            _ => return Ok(()),
        };

        // SAFETY: `speak` keeps the socket open until it returns, and that ends the only use of this borrow.
        #[expect(
            unsafe_code,
            reason = "hyper owns the socket, and a duplicate would cost a file descriptor"
        )]
        let socket = unsafe { BorrowedFd::borrow_raw(stream.as_fd().as_raw_fd()) };

        let remote = self.remote.clone();
        tokio::select! {
            biased;
            ended = remote.clone().in_turns(task::boxed(self.speak(stream, http2))) => ended,
            () = remote.stalled() => Ok(()),
            () = until_hangup(socket), if !http2 => Ok(()),
        }
    }

    /// Detects the protocol. Returns `Nothing` if the server stops or the client sends nothing before the timeout.
    async fn greet(&self, stream: &mut Stream) -> io::Result<Protocol> {
        let patience = match self.tls {
            Some(_) => tls::TIMEOUT,
            None => GREETING_TIMEOUT,
        };
        tokio::select! {
            first = tokio::time::timeout(patience, detect_protocol(stream)) => first.unwrap_or(Ok(Protocol::Nothing)),
            () = self.stop.cancelled() => Ok(Protocol::Nothing),
        }
    }

    async fn speak<IO>(self, io: IO, http2: bool) -> Result<(), BoxError>
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let service = self.service;
        let remote = self.remote.clone();
        let respond = move |request| service.clone().respond(request, remote.clone());
        let stopped = self.stop.cancelled();

        if http2 {
            let handler = service_fn(move |request| {
                respond(request).map_ok(|response| response.map(InPieces::from))
            });
            let (io, sender) = outgoing::gather(io);
            let connection = self
                .settings
                .http2(Calls(self.remote))
                .serve_connection(TokioIo::new(io), handler);
            let mut connection = Box::pin(connection);

            tokio::select! {
                ended = sender.run(connection.as_mut()) => return Ok(ended??),
                () = stopped => connection.as_mut().graceful_shutdown(),
            }
            Ok(sender.run(connection.as_mut()).await??)
        } else {
            // Allow HTTP/1 upgrades, with which connections from other members switch to the peer protocol.
            let connection = self
                .settings
                .http1()
                .serve_connection(TokioIo::new(io), service_fn(respond));
            let mut connection = Box::pin(connection.with_upgrades());

            tokio::select! {
                ended = connection.as_mut() => return Ok(ended?),
                () = stopped => connection.as_mut().graceful_shutdown(),
            }
            Ok(connection.await?)
        }
    }
}

/// Returns soon after the client has closed its end of `socket`.
///
/// hyper stops reading an HTTP/1 connection while it has bytes beyond the current request. If a client sends a line
/// break after a watch request and then exits, hyper never notices, and the watch keeps its socket and memory.
async fn until_hangup(socket: BorrowedFd<'_>) {
    #[cfg(target_os = "linux")]
    const CLOSED: PollFlags = PollFlags::RDHUP;
    #[cfg(not(target_os = "linux"))]
    const CLOSED: PollFlags = PollFlags::HUP;

    loop {
        let mut sockets = [PollFd::new(&socket, CLOSED)];
        let is_closed = rustix::event::poll(&mut sockets, Some(&Timespec::default())) == Ok(1);

        // `nc` closes only its sending side, and still reads the response. So the last pause is needed too.
        tokio::time::sleep(HANGUP_CHECK_EVERY).await;
        if is_closed {
            return;
        }
    }
}

/// The start of the HTTP/2 preface. No HTTP/1 method starts with these bytes.
pub(crate) const PREFACE: &[u8; FIRST_BYTES] = b"PRI";

/// The type of the first record of a TLS connection.
const HANDSHAKE: u8 = 22;

/// Sends an HTTP error to a client that uses TLS on a plain port, or no TLS on a secure port. The response makes a TLS
/// client fail at once. If the connection were only closed, the client would retry.
async fn refuse(mut stream: Stream, reason: &str) -> io::Result<()> {
    let response = format!("HTTP/1.0 400 Bad Request\r\n\r\n{reason}\n");
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;

    // Closing the socket with unread data would reset the connection, and the client could lose the response.
    let mut request = [0; 4096];
    tokio::time::timeout(PREFACE_TIMEOUT, async {
        while stream.read(&mut request).await? > 0 {}
        Ok(())
    })
    .await
    .unwrap_or(Ok(()))
}

/// The protocol of a connection, detected from its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Http1,
    Http2,
    Tls,
    /// The first bytes are neither HTTP nor TLS. The connection is closed without a response.
    Nothing,
}

/// Returns the protocol that starts with these bytes, or `None` if more bytes are needed.
fn protocol_of(first: &[u8]) -> Option<Protocol> {
    let seen = first.len().min(PREFACE.len());
    match first.first() {
        Some(&HANDSHAKE) => Some(Protocol::Tls),
        Some(letter) if !letter.is_ascii_alphabetic() => Some(Protocol::Nothing),
        _ if first[..seen] != PREFACE[..seen] => Some(Protocol::Http1),
        _ => (seen == PREFACE.len()).then_some(Protocol::Http2),
    }
}

/// Peeks at the first bytes of a connection to detect its protocol.
async fn detect_protocol(stream: &mut Stream) -> io::Result<Protocol> {
    let mut first = [0; FIRST_BYTES];
    let mut waited = Duration::ZERO;
    let mut pause = Duration::from_millis(1);
    loop {
        let seen = stream.peek(&mut first).await?;
        if seen == 0 {
            return Ok(Protocol::Nothing);
        }
        if let Some(spoken) = protocol_of(&first[..seen]) {
            return Ok(spoken);
        }
        if waited >= PREFACE_TIMEOUT {
            return Ok(Protocol::Nothing);
        }

        // Sleep and peek again until the rest of the HTTP/2 preface has arrived. Waiting for the socket to become
        // readable would spin, because the peeked bytes keep it readable.
        tokio::time::sleep(pause).await;
        waited += pause;
        pause *= 2;
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_first_bytes_identify_the_protocol() {
        let cases: &[(&[u8], Option<Protocol>)] = &[
            (b"P", None),
            (b"PR", None),
            (b"PRI * HTTP/2.0", Some(Protocol::Http2)),
            (b"POST / HTTP/1.1", Some(Protocol::Http1)),
            (b"PROPFIND", Some(Protocol::Http1)),
            (b"G", Some(Protocol::Http1)),
            (b"\x16", Some(Protocol::Tls)),
            (b"\x00", Some(Protocol::Nothing)),
        ];
        for (first, want) in cases {
            assert_eq!(protocol_of(first), *want, "{first:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_preface_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let mut far = TcpStream::connect(address).await.expect("a connection");
        far.write_all(b"P").await.expect("buffer space");
        let (near, _) = listener.accept().await.expect("a connection");
        let mut near = Stream::tcp(near).expect("a readable socket");
        let spoken = detect_protocol(&mut near).await;
        assert_eq!(spoken.expect("a readable socket"), Protocol::Nothing);
    }
}
