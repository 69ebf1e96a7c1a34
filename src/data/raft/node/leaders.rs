//! Publishes this member's view of the leader, and lets the lessor follow it.

use std::time::Duration;

use kv_api::error::{ApiError, Error, Unlisted};
use kv_interfaces::{Fault, Uptime};
use kv_metrics as metrics;
use kv_text as text;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant, RaftMetrics, ServerState};
use tracing::{info, warn};

use super::Node;
use crate::log::entry::Types;
use crate::role::Leadership;

/// Publishes the view until openraft stops. Then stops the process, unless this is a shutdown. Runs on the consensus
/// thread, so the view is current while the main thread is busy.
pub(super) async fn publish_leader(node: Node) {
    let mut changes = node.raft().server_metrics();
    let reports = node.raft().metrics();
    let mut had_others = None;
    loop {
        let has_others = {
            let report = reports.borrow_watched();
            let update = |view: &mut Leadership| {
                let next = next_view(&node, *view, &report);
                std::mem::replace(view, next) != next
            };
            node.0.role.view.send_if_modified(update);
            report.membership_config.nodes().count() > 1
                || report.committed_membership_config.nodes().count() > 1
        };

        // An idle member without others needs no timer.
        if had_others.replace(has_others) != Some(has_others) {
            node.raft().runtime_config().heartbeat(has_others);
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() {
                break;
            },
            // openraft does not report silence, so poll for it.
            () = wait_one_heartbeat(&node), if has_others || !node.leads() => {}
        }
    }

    if !node.0.tasks.stop.is_cancelled() {
        let state = reports.borrow_watched().running_state.clone();
        let reason = state
            .err()
            .map_or("the task has ended".into(), |fatal| fatal.to_string());
        node.end(&Fault::Stopped(format!("consensus stopped: {reason}")));
    }
}

/// Sleeps for a heartbeat interval. Logs etcd's warning if this thread, which sends the heartbeats, wakes up late.
async fn wait_one_heartbeat(node: &Node) {
    let heartbeat = node.timing().heartbeat;
    let due = node.clock().uptime() + heartbeat;
    tokio::time::sleep(heartbeat).await;

    let delay = node.clock().uptime().saturating_sub(due);
    if delay > 2 * heartbeat && node.leads() {
        metrics::HEARTBEAT_FAILURES.inc();
        warn!(
            "heartbeat-interval" = %text::format_duration(heartbeat),
            "exceeded-duration" = %text::format_duration(delay),
            "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
        );
    }
}

fn next_view(node: &Node, before: Leadership, report: &RaftMetrics<Types>) -> Leadership {
    let own = node.identity().member_id;
    let now = node.clock().uptime();
    let election = node.timing().election;
    let is_recent = |at: Uptime| now.saturating_sub(at) < election;

    let contact = *node.0.role.contact.lock();
    let sender = contact.filter(|(_, at)| is_recent(*at)).map(|(id, _)| id);
    let leader = match sender {
        // openraft reports a new leader only after it has saved the term.
        Some(sender) if node.disk_hangs() => sender,
        _ if report.state == ServerState::Leader => own,
        _ => report.current_leader.filter(|id| *id != own).unwrap_or(0),
    };

    let mut view = Leadership {
        term: report.current_term,
        leader,
        leads: leader == own,
        ..before
    };
    if (view.term, leader) != (before.term, before.leader) {
        view.elected = (leader != 0).then_some(now);
        metrics::HAS_LEADER.set(i64::from(leader != 0));
    }
    if leader != before.leader && leader != 0 {
        metrics::LEADER_CHANGES.inc();
        info!(
            local_member_id = format!("{own:x}"),
            leader = format!("{leader:x}"),
            term = view.term,
            "elected leader"
        );
    }

    view.is_live = if view.leads {
        let acked = report.last_quorum_acked;
        // That is when the message was sent. Its acknowledgement came a round trip later.
        let round_trip = node.peers().longest_round_trip().min(election);
        let has_quorum = acked.is_some_and(|at| at.elapsed() < election + round_trip);
        let is_newly_elected = view.elected.is_some_and(is_recent);
        let is_sole_voter = || report.membership_config.voter_ids().eq([own]);
        has_quorum || is_newly_elected || is_sole_voter()
    } else {
        sender == Some(leader)
    };
    if before.is_live && !view.is_live {
        view.lost = Some(now);
    }
    view.is_established &= view.live_term() == before.live_term();
    debug_assert!(!view.is_established || view.live_term().is_some());
    view
}

/// Promotes the lessor while this member is the live leader.
///
/// In openraft, a leader without a quorum remains the leader, but clients cannot renew their leases. So the TTLs
/// restart when the quorum returns, as with a new leader in etcd.
pub(super) async fn time_leases_while_leading(node: Node) {
    let mut views = node.leadership();
    let mut applied = node.applied();
    let own = format!("{:x}", node.identity().member_id);
    loop {
        let live_term = views.borrow_and_update().live_term();
        let Some(term) = live_term else {
            views.changed().await.ok();
            continue;
        };

        // The entries in the log may revoke leases, and a lease must not be renewed just before it is revoked.
        let last = node.log().last_index();
        tokio::select! {
            biased;
            _ = views.changed() => continue,
            _ = applied.wait_for(|applied| applied.term == term && applied.index >= last) => {}
        }

        let now = node.clock().uptime();
        let election = node.timing().election;
        node.machine_mut().lessor.promote(now, election);
        metrics::IS_LEADER.set(1);
        let establish =
            |view: &mut Leadership| view.is_established = view.live_term() == Some(term);
        node.0.role.view.send_modify(establish);
        info!(local_member_id = own, term, "became leader at term");

        views.wait_for(|view| !view.is_established).await.ok();
        node.machine_mut().lessor.demote();
        metrics::IS_LEADER.set(0);
        let message = if node.leads() {
            "this leader has no quorum; leases do not expire until it has one"
        } else {
            "lost leader"
        };
        info!(local_member_id = own, term = node.term(), "{message}");
    }
}

/// Chooses etcd's error for a proposal that began at `start` and timed out. `led` is true if there was a leader at any
/// time since `start`.
pub(super) fn timed_out(
    start: Uptime,
    elected: Option<Uptime>,
    led: bool,
    election: Duration,
) -> Error {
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
