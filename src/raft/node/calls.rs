//! What a member is asked for: to have a command agreed on, and to say when a read may be served.
//!
//! Whoever asks hears in time, and in etcd's words, if nothing comes of it.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::impls::OneshotResponder;
use prost::Message;
use tokio::sync::oneshot;

use super::Node;
use super::reads;
use crate::auth::Caller;
use crate::error::ApiError;
use crate::error::Error;
use crate::error::Succeeded;
use crate::error::Unlisted;
use crate::machine::Command;
use crate::machine::Reply;
use crate::machine::Unfilled;
use crate::machine::command;
use crate::mvcc;
use crate::net::memory::BUDGET;
use crate::net::memory::Charge;
use crate::net::memory::Kind;
use crate::net::memory::SMALL_BYTES;
use crate::raft::log::entry;
use crate::raft::log::entry::Batch;
use crate::raft::propose::queue::Pending;
use crate::util::metrics;
use crate::util::task::boxed;
use crate::util::turns::Permit;

/// Entries that may be committed and not yet applied before new proposals are refused, as many as in etcd.
const MAX_BACKLOG: u64 = 5000;

impl Node {
    /// Puts a command into the log and answers with what it came to on this member.
    pub async fn propose(&self, command: Command, caller: Caller) -> Result<Reply, Error> {
        let mut memory = self.0.limits.memory.charge(Kind::Responses);
        self.propose_for(command, caller, &mut memory).await
    }

    /// The same for a client. `memory` then covers the reply.
    pub async fn propose_for(
        &self,
        command: Command,
        caller: Caller,
        memory: &mut Charge,
    ) -> Result<Reply, Error> {
        let permits = &self.0.limits.heavy_writes;
        let permit = match &command {
            Command::Txn(txn) => self.turn_to_run(txn, permits).await?,
            _ => None,
        };
        let submitted = match permit {
            None => self.submit(command, caller).await,
            permit => Box::pin(self.submit_with(permit, command, caller)).await,
        };
        let Unfilled { mut reply, ranges } = submitted?;
        if !ranges.is_empty() {
            // Boxed, so that other calls do not carry the room for it.
            let mut found = Box::pin(self.read_reply(ranges, memory)).await;
            if let (Err(Error::Status(status)), Reply::Txn(txn)) = (&mut found, &reply)
                && let Some(header) = txn.header.filter(|_| txn.succeeded)
            {
                Succeeded(header.revision).attach(status);
            }
            reply.fill(found?);
        }
        Ok(reply)
    }

    /// Submits a command that is applied even if the client cancels the call. Until then, it keeps `permit`.
    async fn submit_with(
        &self,
        permit: Permit,
        command: Command,
        caller: Caller,
    ) -> Result<Unfilled, Error> {
        let node = self.clone();
        let submitted = self.0.tasks.tracker.spawn(boxed(async move {
            let submitted = node.submit(command, caller);
            let submitted = node.0.tasks.stop.run_until_cancelled(submitted).await;
            drop(permit);
            submitted
        }));
        let submitted = submitted.await.ok().flatten();
        submitted.unwrap_or_else(|| Err(ApiError::Stopped.into()))
    }

    async fn submit(&self, command: Command, caller: Caller) -> Result<Unfilled, Error> {
        let inner = &self.0;
        if inner.tasks.stop.is_cancelled() {
            return Err(ApiError::Stopped.into());
        }
        let applied = inner.state.index();
        // Revoking leases makes room, so it is refused later.
        let most = match command {
            Command::LeaseRevoke(_) => 2 * MAX_BACKLOG,
            _ => MAX_BACKLOG,
        };
        if inner.log.committed().saturating_sub(applied) > most {
            return Err(ApiError::TooManyRequests.into());
        }
        if self.lacks_space() && command::cost(&command) > 0 {
            return Err(ApiError::NoSpace.into());
        }
        if BUDGET.is_full() && command::cost(&command) > 0 {
            return Err(ApiError::TooManyRequests.into());
        }
        let loaded = tokio::time::timeout(inner.timing.request(), self.load_stored(&command));
        loaded.await.map_err(|_| ApiError::Timeout)??;
        let kept = (command::kept(&command) as usize).saturating_mul(inner.max_request_bytes);
        let proposal = inner.requests.proposal(command, caller);
        let length = proposal.request.as_ref().map_or(0, Message::encoded_len);
        if length > inner.max_request_bytes {
            return Err(ApiError::RequestTooLarge.into());
        }
        let written = length + kept.min(mvcc::values::MOST_BYTES);
        let _in_flight = inner.log.sole_voter.in_flight();
        let (waiter, answer) = oneshot::channel();
        let start = inner.clock.uptime();
        let done = tokio::time::timeout(inner.timing.request(), async {
            // Both the queue and this call hold the charge, because a cancelled proposal stays in the queue.
            let mut memory = None;
            if written >= SMALL_BYTES {
                let mut charge = inner.limits.memory.charge(Kind::Proposals);
                let bytes = written.min(BUDGET.share(Kind::Proposals) / 2);
                if let Err(error) = charge.wait(bytes).await {
                    return Some(Err(error.into()));
                }
                memory = Some(Arc::new(charge));
            }
            let pending = Pending {
                proposal,
                waiter,
                memory: memory.clone(),
            };
            inner.queues.proposals.send(pending).await.ok()?;
            // Who is removed may never hear what became of it. An answer that has come by then still counts.
            inner.removed.run_until_cancelled(answer).await?.ok()
        });
        let result = match done.await {
            Ok(Some(result)) => return result,
            Ok(None) => ApiError::Stopped.into(),
            Err(_) => inner.leaders.timed_out(start),
        };
        metrics::PROPOSALS_FAILED.inc();
        Err(result)
    }

    /// Puts a command into the log that is right only while this member leads in `term`, and returns once it is
    /// applied here. If another leader came first, it never is.
    pub async fn propose_in(&self, term: u64, command: Command) -> Result<(), Error> {
        let batch = Batch::new(vec![self.0.requests.proposal(command, Caller::member())]);
        let (responder, result) = OneshotResponder::new_pair();
        let write = self.0.raft.write(batch).with_leader(entry::leader_id(term));
        let written = async {
            write.responder(responder).await.ok()?;
            result.await.ok()
        };
        match tokio::time::timeout(self.0.timing.request(), written).await {
            Ok(Some(Ok(_))) => Ok(()),
            Ok(Some(Err(_))) => Err(ApiError::LeaderChanged.into()),
            Ok(None) => Err(ApiError::Stopped.into()),
            Err(_) => Err(ApiError::Timeout.into()),
        }
    }

    /// Returns once a linearizable read may be served from this member.
    pub async fn read_index(&self) -> Result<(), Error> {
        let inner = &self.0;
        if inner.tasks.stop.is_cancelled() {
            return Err(ApiError::Stopped.into());
        }
        if self.misses_entries() {
            return Err(Unlisted::DiskFull.into());
        }
        // Every acknowledged write is committed, and a sole voter has committed it itself. It raises `committed` before it
        // applies the entry, and before it sends the commit to a learner (`peers/network.rs`). It stops being the sole
        // voter before another leader can exist. So the order of these two lines makes `committed` cover all such writes.
        let alone = self.leads_alone();
        let committed = inner.log.committed();
        if alone && inner.state.index() >= committed {
            return Ok(());
        }
        let done = tokio::time::timeout(inner.timing.request(), async {
            if alone {
                let mut applied = self.applied();
                let reached = applied.wait_for(|it| it.index >= committed);
                let reached = inner.tasks.stop.run_until_cancelled(reached).await?;
                return reached.ok().map(drop);
            }
            let (read, released) = oneshot::channel();
            inner.queues.reads.send(read).await.ok()?;
            inner.removed.run_until_cancelled(released).await?.ok()
        });
        match done.await {
            Ok(Some(())) => Ok(()),
            Ok(None) => Err(ApiError::Stopped.into()),
            Err(_) => {
                metrics::READ_INDEXES_FAILED.inc();
                Err(ApiError::Timeout.into())
            }
        }
    }

    /// Returns true if a majority has followed this member a moment ago, by a clock that runs on while the process
    /// sleeps. Its lead is beyond doubt then, unless it gives it away, as openraft does for one that was removed; or
    /// the others take it for dead, and replace it at once. Then their connections have ended.
    pub(in crate::raft) fn is_followed(&self) -> bool {
        let own = self.0.identity.member_id;
        let voters: Vec<u64> = self.0.raft.voter_ids().collect();
        let is_here = |id: &&u64| **id == own || self.0.peers.is_connected(**id);
        self.0.leaders.live() == own
            && !self.is_handing_over()
            && voters.contains(&own)
            && voters.iter().filter(is_here).count() > voters.len() / 2
    }

    /// Makes sure that this member leads, and returns the last entry that it has to apply for that. A majority is asked
    /// unless it has followed a moment ago.
    pub(super) async fn confirm_leadership(&self) -> Result<u64, Error> {
        if self.is_followed() {
            return Ok(self.0.log.committed());
        }
        let confirmed = reads::read_index(&self.0.raft, &self.0.links);
        let confirmed = tokio::time::timeout(self.0.timing.election, confirmed).await;
        match confirmed {
            Ok(Ok(index)) => Ok(index.max(self.0.log.committed())),
            Ok(Err(_)) | Err(_) => Err(ApiError::NoLeader.into()),
        }
    }

    /// True if this member leads and needs nobody else for a majority.
    fn leads_alone(&self) -> bool {
        self.0.role.is_established() && self.0.log.is_sole_voter()
    }

    /// True if something is committed that is not applied here.
    pub(super) fn is_behind(&self) -> bool {
        self.0.state.index() < self.0.log.committed()
    }

    /// Returns once everything up to `index` is applied.
    pub(super) async fn apply_until(&self, index: u64) {
        let mut applied = self.applied();
        // An error means that the member stops, which whoever asks will notice.
        let _ = applied.wait_for(|it| it.index >= index).await;
    }

    /// The same, but waits no longer than a lease can do without an answer.
    pub(super) async fn apply_soon(&self, index: u64) {
        let limit = self.0.timing.election / 2;
        self.apply_within(limit, index, &self.0.missed_soon).await;
    }

    /// The same, but waits at most for `limit`. After one wait in vain, which is noted in `missed`, nobody else waits,
    /// because the requests of a stream would add up their waits.
    pub(super) async fn apply_within(&self, limit: Duration, index: u64, missed: &AtomicU64) {
        // True until everything is applied that a request has waited for in vain.
        if self.0.state.index() < missed.load(Ordering::Relaxed) {
            return;
        }
        let applied = tokio::time::timeout(limit, self.apply_until(index));
        if applied.await.is_err() {
            missed.fetch_max(index, Ordering::Relaxed);
        }
    }
}
