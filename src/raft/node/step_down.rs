//! Lets the other members elect a new leader, if this one cannot work with a majority of them.
//!
//! A follower that gets heartbeats votes for no other member. A leadership transfer does not help, because its target needs
//! the whole log, and entries may be what does not get through. So the leader pauses its heartbeats and entries.
//!
//! Pings continue, and the pause ends as soon as they show a working majority. So wrong evidence causes an election only
//! if it lasts for an election timeout. Safety does not depend on any of this: a pause is like a loss of messages.
//!
//! The former leader has the longest log, and would win the next election. So it **abstains**: it lets the others
//! campaign first.

use std::sync::atomic::Ordering;

use kv_base::Uptime;
use kv_runtime::telemetry::raw;
use tracing::warn;

use super::Node;
use crate::peers::link::DEFAULT_ELECTION;

// All these times are in election timeouts, or in seconds if those are longer.

/// If no majority has responded for this long, the leader pauses until one does. Its remaining followers then report that
/// they have no leader.
const CUT_OFF_AFTER: u32 = 3;

/// A pause for a better leader ends after this time, and this one then sends for as long. Only that shows whether entries
/// get through again, and the better leader may need them to get this member's vote.
const PAUSE: u32 = 3;

/// A member abstains for this long after it has stepped down, because the next leaders may fail in the same way.
const ABSTAIN: u32 = 30;

/// After this time without a leader, it campaigns after all. It may be the only member that can win.
const MAX_LEADERLESS: u32 = 4;

#[derive(Default)]
pub(super) struct StepDown {
    /// Since when another voter has been better placed to lead.
    since: Option<Uptime>,
    /// When that was last the case.
    last: Option<Uptime>,
}

impl StepDown {
    /// Begins or ends the pause and the abstention, after a round of pings. Returns true during a pause.
    pub(super) fn check(&mut self, node: &Node) -> bool {
        let view = node.view();
        let now = node.clock().uptime();
        let election = node.timing().election.max(DEFAULT_ELECTION);
        let voters = Voters {
            node,
            ids: node.raft().voter_ids().collect(),
        };

        if view.leads && voters.have_better_leader() {
            if self.since.is_none() {
                voters.log_broken_links();
            }
            self.since.get_or_insert(now);
            self.last = Some(now);
        } else {
            self.since = None;
        }

        let period = |since| now.saturating_sub(since).div_duration_f64(PAUSE * election) as u64;
        let pauses = match self.since {
            Some(since) => period(since).is_multiple_of(2),
            None => view.leads && !voters.most(|id| voters.responds(id, CUT_OFF_AFTER)),
        };
        let paused_term = if pauses { view.term } else { 0 };
        let was_paused = node
            .links()
            .paused_term
            .swap(paused_term, Ordering::Relaxed)
            != 0;
        if was_paused && !pauses {
            node.reset_backoff(voters.ids);
        }

        let is_within = |at: Option<Uptime>, limit: u32| {
            at.is_some_and(|at| now.saturating_sub(at) < limit * election)
        };
        let can_wait = view.is_live || is_within(view.lost, MAX_LEADERLESS);
        let abstains = is_within(self.last, ABSTAIN) && can_wait;
        if node.0.role.abstains.swap(abstains, Ordering::Relaxed) != abstains {
            node.raft().runtime_config().elect(!abstains);
        }
        pauses
    }
}

/// The voters, as their leader sees them.
struct Voters<'a> {
    node: &'a Node,
    ids: Vec<u64>,
}

impl Voters<'_> {
    fn most(&self, holds: impl Fn(u64) -> bool) -> bool {
        self.ids.iter().filter(|id| holds(**id)).count() > self.ids.len() / 2
    }

    /// Returns true if the voter has answered a ping within so many election timeouts.
    fn responds(&self, id: u64, elections: u32) -> bool {
        let node = self.node;
        // While heartbeats are answered, a ping that is only late proves nothing.
        if id == node.identity().member_id || (node.has_leader() && node.peers().is_active(id)) {
            return true;
        }
        let limit = elections * node.timing().election.max(DEFAULT_ELECTION);
        node.peers()
            .has_answered_within(id, limit, node.clock().uptime())
    }

    /// Returns true if the links to the voter work in both directions.
    fn works(&self, id: u64) -> bool {
        let peers = self.node.peers();
        self.responds(id, 1) && !peers.has_fault(id) && !peers.reports(id, |pong| pong.unanswered)
    }

    /// Returns true if this leader has no working majority, and another voter reaches a majority.
    fn have_better_leader(&self) -> bool {
        let own = self.node.identity().member_id;
        let reaches = |from: u64, to: u64| {
            if to == own {
                self.works(from)
            } else {
                to == from
                    || self
                        .node
                        .peers()
                        .reports(from, |pong| pong.reached.contains(&to))
            }
        };
        let could_lead =
            |id: u64| id != own && self.responds(id, 1) && self.most(|to| reaches(id, to));

        !self.most(|id| self.works(id)) && self.ids.iter().any(|id| could_lead(*id))
    }

    fn log_broken_links(&self) {
        let broken = self.ids.iter().filter(|id| !self.works(**id));
        let broken: Vec<String> = broken.map(|id| self.node.describe(*id)).collect();
        warn!(
            "broken-links" = ?raw(broken),
            "this leader has no working links to a majority; pausing its heartbeats, so that the others elect a leader"
        );
    }
}
