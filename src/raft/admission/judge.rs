//! May a member with data run beside the cluster that it has found? [`Standing::judge`] answers.
//!
//! Nothing here reads a file, a socket or a clock. docs/internals/start.md explains the rules.

use std::sync::Arc;

use kv_api::etcdserverpb::Member;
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
    /// True if no other member has a vote.
    pub(crate) is_sole_voter: bool,
    /// True if no client has ever stored anything, except the user root.
    pub(crate) is_unwritten: bool,
}

/// Where a member has the address of another cluster from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// Its own member list.
    Members,
    Join,
    InitialCluster,
    /// An unknown member has connected. Anyone can do that, so it is the weakest evidence.
    Caller,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ruling {
    Run,
    /// A recovery has replaced this member. It exits like any removed member, and keeps its files.
    Leave,
    /// The same, but this member has no write to lose, and the recovered cluster waits for it.
    Rejoin,
    /// This member is a second cluster. It exits, and the operator chooses one of the two.
    Stop,
}

impl Standing {
    /// `urls` are this member's peer URLs according to its flags.
    pub fn judge(&self, urls: &[String], other: &Roster, source: Source) -> Ruling {
        let id = self.own.member_id;
        let own = self.roster();
        let stop_if = |stops| if stops { Ruling::Stop } else { Ruling::Run };

        // An old copy of a lone member lacks the members that were added since. A force may be meant to drop them.
        if (other.cluster_id, other.incarnation) == (own.cluster_id, own.incarnation) {
            let is_old_copy = other.members.iter().any(|new| !self.cluster.knows(new.id));
            let is_overruled = self.is_forcing && !other.has_leader;
            return stop_if(is_old_copy && !self.has_others() && !is_overruled);
        }

        // The operator's last decision holds. If each side has replaced the other, it is unknown which came last.
        let is_replaced = other.has_replaced(id, urls);
        let has_replaced = other
            .started()
            .any(|member| own.has_replaced(member.id, &member.peer_urls));
        if is_replaced && !has_replaced && self.is_unwritten && other.awaits(urls) {
            return Ruling::Rejoin;
        }
        if self.has_others() {
            let leaves = is_replaced && !has_replaced;
            return if leaves { Ruling::Leave } else { Ruling::Run };
        }

        // A lone founder has lost the data of a cluster that has had it. That cluster may lack a leader for this very reason.
        if self.is_founder() && other.has_had(self.own) {
            return Ruling::Stop;
        }

        let is_removed = other.cluster_id == own.cluster_id && other.removed.contains(&id);
        let has_run_there = other.started().any(|member| is_at(member, urls));
        // Two members that were each restored alone claim each other, so the second one does not start.
        let is_restored_apart = !own.is_forced && other.is_restored_alone();
        // `--join` names the cluster that the operator wants. A member that has never stored anything loses nothing if it
        // yields. One that has always run alone yields to several members, because those never stop for it.
        let was_always_alone = self.is_founder() && own.removed == own.never_started;
        let is_outnumbered = was_always_alone && other.started().count() > 1;
        let should_join = source == Source::Join && (self.is_unwritten || is_outnumbered);
        let is_outranked = is_replaced || has_run_there || is_restored_apart || should_join;
        let is_working = source != Source::Caller && other.has_leader;
        // A cluster that this member's own recovery has replaced stops it only if it has removed it.
        stop_if(is_working && (is_removed || is_outranked && !has_replaced))
    }

    /// Returns true if this member keeps other members. Those that a recovery has added count once they have started.
    pub fn has_others(&self) -> bool {
        let ids = self.cluster.members().map(|member| member.id);
        ids.ne([self.own.member_id]) && !self.is_forcing && !self.is_recovered()
    }

    /// Returns true if this member was forced or restored, and has no other member that has started.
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

    /// Returns true if this member has founded its cluster alone and empty. Only that can happen without a decision.
    fn is_founder(&self) -> bool {
        let is_chosen = self.is_forcing || self.cluster.is_forced() || self.cluster.is_imported();
        self.own.is_sole_founder() && !is_chosen
    }

    /// Describes this member's cluster, as it will be after a pending force.
    fn roster(&self) -> Roster {
        let mut roster = Roster::of(self.own.cluster_id, &self.cluster);
        roster.has_leader = true;
        if self.is_forcing {
            roster.is_forced = true;
            let others = roster
                .members
                .extract_if(.., |member| member.id != self.own.member_id);
            roster.removed.extend(others.map(|member| member.id));
        }
        roster
    }
}

impl Roster {
    /// Describes a cluster, without its leader.
    pub fn of(cluster_id: u64, cluster: &Cluster) -> Roster {
        Roster {
            cluster_id,
            incarnation: cluster.incarnation(),
            members: cluster.members().cloned().collect(),
            removed: cluster.removed().collect(),
            never_started: Vec::from_iter(cluster.removed().filter(|id| !cluster.has_started(*id))),
            is_forced: cluster.is_forced(),
            ..Roster::default()
        }
    }

    /// Returns true if this cluster was recovered, works, and has added a member at `urls` that has not started yet.
    pub fn awaits(&self, urls: &[String]) -> bool {
        let is_awaited = |member: &Member| member.client_urls.is_empty() && is_at(member, urls);
        self.is_forced && self.has_leader && self.members.iter().any(is_awaited)
    }

    /// Returns true if this cluster was recovered, and has removed that member of another cluster, or expects its successor.
    fn has_replaced(&self, id: u64, urls: &[String]) -> bool {
        self.is_forced && self.removed.contains(&id) || self.awaits(urls)
    }

    /// Returns true if the member has run in this cluster, or in the one that it was recovered from.
    fn has_had(&self, own: Identity) -> bool {
        // An unrelated cluster can list the same ID among its founders, and remove it although it has never started there.
        let is_related = self.is_forced
            || self.cluster_id == own.cluster_id
            || !self.never_started.contains(&own.member_id);
        let mut members = self
            .members
            .iter()
            .filter(|member| member.id == own.member_id);
        is_related && self.removed.contains(&own.member_id)
            || members.any(|member| self.is_forced || !member.client_urls.is_empty())
    }

    fn started(&self) -> impl Iterator<Item = &Member> {
        let members = self.members.iter();
        members.filter(|member| !member.client_urls.is_empty())
    }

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

fn is_at(member: &Member, urls: &[String]) -> bool {
    member.peer_urls.iter().any(|url| urls.contains(url))
}

#[cfg(test)]
mod tests {
    use kv_api::kvpb::{Membership, membership};
    use kv_base::tables::Batch;
    use kv_state::cluster::cluster_id;

    use super::Ruling::*;
    use super::Source::*;
    use super::*;

    /// The history of a cluster. Member N runs at the address N, and so does its successor, member 10 + N.
    #[derive(Clone)]
    struct History(u64, Cluster);

    fn urls(id: u64) -> Vec<String> {
        vec![format!("http://{}", id % 10)]
    }

    impl History {
        fn founded(ids: &[u64]) -> History {
            History(cluster_id(ids), Cluster::default())
                .listing(ids)
                .begin()
                .started(ids)
        }

        fn restored(ids: &[u64]) -> History {
            History(fastrand::u64(..), History::founded(ids).1)
        }

        fn listing(mut self, ids: &[u64]) -> History {
            let node = |id: &u64| membership::Node {
                id: *id,
                peer_urls: urls(*id),
                ..Default::default()
            };
            let membership = Membership {
                nodes: ids.iter().map(node).collect(),
                ..Default::default()
            };
            self.1.set_membership(&mut Batch::default(), &membership);
            self
        }

        fn begin(mut self) -> History {
            self.1
                .set_incarnation(&mut Batch::default(), fastrand::u64(1..), true);
            self
        }

        fn started(mut self, ids: &[u64]) -> History {
            for id in ids {
                self.1
                    .set_attributes(&mut Batch::default(), *id, "name", &urls(*id));
            }
            self
        }

        fn grown(&self, ids: &[u64]) -> History {
            self.clone().listing(ids).started(ids)
        }

        fn forced(&self, id: u64) -> History {
            self.clone().listing(&[id]).begin()
        }

        /// Returns the ruling for member `id` at this `revision`. The `other` cluster has a leader.
        fn judge(&self, id: u64, revision: i64, other: &History, source: Source) -> Ruling {
            let started = self
                .1
                .members()
                .filter(|member| self.1.has_started(member.id));
            let standing = Standing {
                own: Identity {
                    cluster_id: self.0,
                    member_id: id,
                },
                cluster: self.1.clone().into(),
                is_forcing: false,
                is_sole_voter: started.count() == 1,
                is_unwritten: revision == 1,
            };
            let other = Roster {
                has_leader: true,
                ..Roster::of(other.0, &other.1)
            };
            standing.judge(&urls(id), &other, source)
        }
    }

    #[test]
    fn only_the_side_that_a_recovery_has_replaced_stops() {
        let old = History::founded(&[1, 2, 3]);
        let restored = History::restored(&[1]).forced(1).listing(&[1, 12, 13]);
        for recovered in [old.forced(1), restored] {
            assert_eq!(old.judge(2, 9, &recovered, Members), Leave);
            assert_eq!(recovered.judge(1, 2, &old, InitialCluster), Run);
            assert_eq!(recovered.judge(1, 2, &old, Join), Run);
        }
    }

    #[test]
    fn member_joins_a_recovered_cluster_by_itself_only_without_a_write() {
        let recovered = History::founded(&[1, 2, 3]).forced(1).listing(&[1, 12, 13]);
        let empty = History::founded(&[1, 2, 3]);
        assert_eq!(empty.judge(2, 1, &recovered, Members), Rejoin);
        assert_eq!(empty.judge(2, 2, &recovered, Members), Leave);
    }

    #[test]
    fn forgotten_cluster_does_not_stop_a_later_one() {
        let first = History::founded(&[1, 2, 3]);
        let again = History::founded(&[1, 2, 3]);
        assert_eq!(again.judge(3, 9, &first.grown(&[1, 2]), Members), Run);

        let forced_later = first.forced(2).grown(&[2, 13]).listing(&[2, 11, 13]);
        assert_eq!(forced_later.judge(2, 9, &first.forced(1), Members), Run);
    }

    #[test]
    fn member_with_data_does_not_stop_for_a_lone_member_that_was_founded_empty() {
        let empty = History::founded(&[1]);
        let grown = History::founded(&[1]).grown(&[1, 2]);
        assert_eq!(grown.forced(2).judge(2, 2, &empty, InitialCluster), Run);
        assert_eq!(
            History::restored(&[2]).judge(2, 2, &empty, InitialCluster),
            Run
        );
        assert_eq!(History::founded(&[2]).judge(2, 2, &empty, Join), Run);
        assert_eq!(grown.forced(2).judge(2, 2, &empty, Join), Run);

        assert_eq!(empty.judge(1, 9, &grown, Caller), Stop);
        assert_eq!(empty.judge(1, 1, &History::founded(&[2]), Join), Stop);
    }

    #[test]
    fn cluster_of_join_stops_a_member_with_writes_only_if_that_was_always_alone() {
        let three = History::founded(&[1]).grown(&[1, 2, 3]);
        let founder = History::founded(&[4]);
        assert_eq!(founder.judge(4, 2, &three, Join), Stop);
        assert_eq!(founder.judge(4, 2, &three, Caller), Run);

        let never_grown = founder.clone().listing(&[4, 5]).listing(&[4]);
        assert_eq!(never_grown.judge(4, 2, &three, Join), Stop);

        let shrunk = founder.grown(&[4, 2]).grown(&[4]);
        assert_eq!(shrunk.judge(4, 2, &three, Join), Run);
        assert_eq!(founder.forced(4).judge(4, 2, &three, Join), Run);
        assert_eq!(History::restored(&[4]).judge(4, 2, &three, Join), Run);
    }

    #[test]
    fn restored_backup_stops_only_a_member_that_was_restored_alone_too() {
        let backup = History::restored(&[22]);
        let forced_once = History::founded(&[1, 2])
            .forced(1)
            .grown(&[1, 12])
            .grown(&[1]);
        assert_eq!(forced_once.judge(1, 9, &backup, InitialCluster), Run);
        assert_eq!(
            History::restored(&[1]).judge(1, 9, &backup, InitialCluster),
            Stop
        );
        assert_eq!(History::restored(&[1]).judge(1, 9, &backup, Caller), Run);
    }
}
