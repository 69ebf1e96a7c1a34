//! The state machine: applies log entries to keys, leases, users and members.
//!
//! The same state and entry give the same result on all members. No I/O happens here: [`Machine::apply`] returns what
//! the caller has to write, publish and reply, in this order. The applied index, the membership and a running hash of
//! the state are in the same batch as the changes, so they are always consistent with the data.
//!
//! Invariants:
//! - Entries are applied without gaps, and their terms never decrease.
//! - A rejected command changes nothing and reads nothing.
//! - The revision advances if and only if a command has events, unless the command copies another cluster (`follow.rs`).
//!   It advances by one, except that each expired lease takes its own revision. A recovery can raise it too.
//! - Every key that is attached to a lease exists.
//! - An entry writes only replicated tables, so its hash is the same on all members.

mod access;
pub mod command;
mod drift;
pub mod follow;
pub mod founding;
mod query;
mod read;
pub mod replay;
pub mod snapshot;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use command::{Command, Reply, Unfilled};
use drift::StateHash;
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::{
    AlarmResponse, AlarmType, CompactionResponse, LeaseCheckpointResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseRevokeResponse, ResponseHeader,
};
use kv_api::kvpb::{
    ClusterMemberAttrSetRequest, LeaseExpireRequest, LogId, Membership, MembershipRecord, Origin,
    Proposal,
};
use kv_api::mvccpb::KeyValue;
use kv_interfaces::tables::{Batch, Table, View};
use kv_interfaces::{Fault, Uptime, tables};
use prost::Message;
use snapshot::SmallTables;

use crate::auth::{Auth, Who};
use crate::cluster::Cluster;
use crate::lease::{LeaseId, Lessor};
use crate::mvcc::origin::OriginRef;
use crate::mvcc::{Checkpoint, Event, EventType, Loaded, RangeScan, Store, Values};
use crate::v2;

/// The key in [`Table::Meta`] of the *applied mark*: index, term and state hash of the last applied entry, 8 bytes
/// each.
const APPLIED: &[u8] = b"applied";

/// The key of the newest membership in [`Table::Meta`].
const MEMBERSHIP: &[u8] = b"membership";

static NO_ORIGIN: Origin = Origin {
    user: String::new(),
    certificate: String::new(),
    address: String::new(),
    wall_time_ms: 0,
    kind: 0,
    lease: 0,
};

/// The local settings of a member. None of them affects how a command changes the data.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The size of the value cache in bytes.
    pub cache_bytes: usize,
    pub quota: command::Quota,
    /// How long a simple auth token stays valid after its last use. Zero means five minutes.
    pub token_ttl: Duration,
    /// The memory limit of the process in bytes, which limits the cached permissions and the tokens.
    pub memory_limit: Option<usize>,
}

/// The position of an entry in the log, and the local state of the member that applies it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryContext {
    pub index: u64,
    pub term: u64,
    /// This member's clock, used only for lease deadlines.
    pub now: Uptime,
    /// The size of this member's tables in bytes. It is used only to compute [`Outcome::out_of_space`].
    pub size: u64,
}

/// The result of applying one entry.
#[derive(Default)]
pub struct Effect {
    /// All changes of the entry, and the new applied index. They reach the tables in one write.
    pub writes: Batch,
    /// One outcome for each proposal of the entry, in order.
    pub outcomes: Vec<Outcome>,
}

/// The result of one proposal.
pub struct Outcome {
    pub events: Vec<Arc<Event>>,
    pub reply: Result<Reply, Error>,
    /// The range reads whose results must still be put into the reply. See [`Reply::fill`].
    pub ranges: Vec<RangeScan>,
    /// The store's revision after the proposal.
    pub revision: i64,
    /// True if this member is over its quota, and has no alarm yet. Unless a flush frees space, the member raises
    /// NOSPACE and returns that error, although the command was applied. etcd does the same.
    pub out_of_space: bool,
}

/// The replicated state.
pub struct Machine {
    pub store: Store,
    pub lessor: Lessor,
    /// The cluster's state. It is copied on write, so that a copy can be read without the state machine's lock.
    pub cluster: Arc<Cluster>,
    pub v2: v2::Tree,
    pub auth: Auth,
    quota: command::Quota,
    applied: Option<LogId>,
    membership: Option<MembershipRecord>,
    hash: StateHash,
    /// An in-memory copy of the small tables, for snapshots. The applied index and the last finished compaction are
    /// outdated in this copy: see [`Machine::progress`].
    small: SmallTables,
}

impl Machine {
    /// Reads the state from the tables. No lease expires until the lessor is promoted.
    pub fn restore(view: &dyn View, options: &Options) -> tables::Result<Machine> {
        Machine::restore_from(None, view, options)
    }

    /// Restores the state from a checkpoint of the index, if there is one, and from the records after it.
    pub fn restore_from(
        mut loaded: Option<Loaded>,
        view: &dyn View,
        options: &Options,
    ) -> tables::Result<Machine> {
        let mut lessor = Lessor::restore(view)?;
        // The newest version of a key decides its lease. A tombstone has lease 0.
        if let Some(loaded) = &mut loaded {
            loaded.take_leases(|key, lease| lessor.attach(key, LeaseId(lease)));
        }
        let mut attach = |kv: &KeyValue| lessor.attach(&kv.key, LeaseId(kv.lease));
        let store = Store::restore_from(loaded, view, options.cache_bytes, &mut attach)?;

        let (applied, hash) = match view.get(Table::Meta, APPLIED)? {
            Some(mark) => read_mark(&mark)?,
            None => (None, StateHash::default()),
        };
        let membership = read_membership(view)?;

        Ok(Machine {
            store,
            lessor,
            cluster: Arc::new(Cluster::restore(view)?),
            v2: v2::Tree::restore(view)?,
            auth: Auth::restore(view, options.token_ttl)?
                .within(options.memory_limit.unwrap_or(usize::MAX)),
            quota: options.quota,
            applied,
            membership,
            hash,
            small: SmallTables::restore(view)?,
        })
    }

    /// Returns the next block of a checkpoint of the store; `None` after the last one.
    pub fn checkpoint_block(&self, checkpoint: &mut Checkpoint) -> Option<Vec<u8>> {
        let lease = |key: &[u8]| self.lessor.holder(key).map_or(0, |lease| lease.0);
        checkpoint.block(&self.store, &lease)
    }

    /// Collects the stored values on which the next entry depends; `None` if there are none. The values cannot change
    /// before that entry is applied.
    pub fn values(&self, proposals: &[Proposal]) -> Option<Values> {
        let commands = proposals.iter().filter_map(command::of);
        let parts: Vec<_> = commands.flat_map(command::stored).collect();
        if parts.is_empty() {
            return None;
        }

        let mut values = Values::new(&self.store, parts.iter().copied());
        for part in parts {
            values.add(&self.store, part);
        }
        Some(values)
    }

    /// Applies the next entry of the log: its proposals in order, each of which sees the ones before it.
    ///
    /// Nothing is read from disk: `values` come from [`Machine::values`], and the caller has loaded the missing ones.
    /// If a value is damaged, this fails before anything changes. After any fault, this member has to stop.
    pub fn apply(
        &mut self,
        context: EntryContext,
        proposals: &[Proposal],
        mut values: Option<Values>,
    ) -> Result<Effect, Fault> {
        self.step(context);
        assert!(
            self.store.events_so_far().is_empty(),
            "no events of an earlier entry remain"
        );
        match values.as_mut().and_then(Values::take_error) {
            Some(Error::Fault(fault)) => return Err(fault),
            Some(error) => return Err(Fault::Stopped(error.to_string())),
            None => {}
        }

        let mut batch = Batch::default();
        let mut outcomes = Vec::with_capacity(proposals.len());
        for proposal in proposals {
            outcomes.push(self.apply_one(&mut batch, context, proposal, values.as_ref())?);
        }

        self.store.end_entry();
        let writes = self.seal(batch, context);
        Ok(Effect { writes, outcomes })
    }

    /// Applies an entry without proposals: the first entry of a leader, or a membership change.
    ///
    /// Each leader proposes an `incarnation` for the cluster, and the first one is kept. Only an entry with a
    /// membership replaces the incarnation, because `--force-new-cluster` starts another cluster. Such an entry
    /// can also raise the store to a `revision`.
    pub fn skip(
        &mut self,
        context: EntryContext,
        membership: Option<&Membership>,
        incarnation: u64,
        revision: i64,
    ) -> Batch {
        self.step(context);

        let mut batch = Batch::default();
        if let Some(membership) = membership {
            let record = set_membership(self.cluster_mut(), &mut batch, context, membership);
            self.membership = Some(record);
        }
        if incarnation != 0 {
            let replaces = membership.is_some();
            self.cluster_mut()
                .set_incarnation(&mut batch, incarnation, replaces);
        }

        self.store.raise_revision(&mut batch, revision);
        self.seal(batch, context)
    }

    /// An upper bound for the memory that this member needs for work that it cannot reject: the expiry of a lease or of
    /// a v2 directory, and the deadlines of all leases if it becomes the leader.
    pub fn reserved_bytes(&self) -> usize {
        self.v2.deletion_bytes().max(self.lessor.expiry_bytes()) + self.lessor.promotion_bytes()
    }

    /// The last applied entry; `None` if none was applied yet.
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// The newest applied membership and its position in the log.
    pub fn membership(&self) -> Option<&MembershipRecord> {
        self.membership.as_ref()
    }

    /// A running hash over everything the log has changed. Equal on all members at equal indexes.
    pub fn state_hash(&self) -> u64 {
        self.hash.0
    }

    /// Returns true if a command that adds `cost` bytes would reach the storage quota, when the tables already have
    /// `size` bytes.
    pub fn is_over_quota(&self, cost: u64, size: u64) -> bool {
        cost > 0 && self.quota.limit().is_some_and(|quota| size + cost >= quota)
    }

    fn cluster_mut(&mut self) -> &mut Cluster {
        Arc::make_mut(&mut self.cluster)
    }

    fn step(&self, context: EntryContext) {
        if let Some(last) = self.applied {
            assert_eq!(context.index, last.index + 1, "gap in the log");
            assert!(context.term >= last.term, "terms only grow");
        }
    }

    fn seal(&mut self, writes: Batch, context: EntryContext) -> Batch {
        self.applied = Some(log_id(context));
        self.small.apply(&writes);
        if self.cluster.is_imported() {
            self.seal_imported(writes, context)
        } else {
            seal(&mut self.hash, writes, context)
        }
    }

    /// Updates the state hash and appends the applied index, in a cluster that was imported from etcd. Its members were
    /// imported at different entries, so their hash starts at the first entry that kv wrote.
    fn seal_imported(&mut self, mut writes: Batch, context: EntryContext) -> Batch {
        if self.cluster.incarnation() == 0 {
            self.hash = StateHash::of_keys(self.store.revision(), self.store.live_keys());
        } else {
            self.hash.number(context.index);
            self.hash.imported_batch(&writes);
        }
        write_mark(&mut writes, log_id(context), self.hash);
        writes
    }

    /// Returns the current records of the last applied entry and of the last finished compaction. They change too often
    /// to be kept in the in-memory copy of the small tables.
    fn progress(&self) -> Batch {
        let mut batch = Batch::default();
        if let Some(applied) = self.applied {
            write_mark(&mut batch, applied, self.hash);
        }
        self.store.write_finished(&mut batch);
        batch
    }

    fn apply_one(
        &mut self,
        batch: &mut Batch,
        context: EntryContext,
        proposal: &Proposal,
        values: Option<&Values>,
    ) -> Result<Outcome, Fault> {
        let Some(command) = command::of(proposal) else {
            let reason = "contains an unknown command; upgrade kv";
            return Err(Fault::Unsupported(format!(
                "log entry {} {reason}",
                context.index
            )));
        };

        let header = command::header(proposal);
        let who = header.map_or(Who::Anonymous, Who::of);
        let writes_before = batch.writes.len();
        let events_before = self.store.events_so_far().len();
        let revision_before = self.store.revision();

        let is_3_4 = header.is_some_and(|header| header.from_etcd_3_4);
        let allowed = if command::is_from_etcd(proposal) {
            self.check_as_etcd(&who, command, is_3_4)
        } else {
            self.check_access(&who, command)
        };
        let allowed = allowed.map_err(Error::from);
        let reply =
            allowed.and_then(|()| self.dispatch(batch, context, &who, command, proposal, values));
        assert!(
            reply.is_ok() || batch.writes.len() == writes_before,
            "a refused command left changes"
        );

        let events = self.store.events_so_far()[events_before..].to_vec();
        assert!(
            matches!(command, Command::Follow(_))
                || events.is_empty() == (self.store.revision() == revision_before),
            "the revision advances if and only if a command has events"
        );
        assert!(
            matches!(command, Command::Follow(_))
                || events
                    .last()
                    .is_none_or(|last| last.revision() == self.store.revision()),
            "the last event of a command has the store's revision"
        );
        assert!(
            matches!(command, Command::Follow(_) | Command::LeaseExpire(_))
                || self.store.revision() <= revision_before + 1,
            "a command takes at most one revision"
        );

        // A lease revocation has already detached its keys.
        if !matches!(command, Command::LeaseRevoke(_) | Command::LeaseExpire(_)) {
            self.update_lease_keys(&events);
        }

        // Report an exceeded quota only if the command succeeded. Its success shows that there is no NOSPACE alarm yet.
        let out_of_space =
            reply.is_ok() && self.is_over_quota(command::cost(command), context.size);
        let ranges = self.store.take_ranges();
        assert!(
            reply.is_ok() || ranges.is_empty(),
            "a rejected command reads nothing"
        );

        Ok(Outcome {
            events,
            reply,
            ranges,
            revision: self.store.revision(),
            out_of_space,
        })
    }

    /// Attaches the keys in `events` to their leases, or detaches them.
    fn update_lease_keys(&mut self, events: &[Arc<Event>]) {
        for event in events {
            match event.kind {
                EventType::Put => self.lessor.attach(&event.kv.key, LeaseId(event.kv.lease)),
                EventType::Delete => self.lessor.detach(&event.kv.key),
            }
        }
    }

    fn dispatch(
        &mut self,
        batch: &mut Batch,
        context: EntryContext,
        who: &Who,
        command: &Command,
        proposal: &Proposal,
        values: Option<&Values>,
    ) -> Result<Reply, Error> {
        let origin = proposal.origin.as_ref().unwrap_or(&NO_ORIGIN);
        let now = context.now;

        Ok(match command {
            Command::Put(request) => {
                let leases = |id| self.lessor.exists(LeaseId(id));
                Reply::Put(self.store.put(batch, request, &leases, origin, values)?)
            }
            Command::DeleteRange(request) => {
                Reply::DeleteRange(self.store.delete_range(batch, request, origin))
            }
            Command::Txn(request) => {
                let leases = |id| self.lessor.exists(LeaseId(id));
                Reply::Txn(self.store.txn(batch, request, &leases, origin, values)?)
            }
            Command::Compaction(request) => {
                self.store.compact(batch, request.revision)?;
                Reply::Compaction(CompactionResponse {
                    header: self.header(),
                })
            }
            Command::LeaseGrant(request) => {
                let generation = command::header(proposal).map_or(0, |header| header.generation);
                Reply::LeaseGrant(self.lease_grant(batch, now, request, generation)?)
            }
            Command::LeaseRevoke(request) => {
                self.revoke(batch, LeaseId(request.id), origin)?;
                Reply::LeaseRevoke(LeaseRevokeResponse {
                    header: self.header(),
                })
            }
            Command::LeaseExpire(request) => {
                Reply::LeaseExpire(self.expire(batch, request, origin)?)
            }
            Command::LeaseCheckpoint(request) => {
                for (at, checkpoint) in request.checkpoints.iter().enumerate() {
                    let id = LeaseId(checkpoint.id);
                    if self.has_lease(id, request.generations.get(at)) {
                        self.lessor.checkpoint(batch, id, checkpoint.remaining_ttl);
                    }
                }
                Reply::LeaseCheckpoint(LeaseCheckpointResponse {
                    header: self.header(),
                })
            }
            Command::Alarm(request) => {
                let automatic = *who == Who::Member;
                let alarms = self.cluster_mut().alarm(batch, request, automatic)?;
                let header = self.header();
                Reply::Alarm(AlarmResponse { header, alarms })
            }
            Command::ClusterVersionSet(request) => {
                self.cluster_mut().set_version(batch, &request.ver);
                Reply::ClusterVersionSet
            }
            Command::ClusterMemberAttrSet(request) => {
                self.set_attributes(batch, request);
                Reply::ClusterMemberAttrSet
            }
            Command::DowngradeInfoSet(request) => {
                let target = request.enabled.then_some(request.ver.as_str());
                self.cluster_mut().set_downgrade(batch, target);
                Reply::DowngradeInfoSet
            }
            Command::Follow(request) => {
                Reply::Follow(self.follow_step(batch, now, request, origin)?)
            }
            Command::V2(request) => Reply::V2(self.v2.apply(batch, request, origin.wall_time_ms)),
            Command::V2Expire(_) => Reply::V2Expire(self.v2.expire(batch, origin.wall_time_ms)),
            Command::Authenticate(request) => {
                let previous_index = context.index - 1;
                let token = self
                    .auth
                    .authenticate(request, who.revision(), previous_index, now)?;
                Reply::Authenticate(token)
            }
            Command::AuthEnable(_) => Reply::Auth(self.auth.enable(batch)?),
            Command::AuthDisable(_) => {
                self.auth.disable(batch);
                Reply::Auth(())
            }
            Command::AuthUserAdd(request) => Reply::Auth(self.auth.user_add(batch, request)?),
            Command::AuthUserDelete(request) => {
                Reply::Auth(self.auth.user_delete(batch, &request.name)?)
            }
            Command::AuthUserChangePassword(request) => {
                Reply::Auth(self.auth.user_change_password(batch, request)?)
            }
            Command::AuthUserGrantRole(request) => {
                Reply::Auth(self.auth.user_grant_role(batch, request)?)
            }
            Command::AuthUserRevokeRole(request) => {
                Reply::Auth(self.auth.user_revoke_role(batch, request)?)
            }
            Command::AuthRoleAdd(request) => Reply::Auth(self.auth.role_add(batch, &request.name)?),
            Command::AuthRoleDelete(request) => {
                Reply::Auth(self.auth.role_delete(batch, &request.role)?)
            }
            Command::AuthRoleGrantPermission(request) => {
                Reply::Auth(self.auth.role_grant_permission(batch, request)?)
            }
            Command::AuthRoleRevokePermission(request) => {
                Reply::Auth(self.auth.role_revoke_permission(batch, request)?)
            }
        })
    }

    /// Rejects the commands that an alarm forbids. CORRUPT takes precedence over NOSPACE.
    fn check_alarms(&self, command: &Command) -> Result<(), ApiError> {
        if !self.cluster.has_alarms() {
            return Ok(());
        }

        if command::changes_data(command) && self.cluster.has_alarm(AlarmType::Corrupt) {
            return Err(ApiError::Corrupt);
        }
        if command::cost(command) > 0 && self.cluster.has_alarm(AlarmType::Nospace) {
            return Err(ApiError::NoSpace);
        }
        Ok(())
    }

    fn lease_grant(
        &mut self,
        batch: &mut Batch,
        now: Uptime,
        request: &LeaseGrantRequest,
        generation: u32,
    ) -> Result<LeaseGrantResponse, ApiError> {
        let id = LeaseId(request.id);
        let ttl = self.lessor.grant(batch, id, request.ttl, generation, now)?;
        Ok(LeaseGrantResponse {
            header: self.header(),
            id: request.id,
            ttl,
            error: String::new(),
        })
    }

    /// Deletes the keys of a lease in one revision, then the lease.
    fn revoke(&mut self, batch: &mut Batch, id: LeaseId, origin: &Origin) -> Result<(), ApiError> {
        let keys = self.lessor.take_keys(id).ok_or(ApiError::LeaseNotFound)?;
        let lease = id.0;
        let count = keys.len();
        let deleted = self
            .store
            .delete_keys(batch, keys, OriginRef { origin, lease });
        debug_assert_eq!(deleted, count, "every key of a lease exists");

        self.lessor.revoke(batch, id)?;
        Ok(())
    }

    /// Returns true if the lease exists, and was not granted again since the leader has read its `generation`.
    fn has_lease(&self, id: LeaseId, generation: Option<&u32>) -> bool {
        let is_same = |now| generation.is_none_or(|then| *then == now);
        self.lessor.generation(id).is_some_and(is_same)
    }

    /// Revokes the leases that still exist, each in its own revision. Returns their number.
    fn expire(
        &mut self,
        batch: &mut Batch,
        request: &LeaseExpireRequest,
        origin: &Origin,
    ) -> Result<usize, ApiError> {
        let mut revoked = 0;
        for (at, id) in request.leases.iter().copied().map(LeaseId).enumerate() {
            if self.has_lease(id, request.generations.get(at)) {
                self.revoke(batch, id, origin)?;
                revoked += 1;
            }
        }
        Ok(revoked)
    }

    fn set_attributes(&mut self, batch: &mut Batch, request: &ClusterMemberAttrSetRequest) {
        if let Some(attributes) = &request.member_attributes {
            let name = &attributes.name;
            let urls = &attributes.client_urls;
            self.cluster_mut()
                .set_attributes(batch, request.member_id, name, urls);
        }
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            revision: self.store.revision(),
            ..ResponseHeader::default()
        })
    }
}

/// Sets the membership, and stores it with its position in the log.
fn set_membership(
    cluster: &mut Cluster,
    batch: &mut Batch,
    context: EntryContext,
    membership: &Membership,
) -> MembershipRecord {
    cluster.set_membership(batch, membership);
    let record = MembershipRecord {
        log_id: Some(log_id(context)),
        membership: Some(membership.clone()),
    };
    batch.put(Table::Meta, MEMBERSHIP, record.encode_to_vec());
    record
}

/// Adds the writes of an entry to the state hash. Then appends the record with the applied index and that hash.
fn seal(hash: &mut StateHash, mut writes: Batch, context: EntryContext) -> Batch {
    hash.number(context.index);
    hash.batch(&writes);
    write_mark(&mut writes, log_id(context), *hash);
    writes
}

fn write_mark(batch: &mut Batch, applied: LogId, hash: StateHash) {
    let numbers = [applied.index, applied.term, hash.0];
    let mark = numbers.map(u64::to_be_bytes).concat();
    batch.put(Table::Meta, Bytes::from_static(APPLIED), mark);
}

fn log_id(context: EntryContext) -> LogId {
    LogId {
        term: context.term,
        index: context.index,
    }
}

fn read_mark(mark: &[u8]) -> tables::Result<(Option<LogId>, StateHash)> {
    let damaged = || Fault::damaged("applied mark", format!("{} bytes long", mark.len()));
    let mark: &[u8; 24] = mark.try_into().map_err(|_| damaged())?;
    let (numbers, _) = mark.as_chunks::<8>();
    let [index, term, hash] = [0, 1, 2].map(|at: usize| u64::from_be_bytes(numbers[at]));
    Ok((Some(LogId { term, index }), StateHash(hash)))
}

/// Reads the newest applied membership from the tables.
fn read_membership(view: &dyn View) -> tables::Result<Option<MembershipRecord>> {
    let record = view.get(Table::Meta, MEMBERSHIP)?;
    record
        .map(MembershipRecord::decode)
        .transpose()
        .map_err(|error| Fault::damaged("membership record", error.to_string()))
}
