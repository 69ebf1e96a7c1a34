//! Found, join, wait, replace or stop? [`decide`] answers from the disk, the flags and the peers' last answer.
//!
//! Invariants, which `tests.rs` checks for all inputs:
//! - Only a member without log entries founds a cluster, and never with `--join` alone.
//! - Files that must not be used are never opened. They stay until the leader has admitted a replacement.
//!
//! Nothing here reads a file, a socket or a clock. `decide.txt` has the same rules as a table.

use kv_interfaces::{LocalCause, RECOVER_LOSS, Reason, reason};

use super::{ClusterInfo, KnownMember, REMOVED};
use crate::identity::Identity;

/// The message of a founder that meets a running cluster with another token.
pub(super) const OTHER_TOKEN: &str = "cluster ID mismatch: a running cluster was founded with another --initial-cluster-token \
    or --initial-cluster, so this member does not join it. If this member belongs to that cluster, correct these flags, \
    or start it with --initial-cluster-state=existing";

pub(super) const HAS_DATA: &str = "--init: the data directory already has a member; start it without --init. If its \
    cluster is no longer needed, move the directory away first";

fn no_others() -> Reason {
    reason!(
        "no other member is known. To get the data of other members, start this member with --join, or with an \
         --initial-cluster that lists them. To keep its own data instead, stop them, and add --recover once to its command. \
         {RECOVER_LOSS}"
    )
}

/// Returns the advice for a member whose data has diverged from that of the others.
pub(super) fn choose_history() -> String {
    format!(
        "Each side may have writes that the other lacks, so choose one, and delete no files. To continue without the writes \
         of this member, move its data directory aside, and start it with --join, or with an --initial-cluster that lists \
         the others. To keep its own data instead, stop them, and add --recover once to its command. {RECOVER_LOSS}"
    )
}

/// What the member's directories contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Files {
    Empty,
    /// The log of a member that was admitted with this identity, but has received nothing. It does not list the others.
    EmptyLog(Identity),
    Data,
    /// The data of a second cluster, with the only copy of its writes.
    Diverged,
    Damaged,
    /// Data that lacks votes or entries which the member has acknowledged.
    Outdated,
    /// The data of a removed member, whose address the cluster has given to a new one.
    Replaced,
    /// Damaged or outdated data, less than an hour after a repair.
    FailingDisk,
}

/// The flag that says how a member without data starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Init,
    Join,
    /// The two values of `--initial-cluster-state`.
    New,
    Existing,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Flags {
    pub(super) mode: Mode,
    /// There is no `--join`, and `--initial-cluster` lists only this member.
    pub(super) is_alone: bool,
    /// `--initial-cluster-token` is not the default.
    pub(super) has_own_token: bool,
}

/// The peers' answer to the last [`Question`]. A text is the reason, for the operator.
#[derive(Clone, Debug)]
pub enum PeerReply {
    NotAsked,
    /// No address of `--join` has a member with data.
    NoCluster(String),
    /// The addresses of `--join` have these different clusters. Never empty.
    Clusters(Vec<ClusterInfo>),
    /// The founders agree that their cluster does not exist yet.
    NotFounded,
    /// The founders' cluster exists, and this member needs a new identity in it.
    Founded,
    /// A cluster has a member at this address.
    Listed(KnownMember),
    /// The same, but that cluster was founded with another token.
    OtherToken(KnownMember),
    /// The same, but the log of this member belongs to another cluster.
    OtherCluster(KnownMember),
    NotListed(Reason),
    /// The member of the empty log was removed, and has no successor.
    Removed,
    Admitted(Identity),
    /// There is no answer yet, or the leader cannot admit this member yet.
    Later(Reason),
    Refused(Reason),
}

#[derive(Debug)]
pub(super) enum Question {
    /// Which clusters run at the addresses of `--join`?
    Clusters,
    /// Does a member of `--initial-cluster` know of a running cluster?
    Founders,
    /// Which member does the cluster have at this address?
    Address { retries: bool },
    /// Has the cluster removed the member of the empty log?
    Removal(Identity),
    /// Does the leader add this member, in place of a dead one with its name if there is one?
    Join(ClusterInfo),
    /// Does the leader admit this member as the one at its address, or as its replacement?
    Replace(KnownMember),
}

#[derive(Debug)]
pub(super) enum Action {
    Ask(Question),
    /// Logs the reason, and begins again after a pause.
    Wait(String),
    Found,
    /// Starts with the files as they are.
    Resume,
    /// Moves the files of any former identity away, and receives all data.
    StartAs(Identity),
    Stop(Reason),
}

/// Returns the next step of a starting member. The first row that matches applies.
pub(super) fn decide(files: Files, flags: Flags, reply: PeerReply) -> Action {
    use Action::*;
    use Files::*;
    use Mode::*;
    use PeerReply::*;
    match (files, flags.mode, reply) {
        // An earlier `--init` was interrupted.
        (EmptyLog(own), Init, reply) if own.is_sole_founder() => decide(Empty, flags, reply),
        (Empty, Init, NotAsked) => Ask(Question::Clusters),
        (Empty, Init, NoCluster(_)) => Found,
        (Empty, Init, Clusters(found)) => Stop(reason!(
            "--init: a cluster already runs ({}); start this member without --init to join it",
            describe(&found)
        )),
        (Empty, Init, Later(why) | Refused(why)) => Stop(why.map(|why| format!(
            "--init: an address of --join may have a cluster ({why}); correct or stop that process, and try again"
        ))),
        (_, Init, _) => Stop(HAS_DATA.into()),

        (Data, _, _) => Resume,
        (Diverged, _, _) => Stop(choose_history().into()),
        (FailingDisk, _, _) => {
            Stop("it was repaired less than an hour ago, so its disk may be failing".into())
        }
        (_, _, Admitted(own)) => StartAs(own),

        (Empty | EmptyLog(_), Join, NotAsked) => Ask(Question::Clusters),
        (Empty | EmptyLog(_), Join, Refused(why)) => Stop(why.context("cannot join")),
        (_, _, Clusters(mut found)) if found.len() == 1 => Ask(Question::Join(found.remove(0))),
        (_, _, Clusters(found)) => Wait(format!(
            "--join leads to different clusters ({}); compare them with `kv doctor --endpoints=ALL_MEMBERS`, and stop the wrong one",
            describe(&found)
        )),
        (_, _, NoCluster(why)) => Wait(format!("no address of --join answers: {why}")),
        (_, _, Later(why)) => Wait(why.text),

        (EmptyLog(own), _, NotAsked) => Ask(Question::Removal(own)),
        (EmptyLog(_), _, NotListed(_)) => Resume,

        (Empty, Existing, NotAsked) => Ask(Question::Address { retries: false }),
        (Empty, New, NotAsked) => Ask(Question::Founders),
        (Empty, New, NotFounded) => Found,
        // A token of its own shows that a new cluster is intended. With the default token, this member may be the one
        // that has run there: a restore can set another token, and `member update` another address.
        (Empty, New, OtherToken(known))
            if flags.is_alone && (flags.has_own_token || !known.has_run) =>
        {
            Found
        }
        (Empty, New, OtherToken(_)) => Stop(OTHER_TOKEN.into()),
        (Empty, New, NotListed(why)) => Stop(why.map(|why| format!(
            "the cluster of this member runs already, but cannot be joined: {why}. Start this member with an \
             --initial-cluster that lists all members which \"member list\" shows. If this member is not among them, \
             first add it with \"member add\". If this is to be a new cluster, stop \
             the members of the other one, or remove this member there with \"member remove\""
        ))),

        // This data may be a cluster of its own with acknowledged writes, so the operator decides.
        (Outdated, _, NotAsked) if flags.is_alone => Stop(no_others()),
        // The flags list no other members, so wait for them to connect.
        (_, _, NotAsked) if flags.is_alone => Ask(Question::Founders),
        (_, _, NotFounded) => Stop(no_others()),
        (_, _, NotAsked | Founded) => Ask(Question::Address { retries: true }),
        (Damaged | Outdated, _, OtherCluster(_)) => Stop("they belong to another cluster, and do not have its data".into()),
        (_, _, OtherCluster(known)) => decide(files, flags, Listed(known)),
        (Damaged | Outdated | Replaced, _, Listed(known) | OtherToken(known))
            if known.has_run && !known.dispensable =>
        {
            Stop("the other members have no quorum without it".into())
        }
        (_, _, Listed(known) | OtherToken(known)) => Ask(Question::Replace(known)),
        (_, _, NotListed(why) | Refused(why)) => Stop(why),
        (_, _, Removed) => Stop(Reason::new(LocalCause::Removed, REMOVED)),
    }
}

/// Combines the replies of the addresses of `--join`. A cluster outweighs a refusal, and that outweighs a missing answer.
pub(super) fn combine(replies: Vec<PeerReply>) -> PeerReply {
    let mut clusters = Vec::new();
    let mut doubt = None;
    let mut reasons = Vec::new();
    for reply in replies {
        match reply {
            PeerReply::Clusters(found) => clusters.extend(found),
            PeerReply::NoCluster(why) => reasons.push(why),
            PeerReply::Refused(_) => doubt = Some(reply),
            _ => doubt = doubt.or(Some(reply)),
        }
    }

    clusters.sort_by_key(|cluster_info| (cluster_info.cluster_id, cluster_info.incarnation));
    // A member that lags may not know the leader, so keep the members of all lists.
    clusters.dedup_by(|next, kept| {
        let is_same = (next.cluster_id, next.incarnation) == (kept.cluster_id, kept.incarnation);
        if is_same {
            next.members
                .retain(|new| kept.members.iter().all(|old| old.id != new.id));
            kept.members.append(&mut next.members);
        }
        is_same
    });

    if clusters.is_empty() {
        return doubt.unwrap_or(PeerReply::NoCluster(reasons.join("; ")));
    }
    PeerReply::Clusters(clusters)
}

pub(super) fn describe(clusters: &[ClusterInfo]) -> String {
    let describe = |cluster_info: &ClusterInfo| {
        format!(
            "cluster {:x} with {}",
            cluster_info.cluster_id,
            cluster_info.peer_urls()
        )
    };
    let texts = clusters.iter().map(describe);
    Vec::from_iter(texts).join("; ")
}
