//! Accessors for the state of this member and its cluster, used by the server and by the rest of this module.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_api::etcdserverpb::AlarmType;
use kv_api::kvpb::LogId;
use kv_interfaces::{Fault, Uptime};
use kv_overload::Account;
use kv_runtime::clock::Clock;
use kv_runtime::threads::Threads;
use kv_state::cluster::Cluster;
use kv_state::machine::Machine;
use kv_storage::tables::Tables;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::{RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;

use super::{Blocked, Node, Stall, Stalls};
use crate::apply::applier::{Adapter, OverQuota};
use crate::apply::{Applied, State};
use crate::identity::Identity;
use crate::log::entry::{Membership, Types, Vote};
use crate::log::{Log, entry};
use crate::peers::Peers;
use crate::peers::link::Links;
use crate::role::Leadership;
use crate::tail::Tail;
use crate::timing::Timing;

/// The Raft status of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    pub id: u64,
    pub cluster_id: u64,
    pub term: u64,
    /// The ID of the leader, or 0 if no leader is known to be alive.
    pub leader: u64,
    pub last_index: u64,
    pub applied: u64,
    pub committed: u64,
    pub is_learner: bool,
}

impl Node {
    /// Locks the state machine for reading. Hold the guard briefly, and never across an `await`.
    pub fn machine(&self) -> RwLockReadGuard<'_, Machine> {
        self.0.state.machine.read()
    }

    /// Locks the state machine for changes that are not in the log, such as lease renewals and compaction steps.
    pub fn machine_mut(&self) -> RwLockWriteGuard<'_, Machine> {
        self.0.state.machine.write()
    }

    /// Like [`Node::machine`], but returns `None` if the store's lock is not free within `timeout`, for example
    /// while a long entry is applied.
    pub fn try_machine(&self, timeout: Duration) -> Option<RwLockReadGuard<'_, Machine>> {
        self.0.state.machine.try_read_for(timeout)
    }

    /// The members, alarms and versions as of the last applied entry. Never waits.
    pub fn cluster(&self) -> Arc<Cluster> {
        self.0.state.cluster().clone()
    }

    pub fn threads(&self) -> &Threads {
        &self.0.tasks.threads
    }

    pub fn tables(&self) -> &Arc<Tables> {
        &self.0.state.tables
    }

    pub fn identity(&self) -> Identity {
        self.0.identity
    }

    /// Returns true once this member knows the incarnation of its cluster durably, and false if it stops first. Until
    /// then, it must not publish its URLs: see [`Cluster::has_started`](kv_state::cluster::Cluster::has_started).
    #[must_use]
    pub async fn founded(&self) -> bool {
        let mut applied = self.applied();
        let known = applied.wait_for(|_| self.state().incarnation() != 0);
        let is_known = known.await.is_ok();
        // Sync the log. The commit index of the entry with the incarnation is already queued, so it becomes durable too.
        is_known && self.log().wait_durable().await.is_ok()
    }

    pub fn timing(&self) -> Timing {
        self.0.timing
    }

    pub fn view(&self) -> Leadership {
        *self.0.role.view.borrow()
    }

    pub fn term(&self) -> u64 {
        self.view().term
    }

    pub fn status(&self) -> Status {
        let inner = &self.0;
        let view = self.view();
        Status {
            id: inner.identity.member_id,
            cluster_id: inner.identity.cluster_id,
            term: view.term,
            leader: if view.is_live { view.leader } else { 0 },
            last_index: inner.log.last_index(),
            applied: inner.state.index(),
            committed: inner.log.committed(),
            is_learner: self.is_learner(),
        }
    }

    /// Returns true while this member only follows and does not vote.
    pub fn is_learner(&self) -> bool {
        self.0.state.is_learner()
    }

    /// Returns true if the member is a voter in the newest membership known here. An added member must catch up first.
    pub fn has_vote(&self, id: u64) -> bool {
        self.0.raft.voter_ids().any(|voter| voter == id)
    }

    /// Returns true if `--join` has added the member, and the leader has not promoted it yet.
    pub fn is_joining(&self, id: u64) -> bool {
        let (_, effective) = self.effective();
        let peer = effective.get_node(&id);
        let has_asked = peer.is_some_and(|peer| peer.joins && !peer.name.is_empty());
        has_asked && !self.has_vote(id)
    }

    /// Returns once this member is a voter, or is known to be a learner. A member that was added, or that replaces
    /// another one, becomes a voter when it has caught up.
    pub async fn settled(&self) {
        let own = self.0.identity.member_id;
        let mut metrics = self.0.raft.metrics();
        let mut applied = self.applied();
        while !self.has_vote(own) && !self.is_learner() {
            let is_stopped = tokio::select! {
                biased;
                changed = metrics.changed() => changed.is_err(),
                changed = applied.changed() => changed.is_err(),
            };
            if is_stopped {
                return;
            }
        }
    }

    /// See [`Leadership::is_established`].
    pub fn is_leader(&self) -> bool {
        self.view().is_established
    }

    /// How long the current leader has led, as far as this member knows.
    pub fn leader_age(&self) -> Duration {
        let now = self.0.clock.uptime();
        let elected = self.view().elected;
        elected.map_or(Duration::ZERO, |at| now.saturating_sub(at))
    }

    /// How long this member has been without a leader. Zero while it has one.
    pub fn leaderless_time(&self) -> Duration {
        let view = self.view();
        if view.is_live {
            return Duration::ZERO;
        }

        let lost = view.lost.unwrap_or(Uptime(Duration::ZERO));
        self.0.clock.uptime().saturating_sub(lost)
    }

    /// Returns how many append requests this member has sent and received.
    pub fn appends(&self) -> (u64, u64) {
        let appends = &self.0.links.appends;
        let count = |of: &AtomicU64| of.load(Ordering::Relaxed);
        (count(&appends.sent), count(&appends.received))
    }

    /// Returns true if this member knows a leader that is alive.
    pub fn has_leader(&self) -> bool {
        self.view().is_live
    }

    /// Like [`Node::has_leader`], but false if the cluster can commit writes that this member does not apply. Clients that
    /// require a leader then change to another member.
    pub fn follows_leader(&self) -> bool {
        let lacks_entries = matches!(self.blocked(), Some(Blocked::Entries { .. }));
        let is_stuck = self.stall().is_some() || lacks_entries;
        self.has_leader() && (!is_stuck || self.is_leader())
    }

    /// Returns true while a disk of this member is nearly full.
    pub fn is_disk_low(&self) -> bool {
        self.0.space.free.is_low()
    }

    /// Returns true while this member, as the leader, rejects the commands that add data.
    pub(crate) fn lacks_space(&self) -> bool {
        self.0.space.is_short() && self.is_leader()
    }

    /// Returns the kind of work that has made no progress for several seconds, if any.
    pub fn stall(&self) -> Option<Stall> {
        self.0.stalls.progress.borrow().stall
    }

    /// Returns the kind of work that has not got through between this member and another one for several seconds, if any.
    pub fn blocked(&self) -> Option<Blocked> {
        self.0.stalls.progress.borrow().blocked
    }

    /// Returns true while the log waits for a disk that hangs.
    pub(crate) fn disk_hangs(&self) -> bool {
        self.stall() == Some(Stall::Log) && self.log().is_writing()
    }

    pub fn stalls(&self) -> &Stalls {
        &self.0.stalls
    }

    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.role.view.subscribe()
    }

    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.0.state.applied.subscribe()
    }

    /// The revision of the last compaction.
    pub fn compacted(&self) -> watch::Receiver<i64> {
        self.0.state.compacted.subscribe()
    }

    /// Returns a channel whose value changes whenever a user may have gained or lost a permission.
    pub fn auth(&self) -> watch::Receiver<u64> {
        self.0.state.auth.subscribe()
    }

    /// Returns a reader of all future changes, and the current revision.
    pub fn tail(&self) -> (Tail, i64) {
        Tail::new(&self.0.state)
    }

    /// Returns true while the alarm is active for the member.
    pub fn has_alarm(&self, kind: AlarmType, member_id: u64) -> bool {
        let alarms = self.cluster().alarms(kind as i32);
        alarms.iter().any(|alarm| alarm.member_id == member_id)
    }

    /// Frees the events of a large change, if no key has changed since `before`.
    pub fn evict_idle_history(&self, before: Uptime) {
        self.state().recent_changes.evict_if_idle(before);
    }

    /// The revision after the entry `index`, if that is among the recent changes.
    pub fn revision_at(&self, index: u64) -> Option<i64> {
        let changes = &self.0.state.recent_changes;
        Some(changes.last(|change| change.index <= index)?.revision)
    }

    /// The index of the last entry that this member knows as committed.
    pub fn committed(&self) -> u64 {
        self.0.log.committed()
    }

    /// The account of the member's own requests.
    pub fn account(&self) -> &Arc<Account> {
        &self.0.account
    }

    pub fn max_request_bytes(&self) -> usize {
        self.0.max_request_bytes
    }

    /// Returns a channel with a message for each applied proposal that finds this member over its quota. The receiver
    /// must answer the waiters. `None` after the first call.
    pub fn take_over_quota(&self) -> Option<OverQuota> {
        self.0.over_quota.lock().take()
    }

    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.0.clock
    }

    /// Returns the size of the data in bytes, as it counts against the quota.
    pub fn size(&self) -> u64 {
        self.0.state.tables.size()
    }

    /// Returns true if a compaction must no longer wait for a snapshot transfer. A compaction is urgent once the data
    /// has grown by three quarters of the quota that was free when the transfer began. `before` is the size of the data
    /// at that time.
    pub fn has_urgent_compaction(&self, before: u64) -> bool {
        let growth = self.tables().live().saturating_sub(before);
        growth > 0 && {
            let size = self.size();
            let machine = self.machine();
            machine.is_over_quota(growth / 3, size) && machine.store.is_reclaiming()
        }
    }

    /// Returns the match index of each member. Empty unless this member leads.
    pub fn progress(&self) -> Vec<(u64, u64)> {
        let metrics = self.0.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let progress = metrics.replication.iter().flatten();
        progress
            .map(|(id, last)| (*id, last.as_ref().map_or(0, |last| last.index())))
            .collect()
    }

    /// Returns once this member was removed from the cluster. It can never come back.
    pub async fn removed(&self) {
        self.0.removed.cancelled().await;
    }

    pub(crate) fn raft(&self) -> &Raft<Types, Adapter> {
        &self.0.raft
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.0.log
    }

    pub(crate) fn state(&self) -> &Arc<State> {
        &self.0.state
    }

    /// Stops the process because of a fatal fault.
    pub fn end(&self, fault: &Fault) {
        self.0.fatal.stop(fault);
    }

    pub(crate) fn links(&self) -> &Links {
        &self.0.links
    }

    pub fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// Returns the newest membership in the log, committed or not, and its log ID.
    pub(super) fn effective(&self) -> (Option<entry::LogId>, Membership) {
        let metrics = self.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        let stored = &metrics.membership_config;
        (*stored.log_id(), stored.membership().clone())
    }

    /// Returns true if this member leads as the only voter, and has applied the newest membership.
    pub(crate) fn is_settled_sole_voter(&self) -> bool {
        let (log_id, members) = self.effective();
        let is_applied = self.state().index() >= log_id.map_or(0, |id| id.index());
        self.is_leader() && is_applied && members.voter_ids().eq([self.identity().member_id])
    }

    pub(crate) fn vote(&self) -> Vote {
        self.0.raft.server_metrics().borrow_watched().vote
    }

    /// Returns true while this member leads according to openraft, even if [`Node::is_leader`] is false.
    pub(crate) fn leads(&self) -> bool {
        self.view().leads
    }

    /// Returns the ID of the last log entry, in the form that is sent to other members.
    pub(crate) fn log_end(&self) -> Option<LogId> {
        let (last, _) = self.0.log.bounds();
        last.as_ref().map(entry::log_id_record)
    }
}
