//! Statistics about the other members: the number of appends, and round-trip times.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The number of append requests that this member has sent and received since it started.
#[derive(Debug, Default)]
pub(crate) struct Appends {
    pub(crate) sent: AtomicU64,
    pub(crate) received: AtomicU64,
    /// Grows while a large entry or a snapshot arrives.
    pub(crate) transfer_steps: AtomicU64,
}

/// Round-trip times to another member, in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RoundTrips {
    pub answered: u64,
    pub missed: u64,
    pub last: f64,
    pub shortest: f64,
    pub longest: f64,
    pub average: f64,
    /// The sum of the squared deviations of the round-trip times from their average (Welford's algorithm).
    spread: f64,
}

impl RoundTrips {
    pub(crate) fn add(&mut self, took: Duration) {
        let took = took.as_secs_f64();
        self.answered += 1;
        self.last = took;
        self.longest = self.longest.max(took);
        self.shortest = match self.answered {
            1 => took,
            _ => self.shortest.min(took),
        };

        let before = took - self.average;
        self.average += before / self.answered as f64;
        self.spread += before * (took - self.average);
    }

    pub fn deviation(&self) -> f64 {
        (self.spread / self.answered.max(1) as f64).sqrt()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_have_an_average_and_a_standard_deviation() {
        let mut trips = RoundTrips::default();
        assert_eq!(trips.deviation(), 0.0);
        for seconds in [2, 4, 4, 4, 5, 5, 7, 9] {
            trips.add(Duration::from_secs(seconds));
        }
        assert_eq!((trips.shortest, trips.longest, trips.last), (2.0, 9.0, 9.0));
        assert_eq!((trips.average, trips.deviation()), (5.0, 2.0));
    }
}
