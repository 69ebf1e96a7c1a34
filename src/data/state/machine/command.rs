//! The commands of the log, their replies and their costs.
//!
//! A command contains its whole input. The proposing member fills in what depends on its own settings, such as the
//! minimum TTL of a lease. All members therefore apply a command in the same way.

use std::sync::Arc;

use kv_api::etcdserverpb::{
    AlarmResponse, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseCheckpointResponse, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    PutRequest, PutResponse, RangeResponse, TxnRequest, TxnResponse,
};
use kv_api::kvpb::follow_request::Step;
use kv_api::kvpb::origin::Kind;
use kv_api::kvpb::{InternalRaftRequest, Origin, Proposal, RequestHeader, V2Event, V2Request};
use prost::Message;

use crate::mvcc::txn::Fill;
use crate::mvcc::{RangeScan, Stored};
use crate::{mvcc, v2};

/// Everything that can change the cluster's data.
pub type Command = kv_api::kvpb::internal_raft_request::Command;

/// A pattern for the commands that change users and roles. With it, a `match` on commands needs no wildcard, so the
/// compiler reports each place that must handle a new command.
macro_rules! changes_users {
    () => {
        Command::AuthEnable(_)
            | Command::AuthDisable(_)
            | Command::AuthUserAdd(_)
            | Command::AuthUserDelete(_)
            | Command::AuthUserChangePassword(_)
            | Command::AuthUserGrantRole(_)
            | Command::AuthUserRevokeRole(_)
            | Command::AuthRoleAdd(_)
            | Command::AuthRoleDelete(_)
            | Command::AuthRoleGrantPermission(_)
            | Command::AuthRoleRevokePermission(_)
    };
}
pub(crate) use changes_users;

/// A pattern for the commands that change no keys, leases or history.
macro_rules! changes_no_data {
    () => {
        Command::LeaseCheckpoint(_)
            | Command::Alarm(_)
            | Command::ClusterVersionSet(_)
            | Command::ClusterMemberAttrSet(_)
            | Command::DowngradeInfoSet(_)
            | Command::Authenticate(_)
            | changes_users!()
    };
}

/// How a client's command selects the keys that it changes. Permissions and limits depend on this.
pub enum Class<'a> {
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
    Revoke(&'a LeaseRevokeRequest),
    V2(&'a V2Request),
    /// The command changes no keys, or only a member or a migration proposes it.
    Other,
}

pub fn class(command: &Command) -> Class<'_> {
    match command {
        Command::Put(request) => Class::Put(request),
        Command::DeleteRange(request) => Class::Delete(request),
        Command::Txn(request) => Class::Txn(request),
        Command::LeaseRevoke(request) => Class::Revoke(request),
        Command::V2(request) => Class::V2(request),
        Command::Compaction(_)
        | Command::LeaseGrant(_)
        | Command::LeaseExpire(_)
        | Command::V2Expire(_)
        | Command::Follow(_)
        | changes_no_data!() => Class::Other,
    }
}

/// The result of a command. Only the revision is set in the headers.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compaction(CompactionResponse),
    LeaseGrant(LeaseGrantResponse),
    LeaseRevoke(LeaseRevokeResponse),
    /// The number of leases that were revoked.
    LeaseExpire(usize),
    LeaseCheckpoint(LeaseCheckpointResponse),
    Alarm(AlarmResponse),
    ClusterVersionSet,
    ClusterMemberAttrSet,
    DowngradeInfoSet,
    Follow(()),
    /// The result of a v2 request. It includes failures, because the v2 API has its own error format.
    V2(Result<Arc<V2Event>, v2::V2Error>),
    /// The number of expired v2 nodes that were deleted.
    V2Expire(usize),
    /// The new auth token.
    Authenticate(String),
    /// The reply to any change of users and roles.
    Auth(()),
}

/// A reply with placeholders, and the ranges whose results [replace](Reply::fill) them. The call that waits for the
/// reply reads these ranges.
pub struct Unfilled {
    pub reply: Reply,
    pub ranges: Vec<RangeScan>,
}

impl Reply {
    /// Replaces the placeholders in this reply with the results of its range reads.
    pub fn fill(&mut self, found: Vec<RangeResponse>) {
        let found = &mut found.into_iter();
        match self {
            Reply::Put(response) => response.fill(found),
            Reply::DeleteRange(response) => response.fill(found),
            Reply::Txn(response) => response.fill(found),
            _ => {}
        }
    }
}

/// The command of a proposal; `None` if this version does not know it.
pub fn of(proposal: &Proposal) -> Option<&Command> {
    proposal.request.as_ref()?.command.as_ref()
}

/// Returns true if a proposal was imported from etcd's log.
pub(crate) fn is_from_etcd(proposal: &Proposal) -> bool {
    let header = header(proposal);
    header.is_some_and(|header| header.from_etcd)
}

/// The number of bytes that one lease counts towards the storage quota.
const LEASE_COST: u64 = 64;

/// The bytes that a command may add to the database. A command with cost 0 is allowed even over the quota.
pub fn cost(command: &Command) -> u64 {
    match command {
        Command::Put(request) => mvcc::put_cost(request),
        Command::Txn(request) => mvcc::txn::cost(request),
        Command::LeaseGrant(_) => LEASE_COST,
        Command::V2(request) => v2::cost(request),
        Command::Follow(request) => match &request.step {
            Some(Step::Changes(changes)) if !changes.records.is_empty() => {
                changes.encoded_len() as u64
            }
            _ => 0,
        },
        Command::DeleteRange(_)
        | Command::Compaction(_)
        | Command::LeaseRevoke(_)
        | Command::LeaseExpire(_)
        | Command::V2Expire(_)
        | changes_no_data!() => 0,
    }
}

/// Returns true if a proposal may add data, so that a leader rejects it for lack of disk space.
pub fn needs_space(proposal: &Proposal) -> bool {
    of(proposal).is_some_and(|command| cost(command) > 0)
}

/// Sums `each` over the puts that a command may run.
pub fn sum_puts(command: &Command, each: impl Fn(&PutRequest) -> u64 + Copy) -> u64 {
    match class(command) {
        Class::Put(request) => each(request),
        Class::Txn(request) => mvcc::txn::sum_puts(request, each),
        Class::Delete(_) | Class::Revoke(_) | Class::V2(_) | Class::Other => 0,
    }
}

/// The [`weight`] of a v2 write that repeats a stored value. A refresh writes the value three times, so 16 of them can
/// write 72 MiB.
const V2_VALUE_WEIGHT: usize = mvcc::txn::ENTRY_WEIGHT / 16;

/// The [`weight`] of a change to a user or a role. Even a short one writes the whole record again, up to 1 MiB.
const AUTH_WEIGHT: usize = mvcc::txn::ENTRY_WEIGHT / 8;

/// Estimates the work of applying a proposal, which limits how many proposals share a log entry. See
/// [`mvcc::txn::weight`].
pub fn weight(proposal: &Proposal) -> usize {
    let Some(command) = of(proposal) else {
        return 0;
    };
    match class(command) {
        Class::Put(request) => mvcc::txn::put_weight(request),
        Class::Txn(request) => mvcc::txn::weight(request),
        Class::V2(request) if v2::tree::repeats_value(request) => V2_VALUE_WEIGHT,
        Class::Other if matches!(command, changes_users!()) => AUTH_WEIGHT,
        Class::Delete(_) | Class::Revoke(_) | Class::V2(_) | Class::Other => 0,
    }
}

/// Returns the parts of a command that need stored values.
pub fn stored(command: &Command) -> Vec<Stored<'_>> {
    match class(command) {
        Class::Put(request) => Stored::by_put(request).into_iter().collect(),
        Class::Txn(request) => mvcc::txn::stored(request),
        Class::Delete(_) | Class::Revoke(_) | Class::V2(_) | Class::Other => Vec::new(),
    }
}

/// Returns true if a command changes the data of clients. Such commands are rejected during a CORRUPT alarm.
pub fn changes_data(command: &Command) -> bool {
    match command {
        Command::Put(_)
        | Command::DeleteRange(_)
        | Command::Txn(_)
        | Command::Compaction(_)
        | Command::LeaseGrant(_)
        | Command::LeaseRevoke(_)
        | Command::LeaseExpire(_)
        | Command::V2(_)
        | Command::V2Expire(_) => true,
        // `Follow` checks the alarms itself, because it must run during the CORRUPT alarm that marks a migration.
        Command::Follow(_) => false,
        changes_no_data!() => false,
    }
}

/// Raises the TTL of a lease grant to this member's `min_ttl`, in seconds: see [`min_lease_ttl`].
pub fn fill_defaults(command: &mut Command, min_ttl: i64) {
    if let Command::LeaseGrant(request) = command {
        request.ttl = request.ttl.max(min_ttl);
    }
}

/// The minimum TTL in seconds: one and a half election timeouts, rounded up.
pub fn min_lease_ttl(election_ms: u64, heartbeat_ms: u64) -> i64 {
    let ticks = election_ms / heartbeat_ms.max(1);
    let shortest_ms = (3 * ticks / 2) * heartbeat_ms;
    shortest_ms.div_ceil(1000) as i64
}

pub fn header(proposal: &Proposal) -> Option<&RequestHeader> {
    proposal.request.as_ref()?.header.as_ref()
}

/// The kind of request that is stored with the keys that `command` changes.
pub fn kind(command: &Command) -> Kind {
    match command {
        Command::Put(_) => Kind::Put,
        Command::DeleteRange(_) => Kind::Delete,
        Command::Txn(_) => Kind::Txn,
        Command::LeaseRevoke(_) => Kind::LeaseRevoke,
        Command::LeaseExpire(_) => Kind::LeaseExpiry,
        Command::Follow(_) => Kind::Migration,
        Command::Compaction(_)
        | Command::LeaseGrant(_)
        | Command::V2(_)
        | Command::V2Expire(_)
        | changes_no_data!() => Kind::Unknown,
    }
}

/// The proposal that carries `command` into the log.
pub fn proposal(
    id: u64,
    header: Option<RequestHeader>,
    command: Command,
    origin: Origin,
) -> Proposal {
    Proposal {
        request: Some(InternalRaftRequest {
            header,
            id,
            command: Some(command),
        }),
        origin: Some(origin),
    }
}

/// The default of `--quota-backend-bytes`, as in etcd.
pub const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// The storage quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    Bytes(u64),
    /// No limit. etcd reports the negative value of the flag as the quota.
    Unlimited {
        reported: i64,
    },
}

impl Default for Quota {
    fn default() -> Quota {
        Quota::Bytes(DEFAULT_QUOTA_BYTES)
    }
}

impl Quota {
    /// Converts a value of `--quota-backend-bytes`: 0 means the default, and a negative value means no limit.
    pub fn from_flag(value: i64) -> Quota {
        match value {
            ..0 => Quota::Unlimited { reported: value },
            0 => Quota::default(),
            1.. => Quota::Bytes(value as u64),
        }
    }

    /// Returns the limit in bytes, if there is one.
    pub fn limit(self) -> Option<u64> {
        match self {
            Quota::Bytes(bytes) => Some(bytes),
            Quota::Unlimited { .. } => None,
        }
    }

    /// Returns the number that the status, the metrics and the log show.
    pub fn reported(self) -> i64 {
        match self {
            Quota::Bytes(bytes) => bytes as i64,
            Quota::Unlimited { reported } => reported,
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::LeaseGrantRequest;

    use super::*;

    #[test]
    fn the_minimum_ttl_is_one_and_a_half_election_timeouts() {
        let cases = [
            // Columns: election timeout in ms, heartbeat interval in ms, expected TTL in seconds.
            (1000, 100, 2),
            (3000, 100, 5),
            (100, 10, 1),
            (1100, 100, 2),
            (50_000, 100, 75),
            (500, 0, 0),
        ];
        for (election, heartbeat, seconds) in cases {
            assert_eq!(
                min_lease_ttl(election, heartbeat),
                seconds,
                "{election} {heartbeat}"
            );
        }
        for (asked, granted) in [(-1, 2), (0, 2), (2, 2), (3, 3), (i64::MAX, i64::MAX)] {
            let mut command = Command::LeaseGrant(LeaseGrantRequest { ttl: asked, id: 1 });
            fill_defaults(&mut command, 2);
            let settled = Command::LeaseGrant(LeaseGrantRequest {
                ttl: granted,
                id: 1,
            });
            assert_eq!(command, settled);
        }
    }

    #[test]
    fn quota_zero_is_the_default_and_negative_is_unlimited() {
        for (configured, in_force) in [(0, Some(2 << 30)), (-1, None), (5, Some(5))] {
            assert_eq!(Quota::from_flag(configured).limit(), in_force);
        }
    }
}
