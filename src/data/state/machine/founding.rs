//! Starts a new cluster from the snapshot of another.
//!
//! Keys, leases, users, roles and alarms stay, as in etcd. The old members, their log position and the incarnation of
//! their cluster are removed. The new cluster begins as if its first entry had named its members. All members that
//! start from the same snapshot with the same member list have the same tables and the same state hash.

use kv_api::kvpb::Membership;
use kv_interfaces::tables::{Batch, Table, View};
use kv_interfaces::{Fault, reason, tables};

use super::drift::StateHash;
use super::snapshot::Status;
use super::{APPLIED, EntryContext, MEMBERSHIP};
use crate::cluster::Cluster;
use crate::mvcc::index::REVISION_LIMIT;
use crate::mvcc::{Store, compact};

/// The highest revision at which a cluster may start. It is half of the revision limit, which leaves the other half for
/// writes.
const HIGHEST_FIRST_REVISION: i64 = REVISION_LIMIT / 2;

/// A restore skips this many revisions after the known ones, as etcd's guide recommends.
pub const REVISION_MARGIN: i64 = 1_000_000_000;

/// It counts at least this many revisions for each millisecond since the start of 2026.
const REVISIONS_PER_MS: i64 = 100;
const EPOCH_MS: i64 = 1_767_225_600_000;

/// Returns a revision that no client has seen. It grows with time, faster than a cluster does, because the result of an
/// earlier restore may never have been archived.
pub fn unused_revision(highest_known: i64, now_ms: i64) -> i64 {
    // If possible, the result depends only on the time. A later restore of older data then gets a higher revision.
    match REVISIONS_PER_MS * (now_ms - EPOCH_MS) + REVISION_MARGIN {
        by_time if by_time > highest_known => by_time,
        _ => highest_known + REVISION_MARGIN,
    }
}

/// Removes the records about the former members from the records of a snapshot.
pub fn forget_cluster(records: &mut Batch) {
    records.writes.retain(|record| match record.table() {
        Table::Members => false,
        Table::Meta => *record.key() != APPLIED && *record.key() != MEMBERSHIP,
        _ => true,
    });
}

/// Returns the final writes of a restore from `snapshot`: the new members, and the applied index from `context`.
///
/// If `skipped` is not 0, the revision is raised by that much, and all earlier revisions are compacted. Clients that
/// have seen a later revision of the old cluster then get a "compacted" error instead of wrong data.
///
/// Fails if keys are missing: a cluster that starts without them would lose them permanently.
pub fn found(
    view: &dyn View,
    snapshot: &Status,
    context: EntryContext,
    membership: &Membership,
    skipped: u64,
) -> tables::Result<Batch> {
    snapshot.check_keys(&Store::restore(view, 0)?)?;

    let mut batch = Batch::default();
    if skipped > 0 {
        let revision = snapshot.revision;
        let sum = revision.checked_add_unsigned(skipped);
        let sum = sum
            .filter(|sum| *sum <= HIGHEST_FIRST_REVISION)
            .ok_or_else(|| {
                Fault::Misconfigured(reason!("cannot increase revision {revision} by {skipped}: the result is too large; use a smaller --bump-revision"))
            })?;
        compact::begin_at(&mut batch, sum);
    }

    let mut cluster = Cluster::restore(view)?;
    super::set_membership(&mut cluster, &mut batch, context, membership);
    cluster.forget_incarnation(&mut batch);

    // Members that are restored from different snapshots get different state hashes.
    let mut hash = StateHash(snapshot.state_hash);
    Ok(super::seal(&mut hash, batch, context))
}

/// Adds the final writes of an import from etcd's data directory: the members, and the applied mark for `context`.
pub fn continue_etcd(
    cluster: &mut Cluster,
    batch: &mut Batch,
    status: &Status,
    context: EntryContext,
    membership: &Membership,
) {
    super::set_membership(cluster, batch, context, membership);
    let hash = StateHash::of_keys(status.revision, status.total_keys as u64);
    super::write_mark(batch, super::log_id(context), hash);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_restore_gets_a_higher_revision() {
        let first = unused_revision(5, EPOCH_MS + 1000);
        let second = unused_revision(first + 5, EPOCH_MS + 2000);
        assert!(first + 5 < second && second < unused_revision(5, EPOCH_MS + 3000));
        assert_eq!(unused_revision(second, 0), second + REVISION_MARGIN);
    }
}
