//! Leases, their keys and their deadlines. No clock is read here: the time is an argument.
//!
//! Leases, their TTLs, their checkpoints and their keys follow from the log, and are the same on all members.
//! Deadlines exist only on the leader, between [`Lessor::promote`] and [`Lessor::demote`]. On other members, a lease
//! never expires. An expired lease exists until the command that revokes it is applied.
//!
//! Invariants:
//! - A key is attached to at most one lease, which exists and counts it.
//! - On the leader, each lease has exactly one deadline. On other members, no lease has one.
//!
//! Assertions check them at each change, and in tests `Lessor::validate` checks all leases at once.

mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::Duration;

use kv_api::error::ApiError;
use kv_api::etcdserverpb::LeaseCheckpoint;
use kv_api::kvpb::LeaseRecord;
use kv_interfaces::tables::{Batch, Table, View};
use kv_interfaces::{Fault, Uptime, tables};
use kv_metrics as metrics;
use prost::Message;
pub use table::Leases;

use crate::mvcc::deletion_bytes;

/// How often the remaining time of a long lease is replicated to the other members.
pub(crate) const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

/// With this many leases or more, a new leader spreads their deadlines, so that they do not all expire at once.
const SPREAD_FROM: usize = 1000;

/// After a new leader has spread the deadlines, at most this many leases expire within one second.
const SPREAD_PER_SECOND: usize = 750;

/// One log entry deletes at most this many short keys of expired leases, or longer ones that take as much memory. That
/// locks the store for a few milliseconds.
const KEYS_AT_ONCE: usize = 2000;
const BYTES_AT_ONCE: usize = KEYS_AT_ONCE * deletion_bytes(0);

/// The memory in bytes for the deadline and the next checkpoint of a lease, which only the leader has.
const SCHEDULE_BYTES: usize = 90;

/// The remaining seconds that are reported for a lease without a deadline: Go's longest duration, as in etcd.
const FOREVER: i64 = i64::MAX / 1_000_000_000;

/// The ID of a lease: any int64 except 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl LeaseId {
    fn table_key(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

/// How an attempt to renew a lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease has its full TTL again.
    Renewed {
        ttl: i64,
        /// True if the renewal makes a stored or proposed lease checkpoint outdated. The caller must then clear the
        /// checkpoint, by proposing one with remaining time 0.
        stale_checkpoint: bool,
    },
    /// The lease has expired and will be revoked. The caller waits for that, then returns a TTL of 0.
    Expired,
    NotFound,
    /// This member is not the leader.
    NotPrimary,
}

#[derive(Clone, Debug, Default)]
struct Lease {
    ttl: i64,
    /// The lease's remaining TTL in seconds at its last checkpoint; 0 if it has no checkpoint.
    remaining: i64,
    /// Distinguishes this lease from an earlier one with the same ID.
    generation: u32,
    /// Number of attached keys.
    keys: usize,
    /// The memory that the deletion of these keys takes.
    deletion_bytes: usize,
    deadline: Option<Uptime>,
    checkpoint_at: Option<Uptime>,
    /// True if this member has proposed a checkpoint of the lease that is not applied yet.
    checkpoint_under_way: bool,
}

/// A lease as it is stored in [`Table::Leases`].
pub fn to_pair(record: &LeaseRecord) -> (Vec<u8>, Vec<u8>) {
    let key = LeaseId(record.id).table_key();
    (key.to_vec(), record.encode_to_vec())
}

impl Lease {
    fn record(&self, id: LeaseId) -> LeaseRecord {
        LeaseRecord {
            id: id.0,
            ttl: self.ttl,
            remaining_ttl: self.remaining,
            generation: self.generation,
        }
    }

    /// The remaining time according to the replicated state: the time in the last checkpoint, or else the TTL.
    fn known_left(&self) -> Duration {
        let seconds = if self.remaining > 0 {
            self.remaining
        } else {
            self.ttl
        };
        Duration::from_secs(seconds.unsigned_abs())
    }
}

type Key = Arc<[u8]>;

/// Every lease and the keys attached to it.
#[derive(Debug, Default)]
pub struct Lessor {
    leases: Leases,
    /// The attached keys, ordered by lease and then by key.
    keys: BTreeSet<(LeaseId, Key)>,
    /// The lease of each attached key. Not a hash map, which would block all requests each time it grows.
    holders: BTreeMap<Key, LeaseId>,
    /// The leases whose deletion takes at least [`BYTES_AT_ONCE`].
    large: BTreeSet<LeaseId>,
    primary: bool,
    /// The time at which the leader last checked for expired leases, in [`Lessor::scan`].
    scanned: Option<Uptime>,
    /// After a pause of the leader, the leases with a deadline in this period expire only at its end.
    grace: Range<Uptime>,
    deadlines: BTreeSet<(Uptime, LeaseId)>,
    checkpoints: BTreeSet<(Uptime, LeaseId)>,
}

impl Lessor {
    /// Largest TTL a client may ask for.
    pub const MAX_TTL: i64 = 9_000_000_000;

    /// How often the leader checks for expired leases. TTLs are whole seconds, so this delay is acceptable.
    pub const SCAN_INTERVAL: Duration = Duration::from_millis(250);

    /// Reads the leases from their table. The caller then attaches the keys.
    pub(crate) fn restore(view: &dyn View) -> tables::Result<Lessor> {
        let mut lessor = Lessor::default();
        for page in tables::pages(view, Table::Leases) {
            for (key, value) in page? {
                lessor.restore_one(&key, &value)?;
            }
        }
        Ok(lessor)
    }

    fn restore_one(&mut self, key: &[u8], value: &[u8]) -> tables::Result<()> {
        let damaged = |reason: String| Fault::damaged("table of leases", reason);
        let record = LeaseRecord::decode(value).map_err(|error| damaged(error.to_string()))?;
        let id = LeaseId(record.id);
        if key != id.table_key() {
            return Err(damaged(format!("lease {:x} under another key", record.id)));
        }

        self.insert(id, record.ttl, record.remaining_ttl, record.generation);
        Ok(())
    }

    fn insert(&mut self, id: LeaseId, ttl: i64, remaining: i64, generation: u32) {
        let lease = Lease {
            generation,
            ttl,
            remaining,
            ..Lease::default()
        };
        self.leases.insert(id, lease);
    }

    /// Checks that a lease can be granted with this ID and TTL. The checks run in the same order as in etcd.
    pub(crate) fn check_grant(&self, id: LeaseId, ttl: i64) -> Result<(), ApiError> {
        if id.0 == 0 {
            return Err(ApiError::LeaseNotFound);
        }
        if ttl > Lessor::MAX_TTL {
            return Err(ApiError::LeaseTTLTooLarge);
        }
        if self.exists(id) {
            return Err(ApiError::LeaseExist);
        }
        Ok(())
    }

    /// Adds a lease and returns its TTL, which is at least one second. The proposing member has already applied its own
    /// minimum, because that depends on its election timeout and may differ between members.
    pub(crate) fn grant(
        &mut self,
        batch: &mut Batch,
        id: LeaseId,
        ttl: i64,
        generation: u32,
        now: Uptime,
    ) -> Result<i64, ApiError> {
        self.check_grant(id, ttl)?;

        let ttl = ttl.max(1);
        metrics::LEASES_GRANTED.inc();
        metrics::LEASE_TTL.observe(ttl as f64);

        self.insert(id, ttl, 0, generation);
        self.persist(batch, id);
        if self.primary {
            self.schedule(id, now, Duration::from_secs(ttl.unsigned_abs()));
        }
        Ok(ttl)
    }

    /// Adds a lease that a migration copies from another cluster, or replaces its TTL if it exists. Ignores the ID 0.
    pub(crate) fn set(&mut self, batch: &mut Batch, id: LeaseId, ttl: i64, now: Uptime) {
        let ttl = ttl.clamp(1, Lessor::MAX_TTL);
        match self.leases.get_mut(id) {
            Some(lease) => {
                lease.ttl = ttl;
                lease.remaining = 0;
                self.persist(batch, id);
            }
            None => drop(self.grant(batch, id, ttl, 0, now)),
        }
    }

    /// Gives all leases their full TTL again, including those that have expired.
    pub(crate) fn renew_all(&mut self, batch: &mut Batch, now: Uptime) {
        let checkpointed = self.leases.iter().filter(|(_, lease)| lease.remaining > 0);
        // Sort them: the state hash depends on the order of the writes, and each member has another order of leases.
        for id in checkpointed.map(|(id, _)| *id).collect::<BTreeSet<_>>() {
            self.checkpoint(batch, id, 0);
        }

        if self.primary {
            self.promote(now, Duration::ZERO);
        }
    }

    /// Removes the lease and detaches its keys. The caller deletes the keys.
    pub(crate) fn revoke(&mut self, batch: &mut Batch, id: LeaseId) -> Result<(), ApiError> {
        self.unschedule(id);
        self.take_keys(id);
        self.leases.remove(id).ok_or(ApiError::LeaseNotFound)?;
        debug_assert_eq!(
            self.deadlines.len(),
            if self.primary { self.len() } else { 0 },
            "each lease has one deadline on the leader, and none on other members"
        );

        metrics::LEASES_REVOKED.inc();
        batch.delete(Table::Leases, id.table_key().to_vec());
        Ok(())
    }

    pub fn exists(&self, id: LeaseId) -> bool {
        self.leases.get(id).is_some()
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Attaches `key` to lease `id`. If that lease does not exist, as for 0, the key is only detached.
    pub fn attach(&mut self, key: &[u8], id: LeaseId) {
        if !self.exists(id) {
            return self.detach(key);
        }
        match self.holder(key) {
            Some(holder) if holder == id => return,
            Some(_) => self.detach(key),
            None => {}
        }

        if let Some(lease) = self.leases.get_mut(id) {
            let key = Key::from(key);
            lease.keys += 1;
            lease.deletion_bytes += deletion_bytes(key.len());
            if lease.deletion_bytes >= BYTES_AT_ONCE {
                self.large.insert(id);
            }

            self.holders.insert(key.clone(), id);
            self.keys.insert((id, key));
            assert_eq!(
                self.keys.len(),
                self.holders.len(),
                "a key has at most one lease"
            );
        }
    }

    /// Detaches `key` from its lease, if it has one.
    pub(crate) fn detach(&mut self, key: &[u8]) {
        if let Some((key, id)) = self.holders.remove_entry(key)
            && let Some(lease) = self.leases.get_mut(id)
        {
            lease.deletion_bytes -= deletion_bytes(key.len());
            if lease.deletion_bytes < BYTES_AT_ONCE {
                self.large.remove(&id);
            }

            lease.keys -= 1;
            let was_listed = self.keys.remove(&(id, key));
            assert!(was_listed, "an attached key is listed under its lease");
        }
    }

    /// Detaches all keys of a lease, and returns them in byte order. Returns `None` if the lease does not exist.
    pub(crate) fn take_keys(&mut self, id: LeaseId) -> Option<Vec<Key>> {
        let lease = self.leases.get_mut(id)?;
        let count = std::mem::take(&mut lease.keys);
        lease.deletion_bytes = 0;
        self.large.remove(&id);

        let attached = self.keys.extract_if((id, Key::default()).., |_| true);
        let keys: Vec<Key> = attached.take(count).map(|(_, key)| key).collect();
        assert_eq!(keys.len(), count, "a lease counts its keys");

        // A search for one key takes about as long as passing 16 keys.
        if count > self.holders.len() / 16 {
            self.holders.retain(|_, holder| *holder != id);
        } else {
            for key in &keys {
                self.holders.remove(key);
            }
        }
        Some(keys)
    }

    /// The number of keys of a lease; 0 if there is no such lease.
    pub fn key_count(&self, id: LeaseId) -> usize {
        self.leases.get(id).map_or(0, |lease| lease.keys)
    }

    /// The memory in bytes that the deletion of a lease's keys takes; 0 if there is no such lease.
    pub fn deletion_bytes(&self, id: LeaseId) -> usize {
        self.leases.get(id).map_or(0, |lease| lease.deletion_bytes)
    }

    /// The memory in bytes that the deadlines would take if this member became the leader.
    pub(crate) fn promotion_bytes(&self) -> usize {
        usize::from(!self.primary) * self.len() * SCHEDULE_BYTES
    }

    /// An upper bound for the memory in bytes that the next expiry takes.
    pub(crate) fn expiry_bytes(&self) -> usize {
        let bytes = self.large.iter().map(|id| self.deletion_bytes(*id));
        bytes.max().unwrap_or(BYTES_AT_ONCE)
    }

    /// The keys of a lease in byte order; `None` if there is no such lease.
    pub(crate) fn keys(&self, id: LeaseId) -> Option<impl Iterator<Item = &Key>> {
        self.keys_from(id, &[])
    }

    /// Like [`Lessor::keys`], without the keys before `from`.
    pub(crate) fn keys_from<'a>(
        &'a self,
        id: LeaseId,
        from: &[u8],
    ) -> Option<impl Iterator<Item = &'a Key> + use<'a>> {
        self.leases.get(id)?;
        let later = self.keys.range((id, Key::from(from))..);
        Some(later.map_while(move |(of, key)| (*of == id).then_some(key)))
    }

    /// The first key at or after `from` that is attached to any lease.
    pub(crate) fn first_attached(&self, from: &[u8]) -> Option<&[u8]> {
        let from = (Bound::Included(from), Bound::Unbounded);
        let (key, _) = self.holders.range::<[u8], _>(from).next()?;
        Some(key)
    }

    /// The lease to which `key` is attached.
    pub fn holder(&self, key: &[u8]) -> Option<LeaseId> {
        self.holders.get(key).copied()
    }

    pub fn generation(&self, id: LeaseId) -> Option<u32> {
        self.leases.get(id).map(|lease| lease.generation)
    }

    /// The TTL the lease was granted.
    pub(crate) fn ttl(&self, id: LeaseId) -> Option<i64> {
        self.leases.get(id).map(|lease| lease.ttl)
    }

    /// Returns the lease's remaining TTL in seconds at its last checkpoint; 0 if it has no checkpoint.
    #[cfg(test)]
    fn checkpointed(&self, id: LeaseId) -> Option<i64> {
        self.leases.get(id).map(|lease| lease.remaining)
    }

    /// Returns true if this member is the leader. Only the leader tracks lease deadlines.
    pub fn is_primary(&self) -> bool {
        self.primary
    }

    /// Remaining seconds, rounded towards zero. Negative if the lease has expired and is not revoked yet.
    pub fn remaining(&self, id: LeaseId, now: Uptime) -> Option<i64> {
        let lease = self.leases.get(id)?;
        let Some(deadline) = lease.deadline else {
            return Some(FOREVER);
        };

        let deadline = self.with_grace(deadline);
        let left = deadline.saturating_sub(now).as_secs() as i64;
        let late = now.saturating_sub(deadline).as_secs() as i64;
        Some(left - late)
    }

    /// Returns a copy of all leases. This takes microseconds, however many leases there are.
    pub(crate) fn leases(&self) -> Leases {
        self.leases.clone()
    }

    /// Resets the deadline to the full TTL.
    pub fn renew(&mut self, id: LeaseId, now: Uptime) -> Renewal {
        if !self.primary {
            return Renewal::NotPrimary;
        }
        let Some(lease) = self.leases.get(id) else {
            return Renewal::NotFound;
        };

        // If the leader was paused, reject the renewal only if the lease had already expired at the last expiry check
        // before the pause. The renewal may have been waiting since that check.
        let checked = self.paused_since(now).unwrap_or(now);
        let has_expired = lease
            .deadline
            .is_some_and(|at| self.with_grace(at) <= checked);
        if has_expired {
            return Renewal::Expired;
        }

        let stale_checkpoint = lease.remaining > 0 || lease.checkpoint_under_way;
        let ttl = lease.ttl;
        self.schedule(id, now, Duration::from_secs(ttl.unsigned_abs()));
        Renewal::Renewed {
            ttl,
            stale_checkpoint,
        }
    }

    /// Returns up to `limit` leases that have expired at `now`, oldest first. Revokes nothing. Together they take at
    /// most [`BYTES_AT_ONCE`], unless a single lease takes more. Skips those for whose bytes `may_delete` is false.
    pub fn expired_if(
        &self,
        now: Uptime,
        limit: usize,
        may_delete: impl Fn(usize) -> bool,
    ) -> Vec<LeaseId> {
        let due = self
            .deadlines
            .iter()
            .take_while(|(at, _)| self.with_grace(*at) <= now);
        let mut bytes = 0;
        let fits = |id: &LeaseId| {
            let own = self.deletion_bytes(*id);
            bytes += own;
            bytes == own || bytes <= BYTES_AT_ONCE
        };

        let ids = due
            .map(|(_, id)| *id)
            .filter(|id| may_delete(self.deletion_bytes(*id)));
        ids.take_while(fits).take(limit).collect()
    }

    /// Takes up to `limit` checkpoints that are due, for the leader to propose. A lease with more than
    /// [`CHECKPOINT_INTERVAL`] left is due again after that interval.
    pub fn take_checkpoints(&mut self, now: Uptime, limit: usize) -> Vec<LeaseCheckpoint> {
        let due = self.checkpoints.iter().take_while(|(at, _)| *at <= now);
        let ids: Vec<LeaseId> = due.take(limit).map(|(_, id)| *id).collect();
        ids.into_iter()
            .filter_map(|id| self.take_checkpoint(id, now))
            .collect()
    }

    fn take_checkpoint(&mut self, id: LeaseId, now: Uptime) -> Option<LeaseCheckpoint> {
        let deadline = self.leases.get(id)?.deadline?;
        let left = deadline.saturating_sub(now);
        self.plan_checkpoint(id, now, left);

        // Round the remaining time up, so that a checkpoint never shortens a lease.
        let remaining_ttl = (left + Duration::from_nanos(999_999_999)).as_secs() as i64;
        self.leases.get_mut(id)?.checkpoint_under_way = remaining_ttl > 0;
        (remaining_ttl > 0).then_some(LeaseCheckpoint {
            id: id.0,
            remaining_ttl,
        })
    }

    /// Stores a lease's remaining TTL in seconds, so that a later leader continues from it. The deadline on this member
    /// does not change.
    pub(crate) fn checkpoint(&mut self, batch: &mut Batch, id: LeaseId, remaining: i64) {
        let Some(lease) = self.leases.get_mut(id) else {
            return;
        };

        lease.checkpoint_under_way = false;
        lease.remaining = remaining.clamp(0, lease.ttl);
        // Write an unchanged checkpoint too. Imported members may have different ones, and must hash the same writes.
        self.persist(batch, id);
    }

    /// Starts the deadlines on a new leader. Each lease gets its replicated remaining time, plus `extend`.
    pub fn promote(&mut self, now: Uptime, extend: Duration) {
        self.primary = true;
        // With very many leases, this call is itself a pause.
        self.scanned = Some(now);
        self.grace = now..now;

        let mut order: Vec<(Uptime, LeaseId)> = self
            .leases
            .iter()
            .map(|(id, lease)| (now + lease.known_left() + extend, *id))
            .collect();
        order.sort_unstable();
        if order.len() >= SPREAD_FROM {
            spread(&mut order);
        }

        let mut checkpoints = Vec::new();
        for (deadline, id) in &order {
            if let Some(lease) = self.leases.get_mut(*id) {
                lease.deadline = Some(*deadline);
                lease.checkpoint_at = next_checkpoint(now, deadline.saturating_sub(now));
                checkpoints.extend(lease.checkpoint_at.map(|at| (at, *id)));
            }
        }
        self.checkpoints = checkpoints.into_iter().collect();
        self.deadlines = order.into_iter().collect();
    }

    /// Removes all deadlines, because this member is no longer the leader.
    pub fn demote(&mut self) {
        self.primary = false;
        self.deadlines.clear();
        self.checkpoints.clear();
        for lease in self.leases.values_mut() {
            lease.deadline = None;
            lease.checkpoint_at = None;
            // `checkpoint_under_way` stays set: this member may be the leader again before the checkpoint is applied.
        }
    }

    /// Returns the time of the last check for expired leases, if the next check is overdue. This member was then busy
    /// or paused.
    fn paused_since(&self, now: Uptime) -> Option<Uptime> {
        self.scanned
            .filter(|at| now.saturating_sub(*at) > 2 * Lessor::SCAN_INTERVAL)
    }

    /// Records that the leader checks for expired leases at `now`. After a pause of the leader, extends the leases that
    /// are due, so that delayed renewals have `grace` to arrive. Leases that had expired at the last check stay
    /// expired, because their revocation may be in the log.
    pub fn scan(&mut self, now: Uptime, grace: Duration) {
        // Periods do not overlap, so that repeated pauses cannot extend a lease forever.
        if let Some(scanned) = self.paused_since(now).filter(|_| self.grace.end <= now) {
            self.grace = scanned.max(self.grace.end)..now + grace;
        }
        self.scanned = Some(now);
    }

    /// Returns when a lease with this deadline expires.
    fn with_grace(&self, deadline: Uptime) -> Uptime {
        if deadline > self.grace.start {
            deadline.max(self.grace.end)
        } else {
            deadline
        }
    }

    fn schedule(&mut self, id: LeaseId, now: Uptime, left: Duration) {
        debug_assert!(self.primary, "only the leader has deadlines");
        let Some(lease) = self.leases.get_mut(id) else {
            return;
        };

        let deadline = now + left;
        if let Some(old) = lease.deadline.replace(deadline) {
            self.deadlines.remove(&(old, id));
        }
        self.deadlines.insert((deadline, id));
        self.plan_checkpoint(id, now, left);
    }

    fn plan_checkpoint(&mut self, id: LeaseId, now: Uptime, left: Duration) {
        let Some(lease) = self.leases.get_mut(id) else {
            return;
        };

        let next = next_checkpoint(now, left);
        if let Some(old) = std::mem::replace(&mut lease.checkpoint_at, next) {
            self.checkpoints.remove(&(old, id));
        }
        if let Some(next) = next {
            self.checkpoints.insert((next, id));
        }
    }

    fn unschedule(&mut self, id: LeaseId) {
        let Some(lease) = self.leases.get(id) else {
            return;
        };

        if let Some(at) = lease.deadline {
            self.deadlines.remove(&(at, id));
        }
        if let Some(at) = lease.checkpoint_at {
            self.checkpoints.remove(&(at, id));
        }
    }

    fn persist(&self, batch: &mut Batch, id: LeaseId) {
        if let Some(lease) = self.leases.get(id) {
            let (key, value) = to_pair(&lease.record(id));
            batch.put(Table::Leases, key, value);
        }
    }

    /// Panics if the maps are inconsistent. For tests.
    #[cfg(test)]
    pub(crate) fn validate(&self) {
        let by_key = self.holders.iter().map(|(key, id)| (*id, key.clone()));
        assert_eq!(self.keys, by_key.collect());

        let mut attached = 0;
        for (id, lease) in self.leases.iter() {
            assert_eq!(self.keys(*id).map(Iterator::count), Some(lease.keys));
            let keys = self.keys(*id).into_iter().flatten();
            let bytes: usize = keys.map(|key| deletion_bytes(key.len())).sum();
            assert_eq!(lease.deletion_bytes, bytes);
            assert_eq!(self.large.contains(id), bytes >= BYTES_AT_ONCE);
            attached += lease.keys;
        }
        assert_eq!(attached, self.keys.len(), "a key has an unknown lease");
        assert_eq!(self.leases.iter().count(), self.len());

        let scheduled = |at: fn(&Lease) -> Option<Uptime>| -> BTreeSet<(Uptime, LeaseId)> {
            let all = self.leases.iter();
            all.filter_map(|(id, lease)| Some((at(lease)?, *id)))
                .collect()
        };
        assert_eq!(self.deadlines, scheduled(|lease| lease.deadline));
        assert_eq!(self.checkpoints, scheduled(|lease| lease.checkpoint_at));
        let running = if self.primary { self.leases.len() } else { 0 };
        assert_eq!(self.deadlines.len(), running, "deadlines run on the leader");
    }
}

/// Returns when the next checkpoint of a lease is due, given its remaining time. `None` if it expires before then.
fn next_checkpoint(now: Uptime, left: Duration) -> Option<Uptime> {
    (left > CHECKPOINT_INTERVAL).then(|| now + CHECKPOINT_INTERVAL)
}

/// Delays the sorted deadlines so that at most [`SPREAD_PER_SECOND`] fall within any second.
fn spread(order: &mut [(Uptime, LeaseId)]) {
    for later in SPREAD_PER_SECOND..order.len() {
        let earliest = order[later - SPREAD_PER_SECOND].0 + Duration::from_secs(1);
        order[later].0 = order[later].0.max(earliest);
    }
}

#[cfg(test)]
mod tests;
