//! Membership changes. The leader checks them and appends them to the log, one at a time.
//!
//! A new voter starts as a Raft learner, and is promoted once it has caught up. So the quorum never depends on a member
//! that was not started. After `member add`, the API shows it as an unstarted voter, as in etcd. After `--join`, it shows
//! a learner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::MemberPromoteRequest;
use kv_api::kvpb::member_change::Change;
use kv_api::kvpb::{LogId, MemberChange, Removed};
use kv_state::cluster::Cluster;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::sync::{Notify, Semaphore};
use tracing::{info, warn};

use super::Node;
use crate::log::entry;
use crate::log::entry::{Membership, Payload, Peer, Types};
use crate::options::MembershipRules;
use crate::peers::link::{Answer, Ask};
use crate::peers::wire::Lane;
use crate::role::Route;

/// The pause before a membership change is retried, because another change was in progress or there was no leader. Both
/// conditions end within a few round trips.
const CHANGE_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The error for a change that was not appended to the log, so that it can be retried.
const LATER: ApiError = ApiError::NoLeader;

/// The error for a change that may or may not have been appended to the log. Clients get a timeout in its place.
const UNKNOWN: ApiError = ApiError::LeaderChanged;

/// Checks and orders the membership changes.
pub(super) struct MemberChanges {
    pub(super) rules: MembershipRules,
    /// One permit: the changes of this member's clients take turns. The leader accepts only one at a time from each
    /// follower, and a greedy client could otherwise always get there first.
    pub(super) sending: Semaphore,
    /// One permit: the leader runs one membership change at a time, in FIFO order.
    pub(super) changing: Semaphore,
    /// Notified after each round of pings.
    pub(super) pinged: Notify,
}

impl MemberChanges {
    /// Retries a membership change until it is applied on this member, or rejected.
    pub(super) async fn make_change(
        &self,
        node: &Node,
        change: &MemberChange,
    ) -> Result<(), Error> {
        let turn = self.sending.acquire().await.expect("never closed");
        let mut views = node.leadership();
        let mut unknown = false;
        loop {
            let to = views.borrow_and_update().route();
            match self.try_change(node, to, change).await {
                Ok(log_id) => {
                    drop(turn);
                    node.apply_until(log_id.index).await;
                    return Ok(());
                }
                Err(Error::Api(LATER)) => {}
                // Do not retry a member update whose outcome is unknown: the retry could overwrite a later update.
                Err(Error::Api(UNKNOWN)) if matches!(change.change, Some(Change::Update(_))) => {
                    return Err(ApiError::Timeout.into());
                }
                Err(Error::Api(UNKNOWN)) => unknown = true,
                // The leader rejects this retry, because an earlier attempt with an unknown outcome has already made
                // the change.
                Err(_) if unknown && is_done(node, change).await => return Ok(()),
                // That attempt may be in the log, and not committed yet.
                Err(_) if unknown => return Err(ApiError::Timeout.into()),
                Err(error) => return Err(error),
            }

            tokio::select! {
                _ = views.changed() => {}
                () = tokio::time::sleep(CHANGE_RETRY_PAUSE) => {}
            }
        }
    }

    async fn try_change(
        &self,
        node: &Node,
        to: Route,
        change: &MemberChange,
    ) -> Result<LogId, Error> {
        let leader = match to {
            Route::Here { .. } => return self.lead_change(node, change).await,
            Route::To { leader, .. } => leader,
            Route::Nowhere => return Err(LATER.into()),
        };

        // Use a link that is already open. This change may be the one that corrects a wrong URL of the leader.
        let link = node.links().to(leader, Lane::Clients);
        let mut views = node.leadership();
        let answer = tokio::select! {
            biased;
            answer = link.ask(Ask::Change(change.clone())) => answer,
            _ = views.wait_for(|view| view.route() != to) => return Err(UNKNOWN.into()),
        };

        let error = match answer {
            Ok(Answer::Changed(log_id)) => return Ok(log_id),
            Ok(Answer::Refusal(refusal)) => {
                refusal.error().filter(|error| *error != ApiError::Stopped)
            }
            Err(error) if !error.sent => Some(LATER),
            Ok(_) | Err(_) => None,
        };
        Err(error.unwrap_or(UNKNOWN).into())
    }

    /// Checks a change, and appends it to the log. Fails unless this member leads.
    pub(crate) async fn lead_change(
        &self,
        node: &Node,
        change: &MemberChange,
    ) -> Result<LogId, Error> {
        if !node.is_leader() {
            return Err(LATER.into());
        }
        self.check_sender(node, change).await?;

        let _one_at_a_time = self.changing.acquire().await.expect("never closed");
        loop {
            if !node.is_leader() {
                return Err(LATER.into());
            }
            if !change.skip_strict_check {
                // A member may have crashed since its last regular ping.
                node.ping_active_members().await;
            }

            // Wait until the newest membership in the log is applied. The change is validated against the applied
            // membership but built on the newest one, so the two must be equal. They can differ if the call for the
            // previous change was cancelled.
            let newest = node.effective().0.map_or(0, |id| id.index());
            let is_applied = node.0.state.index() >= newest;
            self.check_change(node, change)?;
            if !is_applied {
                tokio::time::sleep(CHANGE_RETRY_PAUSE).await;
                continue;
            }

            match append_change(node, change).await {
                // Retry later: another membership change is not committed yet, or this leader has not committed any
                // entry of its term.
                Err(Error::Api(LATER)) => tokio::time::sleep(CHANGE_RETRY_PAUSE).await,
                // Validate the change again: a message that the member sent before it lost its log may have arrived
                // meanwhile.
                Ok(log_id) if matches!(change.change, Some(Change::Begin(_))) => {
                    return self.check_change(node, change).map(|()| log_id);
                }
                Ok(log_id) if let Some(Change::Remove(request)) = &change.change => {
                    notify_removed(node, request.id).await;
                    return Ok(log_id);
                }
                done => return done,
            }
        }
    }

    /// Validates a membership change in etcd's order: the checks of `--strict-reconfig-check` come first. As in etcd,
    /// the flag of the member that received the request applies. For a promotion, the leader's flag applies, because
    /// etcd forwards promotions to the leader.
    pub(crate) fn check_change(&self, node: &Node, change: &MemberChange) -> Result<(), Error> {
        let rules = self.rules;
        let is_strict = !change.skip_strict_check;
        // Call `connected` before locking the state machine, because `connected` takes the same lock.
        let connected = connected(node);
        let machine = node.machine();
        let cluster = &machine.cluster;

        match &change.change {
            Some(Change::Add(request)) => {
                let urls = &request.peer_urls;
                let learner = request.is_learner;
                if is_strict {
                    check_strict_add(node, cluster, urls, learner, connected)?;
                }
                cluster.check_add(change.new_id, urls, learner, rules.max_learners)?;
            }
            Some(Change::Remove(request)) => {
                // A member that was added, and has never started, has no vote. A recovery can add two of them, and the
                // strict check would then let the operator remove neither.
                let member = cluster.check_member(request.id)?;
                let is_only_added = member.name.is_empty() && !node.has_vote(request.id);
                if is_strict && !is_only_added {
                    check_strict_remove(node, cluster, request.id, connected)?;
                }
            }
            Some(Change::Update(request)) => {
                cluster.check_update(request.id, &request.peer_urls)?;
            }
            Some(Change::Promote(request)) => {
                cluster.check_member(request.id)?;
                let itself = request.id == node.identity().member_id;
                if !itself && !has_caught_up(node, request.id) {
                    warn!(
                        "learner-id" = format!("{:x}", request.id),
                        "rejecting promote learner: learner is not ready"
                    );
                    return Err(ApiError::LearnerNotReady.into());
                }

                if rules.strict {
                    cluster.strict_promote()?;
                }
                cluster.check_promote(request.id)?;
            }
            Some(Change::Replace(id)) => {
                cluster.check_member(*id)?;
                cluster.check_new(change.new_id)?;
                // A member that responds has not lost its data. The majority is needed because the new membership takes
                // effect as soon as it is appended, and must then be committed.
                if responds(node, *id) || !has_fit_majority(node) {
                    return Err(ApiError::Unhealthy.into());
                }
            }
            Some(Change::Begin(id)) => {
                cluster.check_member(*id)?;
                if cluster.has_started(*id) || has_responded(node, *id) {
                    return Err(ApiError::MemberExist.into());
                }
            }
            None => return Err(ApiError::MemberNotFound.into()),
        }
        Ok(())
    }

    async fn promote_added_member(&self, node: &Node) {
        if !node.is_leader() {
            return;
        }
        let Ok(_one_at_a_time) = self.changing.try_acquire() else {
            return;
        };

        let (_, effective) = node.effective();
        let joining = effective
            .nodes()
            .find(|(id, peer)| peer.joins && !node.has_vote(**id) && has_caught_up(node, **id));
        let Some((&id, peer)) = joining else {
            return;
        };

        node.ping_active_members().await;
        let promotion = MemberChange {
            change: Some(Change::Promote(MemberPromoteRequest { id })),
            ..MemberChange::default()
        };
        if takes_entries(node, id) && append_change(node, &promotion).await.is_ok() {
            info!(
                "added-peer-id" = format!("{id:x}"),
                name = peer.name,
                "peer-urls" = peer.peer_urls.join(","),
                "the added member has caught up and is now a voter"
            );
        }
    }
}

/// While this member leads, promotes added members to voters once they have caught up, and removes abandoned joiners.
pub(super) async fn promote_added(node: Node) {
    let changes = &node.0.changes;
    loop {
        changes.pinged.notified().await;
        changes.promote_added_member(&node).await;
        changes.remove_abandoned_joiner(&node).await;
    }
}

/// Returns true if the change is already applied. Without a quorum, only this member's state counts.
async fn is_done(node: &Node, change: &MemberChange) -> bool {
    let _ = node.read_index().await;
    let machine = node.machine();
    let cluster = &machine.cluster;
    match &change.change {
        Some(Change::Add(_) | Change::Replace(_)) => cluster.member(change.new_id).is_some(),
        Some(Change::Remove(request)) => cluster.is_removed(request.id),
        Some(Change::Promote(request)) => cluster
            .member(request.id)
            .is_some_and(|member| !member.is_learner),
        Some(Change::Update(_) | Change::Begin(_)) | None => false,
    }
}

/// Notifies a member of its removal, because it does not receive that entry. If the request fails, the member learns
/// of it from the response to its next ping. A leader that has removed itself stops once it has handed over.
async fn notify_removed(node: &Node, id: u64) {
    if id == node.identity().member_id {
        return node.peers().changed.notify_one();
    }
    let link = node.links().to(id, Lane::Control);
    let _ = link
        .ask_within(Ask::Removed(Removed {}), node.timing().heartbeat)
        .await;
}

/// Fails if adding a member would endanger the quorum. `connected` is the number of voters with a healthy link.
fn check_strict_add(
    node: &Node,
    cluster: &Cluster,
    urls: &[String],
    learner: bool,
    connected: usize,
) -> Result<(), ApiError> {
    let own = format!("{:x}", node.identity().member_id);
    let safe = cluster.strict_add(learner, connected);
    safe.inspect_err(|error| {
        warn!(
            "local-member-id" = own,
            "requested-member-add" = urls.join(","),
            error = %error,
            "rejecting member add request; {}",
            quorum_risk(*error, "majority")
        );
    })
}

/// Fails if removing member `id` would endanger the quorum.
fn check_strict_remove(
    node: &Node,
    cluster: &Cluster,
    id: u64,
    connected: usize,
) -> Result<(), ApiError> {
    let own = format!("{:x}", node.identity().member_id);
    let linked = responds(node, id);
    let mut safe = cluster.strict_remove(id, linked, connected);
    if safe.is_ok() && linked && is_needed_for_quorum(node, id) {
        safe = Err(ApiError::Unhealthy);
    }

    safe.inspect_err(|error| {
        warn!(
            "local-member-id" = own,
            "requested-member-remove-id" = format!("{id:x}"),
            error = %error,
            "rejecting member remove request; {}",
            quorum_risk(*error, "all")
        );
    })
}

/// Returns true if a majority of the voters would commit the next entry soon.
pub(super) fn has_fit_majority(node: &Node) -> bool {
    let voters: Vec<u64> = node.raft().voter_ids().collect();
    let fit = voters.iter().filter(|id| takes_entries(node, **id));
    fit.count() > voters.len() / 2
}

/// Returns true if `id` votes, and no majority of the other Raft voters can take the next entry. etcd's check is
/// not enough: it also counts members that lag far behind, have a full disk, or are still joining.
fn is_needed_for_quorum(node: &Node, id: u64) -> bool {
    let (removed, others): (Vec<_>, Vec<_>) =
        node.raft().voter_ids().partition(|voter| *voter == id);
    let able = others.iter().filter(|id| takes_entries(node, **id));
    !removed.is_empty() && able.count() <= others.len() / 2
}

/// Returns true for this member, and for a member that responds to pings.
pub(super) fn responds(node: &Node, id: u64) -> bool {
    id == node.identity().member_id || node.peers().is_active(id)
}

/// Counts the voters with a healthy link, including this member.
fn connected(node: &Node) -> usize {
    let own = node.identity().member_id;
    let now = node.clock().uptime();
    let machine = node.machine();
    let healthy = |id: u64| id == own || node.peers().is_settled(id, now);
    let voters = machine.cluster.voters();
    voters.filter(|voter| healthy(voter.id)).count()
}

/// Returns true if a learner may be promoted. etcd requires only 90% of the leader's log. But the quorum may need
/// the new voter at once, and a tenth of an old log can be a whole snapshot.
fn has_caught_up(node: &Node, id: u64) -> bool {
    let matched = matched(node, id).unwrap_or(0);
    let last = node.log().last_index();
    let has_most_entries = matched > 0 && matched * 10 >= last * 9;
    has_most_entries && takes_entries(node, id)
}

/// Returns true if a quorum that needs this member would commit the next entry soon.
fn takes_entries(node: &Node, id: u64) -> bool {
    let matched = matched(node, id).unwrap_or(0);
    let is_itself = id == node.identity().member_id;
    is_itself || node.peers().is_fit(id) && node.is_near_log_end(matched)
}

/// Returns the match index of a member. `None` if it is unknown, or this member does not lead.
fn matched(node: &Node, id: u64) -> Option<u64> {
    let metrics = node.raft().data_metrics();
    let metrics = metrics.borrow_watched();
    let last = metrics.replication.as_ref()?.get(&id)?;
    last.map(|last| last.index())
}

/// Returns true if the member has served clients, or has responded to this process.
pub(super) fn has_run(node: &Node, id: u64) -> bool {
    node.cluster().has_started(id) || has_responded(node, id)
}

/// Returns true if the member has ever responded to a ping from this process, or accepted an entry from it.
fn has_responded(node: &Node, id: u64) -> bool {
    matched(node, id).is_some() || node.peers().version(id).is_some()
}

pub(super) async fn append_change(node: &Node, change: &MemberChange) -> Result<LogId, Error> {
    let (log_id, effective) = node.effective();
    let mut voters: BTreeSet<u64> = effective.voter_ids().collect();
    let mut nodes: BTreeMap<u64, Peer> = effective
        .nodes()
        .map(|(id, peer)| (*id, peer.clone()))
        .collect();

    match &change.change {
        Some(Change::Add(request)) => {
            let mut peer_urls = request.peer_urls.clone();
            peer_urls.sort();
            let peer = Peer {
                peer_urls,
                name: String::new(),
                joins: !request.is_learner,
            };
            nodes.insert(change.new_id, peer);
        }
        Some(Change::Remove(request)) => {
            voters.remove(&request.id);
            nodes.remove(&request.id);
        }
        Some(Change::Promote(request)) => {
            voters.insert(request.id);
        }
        Some(Change::Update(request)) => {
            let Some(mut peer) = nodes.remove(&request.id) else {
                return Err(ApiError::MemberNotFound.into());
            };
            peer.peer_urls = request.peer_urls.clone();
            return set_peer(node, request.id, peer).await;
        }
        Some(Change::Replace(id)) => {
            let Some(mut peer) = nodes.remove(id) else {
                // The member is in the applied state but not in the newest membership, so its removal is already in
                // the log.
                return Err(LATER.into());
            };
            peer.joins |= voters.remove(id);
            peer.name.clear();
            nodes.insert(change.new_id, peer);
        }
        Some(Change::Begin(id)) => {
            let joins = nodes.get(id).is_some_and(|peer| peer.joins);
            if voters.remove(id) && !joins {
                // openraft cannot change a member's data and the set of voters in one step. So update the member's
                // data now, and return `LATER`: the caller's retry then updates the voters.
                let mut peer = nodes[id].clone();
                peer.joins = true;
                peer.name.clear();
                set_peer(node, *id, peer).await?;
                return Err(LATER.into());
            }
        }
        None => return Err(ApiError::MemberNotFound.into()),
    }

    append_members(node, log_id, voters, nodes).await
}

/// Appends a membership, unless the newest one is no longer that of `log_id`.
pub(super) async fn append_members(
    node: &Node,
    log_id: Option<entry::LogId>,
    voters: BTreeSet<u64>,
    nodes: BTreeMap<u64, Peer>,
) -> Result<LogId, Error> {
    let membership = Membership::new(vec![voters], nodes).map_err(|error| {
        warn!(error = %error, "rejecting member change: the new membership is invalid");
        ApiError::MemberNotFound
    })?;

    let unchanged = Precondition::LastMembershipLogId {
        last_membership_log_id: log_id,
    };
    let written = node
        .raft()
        .append_membership(membership, Payload::default(), [unchanged])
        .await;
    read_outcome(written.map(|response| response.log_id))
}

async fn set_peer(node: &Node, id: u64, peer: Peer) -> Result<LogId, Error> {
    let set = ChangeMembers::SetNodes(BTreeMap::from([(id, peer)]));
    let written = node.raft().change_membership(set, true).await;
    read_outcome(written.map(|response| response.log_id))
}

/// Returns etcd's text for a change that endangers the quorum. `linked` is the part of the text that says which peers
/// must be connected.
fn quorum_risk(error: ApiError, linked: &str) -> String {
    match error {
        ApiError::Unhealthy => format!(
            "local member has not been connected to {linked} peers, reconfigure breaks active quorum"
        ),
        _ => "not enough healthy members".into(),
    }
}

/// Returns etcd's name for a change, and the affected member. `None` for changes that etcd does not have.
pub(super) fn conf_change(change: &MemberChange) -> Option<(&'static str, u64)> {
    match &change.change {
        Some(Change::Add(request)) if request.is_learner => {
            Some(("ConfChangeAddLearnerNode", change.new_id))
        }
        Some(Change::Add(_)) => Some(("ConfChangeAddNode", change.new_id)),
        Some(Change::Promote(request)) => Some(("ConfChangeAddNode", request.id)),
        Some(Change::Remove(request)) => Some(("ConfChangeRemoveNode", request.id)),
        Some(Change::Update(request)) => Some(("ConfChangeUpdateNode", request.id)),
        Some(Change::Replace(_) | Change::Begin(_)) | None => None,
    }
}

type Written = Result<entry::LogId, RaftError<Types, ClientWriteError<Types>>>;

fn read_outcome(written: Written) -> Result<LogId, Error> {
    match written {
        Ok(log_id) => Ok(entry::log_id_record(&log_id)),
        Err(RaftError::Fatal(_)) => Err(ApiError::Stopped.into()),
        Err(RaftError::APIError(error)) => Err(match error {
            ClientWriteError::LogEntryDiscarded(_) => UNKNOWN.into(),
            ClientWriteError::ForwardToLeader(_)
            | ClientWriteError::PreconditionFailed(_)
            | ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => LATER.into(),
            ClientWriteError::ChangeMembershipError(error) => {
                warn!(error = %error, "rejecting member change");
                ApiError::Unhealthy.into()
            }
        }),
    }
}
