//! Paces the writes that depend on stored values by the speed at which the other members load these values.
//!
//! The member that proposes such a write has loaded its values before. The others load them while they apply it, and
//! all later entries wait. Commits do not wait for that, so a member with a cold cache would fall behind without bound.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Semaphore;

use super::Node;
use crate::net::Turns;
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

/// Each stored value of a write takes a permit. Half of the permits are returned at a time, so writes do not wait while
/// the other members keep up.
pub struct Pacing {
    free: Semaphore,
    used: Semaphore,
}

impl Default for Pacing {
    fn default() -> Pacing {
        Pacing {
            free: Semaphore::new(2 * MAX_STORED_VALUES),
            used: Semaphore::new(0),
        }
    }
}

impl Pacing {
    /// Waits until a write with this many stored `values` may be proposed.
    pub async fn admit(&self, values: usize) {
        debug_assert!(values <= MAX_STORED_VALUES);
        // The writes of other connections queue behind this one.
        Turns::exempt(pin!(take(&self.free, values))).await;
        self.used.add_permits(values);
    }
}

async fn take(permits: &Semaphore, count: usize) {
    let taken = permits.acquire_many(count as u32).await;
    taken.expect("never closed").forget();
}

impl Node {
    /// Returns used permits whenever no other member is loading values. Runs until this member stops.
    pub(super) async fn pace_writes(self) {
        let pacing = &self.0.limits.pacing;
        loop {
            take(&pacing.used, MAX_STORED_VALUES).await;
            let others = self.peers().active().into_iter();
            let loaded = join_all(others.map(|(id, _)| self.wait_while_loading(id)));
            tokio::time::timeout(MAX_WAIT, loaded).await.ok();
            pacing.free.add_permits(MAX_STORED_VALUES);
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
