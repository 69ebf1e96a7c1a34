//! May a member with data run beside the cluster that it has found? [`LocalMember::judge`] answers.
//!
//! A guess can stop the side that has the right data. So a member ends only with a [`Proof`], and reports any other
//! cluster. Nothing here reads a file, a socket or a clock. docs/internals/start.md explains the rules.

use std::sync::Arc;

use kv_api::etcdserverpb::Member;
use kv_state::cluster::{Cluster, cluster_id};

use super::{ClusterInfo, Proof};
use crate::identity::Identity;

/// What a member's own files say about it.
#[derive(Clone)]
pub struct LocalMember {
    pub own: Identity,
    pub cluster: Arc<Cluster>,
    /// True until this process answers other members. So of two members, at most one can refuse to start for the other.
    pub(crate) is_starting: bool,
    /// True if `--force-new-cluster` is about to remove the other members.
    pub(crate) is_forcing: bool,
    /// True if no other member has a vote.
    pub(crate) is_sole_voter: bool,
    /// True if no client has ever stored anything.
    pub(crate) is_unwritten: bool,
}

/// Where a member has the address of another cluster from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundVia {
    /// A member in its own list that has started.
    Members,
    /// A member that was only added. That can be any machine, such as a spare one that still runs a backup.
    AddedMember,
    Join,
    InitialCluster,
    /// An unknown member has connected.
    UnknownPeer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Run,
    /// This member keeps running, as etcd would, and reports the other cluster.
    Report,
    Exit(Proof),
}

impl LocalMember {
    /// `urls` are the peer URLs in this member's flags.
    pub fn judge(&self, urls: &[String], other: &ClusterInfo, source: FoundVia) -> Verdict {
        if self.belongs_to(other) && !self.is_split_from(other, source) {
            return Verdict::Run;
        }

        // A forced backup on a spare machine calls with the same proof as a real recovery. Only an address that this
        // member was given shows that the operator has chosen that side. So a call cannot end a member with a write.
        let may_exit = match source {
            FoundVia::Members | FoundVia::Join | FoundVia::InitialCluster => true,
            FoundVia::AddedMember => self.is_unwritten,
            FoundVia::UnknownPeer => self.is_unwritten && !self.has_others(),
        };
        match self.find_proof(urls, other, source) {
            Some(proof) if may_exit => Verdict::Exit(proof),
            _ => Verdict::Report,
        }
    }

    /// A removal by the member's own cluster needs no proof here: it arrives through the peer protocol.
    fn find_proof(&self, urls: &[String], other: &ClusterInfo, source: FoundVia) -> Option<Proof> {
        let is_alone = !self.has_others();
        let starts_alone = is_alone && self.is_starting && self.sees_working(other);

        if self.belongs_to(other) {
            (is_alone && self.is_old_copy_of(other)).then_some(Proof::OldCopy)
        } else if self.is_unwritten && !self.cluster.is_forced() && other.awaits(urls) {
            Some(Proof::Awaited)
        } else if other.has_replaced(self.cluster.incarnation(), self.own.member_id, urls) {
            Some(Proof::Replaced)
        } else if is_alone && self.is_empty_founder() && other.has_had(self.own.member_id, urls) {
            Some(Proof::FoundedAgain)
        } else if starts_alone && source == FoundVia::Join && other.started().count() > 1 {
            Some(Proof::ShouldJoin)
        } else {
            (starts_alone && self.loses_nothing_for(urls, other)).then_some(Proof::NoNewWrite)
        }
    }

    pub(super) fn belongs_to(&self, other: &ClusterInfo) -> bool {
        (other.cluster_id, other.incarnation) == (self.own.cluster_id, self.cluster.incarnation())
    }

    /// Returns true if another member votes or has started, and no force is about to remove it.
    pub fn has_others(&self) -> bool {
        let mut ids = self.cluster.members().map(|member| member.id);
        let has_started = ids.any(|id| id != self.own.member_id && self.cluster.has_started(id));
        !self.is_forcing && (has_started || !self.is_sole_voter)
    }

    /// Returns true if this member has acknowledged nothing since it was founded or restored.
    pub fn is_fresh(&self) -> bool {
        self.is_unwritten || self.cluster.incarnation() == 0 && !self.cluster.is_imported()
    }

    /// Returns true if `other` has a leader, and none of its members is about to exit for this member's recovery.
    fn sees_working(&self, other: &ClusterInfo) -> bool {
        let mut own = ClusterInfo::of(self.own.cluster_id, &self.cluster);
        own.has_leader = true;
        let exits = |peer: &Member| own.has_replaced(other.incarnation, peer.id, &peer.peer_urls);
        other.has_leader && !other.started().any(exits)
    }

    /// Returns true if one side is a lone member that lacks members of the other, although both have one incarnation.
    fn is_split_from(&self, other: &ClusterInfo, source: FoundVia) -> bool {
        let has_grown = other.members.iter().any(|new| !self.cluster.knows(new.id));
        has_grown && !self.has_others()
            || matches!(source, FoundVia::Members | FoundVia::AddedMember)
                && !other.knows(self.own.member_id)
    }

    /// If each side has a change of members that the other lacks, either can be the copy.
    fn is_old_copy_of(&self, other: &ClusterInfo) -> bool {
        let has_grown = other.members.iter().any(|new| !self.cluster.knows(new.id));
        let has_additions = self.cluster.members().all(|member| other.knows(member.id));
        let has_removals = self.cluster.removed().all(|id| other.removed.contains(&id));
        // A force may be meant to drop the later members.
        has_grown && has_additions && has_removals && (other.has_leader || !self.is_forcing)
    }

    /// Returns true if this member has founded its cluster alone, and has stored nothing since.
    fn is_empty_founder(&self) -> bool {
        let is_chosen = self.is_forcing || self.cluster.is_forced() || self.cluster.is_imported();
        self.is_unwritten && self.own.is_sole_founder() && !is_chosen
    }

    /// Returns true if this member loses no write by stopping for `other`. A restored backup would, if `other` was
    /// founded empty without it.
    fn loses_nothing_for(&self, urls: &[String], other: &ClusterInfo) -> bool {
        let has_run_there = other.started().any(|member| is_at(member, urls));
        let is_restored = |member: &Member| other.cluster_id != cluster_id(&[member.id]);
        let is_restored_alone =
            other.removed.is_empty() && matches!(&other.members[..], [one] if is_restored(one));
        self.is_unwritten || self.is_fresh() && (has_run_there || is_restored_alone)
    }
}

impl ClusterInfo {
    /// Returns true if this cluster was recovered, works, and has added a member at `urls` that has not started yet.
    pub fn awaits(&self, urls: &[String]) -> bool {
        let is_awaited = |member: &Member| member.client_urls.is_empty() && is_at(member, urls);
        self.is_forced && self.has_leader && self.members.iter().any(is_awaited)
    }

    /// Returns true if this cluster was recovered from that `incarnation`, and has removed its member, or expects a
    /// successor. The ID alone proves nothing: a restore or a new founding uses the same IDs again.
    fn has_replaced(&self, incarnation: u64, id: u64, urls: &[String]) -> bool {
        let descends = self.is_forced && self.ancestors.contains(&incarnation);
        descends && (self.removed.contains(&id) || self.awaits(urls))
    }

    /// Returns true if this cluster has removed the member `id`, or if it has run at `urls`, beside the one that answers.
    fn has_had(&self, id: u64, urls: &[String]) -> bool {
        let is_former_self = |member: &Member| member.id == id && is_at(member, urls);
        self.removed.contains(&id) || self.members.len() > 1 && self.started().any(is_former_self)
    }
}

fn is_at(member: &Member, urls: &[String]) -> bool {
    member.peer_urls.iter().any(|url| urls.contains(url))
}
