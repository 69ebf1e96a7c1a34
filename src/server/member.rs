//! The state shared by all services, endpoints and tasks of a running member.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::ResponseHeader;
use kv_base::{Fault, metrics};
use kv_net::flow::{Account, Workers};
use kv_net::rpc::Method;
use kv_raft::{Identity, Node};
use kv_runtime::task::Tracker;
use kv_state::auth::Caller;
use kv_state::machine::{Command, Reply};
use kv_state::mvcc::{HashKv, HashScan, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::config::Config;
use super::grpc::Services;
use super::hub::Hub;
use super::logins::Logins;
use super::tls::Tls;
use super::traces::Traces;

pub(crate) struct Member {
    pub(crate) config: Config,
    pub(crate) node: Node,
    pub(crate) hub: Hub,
    pub(crate) tls: Tls,
    /// The sampler of call spans. `None` if distributed tracing is off.
    pub(crate) traces: Option<Traces>,
    pub(crate) logins: Logins,
    pub(crate) services: Services,
    /// True once the member has started to serve clients.
    pub(crate) is_open: AtomicBool,
    /// Cancelled at shutdown to close client connections.
    pub(crate) stop: CancellationToken,
    /// Tasks that serve a client stream or clean up after one. At shutdown, they end before the background tasks.
    pub(crate) streams: Tracker,
    /// Tasks that serve connections from other members. They end when the Raft node stops.
    pub(crate) peer_connections: Tracker,
    /// Peak database size in bytes since the last defragmentation. In etcd, compaction alone does not shrink the
    /// database, and operators expect the same here.
    pub(crate) allocated: AtomicU64,
    /// Identifies the data set whose peak size is in `allocated`. Installing a snapshot changes this ID: see
    /// [`Tables::id`](kv_storage::tables::Tables::id).
    pub(crate) allocated_by: AtomicU64,
    /// The highest revision whose compaction `--keep-history` has postponed.
    pub(crate) postponed: AtomicI64,
    /// Revision of the last compaction whose records are all deleted.
    pub(crate) reclaimed: watch::Receiver<i64>,
    /// The workers that read the whole store in steps, or measure it: for hashes, snapshots and sizes.
    pub(crate) scans: Workers,
}

impl Member {
    pub(crate) fn identity(&self) -> Identity {
        self.node.identity()
    }

    /// Returns a response header with the store's current revision.
    pub(crate) fn header(&self) -> ResponseHeader {
        let revision = self.node.query_local(|machine| machine.store.revision());
        self.header_at(revision)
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
    pub(crate) async fn propose(&self, command: Command) -> Result<Reply, Error> {
        self.node.propose(command, Caller::member()).await
    }

    /// Computes the result of HashKV at `revision`.
    pub(crate) async fn hash_kv(
        &self,
        revision: i64,
        client: &Arc<Account>,
    ) -> Result<(HashKv, i64), Error> {
        self.hash_from(client, |store| {
            HashScan::start(store, revision).map_err(Error::from)
        })
        .await
    }

    /// Computes the hash at the newest revision, for comparison between members. It may differ from HashKV at revision
    /// 0.
    pub(crate) async fn hash_newest(&self) -> Result<(HashKv, i64), Fault> {
        self.hash_from(&Arc::default(), |store| Ok(HashScan::newest(store)))
            .await
    }

    /// Computes a hash page by page. Also returns the store's revision at the start of the scan.
    async fn hash_from<E: From<Fault>>(
        &self,
        client: &Arc<Account>,
        start: impl Fn(&Store) -> Result<HashScan, E>,
    ) -> Result<(HashKv, i64), E> {
        let timer = metrics::HASH_REV_DURATION.start_timer();
        let begin = || {
            self.node.query_local(|machine| {
                let scan = start(&machine.store)?;
                Ok::<_, E>((scan, machine.store.revision()))
            })
        };
        let (mut scan, mut current) = begin()?;
        let hash = loop {
            let node = self.node.clone();
            let page = self.scans.run(client, move || hash_page(&node, scan));
            let (next, fed) = page.await?;
            scan = next;
            match fed {
                Ok(Some(hash)) => break hash,
                Ok(None) => {}
                // A snapshot replaced the data: restart the scan.
                Err(_) => (scan, current) = begin()?,
            }
        };
        self.node.record_answered_hash(hash);
        timer.observe_duration();
        Ok((hash, current))
    }

    /// Returns the database size and the size in use, in bytes.
    pub(crate) fn sizes(&self) -> (u64, u64) {
        let tables = self.node.tables();
        let live = tables.live();
        (self.allocated(tables.size().max(live)), live)
    }

    /// Records the current database `size` and returns the size to report: the peak since the last defragmentation.
    fn allocated(&self, size: u64) -> u64 {
        let tables = self.node.tables().id();
        if self.allocated_by.swap(tables, Ordering::Relaxed) != tables {
            // A snapshot has replaced the data, so the peak database size from before no longer applies.
            self.allocated.store(size, Ordering::Relaxed);
        }
        self.allocated.fetch_max(size, Ordering::Relaxed).max(size)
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

    /// Completes after three election timeouts in a row without a leader. Ends streams that require a leader.
    pub(crate) fn leader_lost(
        self: &Arc<Member>,
        method: Method,
    ) -> impl Future<Output = Status> + Send + use<> {
        let member = self.clone();
        async move {
            let mut without = 0;
            while without < 3 {
                tokio::time::sleep(member.config.election.max(Duration::from_millis(1))).await;
                without = if member.has_leader_for(method) {
                    0
                } else {
                    without + 1
                };
            }
            ApiError::NoLeader.into()
        }
    }

    /// Returns the cluster version as `major.minor.0`, or `None` if it is not set yet.
    pub(crate) fn cluster_version(&self) -> Option<String> {
        self.node.query_local(|machine| {
            let version = machine.cluster.version();
            let mut parts = version.split('.');
            Some(format!("{}.{}.0", parts.next()?, parts.next()?)).filter(|_| !version.is_empty())
        })
    }
}

/// Reads and hashes one page of history. Blocks.
pub(super) fn hash_page(
    node: &Node,
    mut scan: HashScan,
) -> Result<(HashScan, Result<Option<HashKv>, ApiError>), Fault> {
    scan.read(&**node.tables())?;
    let hash = node.query_local(|machine| scan.feed(&machine.store));
    Ok((scan, hash))
}
