//! May a member with data run beside the cluster that it has found? [`Standing::judge`] answers.
//!
//! A guess can stop the side that has the right data. So a member with writes stops only on proof, and reports any other
//! cluster. Nothing here reads a file, a socket or a clock. docs/internals/start.md explains the rules.

use std::sync::Arc;

use kv_api::etcdserverpb::Member;
use kv_state::cluster::{Cluster, cluster_id, member_id};

use super::Roster;
use crate::identity::Identity;

/// What a member's own files say about it.
#[derive(Clone)]
pub struct Standing {
    pub own: Identity,
    pub cluster: Arc<Cluster>,
    /// True until this process answers other members. So of two members, at most one can refuse to start for the other.
    pub(crate) is_starting: bool,
    /// True if `--force-new-cluster` is about to remove the other members.
    pub(crate) is_forcing: bool,
    /// True if no other member has a vote.
    pub(crate) is_sole_voter: bool,
    /// True if no client has ever stored anything, except the user root.
    pub(crate) is_unwritten: bool,
}

/// A member's peer URLs and cluster token, according to its flags.
pub struct OwnFlags {
    pub urls: Vec<String>,
    pub token: String,
}

/// Where a member has the address of another cluster from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// Its own member list.
    Members,
    Join,
    InitialCluster,
    /// An unknown member has connected.
    Caller,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ruling {
    Run,
    /// This member keeps running, as etcd would, and reports the other cluster.
    Report,
    /// A recovery has replaced this member. It exits like any removed member, and keeps its files.
    Leave,
    /// The same, but this member has no write to lose, and the recovered cluster waits for it.
    Rejoin,
    /// This member is a second cluster. It exits, and the operator chooses one of the two.
    Stop,
}

impl Standing {
    pub fn judge(&self, flags: &OwnFlags, other: &Roster, source: Source) -> Ruling {
        let id = self.own.member_id;
        let incarnation = self.cluster.incarnation();
        let is_own = (other.cluster_id, other.incarnation) == (self.own.cluster_id, incarnation);
        let is_alone = !self.has_others();
        let may_refuse = !is_own && self.is_starting && self.sees_working(other);

        // The four cases. A removal by the member's own cluster arrives through the peer protocol instead.
        let is_removed = other.has_replaced(incarnation, id, &flags.urls);
        let is_old_copy = is_own && self.is_old_copy_of(other);
        let is_founded_again =
            !is_own && self.may_be_founded_after(other) && other.has_had(id, flags);
        let should_join = may_refuse && source == Source::Join && other.started().count() > 1;

        let has_proof = is_removed || is_old_copy || is_founded_again || should_join;
        if !is_own && self.can_rejoin(source) && other.awaits(&flags.urls) {
            Ruling::Rejoin
        } else if is_alone && (has_proof || may_refuse && self.yields(flags, other)) {
            Ruling::Stop
        } else if is_removed {
            Ruling::Leave
        } else if is_own && !self.is_split_from(other, source) {
            Ruling::Run
        } else {
            Ruling::Report
        }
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
    fn sees_working(&self, other: &Roster) -> bool {
        let mut own = Roster::of(self.own.cluster_id, &self.cluster);
        own.has_leader = true;
        let exits = |peer: &Member| own.has_replaced(other.incarnation, peer.id, &peer.peer_urls);
        other.has_leader && !other.started().any(exits)
    }

    /// Returns true if one side is a lone member that lacks members of the other, although both have one incarnation.
    fn is_split_from(&self, other: &Roster, source: Source) -> bool {
        let has_grown = other.members.iter().any(|new| !self.cluster.knows(new.id));
        has_grown && !self.has_others()
            || source == Source::Members && !other.knows(self.own.member_id)
    }

    /// If each side has a change of members that the other lacks, either can be the copy.
    fn is_old_copy_of(&self, other: &Roster) -> bool {
        let has_grown = other.members.iter().any(|new| !self.cluster.knows(new.id));
        let has_additions = self.cluster.members().all(|member| other.knows(member.id));
        let has_removals = self.cluster.removed().all(|id| other.removed.contains(&id));
        // A force may be meant to drop the later members.
        has_grown && has_additions && has_removals && (other.has_leader || !self.is_forcing)
    }

    /// Returns true if this member has founded its cluster alone and empty, and `other` is no mere backup of it.
    fn may_be_founded_after(&self, other: &Roster) -> bool {
        let is_chosen = self.is_forcing || self.cluster.is_forced() || self.cluster.is_imported();
        let is_backup = !other.is_forced && other.ancestors.contains(&self.cluster.incarnation());
        self.own.is_sole_founder() && !is_chosen && !is_backup
    }

    /// An unrelated cluster can wait at this address too, so a call does not take a member from its peers.
    fn can_rejoin(&self, source: Source) -> bool {
        let is_free = source != Source::Caller || !self.has_others();
        self.is_unwritten && is_free && !self.cluster.is_forced()
    }

    /// Returns true if this member is fresh, and gives way to `other`. A backup does not yield to a cluster that was
    /// founded empty without it.
    fn yields(&self, flags: &OwnFlags, other: &Roster) -> bool {
        let has_run_there = other.started().any(|member| is_at(member, &flags.urls));
        let is_restored = |member: &Member| other.cluster_id != cluster_id(&[member.id]);
        let is_restored_alone =
            other.removed.is_empty() && matches!(&other.members[..], [one] if is_restored(one));
        self.is_unwritten || self.is_fresh() && (has_run_there || is_restored_alone)
    }
}

impl Roster {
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

    /// Returns true if a member with this ID and the address of the `flags` has run here, beside the one that answers.
    /// The ID alone proves nothing: all servers that have first run without flags have the same one.
    fn has_had(&self, id: u64, flags: &OwnFlags) -> bool {
        if self.removed.contains(&id) {
            // The address of a removed member is not stored, but the ID of a founder is a hash of it.
            return !self.never_started.contains(&id) && id == member_id(&flags.urls, &flags.token);
        }
        let is_former_self = |member: &Member| member.id == id && is_at(member, &flags.urls);
        self.members.len() > 1 && self.started().any(is_former_self)
    }
}

fn is_at(member: &Member, urls: &[String]) -> bool {
    member.peer_urls.iter().any(|url| urls.contains(url))
}
