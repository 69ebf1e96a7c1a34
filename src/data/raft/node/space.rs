//! Watches the disk: its free space, and damage that a read has found.
//!
//! A member whose disk is low is unfit to lead. While it leads anyway, it rejects the commands that add data. So does a
//! leader whose quorum needs a low disk. It raises no alarm, so writes resume as soon as there is space.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_runtime::blocking::blocking;
use kv_storage::FreeSpace;
use tracing::{info, warn};

use super::Node;

/// How often free disk space is measured. A fast disk writes 20 MB in this time, less than the threshold for low space.
const MEASURE_EVERY: Duration = Duration::from_millis(100);

/// The additional wait while nothing is written.
const IDLE_WAIT: Duration = Duration::from_millis(900);

/// The disk space of this member and of its quorum.
pub(super) struct DiskSpace {
    pub(super) free: Arc<FreeSpace>,
    /// True if the voters with enough disk space were no quorum at the last check.
    pub(super) is_quorum_low: AtomicBool,
}

impl DiskSpace {
    pub(super) fn is_short(&self) -> bool {
        self.free.is_low() || self.is_quorum_low.load(Ordering::Relaxed)
    }
}

pub(super) async fn watch(node: Node) {
    let mut was_low = false;
    let mut applied = node.applied();
    let mut has_warned = false;
    loop {
        stop_if_damaged(&node, &mut has_warned).await;

        let space = node.0.space.free.clone();
        let buffered = node.tables().buffered();
        let low = blocking(move || space.measure(buffered).map(ToOwned::to_owned)).await;
        match (was_low, &low) {
            (false, Some(path)) => {
                warn!(
                    path = %path.display(),
                    "the disk of this member is nearly full. Delete other files or enlarge the disk; or delete keys, \
                     compact and defragment"
                );
            }
            (true, None) => info!("the disk of this member has enough free space again"),
            _ => {}
        }
        was_low = low.is_some();

        let is_short = is_quorum_low(&node);
        node.0
            .space
            .is_quorum_low
            .store(is_short, Ordering::Relaxed);

        tokio::time::sleep(MEASURE_EVERY).await;
        if !was_low && !is_short {
            tokio::time::timeout(IDLE_WAIT, applied.changed())
                .await
                .ok();
        }
    }
}

/// Stops this member for a repair, unless that would cost the quorum, or the new copy would not fit on the disk.
async fn stop_if_damaged(node: &Node, has_warned: &mut bool) {
    let Some(damage) = node.tables().damage().filter(|_| is_dispensable(node)) else {
        return;
    };

    let space = node.0.space.free.clone();
    let bytes = node.tables().size();
    if !blocking(move || space.fits(bytes)).await {
        if !std::mem::replace(has_warned, true) {
            warn!(
                "needed-bytes" = bytes,
                "the repair of this member waits for space for a second copy of its data. Move other files, such \
                 as member/snap/old.*, to another disk, or enlarge the disk"
            );
        }
        return;
    }

    // Each damaged member reports itself as unfit before it asks. So of two, at least one learns of the other.
    node.ping_active_members().await;
    if is_dispensable(node) {
        node.end(damage);
    }
}

/// Returns true if a majority of the voters are other members that are connected and fit.
fn is_dispensable(node: &Node) -> bool {
    let own = node.identity().member_id;
    let peers = node.peers();
    let is_here = |id: u64| id != own && peers.is_connected(id) && peers.is_fit(id);
    let voters: Vec<u64> = node.raft().voter_ids().collect();
    voters.iter().filter(|id| is_here(**id)).count() > voters.len() / 2
}

/// Returns true if every quorum includes a voter whose disk is low. Once those disks were full, no deletion could be
/// committed.
fn is_quorum_low(node: &Node) -> bool {
    let voters: Vec<u64> = node.raft().voter_ids().collect();
    let low = voters.iter().filter(|id| node.has_low_disk(**id));
    !voters.is_empty() && 2 * low.count() >= voters.len()
}

impl Node {
    /// Returns true while writes to this member fail for lack of disk space. Only the leader knows that: a follower may
    /// remember the low disk of a stopped member, which the leader has never seen.
    pub fn rejects_writes_for_space(&self) -> bool {
        let leader = self.status().leader;
        self.lacks_space() || self.peers().reports(leader, |pong| pong.lacks_space)
    }

    fn has_low_disk(&self, id: u64) -> bool {
        if id == self.identity().member_id {
            self.is_disk_low()
        } else {
            self.peers().is_disk_low(id)
        }
    }
}
