//! Tracks the leader that openraft reports, decides whether it is alive, and sends heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_api::error::{ApiError, Error, Unlisted};
use kv_base::{Fault, Uptime, metrics, text};
use kv_runtime::clock::Clock;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::vote::RaftLeaderId;
use openraft::{Instant, Raft, ServerState};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::fatal::Fatal;
use crate::log::Log;
use crate::log::entry::Types;
use crate::role::{Report, Role, Transition};
use crate::state::State;
use crate::state::adapter::Adapter;

/// openraft's reports of the vote, the leader and the membership.
type Reports = WatchReceiverOf<Types, RaftServerMetrics<Types>>;

pub(crate) fn leading_term(report: &RaftServerMetrics<Types>) -> Option<u64> {
    (report.state == ServerState::Leader).then(|| report.vote.leader_id().term())
}

pub(crate) struct Leaders {
    pub(crate) member_id: u64,
    pub(crate) heartbeat: Duration,
    /// The election timeout. A leader that is silent for this long does not count as alive.
    pub(crate) election: Duration,
    pub(crate) raft: Raft<Types, Adapter>,
    pub(crate) log: Arc<Log>,
    pub(crate) state: Arc<State>,
    pub(crate) role: Arc<Role>,
    /// The last log index when this leader was last found to have no quorum. Entries up to it may revoke leases, so the
    /// leader renews no leases until it has applied them.
    pub(crate) silent_at: AtomicU64,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) fatal: Fatal,
    pub(crate) stop: CancellationToken,
}

impl Leaders {
    /// Processes openraft's reports until openraft stops. Then stops the process, unless this is a shutdown.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut reports = self.raft.server_metrics();
        let mut applied = self.state.applied.subscribe();
        loop {
            self.process_report(&reports);
            self.raft
                .runtime_config()
                .tick(!self.has_no_followers(&reports));
            let waits = self.role.leads() && !self.role.is_established();
            let may_lose_quorum = self.role.leads() && !self.log.is_sole_voter();
            tokio::select! {
                changed = reports.changed() => if changed.is_err() {
                    break;
                },
                _ = applied.changed(), if waits => {}
                // openraft does not report the loss of the quorum, so poll for it.
                () = tokio::time::sleep(self.election / 4), if may_lose_quorum => {}
            }
        }
        if !self.stop.is_cancelled() {
            let state = self.raft.metrics().borrow_watched().running_state.clone();
            let reason = state
                .err()
                .map_or("the task has ended".into(), |fatal| fatal.to_string());
            let fault = Fault::Stopped(format!("consensus stopped: {reason}"));
            self.fatal.stop(&fault);
        }
    }

    /// Sends heartbeats while this member is a leader with followers. Runs on the consensus thread, and waits for no
    /// other thread.
    pub(crate) async fn send_heartbeats(self: Arc<Self>) {
        let mut reports = self.raft.server_metrics();
        loop {
            let leads = leading_term(&reports.borrow_watched()).is_some();
            if !leads || self.has_no_followers(&reports) {
                if reports.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let start = self.clock.uptime();
            if self.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            tokio::time::sleep(self.heartbeat).await;
            self.warn_if_late(self.clock.uptime().saturating_sub(start));
        }
    }

    /// Logs etcd's warning if a heartbeat is more than two intervals late.
    fn warn_if_late(&self, interval: Duration) {
        let delay = interval.saturating_sub(self.heartbeat);
        if delay > 2 * self.heartbeat {
            metrics::HEARTBEAT_FAILURES.inc();
            warn!(
                "heartbeat-interval" = %text::format_duration(self.heartbeat),
                "exceeded-duration" = %text::format_duration(delay),
                "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
            );
        }
    }

    /// Returns true if this member leads a cluster without other members, which needs no heartbeats.
    fn has_no_followers(&self, reports: &Reports) -> bool {
        let seen = reports.borrow_watched();
        let memberships = [&seen.membership_config, &seen.committed_membership_config];
        seen.state == ServerState::Leader
            && memberships
                .into_iter()
                .all(|membership| membership.nodes().count() <= 1)
    }

    /// Returns true while this leader has no quorum, and afterwards until it has applied the entries that it appended
    /// up to then. Those entries may revoke leases, and a lease must not be renewed just before it is revoked.
    fn lacks_quorum(&self) -> bool {
        if !self.role.leads() {
            // This member no longer leads, so forget the log index at which it lost the quorum. The next leader may
            // truncate the log below that index.
            self.silent_at.store(0, Ordering::Relaxed);
            return false;
        }
        let last = self.log.last_index();
        if self.shown() == 0 {
            self.silent_at.store(last, Ordering::Relaxed);
            return true;
        }
        self.state.index() < self.silent_at.load(Ordering::Relaxed).min(last)
    }

    fn process_report(&self, reports: &Reports) {
        // Restart the TTLs of all leases when the quorum returns, as a new leader does in etcd. In openraft, a leader
        // without a quorum remains the leader, but clients cannot renew their leases. Without the restart, the leases
        // would all expire at once.
        let no_quorum = self.lacks_quorum();
        let report = {
            let seen = reports.borrow_watched();
            Report {
                term: seen.vote.leader_id().term(),
                leader: seen.current_leader.unwrap_or(0),
                leads: seen.state == ServerState::Leader,
                applied_term: *self.state.term.borrow(),
                no_quorum,
            }
        };
        let own = || format!("{:x}", self.member_id);
        let before = self.role.leader();
        let now = self.clock.uptime();
        let transition = self.role.record(report, now);
        if report.leader != before && report.leader != 0 {
            metrics::LEADER_CHANGES.inc();
            info!(
                local_member_id = own(),
                leader = format!("{:x}", report.leader),
                term = report.term,
                "elected leader"
            );
        }
        match transition {
            Transition::Promoted => {
                let mut machine = self.state.machine.write();
                machine.lessor.promote(now, self.election);
                drop(machine);
                info!(
                    local_member_id = own(),
                    term = report.term,
                    "became leader at term"
                );
            }
            Transition::Demoted => {
                self.state.machine.write().lessor.demote();
                let message = if report.leads && report.no_quorum {
                    "this leader has no quorum; leases do not expire until it has one"
                } else {
                    "lost leader"
                };
                info!(local_member_id = own(), term = report.term, "{message}");
            }
            Transition::None => {}
        }
        self.role.announce(report, transition);
        metrics::HAS_LEADER.set(i64::from(report.leader != 0));
        metrics::IS_LEADER.set(i64::from(self.role.is_established()));
    }

    /// Returns the leader if it was in contact within the election timeout, else 0.
    pub(crate) fn live(&self) -> u64 {
        let is_fresh = |at: Uptime| self.clock.uptime().saturating_sub(at) < self.election;
        if !self.role.leads() {
            let fresh = self.role.last_contact().is_some_and(is_fresh);
            return if fresh { self.role.leader() } else { 0 };
        }
        if self.log.is_sole_voter() {
            return self.member_id;
        }
        let metrics = self.raft.data_metrics();
        let acked = metrics.borrow_watched().last_quorum_acked;
        let fresh = acked.is_some_and(|at| at.elapsed() < self.election);
        if fresh { self.member_id } else { 0 }
    }

    /// Returns the leader that is reported to clients. Unlike [`Leaders::live`], it includes a newly elected leader
    /// that no majority has acknowledged yet.
    pub(crate) fn shown(&self) -> u64 {
        let now = self.clock.uptime();
        let elected = self.role.elected().filter(|_| self.role.leads());
        let is_new = elected.is_some_and(|at| now.saturating_sub(at) < self.election);
        match self.live() {
            0 if is_new => self.member_id,
            live => live,
        }
    }

    /// Returns etcd's error for a proposal that timed out. The error depends on the state of the leader since `start`.
    pub(crate) fn timed_out(&self, start: Uptime) -> Error {
        let took = self.clock.uptime().saturating_sub(start);
        let last_contact = self.role.last_contact_of_any_leader();
        let metrics = self.raft.data_metrics();
        let acked = metrics.borrow_watched().last_quorum_acked;
        // A leader counts as alive for one election timeout after the last contact, unless it is known to be deposed.
        let vacant = self.role.vacant().is_some_and(|since| since <= start);
        let alive = last_contact.is_some_and(|at| at + self.election > start)
            || acked.is_some_and(|at| at.elapsed() < took + self.election);
        let led = self.live() != 0 || alive && !vacant;
        timed_out(start, self.role.elected(), led, self.election)
    }
}

/// Chooses etcd's error for a proposal that began at `start` and timed out. `led` is true if there was a leader at any
/// time since `start`.
fn timed_out(start: Uptime, elected: Option<Uptime>, led: bool, election: Duration) -> Error {
    if !led {
        // Without a leader, etcd blocks the proposal until its context expires.
        return Unlisted::ContextDeadline.into();
    }
    let lost_with_previous_leader =
        |at: Uptime| start <= at && at.saturating_sub(start) <= 2 * election;
    if elected.is_some_and(lost_with_previous_leader) {
        ApiError::TimeoutDueToLeaderFail.into()
    } else {
        ApiError::Timeout.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_error_depends_on_the_state_of_the_leader() {
        let at = |seconds| Uptime(Duration::from_secs(seconds));
        let election = Duration::from_secs(1);
        let cases = [
            // Columns: start of the proposal, election of the current leader, whether there was a leader, expected
            // error.
            (10, None, false, "context deadline exceeded"),
            (10, Some(5), false, "context deadline exceeded"),
            (10, None, true, "etcdserver: request timed out"),
            (10, Some(5), true, "etcdserver: request timed out"),
            (
                10,
                Some(11),
                true,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            (
                10,
                Some(12),
                true,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            (10, Some(13), true, "etcdserver: request timed out"),
        ];
        for (start, elected, led, text) in cases {
            let error = timed_out(at(start), elected.map(at), led, election);
            assert_eq!(error.to_string(), text, "{start} {elected:?} {led}");
        }
    }
}
