//! All reads of clients, with their permission checks.
//!
//! The permission is checked under the same lock as the start of the read. A long read continues with the data and the
//! permissions of that moment.

use std::collections::BTreeSet;

use kv_api::KeyRange;
use kv_api::authpb::Permission;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{LeaseTimeToLiveResponse, RangeRequest, TxnRequest};
use kv_api::kvpb::origins_request::Change;

use super::Machine;
use crate::auth::{Access, Who};
use crate::lease::Leases;
use crate::mvcc::origin::Changes;
use crate::mvcc::{Chunks, RangeScan, Values, txn};

impl Machine {
    /// Begins a Range. Continue with [`RangeScan::step`].
    pub fn range(&self, who: &Who, request: &RangeRequest) -> Result<RangeScan, ApiError> {
        self.check_range(who, request)?;
        RangeScan::start(&self.store, request)
    }

    /// Begins a RangeStream with chunks of about `max_bytes`.
    pub fn range_stream(
        &self,
        who: &Who,
        request: &RangeRequest,
        max_bytes: usize,
    ) -> Result<Chunks, ApiError> {
        self.check_range(who, request)?;
        Chunks::start(&self.store, request, max_bytes)
    }

    /// Begins a read-only transaction. Continue with [`Store::compare`](crate::mvcc::Store::compare) for each comparison,
    /// and then with [`Store::read_txn`](crate::mvcc::Store::read_txn).
    pub fn begin_read_txn(&self, who: &Who, request: &TxnRequest) -> Result<Values, ApiError> {
        self.check_txn(who, request, &mut BTreeSet::new())?;
        Ok(Values::new(&self.store, txn::stored(request)))
    }

    /// Checks the permission for a new or an existing watch. Returns the current revision.
    pub fn watch(&self, who: &Who, range: &KeyRange) -> Result<i64, ApiError> {
        self.auth.check_range(who, Access::Read, range)?;
        Ok(self.store.revision())
    }

    /// Finds the stored records of `changes`, each given by key and revision, so that their origins can be read. Fails
    /// unless the user may read all these keys.
    pub fn changes(&self, who: &Who, changes: &[Change]) -> Result<Changes, ApiError> {
        for change in changes {
            let key = KeyRange::new(&change.key, &[]);
            self.auth.check_range(who, Access::Read, &key)?;
        }

        let changes = changes
            .iter()
            .map(|change| (&change.key[..], change.revision));
        Ok(self.store.changes(changes))
    }

    /// Returns all leases, if the user may read all keys that are attached to any of them.
    pub fn lease_leases(&self, who: &Who) -> Result<Leases, ApiError> {
        self.auth.check_user(who)?;
        let first_from = |from: &[u8]| self.lessor.first_attached(from);
        self.auth.check_held(who, Access::Read, first_from)?;
        Ok(self.lessor.leases())
    }

    /// Returns the response about a lease, if the user may read all keys in it.
    pub fn check_lease_keys(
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

    /// The permissions of a role.
    pub fn role_get(&self, who: &Who, role: &str) -> Result<Vec<Permission>, ApiError> {
        self.auth.check_role_get(who, role)?;
        self.auth.permissions(role)
    }

    pub fn role_list(&self, who: &Who) -> Result<Vec<String>, ApiError> {
        self.auth.check_root(who)?;
        Ok(self.auth.roles())
    }
}
