//! Decides when the next log entry is sent.
//!
//! A few entries may always be in flight. Between near members with fast disks, that is enough. If a commit takes longer,
//! more entries follow, under two limits:
//!
//! - **Their cost.** The window is twice what is committed during one undelayed commit. That fills the network and the
//!   disks. All other proposals stay in the fair queue, where a quiet client can overtake them.
//! - **Their rate.** An entry costs a sync and several messages on each member. So unless it was full, the next one waits,
//!   and the longer the more proposals it had. A light load waits for nothing, and a heavy load gets large entries.

use std::time::Duration;

use kv_overload::BUDGET;
use tokio::time::Instant;

use super::ENTRY_BYTES;

/// The number of entries that may always be in flight. A sole voter may have more, because its entries need no messages.
const ENTRIES: usize = 2;
const ENTRIES_OF_SOLE_VOTER: usize = 4;

/// The limit of the window. It gives a follower 80 MB/s at a round trip of 50 ms.
const MAX_BYTES: usize = 8 << 20;

/// The wait for each proposal of the last entry, and the longest wait. Above 2,500 proposals per second, entries grow.
const WAIT_PER_PROPOSAL: Duration = Duration::from_micros(400);
const MAX_WAIT: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Window {
    /// The number and the cost of the entries in flight.
    entries: usize,
    cost: usize,
    /// The cost that may be in flight, as of the last commit.
    limit: usize,
    /// The time of a commit that waits behind no other entries.
    base: Option<Duration>,
    /// The earliest time of the next entry.
    next: Option<Instant>,
    pub(super) is_sole_voter: bool,
}

/// An entry in flight.
pub(super) struct Sent {
    at: Instant,
    cost: usize,
    /// The cost of the entries that were in flight before it, and whether that is too little to delay it.
    ahead: usize,
    is_undelayed: bool,
}

impl Window {
    fn min_entries(&self) -> usize {
        if self.is_sole_voter {
            ENTRIES_OF_SOLE_VOTER
        } else {
            ENTRIES
        }
    }

    /// Returns how long the next entry must wait. `None` if it must wait for a commit.
    pub(super) fn wait(&self, now: Instant) -> Option<Duration> {
        if self.entries < self.min_entries() {
            return Some(Duration::ZERO);
        }
        let limit = self.limit.max(self.min_entries() * ENTRY_BYTES);
        (self.cost < limit).then(|| self.next.map_or(Duration::ZERO, |next| next - now))
    }

    /// Counts an entry with this `cost`. `is_full` is true if it has left proposals in the queue.
    pub(super) fn send(&mut self, cost: usize, proposals: usize, is_full: bool) -> Sent {
        let at = Instant::now();
        let ahead = self.cost;
        let is_undelayed = self.entries < self.min_entries() || ahead < ENTRIES * ENTRY_BYTES;

        self.next = (!is_full).then(|| at + MAX_WAIT.min(WAIT_PER_PROPOSAL * proposals as u32));
        self.entries += 1;
        self.cost += cost;
        Sent {
            at,
            cost,
            ahead,
            is_undelayed,
        }
    }

    /// Ends the flight of an entry, and adapts the window to the time that it took.
    pub(super) fn complete(&mut self, sent: Sent) {
        let took = sent.at.elapsed();
        let mut base = took.min(self.base.unwrap_or(took));
        // The network or a disk can become slower.
        if sent.is_undelayed {
            base += (took - base) / 8;
        }

        let in_flight = self.cost.max(sent.ahead + sent.cost);
        let limit = (2 * in_flight) as f64 * base.div_duration_f64(took);
        self.limit = (limit as usize).min(MAX_BYTES).min(BUDGET.limit() / 64);
        self.base = Some(base);

        self.entries -= 1;
        self.cost -= sent.cost;
        debug_assert!(self.entries > 0 || self.cost == 0);
    }
}
