//! The door for reads: who asks and what is asked go in, an answer or a refusal comes out.
//!
//! The permission is looked at under the same hold of the machine as the read begins. What takes longer goes on with
//! what there was at that moment, and what was allowed then.

use std::collections::BTreeSet;

use super::Machine;
use crate::auth::Access;
use crate::auth::Who;
use crate::error::ApiError;
use crate::lease::Leases;
use crate::mvcc::Chunks;
use crate::mvcc::RangeScan;
use crate::mvcc::Values;
use crate::mvcc::txn;
use crate::proto::KeyRange;
use crate::proto::authpb::Permission;
use crate::proto::etcdserverpb::LeaseTimeToLiveResponse;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::TxnRequest;

impl Machine {
    /// Begins a Range. It goes on with [`Machine::step_range`].
    pub fn range(&self, who: &Who, request: &RangeRequest) -> Result<RangeScan, ApiError> {
        self.check_range(who, request)?;
        RangeScan::start(&self.store, request)
    }

    /// Finds some more keys. Returns true while there may be others.
    pub fn step_range(&self, scan: &mut RangeScan) -> Result<bool, ApiError> {
        scan.step(&self.store)
    }

    /// Begins a RangeStream, whose chunks are to fit into messages of `max_bytes`.
    pub fn range_stream(
        &self,
        who: &Who,
        request: &RangeRequest,
        max_bytes: usize,
    ) -> Result<Chunks, ApiError> {
        self.check_range(who, request)?;
        Chunks::start(&self.store, request, max_bytes)
    }

    /// Finds some more keys of the next chunk. Returns true while there may be others.
    pub fn step_stream(&self, chunks: &mut Chunks) -> Result<bool, ApiError> {
        chunks.step(&self.store)
    }

    /// Collects the values that the comparisons of a read-only transaction need. It goes on with
    /// [`Store::read_txn`](crate::mvcc::Store::read_txn).
    pub fn compared_values(&self, who: &Who, request: &TxnRequest) -> Result<Values, ApiError> {
        self.check_txn(who, request, &mut BTreeSet::new())?;
        Ok(self.store.values(&txn::stored(request)))
    }

    /// Whether a watch may be, or stay. Returns the revision it begins behind.
    pub fn watch(&self, who: &Who, range: &KeyRange) -> Result<i64, ApiError> {
        self.auth.check_range(who, Access::Read, range)?;
        Ok(self.store.revision())
    }

    /// Returns all leases, if the user may read all keys that are attached to any of them.
    pub fn lease_leases(&self, who: &Who) -> Result<Leases, ApiError> {
        self.auth.check_user(who)?;
        let first_from = |from: &[u8]| self.lessor.first_attached(from);
        self.auth.check_held(who, Access::Read, first_from)?;
        Ok(self.lessor.leases())
    }

    /// Lets the leader's answer about a lease out, if its keys may be read.
    pub fn lease_told(
        &self,
        who: &Who,
        told: LeaseTimeToLiveResponse,
    ) -> Result<LeaseTimeToLiveResponse, ApiError> {
        self.auth.check_user(who)?;
        self.auth.check_held(who, Access::Read, |from| {
            let first = told.keys.partition_point(|key| &key[..] < from);
            told.keys.get(first).map(|key| &key[..])
        })?;
        Ok(told)
    }

    /// The roles of a user.
    pub fn user_get(&self, who: &Who, name: &str) -> Result<Vec<String>, ApiError> {
        self.auth.check_user_get(who, name)?;
        self.auth.roles_of(name)
    }

    pub fn user_list(&self, who: &Who) -> Result<Vec<String>, ApiError> {
        self.auth.check_root(who)?;
        Ok(self.auth.users())
    }

    /// What a role allows.
    pub fn role_get(&self, who: &Who, role: &str) -> Result<Vec<Permission>, ApiError> {
        self.auth.check_role_get(who, role)?;
        self.auth.permissions(role)
    }

    pub fn role_list(&self, who: &Who) -> Result<Vec<String>, ApiError> {
        self.auth.check_root(who)?;
        Ok(self.auth.roles())
    }
}
