//! Paces the writes that depend on stored values by the speed at which the other members load these values.
//!
//! The member that proposes such a write has loaded its values before. The others load them while they apply it, and
//! all later entries wait. Commits do not wait for that, so a member with a cold cache would fall behind without bound.

use std::mem;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;

use super::Node;
use crate::net::Permits;
use crate::net::memory::Account;
use crate::proto::kvpb::Ping;
use crate::raft::peers::link::Answer;
use crate::raft::peers::link::Ask;
use crate::raft::peers::wire::Lane;

/// A write may depend on this many stored values. Each value can need a page of 256 KiB.
pub const MAX_STORED_VALUES: usize = 1000;

/// The longest wait for the other members before permits are returned, however slow their disks are.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// A member that does not answer within this time is not waited for.
const PING_TIMEOUT: Duration = Duration::from_millis(300);

/// How often a member that is loading values is asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Each stored value of a write takes a permit of its address, until the other voters have loaded it. Addresses share no
/// permits: a write holds them while it waits for its admission, and must not block other addresses meanwhile.
pub struct Pacing {
    permits: Permits,
    /// The permits of the writes that have ended on this member.
    used: Mutex<Vec<Taken>>,
    has_used: Notify,
}

type Taken = [OwnedSemaphorePermit; 3];

/// The permits of a running write.
pub struct Paced<'a> {
    pacing: &'a Pacing,
    taken: Option<Taken>,
}

impl Default for Pacing {
    fn default() -> Pacing {
        Pacing {
            permits: Permits::with_share(Semaphore::MAX_PERMITS, MAX_STORED_VALUES),
            used: Mutex::default(),
            has_used: Notify::new(),
        }
    }
}

impl Pacing {
    /// Waits until `client` may propose a write with this many stored `values`.
    pub async fn admit(&self, client: &Account, values: usize) -> Paced<'_> {
        debug_assert!(values <= MAX_STORED_VALUES);
        Paced {
            pacing: self,
            taken: Some(self.permits.acquire_many(client, values as u32).await),
        }
    }
}

impl Drop for Paced<'_> {
    fn drop(&mut self) {
        self.pacing.used.lock().extend(self.taken.take());
        self.pacing.has_used.notify_one();
    }
}

impl Node {
    /// Returns used permits whenever no other voter is loading values. Runs until this member stops.
    pub(super) async fn pace_writes(self) {
        let (pacing, own) = (&self.0.limits.pacing, self.identity().member_id);
        loop {
            pacing.has_used.notified().await;
            // Let further writes share the pings, and let the other members learn of the commit.
            tokio::time::sleep(POLL_INTERVAL).await;
            let used = mem::take(&mut *pacing.used.lock());
            let voters = self.raft().voter_ids();
            let others = voters.filter(|id| *id != own && self.peers().is_active(*id));
            let loaded = join_all(others.map(|id| self.wait_while_loading(id)));
            tokio::time::timeout(MAX_WAIT, loaded).await.ok();
            drop(used);
        }
    }

    async fn wait_while_loading(&self, id: u64) {
        let link = self.links().to(id, Lane::Control);
        while let Ok(Answer::Pong(pong)) = link.ask_within(Ask::Ping(Ping {}), PING_TIMEOUT).await
            && pong.loading
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::net::Remote;

    #[test]
    fn an_address_waits_only_for_its_own_writes() {
        let pacing = Pacing::default();
        let clients = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"].map(|it| Remote::new(it.into()));
        let admit = |at: usize, values| pacing.admit(&clients[at].memory, values).now_or_never();
        assert!((0..3).all(|at| admit(at, MAX_STORED_VALUES).is_some()));
        assert!(admit(0, 1).is_none(), "the values are not loaded yet");
        pacing.used.lock().clear();
        assert!(admit(0, 1).is_some());
    }
}
