//! Early elections and leadership transfers.
//!
//! A leader whose process has died is replaced at once. The leader counts as dead if its connections have closed, its
//! address refuses new ones, and no other voter is connected to it. The voter with the longest log then campaigns. If
//! the leader is only silent, the election timeout applies. Mistaking a live leader for dead only costs an election,
//! because reads and writes need a quorum.
//!
//! If there is no leader and a majority is reachable, the voter with the longest log also campaigns without waiting for
//! openraft's timer. This happens when a cluster starts, and after a leader has become silent.
//!
//! A leader that begins a transfer accepts no more writes. If the target does not take over, the leader campaigns again.
//!
//! [`decide`] has the rules. This file asks the other members, and starts transfers and the election after a death.

use std::io;

use kv_api::error::{ApiError, Error, Unlisted};
use kv_api::kvpb::Ping;
use kv_text as text;
use openraft::raft::TransferLeaderRequest;
use openraft::vote::RaftLeaderId;
use tracing::info;

use super::{Node, decide};
use crate::peers::link::{Answer, Ask};
use crate::peers::wire::Lane;
use crate::timing::Timing;

/// How many times to check whether the leader's process has exited. An exiting process closes its sockets one by one.
const CHECKS: u32 = 20;

/// A member that lags by at most this many entries may become the leader or a voter. The cluster waits for it to catch
/// up, which takes only a moment.
pub(crate) const MAX_LAG_ENTRIES: u64 = 1000;

/// The same limit in bytes, because each entry can have megabytes.
const MAX_LAG_BYTES: usize = 64 << 20;

impl Node {
    /// Returns all possible targets for a leadership transfer, the best one first. Empty unless this member leads.
    pub fn successors(&self) -> Vec<u64> {
        let own = self.0.identity.member_id;
        let mut voters = self.progress();
        voters.retain(|&(id, _)| id != own && self.has_vote(id) && self.peers().is_active(id));
        decide::successors(voters)
    }

    /// Transfers the leadership, and returns once this member knows that `to` leads. Must be called on the leader.
    /// Fails without any effect if `to` is not ready to lead.
    pub async fn transfer_leader(&self, to: u64) -> Result<(), Error> {
        let inner = &self.0;
        if !self.leads() {
            return Err(ApiError::NotLeader.into());
        }
        if !self.has_vote(to) || !self.is_prepared(to).await {
            return Err(ApiError::BadLeaderTransferee.into());
        }

        info!(
            "local-member-id" = format!("{:x}", inner.identity.member_id),
            "transferee-member-id" = format!("{to:x}"),
            "leadership transfer starting"
        );
        let start = inner.clock.uptime();
        self.hand_over(to).await?;

        let mut views = self.leadership();
        let led = views.wait_for(|view| view.leader == to && !view.leads);
        match tokio::time::timeout(inner.timing.request(), led).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => return Err(ApiError::Stopped.into()),
            Err(_) => return Err(Unlisted::LeaderTransferTooLong.into()),
        }

        info!(
            "local-member-id" = format!("{:x}", inner.identity.member_id),
            "transferee-member-id" = format!("{to:x}"),
            took = %text::format_duration(inner.clock.uptime().saturating_sub(start)),
            "leadership transfer finished"
        );
        Ok(())
    }

    /// Returns true if the member is fit now, and has nearly all of this member's log.
    pub(crate) async fn is_prepared(&self, id: u64) -> bool {
        let link = self.links().to(id, Lane::Control);
        let asked = link.ask_within(Ask::Ping(Ping {}), self.timing().election);
        let Ok(Answer::Pong(pong)) = asked.await else {
            return false;
        };
        let is_near = self.is_near_log_end(pong.last.unwrap_or_default().index);
        decide::can_take_over(&pong, is_near)
    }

    /// Returns true if a member that has reached `index` can catch up with this member's log in a moment.
    pub(super) fn is_near_log_end(&self, index: u64) -> bool {
        let last = self.log_end().map_or(0, |end| end.index);
        last.saturating_sub(index) <= MAX_LAG_ENTRIES
            && self.log().bytes_after(index) <= MAX_LAG_BYTES
    }

    /// Begins a leadership transfer, without waiting for it.
    pub(crate) async fn hand_over(&self, to: u64) -> Result<(), ApiError> {
        let asked = self.raft().trigger().transfer_leader(to).await;
        asked.map_err(|_| ApiError::Stopped)
    }

    /// Called when the last connection from a member has closed.
    pub(crate) fn on_disconnect(&self, id: u64) {
        if id == self.view().leader && self.has_vote(self.identity().member_id) {
            let replace = self.clone().replace(id);
            self.tasks().spawn_consensus("replace leader", replace);
        }
    }

    async fn replace(self, gone: u64) {
        if !self.is_dead(gone).await {
            return;
        }
        let Some(before) = self.voters_before(gone).await else {
            return;
        };

        tokio::time::sleep(Timing::DELAY_PER_RANK * before).await;
        let vote = self.vote();
        let followed = vote.is_committed().then(|| *vote.leader_id().node_id());
        if !decide::replaces_dead_leader(gone, followed, self.stalls().is_slow()) {
            return;
        }

        info!(
            "local-member-id" = format!("{:x}", self.identity().member_id),
            leader = format!("{gone:x}"),
            "the leader process has stopped; starting an election"
        );

        // Start the election with a leadership transfer request, which normally only the leader sends. Voters then vote
        // despite recent contact with the leader. Reads and renewals stay safe, because they ask a quorum (`reads.rs`).
        let own = self.identity().member_id;
        let request = TransferLeaderRequest::new(vote, own, None);
        // openraft rejects the request if the vote has changed meanwhile, because another election has then begun.
        let _ = self.raft().handle_transfer_leader(request).await;
    }

    /// Returns true once the member's address refuses connections.
    async fn is_dead(&self, id: u64) -> bool {
        for _ in 0..CHECKS {
            let opened = tokio::time::timeout(Timing::DEATH_CHECK, self.links().open(id)).await;
            match opened {
                Ok(Ok(_)) | Err(_) => return false,
                Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
                Ok(Err(_)) => tokio::time::sleep(Timing::DEATH_CHECK / CHECKS).await,
            }
        }
        false
    }

    /// Pings the other voters until they confirm that the leader is gone, and returns how many of them campaign before
    /// this member. `None` if they do not confirm it: see [`decide::voters_before`].
    pub(crate) async fn voters_before(&self, gone: u64) -> Option<u32> {
        let own = self.identity().member_id;
        let mut others: Vec<u64> = self.raft().voter_ids().collect();
        let voters = others.len();
        others.retain(|id| *id != own && *id != gone);

        for _ in 0..CHECKS {
            let asked = others.iter().map(|id| {
                let link = self.links().to(*id, Lane::Control);
                async move {
                    (
                        *id,
                        link.ask_within(Ask::Ping(Ping {}), Timing::DEATH_CHECK)
                            .await,
                    )
                }
            });
            let answers = futures_util::future::join_all(asked).await;
            let pongs = answers.into_iter().filter_map(|(id, answer)| match answer {
                Ok(Answer::Pong(pong)) => Some((id, pong)),
                _ => None,
            });
            let pongs: Vec<_> = pongs.collect();

            let rank = decide::rank(own, self.log_end());
            if let Some(before) = decide::voters_before(rank, gone, voters, &pongs) {
                return Some(before);
            }

            tokio::time::sleep(Timing::DEATH_CHECK / CHECKS).await;
        }
        None
    }
}
