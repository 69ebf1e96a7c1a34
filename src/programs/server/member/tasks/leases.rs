//! A task on the leader that revokes expired leases, checkpoints the others, and deletes expired v2 keys.
//!
//! One log entry revokes many leases, each in its own revision. Only one such entry is proposed at a time, so that
//! other requests proceed while many leases expire together.

use std::sync::Arc;
use std::time::Duration;

use kv_api::etcdserverpb::AlarmType;
use kv_api::kvpb::{LeaseExpireRequest, V2ExpireRequest};
use kv_interfaces::Uptime;
use kv_metrics as metrics;
use kv_raft::Node;
use kv_runtime::process_memory;
use kv_state::lease::{LeaseId, Lessor};
use kv_state::machine::Command;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::member::Member;

/// Maximum number of leases revoked by one log entry, which then locks the store for a few milliseconds. An entry
/// revokes fewer leases if they have many keys.
const LEASES_PER_ENTRY: usize = 250;
/// The pause between two log entries that revoke expired leases, while more leases have expired. It leaves about half
/// of the time to other requests.
const BACKLOG_PAUSE: Duration = Duration::from_millis(5);
/// The pause between the expiries of two leases with many keys, if the first was slow. The renewals that it has delayed
/// are handled meanwhile.
const LARGE_PAUSE: Duration = Duration::from_secs(1);
/// A large expiry that lacks memory waits at most this long after the previous one, whose memory is freed meanwhile.
const MEMORY_WAIT: Duration = Duration::from_secs(10);
/// A deletion that needs more memory is large under any limit. It has over 100,000 keys.
const LARGE_BYTES: usize = 64 << 20;
/// Maximum number of lease checkpoints in one log entry, as in etcd.
const CHECKPOINTS_PER_ENTRY: usize = 1000;

/// Revokes expired leases and deletes expired v2 keys while this member is the leader, until `stop`.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let checkpoints = member.config.gates.lease_checkpoint;
    let mut leadership = member.node.leadership();
    let mut large_from = Uptime::default();
    loop {
        let mut has_backlog = false;
        if let Some(term) = term(&member) {
            has_backlog = revoke(&member, term, &mut large_from).await;
            if checkpoints {
                checkpoint(&member, term).await;
            }
            has_backlog |= expire_v2(&member.node, term).await;
        }

        let pause = if has_backlog {
            BACKLOG_PAUSE
        } else {
            Lessor::SCAN_INTERVAL
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
            // Wake up at once when the leadership changes, so that a new leader starts scanning for expired leases
            // without delay.
            Ok(()) = leadership.changed() => {}
        }
    }
}

/// Returns the current term if this member is the leader and has a quorum. The quorum matters because a leader that was
/// paused may have been replaced. Lease commands are applied only in this term, because a new leader extends all leases.
fn term(member: &Member) -> Option<u64> {
    let view = member.node.view();
    view.is_established.then_some(view.term)
}

fn is_large(deletion_bytes: usize) -> bool {
    deletion_bytes > LARGE_BYTES.min(process_memory::limit() / 32)
}

/// Returns the leases to revoke now. There are none during a CORRUPT alarm, because all members would reject the
/// command. A lease with many keys waits until `large_from`.
fn expired(node: &Node, now: Uptime, large_from: Uptime) -> LeaseExpireRequest {
    node.query_local(|machine| {
        if machine.cluster.has_alarm(AlarmType::Corrupt) {
            return LeaseExpireRequest::default();
        }

        let is_due = |bytes| {
            now >= large_from + MEMORY_WAIT
                || now >= large_from && bytes <= process_memory::spare_for_deletion()
        };
        let may_expire = |bytes| !is_large(bytes) || is_due(bytes);

        let ids = machine
            .lessor
            .expired_if(now, LEASES_PER_ENTRY, may_expire)
            .into_iter();
        let found = ids.filter_map(|id| Some((id.0, machine.lessor.generation(id)?)));
        let (leases, generations) = found.unzip();
        LeaseExpireRequest {
            leases,
            generations,
        }
    })
}

/// Revokes as many expired leases as fit into one entry. Returns true if more have expired.
async fn revoke(member: &Member, term: u64, large_from: &mut Uptime) -> bool {
    let now = member.data.scan_leases();
    let request = expired(&member.node, now, *large_from);
    let count = request.leases.len();
    if count == 0 {
        return false;
    }

    let bytes = member.node.query_local(|machine| {
        let ids = request.leases.iter();
        ids.map(|id| machine.lessor.deletion_bytes(LeaseId(*id)))
            .sum()
    });

    match member
        .node
        .propose_in(term, Command::LeaseExpire(request))
        .await
    {
        Ok(()) => {
            metrics::LEASES_EXPIRED.inc_by(count as u64);
            let end = member.node.clock().uptime();
            let is_slow = end > now + Lessor::SCAN_INTERVAL;
            if is_large(bytes) {
                *large_from = end + LARGE_PAUSE * u32::from(is_slow);
            }
            !expired(&member.node, now, *large_from).leases.is_empty()
        }
        Err(error) => {
            warn!(
                leases = count,
                error = %error,
                "cannot revoke expired leases; retrying"
            );
            false
        }
    }
}

/// Deletes as many expired v2 keys as fit into one entry. Returns true if more have expired. As with leases, nothing
/// expires during a CORRUPT alarm.
async fn expire_v2(node: &Node, term: u64) -> bool {
    let now = node.clock().wall_ms();
    let is_due = || {
        node.query_local(|machine| {
            machine.v2.has_expired(now) && !machine.cluster.has_alarm(AlarmType::Corrupt)
        })
    };
    if !is_due() {
        return false;
    }

    let expire = Command::V2Expire(V2ExpireRequest {});
    if let Err(error) = node.propose_in(term, expire).await {
        warn!(error = %error, "cannot delete expired v2 keys; retrying");
        return false;
    }
    is_due()
}

async fn checkpoint(member: &Member, term: u64) {
    let now = member.node.clock().uptime();
    let request = member
        .data
        .take_lease_checkpoints(now, CHECKPOINTS_PER_ENTRY);
    if request.checkpoints.is_empty() {
        return;
    }

    if let Err(error) = member
        .node
        .propose_in(term, Command::LeaseCheckpoint(request))
        .await
    {
        warn!(error = %error, "failed to checkpoint leases");
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kv_api::error::{ApiError, Error};
    use kv_api::etcdserverpb::alarm_request::AlarmAction;
    use kv_api::etcdserverpb::{
        AlarmRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, LeaseCheckpoint,
        LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    };
    use kv_api::kvpb::{LeaseCheckpointRequest, Renewal, V2Request};
    use kv_overload::Kind;
    use kv_raft::LeaseService;
    use kv_state::auth::{Caller, Who};

    use super::*;
    use crate::testing::single_member::{server, with_member};

    /// Grants lease 7 with a TTL of 100 s.
    async fn grant(node: &kv_requests::DataService) {
        let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 100 });
        let granted = node.propose(grant, Caller::default()).await;
        granted.expect("granted");
    }

    fn remaining(node: &Node) -> Option<i64> {
        node.query_local(|machine| machine.lessor.remaining(LeaseId(7), node.clock().uptime()))
    }

    #[tokio::test]
    async fn leases_do_not_expire_before_clients_are_served() {
        with_member("leases-and-startup", async |node, clock| {
            let server = server(node);
            grant(node).await;
            clock.advance(Duration::from_secs(200));
            server.prepare().await.expect("ready");
            assert!(remaining(node) >= Some(100), "{:?}", remaining(node));
        })
        .await;
    }

    #[tokio::test]
    async fn checkpoint_does_not_shorten_a_later_lease_with_the_same_id() {
        with_member("lease-checkpoint-id", async |node, clock| {
            let propose = async |command| {
                let done = node.propose(command, Caller::member()).await;
                done.expect("accepted");
            };
            let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 400 });
            propose(grant.clone()).await;
            clock.advance(Duration::from_secs(390));
            let old = node.take_lease_checkpoints(node.clock().uptime(), 9);
            assert_eq!(old.checkpoints.len(), 1);
            propose(Command::LeaseRevoke(LeaseRevokeRequest { id: 7 })).await;
            propose(grant).await;
            propose(Command::LeaseCheckpoint(old)).await;
            node.restart_leases();
            assert!(remaining(node) >= Some(400), "{:?}", remaining(node));
        })
        .await;
    }

    #[tokio::test]
    async fn no_lease_expires_during_a_corrupt_alarm() {
        with_member("leases-and-alarms", async |node, clock| {
            let propose = async |command| {
                let done = node.propose(command, Caller::default()).await;
                done.expect("accepted");
            };
            propose(Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 10 })).await;
            propose(Command::V2(V2Request {
                path: "/1/k".into(),
                ttl: Some(10),
                ..V2Request::default()
            }))
            .await;
            clock.advance(Duration::from_secs(60));
            let due = || expired(node, node.clock().uptime(), Uptime::default()).leases;
            assert_eq!(due(), [7]);
            for (action, left) in [(AlarmAction::Activate, 0), (AlarmAction::Deactivate, 1)] {
                propose(Command::Alarm(AlarmRequest {
                    action: action as i32,
                    member_id: 1,
                    alarm: AlarmType::Corrupt as i32,
                }))
                .await;
                assert_eq!(due().len(), left, "{action:?}");
                let before = node.status().last_index;
                expire_v2(node, node.term()).await;
                let entries = node.status().last_index - before;
                assert_eq!(entries, left as u64, "{action:?}");
            }
        })
        .await;
    }

    #[tokio::test]
    async fn a_renewal_outlasts_a_new_leader_that_uses_an_old_checkpoint() {
        with_member("leases-and-checkpoints", async |node, _| {
            let (id, now) = (LeaseId(7), node.clock().uptime());
            let checkpoint = LeaseCheckpoint {
                id: id.0,
                remaining_ttl: 300,
            };
            for command in [
                Command::LeaseGrant(LeaseGrantRequest { id: id.0, ttl: 600 }),
                Command::LeaseCheckpoint(LeaseCheckpointRequest {
                    generations: Vec::new(),
                    checkpoints: vec![checkpoint],
                }),
            ] {
                let done = node.propose(command, Caller::default()).await;
                done.expect("accepted");
            }
            let mut renewal = std::pin::pin!(node.renew_own(id));
            tokio::select! {
                biased;
                early = &mut renewal => panic!("the checkpoint was not undone: {early:?}"),
                () = std::future::ready(()) => {}
            }
            node.change_local(|machine| {
                machine.lessor.demote();
                machine.lessor.promote(now, Duration::ZERO);
                assert_eq!(machine.lessor.remaining(id, now), Some(300));
            });
            assert_eq!(renewal.await.expect("renewed"), 600);
            assert_eq!(
                node.query_local(|machine| machine.lessor.remaining(id, now)),
                Some(600)
            );
        })
        .await;
    }

    #[tokio::test]
    async fn expired_v2_keys_beyond_one_entry_are_a_backlog() {
        with_member("v2-backlog", async |node, clock| {
            // One entry expires four of these values.
            for number in 0..5 {
                let set = Command::V2(V2Request {
                    path: format!("/1/{number}"),
                    value: "v".repeat(1 << 20),
                    ttl: Some(10),
                    ..V2Request::default()
                });
                node.propose(set, Caller::default())
                    .await
                    .expect("accepted");
            }
            clock.advance(Duration::from_secs(60));
            assert!(expire_v2(node, node.term()).await);
            assert!(!expire_v2(node, node.term()).await);
        })
        .await;
    }

    #[tokio::test]
    async fn renewal_with_outdated_permissions_does_not_extend_the_lease() {
        with_member("leases-and-epochs", async |node, clock| {
            grant(node).await;
            clock.advance(Duration::from_secs(50));
            let root = || String::from("root");
            let add = AuthUserAddRequest {
                name: root(),
                ..Default::default()
            };
            let role = AuthUserGrantRoleRequest {
                user: root(),
                role: root(),
            };
            let enable = Command::AuthEnable(Default::default());
            for command in [
                Command::AuthUserAdd(add),
                Command::AuthUserGrantRole(role),
                enable,
            ] {
                node.propose(command, Caller::member())
                    .await
                    .expect("accepted");
            }
            let who = Who::Anonymous;
            let renewed = node.renew_for(LeaseId(7), Some(0), &who).await;
            assert!(matches!(
                renewed,
                Err(Error::Api(ApiError::AuthOldRevision))
            ));
            assert!(remaining(node) < Some(60), "{:?}", remaining(node));
        })
        .await;
    }

    #[tokio::test]
    async fn leader_does_not_hold_the_renewal_of_an_expired_lease() {
        with_member("leases-and-expiry", async |node, clock| {
            grant(node).await;
            // The first step counts as a pause of the leader, which postpones the expiry.
            for _ in 0..2 {
                clock.advance(Duration::from_secs(200));
                node.scan_leases();
            }
            let renewal = Renewal {
                id: 7,
                epoch: None,
                user: None,
            };
            let rejected = node.renew_here(&renewal).now_or_never();
            assert!(matches!(rejected, Some(Err(_))));
            let (renewed, ()) = tokio::join!(node.renew_own(LeaseId(7)), async {
                let expire =
                    Command::LeaseExpire(expired(node, node.clock().uptime(), Uptime::default()));
                node.propose_in(node.term(), expire).await.expect("revoked");
            });
            assert_eq!(renewed.expect("an answer"), 0);
        })
        .await;
    }

    #[tokio::test]
    async fn leader_does_not_list_the_keys_of_a_lease_for_other_members() {
        with_member("leases-and-keys", async |node, _| {
            grant(node).await;
            node.change_local(|machine| machine.lessor.attach(b"k", LeaseId(7)));
            let request = LeaseTimeToLiveRequest { id: 7, keys: true };
            let forwarded = node.time_to_live_here(&request).await;
            assert!(forwarded.expect("it leads").keys.is_empty());
            let mut memory = node.account().charge(Kind::Responses);
            let response = node.time_to_live(&Who::Member, request, &mut memory).await;
            assert_eq!(response.expect("it leads").keys, [b"k"]);
        })
        .await;
    }
}
