//! The two basic operations of a node: proposing a command, and waiting until a linearizable read can be served.
//!
//! Both have a timeout and fail with etcd's errors.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_api::error::{ApiError, Detailed, Error, Succeeded, Unlisted};
use kv_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
use kv_api::kvpb::{Proposal, V2Action};
use kv_base::metrics;
use kv_net::flow::{Account, BUDGET, Charge, Kind};
use kv_runtime::process_memory;
use kv_state::auth::Caller;
use kv_state::lease::{KEYS_AT_ONCE, LeaseId};
use kv_state::machine::command::Class;
use kv_state::machine::{Command, Reply, Unfilled, command, follow};
use kv_state::mvcc;
use kv_state::mvcc::index::excess_bytes;
use kv_state::v2::store::DELETED_PATH_COPIES;
use openraft::impls::OneshotResponder;
use prost::Message;
use tokio::sync::oneshot;

use super::Node;
use crate::log::entry;
use crate::log::entry::Batch;
use crate::propose::queue::Pending;

/// New proposals are rejected if more entries than this are committed but not applied. The limit is etcd's.
const MAX_BACKLOG: u64 = 5000;

/// The limit on the bytes of all keys beyond their first KiB. A deletion copies its keys, and a comparison reads them
/// from disk. For this many bytes, either takes about 0.3 s.
const MAX_EXCESS_KEY_BYTES: usize = 128 << 20;

/// The maximum bytes of all v2 paths. One deletion can copy and compare them all while it locks the store.
const MAX_V2_PATH_BYTES: usize = 64 << 20;

/// A smaller proposal is not charged: the charge of its call covers it.
const SMALL_PROPOSAL_BYTES: usize = 4 << 10;

/// A put with `ignore_value` holds this many copies of the stored value, until the storage engine has written it.
const KEPT_COPIES: usize = 3;

/// Comparing a key of a range takes about as long as copying this many bytes.
const COMPARED_KEY_BYTES: usize = 64;

/// The largest request that is accepted while the disks are nearly full. Transactions of many deletions still fit.
const MAX_BYTES_WITHOUT_SPACE: usize = 64 << 10;


/// The expiry of a lease is one step too, and cannot be rejected. This many keys take nearly 2 s.
const MAX_LEASE_KEYS: usize = 1 << 20;

/// Kubernetes writes a revision to this key before each compaction. A member whose memory is full needs that compaction.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
const REVISION_DIGITS: usize = i64::MAX.ilog10() as usize + 1;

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
    pub async fn propose_for(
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
        let applied = inner.state.index();
        // Revoking a lease frees resources, so revocations have a higher backlog limit.
        let is_revocation = matches!(command, Command::LeaseRevoke(_));
        let most = MAX_BACKLOG * if is_revocation { 2 } else { 1 };
        // Reject the proposal if a damaged record blocks this member from applying entries: it could never send the
        // response.
        let is_blocked = inner.state.is_blocked.load(Ordering::Relaxed);
        if is_blocked || inner.log.committed().saturating_sub(applied) > most {
            return Err(ApiError::TooManyRequests);
        }
        if self.lacks_space() && command::cost(command) > 0 {
            return Err(ApiError::NoSpace);
        }
        // Every request takes space in the log, and a compaction needs only the login of root.
        if self.has_space_only_to_compact()
            && (command::is_about_users(command)
                || matches!(command, Command::Authenticate(_))
                    && self.machine().auth.check_root(&caller.who).is_err())
        {
            return Err(ApiError::NoSpace);
        }
        if BUDGET.is_full()
            && command::cost(command) > 0
            && !self.admit_compaction_key(command, caller)
        {
            return Err(ApiError::TooManyRequests);
        }
        Ok(())
    }

    /// Returns true for one permitted write of [`COMPACTION_KEY`] in each second.
    fn admit_compaction_key(&self, command: &Command, caller: &Caller) -> bool {
        let is_other = |put: &PutRequest| {
            put.key != COMPACTION_KEY || put.value.len() > REVISION_DIGITS || put.ignore_value
        };
        let second = self.0.clock.uptime().0.as_secs();
        matches!(command, Command::Txn(_))
            && command::sum_puts(command, |put| u64::from(is_other(put))) == 0
            && self.machine().check_access(&caller.who, command).is_ok()
            && self.0.compaction_key_second.swap(second, Ordering::Relaxed) != second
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
        // A request that adds no data still takes space in the log.
        if length > MAX_BYTES_WITHOUT_SPACE && self.lacks_space() {
            return Err(ApiError::NoSpace);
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
        // The limits depend on the stored data, which a follower that lags does not know yet. For a deletion, a single
        // missing entry can matter.
        let is_far_behind =
            inner.is_far_behind.load(Ordering::Relaxed) && command::cost(&command) > 0;
        if (is_far_behind || deletes_range(&command)) && !self.is_leader() {
            memory.set(command.encoded_len());
            // Box the futures that few commands need, so that those of ordinary puts stay small.
            Box::pin(self.read_index()).await?;
        }
        if let Some(damage) = self.rejects_changes()
            && command::changes_data(&command)
        {
            return Err(damage.into());
        }
        self.admit(&command, &caller)?;
        let (mut proposal, bytes) = self.build_proposal(command, caller)?;
        let command = command::of(&proposal).expect("it was built from a command");
        memory.set(bytes - bytes % SMALL_PROPOSAL_BYTES);
        let mut stored = self.visited_bytes(command);
        if !command::stored(command).is_empty() {
            stored += Box::pin(self.admit_values(command, client)).await?;
        }
        self.check_size(command)?;
        let deletion = self.deletion_bytes(command);
        let min_keys = self.admit_deletion(deletion)?;
        memory.set(memory.bytes() + deletion);
        let request = proposal.request.as_mut();
        if let Some(header) = request.and_then(|request| request.header.as_mut()) {
            header.min_keys = min_keys;
        }
        let _in_flight = inner.log.sole_voter.in_flight();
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
            Err(_) => inner.leaders.timed_out(start),
        };
        metrics::PROPOSALS_FAILED.inc();
        Err(result)
    }

    /// Fails if the `bytes` for the deleted keys of a command do not fit into memory or on the disk. Such a deletion stops
    /// every member, also after a restart. Returns how many keys must be left when it is applied: other members may accept
    /// deletions for the same memory.
    fn admit_deletion(&self, bytes: usize) -> Result<u64, Unlisted> {
        if !self.has_space_to_delete(bytes) {
            return Err(Unlisted::DeletionLacksSpace);
        }
        if bytes <= BUDGET.limit() / 16 {
            return Ok(0);
        }
        // Count the keys first. A deletion that is applied meanwhile then shows in the count, if not in the memory.
        let (keys, key_bytes) = self.query_local(|machine| {
            let keys = machine.store.live_keys().max(1);
            (
                keys,
                machine.store.deletion_bytes(keys as usize) / keys as usize,
            )
        });
        let left = process_memory::spare_for_deletion()
            .checked_sub(bytes)
            .ok_or(Unlisted::DeletionTooLarge)?;
        // Leave some room for the small deletions of other clients.
        let others = left.max(BUDGET.limit() / 32) / key_bytes;
        Ok(keys.saturating_sub(others as u64))
    }

    /// Fails if a command adds keys whose later deletion would not fit into memory. Also fails if it deletes more v2 keys
    /// than the disk can take, or would take the last space from a compaction.
    fn check_size(&self, command: &Command) -> Result<(), Unlisted> {
        // Even a deletion that finds no key takes space in the log.
        if command::changes_data(command)
            && !matches!(command, Command::Compaction(_))
            && self.has_space_only_to_compact()
        {
            return Err(Unlisted::DeletionLacksSpace);
        }
        // A v2 directory can contain all nodes, and can expire. Its deletion copies each path several times.
        if let Command::V2(request) = command {
            // At most a fifth of the memory limit is reserved for that.
            let most = MAX_V2_PATH_BYTES.min(BUDGET.limit() / 5 / DELETED_PATH_COPIES);
            if self.machine().v2.lacks_space_for_path(request, most) {
                return Err(Unlisted::V2PathsTooLong);
            }
            // v2 values stay in memory, and must not take all of it from v3 writes.
            if self
                .machine()
                .v2
                .lacks_space_for_value(request, BUDGET.limit() / 3)
            {
                return Err(Unlisted::V2ValuesTooLong);
            }
            let has_space = |bytes| self.has_space_to_delete(bytes);
            if request.action() == V2Action::Delete
                && request.recursive
                && !self.machine().v2.can_delete(&request.path, has_space)
            {
                return Err(Unlisted::DeletionLacksSpace);
            }
        }
        // Ordinary puts do not take the store's lock.
        let is_limited = |put: &PutRequest| put.lease != 0 || excess_bytes(&put.key) > 0;
        if command::sum_puts(command, |put| u64::from(is_limited(put))) == 0 {
            return Ok(());
        }
        let machine = self.machine();
        let (store, lessor) = (&machine.store, &machine.lessor);
        // A deletion's three copies of long keys have to fit into the last fifth of the memory limit. Concurrent puts can
        // exceed their limit, but that must not take the rest of the fifth from all leases.
        let most = MAX_EXCESS_KEY_BYTES.min(BUDGET.limit() / 16) as u64;
        let long_key_bytes = 3 * store.excess_key_bytes().min(most) as usize;
        // The expiry of a lease cannot be rejected, so it has to fit into that fifth too, even with all long keys.
        let overfills = |put: &PutRequest| {
            let id = LeaseId(put.lease);
            let keys = lessor.key_count(id);
            let is_full = keys >= MAX_LEASE_KEYS
                || keys >= KEYS_AT_ONCE
                    && store.deletion_bytes(keys) + long_key_bytes >= BUDGET.limit() / 5;
            u64::from(is_full && lessor.holder(&put.key) != Some(id))
        };
        if command::sum_puts(command, overfills) > 0 {
            return Err(Unlisted::LeaseTooLarge);
        }
        let excess = command::sum_puts(command, |put| match excess_bytes(&put.key) {
            bytes if bytes > 0 && !store.contains(&put.key) => bytes,
            _ => 0,
        });
        if excess > 0 && store.excess_key_bytes() + excess > most {
            return Err(Unlisted::KeysTooLong);
        }
        Ok(())
    }

    /// An upper bound for the memory that a command needs to delete keys now.
    fn deletion_bytes(&self, command: &Command) -> usize {
        let keys = match command::class(command) {
            Class::Delete(request) => self.machine().store.deleted_by(request) as usize,
            // Transactions without a deletion do not take the store's lock.
            Class::Txn(request) if mvcc::txn::has_deletion(request, |_| true) => {
                self.machine().store.deleted_by_txn(request) as usize
            }
            Class::Revoke(request) => self.machine().lessor.key_count(LeaseId(request.id)),
            Class::Put(_) | Class::Txn(_) | Class::V2(_) | Class::Other => return 0,
        };
        self.machine().store.deletion_bytes(keys)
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
        if self.misses_entries() {
            return Err(Unlisted::DiskFull.into());
        }
        // On a sole voter, `committed` covers every acknowledged write. The voter raises `committed` before it applies
        // an entry, and before it sends the commit index to a learner (`peers/network.rs`). It also stops being the
        // sole voter before another leader can exist. So check for a sole voter first, and load `committed` second.
        let alone = self.leads_alone();
        let committed = inner.log.committed();
        if alone && inner.state.index() >= committed {
            return Ok(());
        }
        let done = tokio::time::timeout(inner.timing.request(), async {
            if alone {
                let mut applied = self.applied();
                let reached = applied.wait_for(|applied| applied.index >= committed);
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

    /// Returns true if a quorum has recently acknowledged this member as the leader. The time is measured by a clock
    /// that also runs while the process is suspended.
    ///
    /// A recent acknowledgement is not enough in two cases, which are checked too:
    /// - The leader gives up its leadership, in a transfer or after its removal.
    /// - The followers consider the leader dead and replace it at once. Their connections are then closed.
    pub(crate) fn has_recent_quorum(&self) -> bool {
        let own = self.0.identity.member_id;
        let voters: Vec<u64> = self.0.raft.voter_ids().collect();
        let is_here = |id: &&u64| **id == own || self.0.peers.is_connected(**id);
        // Check the quorum in `followed` too. `live` alone is not enough: it relies on openraft, which can mistake a
        // response to an old request for the response to a new one. See `followed.rs`.
        let (followed, term) = (&self.0.links.followed, self.0.role.term());
        self.0.leaders.live() == own
            && followed.is_recent_majority(own, &voters, term, self.0.timing.election)
            && !self.is_handing_over()
            && voters.contains(&own)
            && voters.iter().filter(is_here).count() > voters.len() / 2
    }

    /// Confirms that this member is the leader, and returns the index that it must apply to be up to date. Contacts a
    /// quorum, unless `has_recent_quorum` is true.
    pub(super) async fn confirm_leadership(&self) -> Result<u64, Error> {
        if self.has_recent_quorum() {
            return Ok(self.0.log.committed());
        }
        let confirmed = self.confirmed_index(None).await;
        confirmed.map_err(|_| ApiError::NoLeader.into())
    }

    /// Returns true if this member is the leader and the only voter.
    fn leads_alone(&self) -> bool {
        // `role` is stale while the main thread is blocked. So also ask openraft, unless the cluster has had no other
        // member since startup: the leadership cannot be lost then.
        let (role, sole_voter) = (&self.0.role, &self.0.log.sole_voter);
        role.is_established()
            && sole_voter.votes_alone()
            && (sole_voter.has_fast_path() || self.leading_term() == Some(role.term()))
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
