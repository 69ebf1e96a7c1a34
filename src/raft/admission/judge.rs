//! May a member with data run? [`judge`] answers from its own data, and from what it has found by asking.
//!
//! Nothing here reads a file, a socket or a clock. docs/internals/start.md has the same rules as a table.

use std::sync::Arc;

use kv_state::cluster::Cluster;

use super::{Reply, Roster};
use crate::identity::Identity;

/// What a member's own files and flags say about it.
#[derive(Clone)]
pub struct Standing {
    pub own: Identity,
    pub cluster: Arc<Cluster>,
    /// True if `--force-new-cluster` is about to remove the other members.
    pub(crate) is_forcing: bool,
    /// True if no other member has a vote.
    pub(crate) is_sole_voter: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Situation {
    /// The data lists other members. Raft protects it.
    WithOthers,
    Forcing,
    /// Alone, after `--force-new-cluster` or `--recover`.
    Forced,
    /// Alone, and founded without data. Only this can happen without the operator's decision.
    Founder,
    /// Alone for another reason, such as a restore or an import.
    Alone,
}

/// What a cluster that has answered is to this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    Own,
    /// It is this member's cluster with later members, so this data is an old copy.
    Ahead,
    /// It has the ID of this member's cluster, and another incarnation.
    Twin,
    /// A twin in which this member does not run: it was recovered from another member, or founded again.
    Rival,
    /// It has another ID, but a member with this member's ID has run in it.
    Restored,
    Unrelated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leader {
    Alive,
    Missing,
}

/// An answer to this member's own question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// The cluster at an address of `--join`, or one at an address of `--initial-cluster` from which this member
    /// [is split](Standing::is_split_from).
    AtJoin(Relation, Leader),
    /// The cluster at the address of an unknown member that has connected.
    AtCaller(Relation, Leader),
    /// A member that the data lists leads without this one, or has removed it.
    Superseded,
    /// Neither the data nor another member knows this member at its `--host`.
    Moved,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ruling {
    Run,
    Stop,
}

/// The first row that matches applies.
pub(super) fn judge(situation: Situation, finding: Finding) -> Ruling {
    use Finding::*;
    use Relation::*;
    use Ruling::*;
    use Situation::*;
    match (situation, finding) {
        (Forcing, AtJoin(_, Leader::Alive) | Superseded) | (WithOthers, Moved) => Stop,
        (Forcing | WithOthers, _) => Run,

        // This member has lost the data of that cluster, which may lack a leader for that very reason.
        (_, AtJoin(Ahead, _) | AtCaller(Ahead, _)) => Stop,
        (Founder, AtJoin(Twin | Rival | Restored, _) | AtCaller(Twin | Rival | Restored, _)) => {
            Stop
        }

        // The operator has chosen this member's data over that of its former peers.
        (Forced, AtJoin(Twin, _)) => Run,
        (_, AtJoin(Twin | Rival | Restored | Unrelated, Leader::Alive)) => Stop,
        _ => Run,
    }
}

impl Standing {
    pub(super) fn situation(&self) -> Situation {
        let cluster = &self.cluster;
        if self.is_forcing {
            Situation::Forcing
        } else if self.has_others() {
            Situation::WithOthers
        } else if cluster.is_forced() {
            Situation::Forced
        } else if self.own.is_sole_founder() && !cluster.is_imported() {
            Situation::Founder
        } else {
            Situation::Alone
        }
    }

    /// Returns true if this member keeps other members. Those that a recovery has added count once they have started.
    pub fn has_others(&self) -> bool {
        let ids = self.cluster.members().map(|member| member.id);
        ids.ne([self.own.member_id]) && !self.is_forcing && !self.is_recovered()
    }

    /// Returns true if this member was forced or restored, and has had no other member since.
    pub fn is_recovered(&self) -> bool {
        let cluster = &self.cluster;
        let has_started = |id| id != self.own.member_id && cluster.has_started(id);
        if !self.is_sole_voter || cluster.members().any(|member| has_started(member.id)) {
            return false;
        }

        // A restore forgets the former members. A cluster that has shrunk to one member does not.
        let is_founded = self.own.is_sole_founder() || cluster.is_imported();
        cluster.is_forced() || !is_founded && !cluster.removed().any(has_started)
    }

    /// Returns true if the cluster in `reply` is meant to be one with this member, whose peer URLs are `own_urls`.
    /// `--initial-cluster` has the member `name` at the address that has replied.
    ///
    /// That flag is often years old, and its addresses may have other uses now. For example, an operator restores a backup
    /// on the former machine of B, to copy a few keys. That server must not stop A. So it must also have B's name, and
    /// either list this member, or have the same origin.
    pub fn is_split_from(&self, reply: &Reply, name: &str, own_urls: &[String]) -> bool {
        let Reply::Clusters(found) = reply else {
            return false;
        };
        found.iter().any(|roster| {
            let members = &roster.members;
            let has_name = members.iter().any(|member| member.name == name);
            let mut urls = members.iter().flat_map(|member| &member.peer_urls);
            let lists_this_member = urls.any(|url| own_urls.contains(url));
            let has_same_id = roster.cluster_id == self.own.cluster_id;
            has_name && (lists_this_member || has_same_id || roster.is_restored_alone())
        })
    }

    pub(super) fn relation(&self, roster: &Roster) -> Relation {
        let has_same_id = roster.cluster_id == self.own.cluster_id;
        let knows_all = roster
            .members
            .iter()
            .all(|member| self.cluster.knows(member.id));
        let has_same_history = has_same_id && roster.incarnation == self.cluster.incarnation();

        let id = self.own.member_id;
        let listed = roster.members.iter().find(|member| member.id == id);
        let has_run_there = listed.is_some_and(|own| !own.client_urls.is_empty());

        if has_same_history && knows_all {
            Relation::Own
        } else if has_same_history {
            Relation::Ahead
        } else if has_same_id && !has_run_there {
            Relation::Rival
        } else if has_same_id {
            Relation::Twin
        } else if has_run_there || roster.removed.contains(&id) {
            Relation::Restored
        } else {
            Relation::Unrelated
        }
    }
}

impl Roster {
    /// Returns true if the cluster has only ever had one member, and that member has not founded it.
    fn is_restored_alone(&self) -> bool {
        let [member] = &self.members[..] else {
            return false;
        };
        let identity = Identity {
            cluster_id: self.cluster_id,
            member_id: member.id,
        };
        self.removed.is_empty() && !identity.is_sole_founder()
    }
}
