//! The client side of TLS handshakes.

use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::SystemTime;

use kv_interfaces::{Reason, reason};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ProtocolVersion};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::Instant;
use tokio_rustls::{TlsConnector, TlsStream, client};

use super::errors::Mismatch;
use super::files::Pair;
use super::reloading::Reloading;
use super::verify::{ServerVerifier, Trusted};
use super::{HTTP_1, HTTP_2, Options, Port, Settings, TIMEOUT, errors, files, subject, threads};

/// Opens TLS connections. Reads its files on first use, because most programs never need them.
#[derive(Debug, Default)]
pub(crate) struct Connector {
    options: Options,
    loaded: OnceLock<Result<Reloading<LoadedClient>, Reason>>,
}

struct LoadedClient {
    http1: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
    /// When the certificate from a file expires.
    until: Option<SystemTime>,
    /// See [`Options::must_renew`].
    fresh: Option<Range<SystemTime>>,
}

impl Connector {
    pub(crate) fn new(options: Options) -> Connector {
        Connector {
            options,
            loaded: OnceLock::new(),
        }
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the certificates of the server `host`, without verifying them.
    ///
    /// The handshake is abandoned as soon as they have arrived. A peer port would otherwise reject this client's
    /// certificate, and log a warning that points to a fault between the members.
    pub(crate) async fn fetch_chain(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        host: &str,
    ) -> io::Result<Vec<CertificateDer<'static>>> {
        let unverified = Connector::new(Options {
            skip_verify: true,
            ..self.options.clone()
        });
        let failed = |error: rustls::Error| {
            let kind = io::ErrorKind::InvalidData;
            let error = io::Error::new(kind, error);
            let mismatch = None;
            io::Error::new(kind, errors::Handshake { error, mismatch })
        };
        let config = unverified.loaded()?.http1.clone();
        let mut session = ClientConnection::new(config, self.server_name(host)?).map_err(failed)?;

        let mut bytes = Vec::new();
        loop {
            if let Some(chain) = session.peer_certificates() {
                return Ok(chain.to_vec());
            }

            bytes.clear();
            while session.wants_write() {
                session.write_tls(&mut bytes)?;
            }
            stream.write_all(&bytes).await?;

            bytes.clear();
            if stream.read_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut unread = &bytes[..];
            while !unread.is_empty() && session.read_tls(&mut unread)? > 0 {
                session.process_new_packets().map_err(failed)?;
            }
        }
    }

    /// Returns the name that the certificate of the server `host` must have.
    fn server_name(&self, host: &str) -> io::Result<ServerName<'static>> {
        let host = match &self.options.server_name[..] {
            "" => host,
            name => name,
        };
        ServerName::try_from(host.to_string())
            .map_err(|_| io::Error::other(errors::InvalidName(host.into())))
    }

    fn loaded(&self) -> Result<Arc<LoadedClient>, Reason> {
        let loaded = self.loaded.get_or_init(|| {
            self.options.check()?;
            let (cert, key) = self.options.client_pair();
            let paths = [cert.into(), key.into(), self.options.trusted_ca.clone()];
            let options = self.options.clone();
            Reloading::new(paths, move || LoadedClient::new(&options))
        });

        let loaded = loaded.as_ref().map_err(Reason::clone)?;
        Ok(loaded.get(|loaded| self.options.must_renew(loaded.fresh.as_ref())))
    }

    /// Reads the files, and fails if they are invalid.
    pub(crate) fn check(&self) -> Result<(), Reason> {
        self.loaded().map(drop)
    }

    /// The path and expiry time of the most recently loaded client certificate.
    pub(crate) fn certificate(&self) -> Option<(String, SystemTime)> {
        let loaded = self.loaded.get()?.as_ref().ok()?.last();
        Some((self.options.client_pair().0.to_string(), loaded.until?))
    }

    /// Performs the client side of a handshake with the server `host`.
    pub(crate) async fn connect<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        self: &Arc<Connector>,
        stream: S,
        host: &str,
        http2: bool,
    ) -> io::Result<Box<TlsStream<S>>> {
        let name = self.server_name(host)?;
        let own = self.clone();
        let is_member = self
            .options
            .cluster_key
            .as_ref()
            .is_some_and(|key| key.port == Port::Peer);
        let handshake = threads::run(async move {
            let loaded = own.loaded()?;
            let config = if http2 { &loaded.http2 } else { &loaded.http1 };
            let connector = TlsConnector::from(config.clone());
            let mut stream = connector.connect(name, stream).await?;
            if is_member && !http2 {
                wait_for_acceptance(&mut stream).await?;
            }
            Ok(stream)
        });

        let handshake = threads::until(Instant::now() + TIMEOUT, handshake);
        let stream = handshake.await.map_err(|error| {
            let mismatch = Mismatch::of(&error).filter(|_| is_member);
            io::Error::new(error.kind(), errors::Handshake { error, mismatch })
        })?;
        Ok(Box::new(TlsStream::Client(stream)))
    }
}

/// Waits until another member has accepted this member's certificate, which it shows by sending a session ticket.
///
/// With TLS 1.3, a rejection arrives after the handshake. A request that is sent meanwhile can fail with a connection
/// reset, which hides the reason. An HTTP/1 server sends no data before a request, so the read consumes nothing.
async fn wait_for_acceptance(
    stream: &mut client::TlsStream<impl AsyncRead + AsyncWrite + Unpin>,
) -> io::Result<()> {
    if stream.get_ref().1.protocol_version() != Some(ProtocolVersion::TLSv1_3) {
        return Ok(());
    }

    poll_fn(
        |cx| match Pin::new(&mut *stream).poll_read(cx, &mut ReadBuf::new(&mut [0])) {
            Poll::Ready(read) => Poll::Ready(read.and(Err(io::ErrorKind::UnexpectedEof.into()))),
            Poll::Pending if stream.get_ref().1.tls13_tickets_received() > 0 => Poll::Ready(Ok(())),
            Poll::Pending => Poll::Pending,
        },
    )
    .await
}

impl LoadedClient {
    fn new(options: &Options) -> Result<LoadedClient, Reason> {
        if options.forbid_common_name {
            check_nameless(options.client_pair().0)?;
        }

        let Settings {
            versions,
            provider,
            clock,
        } = &options.settings;
        let (issued, trusted, fresh) = match &options.cluster_key {
            Some(issuance) => {
                let issued = issuance.issue(&options.settings)?;
                (Some(issued.pair), Some(issued.trusted), Some(issued.fresh))
            }
            None => (None, None, None),
        };

        let trusted = if options.skip_verify {
            None
        } else {
            Some(trusted.map_or_else(|| Trusted::read(&options.trusted_ca), Ok)?)
        };
        let servers = ServerVerifier::new(trusted, options.rules(), provider.clone());

        let builder = ClientConfig::builder_with_details(provider.clone(), clock.clone())
            .with_protocol_versions(versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(servers));

        let mut until = None;
        let mut http1 = match (issued, options.client_pair()) {
            (Some(pair), _) => builder.with_client_cert_resolver(pair.into_resolver()),
            (None, ("", "")) => builder.with_no_client_auth(),
            (None, (cert, key)) => {
                let pair = Pair::read(cert, key, provider)?;
                until = pair.until();
                builder.with_client_cert_resolver(pair.into_resolver())
            }
        };

        http1.alpn_protocols = vec![HTTP_1.to_vec()];
        let mut http2 = http1.clone();
        http2.alpn_protocols = vec![HTTP_2.to_vec()];

        Ok(LoadedClient {
            http1: Arc::new(http1),
            http2: Arc::new(http2),
            until,
            fresh,
        })
    }
}

/// Fails if the client certificate at `path` has a common name, because servers would treat that name as the user.
fn check_nameless(path: &str) -> Result<(), Reason> {
    if path.is_empty() {
        return Ok(());
    }
    let chain = files::certificates(path)?;
    match subject::common_name(&files::parse(&chain[0])?) {
        Ok(name) if name.is_empty() => Ok(()),
        Ok(name) => Err(reason!("cert has non empty Common Name ({name}): {path}")),
        Err(reason) => Err(reason!("{path}: {reason}")),
    }
}
