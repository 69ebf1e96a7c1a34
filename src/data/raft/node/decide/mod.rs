//! Pause, abstain, campaign or hand over? The functions here make each decision by which kv changes the leader.
//!
//! | decision | function | evidence and action |
//! |---|---|---|
//! | pause, abstain, campaign early | [`after_pings`] | `step_down.rs`, `pings.rs` |
//! | replace a dead leader | [`voters_before`], [`replaces_dead_leader`] | `election.rs` |
//! | hand over | [`hands_over`], [`successors`], [`can_take_over`] | `stalls.rs`, `election.rs` |
//!
//! Nothing here reads a clock, an atomic or a peer, so `tests.rs` checks the rules as tables. A wrong decision can cost
//! an election, but no data: reads and writes always need a quorum. docs/internals/leader.md has a case for each rule.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::time::Duration;

use kv_api::kvpb::{LogId, Pong};
use kv_interfaces::Uptime;

use super::election::MAX_LAG_ENTRIES;
use crate::role::Leadership;
use crate::timing::Timing;

/// What a member knows at one round of pings.
#[derive(Clone, Debug)]
pub(super) struct Evidence {
    pub(super) now: Uptime,
    pub(super) timing: Timing,
    /// This member's ID, and the last entry of its log.
    pub(super) own: u64,
    pub(super) log_end: Option<LogId>,
    pub(super) view: Leadership,
    /// When the last message from the leader of `view` arrived. `None` if the last one came from another leader.
    pub(super) leader_contact: Option<Uptime>,
    pub(super) is_voter: bool,
    /// True while this member waits for votes.
    pub(super) is_candidate: bool,
    /// True if this member's own work is delayed.
    pub(super) is_slow: bool,
    /// The other voters of the newest membership, even if that is not committed.
    pub(super) others: Vec<Voter>,
}

/// What a member knows about another voter.
#[derive(Clone, Debug)]
pub(super) struct Voter {
    pub(super) id: u64,
    /// The response to the last ping. `None` if that ping has failed.
    pub(super) pong: Option<Pong>,
    /// When the voter last answered a ping.
    pub(super) answered: Option<Uptime>,
    /// True if it answers pings, but other messages do not reach it.
    pub(super) has_link_fault: bool,
}

/// What a member remembers from one round of pings to the next.
#[derive(Default)]
pub(super) struct Memory {
    /// When the current step-down began.
    step_down: Option<Uptime>,
    /// When another voter was last better placed to lead than this leader.
    outdone: Option<Uptime>,
    /// When this member last campaigned, or saw an election begin.
    election: Option<Uptime>,
    /// The term of the last round, if that round saw a live leader.
    led_in: Option<u64>,
}

/// What a member does until the next round of pings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Decision {
    /// True in the first round of a step-down.
    pub(super) begins_step_down: bool,
    /// The leader refuses writes. From the next such round on, it also sends no heartbeats and no entries.
    pub(super) pauses: bool,
    /// The member leaves the early campaign to the others, and reports that in its responses to pings.
    pub(super) abstains: bool,
    /// The member asks for pre-votes now, without waiting for openraft's timer.
    pub(super) campaigns: bool,
}

/// Decides one round of pings, and updates `memory` for the next one.
pub(super) fn after_pings(memory: &mut Memory, evidence: &Evidence) -> Decision {
    let Evidence { now, view, .. } = *evidence;

    let was_stepping_down = memory.step_down.is_some();
    if view.leads && evidence.has_better_leader() {
        memory.step_down.get_or_insert(now);
        memory.outdone = Some(now);
    } else if !must_finish_pause(memory.step_down, evidence) {
        memory.step_down = None;
    }
    let pauses = match memory.step_down {
        Some(since) => is_in_pause(since, evidence),
        None => view.leads && evidence.is_cut_off(),
    };

    // A former leader has the longest log. It would win the next election, and have the same fault again.
    let abstains = evidence.is_within(memory.outdone, evidence.timing.abstain());

    // If the leader has gone with its term, an election is in progress, usually for a transfer. A campaign would
    // disrupt it, so wait as after one of this member.
    if !view.is_live && memory.led_in.is_some_and(|term| term < view.term) {
        memory.election = Some(now);
    }
    memory.led_in = view.is_live.then_some(view.term);

    let campaigns =
        !abstains && is_campaign_due(memory.election, evidence) && evidence.is_best_voter();
    if campaigns {
        memory.election = Some(now);
    }

    Decision {
        begins_step_down: !was_stepping_down && memory.step_down.is_some(),
        pauses,
        abstains,
        campaigns,
    }
}

/// A step-down alternates between pausing and sending, from `since` until another member wins or the links work.
fn is_in_pause(since: Uptime, evidence: &Evidence) -> bool {
    let timing = evidence.timing;
    let cycle = timing.pause() + timing.resume();
    let elapsed = evidence.now.saturating_sub(since);
    elapsed.as_millis() % cycle.as_millis() < timing.pause().as_millis()
}

/// Returns true during a pause in which the leader has lost its quorum.
///
/// A paused leader sends no entries, so a link that loses only large packets seems to work again. If that ended the
/// pause, the heartbeats would restart the timer of a voter that may be the only one that can win.
///
/// A quorum that was lost before the step-down does not count: finishing that pause would only delay the recovery.
fn must_finish_pause(step_down: Option<Uptime>, evidence: &Evidence) -> bool {
    let view = evidence.view;
    view.leads
        && step_down.is_some_and(|since| is_in_pause(since, evidence) && view.lost > Some(since))
}

/// Returns true if the voters would accept a candidate by now, and the last election has had its time.
fn is_campaign_due(last_election: Option<Uptime>, evidence: &Evidence) -> bool {
    let timing = evidence.timing;
    // A candidate waits longer: votes take long on slow disks, and a new election would discard them.
    let interval = if evidence.is_candidate {
        timing.election
    } else {
        timing.election / 2
    };

    !evidence.view.is_live
        && !evidence.is_slow
        && !evidence.is_within(evidence.leader_contact, timing.early_campaign())
        && !evidence.is_within(last_election, interval)
}

impl Voter {
    /// Returns true if the last ping has succeeded, and `fact` holds for its response.
    fn reports(&self, fact: impl FnOnce(&Pong) -> bool) -> bool {
        self.pong.as_ref().is_some_and(fact)
    }

    fn reaches(&self, id: u64) -> bool {
        id == self.id || self.reports(|pong| pong.reached.contains(&id))
    }
}

impl Evidence {
    fn is_within(&self, event: Option<Uptime>, limit: Duration) -> bool {
        event.is_some_and(|at| self.now.saturating_sub(at) < limit)
    }

    /// Returns true if the other voters for which `counts` holds are a majority. `with_own` adds this member's vote.
    fn is_majority(&self, with_own: bool, counts: impl Fn(&Voter) -> bool) -> bool {
        let others = self.others.iter().filter(|voter| counts(voter)).count();
        let voters = self.others.len() + usize::from(self.is_voter);
        others + usize::from(with_own && self.is_voter) > voters / 2
    }

    fn has_answered(&self, voter: &Voter, limit: Duration) -> bool {
        // While heartbeats are answered, a ping that is only late proves nothing.
        (self.view.is_live && voter.pong.is_some()) || self.is_within(voter.answered, limit)
    }

    /// Returns true if the links between this leader and the voter work in both directions.
    pub(super) fn works(&self, voter: &Voter) -> bool {
        self.has_answered(voter, self.timing.unresponsive())
            && !voter.has_link_fault
            && !voter.reports(|pong| pong.unanswered)
    }

    /// Returns true if this leader has no working majority, and another voter reaches a majority.
    fn has_better_leader(&self) -> bool {
        let could_lead = |voter: &Voter| {
            self.has_answered(voter, self.timing.unresponsive())
                && self.is_majority(self.works(voter), |other| voter.reaches(other.id))
        };
        !self.is_majority(true, |voter| self.works(voter)) && self.others.iter().any(could_lead)
    }

    /// Returns true if no majority has answered for a while. The leader then pauses, so that its remaining followers
    /// report the outage.
    fn is_cut_off(&self) -> bool {
        let limit = self.timing.cut_off();
        !self.is_majority(true, |voter| self.has_answered(voter, limit))
    }

    /// Returns true if this member reaches a majority, and has the highest rank of the voters that would campaign.
    fn is_best_voter(&self) -> bool {
        // A silent leader is not reachable, although its last ping may not have timed out yet.
        let silent_leader = self.leader_contact.map(|_| self.view.leader);
        let is_reachable = |voter: &Voter| voter.pong.is_some() && Some(voter.id) != silent_leader;

        // Do not wait for a voter that will not campaign. While a cluster starts, a voter's report of whom it reaches is
        // outdated too quickly, and two members would campaign at once.
        let stays_out = |voter: &Voter| {
            let is_isolated = !self.is_majority(true, |other| voter.reaches(other.id));
            voter.reports(|pong| pong.abstains) || (is_isolated && silent_leader.is_some())
        };
        let own = rank(self.own, self.log_end);
        let is_better_rival = |voter: &Voter| {
            is_reachable(voter)
                && !stays_out(voter)
                && voter.reports(|pong| rank(voter.id, pong.last) > own)
        };

        self.is_voter
            && !self.others.is_empty()
            && self.is_majority(true, is_reachable)
            && !self.others.iter().any(is_better_rival)
    }
}

/// The order in which voters campaign: the most up-to-date log first, then the smaller ID.
pub(super) type Rank = ((u64, u64), Reverse<u64>);

pub(super) fn rank(id: u64, log_end: Option<LogId>) -> Rank {
    let position = log_end.map_or((0, 0), |last| (last.term, last.index));
    (position, Reverse(id))
}

/// Counts the voters that campaign before this member, after the port of the leader `gone` has refused a connection.
/// `pongs` are the responses of the other voters, and `voters` counts all of them, with this member and the leader.
///
/// `None` unless a majority has lost the leader, and no voter that answers is still connected to it. An isolated member
/// would otherwise depose a healthy leader on its return.
pub(super) fn voters_before(
    own: Rank,
    gone: u64,
    voters: usize,
    pongs: &[(u64, Pong)],
) -> Option<u32> {
    let has_majority = pongs.len() + 1 > voters / 2;
    let all_lost_leader = pongs.iter().all(|(_, pong)| pong.leader != gone);
    let before = pongs.iter().filter(|(id, pong)| rank(*id, pong.last) > own);
    (has_majority && all_lost_leader).then(|| before.count() as u32)
}

/// Returns true if this member campaigns, once the voters before it have had their time. `followed` is the leader that
/// it follows by then. If that is not `gone`, one of them has begun an election.
pub(super) fn replaces_dead_leader(gone: u64, followed: Option<u64>, is_slow: bool) -> bool {
    followed == Some(gone) && !is_slow
}

/// What would make this member delay writes as the leader.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fitness {
    pub(super) is_disk_low: bool,
    pub(super) is_damaged: bool,
    /// The number of committed entries that are not applied yet.
    pub(super) unapplied: u64,
    pub(super) is_stalled: bool,
}

/// Returns why this member should not lead, for the log. `None` if it is fit.
pub(super) fn unfit_reason(fitness: Fitness) -> Option<&'static str> {
    if fitness.is_disk_low {
        Some("the disk of this leader is nearly full")
    } else if fitness.is_damaged {
        // Such a leader cannot send a snapshot.
        Some("this leader's data is damaged")
    } else if fitness.unapplied > MAX_LAG_ENTRIES {
        // Elections compare only logs. A leader applies its backlog first, and the writes of all members wait for that.
        Some("this leader has many entries left to apply")
    } else {
        fitness.is_stalled.then_some("this leader is stalled")
    }
}

/// Returns why this leader hands over now, if it does. `since_transfer` is the time since it last did.
pub(super) fn hands_over(
    fitness: Fitness,
    since_transfer: Option<Duration>,
    timing: Timing,
) -> Option<&'static str> {
    // The successor may have the same problem, and hand back. Not with a stall: a stalled voter cannot take over.
    let is_recent = since_transfer.is_some_and(|since| since < timing.between_transfers());
    unfit_reason(fitness).filter(|_| fitness.is_stalled || !is_recent)
}

/// Orders the voters to which a leader can hand over, the best one first. Each has its ID and its match index.
pub(super) fn successors(mut voters: Vec<(u64, u64)>) -> Vec<u64> {
    voters.sort_by_key(|&(id, matched)| Reverse((matched, id)));
    voters.into_iter().map(|(id, _)| id).collect()
}

/// Returns true if the voter that has just sent `pong` may get the leadership. All writes wait while it catches up, so
/// it must be near the end of the leader's log.
pub(super) fn can_take_over(pong: &Pong, is_near_log_end: bool) -> bool {
    !pong.unfit && is_near_log_end
}
