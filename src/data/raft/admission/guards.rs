//! Keeps a member with data from running as a second cluster. This file has the facts and the messages, and `judge.rs`
//! decides.
//!
//! At the start, all checks come before the first write. A running member repeats them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kv_api::etcdserverpb::Member;
use kv_api::kvpb::{Introduction, PeerRequest, Ping, ReadIndex};
use kv_interfaces::{Fault, RECOVER_LOSS, reason};

use super::decide::describe;
use super::judge::{FoundVia, LocalMember};
use super::newcomer::MIN_PAUSE;
use super::{ClusterInfo, Proof};
use crate::log::entry::Peer;
use crate::node::Node;
use crate::peers::link::{Answer, Ask, request_member};
use crate::peers::wire::{Connect, Lane};

impl LocalMember {
    /// Describes a running member. It counts as the only voter once it leads.
    pub fn of(node: &Node) -> LocalMember {
        let is_sole_voter = node.is_settled_sole_voter();
        let machine = node.machine();
        LocalMember {
            own: node.identity(),
            cluster: machine.cluster.clone(),
            is_starting: false,
            is_forcing: false,
            is_sole_voter,
            is_unwritten: machine.is_empty(),
        }
    }

    /// Returns true if this member was forced or restored, and has no other member that has started.
    pub fn is_recovered(&self) -> bool {
        let cluster = &self.cluster;
        // A restore forgets the former members. A cluster that has shrunk to one member does not.
        let has_shrunk = cluster.removed().any(|id| cluster.has_started(id));
        let is_founded = self.own.is_sole_founder() || cluster.is_imported();
        self.is_sole_voter
            && !self.has_others()
            && (cluster.is_forced() || !is_founded && !has_shrunk)
    }

    /// Returns the error of a member that must not run beside `other`.
    pub fn second_cluster(&self, other: &ClusterInfo, source: FoundVia, proof: Proof) -> Fault {
        let other = describe(std::slice::from_ref(other));
        let proof = proof.text();
        let flag = match source {
            _ if self.is_forcing => {
                return refuse_force(&format!(
                    "the other members have a leader ({other}: {proof})"
                ));
            }
            FoundVia::Join => "--join",
            FoundVia::InitialCluster => "--initial-cluster",
            FoundVia::Members | FoundVia::AddedMember | FoundVia::UnknownPeer => {
                return Fault::Diverged(format!(
                    "the cluster of this member runs without it ({other}): {proof}. The files of this member are kept, and \
                     may have the only copy of some writes"
                ));
            }
        };

        Fault::CannotJoin(reason!(
            "this member is a cluster of its own, but {flag} leads to another one ({other}): {proof}. \
             The files of this member are kept, and have the only copy of its writes. If the other cluster is unrelated, remove its \
             address from {flag}. If it has the right data, move this member's data directory aside, and start it again: \
             that needs --join, or this member's address in that cluster. In any other case, stop all members, add \
             --recover once to the command of the one with the right data, and do what it prints. {RECOVER_LOSS}"
        ))
    }

    /// Returns the peer URLs at which a sole voter can find out that its data is an old copy.
    pub fn learner_urls(&self) -> Vec<String> {
        let others = self.cluster.members();
        let others = others.filter(|member| member.id != self.own.member_id);
        let learners = others.filter(|_| self.is_sole_voter && !self.is_forcing);
        learners
            .flat_map(|member| member.peer_urls.clone())
            .collect()
    }

    /// Fails if this sole voter has a learner that votes in `other`.
    ///
    /// Suppose that A's disk is imaged while B is a learner, and B is promoted later. The image needs no vote, so it would
    /// lead beside the real leader, and B would stop at its entries. A sole voter has each promotion in its own log.
    pub fn check_learners(&self, other: &ClusterInfo) -> Result<(), Fault> {
        // A member publishes its client URLs only when it has the vote for which it was added.
        let votes = |member: &Member| !member.is_learner && !member.client_urls.is_empty();
        let is_promoted = |member: &Member| {
            let stored = self.cluster.member(member.id);
            member.id != self.own.member_id
                && votes(member)
                && stored.is_some_and(|old| !votes(old))
        };
        if !self.belongs_to(other) || !other.members.iter().any(is_promoted) {
            return Ok(());
        }

        Err(Fault::WrongFiles(format!(
            "this member is the only voter in its data, but its cluster has more voters now ({}). So the data directory is \
             an older copy, and would lead beside the real leader. If this machine is to be a member, move the directory \
             aside, and start the member with all members in --join or --initial-cluster",
            describe(std::slice::from_ref(other))
        )))
    }

    /// Before a force: asks the `members` in this member's data, and fails if they continue without it.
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

        let found = self.find_successor(connect, members.into_keys().collect());
        match tokio::time::timeout(timeout, found).await {
            Ok(Some(evidence)) => Err(refuse_force(evidence)),
            _ => Ok(()),
        }
    }

    /// Returns the evidence that the `others` continue without this member.
    /// Does not return while members respond without a leader, because they may be in an election.
    async fn find_successor(
        &self,
        connect: &dyn Connect,
        others: Vec<u64>,
    ) -> Option<&'static str> {
        // With the incarnation, the leader of a cluster that was founded again rejects the read.
        let read = PeerRequest {
            ask: Some(Ask::ReadIndex(ReadIndex::default())),
            incarnation: self.cluster.incarnation(),
            introduction: Some(Introduction::default()),
        };
        // Without it, a member that was forced before answers that it has removed this one.
        let ping = PeerRequest {
            ask: Some(Ask::Ping(Ping {})),
            ..PeerRequest::default()
        };

        loop {
            let mut answers = FuturesUnordered::new();
            for (id, request) in others.iter().flat_map(|id| [(*id, &read), (*id, &ping)]) {
                answers.push(request_member(
                    connect,
                    self.own,
                    id,
                    Lane::Control,
                    request.clone(),
                ));
            }

            let mut has_answer = false;
            while let Some(answer) = answers.next().await {
                match answer {
                    Ok(Answer::ReadIndex(_)) => return Some("the other members have a leader"),
                    Ok(Answer::Refusal(refusal)) if refusal.removed => {
                        return Some(
                            "another member was forced before, or has removed this member",
                        );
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
}

fn refuse_force(evidence: &str) -> Fault {
    Fault::Misconfigured(reason!(
        "{evidence}, and this one would become a second cluster with the same clients. Start it without \
         --force-new-cluster and --recover, or stop the others first. {RECOVER_LOSS}"
    ))
}
