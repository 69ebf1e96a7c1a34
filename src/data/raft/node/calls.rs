//! The operations of a node: proposing a command, waiting until a linearizable read can be served, and asking the leader.
//!
//! All have a timeout and fail with etcd's errors.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::{AlarmRequest, AlarmType};
use kv_api::kvpb::member_change::Change;
use kv_api::kvpb::{MemberChange, Proposal};
use kv_metrics as metrics;
use kv_overload::{Charge, Kind};
use kv_state::auth::Caller;
use kv_state::machine::{Command, Machine, Reply, Unfilled, command, follow};
use openraft::impls::OneshotResponder;
use prost::Message;
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::{Node, leaders, members, reads};
use crate::log::entry;
use crate::log::entry::ProposalBatch;
use crate::peers::link::{Answer, Ask};
use crate::peers::wire::Lane;
use crate::propose::Pending;
use crate::role::Route;

/// New proposals are rejected if more entries than this are committed but not applied. The limit is etcd's.
const MAX_BACKLOG: u64 = 5000;

/// Rejections are logged once in this many seconds.
const WARNING_SECONDS: u64 = 10;

/// The pause before a request is retried, because no leader has handled it. A leader change ends the pause early.
const LEADER_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A smaller proposal is not charged: the charge of its call covers it.
const SMALL_PROPOSAL_BYTES: usize = 4 << 10;

/// Counts a proposal as pending. As in etcd, it has failed if its call ends without a result, also if the client gives up.
struct InFlight {
    has_result: bool,
}

impl InFlight {
    fn begin() -> InFlight {
        metrics::PROPOSALS_PENDING.inc();
        InFlight { has_result: false }
    }

    fn complete(mut self) {
        self.has_result = true;
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        metrics::PROPOSALS_PENDING.dec();
        if !self.has_result {
            metrics::PROPOSALS_FAILED.inc();
        }
    }
}

impl Node {
    /// Proposes a command that needs no stored values, and returns its result once this member has applied it.
    pub(crate) async fn propose(&self, command: Command, caller: Caller) -> Result<Reply, Error> {
        self.admit(&command)?;
        let mut memory = self.account().charge(Kind::Requests);
        let proposal = self.build_proposal(command, caller, &mut memory)?;
        Ok(self.submit(proposal, memory, 0).await?.reply)
    }

    /// Raises an alarm for a member. Member ID 0 stands for the whole cluster.
    pub async fn raise_alarm(&self, kind: AlarmType, member_id: u64) {
        let alarm = Command::Alarm(AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id,
            alarm: kind as i32,
        });
        if let Err(error) = self.propose(alarm, Caller::member()).await {
            warn!(error = %error, "failed to raise alarm");
        }
    }

    /// Fails if this member is stopping, is too far behind, or lacks the disk space for the command.
    pub fn admit(&self, command: &Command) -> Result<(), ApiError> {
        let inner = &self.0;
        if inner.tasks.stop.is_cancelled() {
            return Err(ApiError::Stopped);
        }
        if self.has_backlog(command) {
            return Err(ApiError::TooManyRequests);
        }
        if self.lacks_space() && command::cost(command) > 0 {
            return Err(ApiError::NoSpace);
        }
        Ok(())
    }

    /// Returns true if a command must be rejected, because too many entries wait to be applied.
    fn has_backlog(&self, command: &Command) -> bool {
        // Revoking a lease frees resources, so revocations have a higher limit.
        let is_revocation = matches!(command, Command::LeaseRevoke(_));
        let most = MAX_BACKLOG * if is_revocation { 2 } else { 1 };
        let applied = self.0.state.index();
        let has_backlog = self.0.log.committed().saturating_sub(applied) > most;
        if has_backlog {
            self.log_rejection(
                "more than 5000 committed entries are not applied yet; no flag sets this limit: check the disk and the CPU of this member",
            );
        }
        has_backlog
    }

    /// Logs the limit behind a rejection. The error cannot name it, because its text is etcd's.
    pub fn log_rejection(&self, limit: &str) {
        static LAST_PERIOD: AtomicU64 = AtomicU64::new(u64::MAX);
        let period = self.0.clock.uptime().0.as_secs() / WARNING_SECONDS;
        if LAST_PERIOD.swap(period, Ordering::Relaxed) != period {
            warn!("rejecting writes with \"too many requests\": {limit}");
        }
    }

    /// Returns the proposal for a command, and charges it to `memory`. Fails if it is too large.
    pub fn build_proposal(
        &self,
        command: Command,
        caller: Caller,
        memory: &mut Charge,
    ) -> Result<Proposal, ApiError> {
        let inner = &self.0;
        let decoded = match &command {
            Command::Txn(request) => request.allocated_bytes(),
            _ => 0,
        };
        let is_step = matches!(command, Command::Follow(_));
        let extra = if is_step {
            follow::EXTRA_REQUEST_BYTES
        } else {
            0
        };

        let proposal = inner.requests.proposal(command, caller);
        let length = proposal.request.as_ref().map_or(0, Message::encoded_len);
        if length.saturating_sub(extra) > inner.max_request_bytes {
            return Err(ApiError::RequestTooLarge);
        }

        let bytes = length + decoded;
        memory.set(bytes - bytes % SMALL_PROPOSAL_BYTES);
        Ok(proposal)
    }

    /// Queues a proposal at once. The future waits until it is applied. `stored` is the stored data that it handles, in bytes.
    pub fn submit(
        &self,
        proposal: Proposal,
        memory: Charge,
        stored: usize,
    ) -> impl Future<Output = Result<Unfilled, Error>> {
        let inner = &self.0;
        let in_flight = InFlight::begin();

        let (waiter, answer) = oneshot::channel();
        let pending = Pending::new(proposal, waiter).charged(memory, stored);
        // If the proposer has stopped, `answer` fails.
        inner.proposals.send(pending).ok();

        let start = inner.clock.uptime();
        async move {
            // A removed member may never learn the outcome. A result that has already arrived is still returned.
            let answer = inner.removed.run_until_cancelled(answer);
            match tokio::time::timeout(inner.timing.request(), answer).await {
                Ok(Some(Ok(result))) => {
                    in_flight.complete();
                    result
                }
                Ok(_) => Err(ApiError::Stopped.into()),
                Err(_) => {
                    let view = self.view();
                    let led = view.is_live || view.lost > Some(start);
                    Err(leaders::timed_out(
                        start,
                        view.elected,
                        led,
                        inner.timing.election,
                    ))
                }
            }
        }
    }

    /// Proposes a command that is valid only while this member is the leader in `term`, and waits until it is applied
    /// here. The command is rejected if the leader has changed, or pauses.
    pub async fn propose_in(&self, term: u64, command: Command) -> Result<(), Error> {
        if self.0.role.refuses_writes.load(Ordering::Relaxed) {
            return Err(ApiError::LeaderChanged.into());
        }

        let batch = ProposalBatch::new(vec![self.0.requests.proposal(command, Caller::member())]);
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

    /// Sends a change to the leader, and returns once it is applied here. As in etcd, only the caller's deadline limits
    /// the wait.
    pub async fn change_members(&self, mut change: MemberChange) -> Result<(), Error> {
        let own = self.identity().member_id;
        change.skip_strict_check = !self.0.changes.rules.strict;
        tokio::select! {
            biased;
            made = self.0.changes.make_change(self, &change) => made?,
            () = self.removed() => match &change.change {
                // This member asked for its own removal, which has succeeded. It does not receive the log entry that
                // removes it.
                Some(Change::Remove(request)) if request.id == own => {}
                _ => return Err(ApiError::Stopped.into()),
            },
            () = self.tasks().stop.cancelled() => return Err(ApiError::Stopped.into()),
        }

        if let Some((kind, id)) = members::conf_change(&change) {
            info!(
                "local-member-id" = format!("{own:x}"),
                "raft-conf-change" = kind,
                "raft-conf-change-node-id" = format!("{id:x}"),
                "applied a configuration change through raft"
            );
        }
        Ok(())
    }

    /// Returns once a linearizable read may be served from this member.
    pub async fn read_index(&self) -> Result<(), Error> {
        let inner = &self.0;
        if inner.tasks.stop.is_cancelled() {
            return Err(ApiError::Stopped.into());
        }

        if let Some(end) = self.index_if_alone()
            && inner.state.index() >= end.index
        {
            return Ok(());
        }

        let done = tokio::time::timeout(inner.timing.request(), async {
            let end = self.quorum_round().await?;
            if inner.state.index() < end.index {
                let mut applied = self.applied();
                let reached = applied.wait_for(|applied| reads::is_reached(end, applied));
                let reached = inner.removed.run_until_cancelled(reached);
                inner.tasks.stop.run_until_cancelled(reached).await??.ok()?;
            }
            Some(())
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

    /// Runs a linearizable query, which sees every write that was acknowledged before the call. `query` runs under the
    /// store's lock, so it must be short. The queries in `data/state/machine/read.rs` check permissions.
    pub async fn query<T>(&self, query: impl FnOnce(&Machine) -> T) -> Result<T, Error> {
        self.read_index().await?;
        Ok(self.query_local(query))
    }

    /// Like [`Node::query`], on this member's data, which may be stale.
    pub fn query_local<T>(&self, query: impl FnOnce(&Machine) -> T) -> T {
        query(&self.machine())
    }

    /// Sends the request `ask` to the leader, or calls the local handler `here` if this member leads. Retries until the
    /// request timeout.
    pub async fn ask_leader<F>(&self, ask: Ask, here: impl Fn() -> F) -> Result<Answer, Error>
    where
        F: Future<Output = Result<Answer, Error>>,
    {
        let mut views = self.leadership();
        let timeout = self.timing().relay();

        let answered = async {
            loop {
                let is_remote = matches!(views.borrow().route(), Route::To { .. });
                let permit = if is_remote {
                    Some(self.0.leader_requests.acquire().await)
                } else {
                    None
                };

                let to = views.borrow_and_update().route();
                let answer = match to {
                    Route::Here { .. } => here().await,
                    Route::To { leader, .. } => {
                        let link = self.links().to(leader, Lane::Clients);
                        let answer = tokio::select! {
                            biased;
                            answer = link.ask_within(ask.clone(), timeout) => answer,
                            _ = views.wait_for(|view| view.route() != to) => continue,
                        };
                        answer.map_err(|_| ApiError::NoLeader.into())
                    }
                    Route::Nowhere => Err(ApiError::NoLeader.into()),
                };
                drop(permit);

                match answer {
                    Ok(Answer::Refusal(refusal)) => {
                        if refusal.error() == Some(ApiError::AuthOldRevision) {
                            return Err(ApiError::AuthOldRevision.into());
                        }
                    }
                    Err(Error::Api(ApiError::NoLeader)) => {}
                    answer => return answer,
                }

                tokio::select! {
                    () = self.removed() => return Err(ApiError::Stopped.into()),
                    _ = views.changed() => {}
                    () = tokio::time::sleep(LEADER_RETRY_PAUSE) => {}
                }
            }
        };

        let answered = tokio::time::timeout(self.timing().request(), answered).await;
        answered.unwrap_or_else(|_| {
            if self.has_leader() {
                Err(ApiError::Timeout.into())
            } else {
                Err(ApiError::NoLeader.into())
            }
        })
    }

    /// Returns true if a committed entry is not applied on this member yet.
    pub fn is_behind(&self) -> bool {
        self.0.state.index() < self.0.log.committed()
    }

    /// Returns once everything up to `index` is applied.
    pub async fn apply_until(&self, index: u64) {
        let mut applied = self.applied();
        // Ignore an error: it means that the member is stopping, which the caller detects by itself.
        let _ = applied.wait_for(|applied| applied.index >= index).await;
    }

    /// Waits until entry `index` is applied, but at most for `limit`. `missed` is the highest index for which such a
    /// wait has timed out. Until that index is applied, no request waits, because the delays of the requests on one
    /// stream would add up.
    pub async fn apply_within(&self, limit: Duration, index: u64, missed: &AtomicU64) {
        if self.0.state.index() < missed.load(Ordering::Relaxed) {
            return;
        }
        let applied = tokio::time::timeout(limit, self.apply_until(index));
        if applied.await.is_err() {
            missed.fetch_max(index, Ordering::Relaxed);
        }
    }
}
