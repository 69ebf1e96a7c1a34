//! Who may have what done: the one place that decides about writes.
//!
//! Asked when a command is applied, on the state it is applied to. Members ask the same beforehand, so that what is
//! refused does not get into the log.

use std::collections::BTreeSet;

use super::Command;
use super::Machine;
use super::command::changes_users;
use crate::auth::Access;
use crate::auth::Who;
use crate::error::ApiError;
use crate::lease::LeaseId;
use crate::proto::etcdserverpb::DeleteRangeRequest;
use crate::proto::etcdserverpb::PutRequest;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::request_op::Request;

impl Machine {
    /// Refuses what would be refused if it were applied now, as far as that depends on who asks, or on alarms.
    pub fn check_access(&self, who: &Who, command: &Command) -> Result<(), ApiError> {
        self.check_standing(who, command)?;
        self.check_alarms(command)?;
        self.check_keys(who, command)
    }

    /// What does not depend on keys. Alarms are looked at after this, and before the keys.
    pub(super) fn check_standing(&self, who: &Who, command: &Command) -> Result<(), ApiError> {
        match command {
            // These depend on keys. And whoever logs in has no standing yet.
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
            | changes_users!() => self.auth.check_root(who),
            // The second API has users of its own, and asks about them before it proposes.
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
        match command {
            Command::Put(request) => self.check_put(who, request, &mut BTreeSet::new()),
            Command::DeleteRange(request) => self.check_delete(who, request),
            Command::Txn(request) => self.check_txn(who, request, &mut BTreeSet::new()),
            Command::LeaseRevoke(request) => {
                self.check_lease(who, Access::Write, LeaseId(request.id))
            }
            Command::Compaction(_)
            | Command::LeaseGrant(_)
            | Command::LeaseExpire(_)
            | Command::LeaseCheckpoint(_)
            | Command::Alarm(_)
            | Command::ClusterVersionSet(_)
            | Command::ClusterMemberAttrSet(_)
            | Command::DowngradeInfoSet(_)
            | Command::V2(_)
            | Command::V2Expire(_)
            | Command::Authenticate(_)
            | changes_users!() => Ok(()),
        }
    }

    /// Whoever puts a key on a lease may have the others on it deleted, by letting the lease end. A lease may have many
    /// keys, and is asked about once: `checked` has those that were.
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
        match request.prev_kv {
            true => self.auth.check_keys(who, Access::Read, &request.key, &[]),
            false => Ok(()),
        }
    }

    fn check_delete(&self, who: &Who, request: &DeleteRangeRequest) -> Result<(), ApiError> {
        let check = |access| {
            let (key, end) = (&request.key, &request.range_end);
            self.auth.check_keys(who, access, key, end)
        };
        check(Access::Write)?;
        match request.prev_kv {
            true => check(Access::Read),
            false => Ok(()),
        }
    }

    pub(super) fn check_range(&self, who: &Who, request: &RangeRequest) -> Result<(), ApiError> {
        let (key, end) = (&request.key, &request.range_end);
        self.auth.check_keys(who, Access::Read, key, end)
    }

    /// Both branches are looked at, whichever is taken, and all that is nested in them: the answer tells which one was.
    pub(super) fn check_txn(
        &self,
        who: &Who,
        request: &TxnRequest,
        checked: &mut BTreeSet<i64>,
    ) -> Result<(), ApiError> {
        for compare in &request.compare {
            let (key, end) = (&compare.key, &compare.range_end);
            self.auth.check_keys(who, Access::Read, key, end)?;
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

    /// Asks about all keys of a lease; one that does not exist has none.
    pub fn check_lease(&self, who: &Who, access: Access, id: LeaseId) -> Result<(), ApiError> {
        let first_from = |from: &[u8]| Some(&**self.lessor.keys_from(id, from)?.next()?);
        self.auth.check_held(who, access, first_from)
    }
}
