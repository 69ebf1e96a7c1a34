//! The server side of TLS handshakes.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kv_interfaces::Reason;
use parking_lot::Mutex;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::pki_types::UnixTime;
use rustls::{HandshakeKind, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tokio_rustls::{LazyConfigAcceptor, TlsStream};
use tracing::{debug, warn};
use x509_parser::prelude::X509Certificate;

use super::files::{Pair, Revoked};
use super::reloading::Reloading;
use super::verify::{ClientVerifier, Trusted};
use super::{HTTP_1, HTTP_2, Options, Settings, address, errors, files, subject, threads, verify};
use crate::Remote;

/// Minimum interval between log lines for rejections with the same host and reason. Members retry many times a second.
const LOG_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// A month is enough time to replace the certificate of a client.
const EXPIRES_SOON: Duration = Duration::from_secs(30 * 24 * 3600);

/// Each expiring certificate is a series of a metric, and a fleet with short-lived ones has thousands.
const MAX_EXPIRING: usize = 20;

const PEER_ADVICE: &str = "the --peer-cert-file of every member must be valid, name the member's host, and be signed by \
                           a CA in the --peer-trusted-ca-file of the others";

const CLUSTER_KEY_ADVICE: &str =
    "all members need the same --cluster-key-file, and clocks that differ by less than a day";

/// Accepts TLS connections.
#[derive(Debug)]
pub struct Acceptor {
    loaded: Reloading<LoadedServer>,
    options: Options,
    endpoint: Endpoint,
    /// When rejections were logged, by a hash of the host and the reason.
    logged: Mutex<HashMap<u64, Instant>>,
    expiring: Mutex<HashMap<String, SystemTime>>,
}

/// The kind of listener that an acceptor serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Client,
    /// A peer listener. It serves only HTTP/1, and a client certificate must name the host that the connection comes
    /// from.
    Peer,
    /// A metrics listener. It is like a client listener, but a client certificate must name the host that the
    /// connection comes from.
    Metrics,
}

struct LoadedServer {
    config: Arc<ServerConfig>,
    until: Option<SystemTime>,
    /// See [`Options::must_renew`].
    fresh: Option<Range<SystemTime>>,
    generations: Vec<u64>,
}

/// The result of a successful handshake.
pub(crate) struct Accepted<S> {
    pub(crate) stream: Box<TlsStream<S>>,
    /// Whether ALPN selected HTTP/2; `None` if the client did not use ALPN.
    pub(crate) http2: Option<bool>,
    /// The common name of the client's certificate, if client certificate authentication is on.
    pub(crate) common_name: Option<String>,
}

impl Acceptor {
    pub fn new(options: &Options, endpoint: Endpoint) -> Result<Acceptor, Reason> {
        options.check()?;

        let paths = [
            options.cert_source().to_string(),
            options.key.clone(),
            options.trusted_ca.clone(),
            options.crl.clone(),
        ];
        let protocols: &[&[u8]] = match endpoint {
            Endpoint::Peer => &[HTTP_1],
            _ => &[HTTP_2, HTTP_1],
        };

        let given = options.clone();
        Ok(Acceptor {
            loaded: Reloading::new(paths, move || LoadedServer::new(&given, protocols))?,
            options: options.clone(),
            endpoint,
            logged: Mutex::default(),
            expiring: Mutex::default(),
        })
    }

    pub fn options(&self) -> &Options {
        &self.options
    }

    /// When the most recently loaded certificate expires.
    pub fn until(&self) -> Option<SystemTime> {
        self.loaded.last().until
    }

    /// The generations of the cluster key that were loaded last. The first one signs.
    pub fn generations(&self) -> Vec<u64> {
        self.loaded.last().generations.clone()
    }

    /// When the certificates of clients expire, by subject, if that is soon.
    pub fn expiring_clients(&self) -> HashMap<String, SystemTime> {
        let mut expiring = self.expiring.lock();
        let now = self.options.settings.now();
        expiring.retain(|_, until| *until > now);
        expiring.clone()
    }

    /// Records when the certificate expires that a client has presented. A renewed certificate replaces the record.
    fn note_expiry(&self, client: &X509Certificate<'_>) {
        let name = client.subject().to_string();
        let until = SystemTime::from(client.validity().not_after.to_datetime());

        let mut expiring = self.expiring.lock();
        expiring.remove(&name);
        let expires_soon = until < self.options.settings.now() + EXPIRES_SOON;
        if expires_soon && expiring.len() < MAX_EXPIRING {
            expiring.insert(name, until);
        }
    }

    /// Reloads the files if they have changed, and renews a certificate from the cluster key if that is due. Blocks.
    pub fn refresh(&self) {
        self.current();
    }

    fn current(&self) -> Arc<LoadedServer> {
        self.loaded
            .get(|loaded| self.options.must_renew(loaded.fresh.as_ref()))
    }

    /// Performs the server side of a handshake. Logs the reason if it fails.
    pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        self: &Arc<Acceptor>,
        stream: S,
        remote: Option<IpAddr>,
        client: &Remote,
        deadline: Instant,
    ) -> Option<Accepted<S>> {
        let from = client.address.as_str();
        let mut server_name = String::new();
        let accepted = self.try_accept(stream, remote, &mut server_name);
        let error = match threads::until(deadline, accepted).await {
            Ok(accepted) => return Some(accepted),
            Err(error) => error,
        };

        match error.kind() {
            // A closed connection is logged only at debug level: clients try several members at once, and keep the
            // first that responds.
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                debug!(
                    "remote-addr" = from,
                    "client closed the connection during the TLS handshake"
                );
            }
            _ => self.reject(from, &server_name, &error),
        }
        None
    }

    /// Logs a rejected connection, unless the same host and reason were logged less than a minute ago.
    pub(crate) fn reject(&self, from: &str, server_name: &str, error: &io::Error) {
        let reason = errors::of(error);
        if !self.should_log(from, &reason) {
            return;
        }

        let advice = match self.options.cluster_key {
            Some(_) => CLUSTER_KEY_ADVICE,
            None => PEER_ADVICE,
        };
        let (endpoint, advice) = match self.endpoint {
            Endpoint::Peer => ("peer", errors::needs_advice(error).then_some(advice)),
            _ => ("client", None),
        };

        warn!(
            "remote-addr" = from,
            "server-name" = server_name,
            error = reason,
            advice,
            "rejected connection on {endpoint} endpoint"
        );
    }

    fn should_log(&self, from: &str, reason: &str) -> bool {
        let host = from.rsplit_once(':').map_or(from, |(host, _)| host);
        // Ignore digits, because a reason can contain the current time. Otherwise repeated rejections would all look
        // different, and each would be logged.
        let reason = reason.replace(char::is_numeric, "");

        let now = Instant::now();
        let mut logged = self.logged.lock();
        logged.retain(|_, at| now - *at < LOG_AGAIN_AFTER);
        let key = logged.hasher().hash_one((host, reason));
        if logged.contains_key(&key) {
            return false;
        }
        logged.insert(key, now);
        true
    }

    async fn try_accept<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        self: &Arc<Acceptor>,
        stream: S,
        remote: Option<IpAddr>,
        server_name: &mut String,
    ) -> io::Result<Accepted<S>> {
        let own = self.clone();
        let handshake = async move {
            let hello = LazyConfigAcceptor::new(Default::default(), stream).await?;
            let sni = hello.client_hello().server_name().map(str::to_string);
            let config = own.current().config.clone();
            Ok((sni, hello.into_stream(config).await))
        };
        let (sni, stream) = threads::run(handshake).await?;
        *server_name = sni.unwrap_or_default();
        let stream = stream?;

        let session = stream.get_ref().1;
        let http2 = session.alpn_protocol().map(|protocol| protocol == HTTP_2);
        let mut common_name = None;
        if let Some(leaf) = session.peer_certificates().and_then(|chain| chain.first()) {
            let parsed = files::parse(leaf).map_err(io::Error::other)?;
            if session.handshake_kind() == Some(HandshakeKind::Resumed) {
                // A resumed session skips verification, and the certificate may have expired since.
                let now = self.options.settings.clock.current_time();
                verify::check_time(&parsed, now.unwrap_or_else(UnixTime::now))
                    .map_err(io::Error::other)?;
            }

            self.note_expiry(&parsed);
            if self.options.client_cert_auth {
                common_name = Some(subject::common_name(&parsed).map_err(io::Error::other)?);
            }
            if let Some(remote) = remote.filter(|_| self.checks_address()) {
                address::check(leaf, remote).await?;
            }
        }

        Ok(Accepted {
            stream: Box::new(TlsStream::Server(stream)),
            http2,
            common_name,
        })
    }

    fn checks_address(&self) -> bool {
        match self.endpoint {
            Endpoint::Client => false,
            Endpoint::Peer | Endpoint::Metrics => !self.options.skip_address,
        }
    }
}

impl LoadedServer {
    fn new(options: &Options, protocols: &[&[u8]]) -> Result<LoadedServer, Reason> {
        let Settings {
            versions,
            provider,
            clock,
        } = &options.settings;
        let (pair, trusted, fresh, generations) = match &options.cluster_key {
            Some(issuance) => {
                let issued = issuance.issue(&options.settings)?;
                (
                    issued.pair,
                    Some(issued.trusted),
                    Some(issued.fresh),
                    issued.generations,
                )
            }
            None => (
                Pair::read(&options.cert, &options.key, provider)?,
                None,
                None,
                Vec::new(),
            ),
        };
        let until = pair.until();

        let builder = ServerConfig::builder_with_details(provider.clone(), clock.clone())
            .with_protocol_versions(versions)
            .map_err(|error| error.to_string())?;
        let builder = if options.requires_certificate() {
            let mut rules = options.rules();
            if !options.crl.is_empty() {
                rules.revoked = Some(Revoked::read(&options.crl)?);
            }
            let trusted = trusted.map_or_else(|| Trusted::read(&options.trusted_ca), Ok)?;
            let clients = ClientVerifier::new(trusted, rules, provider.clone());
            builder.with_client_cert_verifier(Arc::new(clients))
        } else {
            builder.with_no_client_auth()
        };

        let mut config = builder.with_cert_resolver(pair.into_resolver());
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        // Create new ticket keys at each reload, so that sessions verified with older files cannot be resumed.
        config.ticketer = Ticketer::new().map_err(|error| error.to_string())?;

        Ok(LoadedServer {
            config: Arc::new(config),
            until,
            fresh,
            generations,
        })
    }
}
