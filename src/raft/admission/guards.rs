//! Keeps a member with data from running as a second cluster. This file asks, and [`judge`] decides.
//!
//! At the start, all checks come before the first write. A member that is alone repeats them while it runs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kv_api::kvpb::ReadIndex;
use kv_base::{Fault, reason};
use tracing::warn;

use super::decide::describe;
use super::judge::{Finding, Leader, Relation, Ruling, Standing, judge};
use super::newcomer::MIN_PAUSE;
use super::{Reply, Roster};
use crate::identity::Identity;
use crate::log::entry::Peer;
use crate::node::Node;
use crate::peers::link::{Answer, Ask, ask_member};
use crate::peers::wire::{Connect, Lane};

impl Standing {
    /// Returns the standing of a running member, if it is alone.
    pub fn of_lone(node: &Node) -> Option<Standing> {
        let standing = node.is_settled_sole_voter().then(|| Standing {
            own: node.identity(),
            cluster: node.cluster(),
            is_forcing: false,
            is_sole_voter: true,
        });
        standing.filter(|standing| !standing.has_others())
    }

    /// Checks the replies of the addresses in `flag`, which is `--join` or `--initial-cluster`.
    pub fn check_listed(&self, flag: &str, replies: &[Reply]) -> Result<(), Fault> {
        let Some(other) = self.contradiction(replies, Finding::AtJoin) else {
            return Ok(());
        };
        if self.is_forcing {
            return Err(second_cluster(&format!(
                "the other members have a leader ({other})"
            )));
        }
        Err(Fault::CannotJoin(reason!(
            "this member is a cluster of its own, but {flag} leads to another one ({other}). \
             Its files are kept, and have the only copy of its writes. If that cluster has the right data, move this \
             member's data directory aside, and start it again: that needs --join, or this member's address in that \
             cluster. In any other case, stop all members, add --recover once to the command of the one with the right \
             data, and do what it prints. If the other cluster is unrelated, remove its address from {flag}"
        )))
    }

    /// Checks the replies of the unknown members that have connected. The next start cannot ask them, so pass a fault to
    /// [`Repair::report_divergence`](super::repair::Repair::report_divergence).
    pub fn check_callers(&self, replies: &[Reply]) -> Result<(), Fault> {
        let Some(other) = self.contradiction(replies, Finding::AtCaller) else {
            return Ok(());
        };
        Err(Fault::Diverged(format!(
            "the cluster of this member runs without it ({other}): this member was started without its data, or with an \
             older copy, while the others were unreachable. Its files are kept, and have the only copy of the writes that \
             it has accepted since"
        )))
    }

    /// Describes the first cluster that stops this member.
    fn contradiction(
        &self,
        replies: &[Reply],
        finding: fn(Relation, Leader) -> Finding,
    ) -> Option<String> {
        let stops = |roster: &Roster| {
            let leader = if roster.has_leader {
                Leader::Alive
            } else {
                Leader::Missing
            };
            let found = finding(self.relation(roster), leader);
            judge(self.situation(), found) == Ruling::Stop
        };
        replies.iter().find_map(|reply| match reply {
            Reply::Clusters(found) if found.iter().any(stops) => Some(describe(found)),
            _ => None,
        })
    }

    /// Checks a member whose `--host` gives the peer URLs `new`, while its cluster knows it at `old`.
    pub fn check_move(&self, old: &str, new: &str) -> Result<(), Fault> {
        let mismatch = format!(
            "the cluster knows this member at {old}, but --host and the TLS flags give {new}"
        );
        let update = format!(
            "kv member update {:x} --peer-urls={new}",
            self.own.member_id
        );
        if judge(self.situation(), Finding::Moved) == Ruling::Stop {
            return Err(Fault::Misconfigured(reason!(
                "{mismatch}. Restore these flags, or first run this with the --endpoints of a running member:  {update}"
            )));
        }
        warn!("{mismatch}. Before other members can join, run:  {update}");
        Ok(())
    }

    /// Asks the `members` in this member's data, and fails if it must not start beside their cluster.
    pub(crate) async fn ask_members(
        &self,
        connect: &dyn Connect,
        mut members: BTreeMap<u64, Peer>,
        timeout: Duration,
    ) -> Result<(), Fault> {
        for (id, peer) in &members {
            connect.learn(*id, &peer.peer_urls);
        }
        members.remove(&self.own.member_id);

        let found = find_successor(connect, self.own, members.into_keys().collect());
        let stops = judge(self.situation(), Finding::Superseded) == Ruling::Stop;
        match tokio::time::timeout(timeout, found).await {
            Ok(Some(evidence)) if stops => Err(second_cluster(evidence)),
            _ => Ok(()),
        }
    }
}

fn second_cluster(evidence: &str) -> Fault {
    Fault::Misconfigured(reason!(
        "{evidence}, and this one would become a second cluster with the same clients. Start it without \
         --force-new-cluster and --recover, or stop the others first"
    ))
}

/// Returns the evidence that the `others` continue without this member.
/// Does not return while members respond without a leader, because they may be in an election.
async fn find_successor(
    connect: &dyn Connect,
    own: Identity,
    others: Vec<u64>,
) -> Option<&'static str> {
    let read = Ask::ReadIndex(ReadIndex::default());
    let ask = |id: &u64| ask_member(connect, own, *id, Lane::Control, read.clone());
    loop {
        let mut answers: FuturesUnordered<_> = others.iter().map(ask).collect();
        let mut has_answer = false;
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Answer::ReadIndex(_)) => return Some("the other members have a leader"),
                Ok(Answer::Refusal(refusal)) if refusal.removed => {
                    return Some("another member was forced before, or has removed this member");
                }
                answer => has_answer |= answer.is_ok(),
            }
        }

        if !has_answer {
            return None;
        }
        tokio::time::sleep(MIN_PAUSE).await;
    }
}
