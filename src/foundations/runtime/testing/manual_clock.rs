//! A clock for tests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_interfaces::Uptime;

use crate::clock::Clock;

/// A clock that moves only when `advance` is called.
#[derive(Default)]
pub struct ManualClock {
    millis: AtomicU64,
}

impl ManualClock {
    pub fn advance(&self, by: Duration) {
        self.millis
            .fetch_add(by.as_millis() as u64, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn uptime(&self) -> Uptime {
        Uptime(Duration::from_millis(self.millis.load(Ordering::SeqCst)))
    }

    fn wall_ms(&self) -> i64 {
        self.millis.load(Ordering::SeqCst) as i64
    }
}
