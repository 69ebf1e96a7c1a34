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
    Leaderless,
    Own,
    /// It has the ID of this member's cluster, and another history.
    Twin,
    /// It has another ID, but a member with this member's ID has run in it.
    Restored,
    Unrelated,
}

/// An answer to this member's own question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// The cluster at an address of `--join`.
    AtJoin(Relation),
    /// The cluster at the address of an unknown member that has connected.
    AtCaller(Relation),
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
        (_, AtJoin(Leaderless)) => Run,
        (Forcing, AtJoin(_) | Superseded) => Stop,
        (WithOthers, Moved) => Stop,
        (WithOthers, _) | (_, AtJoin(Own)) => Run,
        // The operator has chosen this member's data over that of its former peers.
        (Forced, AtJoin(Twin)) => Run,
        (_, AtJoin(_)) => Stop,
        (Founder, AtCaller(Twin | Restored)) => Stop,
        (_, AtCaller(_) | Superseded | Moved) => Run,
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
        // An old copy of this member's files has the right incarnation, but does not know the later members.
        let knows_all = roster
            .members
            .iter()
            .all(|member| self.cluster.knows(member.id));
        let has_same_history = knows_all && roster.incarnation == self.cluster.incarnation();

        let id = self.own.member_id;
        let listed = roster.members.iter().find(|member| member.id == id);
        let has_run_there = listed.is_some_and(|own| !own.client_urls.is_empty());

        if !roster.has_leader {
            Relation::Leaderless
        } else if has_same_id && has_same_history {
            Relation::Own
        } else if has_same_id {
            Relation::Twin
        } else if has_run_there || roster.removed.contains(&id) {
            Relation::Restored
        } else {
            Relation::Unrelated
        }
    }
}
