//! What every service, endpoint and task of a running member shares.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use super::config::Config;
use super::grpc::Services;
use super::hub::Hub;
use super::logins::Logins;
use super::tls::Tls;
use super::traces::Traces;
use crate::auth::Caller;
use crate::error::ApiError;
use crate::error::Error;
use crate::error::Fault;
use crate::machine::Command;
use crate::machine::Reply;
use crate::mvcc::HashKv;
use crate::mvcc::HashScan;
use crate::mvcc::Store;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::raft::Identity;
use crate::raft::Node;
use crate::util::metrics;
use crate::util::turns::blocking;

/// Hashes that are computed for clients at the same time, and as many for the other members. More would take the
/// processors from everything else.
pub const MOST_HASHES: usize = 2;

pub struct Member {
    pub config: Config,
    pub node: Node,
    pub hub: Hub,
    pub tls: Tls,
    /// Takes the calls that are traced, if any are.
    pub traces: Option<Traces>,
    pub logins: Logins,
    pub services: Services,
    /// Set once clients are let in.
    pub is_open: AtomicBool,
    /// Cancelled when clients are to be let go.
    pub stop: CancellationToken,
    /// Tasks that belong to single streams of clients, or clean up after one. They end before the member's own.
    pub streams: TaskTracker,
    /// Connections from other members. They end with the node.
    pub visits: TaskTracker,
    /// Bytes the database has come to since space was last given back. Compaction alone does not shrink a
    /// database, and operators expect to see that until they defragment.
    pub allocated: AtomicU64,
    /// The tables that this is about, see [`Tables::id`](crate::storage::buffer::Tables::id).
    pub allocated_by: AtomicU64,
    /// The last compaction that is reclaimed to its end.
    pub reclaimed: watch::Receiver<i64>,
    /// Permits to compute a hash for a request on the peer port.
    pub peer_hashes: Semaphore,
}

impl Member {
    pub fn identity(&self) -> Identity {
        self.node.identity()
    }

    /// A header with the store's present revision.
    pub fn header(&self) -> ResponseHeader {
        let revision = self.node.machine().store.revision();
        self.header_at(revision)
    }

    pub fn header_at(&self, revision: i64) -> ResponseHeader {
        let identity = self.node.identity();
        ResponseHeader {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            revision,
            raft_term: self.node.term(),
            leader_id: self.told_leader(),
        }
    }

    /// The leader as headers name it: etcd before 3.8 does not.
    pub fn told_leader(&self) -> u64 {
        match self.config.leader_in_headers {
            true => self.node.status().leader,
            false => 0,
        }
    }

    /// The header of an answer that has none before etcd 3.8.
    pub fn late_header(&self) -> Option<ResponseHeader> {
        self.config.leader_in_headers.then(|| self.header())
    }

    /// Says in a header who answers, and in which term. The revision is the answer's own.
    pub fn sign(&self, header: &mut ResponseHeader) {
        *header = self.header_at(header.revision);
    }

    /// Proposes on the member's own behalf.
    pub async fn propose(&self, command: Command) -> Result<Reply, Error> {
        self.node.propose(command, Caller::member()).await
    }

    /// What HashKV answers for `revision`.
    pub async fn hash_kv(&self, revision: i64) -> Result<(HashKv, i64), Error> {
        self.hash_from(|store| HashScan::start(store, revision))
            .await
    }

    /// The hash at the newest revision, for members to compare. HashKV at 0 may be another one.
    pub async fn hash_newest(&self) -> Result<(HashKv, i64), Error> {
        self.hash_from(HashScan::newest).await
    }

    /// Computes a hash page by page. The revision that was the newest then comes with it.
    async fn hash_from(
        &self,
        start: impl Fn(&Store) -> Result<HashScan, ApiError>,
    ) -> Result<(HashKv, i64), Error> {
        let timer = metrics::HASH_REV_DURATION.start_timer();
        let begin = || {
            let machine = self.node.machine();
            let scan = start(&machine.store)?;
            Ok::<_, ApiError>((scan, machine.store.revision()))
        };
        let (mut scan, mut current) = begin()?;
        let hash = loop {
            let (next, fed) = hash_page(&self.node, scan).await?;
            scan = next;
            match fed {
                Ok(Some(hash)) => break hash,
                Ok(None) => {}
                // The data was exchanged for that of a snapshot.
                Err(_) => (scan, current) = begin()?,
            }
            tokio::task::yield_now().await;
        };
        self.node.machine_mut().store.hash_answered(hash);
        timer.observe_duration();
        Ok((hash, current))
    }

    /// Bytes the database takes, and those of them that are live, measured where blocking hurts nobody.
    pub async fn sizes(&self) -> Result<(u64, u64), Error> {
        let tables = self.node.tables().clone();
        let (disk, live) = blocking(move || tables.size()).await?;
        Ok((self.allocated(disk.max(live)), live))
    }

    /// The size of the database to be told, now that it has come to `size`.
    pub fn allocated(&self, size: u64) -> u64 {
        let tables = self.node.tables().id();
        if self.allocated_by.swap(tables, Ordering::Relaxed) != tables {
            // A snapshot has taken the place of all that was there.
            self.allocated.store(size, Ordering::Relaxed);
        }
        self.allocated.fetch_max(size, Ordering::Relaxed).max(size)
    }

    /// Ends when a stream that asked for a leader has been without one for three elections.
    pub fn leader_lost(self: &Arc<Member>) -> impl Future<Output = Status> + Send + use<> {
        let member = self.clone();
        async move {
            let mut without = 0;
            while without < 3 {
                tokio::time::sleep(member.config.election.max(Duration::from_millis(1))).await;
                without = if member.node.has_leader() {
                    0
                } else {
                    without + 1
                };
            }
            ApiError::NoLeader.into()
        }
    }

    /// The cluster's version as three numbers, if it is known.
    pub fn cluster_version(&self) -> Option<String> {
        let machine = self.node.machine();
        let version = machine.cluster.version();
        let mut parts = version.split('.');
        Some(format!("{}.{}.0", parts.next()?, parts.next()?)).filter(|_| !version.is_empty())
    }
}

/// Takes in a page of history where that holds nobody up.
pub(super) async fn hash_page(
    node: &Node,
    mut scan: HashScan,
) -> Result<(HashScan, Result<Option<HashKv>, ApiError>), Fault> {
    let node = node.clone();
    let hashed = blocking(move || {
        scan.read(&**node.tables())?;
        let hash = scan.feed(&node.machine().store);
        Ok((scan, hash))
    });
    hashed.await
}
