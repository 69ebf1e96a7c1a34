//! Detects that heartbeats get through, but work does not.
//!
//! Heartbeats are small, and have their own connection. They still arrive if large packets vanish, or if another
//! connection cannot be opened. The member then fails its health checks. A follower also reports it in its responses to
//! pings, so that the leader can [step down](super::step_down).

use std::sync::atomic::Ordering;

use kv_api::kvpb::LogId;

use super::Node;
use super::stalls::Wait;

/// The work that does not get through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Blocked {
    #[error("this member receives no entries from its leader {leader:x}")]
    Entries { leader: u64 },
    #[error("this member cannot send requests to its leader {leader:x}")]
    Requests { leader: u64 },
    /// `voter` is one of those that are missing for a majority.
    #[error("this leader cannot commit, because member {voter:x} does not acknowledge its entries")]
    Commit { voter: u64 },
}

/// Counts for how long each kind of work has waited. It is part of the periodic stall check.
#[derive(Default)]
pub(super) struct Waits {
    entries: Wait,
    requests: Wait,
    commit: Wait,
}

impl Waits {
    pub(super) fn check(&mut self, node: &Node) -> Option<Blocked> {
        let view = node.view();
        let leader = view.leader;
        let log = node.log();
        // A leader that steps down is not live, but the cause remains.
        let is_led = view.is_live || node.blocked().is_some();

        // While the log is being written, the leader may be waiting for this member's disk.
        let awaits_entries = is_led && lacks_entries(node, leader) && !log.is_writing();
        let transfer_steps = node.links().appends.transfer_steps.load(Ordering::Relaxed);
        let entries = self.entries.check(
            awaits_entries,
            view.term + log.last_index() + transfer_steps,
        );

        let cannot_send = view.is_live && node.links().fault(leader).is_some();
        let requests = self.requests.check(cannot_send, view.term);

        let awaits_commit = is_led && view.leads && log.committed() < log.last_index();
        let commit = self.commit.check(awaits_commit, log.committed());

        let limit = node.timing().blocked();
        if entries >= limit {
            Some(Blocked::Entries { leader })
        } else if requests >= limit / 2 {
            // The link had failed for a while before it counted as broken.
            Some(Blocked::Requests { leader })
        } else if commit >= limit {
            missing_voter(node).map(|voter| Blocked::Commit { voter })
        } else {
            None
        }
    }
}

fn lacks_entries(node: &Node, leader: u64) -> bool {
    let position = |last: Option<LogId>| last.map(|last| (last.term, last.index));
    let own = position(node.log_end());
    node.peers()
        .reports(leader, |pong| position(pong.last) > own)
}

/// Returns a voter that cannot take entries, unless a majority can. A large entry on a thin link may just take long.
fn missing_voter(node: &Node) -> Option<u64> {
    let own = node.identity().member_id;
    let peers = node.peers();
    let takes_entries =
        |id: &u64| *id == own || (peers.is_fit(*id) && node.link_fault(*id).is_none());

    let (able, unable): (Vec<u64>, Vec<u64>) = node.raft().voter_ids().partition(takes_entries);
    unable
        .first()
        .copied()
        .filter(|_| able.len() <= unable.len())
}
