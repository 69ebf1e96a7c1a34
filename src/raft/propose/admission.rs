//! Limits the expensive writes that are proposed and not yet applied. Each write waits for all earlier ones in the log.
//!
//! A write needs permits in proportion to its bytes, its part of a log entry or its weight, whichever needs most. One
//! address can hold three quarters of the permits. Waiting writes get them in order, so small ones cannot starve a large
//! one. Each address has only its own share waiting, so it cannot delay the others for long.

use std::sync::Arc;

use kv_net::Permits;
use kv_net::flow::{Account, BUDGET, Charge, Kind};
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
    ((BUDGET.capacity() / 20) / 2).clamp(1, SHARE_BYTES)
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
        let mut memory = self.memory.charge(Kind::Requests);
        memory.set(bytes);
        Admitted {
            _permits: permits,
            _memory: memory,
        }
    }
}
