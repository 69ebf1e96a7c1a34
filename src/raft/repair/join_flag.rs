//! `--join`: a member without data asks a running cluster to add it. `node/joins.rs` has the leader's side.
//!
//! The member chooses a random ID, so no other member relies on votes or entries that it has lost. It repeats its
//! request until the leader adds or rejects it. The request is idempotent, so a lost response does no harm.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use kv_api::etcdserverpb::Member;
use kv_api::kvpb::Join;
pub use kv_api::kvpb::joined::Obstacle;
use kv_base::Fault;
use kv_net::Url;
use kv_runtime::clock::Clock;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::Joining;
use crate::identity::Identity;
use crate::peers::link::{Answer, Ask};
use crate::peers::wire::Lane;
use crate::start::initial::{Initial, InitialState};
use crate::start::newcomer::{LOG_INTERVAL, MAX_PAUSE, MIN_PAUSE, Newcomer, wait_for_disk};

/// A running cluster, as one of its members describes it.
pub struct Roster {
    pub cluster_id: u64,
    pub members: Vec<Member>,
}

/// Asks the addresses of `--join` for their cluster.
pub type Locate<'a> = dyn Fn() -> BoxFuture<'a, Result<Roster, Obstacle>> + Send + Sync + 'a;

/// Returns this member's identity once the cluster has added it. Waits without a timeout.
///
/// `admitted` is the identity of an earlier start that has received no data. It stays unless the cluster has removed it.
pub(super) async fn join(
    initial: &Initial,
    admitted: Option<Identity>,
    locate: &Locate<'_>,
    clock: &dyn Clock,
    joining: &Joining<'_, '_>,
) -> Result<Identity, Fault> {
    let mut joiner = Joiner {
        initial,
        clock,
        joining,
        admitted,
        id: fastrand::u64(1..u64::MAX),
        has_waited: joining.wait.is_zero() || admitted.is_some(),
    };
    let start = Instant::now();
    let mut log_at = start;
    loop {
        match async { joiner.attempt(locate().await?).await }.await {
            Ok(own) => return Ok(own),
            Err(Obstacle::Rejected(reason)) => {
                return Err(Fault::CannotJoin(format!("cannot join: {reason}")));
            }
            Err(Obstacle::Wait(reason)) if Instant::now() >= log_at => {
                log_at = Instant::now() + LOG_INTERVAL;
                warn!(reason, "cannot join the cluster yet; trying again");
            }
            Err(Obstacle::Wait(_)) => {}
        }
        sleep((start.elapsed() / 10).clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
}

struct Joiner<'j, 'a, 'b> {
    initial: &'j Initial,
    clock: &'j dyn Clock,
    joining: &'j Joining<'a, 'b>,
    admitted: Option<Identity>,
    /// The member ID that this member asks for.
    id: u64,
    /// True once `--wait-for-disk` has passed, or if the disk is known to be mounted.
    has_waited: bool,
}

impl Joiner<'_, '_, '_> {
    async fn attempt(&mut self, roster: Roster) -> Result<Identity, Obstacle> {
        let urls = self.initial.advertise_peer_urls.iter().map(Url::to_string);
        let peer_urls = Vec::from_iter(urls);
        let former = roster.members.iter().find(|member| {
            let has_run = !member.client_ur_ls.is_empty();
            has_run && member.peer_ur_ls.iter().any(|url| peer_urls.contains(url))
        });
        if let Some(former) = former.filter(|_| !self.has_waited) {
            self.has_waited = true;
            wait_for_disk(former.id, self.joining.wait).await;
        }
        let own = Identity {
            cluster_id: roster.cluster_id,
            member_id: self.id,
        };
        let members = roster.members.into_iter();
        let members = Vec::from_iter(members.map(|member| (member.id, member.peer_ur_ls)));
        let connect = self.joining.connect;
        if let Some(admitted) = self.admitted.take() {
            let others = Newcomer::new(admitted, members.clone(), connect.clone());
            if !others.is_rejected(admitted).await {
                return Ok(admitted);
            }
        }
        let newcomer = Arc::new(Newcomer::new(own, members, connect.clone()));
        let join = Join {
            name: self.initial.name.clone(),
            peer_urls,
            wall_time_ms: self.clock.wall_ms(),
        };
        // Serve the peer port during the request, because the leader checks that it reaches this member.
        let (send, answer) = oneshot::channel();
        let asking = newcomer.clone();
        let asked = async move {
            let _decided = asking.decided.drop_guard_ref();
            send.send(ask_leader(&asking, join).await).ok();
            Ok(InitialState::Existing(Some(own)))
        };
        let served = (self.joining.receive)(newcomer, asked.boxed()).await;
        served.map_err(Obstacle::Rejected)?;
        answer.await.expect("sent before the decision")?;
        info!(
            "cluster-id" = format!("{:x}", own.cluster_id),
            "local-member-id" = format!("{:x}", own.member_id),
            "this member has joined the cluster and receives all data from the other members"
        );
        Ok(own)
    }
}

/// Sends the request to all members, because the leader is unknown.
async fn ask_leader(newcomer: &Newcomer, join: Join) -> Result<(), Obstacle> {
    let mut answers = newcomer.ask_all(newcomer.identity(), Lane::Control, Ask::Join(join));
    let (mut from_leader, mut failures) = (None, Vec::new());
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(Answer::Joined(joined)) if joined.obstacle.is_none() => return Ok(()),
            // Wait for the other responses: this one may be from a deposed leader.
            Ok(Answer::Joined(joined)) => from_leader = joined.obstacle,
            Ok(Answer::Refusal(refusal)) if refusal.removed => {
                let reason = "the cluster has removed this member while it joined; start it again";
                return Err(Obstacle::Rejected(reason.into()));
            }
            Ok(Answer::Refusal(refusal)) => failures.push(refusal.reason),
            Ok(_) => failures.push("unexpected response".into()),
            Err(error) => failures.push(error.to_string()),
        }
    }
    Err(from_leader.unwrap_or_else(|| {
        Obstacle::Wait(format!(
            "no leader answers ({}); a majority of the members must run, and this member must reach {}",
            failures.join("; "),
            newcomer.other_urls()
        ))
    }))
}
