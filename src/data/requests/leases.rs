//! Lease renewals and TTL queries. Only the leader tracks the expiry of leases, so followers forward these requests.

use std::collections::BTreeMap;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::{
    LeaseCheckpoint, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kv_api::kvpb;
use kv_api::kvpb::LeaseCheckpointRequest;
use kv_api::kvpb::peer_request::Ask;
use kv_api::kvpb::peer_response::Answer;
use kv_interfaces::Uptime;
use kv_metrics as metrics;
use kv_overload::Charge;
use kv_raft::LeaseService;
use kv_state::auth::{Access, Caller, Who};
use kv_state::lease::{LeaseId, Leases, Renewal};
use kv_state::machine::Command;
use parking_lot::Mutex;

use crate::DataService;

/// The forwarded renewals that timed out on this member, with their term and auth epoch. See [`DataService::scan_leases`].
#[derive(Default)]
pub(crate) struct LateRenewals(Mutex<BTreeMap<LeaseId, (u64, u64)>>);

impl LateRenewals {
    /// Keeps the newest Raft term and auth epoch for each lease.
    fn insert(&self, renewal: &kvpb::Renewal, term: u64) {
        let mut late = self.0.lock();
        let newest = late.entry(LeaseId(renewal.id)).or_default();
        *newest = (term, renewal.epoch.unwrap_or(u64::MAX)).max(*newest);
    }

    /// Removes all renewals. Returns the leases of those that arrived in `term`, and were authorized in `epoch`.
    fn take(&self, term: u64, epoch: u64) -> Vec<LeaseId> {
        let mut late = std::mem::take(&mut *self.0.lock());
        late.retain(|_, newest| *newest >= (term, epoch));
        late.into_keys().collect()
    }
}

impl DataService {
    /// Renews a lease, if the user may write all of its keys. An unknown lease has a TTL of 0. Returns `None` if the
    /// users or roles have changed: identify the user again, and retry.
    pub async fn renew(&self, who: &Who, id: LeaseId) -> Result<Option<i64>, Error> {
        let node = &self.node;
        // Read the auth epoch (the version of the users and roles) before the permission check, so that the check
        // uses this epoch or a newer one.
        let epoch = node.machine().auth.epoch();
        self.allow(|machine| machine.check_renewal(who, id)).await?;

        match self.renew_for(id, Some(epoch), who).await {
            // The leader's newer users and roles deny it. Catch up, to find the reason.
            Err(Error::Api(ApiError::AuthOldRevision)) => node.read_index().await.map(|()| None),
            renewed => renewed.map(Some),
        }
    }

    /// Renews a lease that this member has granted for its own use.
    pub async fn renew_own(&self, id: LeaseId) -> Result<i64, Error> {
        self.renew_for(id, None, &Who::Member).await
    }

    /// Returns the remaining TTL of a lease, if the user may read the keys in the response.
    /// The response has the leader's header. Its keys are charged to `memory`.
    pub async fn time_to_live(
        &self,
        who: &Who,
        request: LeaseTimeToLiveRequest,
        memory: &mut Charge,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        // Check early too, because a client without permission must not reserve memory or cause requests to the leader.
        let allowed = self.allow(|machine| {
            machine.auth.check_user(who)?;
            if request.keys {
                machine.check_lease(who, Access::Read, LeaseId(request.id))?;
            }
            Ok(())
        });
        allowed.await?;

        let here = || async {
            let answered = self.time_to_live_here(&request).await;
            answered.map(Answer::TimeToLive)
        };
        let answer = self.node.ask_leader(Ask::TimeToLive(request), here).await?;
        let Answer::TimeToLive(mut response) = answer else {
            return Err(ApiError::LeaderChanged.into());
        };

        // List the keys on this member, so that they are charged to the client's connection.
        if request.keys && response.granted_ttl > 0 {
            self.node.read_index().await?;
            self.read_lease_keys(&mut response, memory).await?;
        }

        Ok(self.node.machine().check_lease_keys(who, response)?)
    }

    /// Returns all leases and the store's revision, if the user may read all attached keys.
    pub fn leases(&self, who: &Who) -> Result<(Leases, i64), ApiError> {
        let machine = self.node.machine();
        Ok((machine.lease_leases(who)?, machine.store.revision()))
    }

    /// Renews a lease and returns its TTL, which is 0 if it does not exist. `epoch` is the version of the users and
    /// roles that authorized `who`. The leader rejects the renewal if it has a newer version that does not.
    pub async fn renew_for(
        &self,
        id: LeaseId,
        epoch: Option<u64>,
        who: &Who,
    ) -> Result<i64, Error> {
        let renewal = kvpb::Renewal {
            id: id.0,
            epoch,
            user: Some(who.header(0)),
        };

        let here = || async { self.renew_here(&renewal).await.map(Answer::Renewed) };
        let ask = Ask::Renew(renewal.clone());
        match self.node.ask_leader(ask, here).await? {
            Answer::Renewed(response) => Ok(response.ttl),
            _ => Err(ApiError::LeaderChanged.into()),
        }
    }

    /// Restarts the TTLs of all leases, if this member leads.
    pub fn restart_leases(&self) {
        let mut machine = self.node.machine_mut();
        if machine.lessor.is_primary() {
            let now = self.node.clock().uptime();
            machine.lessor.promote(now, self.node.timing().election);
        }
    }

    /// Applies the lease renewals that this member was too busy to handle in time, so that those leases do not expire.
    /// Call it before checking for expired leases. Returns the time to use for that check.
    pub fn scan_leases(&self) -> Uptime {
        let node = &self.node;
        let mut machine = node.machine_mut();
        let epoch = machine.auth.epoch();
        let late = self.shared.late_renewals.take(node.term(), epoch);

        let now = node.clock().uptime();
        for id in late {
            machine.lessor.renew(id, now);
        }
        machine.lessor.scan(now, node.stalls().renewal_grace());
        now
    }

    async fn clear_checkpoint(&self, id: LeaseId) -> Result<(), Error> {
        let checkpoint = LeaseCheckpoint {
            id: id.0,
            remaining_ttl: 0,
        };
        let command = Command::LeaseCheckpoint(LeaseCheckpointRequest {
            generations: Vec::new(),
            checkpoints: vec![checkpoint],
        });
        self.propose(command, Caller::member()).await.map(|_| ())
    }

    /// Returns up to `limit` lease checkpoints that are due at `now`. The caller proposes them.
    pub fn take_lease_checkpoints(&self, now: Uptime, limit: usize) -> LeaseCheckpointRequest {
        let lessor = &mut self.node.machine_mut().lessor;
        let due = lessor.take_checkpoints(now, limit).into_iter();
        let due = due.filter_map(|checkpoint| {
            Some((checkpoint, lessor.generation(LeaseId(checkpoint.id))?))
        });
        let (checkpoints, generations) = due.unzip();
        LeaseCheckpointRequest {
            checkpoints,
            generations,
        }
    }
}

impl LeaseService for DataService {
    async fn renew_here(&self, renewal: &kvpb::Renewal) -> Result<LeaseKeepAliveResponse, Error> {
        let node = &self.node;
        let id = LeaseId(renewal.id);
        let renewed = |ttl| LeaseKeepAliveResponse {
            header: None,
            id: renewal.id,
            ttl,
        };

        let mut confirmed = false;
        loop {
            let outcome = {
                // Read the time and the leadership under the lock, because both can change while this thread waits for
                // it. With an outdated time, a lease could be renewed although its revocation is already proposed.
                let mut machine = node.machine_mut();
                let is_outdated = renewal
                    .epoch
                    .is_some_and(|epoch| epoch < machine.auth.epoch());
                if is_outdated {
                    let who = renewal.user.as_ref().map(Who::of).unwrap_or_default();
                    machine
                        .check_renewal(&who, id)
                        .map_err(|_| ApiError::AuthOldRevision)?;
                }

                if !confirmed {
                    confirmed = node.index_if_alone().is_some() && !node.is_behind();
                }
                machine.lessor.renew(id, node.clock().uptime())
            };

            match outcome {
                // The lease is renewed; now confirm the leadership and check again. This leader may have been deposed
                // during a pause, and unapplied entries may revoke the lease or the permission. The renewal comes
                // first, so that no lease expires because this member is busy. As a result, a user who has just lost
                // the permission may renew once more.
                Renewal::Renewed { .. } if !confirmed => {
                    let committed = node.confirm_leadership().await?;
                    // Wait at most half an election timeout, so that the renewal is answered in time.
                    let limit = node.timing().election / 2;
                    node.apply_within(limit, committed, &self.shared.missed_soon)
                        .await;
                    confirmed = true;
                }
                // The lease may exist although it is unknown here: another member may have applied and acknowledged the
                // grant first. So apply all committed entries, and retry the renewal.
                Renewal::NotFound if !confirmed => {
                    let committed = node.confirm_leadership().await?;
                    node.apply_until(committed).await;
                    confirmed = true;
                }
                Renewal::Renewed {
                    ttl,
                    stale_checkpoint,
                } => {
                    if !stale_checkpoint {
                        metrics::LEASES_RENEWED.inc();
                        return Ok(renewed(ttl));
                    }
                    // Clear the remaining TTL that a lease checkpoint has stored, then renew the lease again in the
                    // next iteration. The second renewal is needed because a leader that was elected meanwhile,
                    // possibly this member, has taken the TTL from the old checkpoint. If this member no longer leads,
                    // the caller retries.
                    self.clear_checkpoint(id).await?;
                }
                Renewal::NotFound => return Ok(renewed(0)),
                // The caller retries until an expired lease is revoked, or a new leader has extended it. Waiting here
                // would delay the other renewals from the same member, which share a limited number of requests.
                Renewal::Expired | Renewal::NotPrimary => return Err(ApiError::NoLeader.into()),
            }
        }
    }

    async fn time_to_live_here(
        &self,
        request: &LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let node = &self.node;
        // Another member may have acknowledged the lease grant before this member has applied it.
        let committed = node.confirm_leadership().await?;
        node.apply_until(committed).await;

        let machine = node.machine();
        let now = node.clock().uptime();
        // Check again that this member leads. If it has lost the leadership meanwhile, it no longer has the expiry
        // times.
        if machine.lessor.is_primary() {
            Ok(machine.lease_time_to_live(request, now))
        } else {
            Err(ApiError::NoLeader.into())
        }
    }

    fn record_late_renewal(&self, renewal: &kvpb::Renewal) {
        self.shared.late_renewals.insert(renewal, self.node.term());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_renewals_of_an_earlier_term_or_auth_epoch_are_dropped() {
        let late = LateRenewals::default();
        let renewals = [
            (1, 5, Some(8)),
            (1, 5, Some(7)),
            (2, 5, None),
            (3, 5, Some(7)),
            (4, 4, None),
        ];
        for (id, term, epoch) in renewals {
            late.insert(
                &kvpb::Renewal {
                    id,
                    epoch,
                    user: None,
                },
                term,
            );
        }
        assert_eq!(late.take(5, 8), [1, 2].map(LeaseId));
        assert!(late.take(0, 0).is_empty());
    }
}
