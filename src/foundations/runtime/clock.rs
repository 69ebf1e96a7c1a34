//! The clock, as an interface that tests and simulations replace.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use kv_interfaces::Uptime;

/// A source of monotonic and wall-clock time.
pub trait Clock: Send + Sync + 'static {
    fn uptime(&self) -> Uptime;
    /// Milliseconds since the Unix epoch.
    fn wall_ms(&self) -> i64;
}

/// The machine's clocks.
pub struct RealClock {
    start: Instant,
}

impl Default for RealClock {
    fn default() -> RealClock {
        RealClock {
            start: Instant::now(),
        }
    }
}

impl Clock for RealClock {
    fn uptime(&self) -> Uptime {
        Uptime(self.start.elapsed())
    }

    fn wall_ms(&self) -> i64 {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_millis() as i64)
    }
}
