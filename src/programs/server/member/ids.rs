//! Generates IDs that are unique across members and restarts, with the layout of etcd's `idutil`.

use std::sync::atomic::{AtomicU64, Ordering};

/// Generates IDs from two bytes of the member ID, five bytes of the start time, and a one-byte counter. The counter
/// overflows into the time.
pub(crate) struct Ids {
    member: u64,
    next: AtomicU64,
}

impl Ids {
    pub(crate) fn new(member_id: u64, wall_ms: i64) -> Ids {
        Ids {
            member: (member_id & 0xffff) << 48,
            next: AtomicU64::new((wall_ms as u64 & 0xff_ffff_ffff) << 8),
        }
    }

    pub(crate) fn next(&self) -> u64 {
        let count = self.next.fetch_add(1, Ordering::Relaxed) + 1;
        self.member | (count & 0xffff_ffff_ffff)
    }

    /// Returns a positive ID, as leases require.
    pub(crate) fn next_positive(&self) -> i64 {
        loop {
            let id = self.next() as i64 & i64::MAX;
            if id != 0 {
                return id;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_numbered_as_etcd_does() {
        let ids = Ids::new(0x1234_5678_9abc, 100);
        assert_eq!(ids.next(), 0x9abc_0000_0000_6401);
        assert_eq!(ids.next(), 0x9abc_0000_0000_6402);
        let late = Ids::new(1, (1 << 40) - 1);
        assert_eq!(late.next(), 0x0001_ffff_ffff_ff01);
    }

    #[test]
    fn lease_ids_are_positive_and_differ() {
        let ids = Ids::new(u64::MAX, i64::MAX);
        let first = ids.next_positive();
        assert!(first > 0);
        assert!((0..1000).all(|_| ids.next_positive() > 0 && ids.next_positive() != first));
    }
}
