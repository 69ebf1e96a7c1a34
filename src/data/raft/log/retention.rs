//! What replication and the purging of the log know of each other.
//!
//! The log grows during a snapshot transfer. With normal purging, the entries after the snapshot would be gone when the
//! snapshot arrives, and the follower would need one snapshot after another. So its entries are kept until it has caught
//! up, or the log has reached its size limit.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct Retention {
    /// Entries up to this index are purged even if a follower still needs them.
    given_up: AtomicU64,
    /// The members that were sent a snapshot and have not yet caught up.
    receivers: Mutex<BTreeSet<u64>>,
}

impl Retention {
    /// Keeps the entries of a member that is sent a snapshot.
    pub(crate) fn keep_for(&self, id: u64) {
        self.receivers.lock().insert(id);
    }

    /// Returns the lowest match index of the members that were sent a snapshot, and have not reached the index
    /// `snapshot` since. `progress` has the match index of each member, and is empty unless this member leads.
    pub(crate) fn held(&self, snapshot: u64, progress: &[(u64, u64)]) -> Option<u64> {
        let mut receivers = self.receivers.lock();
        let behind = progress
            .iter()
            .filter(|(id, matched)| receivers.contains(id) && *matched < snapshot);
        let (ids, matched): (BTreeSet<u64>, Vec<u64>) = behind.copied().unzip();
        *receivers = ids;
        matched.into_iter().min()
    }

    /// Sets the index up to which entries are purged even if a follower needs them. A snapshot must cover these
    /// entries.
    pub(crate) fn give_up(&self, upto: u64) {
        self.given_up.store(upto, Ordering::Relaxed);
    }

    /// True if a member whose log ends at `matched` is to be sent a snapshot instead of entries.
    pub(crate) fn is_given_up(&self, matched: u64) -> bool {
        matched < self.given_up.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_kept_until_each_receiver_has_caught_up() {
        let retention = Retention::default();
        let held = |matched: [u64; 2]| retention.held(100, &[(7, matched[0]), (8, matched[1])]);
        assert_eq!(held([0, 0]), None, "no snapshot was sent");
        retention.keep_for(7);
        retention.keep_for(8);
        assert_eq!(held([50, 0]), Some(0));
        assert_eq!(held([100, 99]), Some(99));
        assert_eq!(held([0, 100]), None);
    }

    #[test]
    fn nothing_is_kept_after_the_leadership_has_ended() {
        let retention = Retention::default();
        retention.keep_for(7);
        assert_eq!(retention.held(100, &[]), None);
        assert_eq!(retention.held(100, &[(7, 0)]), None);
    }

    #[test]
    fn entries_are_replicated_again_when_the_purge_limit_decreases() {
        let retention = Retention::default();
        retention.give_up(10);
        assert!(retention.is_given_up(9) && !retention.is_given_up(10));
        retention.give_up(0);
        assert!(!retention.is_given_up(9));
    }
}
