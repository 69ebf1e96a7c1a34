//! Refuses to import a log entry whose result in etcd cannot be known.
//!
//! The log does not record results. Some depend on the patch release of etcd, which is not in the files either. A wrong
//! guess would lose an acknowledged write, or make this member differ from one on which etcd has applied the entry.
//!
//! The check follows users, roles and alarms exactly, but not keys. So it may refuse an entry that was harmless.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{AlarmType, PutRequest, TxnRequest};
use kv_api::kvpb::Proposal;
use kv_interfaces::tables::Result;
use kv_interfaces::{Fault, reason};
use kv_state::auth::{Access, EVERY_REVISION, Who};
use kv_state::lease::LeaseId;
use kv_state::machine::command::Class;
use kv_state::machine::{Command, EntryContext, Machine, command};

use super::directory::EtcdDirectory;

const RELEASES_DIFFER: &str = "some releases of etcd accept this request, and others reject it";
const ALARMS_INTERFERE: &str =
    "before 3.6, etcd may accept a write during this alarm, so disarm it first";
const GRANTS_DIFFER: &str = "it changes a permission whose key starts several ranges, and etcd may keep the old permission too";
const DATABASE_IS_AHEAD: &str = "etcd 3.4 may already have stored this change of a lease or an alarm, on which an earlier entry depends";

/// The reason for refusing a membership change. etcd uses the new members when it applies the change, but kv uses them
/// as soon as the change is in the log. That is safe only if the leader has committed an entry of its term. Otherwise
/// two such changes could elect two leaders.
const EARLY_MEMBERS: &str =
    "it changes the members, and its leader may not have committed any entry";

/// Fails if an entry of etcd's log that is not yet applied to its database has an unknown result. The keys of a running
/// etcd cannot be read, so the check may then miss such an entry.
pub fn check(directory: &EtcdDirectory, is_running: bool) -> Result<()> {
    let EtcdDirectory { log, applied, .. } = directory;
    if log.last_index == applied.index {
        return Ok(());
    }

    let committed_term = log.term_at(log.state.commit.max(applied.index))?;
    let mut trial = Trial {
        directory,
        machine: Machine::restore(&directory.database.small_tables(), &Default::default())?,
        leased_keys: BTreeMap::new(),
        lacks_stored_keys: !is_running,
        used_leases: BTreeSet::new(),
        has_written: false,
        was_corrupt: (directory.known_alarms.iter()).any(|alarm| alarm.1 == AlarmType::Corrupt),
    };

    directory.convert_log(&mut |position, entry| {
        let is_early = entry.membership.is_some() && position.term > committed_term;
        let doubt = match entry.proposals.first() {
            Some(proposal) => trial.add(proposal)?,
            None => is_early.then_some(EARLY_MEMBERS),
        };
        doubt.map_or(Ok(()), |reason| {
            Err(Fault::CannotImport(reason!(
                "cannot replay entry {} of etcd's log: {reason}. Start etcd on all members, write any key, and stop the \
                 clients before etcd. If a majority already runs kv, move the directories of this member away instead, \
                 and start it with --initial-cluster-state=existing",
                position.index
            )))
        })
    })
}

/// The state of users, roles, leases and alarms after the log entries that were checked so far.
struct Trial<'a> {
    directory: &'a EtcdDirectory,
    /// A state machine that follows the changes of users, roles and alarms. It has no keys, and its leases stay as they
    /// are in etcd's database.
    machine: Machine,
    /// All keys that may be attached to each lease.
    leased_keys: BTreeMap<i64, BTreeSet<Vec<u8>>>,
    /// True if the keys in etcd's database are still to be added to `leased_keys`. They are read on demand, because
    /// they are rarely needed and reading them takes long.
    lacks_stored_keys: bool,
    /// The IDs of the leases that a put or a revocation refers to in the log entries checked so far.
    used_leases: BTreeSet<i64>,
    /// True if any log entry checked so far may have changed keys or leases.
    has_written: bool,
    /// True if etcd's database has a CORRUPT alarm, or if a log entry up to this point has raised or cleared one.
    was_corrupt: bool,
}

impl Trial<'_> {
    /// Checks the proposal of the next log entry, and updates the state. If its result in etcd is unknown, returns the
    /// reason.
    fn add(&mut self, proposal: &Proposal) -> Result<Option<&'static str>> {
        let header = command::header(proposal);
        let (Some(header), Some(command)) = (header, command::of(proposal)) else {
            return Ok(None);
        };

        let who = Who::of(header);
        let is_3_4 = header.from_etcd_3_4;
        let is_before_3_6 = self.directory.database.storage_version.is_empty();
        if is_3_4 && self.may_be_stored_early(command) {
            return Ok(Some(DATABASE_IS_AHEAD));
        }
        if self.may_keep_old_permission(command) {
            return Ok(Some(GRANTS_DIFFER));
        }

        if !command::changes_data(command) {
            self.was_corrupt |=
                matches!(command, Command::Alarm(request) if request.alarm() == AlarmType::Corrupt);
            // Early releases of 3.4 and 3.5 accept a permission for an empty range.
            let is_invalid = matches!(
                (command, self.apply(proposal)?),
                (
                    Command::AuthRoleGrantPermission(_),
                    Some(Error::Api(ApiError::InvalidAuthMgmt))
                )
            );
            return Ok((is_invalid && is_before_3_6).then_some(RELEASES_DIFFER));
        }

        let checked = self.machine.check_as_etcd(&who, command, is_3_4);
        // Before etcd 3.6, raising or clearing one type of alarm disables the other type until the next restart.
        let may_be_suspended = matches!(checked, Err(ApiError::Corrupt))
            || matches!(checked, Err(ApiError::NoSpace)) && self.was_corrupt;
        if is_before_3_6 && may_be_suspended {
            return Ok(Some(ALARMS_INTERFERE));
        }

        let releases_differ = match command::class(command) {
            Class::Txn(txn) => {
                let new_releases_accept = checked.is_ok() && self.may_use_leases(&who, txn)?;
                !new_releases_accept && self.old_releases_accept(&who, txn, is_3_4)
            }
            // Releases of etcd differ if root revokes a lease with a token that is older than the last change of users
            // or roles. Only newer releases accept that.
            Class::Revoke(request) => {
                let auth = &self.machine.auth;
                let is_outdated = auth.is_enabled() && who.revision() < auth.revision();
                is_outdated && self.is_root(&who) && self.may_have_keys(request.id)?
            }
            Class::Put(_) | Class::Delete(_) | Class::V2(_) | Class::Other => false,
        };

        if checked.is_ok() {
            self.note_write(command);
        }
        Ok(releases_differ.then_some(RELEASES_DIFFER))
    }

    /// Returns true for a grant that kv applies as a change, and etcd perhaps as an addition. etcd compares a grant only
    /// with the first permission that has its key.
    fn may_keep_old_permission(&self, command: &Command) -> bool {
        let Command::AuthRoleGrantPermission(grant) = command else {
            return false;
        };
        let (Some(new), Ok(mut old)) = (&grant.perm, self.machine.auth.permissions(&grant.name))
        else {
            return false;
        };

        old.retain(|permission| permission.key == new.key);
        old.len() > 1
            && old
                .iter()
                .any(|permission| permission.range_end == new.range_end && permission != new)
    }

    /// Applies the proposal to the state machine without keys, and returns the error if that rejects it.
    fn apply(&mut self, proposal: &Proposal) -> Result<Option<Error>> {
        let context = EntryContext {
            index: self.machine.applied().map_or(1, |last| last.index + 1),
            ..EntryContext::default()
        };
        let mut effect = (self.machine).apply(context, std::slice::from_ref(proposal), None)?;
        Ok(effect
            .outcomes
            .pop()
            .and_then(|outcome| outcome.reply.err()))
    }

    fn note_write(&mut self, command: &Command) {
        self.has_written = true;

        let puts = match command::class(command) {
            Class::Put(put) => vec![put],
            Class::Txn(txn) => puts(txn),
            Class::Delete(_) | Class::Revoke(_) | Class::V2(_) | Class::Other => Vec::new(),
        };
        for put in puts.into_iter().filter(|put| put.lease != 0) {
            let keys = self.leased_keys.entry(put.lease).or_default();
            keys.insert(put.key.to_vec());
            self.used_leases.insert(put.lease);
        }

        if let Command::LeaseRevoke(request) = command {
            self.used_leases.insert(request.id);
        }
    }

    /// Returns true if an etcd 3.4 database may already contain the effect of `command`, and that could change the
    /// result of an earlier log entry.
    ///
    /// etcd 3.4 saves its applied index only with changes of keys and users, so its database may have later changes of
    /// leases and alarms. A write that failed for lack of a lease, or because of an alarm, would then succeed in the
    /// replay.
    fn may_be_stored_early(&self, command: &Command) -> bool {
        if let Command::LeaseGrant(grant) = command {
            self.used_leases.contains(&grant.id) && self.machine.lessor.exists(LeaseId(grant.id))
        } else if let Command::Alarm(alarm) = command
            && alarm.action() == AlarmAction::Deactivate
        {
            let known = &self.directory.known_alarms;
            self.has_written && !known.contains(&(alarm.member_id, alarm.alarm()))
        } else {
            false
        }
    }

    /// Returns true if old releases of etcd accept `txn`. They ignore nested transactions when they check permissions
    /// and alarms. They check the key of a put, but not its lease or `prev_kv`.
    fn old_releases_accept(&self, who: &Who, txn: &TxnRequest, is_3_4: bool) -> bool {
        let mut txn = txn.clone();
        for branch in [&mut txn.success, &mut txn.failure] {
            branch.retain_mut(|op| match &mut op.request {
                Some(Request::RequestPut(put)) => {
                    put.lease = 0;
                    put.prev_kv = false;
                    true
                }
                Some(Request::RequestTxn(_)) | None => false,
                Some(_) => true,
            });
        }

        // etcd checks the token once for each key, so it accepts an outdated token in a transaction without keys.
        let is_empty = txn == TxnRequest::default();
        match self.machine.check_as_etcd(who, &Command::Txn(txn), is_3_4) {
            Err(ApiError::AuthOldRevision) => is_empty,
            checked => checked.is_ok(),
        }
    }

    /// Returns true if the user has the role `root`, or if authentication is off.
    fn is_root(&self, who: &Who) -> bool {
        let who = Who::user(who.name(), EVERY_REVISION);
        self.machine.auth.check_root(&who).is_ok()
    }

    /// Returns true if it is certain that `who` may write all keys of the leases that `txn` refers to.
    fn may_use_leases(&mut self, who: &Who, txn: &TxnRequest) -> Result<bool> {
        let leases = puts(txn).into_iter().map(|put| put.lease);
        let leases = BTreeSet::from_iter(leases.filter(|id| *id != 0));
        if leases.is_empty() || self.is_root(who) {
            return Ok(true);
        }

        self.read_stored_keys()?;
        let who = Who::user(who.name(), EVERY_REVISION);
        let auth = &self.machine.auth;
        let mut held = leases.iter().filter_map(|id| self.leased_keys.get(id));
        Ok(held.all(|keys| {
            let first_from = |from: &[u8]| {
                let mut rest = keys.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
                rest.next().map(Vec::as_slice)
            };
            auth.check_held(&who, Access::Write, first_from).is_ok()
        }))
    }

    fn may_have_keys(&mut self, lease: i64) -> Result<bool> {
        self.read_stored_keys()?;
        Ok(self.leased_keys.contains_key(&lease))
    }

    fn read_stored_keys(&mut self) -> Result<()> {
        if !std::mem::take(&mut self.lacks_stored_keys) {
            return Ok(());
        }

        for kv in self.directory.database.key_values() {
            let kv = kv?;
            if self.machine.lessor.exists(LeaseId(kv.lease)) {
                let keys = self.leased_keys.entry(kv.lease).or_default();
                keys.insert(kv.key.to_vec());
            }
        }
        Ok(())
    }
}

/// The puts in both branches, including those of nested transactions.
fn puts(txn: &TxnRequest) -> Vec<&PutRequest> {
    let ops = txn.success.iter().chain(&txn.failure);
    ops.flat_map(|op| match &op.request {
        Some(Request::RequestPut(put)) => vec![put],
        Some(Request::RequestTxn(nested)) => puts(nested),
        _ => Vec::new(),
    })
    .collect()
}
