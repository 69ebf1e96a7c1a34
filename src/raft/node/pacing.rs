//! Paces the writes that depend on stored values by the speed at which the other members load these values.
//!
//! The member that proposes such a write has loaded its values before. The others load them while they apply it, and
//! all later entries wait. Commits do not wait for that, so a member with a cold cache would fall behind without bound.
//! A member with a backlog, for example after a restart, only has to load its values faster than new ones are proposed.

use std::mem;
use std::time::Duration;

use futures_util::future::join_all;
use kv_api::kvpb::Ping;
use kv_net::Permits;
use kv_net::flow::Account;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::Node;
use crate::peers::link::{Answer, Ask};
use crate::peers::wire::Lane;

/// A write may depend on this many stored values. Each value can need a page of 256 KiB.
pub(crate) const MAX_STORED_VALUES: usize = 1000;

/// The longest wait for the other members before permits are returned, however slow their disks are.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// A member that does not answer within this time is not waited for.
const PING_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a member may take to begin loading values.
const PATIENCE: Duration = Duration::from_millis(30);

/// How often a member that is loading values is asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Each stored value of a write takes a permit, until the other voters have loaded it.
pub(crate) struct Pacing {
    permits: Permits,
    /// The permits that are returned after the next wait for the other voters.
    used: Mutex<Vec<OwnedSemaphorePermit>>,
    has_used: Notify,
}

/// The permits of the connection and the address of a running write.
pub(crate) struct Paced<'a> {
    pacing: &'a Pacing,
    taken: Option<[OwnedSemaphorePermit; 2]>,
}

impl Default for Pacing {
    fn default() -> Pacing {
        Pacing {
            permits: Permits::new(2 * MAX_STORED_VALUES),
            used: Mutex::default(),
            has_used: Notify::new(),
        }
    }
}

impl Pacing {
    /// Waits until `client` may propose a write with this many stored `values`.
    pub(crate) async fn admit(&self, client: &Account, values: usize) -> Paced<'_> {
        debug_assert!(values <= MAX_STORED_VALUES);
        let [connection, address, shared] = self.permits.acquire_many(client, values as u32).await;
        // The write may still wait for others of its address, and must not block all addresses meanwhile.
        self.mark_used([shared]);
        Paced {
            pacing: self,
            taken: Some([connection, address]),
        }
    }

    fn mark_used(&self, permits: impl IntoIterator<Item = OwnedSemaphorePermit>) {
        self.used.lock().extend(permits);
        self.has_used.notify_one();
    }
}

impl Drop for Paced<'_> {
    fn drop(&mut self) {
        self.pacing
            .mark_used(self.taken.take().into_iter().flatten());
    }
}

impl Node {
    /// Returns used permits whenever the other voters have loaded their values. Runs until this member stops.
    pub(super) async fn pace_writes(self) {
        let (pacing, own) = (&self.0.limits.pacing, self.identity().member_id);
        loop {
            pacing.has_used.notified().await;
            // Let further writes share the pings, and let the other members learn of the commit.
            tokio::time::sleep(POLL_INTERVAL).await;
            let used = mem::take(&mut *pacing.used.lock());
            let (voters, index) = (self.raft().voter_ids(), self.state().index());
            let others: Vec<u64> = voters.filter(|id| *id != own).collect();
            // Each value has taken three permits. A member with a backlog has to load an eighth more, also for each other
            // member that may propose as many.
            let permits: usize = used.iter().map(|permit| permit.num_permits()).sum();
            let values = (permits * others.len() * 3 / 8) as u64;
            let others = others.into_iter().filter(|id| self.peers().is_active(*id));
            let loaded = join_all(others.map(|id| self.wait_while_loading(id, index, values)));
            tokio::time::timeout(MAX_WAIT, loaded).await.ok();
            drop(used);
        }
    }

    /// Waits until a member has applied the entry at `index`, or has loaded this many more `values`. Waits only while it
    /// spends half of its time on loads that complete: a member that lags for another reason must not delay writes.
    pub(crate) async fn wait_while_loading(&self, id: u64, index: u64, values: u64) {
        let (link, mut first) = (self.links().to(id, Lane::Control), None);
        while let Ok(Answer::Pong(pong)) = link.ask_within(Ask::Ping(Ping {}), PING_TIMEOUT).await {
            let now = self.clock().uptime();
            let (start, loaded, micros) =
                *first.get_or_insert((now, pong.loaded, pong.load_micros));
            let load_time = Duration::from_micros(pong.load_micros.saturating_sub(micros));
            if pong.applied.is_some_and(|last| last.index >= index)
                || pong.loaded.saturating_sub(loaded) > values
                || now.saturating_sub(start) > 2 * load_time + PATIENCE
            {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
