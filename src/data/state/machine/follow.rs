//! Applies the steps with which `kv adopt follow` makes this cluster a copy of another one.
//!
//! Each step names the revision at which the store has to be, so a repeated or delayed step changes no key. The state
//! of a migration is a [`Fence`]. It is an alarm, so it is replicated, and survives restarts and snapshots.

use kv_api::error::{ApiError, Error, Unlisted};
use kv_api::etcdserverpb::AlarmType;
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::fence::{Fence, Stage};
use kv_api::kvpb::follow_request::Step;
use kv_api::kvpb::{FollowChanges, FollowLeases, FollowRequest, Origin};
use kv_interfaces::Uptime;
use kv_interfaces::tables::Batch;

use super::Machine;
use crate::auth::ROOT;
use crate::lease::LeaseId;
use crate::v2;

/// A log entry that copies revisions from another cluster may exceed `--max-request-bytes` by this many bytes. A
/// revision cannot be split, and one short request can delete many keys. This is enough for 400,000 keys of 60 bytes.
pub const EXTRA_REQUEST_BYTES: usize = 32 << 20;

/// During a migration, a key can be copied before its lease. The lease then gets this TTL in seconds, until its real
/// TTL is copied.
pub const PROVISIONAL_TTL: i64 = 60;

impl Machine {
    pub(super) fn follow_step(
        &mut self,
        batch: &mut Batch,
        now: Uptime,
        request: &FollowRequest,
        origin: &Origin,
    ) -> Result<(), Error> {
        let Some(step) = &request.step else {
            return Ok(());
        };
        let fences = self.check_step(step, request.source)?;
        let following = Fence::new(Stage::Following, request.source);
        if request.revision != self.store.revision() {
            return Err(Unlisted::OtherRevision.into());
        }

        match step {
            Step::Begin(_) => self.replace_fences(batch, &fences, Some(following))?,
            Step::Changes(changes) => self.follow_changes(batch, now, changes, origin)?,
            Step::Leases(leases) => self.follow_leases(batch, now, leases),
            Step::Users(users) => self.auth.replace(batch, users)?,
            Step::Open(_) => {
                self.replace_fences(batch, &fences, None)?;
                debug_assert!(
                    !self.cluster.has_alarm(AlarmType::Corrupt),
                    "an open copy accepts writes"
                );

                // Renew all leases, because clients have so far sent their renewals to the source cluster.
                self.lessor.renew_all(batch, now);
            }
        }
        Ok(())
    }

    /// Fails unless the state of the migration allows this step from the cluster `source`. Returns the current fences.
    fn check_step(&self, step: &Step, source: u64) -> Result<Vec<Fence>, Error> {
        let alarms = self.cluster.alarms(AlarmType::Corrupt as i32);
        let fences: Option<Vec<Fence>> = alarms.iter().map(Fence::of).collect();
        let fences = fences.ok_or(ApiError::Corrupt)?;

        let following = Fence::new(Stage::Following, source);
        match step {
            Step::Begin(_) if fences.is_empty() && !self.is_unused() => Err(Unlisted::NotEmpty),
            Step::Begin(_) => Ok(()),
            _ if fences != [following] => Err(Unlisted::NotFollowing),
            _ => Ok(()),
        }?;
        Ok(fences)
    }

    /// Returns true if the cluster has no data. The user root may exist, to protect a new cluster.
    pub fn is_unused(&self) -> bool {
        let names = [self.auth.users(), self.auth.roles()].concat();
        self.store.revision() == 1
            && self.lessor.is_empty()
            && self.v2.index() == v2::FIRST_INDEX
            && names.iter().all(|name| name == ROOT)
    }

    /// Returns true if no client has stored anything, not even the user root.
    pub fn is_empty(&self) -> bool {
        self.is_unused() && self.auth.users().is_empty() && self.auth.roles().is_empty()
    }

    fn replace_fences(
        &mut self,
        batch: &mut Batch,
        old: &[Fence],
        new: Option<Fence>,
    ) -> Result<(), Error> {
        let cleared = old
            .iter()
            .map(|fence| fence.request(AlarmAction::Deactivate));
        for request in cleared.chain(new.map(|fence| fence.request(AlarmAction::Activate))) {
            self.cluster_mut().alarm(batch, &request, false)?;
        }
        Ok(())
    }

    /// Appends the changes of the source cluster, and adds the leases that their keys name. Grants have no revision, so
    /// a key can arrive before its lease.
    pub(super) fn follow_changes(
        &mut self,
        batch: &mut Batch,
        now: Uptime,
        changes: &FollowChanges,
        origin: &Origin,
    ) -> Result<(), Error> {
        self.store.append(batch, changes, origin)?;

        let records = changes.records.iter();
        for kv in records.filter_map(|record| record.kv.as_ref()) {
            if !self.lessor.exists(LeaseId(kv.lease)) {
                self.lessor
                    .set(batch, LeaseId(kv.lease), PROVISIONAL_TTL, now);
            }
            debug_assert!(
                kv.lease == 0 || self.lessor.exists(LeaseId(kv.lease)),
                "the lease of a copied key exists"
            );
        }
        Ok(())
    }

    fn follow_leases(&mut self, batch: &mut Batch, now: Uptime, leases: &FollowLeases) {
        for lease in &leases.granted {
            self.lessor.set(batch, LeaseId(lease.id), lease.ttl, now);
        }

        for id in leases.revoked.iter().copied().map(LeaseId) {
            // Keep a revoked lease while it has keys. Their deletion arrives later, as a revision of the source
            // cluster.
            let is_unused = self.lessor.exists(id) && self.lessor.key_count(id) == 0;
            if is_unused {
                self.lessor.revoke(batch, id).expect("the lease exists");
            }
        }
    }
}
