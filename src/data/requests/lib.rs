//! Serves keys, leases, users and the v2 tree to the services of a member, on top of consensus.
//!
//! A [`DataService`] checks the permissions of a request, and reserves its memory. It then reads the state machine, or proposes
//! a command to its [`Node`].

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod auth;
mod capacity;
mod leases;
mod origins;
mod quota;
mod ranges;
mod reclaim;
#[cfg(any(test, feature = "testing"))]
mod testing;
#[cfg(test)]
mod tests;
mod watches;
mod writes;

use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{io, thread};

use futures_util::future::BoxFuture;
use kv_api::etcdserverpb::{AlarmMember, AlarmType};
use kv_overload::Workers;
use kv_raft::{LogJoin, Node, Wire};
use kv_state::v2::V2Error;
use kv_state::v2::page::Listing;

use self::capacity::GrowthLimit;
use self::leases::LateRenewals;
use self::quota::QuotaAlarm;
pub use self::reclaim::reclaim_slice;
pub use self::watches::WatchArrival;

/// The fewest threads for the disk. They mostly wait, so a small machine has more of them than processors.
const MIN_DISK_THREADS: usize = 4;

/// Reads and changes the data for a service. All results are owned values, so a service never holds the store's lock.
#[derive(Clone)]
pub struct DataService {
    node: Node,
    shared: Arc<Shared>,
}

/// The state that the requests of a member share.
struct Shared {
    /// The threads that read from the disk for clients.
    disk: Workers,
    /// Loads of few values use these threads too, until this uptime in microseconds: see [`DataService::load`].
    diverted_until: AtomicU64,
    growth: GrowthLimit,
    quota: QuotaAlarm,
    late_renewals: LateRenewals,
    /// The highest log index for which a request timed out while it waited for the entry to be applied. Until that
    /// entry is applied, other requests skip this wait.
    missed: AtomicU64,
    /// The highest log index for which a lease renewal timed out while it waited for the entry to be applied. Until
    /// that entry is applied, other renewals skip this wait.
    missed_soon: AtomicU64,
}

impl DataService {
    /// Creates the only data service of `node`, and starts the task that raises its NOSPACE alarm.
    pub fn new(node: Node) -> DataService {
        let processors = thread::available_parallelism().map_or(1, NonZero::get);
        let shared = Arc::new(Shared {
            disk: Workers::new(processors.max(MIN_DISK_THREADS)),
            diverted_until: AtomicU64::new(0),
            growth: GrowthLimit::default(),
            quota: QuotaAlarm::new(),
            late_renewals: LateRenewals::default(),
            missed: AtomicU64::new(0),
            missed_soon: AtomicU64::new(0),
        });
        let answers = node.take_over_quota().expect("a node has one data service");
        let data = DataService { node, shared };

        let DataService { node, shared } = data.clone();
        let alarms = async move { shared.quota.raise_alarms(&node, answers).await };
        data.node.tasks().spawn("space alarms", alarms);
        data
    }

    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Like [`Node::serve_peer`], with this store's leases.
    pub fn serve_peer(
        &self,
        from: u64,
        is_addressed: bool,
        wire: Box<dyn Wire>,
        log_join: LogJoin,
    ) -> BoxFuture<'_, io::Result<()>> {
        let node = &self.node;
        let leases = self.clone();
        // Without the box, each crate that serves peers would compile the peer protocol again.
        Box::pin(node.serve_peer(from, is_addressed, wire, log_join, leases))
    }

    /// Returns the active alarms of all members.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.node.cluster().alarms(AlarmType::None as i32)
    }

    /// The size of the write that has raised this member's last NOSPACE alarm, or 0 after a restart.
    pub fn rejected_bytes(&self) -> u64 {
        self.shared.quota.rejected_bytes.load(Ordering::Relaxed)
    }

    pub fn revision(&self) -> i64 {
        self.node.machine().store.revision()
    }

    /// The revision of the last compaction.
    pub fn compacted(&self) -> i64 {
        self.node.machine().store.compacted()
    }

    /// Begins to list a v2 path. Also returns the index of the v2 tree.
    pub fn v2_get(&self, path: &str, recursive: bool) -> Result<(Listing, u64), V2Error> {
        let now_ms = self.node.clock().wall_ms();
        let tree = &self.node.machine().v2;
        Ok((tree.get(path, recursive, now_ms)?, tree.index()))
    }
}
