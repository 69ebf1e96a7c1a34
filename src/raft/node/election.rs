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

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use kv_api::error::{ApiError, Error, Unlisted};
use kv_api::kvpb::{LogId, Ping, Pong};
use kv_base::Uptime;
use kv_text as text;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use openraft::vote::RaftLeaderId;
use tracing::info;

use super::Node;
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

/// The order in which voters campaign: the most up-to-date log first, then the smaller ID.
type Rank = ((u64, u64), Reverse<u64>);

fn rank(id: u64, last: Option<LogId>) -> Rank {
    let last = last.map_or((0, 0), |last| (last.term, last.index));
    (last, Reverse(id))
}

impl Node {
    /// Returns all possible targets for a leadership transfer, the best one first. Empty unless this member leads.
    pub fn successors(&self) -> Vec<u64> {
        let own = self.0.identity.member_id;
        let peers = &self.0.peers;
        let progress: BTreeMap<u64, u64> = self.progress().into_iter().collect();
        let voters = self.0.raft.voter_ids();
        let mut others: Vec<u64> = voters
            .filter(|id| *id != own && progress.contains_key(id) && peers.is_active(*id))
            .collect();
        others.sort_by_key(|id| Reverse((progress[id], *id)));
        others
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
        !pong.unfit && self.is_near_log_end(pong.last.unwrap_or_default().index)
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

    /// Campaigns if a majority responds and this member has the highest rank. Called while there is no live leader.
    /// `campaigned` is the time of the last attempt. Attempts are half an election timeout apart, or a whole timeout if
    /// this member is already a candidate.
    pub(crate) async fn campaign(&self, campaigned: &mut Option<Uptime>) {
        if self.0.role.abstains.load(Ordering::Relaxed) {
            return;
        }

        let now = self.clock().uptime();
        let election = self.timing().election;

        let contact = *self.0.role.contact.lock();
        let contact = contact.filter(|(id, _)| *id == self.view().leader);
        let silence = contact.map(|(_, at)| now.saturating_sub(at));
        if silence.is_some_and(|silence| silence < self.timing().early_campaign()) {
            return;
        }

        let state = self.raft().server_metrics().borrow_watched().state;
        let pause = match state {
            // A candidate waits longer before it campaigns again: votes take long on slow disks, and a new election
            // would discard them.
            ServerState::Candidate => election,
            _ => election / 2,
        };
        if campaigned.is_some_and(|last| now.saturating_sub(last) < pause) {
            return;
        }

        let own = self.identity().member_id;
        let voters: Vec<u64> = self.raft().voter_ids().collect();
        let mut reachable = self.peers().active();
        // Do not count a silent leader as reachable, although it stays in the list of active peers until a ping times
        // out.
        let silent_leader = contact.map(|(id, _)| id);
        reachable.retain(|(id, _)| voters.contains(id) && Some(*id) != silent_leader);

        // Do not wait for a voter that will not campaign. While a cluster starts, a voter's report of whom it reaches is
        // outdated too quickly, and two members would campaign at once.
        let stays_out = |pong: &Pong| {
            let reached = voters
                .iter()
                .filter(|id| **id == own || pong.reached.contains(id));
            let is_isolated = (reached.count() + 1) * 2 <= voters.len();
            pong.abstains || (is_isolated && silent_leader.is_some())
        };
        let mut rivals = reachable
            .iter()
            .filter(|(id, _)| !self.peers().reports(*id, stays_out));

        let mine = rank(own, self.log_end());
        let ranks_first = rivals.all(|(id, last)| rank(*id, *last) < mine);
        let votes_with_others = voters.len() > 1 && voters.contains(&own);
        let reaches_majority = (reachable.len() + 1) * 2 > voters.len();
        if votes_with_others && ranks_first && reaches_majority {
            *campaigned = Some(now);
            // Campaign with a pre-vote. Voters that have had recent contact with a leader reject it.
            let _ = self.raft().trigger().elect(true).await;
        }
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
        let still_follows = vote.is_committed() && *vote.leader_id().node_id() == gone;
        if !still_follows || self.stalls().is_slow() {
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

    /// Counts the voters with a higher rank than this member. `None` unless a majority has lost the leader, and no voter
    /// that answers is still connected to it. An isolated member would otherwise depose a healthy leader on its return.
    pub(crate) async fn voters_before(&self, gone: u64) -> Option<u32> {
        let own = self.identity().member_id;
        let mut others: Vec<u64> = self.raft().voter_ids().collect();
        let majority = others.len() / 2 + 1;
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

            let has_majority = pongs.len() + 1 >= majority;
            let all_lost_leader = pongs.iter().all(|(_, pong)| pong.leader != gone);
            if has_majority && all_lost_leader {
                let mine = rank(own, self.log_end());
                let before = pongs
                    .iter()
                    .filter(|(id, pong)| rank(*id, pong.last) > mine);
                return Some(before.count() as u32);
            }

            tokio::time::sleep(Timing::DEATH_CHECK / CHECKS).await;
        }
        None
    }
}
