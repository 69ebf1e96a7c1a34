//! The state shared by all services, endpoints and tasks of a running member.
//!
//! Services use [`DataService`] for the data, [`Admin`] for maintenance, and [`Node`] for the cluster and its leader.

mod admin;
pub(crate) mod export;
mod ids;
pub(crate) mod lock_keys;
pub(crate) mod tasks;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::ResponseHeader;
use kv_net::rpc::Method;
use kv_raft::{Identity, Node};
use kv_requests::DataService;
use kv_runtime::task::Tracker;
use kv_state::auth::Caller;
use kv_state::machine::{Command, Reply};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub(crate) use self::admin::Admin;
use self::ids::Ids;
use super::config::Config;
use super::hub::Hub;
use super::logins::Logins;
use super::member_list::UnknownPeers;
use super::tls::Tls;
use super::traces::Traces;

/// The TLS configuration and the login settings, which authenticate clients and peers.
pub(crate) struct Security {
    pub(crate) tls: Tls,
    pub(crate) logins: Logins,
}

pub(crate) struct Member {
    pub(crate) config: Config,
    pub(crate) node: Node,
    pub(crate) data: DataService,
    pub(crate) admin: Arc<Admin>,
    pub(crate) hub: Hub,
    pub(crate) tls: Tls,
    /// The sampler of call spans. `None` if distributed tracing is off.
    pub(crate) traces: Option<Traces>,
    pub(crate) logins: Logins,
    pub(crate) lease_ids: Ids,
    /// The keys of lock and election queues. Locked while a call starts or ends, not while it waits.
    pub(crate) lock_keys: Mutex<lock_keys::Keys>,
    /// True once the member has started to serve clients.
    pub(crate) is_open: AtomicBool,
    /// Cancelled at shutdown to close client connections.
    pub(crate) stop: CancellationToken,
    /// Tasks that serve a client stream or clean up after one. At shutdown, they end before the background tasks.
    pub(crate) streams: Tracker,
    /// Tasks that serve connections from other members. They end when the Raft node stops.
    pub(crate) peer_connections: Tracker,
    pub(crate) unknown_peers: UnknownPeers,
    /// The highest revision whose compaction `--keep-history` has postponed.
    postponed: AtomicI64,
}

impl Member {
    pub(crate) fn new(
        config: Config,
        data: DataService,
        hub: Hub,
        security: Security,
        traces: Option<Traces>,
        stop: CancellationToken,
        reclaimed: watch::Receiver<i64>,
    ) -> Member {
        let node = data.node().clone();
        let admin = Admin::new(node.clone(), reclaimed);
        Member {
            config,
            data,
            lease_ids: Ids::new(node.identity().member_id, node.clock().wall_ms()),
            lock_keys: Mutex::default(),
            admin,
            node,
            hub,
            tls: security.tls,
            traces,
            logins: security.logins,
            is_open: AtomicBool::new(false),
            stop,
            streams: Tracker::default(),
            peer_connections: Tracker::default(),
            unknown_peers: UnknownPeers::default(),
            postponed: AtomicI64::new(0),
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        self.node.identity()
    }

    /// Returns a response header with the store's current revision.
    pub(crate) fn header(&self) -> ResponseHeader {
        self.header_at(self.data.revision())
    }

    pub(crate) fn header_at(&self, revision: i64) -> ResponseHeader {
        let identity = self.node.identity();
        ResponseHeader {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            revision,
            raft_term: self.node.term(),
            leader_id: self.header_leader_id(),
        }
    }

    /// Returns the leader ID for response headers, or 0 if they omit it, as in etcd before 3.8.
    pub(crate) fn header_leader_id(&self) -> u64 {
        if self.config.leader_in_headers {
            self.node.status().leader
        } else {
            0
        }
    }

    /// Returns a header only if etcd 3.8 headers are enabled. Use it for responses that had no header before 3.8.
    pub(crate) fn optional_header(&self) -> Option<ResponseHeader> {
        self.config.leader_in_headers.then(|| self.header())
    }

    /// Fills in all fields of a response header except the revision.
    pub(crate) fn fill_header(&self, header: &mut ResponseHeader) {
        *header = self.header_at(header.revision);
    }

    /// Proposes a command with the member itself as the caller.
    async fn propose(&self, command: Command) -> Result<Reply, Error> {
        self.data.propose(command, Caller::member()).await
    }

    /// Returns true if this member can serve a call that requires a leader. A renewal is only forwarded, so it needs
    /// neither this member's log nor its store.
    pub(crate) fn has_leader_for(&self, method: Method) -> bool {
        if method == Method::LeaseKeepAlive {
            self.node.has_leader()
        } else {
            self.node.follows_leader()
        }
    }

    /// Waits for a new leader, until one election timeout after the last one was lost. etcd's members still believe in
    /// a dead leader for that long, so their clients do not expect "no leader" then.
    ///
    /// Uses at most half of the call's `timeout`, so that the client still gets the error.
    pub(crate) async fn wait_for_election(&self, timeout: Option<Duration>) {
        let election = self.node.timing().election;
        let remaining = election.saturating_sub(self.node.leaderless_time());
        let limit = timeout.map_or(remaining, |timeout| remaining.min(timeout / 2));

        let mut views = self.node.leadership();
        let _ = tokio::time::timeout(limit, views.wait_for(|view| view.is_live)).await;
    }

    /// Completes after three election timeouts in a row without a leader. Ends streams that require a leader.
    pub(crate) fn leader_lost(
        self: &Arc<Member>,
        method: Method,
    ) -> impl Future<Output = Status> + Send + use<> {
        let member = self.clone();
        async move {
            let mut leaderless_timeouts = 0;
            while leaderless_timeouts < 3 {
                tokio::time::sleep(member.config.election.max(Duration::from_millis(1))).await;
                leaderless_timeouts = if member.has_leader_for(method) {
                    0
                } else {
                    leaderless_timeouts + 1
                };
            }
            ApiError::NoLeader.into()
        }
    }

    /// Returns the cluster version as `major.minor.0`, or `None` if it is not set yet.
    pub(crate) fn cluster_version(&self) -> Option<String> {
        let cluster = self.node.cluster();
        let mut parts = cluster.version().split('.');
        Some(format!("{}.{}.0", parts.next()?, parts.next()?))
    }
}
