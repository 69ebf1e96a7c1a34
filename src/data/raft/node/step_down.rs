//! Lets the other members elect a new leader, if this one cannot work with a majority of them.
//!
//! A follower that gets heartbeats votes for no other member. A leadership transfer does not help, because its target needs
//! the whole log, and entries may be what does not get through. So the leader pauses its heartbeats and entries.
//!
//! Pings continue, and the pause ends if they show a working majority in time. So wrong evidence causes an election only
//! if it lasts for an election timeout. Safety does not depend on any of this: a pause is like a loss of messages.
//!
//! The former leader has the longest log, and would win the next election. So it **abstains** from the early campaign,
//! which lets the others campaign first. Its timer still runs, because it may be the only member that can win.
//!
//! [`decide`](super::decide) has the rules. This file gathers their evidence, and carries out the result.

use std::sync::atomic::Ordering;

use kv_runtime::telemetry::raw;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tracing::warn;

use super::Node;
use super::decide::{Decision, Evidence, Voter};

impl Node {
    /// Returns what this member knows about itself, its leader and the other voters.
    pub(super) fn evidence(&self) -> Evidence {
        let own = self.identity().member_id;
        let view = self.view();
        let contact = *self.0.role.contact.lock();
        let state = self.raft().server_metrics().borrow_watched().state;

        let voters: Vec<u64> = self.raft().voter_ids().collect();
        let others = voters.iter().filter(|id| **id != own).map(|&id| Voter {
            id,
            pong: self.peers().pong(id),
            answered: self.peers().last_answer(id),
            has_link_fault: self.link_fault(id).is_some(),
        });

        Evidence {
            now: self.clock().uptime(),
            timing: self.timing(),
            own,
            log_end: self.log_end(),
            view,
            leader_contact: contact.and_then(|(id, at)| (id == view.leader).then_some(at)),
            is_voter: voters.contains(&own),
            is_candidate: state == ServerState::Candidate,
            is_slow: self.stalls().is_slow(),
            others: others.collect(),
        }
    }

    /// Begins or ends the pause and the abstention, and campaigns if that was decided.
    pub(super) async fn carry_out(&self, decision: Decision, evidence: &Evidence) {
        if decision.begins_step_down {
            self.log_broken_links(evidence);
        }

        // The successor may need this leader's vote, and gets it only with the whole log. So a pause begins in two rounds:
        // the first only refuses writes, which leaves time to send the last entries.
        let refuses_writes = &self.0.role.refuses_writes;
        let has_refused_writes = refuses_writes.swap(decision.pauses, Ordering::Relaxed);
        let term = if decision.pauses && has_refused_writes {
            evidence.view.term
        } else {
            0
        };
        let was_paused = self.links().paused_term.swap(term, Ordering::Relaxed) != 0;
        if was_paused && !decision.pauses {
            self.reset_backoff(self.raft().voter_ids().collect());
        }

        let abstains = &self.0.role.abstains;
        abstains.store(decision.abstains, Ordering::Relaxed);

        if decision.campaigns {
            // Campaign with a pre-vote. Voters that have had recent contact with a leader reject it.
            let _ = self.raft().trigger().elect(true).await;
        }
    }

    fn log_broken_links(&self, evidence: &Evidence) {
        let others = evidence.others.iter();
        let broken = others.filter(|voter| !evidence.works(voter));
        let broken: Vec<String> = broken.map(|voter| self.describe(voter.id)).collect();
        warn!(
            "broken-links" = ?raw(broken),
            "this leader has no working links to a majority; pausing its heartbeats, so that the others elect a leader"
        );
    }
}
