//! The two basic operations of a node: proposing a command, and waiting until a linearizable read can be served.
//!
//! Both have a timeout and fail with etcd's errors.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_api::error::{ApiError, Detailed, Error, Succeeded};
use kv_api::etcdserverpb::DeleteRangeRequest;
use kv_api::kvpb::{Proposal, V2Request};
use kv_base::metrics;
use kv_net::flow::{Account, BUDGET, Charge, Kind};
use kv_state::auth::{Caller, Who, tokens};
use kv_state::machine::command::Class;
use kv_state::machine::{Command, Machine, Reply, Unfilled, command, follow};
use kv_state::mvcc;
use openraft::impls::OneshotResponder;
use prost::Message;
use tokio::sync::oneshot;

use super::{Directory, Node, Store, reads};
use crate::log::entry;
use crate::log::entry::Batch;
use crate::propose::{KEPT_COPIES, Pending};

/// A smaller proposal is not charged: the charge of its call covers it.
const SMALL_PROPOSAL_BYTES: usize = 4 << 10;

/// Comparing a key of a range takes about as long as copying this many bytes.
const COMPARED_KEY_BYTES: usize = 64;

/// Lowers the number of pending proposals when a call ends or is cancelled.
struct InFlight;

impl Drop for InFlight {
    fn drop(&mut self) {
        metrics::PROPOSALS_PENDING.dec();
    }
}

fn deletes_range(command: &Command) -> bool {
    let is_range = |request: &DeleteRangeRequest| !request.range_end.is_empty();
    match command::class(command) {
        Class::Delete(request) => is_range(request),
        Class::Txn(request) => mvcc::txn::has_deletion(request, is_range),
        Class::Put(_) | Class::Revoke(_) | Class::V2(_) | Class::Other => false,
    }
}

impl Node {
    /// Proposes a command and returns its result once this member has applied it.
    pub async fn propose(&self, command: Command, caller: Caller) -> Result<Reply, Error> {
        let mut memory = self.0.limits.memory.charge(Kind::Responses);
        self.propose_for(command, caller, &mut memory).await
    }

    /// Like [`Node::propose`], for a client. The size of the reply is charged to `memory`.
    pub(crate) async fn propose_for(
        &self,
        command: Command,
        caller: Caller,
        memory: &mut Charge,
    ) -> Result<Reply, Error> {
        let Unfilled { mut reply, ranges } = self.submit(command, caller, memory.account()).await?;
        if !ranges.is_empty() {
            // Box this future, so that the futures of calls that read no ranges stay small.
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

    /// Fails if this member is stopping, is too far behind, or lacks the disk space or memory for the command.
    fn admit(&self, command: &Command, caller: &Caller) -> Result<(), ApiError> {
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
        self.admit_growth(command, caller)
    }

    /// Returns the proposal for a command, and its bytes in memory. Fails if it is too large.
    fn build_proposal(
        &self,
        command: Command,
        caller: Caller,
    ) -> Result<(Proposal, usize), ApiError> {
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
        Ok((proposal, length + decoded))
    }

    /// Estimates the stored data that applying a command handles, in bytes, apart from deleted keys and kept values.
    fn visited_bytes(&self, command: &Command) -> usize {
        match command::class(command) {
            Class::V2(request) => self.machine().v2.copied_bytes(request),
            Class::Txn(request) => {
                self.machine().store.compared_keys(request) as usize * COMPARED_KEY_BYTES
            }
            Class::Put(_) | Class::Delete(_) | Class::Revoke(_) | Class::Other => 0,
        }
    }

    /// Preloads the stored values of a command, and returns the bytes of those that it writes again. Fails if these do not
    /// fit into memory. Such a command stops every member, also after a restart.
    async fn admit_values(&self, command: &Command, client: &Arc<Account>) -> Result<usize, Error> {
        let loaded = self.load_stored(command, client);
        let loaded = tokio::time::timeout(self.0.timing.request(), loaded).await;
        let kept = loaded.map_err(|_| ApiError::Timeout)??;
        let (needed, free) = (KEPT_COPIES * kept, BUDGET.largest());
        if needed > free && kept > self.0.max_request_bytes {
            return Err(Detailed::KeptValuesTooLarge { needed, free }.into());
        }
        Ok(kept)
    }

    /// Proposes a command in the turn of `client`, and waits until it is applied.
    async fn submit(
        &self,
        command: Command,
        caller: Caller,
        client: &Arc<Account>,
    ) -> Result<Unfilled, Error> {
        let inner = &self.0;
        let mut memory = client.charge(Kind::Requests);
        // The memory of a deletion depends on the stored data, which a follower that lags does not know yet.
        if deletes_range(&command) && !self.is_leader() {
            memory.set(command.encoded_len());
            // Box the futures that few commands need, so that those of ordinary puts stay small.
            Box::pin(self.read_index()).await?;
        }
        self.admit(&command, &caller)?;
        let (proposal, bytes) = self.build_proposal(command, caller)?;
        let command = command::of(&proposal).expect("it was built from a command");
        memory.set(bytes - bytes % SMALL_PROPOSAL_BYTES);
        let mut stored = self.visited_bytes(command);
        if !command::stored(command).is_empty() {
            stored += Box::pin(self.admit_values(command, client)).await?;
        }
        let deletion = self.deletion_bytes(command);
        self.admit_deletion(deletion)?;
        metrics::PROPOSALS_PENDING.inc();
        let _in_flight = InFlight;
        let (waiter, answer) = oneshot::channel();
        let pending = Pending::new(proposal, waiter).charged(memory, stored + deletion);
        // If the proposer has stopped, `answer` fails.
        inner.queues.proposals.send(pending).ok();
        let start = inner.clock.uptime();
        // A removed member may never learn the outcome. A result that has already arrived is still returned.
        let answer = inner.removed.run_until_cancelled(answer);
        let result = match tokio::time::timeout(inner.timing.request(), answer).await {
            Ok(Some(Ok(result))) => return result,
            Ok(_) => ApiError::Stopped.into(),
            Err(_) => self.timed_out(start),
        };
        metrics::PROPOSALS_FAILED.inc();
        Err(result)
    }

    /// Proposes a command that is valid only while this member is the leader in `term`, and waits until it is applied
    /// here. The command is rejected if the leader has changed.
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
        if self
            .index_if_alone()
            .is_some_and(|end| inner.state.index() >= end.index)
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

    /// Runs `check` on this member's data. If it fails, catches up with the leader and runs it again.
    pub(super) async fn allow(
        &self,
        check: impl Fn(&Machine) -> Result<(), ApiError>,
    ) -> Result<(), Error> {
        let local = self.query_local(&check);
        if local.is_ok() {
            return Ok(());
        }
        // If this member cannot catch up with the leader, for example because there is none, return the result of the
        // check on its own data.
        Ok(self.query(&check).await.unwrap_or(local)?)
    }

    /// Returns true if a committed entry is not applied on this member yet.
    pub(super) fn is_behind(&self) -> bool {
        self.0.state.index() < self.0.log.committed()
    }

    /// Returns once everything up to `index` is applied.
    pub(super) async fn apply_until(&self, index: u64) {
        let mut applied = self.applied();
        // Ignore an error: it means that the member is stopping, which the caller detects by itself.
        let _ = applied.wait_for(|applied| applied.index >= index).await;
    }

    /// Waits until entry `index` is applied, but at most half an election timeout, so that a lease renewal is answered
    /// in time.
    pub(super) async fn apply_soon(&self, index: u64) {
        let limit = self.0.timing.election / 2;
        self.apply_within(limit, index, &self.0.missed_soon).await;
    }

    /// Waits until entry `index` is applied, but at most for `limit`. `missed` is the highest index for which such a
    /// wait has timed out. Until that index is applied, no request waits, because the delays of the requests on one
    /// stream would add up.
    pub(super) async fn apply_within(&self, limit: Duration, index: u64, missed: &AtomicU64) {
        if self.0.state.index() < missed.load(Ordering::Relaxed) {
            return;
        }
        let applied = tokio::time::timeout(limit, self.apply_until(index));
        if applied.await.is_err() {
            missed.fetch_max(index, Ordering::Relaxed);
        }
    }
}

impl Store {
    /// Proposes a client's command, unless the early permission check rejects it. A rejected command needs no log entry.
    pub async fn write(
        &self,
        command: Command,
        caller: Caller,
        memory: &mut Charge,
    ) -> Result<Reply, Error> {
        let allowed = |machine: &Machine| machine.check_access(&caller.who, &command);
        if self.node.query_local(allowed).is_err() {
            Box::pin(self.node.allow(allowed)).await?;
        }
        self.node.propose_for(command, caller, memory).await
    }

    /// Like [`Store::write`] without the early check, for a command that the member makes on a client's behalf.
    pub async fn propose(&self, command: Command, caller: Caller) -> Result<Reply, Error> {
        self.node.propose(command, caller).await
    }

    /// Proposes a change of the v2 tree. Its permissions are not checked here, or when it is applied.
    pub async fn v2_write(&self, request: V2Request, memory: &mut Charge) -> Result<Reply, Error> {
        let command = Command::V2(request);
        self.node
            .propose_for(command, Caller::member(), memory)
            .await
    }

    /// Fails and raises a NOSPACE alarm if `cost` more bytes would exceed the `quota`.
    pub async fn check_space(
        &self,
        who: &Who,
        cost: u64,
        quota: Option<u64>,
        command: impl Fn() -> Command,
    ) -> Result<(), Error> {
        let node = &self.node;
        if cost == 0 || quota.is_none_or(|quota| node.size().saturating_add(cost) < quota) {
            return Ok(());
        }
        // Check the permission first: the NOSPACE alarm stops all writes, so only a user who may write can raise it.
        let allowed = node.allow(|machine| machine.check_access(who, &command()));
        if allowed.await.is_err() || node.raise_space_alarm(cost).await {
            return Err(ApiError::NoSpace.into());
        }
        Ok(())
    }
}

impl Directory {
    /// Returns true if authentication is enabled on this member. Also true if `token` was issued by a log entry that
    /// is not applied here yet: authentication may have been enabled before that entry.
    pub fn needs_user(&self, token: Option<&str>) -> bool {
        let issued = token.and_then(tokens::index);
        let machine = self.node.machine();
        let applied = machine.applied().map_or(0, |last| last.index);
        machine.auth.is_enabled() || issued.is_some_and(|index| index > applied)
    }
}
