//! A leader that is certainly gone is replaced at once, not after a silence.
//!
//! Its connections have ended, its address refuses new ones, and no other voter is connected to it: the process
//! is dead, and the voter with the longest log asks for votes. Silence alone never counts; then the election
//! time-out decides as always. A mistake here costs an election and nothing else, for reads and writes rest on
//! majorities.
//!
//! Where nobody leads and a majority is there, at the start of a cluster or after a silence, the voter with the
//! longest log does not wait for its time-out either.
//!
//! A leader that hands over takes no writes any more, and openraft never lets it go back on that. So it insists
//! until another member leads, be it the chosen one or not.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tracing::info;
use tracing::warn;

use super::Node;
use super::leaders;
use crate::error::ApiError;
use crate::error::Error;
use crate::error::Unlisted;
use crate::proto::kvpb::LogId;
use crate::proto::kvpb::Ping;
use crate::raft::peers::link::Answer;
use crate::raft::peers::link::Ask;
use crate::raft::peers::wire::Lane;
use crate::raft::role::Route;
use crate::util::clock::Uptime;
use crate::util::text;

/// How often it is checked whether the leader is dead, and the pause in between. A process that ends closes its sockets
/// one by one, and 100 ms are enough for all of them.
const CHECKS: usize = 20;
const CHECK_PAUSE: Duration = Duration::from_millis(5);

/// How long one check may take, which is a round trip: to the address of the leader, or to another voter.
const CHECK_LIMIT: Duration = Duration::from_millis(100);

/// How long each voter gives the one before it to be elected.
const TURN_PER_VOTER: Duration = Duration::from_millis(60);

/// Entries that a member may lack and still be handed the leadership, or a vote: it is sent them within moments, and
/// until then the others wait for it.
pub const ENTRIES_NEARLY_THERE: u64 = 1000;

/// Whoever has more of the log is elected first, and of equals the one with the smaller id.
type Rank = ((u64, u64), Reverse<u64>);

fn rank(id: u64, last: Option<LogId>) -> Rank {
    let last = last.map_or((0, 0), |last| (last.term, last.index));
    (last, Reverse(id))
}

impl Node {
    /// The voter that is best prepared to lead in this member's place, if this one leads.
    pub fn successor(&self) -> Option<u64> {
        self.successors().first().copied()
    }

    /// All voters that could, the best one first.
    pub(super) fn successors(&self) -> Vec<u64> {
        let (own, peers) = (self.0.identity.member_id, &self.0.peers);
        let progress: BTreeMap<u64, u64> = self.progress().into_iter().collect();
        let voters = self.0.raft.voter_ids();
        let mut others: Vec<u64> = voters
            .filter(|id| *id != own && progress.contains_key(id) && peers.is_active(*id))
            .collect();
        others.sort_by_cached_key(|id| Reverse((!peers.is_disk_low(*id), progress[id], *id)));
        others
    }

    /// Hands the leadership to another voter, and returns once this member knows it leads. Must be called on
    /// the leader. A voter that is not ready to lead is refused, and nothing happens.
    pub async fn transfer_leader(&self, to: u64) -> Result<(), Error> {
        let inner = &self.0;
        if self.leading_term().is_none() {
            return Err(ApiError::NotLeader.into());
        }
        let votes = || inner.raft.voter_ids().any(|id| id == to);
        // It may be removed while it answers, and openraft would wait for it for ever.
        if !votes() || !self.is_prepared(to).await || !votes() {
            return Err(ApiError::BadLeaderTransferee.into());
        }
        info!(
            "local-member-id" = format!("{:x}", inner.identity.member_id),
            "transferee-member-id" = format!("{to:x}"),
            "leadership transfer starting"
        );
        let start = inner.clock.uptime();
        self.hand_over(to).await?;
        let mut route = inner.role.route();
        let led =
            route.wait_for(|route| matches!(route, Route::To { leader, .. } if *leader == to));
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

    /// Notes that this member hands over in `term`. False if it was known.
    fn note_handover(&self, term: u64) -> bool {
        self.0.handed_over_in.swap(term, Ordering::Relaxed) != term
    }

    /// Returns true while this member leads, and has asked another one to take over. That one may lead by now.
    pub(super) fn is_handing_over(&self) -> bool {
        let term = self.0.handed_over_in.load(Ordering::Relaxed);
        self.leading_term() == Some(term)
    }

    /// Returns true if the member answers, makes progress, and has nearly all of this one's log.
    pub(in crate::raft) async fn is_prepared(&self, id: u64) -> bool {
        let link = self.links().to(id, Lane::Control);
        let asked = link.ask_within(Ask::Ping(Ping {}), self.timing().election);
        let Ok(Answer::Pong(pong)) = asked.await else {
            return false;
        };
        let index = |last: Option<LogId>| last.map_or(0, |last| last.index);
        !pong.slow && index(pong.last) + ENTRIES_NEARLY_THERE >= index(self.log_end())
    }

    /// Has another member lead in place of this one.
    pub(in crate::raft) async fn hand_over(&self, to: u64) -> Result<(), ApiError> {
        let term = self.leading_term().ok_or(ApiError::NotLeader)?;
        if self.note_handover(term) {
            self.0.tasks.spawn_consensus(self.clone().insist(term));
        }
        let asked = self.raft().trigger().transfer_leader(to).await;
        asked.map_err(|_| ApiError::Stopped)
    }

    /// Asks whoever is best prepared by then, until another member leads: the chosen one may have ended, or never
    /// have heard of it.
    async fn insist(self, term: u64) {
        let (mut reports, start) = (self.raft().server_metrics(), self.clock().uptime());
        loop {
            let over = reports.wait_until(|report| leaders::leading_term(report) != Some(term));
            let over = tokio::time::timeout(self.timing().election, over);
            if over.await.is_ok() || self.is_replaced_since(start) {
                return;
            }
            let Some(to) = self.successor() else {
                continue;
            };
            warn!(
                "transferee-member-id" = format!("{to:x}"),
                "leadership transfer has not completed; requesting it again"
            );
            if self.raft().trigger().transfer_leader(to).await.is_err() {
                return;
            }
        }
    }

    /// Returns true if another member has spoken as the leader since `start`, when this one led. While the disk hangs,
    /// openraft takes no note of that: it has to save the vote first.
    pub(super) fn is_replaced_since(&self, start: Uptime) -> bool {
        self.0.role.heard_any() > Some(start)
    }

    /// Asks for votes if nobody leads, a majority answers and this member is the first in line; at most once in half an
    /// election time-out, and in a whole one while votes may still come. `campaigned` is when it did last.
    pub(in crate::raft) async fn campaign(&self, campaigned: &mut Option<Uptime>) {
        if self.is_given_up() {
            return;
        }
        let now = self.clock().uptime();
        let election = self.timing().election;
        // The others refuse their votes for one election timeout after their last heartbeat. The quarter on top is the
        // delay after which the first of two followers of etcd campaigns, on average.
        let silence = self.0.role.heard().map(|at| now.saturating_sub(at));
        if silence.is_some_and(|silence| silence < election + election / 4) {
            return;
        }
        let state = self.raft().server_metrics().borrow_watched().state;
        let pause = match state {
            // Votes take their time on slow disks, and another election would drop them.
            ServerState::Candidate => election,
            _ => election / 2,
        };
        if campaigned.is_some_and(|last| now.saturating_sub(last) < pause) {
            return;
        }
        let own = self.identity().member_id;
        let voters: Vec<u64> = self.raft().voter_ids().collect();
        let mut there = self.peers().active();
        // A silent leader still counts as active until a ping times out.
        let silent_leader = silence.map(|_| self.leader());
        there.retain(|(id, _)| voters.contains(id) && Some(*id) != silent_leader);
        let mine = rank(own, self.log_end());
        let first = there.iter().all(|(id, last)| rank(*id, *last) < mine);
        // Each is asked first: it may know that this cluster was given up.
        let are_asked = voters
            .iter()
            .all(|id| *id == own || self.peers().is_asked(*id));
        if voters.len() > 1
            && voters.contains(&own)
            && are_asked
            && first
            && (there.len() + 1) * 2 > voters.len()
        {
            *campaigned = Some(now);
            // Refused by those who have heard a leader lately.
            let _ = self.raft().trigger().elect(true).await;
        }
    }

    /// The last connection from a member has ended.
    pub(in crate::raft) fn note_gone(&self, id: u64) {
        if id == self.leader() && self.has_vote(self.identity().member_id) {
            self.0.tasks.spawn_consensus(self.clone().replace(id));
        }
    }

    async fn replace(self, gone: u64) {
        if !self.is_dead(gone).await {
            return;
        }
        let Some(before) = self.voters_before(gone).await else {
            return;
        };
        tokio::time::sleep(TURN_PER_VOTER * before).await;
        if self.leader() != gone {
            return;
        }
        info!(
            "local-member-id" = format!("{:x}", self.identity().member_id),
            leader = format!("{gone:x}"),
            "the leader process has stopped; starting an election"
        );
        // Otherwise only the leader sends this request. With it, voters grant their votes although they have heard the
        // leader lately. That is safe because nothing relies on the leader being alone in that time: reads ask a
        // majority each time (`ReadPolicy::ReadIndex`), and a new leader extends every lease by an election time-out,
        // which covers what the old one may have renewed. Reads that rely on a leader lease would not be safe with it.
        let own = self.identity().member_id;
        let request = TransferLeaderRequest::new(self.vote(), own, None);
        // Refused if the vote has changed meanwhile, which is as good.
        let _ = self.raft().handle_transfer_leader(request).await;
    }

    /// Returns true once the member's address refuses connections.
    async fn is_dead(&self, id: u64) -> bool {
        for _ in 0..CHECKS {
            let opened = tokio::time::timeout(CHECK_LIMIT, self.links().open(id)).await;
            match opened {
                Ok(Ok(_)) | Err(_) => return false,
                Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
                Ok(Err(_)) => tokio::time::sleep(CHECK_PAUSE).await,
            }
        }
        false
    }

    /// How many of the other voters should be elected rather than this one; `None` if one of them is still
    /// connected to the leader.
    async fn voters_before(&self, gone: u64) -> Option<u32> {
        let own = self.identity().member_id;
        let voters = self.raft().voter_ids();
        let others: Vec<u64> = voters.filter(|id| *id != own && *id != gone).collect();
        for _ in 0..CHECKS {
            let asked = others.iter().map(|id| {
                let link = self.links().to(*id, Lane::Control);
                async move { (*id, link.ask_within(Ask::Ping(Ping {}), CHECK_LIMIT).await) }
            });
            let answers = futures_util::future::join_all(asked).await;
            let pongs = answers.into_iter().filter_map(|(id, answer)| match answer {
                Ok(Answer::Pong(pong)) => Some((id, pong)),
                _ => None,
            });
            let pongs: Vec<_> = pongs.collect();
            if pongs.iter().all(|(_, pong)| pong.leader != gone) {
                let mine = rank(own, self.log_end());
                let before = pongs
                    .iter()
                    .filter(|(id, pong)| rank(*id, pong.last) > mine);
                return Some(before.count() as u32);
            }
            tokio::time::sleep(CHECK_PAUSE).await;
        }
        None
    }
}
