//! An etcd client that uses the generated protobuf messages.
//!
//! A [`Client`] is cheap to clone. Creating one does not wait for a connection, unless it has to log in. Instead, every
//! call waits for a reachable server until the call's timeout. Calls are grouped by service: [`Client::kv`],
//! [`Client::watch`], [`Client::lease`], [`Client::cluster`], [`Client::maintenance`], [`Client::auth`].
//!
//! ```no_run
//! use kv_api::etcdserverpb::{PutRequest, RangeRequest};
//! use kv_client::{Client, Config};
//!
//! # async fn example() -> kv_client::Result<()> {
//! let client = Client::connect(Config::new(["127.0.0.1:2379"])).await?;
//! let put = PutRequest { key: "color".into(), value: "blue".into(), ..Default::default() };
//! client.kv().put(put).await?;
//!
//! let get = RangeRequest { key: "color".into(), ..Default::default() };
//! assert_eq!(client.kv().range(get).await?.kvs[0].value, "blue");
//! # Ok(())
//! # }
//! ```
//!
//! The crate `etcd-client` is not used, because it does not resume a watch after a lost connection.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod admin;
mod channel;
mod codec;
pub mod collector;
pub mod concurrency;
mod discovery;
mod endpoint;
mod error;
mod forward;
pub mod history;
mod keys;
mod kv;
mod lease;
mod metrics;
mod namespace;
mod node;
mod outgoing;
mod proxy;
mod ranking;
mod reachability;
mod relay;
mod trust;
mod watch;

use std::sync::Arc;
use std::time::Duration;

pub use admin::Auth;
use admin::{Cluster, Locks, Maintenance};
use channel::{CallOptions, Channel, Route};
pub use codec::Responses;
pub use concurrency::{Observer, QueueEntry, Session};
pub use discovery::discover;
pub use endpoint::{Endpoint, Keepalive, Meter, Problem, ResponseBody};
pub use error::{Cause, Error};
pub use forward::Forwarded;
pub use keys::Keys;
pub use kv::Kv;
use kv_api::etcdserverpb::{AuthenticateRequest, MemberListRequest};
use kv_net::Dialer;
use lease::{KeepAlive, Lease};
pub use metrics::Metrics;
use namespace::Namespace;
pub use namespace::prefix_end;
use prost::Message;
pub use proxy::lists_proxies;
pub use relay::Relayed;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataValue};
pub use watch::{Inbox, MAX_UNREAD_BYTES, MAX_UNREAD_RESPONSES, Output, Watch, Watcher};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Default HTTP/2 stream window, in bytes. It is large enough that round trips do not slow down a large range response.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// Endpoints, credentials, timeouts and limits of a client.
#[derive(Clone, Debug)]
pub struct Config {
    /// `host:port`, `http://…` or `unix:…`. Calls are distributed round-robin.
    pub endpoints: Vec<String>,
    /// Timeout for the login and for the first keep-alive response.
    pub dial_timeout: Duration,
    /// Timeout for each call. `None` means no timeout.
    pub request_timeout: Option<Duration>,
    /// A call fails if every endpoint has refused connections for this long, without ever being connected. It fails at
    /// once if every endpoint rejects this client's TLS handshake. With `None`, it retries until its own timeout.
    pub refused_limit: Option<Duration>,
    pub keepalive: Keepalive,
    /// HTTP/2 stream window: the bytes of one response that a server may send before the caller reads them.
    pub stream_window_bytes: u32,
    /// Opens the connections, and holds the TLS certificates.
    pub dialer: Dialer,
    /// Whether to use TLS if the scheme of the first endpoint does not decide it.
    pub tls: bool,
    /// Maximum request size. The default is 2 MiB.
    pub max_send_bytes: Option<usize>,
    /// Maximum response size. The default is 2 GiB.
    pub max_receive_bytes: Option<usize>,
    pub user: Option<String>,
    pub password: Option<String>,
    /// An existing auth token. If it is set, the client does not log in.
    pub token: Option<String>,
    /// Loopback URLs that may receive the password or token although they are not among the endpoints: see
    /// [`Config::only`].
    pub trusted_urls: Vec<String>,
    /// If true, the client probes the servers periodically, to send writes to the leader and reads to the nearest
    /// server. It also replaces silent connections.
    pub ranks_endpoints: bool,
    /// If true, the client logs a warning for each failed attempt of a call.
    pub logs_failures: bool,
    /// If true, the client logs when a server becomes reachable or unreachable.
    pub logs_reachability: bool,
}

impl Config {
    /// Returns the default configuration for these endpoints.
    pub fn new<S: Into<String>>(endpoints: impl IntoIterator<Item = S>) -> Config {
        Config {
            endpoints: endpoints.into_iter().map(S::into).collect(),
            dial_timeout: Duration::from_secs(2),
            request_timeout: None,
            refused_limit: None,
            keepalive: Keepalive::default(),
            stream_window_bytes: STREAM_WINDOW_BYTES,
            dialer: Dialer::default(),
            tls: false,
            max_send_bytes: None,
            max_receive_bytes: None,
            user: None,
            password: None,
            token: None,
            trusted_urls: Vec::new(),
            ranks_endpoints: false,
            logs_failures: true,
            logs_reachability: false,
        }
    }

    /// Builds the endpoint for `text`. As in etcd, the first configured endpoint decides whether all use TLS.
    pub fn endpoint(&self, text: &str) -> Endpoint {
        Endpoint::new(text, self.uses_tls(), self.dialer.clone())
    }

    /// Returns the login request, if one is needed. As in etcd, a user with an empty password does not log in.
    fn credentials(&self) -> Option<AuthenticateRequest> {
        let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        if self.token.is_some() {
            return None;
        }
        Some(AuthenticateRequest {
            name: given(&self.user)?,
            password: given(&self.password)?,
        })
    }
}

/// A handle to a cluster. Clones share its connections.
#[derive(Clone)]
pub struct Client {
    channel: Arc<Channel>,
    dial_timeout: Duration,
    timeout: Option<Duration>,
    require_leader: bool,
    is_probe: bool,
    token: Option<MetadataValue<Ascii>>,
    namespace: Namespace,
    meter: Option<Meter>,
}

impl Client {
    /// Starts to connect, and logs in if the configuration names a user.
    pub async fn connect(config: Config) -> Result<Client> {
        let channel = Channel::open(&config)?;
        let options = CallOptions {
            deadline: Some(Instant::now() + config.dial_timeout),
            ..CallOptions::default()
        };
        channel.login(options).await?;

        Ok(Client {
            channel: channel.share(),
            dial_timeout: config.dial_timeout,
            timeout: config.request_timeout,
            require_leader: false,
            is_probe: false,
            token: None,
            namespace: Namespace::default(),
            meter: None,
        })
    }

    /// Logs in again. A client with both a password and a certificate must call this after authentication is enabled.
    /// Otherwise the server takes the user from the certificate, and returns no error that would trigger a login.
    pub async fn login(&self) -> Result<()> {
        self.channel.login(self.call_options()).await
    }

    /// Waits until a server is connected. Fails if every endpoint has rejected this client in the TLS handshake, or has
    /// refused connections for `limit`.
    pub async fn wait_for_server(&self, limit: Duration) -> Result<()> {
        self.channel.reach(limit).await
    }

    /// Returns the token of the last login, if there was one.
    pub fn login_token(&self) -> Option<String> {
        self.channel.token()
    }

    /// Returns the last connection error if no server is connected.
    pub fn problem(&self) -> Option<Problem> {
        self.channel.last_problem()
    }

    /// Returns each endpoint, and whether its server is reachable.
    pub fn reachability(&self) -> Vec<(String, bool)> {
        self.channel.reachability()
    }

    /// Returns a client for the same cluster with separate connections.
    pub fn with_new_connections(&self) -> Result<Client> {
        Ok(Client {
            channel: self.channel.reopen()?.share(),
            ..self.clone()
        })
    }

    /// Replaces the endpoints with the client URLs from the cluster's member list.
    pub async fn sync(&self) -> Result<()> {
        let members = self.cluster().list(MemberListRequest::default()).await?;
        // Skip members without a name, which have not started yet, and learners, which reject most calls.
        let serving = members.members.into_iter();
        let serving = serving.filter(|member| !member.name.is_empty() && !member.is_learner);
        let endpoints: Vec<String> = serving.flat_map(|member| member.client_urls).collect();
        self.set_endpoints(&endpoints);
        Ok(())
    }

    /// Replaces the endpoints of this client and its clones, unless `endpoints` is empty. All of them get the
    /// credentials.
    pub fn set_endpoints(&self, endpoints: &[String]) {
        if !endpoints.is_empty() {
            self.channel.set_endpoints(endpoints);
        }
    }

    /// Returns a clone with a different timeout for each call.
    pub fn with_timeout(&self, timeout: Option<Duration>) -> Client {
        Client {
            timeout,
            ..self.clone()
        }
    }

    /// Returns a clone whose calls fail immediately if the server has no leader.
    pub fn with_required_leader(&self) -> Client {
        Client {
            require_leader: true,
            ..self.clone()
        }
    }

    /// Returns a clone for calls that check a member, and may well be denied. A member does not log that, unless the
    /// call asks for data or for a change.
    pub fn as_probe(&self) -> Client {
        Client {
            is_probe: true,
            ..self.clone()
        }
    }

    /// Returns a clone that sends this auth token instead of its own.
    pub fn with_token(&self, token: Option<MetadataValue<Ascii>>) -> Client {
        Client {
            token,
            ..self.clone()
        }
    }

    /// Returns a clone that adds `prefix` to the keys in requests and removes it from the keys in responses.
    pub fn with_namespace(&self, prefix: impl Into<Vec<u8>>) -> Client {
        Client {
            namespace: self.namespace.inside(&prefix.into()),
            ..self.clone()
        }
    }

    /// Returns a client that reports the bytes of its responses to `meter`.
    pub fn with_meter(self, meter: Meter) -> Client {
        let meter = Some(meter);
        Client { meter, ..self }
    }

    pub fn kv(&self) -> Kv {
        Kv(self.clone())
    }

    /// Opens a watch stream. All watchers created from the returned value share the stream.
    pub fn watch(&self) -> Watch {
        Watch::open(self, true)
    }

    /// Like [`Client::watch`], but a lost connection ends all watchers with an error. The caller can then check that
    /// it continues on the same cluster.
    pub fn watch_without_reconnect(&self) -> Watch {
        Watch::open(self, false)
    }

    pub fn lease(&self) -> Lease {
        Lease(self.clone())
    }

    pub fn cluster(&self) -> Cluster {
        Cluster(self.clone())
    }

    pub fn maintenance(&self) -> Maintenance {
        Maintenance(self.clone())
    }

    pub fn auth(&self) -> Auth {
        Auth(self.clone())
    }

    pub fn locks(&self) -> Locks {
        Locks(self.clone())
    }

    async fn unary<R: Message + Default>(
        &self,
        method: impl Into<Route>,
        request: &impl Message,
    ) -> Result<R> {
        self.channel
            .unary(method, request, self.call_options())
            .await
    }

    fn call_options(&self) -> CallOptions {
        CallOptions {
            deadline: self.timeout.map(|timeout| Instant::now() + timeout),
            ..self.stream_options()
        }
    }

    /// Returns the call options for a stream. A stream has no deadline, because it stays open until the caller drops
    /// it.
    fn stream_options(&self) -> CallOptions {
        CallOptions {
            deadline: None,
            require_leader: self.require_leader,
            is_probe: self.is_probe,
            token: self.token.clone(),
            meter: self.meter.clone(),
            snapshot_format: None,
        }
    }
}
