//! Keeps a connection to every endpoint and picks one for each call.
//!
//! Every endpoint has a [`Node`] that keeps it connected. Calls use the best-ranked connections round-robin, and wait
//! if no connection is ready. `channel/calls.rs` sends and retries the calls.
//!
//! tonic's own balancer cannot prefer the leader or the nearest server.

mod calls;
mod probe;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use kv_api::error::Unlisted;
use kv_api::etcdserverpb::AuthenticateRequest;
use kv_runtime::task;
use kv_runtime::task::Task;
use parking_lot::RwLock;
use tokio::sync::watch;
use tonic::Status;
use tonic::metadata::{Ascii, MetadataValue};
use tracing::info;

use self::calls::header;
pub(super) use self::calls::{CallOptions, RETRY_PAUSE, Route};
use crate::Config;
use crate::endpoint::{Connection, Endpoint, Problem};
use crate::error::Error;
use crate::node::Node;
use crate::ranking::{Preference, ProbeToken, Ranking};

/// How often a waiting caller checks whether all endpoints refuse connections, so that it can fail before its timeout.
const REFUSAL_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The connections to a set of endpoints, with the credentials and size limits for calls.
pub(super) struct Channel {
    nodes: ArcSwap<Vec<Arc<Node>>>,
    config: Config,
    next: AtomicUsize,
    changed: Arc<watch::Sender<()>>,
    max_send: usize,
    max_receive: usize,
    credentials: Option<AuthenticateRequest>,
    /// The auth token that is sent with every call. Each login replaces it.
    token: RwLock<Option<MetadataValue<Ascii>>>,
    refused_limit: Option<Duration>,
    pub(super) probe_token: ProbeToken,
    /// The task that ranks the endpoints, if the configuration enables ranking.
    prober: OnceLock<Task>,
}

impl Channel {
    /// Starts connecting to every endpoint in the background.
    pub(super) fn open(config: &Config) -> Result<Channel, Error> {
        Channel::open_at(config.endpoints.clone(), config)
    }

    /// Starts connecting to `endpoints`. The first endpoint in `config` decides whether TLS is used, even if it is not
    /// one of `endpoints`.
    fn open_at(mut endpoints: Vec<String>, config: &Config) -> Result<Channel, Error> {
        if endpoints.is_empty() {
            return Err(Error::Setup("etcdclient: no available endpoints".into()));
        }
        if let (Some(max_send), Some(max_receive)) =
            (config.max_send_bytes, config.max_receive_bytes)
            && max_receive < max_send
        {
            return Err(Error::Setup(format!(
                "gRPC message recv limit ({max_receive} bytes) must be greater than send limit ({max_send} bytes)"
            )));
        }

        let token = config.token.as_deref().map(header).transpose()?;
        let changed = Arc::new(watch::Sender::new(()));

        // Shuffle to spread the load: the first endpoint gets the first call, and many clients send only one.
        fastrand::shuffle(&mut endpoints);
        let nodes = endpoints
            .iter()
            .map(|text| Node::start(config.endpoint(text), config, &changed));

        Ok(Channel {
            nodes: ArcSwap::from_pointee(nodes.collect()),
            config: config.clone(),
            next: AtomicUsize::new(0),
            changed,
            max_send: config.max_send_bytes.unwrap_or(2 << 20),
            max_receive: config.max_receive_bytes.unwrap_or(i32::MAX as usize),
            credentials: config.credentials(),
            token: RwLock::new(token),
            refused_limit: config.refused_limit,
            probe_token: ProbeToken::default(),
            prober: OnceLock::new(),
        })
    }

    /// Wraps the channel in an `Arc`, and starts probing its endpoints if the configuration enables ranking.
    pub(super) fn share(self) -> Arc<Channel> {
        let channel = Arc::new(self);
        if channel.config.ranks_endpoints {
            let probe = probe::run(Arc::downgrade(&channel));
            channel
                .prober
                .get_or_init(|| task::spawn("probe endpoints", probe));
        }
        channel
    }

    /// Opens a second channel to the current endpoints, with separate connections and the same token.
    pub(super) fn reopen(&self) -> Result<Channel, Error> {
        let nodes = self.nodes.load();
        let endpoints = nodes.iter().map(|node| node.endpoint.text.clone());
        // The first channel already logs the state of the same servers.
        let config = Config {
            logs_reachability: false,
            ..self.config.clone()
        };
        let channel = Channel::open_at(endpoints.collect(), &config)?;

        // Copy the auth token. Without it, the server would take the user from the client certificate.
        *channel.token.write() = self.token.read().clone();
        Ok(channel)
    }

    pub(super) fn token(&self) -> Option<String> {
        Some(self.token.read().as_ref()?.to_str().ok()?.to_string())
    }

    /// The number of endpoints.
    pub(super) fn size(&self) -> usize {
        self.nodes.load().len()
    }

    /// Replaces the endpoints. An endpoint that stays keeps its connection, even if its address is spelled differently.
    pub(super) fn set_endpoints(&self, endpoints: &[String]) {
        debug_assert!(!endpoints.is_empty(), "calls would wait for ever");
        let old = self.nodes.load_full();
        let nodes = endpoints.iter().map(|text| {
            let endpoint = self.config.endpoint(text);
            let known = old
                .iter()
                .find(|node| node.endpoint.has_same_target(&endpoint));
            known.map_or_else(
                || Node::start(endpoint, &self.config, &self.changed),
                Arc::clone,
            )
        });
        let nodes: Vec<Arc<Node>> = nodes.collect();

        let stays = |node: &Arc<Node>| nodes.iter().any(|other| Arc::ptr_eq(other, node));
        if nodes.len() == old.len() && old.iter().all(stays) {
            return;
        }

        info!(?endpoints, "set etcd endpoints by autoSync");
        let gone = old.iter().filter(|node| !stays(node));
        let gone: Vec<&Arc<Node>> = gone.collect();
        self.nodes.store(Arc::new(nodes));
        for node in gone {
            node.ranking().mark_removed();
        }
    }

    /// Returns the endpoints for plain HTTP requests: connected ones first, then by their rank for reads.
    pub(super) fn by_rank(&self) -> Vec<(Endpoint, Arc<Ranking>)> {
        let mut nodes = Vec::clone(&self.nodes.load());
        fastrand::shuffle(&mut nodes);
        nodes.sort_by_key(|node| {
            let rank = node.ranking().rank(Preference::Nearest);
            (node.usable().is_none(), rank)
        });
        let servers = nodes.iter();
        servers
            .map(|node| (node.endpoint.clone(), node.ranking().clone()))
            .collect()
    }

    /// Waits until a server is connected. Fails if every endpoint has rejected this client in the TLS handshake, or has
    /// refused connections for `limit`.
    pub(super) async fn reach(&self, limit: Duration) -> Result<(), Error> {
        tokio::select! {
            _ = self.pick(Preference::Nearest) => Ok(()),
            error = self.refused(Some(limit)) => Err(error),
        }
    }

    /// Returns an error once every endpoint has rejected this client in the TLS handshake, or has refused connections
    /// for `limit`. Without a limit, it never returns.
    async fn refused(&self, limit: Option<Duration>) -> Error {
        let Some(limit) = limit else {
            return std::future::pending().await;
        };
        while !self.nodes.load().iter().all(|node| node.is_refusing(limit)) {
            tokio::time::sleep(REFUSAL_CHECK_INTERVAL).await;
        }

        let mut nodes = Vec::clone(&self.nodes.load());
        nodes.sort_by(|a, b| a.endpoint.text.cmp(&b.endpoint.text));
        // Group the endpoints by reason, because all endpoints usually report the same reason.
        let mut rejected: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for node in nodes.iter().filter(|node| node.is_rejecting()) {
            let cause = node.problem().map(|problem| problem.cause);
            let names = rejected.entry(cause.unwrap_or_default()).or_default();
            names.push(&node.endpoint.text);
        }

        if rejected.is_empty() {
            let names: Vec<&str> = nodes.iter().map(|node| &node.endpoint.text[..]).collect();
            return Error::Refused {
                message: format!("nothing listens on {}", names.join(", ")),
                rejection: None,
            };
        }

        let texts = rejected
            .iter()
            .map(|(problem, names)| format!("cannot connect to {}: {problem}", names.join(", ")));
        let first = nodes.iter().find(|node| node.is_rejecting());
        Error::Refused {
            message: Vec::from_iter(texts).join("; "),
            rejection: first.and_then(|node| node.problem()).map(Box::new),
        }
    }

    /// Waits until some server is connected.
    pub(super) async fn pick(&self, preference: Preference) -> Connection {
        let mut changed = self.changed();
        loop {
            if let Some(connection) = self.ready(preference) {
                return connection;
            }
            // Waiting cannot fail, because `self` owns the sender that announces new connections.
            let _ = changed.changed().await;
        }
    }

    /// Returns a receiver that is notified of every new connection.
    pub(super) fn changed(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns the best-ranked open connection. Connections of equal rank are used round-robin.
    pub(super) fn ready(&self, preference: Preference) -> Option<Connection> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let nodes = self.nodes.load();
        let mut best: Option<(u8, Connection)> = None;
        for step in 0..nodes.len() {
            let node = &nodes[(first + step) % nodes.len()];
            let rank = node.ranking().rank(preference);
            if best.as_ref().is_some_and(|(best, _)| *best <= rank) {
                continue;
            }
            if let Some(connection) = node.usable() {
                best = Some((rank, connection));
            }
        }
        best.map(|(_, connection)| connection)
    }

    pub(super) fn reachability(&self) -> Vec<(String, bool)> {
        let state = |node: &Arc<Node>| {
            (
                node.endpoint.text.clone(),
                node.reachability().is_reachable(),
            )
        };
        self.nodes.load().iter().map(state).collect()
    }

    /// Resolves when a call that is safe to retry should move to a better server or connection. Never resolves for
    /// other calls, or if endpoint ranking is disabled.
    pub(super) fn failover(
        &self,
        ranking: &Arc<Ranking>,
        repeatable: bool,
    ) -> impl Future<Output = Status> + Send + use<> {
        let can_fail_over = repeatable && self.config.ranks_endpoints;
        let failover = can_fail_over.then(|| ranking.clone().wait_for_failover());
        async move {
            match failover {
                Some(failover) => failover.await,
                None => std::future::pending().await,
            }
            Status::from(Unlisted::ServerSilent)
        }
    }

    /// Returns the reason why no server is connected, in the wording of gRPC for Go.
    pub(super) fn problem(&self) -> Option<String> {
        let Problem { prefix, cause, .. } = self.last_problem()?;
        Some(format!("connection error: desc = \"{prefix}{cause}\""))
    }

    pub(super) fn last_problem(&self) -> Option<Problem> {
        if self.ready(Preference::Nearest).is_some() {
            return None;
        }
        self.nodes.load().iter().find_map(|node| node.problem())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reopened_channel_keeps_the_tls_of_the_first_configured_endpoint() {
        let channel = Channel::open(&Config::new(["https://127.0.0.1:1"])).unwrap();
        channel.set_endpoints(&["http://127.0.0.1:2".into()]);
        let nodes = channel.reopen().unwrap().nodes.load_full();
        assert!(nodes[0].endpoint.target.is_secure);
    }

    #[tokio::test]
    async fn set_endpoints_keeps_equivalent_addresses_and_fails_over_from_removed_ones() {
        let config = Config {
            ranks_endpoints: true,
            ..Config::new(["127.0.0.1:1", "127.0.0.1:2"])
        };
        let channel = Channel::open(&config).expect("a channel");
        let node = |port: &str| {
            let nodes = channel.nodes.load_full();
            let mut nodes = nodes.iter();
            let found = nodes.find(|node| node.endpoint.text.ends_with(port));
            found.cloned().expect("a node")
        };
        let (gone, stays) = (node(":1"), node(":2"));
        let failover = channel.failover(gone.ranking(), true);
        channel.set_endpoints(&["http://127.0.0.1:3".into(), "http://127.0.0.1:2".into()]);
        assert!(Arc::ptr_eq(&stays, &node(":2")));
        let failover = tokio::time::timeout(Duration::from_secs(10), failover);
        failover
            .await
            .expect("calls fail over from a removed server");
    }
}
