//! Time as a value, for code that must not read a clock.

use std::time::Duration;

/// Monotonic time since a fixed moment in this process. It is unrelated to wall-clock time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uptime(pub Duration);

impl Uptime {
    pub fn saturating_sub(self, earlier: Uptime) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl std::ops::Add<Duration> for Uptime {
    type Output = Uptime;

    fn add(self, rhs: Duration) -> Uptime {
        Uptime(self.0.saturating_add(rhs))
    }
}
