//! Limits the expensive writes that are proposed and not yet applied. Each write waits for all earlier ones in the log.
//!
//! A write needs permits in proportion to its bytes, its part of a log entry or its weight, whichever needs most. One
//! address can hold three quarters of the permits. Waiting writes get them in order, so small ones cannot starve a large
//! one. Each address has only its own share waiting, so it cannot delay the others for long.

use std::sync::Arc;

use kv_net::Permits;
use kv_net::memory::{Account, BUDGET, Charge, Kind};
use kv_state::mvcc::txn::ENTRY_WEIGHT;
use tokio::sync::OwnedSemaphorePermit;

use super::queue::{ENTRY_BYTES, ENTRY_PROPOSALS};

/// The permits that one address can hold.
const SHARE: usize = 1 << 20;

/// The bytes that these permits stand for, if memory allows. The storage engine takes them in about 0.3 s.
const SHARE_BYTES: usize = 48 << 20;

/// The log entries that these permits stand for. Each takes a commit, even if it has few bytes.
const SHARE_ENTRIES: usize = 32;

/// The weight that these permits stand for. It fills all log entries that can be in flight.
const SHARE_WEIGHT: usize = super::ENTRIES_IN_FLIGHT * ENTRY_WEIGHT;

/// The bytes of writes that one address may have admitted.
pub(crate) fn share_bytes() -> usize {
    (BUDGET.share(Kind::Proposals) / 2).clamp(1, SHARE_BYTES)
}

pub struct Admission {
    permits: Permits,
    memory: Arc<Account>,
}

/// The permits and the memory of a write.
pub struct Admitted {
    _permits: [OwnedSemaphorePermit; 3],
    _memory: Charge,
}

impl Admission {
    /// Admitted writes are charged to `memory`.
    pub(crate) fn new(memory: Arc<Account>) -> Admission {
        Admission {
            permits: Permits::with_share(SHARE + SHARE / 3, SHARE),
            memory,
        }
    }

    /// Waits until a write of `client` may be proposed. A write that exceeds the share of an address takes all of it.
    pub async fn admit(&self, client: &Account, bytes: usize, weight: usize) -> Admitted {
        let share_bytes = share_bytes();
        let bytes = bytes.min(share_bytes);
        let entry_bytes = bytes.clamp(ENTRY_BYTES / ENTRY_PROPOSALS, ENTRY_BYTES);
        let count = (bytes * SHARE / share_bytes)
            .max(entry_bytes * SHARE / (SHARE_ENTRIES * ENTRY_BYTES))
            .max(weight.min(SHARE_WEIGHT) * SHARE / SHARE_WEIGHT);
        let permits = self.permits.acquire_many(client, count as u32).await;
        let mut memory = self.memory.charge(Kind::Proposals);
        memory.set(bytes);
        Admitted {
            _permits: permits,
            _memory: memory,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use kv_net::Remote;
    use tokio::task::coop::unconstrained;

    use super::*;

    fn clients<const N: usize>(addresses: [&str; N]) -> [Arc<Account>; N] {
        addresses.map(|from| Remote::new(from.into()).memory.clone())
    }

    /// Admits as many writes of this weight as need not wait.
    fn fill(admission: &Admission, client: &Account, weight: usize) -> Vec<Admitted> {
        let admit = || unconstrained(admission.admit(client, 0, weight)).now_or_never();
        std::iter::from_fn(admit).collect()
    }

    #[test]
    fn a_huge_write_leaves_a_quarter_of_the_permits_to_other_addresses() {
        let admission = Admission::new(Arc::default());
        let [busy, other] = clients(["10.0.0.1:1", "10.0.0.2:1"]);
        let _huge = admission
            .admit(&busy, usize::MAX, 0)
            .now_or_never()
            .expect("admitted");
        let mut next = pin!(admission.admit(&busy, usize::MAX, 0));
        assert!(next.as_mut().now_or_never().is_none());
        assert_eq!(fill(&admission, &other, 1).len(), SHARE_WEIGHT / 3);
    }

    #[test]
    fn one_address_fills_a_limited_number_of_log_entries() {
        let (admission, [client]) = (Admission::new(Arc::default()), clients(["10.0.0.1:1"]));
        let admit = || unconstrained(admission.admit(&client, ENTRY_BYTES / 2, 0)).now_or_never();
        let admitted: Vec<_> = std::iter::from_fn(admit).collect();
        assert_eq!(admitted.len(), 2 * SHARE_ENTRIES);
    }

    #[test]
    fn small_writes_do_not_overtake_a_large_one() {
        let admission = Admission::new(Arc::default());
        let [busy, other] = clients(["10.0.0.1:1", "10.0.0.2:1"]);
        let mut running = fill(&admission, &busy, 1);
        let mut large = pin!(admission.admit(&other, usize::MAX, 0));
        assert!(large.as_mut().now_or_never().is_none());
        running.pop();
        assert!(fill(&admission, &busy, 1).is_empty());
        running.clear();
        assert!(large.now_or_never().is_some());
    }

    #[test]
    fn all_waiting_small_writes_pass_between_two_huge_ones() {
        let admission = Admission::new(Arc::default());
        let [busy, other] = clients(["10.0.0.1:1", "10.0.0.1:2"]);
        let huge = admission.admit(&busy, usize::MAX, 0).now_or_never();
        let mut next = pin!(admission.admit(&busy, usize::MAX, 0));
        assert!(next.as_mut().now_or_never().is_none());
        let mut small: Vec<_> = (0..100)
            .map(|_| Box::pin(admission.admit(&other, 0, 1)))
            .collect();
        assert!(
            small
                .iter_mut()
                .all(|request| request.now_or_never().is_none())
        );
        drop(huge);
        assert!(next.as_mut().now_or_never().is_none());
        let admitted = small
            .iter_mut()
            .filter_map(|request| request.now_or_never());
        assert_eq!(admitted.count(), 100);
    }
}
