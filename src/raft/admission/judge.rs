//! May a member with data run? [`judge`] answers from its own data, and from what it has found by asking.
//!
//! Nothing here reads a file, a socket or a clock. docs/internals/start.md has the same rules as a table.

use std::sync::Arc;

use kv_state::cluster::Cluster;

use super::Roster;
use crate::identity::Identity;

/// What a member's own files and flags say about it.
#[derive(Clone)]
pub struct Standing {
    pub own: Identity,
    pub cluster: Arc<Cluster>,
    /// True if `--force-new-cluster` is about to remove the other members.
    pub(crate) is_forcing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Situation {
    /// The data lists other members. Raft protects it.
    WithOthers,
    Forcing,
    /// Alone, after `--force-new-cluster`.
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
    /// The cluster at an address of `--join`.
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
        (Founder, AtJoin(Twin | Restored, _) | AtCaller(Twin | Restored, _)) => Stop,

        // The operator has chosen this member's data over that of its former peers.
        (Forced, AtJoin(Twin, _)) => Run,
        (_, AtJoin(Twin | Restored | Unrelated, Leader::Alive)) => Stop,
        _ => Run,
    }
}

impl Standing {
    pub(super) fn situation(&self) -> Situation {
        let cluster = &self.cluster;
        let ids = cluster.members().map(|member| member.id);
        if self.is_forcing {
            Situation::Forcing
        } else if ids.ne([self.own.member_id]) {
            Situation::WithOthers
        } else if cluster.is_forced() {
            Situation::Forced
        } else if self.own.is_sole_founder() && !cluster.is_imported() {
            Situation::Founder
        } else {
            Situation::Alone
        }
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
        } else if has_same_id {
            Relation::Twin
        } else if has_run_there || roster.removed.contains(&id) {
            Relation::Restored
        } else {
            Relation::Unrelated
        }
    }
}
