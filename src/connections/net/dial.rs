//! Opens connections to servers, and sends simple HTTP/1.1 requests.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body::Body;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kv_interfaces::Reason;
use kv_runtime::task;

use super::stream::Stream;
use super::tls::{Connector, Options, Summary};
use super::url::{Address, Target};

/// The size limit in bytes for the body of an HTTP response. It is enough for all plain HTTP responses that members and
/// tools exchange.
const MAX_PAGE_BYTES: usize = 4 << 20;

/// A complete HTTP response.
pub struct Page {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// Opens connections. Clones share the TLS configuration.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    tls: Arc<Connector>,
    /// The local address to connect from, if any.
    from: Option<IpAddr>,
    /// The timeout for establishing a connection, if any.
    limit: Option<Duration>,
}

impl Dialer {
    /// Creates a dialer that uses the TLS `options` for all targets with TLS.
    pub fn new(options: Options) -> Dialer {
        Dialer {
            tls: Arc::new(Connector::new(options)),
            ..Dialer::default()
        }
    }

    /// Sets the local address to connect from.
    pub fn from_address(self, from: Option<IpAddr>) -> Dialer {
        Dialer { from, ..self }
    }

    /// Sets a connect timeout, after which the host counts as unreachable. It does not limit the time for responses.
    pub fn connecting_within(self, limit: Duration) -> Dialer {
        let limit = Some(limit);
        Dialer { limit, ..self }
    }

    /// Creates a dialer from a user's TLS flags. Also returns whether they imply TLS for addresses without a scheme.
    pub fn of_user(options: Options) -> Result<(Dialer, bool), Reason> {
        if options.cluster_key.is_some() && !options.cert.is_empty() {
            return Err(
                "--cluster-key-file replaces --cert; remove one of them, also from the environment"
                    .into(),
            );
        }

        let has_files = !options.is_empty() || !options.trusted_ca.is_empty();
        let implies_tls = has_files || options.skip_verify;
        let dialer = Dialer::new(options);
        if has_files {
            dialer.check()?;
        }
        Ok((dialer, implies_tls))
    }

    pub fn tls_options(&self) -> &Options {
        self.tls.options()
    }

    /// Reads the TLS files, and fails if they are invalid.
    pub fn check(&self) -> Result<(), Reason> {
        self.tls.check()
    }

    /// The path and expiry time of the client certificate.
    pub fn certificate(&self) -> Option<(String, SystemTime)> {
        self.tls.certificate()
    }

    /// Returns the certificate that a server presents, valid or not. This needs no client certificate.
    pub async fn inspect(&self, to: &Target) -> io::Result<Summary> {
        let stream = Stream::connect(&to.address, self.from).await?;
        let chain = self.tls.fetch_chain(stream, &to.address.host()).await?;
        Summary::of(&chain).map_err(io::Error::other)
    }

    /// Opens a connection for HTTP/2 or HTTP/1.1.
    pub fn connect<'a>(&'a self, to: &'a Target, http2: bool) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let connecting = Stream::connect(&to.address, self.from);
            let connected =
                tokio::time::timeout(self.limit.unwrap_or(Duration::MAX), connecting).await;
            let stream =
                connected.unwrap_or_else(|_| Err(io::ErrorKind::HostUnreachable.into()))?;

            if to.is_secure {
                let stream = self.tls.connect(stream, &to.address.host(), http2).await?;
                Ok(Stream::Tls(stream))
            } else {
                Ok(stream)
            }
        })
    }

    /// Fetches the page at `path`, within `timeout`.
    pub async fn get(&self, to: &Target, path: &str, timeout: Duration) -> io::Result<Page> {
        let request = Dialer::request(to, path, Bytes::new())?;
        self.fetch(to, request, timeout).await
    }

    /// Sends a request and reads the whole response, within `timeout`.
    pub async fn fetch(
        &self,
        to: &Target,
        request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> io::Result<Page> {
        let fetch = async { Page::read(self.send(to, request).await?).await };
        let fetched = tokio::time::timeout(timeout, fetch).await;
        fetched.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Builds a request for `path`. The method is always GET, even with a body.
    pub fn request(to: &Target, path: &str, body: Bytes) -> io::Result<Request<Full<Bytes>>> {
        let host = match &to.address {
            Address::Tcp(host) => host,
            Address::Unix(_) => "localhost",
        };
        let request = Request::get(path).header(header::HOST, host);
        request.body(Full::new(body)).map_err(io::Error::other)
    }

    /// Sends a request on a new connection. The response may upgrade it to another protocol.
    pub async fn send<B>(&self, to: &Target, request: Request<B>) -> io::Result<Response<Incoming>>
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static,
    {
        Dialer::send_on(self.connect(to, false).await?, request).await
    }

    /// Sends a request on a connection that was opened for it.
    pub async fn send_on<B>(stream: Stream, request: Request<B>) -> io::Result<Response<Incoming>>
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static,
    {
        exchange(
            stream,
            request.map(|body| body.map_err(io::Error::other).boxed_unsync()),
        )
        .await
    }
}

/// The body and the future are boxed, so that hyper's client is compiled only once.
fn exchange(
    stream: Stream,
    request: Request<UnsyncBoxBody<Bytes, io::Error>>,
) -> BoxFuture<'static, io::Result<Response<Incoming>>> {
    Box::pin(async move {
        let stream = TokioIo::new(stream);
        let (mut sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
        // Run the HTTP connection in its own task. The task ends when the response is finished or dropped, or the
        // connection is upgraded.
        task::detach("HTTP request", connection.with_upgrades());
        sender.send_request(request).await.map_err(io::Error::other)
    })
}

impl Page {
    pub async fn read(response: Response<Incoming>) -> io::Result<Page> {
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_PAGE_BYTES).collect();
        Ok(Page {
            status: head.status,
            headers: head.headers,
            body: body.await.map_err(io::Error::other)?.to_bytes(),
        })
    }

    /// The trimmed body as text, for messages.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim().to_string()
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")] // macOS has only one loopback address.
mod tests {
    use super::*;

    #[tokio::test]
    async fn connection_uses_the_configured_source_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let listener = listener.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let to = Target {
            address: Address::Tcp(format!("localhost:{port}")),
            is_secure: false,
        };
        let from: IpAddr = "127.0.0.2".parse().expect("an address");
        let dialer = Dialer::default().from_address(Some(from));
        let (connected, accepted) = tokio::join!(dialer.connect(&to, false), listener.accept());
        assert!(connected.is_ok());
        assert_eq!(accepted.expect("a connection").1.ip(), from);
    }
}
