//! Linearizable reads (ReadIndex), confirmed in batches.
//!
//! In each round, the leader confirms with a quorum that it still leads. This member then waits until it has applied
//! all entries that were committed by then, and releases the reads that arrived before the round began. Reads that
//! arrive during a round wait for the next one.

use std::sync::Arc;
use std::time::Duration;

use openraft::Raft;
use openraft::ReadPolicy;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::metrics;
use crate::proto::kvpb::ReadIndex;
use crate::raft::log::entry;
use crate::raft::log::entry::Types;
use crate::raft::peers::link::Answer;
use crate::raft::peers::link::Ask;
use crate::raft::peers::link::Links;
use crate::raft::peers::wire::Lane;
use crate::raft::role::Role;
use crate::raft::role::Route;
use crate::raft::state::Applied;
use crate::raft::state::adapter::Adapter;

/// Capacity of the queue of reads; further callers wait. A large queue is cheap: each read takes a few bytes, and all
/// share one round.
pub const QUEUED_READS: usize = 8192;

/// The pause before a failed ReadIndex request is retried. A leader change ends the pause early.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// How long a quorum may take to confirm the leader. This is etcd's retry interval for ReadIndex.
pub const QUORUM_TIMEOUT: Duration = Duration::from_millis(500);

/// Confirms with a quorum that this member leads. Returns an index that covers all writes acknowledged so far.
pub async fn read_index(raft: &Raft<Types, Adapter>, links: &Links) -> Result<u64, String> {
    let (followed, since) = (&links.followed, links.followed.now());
    let confirmed = raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
    let confirmed = confirmed.map_err(|error| error.to_string())?;
    let (own, membership) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.id, metrics.membership_config.clone())
    };
    // openraft may have counted a response for the wrong request, so the quorum is checked again: see `followed.rs`.
    // The term comes from openraft's confirmation, because its metrics can be older or newer than that.
    let term = entry::term(confirmed.read_log_id().log_id());
    let followed = followed.by_majority(own, membership.get_joint_config(), term, since);
    let mut reports = raft.server_metrics();
    let replaced = async {
        while reports.borrow_watched().state == ServerState::Leader {
            if reports.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = followed => Ok(confirmed.read_log_id().index()),
        () = replaced => Err("this member is no longer the leader".into()),
        () = tokio::time::sleep(QUORUM_TIMEOUT) => Err("this leader has no quorum".into()),
    }
}

/// The task that confirms linearizable reads. All reads that wait together share one ReadIndex round.
pub struct Reads {
    pub raft: Raft<Types, Adapter>,
    pub role: Arc<Role>,
    pub links: Arc<Links>,
    /// The timeout of a ReadIndex request to another member. It covers two round trips: to the leader, and from the
    /// leader to a quorum.
    pub timeout: Duration,
    pub applied: watch::Receiver<Applied>,
    pub queue: mpsc::Receiver<oneshot::Sender<()>>,
    pub stop: CancellationToken,
}

impl Reads {
    /// Runs until the node stops.
    pub async fn run(mut self) {
        let stop = self.stop.clone();
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.rounds() => {}
        }
    }

    async fn rounds(&mut self) {
        while let Some(first) = self.queue.recv().await {
            let mut round = vec![first];
            while let Ok(more) = self.queue.try_recv() {
                round.push(more);
            }
            self.confirm(&mut round).await;
            for read in round {
                read.send(()).ok();
            }
        }
    }

    /// Returns once the reads of `round` may be served, or all of them were cancelled.
    async fn confirm(&mut self, round: &mut Vec<oneshot::Sender<()>>) {
        let mut route = self.role.route();
        let mut retried = false;
        loop {
            let to = *route.borrow_and_update();
            let asked = tokio::select! {
                asked = self.read_index(to) => asked,
                _ = route.changed() => continue,
            };
            match asked {
                Ok(index) if is_reached(index, &mut self.applied, &mut route).await => return,
                Ok(_) => continue,
                Err(_) if retried => {}
                Err(error) => {
                    retried = true;
                    metrics::SLOW_READ_INDEXES.inc();
                    warn!(
                        error,
                        "waiting for ReadIndex response took too long, retrying"
                    );
                }
            }
            round.retain(|read| !read.is_closed());
            if round.is_empty() {
                return;
            }
            tokio::select! {
                _ = route.changed() => {}
                () = tokio::time::sleep(RETRY_AFTER) => {}
            }
        }
    }

    /// Returns an index that covers all writes acknowledged so far.
    async fn read_index(&self, route: Route) -> Result<u64, String> {
        let Route::To { leader, .. } = route else {
            return read_index(&self.raft, &self.links).await;
        };
        let ask = Ask::ReadIndex(ReadIndex {});
        let link = self.links.to(leader, Lane::Control);
        match link.ask_within(ask, self.timeout).await {
            Ok(Answer::ReadIndex(index)) => Ok(index),
            Ok(Answer::Refusal(refusal)) => Err(refusal.reason),
            Ok(_) => Err("unexpected response from the leader".into()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Returns true once entry `index` is applied, or false if the leader changes first. The entry may be the first one of
/// a leader that failed before replicating it, and the next leader's log may not reach that index for a long time.
async fn is_reached(
    index: u64,
    applied: &mut watch::Receiver<Applied>,
    route: &mut watch::Receiver<Route>,
) -> bool {
    tokio::select! {
        biased;
        reached = applied.wait_for(|applied| applied.index >= index) => reached.is_ok(),
        _ = route.changed() => false,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn read_stops_waiting_for_its_index_when_the_leader_changes() {
        let (applied, mut seen) = watch::channel(Applied::default());
        let (route, mut to) = watch::channel(Route::To { leader: 2, term: 5 });
        let mut waiting = Box::pin(is_reached(7, &mut seen, &mut to));
        assert_eq!((&mut waiting).now_or_never(), None);
        route.send_replace(Route::To { leader: 3, term: 6 });
        assert_eq!(waiting.now_or_never(), Some(false));
        applied.send_modify(|applied| applied.index = 7);
        let reached = is_reached(7, &mut seen, &mut to);
        assert_eq!(reached.now_or_never(), Some(true));
    }
}
