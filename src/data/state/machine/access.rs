//! Permission checks for all commands.
//!
//! The authoritative check runs when a command is applied. Members run the same check before they propose a command, so
//! that a rejected request needs no log entry.

use std::collections::BTreeSet;

use kv_api::error::ApiError;
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::command::{Class, changes_users, class};
use super::{Command, Machine};
use crate::auth::{Access, EVERY_REVISION, Who};
use crate::lease::LeaseId;

impl Machine {
    /// Returns the error that the permissions of `who`, or an alarm, would cause if the command were applied now.
    pub fn check_access(&self, who: &Who, command: &Command) -> Result<(), ApiError> {
        self.check_caller(who, command)?;
        self.check_alarms(command)?;
        self.check_keys(who, command)
    }

    /// Like [`Machine::check_access`], for a command that was imported from etcd's log and must have the same result as
    /// in etcd. The rules differ: etcd checks most callers before it proposes, and it rejects writes that were proposed
    /// before a change of users or roles.
    pub fn check_as_etcd(
        &self,
        who: &Who,
        command: &Command,
        is_3_4: bool,
    ) -> Result<(), ApiError> {
        let is_put = |op: &RequestOp| matches!(op.request, Some(Request::RequestPut(_)));
        match (self.check_alarms(command), command) {
            // During a NOSPACE alarm, etcd 3.4 accepts a transaction whose puts are all in nested transactions.
            (Err(ApiError::NoSpace), Command::Txn(txn))
                if is_3_4 && !txn.success.iter().chain(&txn.failure).any(is_put) => {}
            (checked, _) => checked?,
        }

        let is_outdated = self.auth.is_enabled() && who.revision() < self.auth.revision();
        let who = match who {
            Who::User(user) => Who::user(&user.name, EVERY_REVISION),
            Who::Anonymous | Who::Member => Who::Anonymous,
        };
        let has_keys = |id| {
            self.lessor
                .keys(LeaseId(id))
                .is_some_and(|mut keys| keys.next().is_some())
        };

        match class(command) {
            Class::Other if matches!(command, changes_users!()) => self.auth.check_root(&who),
            Class::Revoke(request)
                if !has_keys(request.id) || self.auth.check_root(&who).is_ok() =>
            {
                Ok(())
            }
            Class::V2(_) | Class::Other => Ok(()),
            Class::Put(_) | Class::Delete(_) | Class::Txn(_) | Class::Revoke(_) => {
                if is_outdated {
                    return Err(ApiError::AuthOldRevision);
                }
                self.check_keys(&who, command)
            }
        }
    }

    /// Runs the permission checks that do not depend on keys. They come before the checks of alarms and of keys.
    pub(super) fn check_caller(&self, who: &Who, command: &Command) -> Result<(), ApiError> {
        match command {
            // Puts, deletions and transactions need only the permissions for their keys, which are checked later. A
            // login needs no permission.
            Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Authenticate(_) => Ok(()),
            Command::LeaseGrant(_) | Command::LeaseRevoke(_) => self.auth.check_user(who),
            Command::Alarm(request) if request.action == AlarmAction::Get as i32 => {
                self.auth.check_user(who)
            }
            Command::Compaction(_)
            | Command::Alarm(_)
            | Command::DowngradeInfoSet(_)
            | Command::Follow(_)
            | changes_users!() => self.auth.check_root(who),
            // The v2 API has its own users, and checks them before it proposes a command as the member itself.
            Command::V2(_)
            | Command::V2Expire(_)
            | Command::LeaseExpire(_)
            | Command::LeaseCheckpoint(_)
            | Command::ClusterVersionSet(_)
            | Command::ClusterMemberAttrSet(_) => self.auth.check_member(who),
        }
    }

    pub(super) fn check_keys(&self, who: &Who, command: &Command) -> Result<(), ApiError> {
        if !self.auth.is_enabled() {
            return Ok(());
        }

        match class(command) {
            Class::Put(request) => self.check_put(who, request, &mut BTreeSet::new()),
            Class::Delete(request) => self.check_delete(who, request),
            Class::Txn(request) => self.check_txn(who, request, &mut BTreeSet::new()),
            Class::Revoke(request) => self.check_lease(who, Access::Write, LeaseId(request.id)),
            Class::V2(_) | Class::Other => Ok(()),
        }
    }

    /// Checks the permissions for a put. A put with a lease requires write permission for all keys of that lease,
    /// because its expiry deletes them. `checked` holds the leases that were already checked for this request.
    fn check_put(
        &self,
        who: &Who,
        request: &PutRequest,
        checked: &mut BTreeSet<i64>,
    ) -> Result<(), ApiError> {
        self.auth
            .check_keys(who, Access::Write, &request.key, &[])?;
        if checked.insert(request.lease) {
            self.check_lease(who, Access::Write, LeaseId(request.lease))?;
        }

        if request.prev_kv {
            self.auth.check_keys(who, Access::Read, &request.key, &[])
        } else {
            Ok(())
        }
    }

    fn check_delete(&self, who: &Who, request: &DeleteRangeRequest) -> Result<(), ApiError> {
        let check = |access| {
            self.auth
                .check_keys(who, access, &request.key, &request.range_end)
        };
        check(Access::Write)?;
        if request.prev_kv {
            check(Access::Read)
        } else {
            Ok(())
        }
    }

    pub(super) fn check_range(&self, who: &Who, request: &RangeRequest) -> Result<(), ApiError> {
        self.auth
            .check_keys(who, Access::Read, &request.key, &request.range_end)
    }

    /// Checks both branches and all nested transactions, whichever are taken. Otherwise the error would reveal which
    /// branch was taken.
    pub(super) fn check_txn(
        &self,
        who: &Who,
        request: &TxnRequest,
        checked: &mut BTreeSet<i64>,
    ) -> Result<(), ApiError> {
        for compare in &request.compare {
            self.auth
                .check_keys(who, Access::Read, &compare.key, &compare.range_end)?;
        }

        for op in request.success.iter().chain(&request.failure) {
            match &op.request {
                Some(Request::RequestRange(request)) => self.check_range(who, request)?,
                Some(Request::RequestPut(request)) => self.check_put(who, request, checked)?,
                Some(Request::RequestDeleteRange(request)) => self.check_delete(who, request)?,
                Some(Request::RequestTxn(request)) => self.check_txn(who, request, checked)?,
                None => {}
            }
        }
        Ok(())
    }

    pub fn check_renewal(&self, who: &Who, id: LeaseId) -> Result<(), ApiError> {
        self.auth.check_user(who)?;
        self.check_lease(who, Access::Write, id)
    }

    /// Checks the permission for all keys of a lease. Passes if the lease does not exist.
    pub fn check_lease(&self, who: &Who, access: Access, id: LeaseId) -> Result<(), ApiError> {
        let first_from = |from: &[u8]| Some(&**self.lessor.keys_from(id, from)?.next()?);
        self.auth.check_held(who, access, first_from)
    }
}
