//! Schedules requests: either as fast as possible, or at a fixed rate.
//!
//! The runtime's timer has a resolution of one millisecond, which is longer than most requests take. So a separate
//! thread sleeps in the kernel and releases each request when it is due.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kv_cmdline::Failure;
use kv_runtime::{interrupt, os, threads};
use tokio::sync::Semaphore;

/// The number and rate of the requests in a load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) total: u64,
    /// Requests per second; 0 means no limit.
    pub(crate) rate: u64,
    /// True for an open loop: requests are sent when they are due, not when a client is free, and latency counts from
    /// the due time.
    pub(crate) is_open: bool,
    /// The load ends after this time, even if it has sent fewer than `total` requests. Zero means no limit.
    pub(crate) duration: Duration,
}

impl Plan {
    /// Converts `--duration` into a number of requests, for loads that must know how many watch events to wait for.
    /// Fails if there is a duration but no rate.
    pub(crate) fn counted(self) -> Result<Plan, Failure> {
        if self.duration.is_zero() {
            return Ok(self);
        }
        if self.rate == 0 {
            return Err("with this command, --duration needs --put-rate".into());
        }
        Ok(Plan {
            total: (self.duration.as_secs_f64() * self.rate as f64).ceil() as u64,
            duration: Duration::ZERO,
            ..self
        })
    }

    /// Returns how long after the start request `number` is due. Requires a rate limit.
    fn due_after(&self, number: u64) -> Duration {
        Duration::from_secs_f64(number as f64 / self.rate as f64)
    }

    /// Returns true if request `number`, which is scheduled `after` the start, is within the load's limits on count and
    /// duration.
    pub(crate) fn includes(&self, number: u64, after: Duration) -> bool {
        number < self.total && (self.duration.is_zero() || after < self.duration)
    }
}

/// Yields the request numbers `0..total`, each with its due time.
pub(crate) struct Pacer {
    plan: Plan,
    start: Instant,
    /// The number of the next request.
    next: AtomicU64,
    /// One permit for each request that is due and not sent yet. Closed once all requests are due.
    due: Arc<Semaphore>,
}

impl Pacer {
    pub(crate) fn new(plan: Plan) -> Pacer {
        let start = Instant::now();
        let due = Arc::new(Semaphore::new(0));
        if plan.rate == 0 {
            due.close();
        } else {
            let due = Arc::downgrade(&due);
            let started = threads::spawn("pacer", move || keep_rate(plan, start, &due));
            started.expect("the system can start a thread");
        }

        Pacer {
            plan,
            start,
            next: AtomicU64::new(0),
            due,
        }
    }

    pub(crate) async fn next(&self) -> Option<(u64, Instant)> {
        if let Ok(permit) = self.due.acquire().await {
            permit.forget();
        }

        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let after = match self.plan.rate {
            // Without a rate limit, a request is due when a client is free.
            0 => self.start.elapsed(),
            _ => self.plan.due_after(number),
        };
        let is_included = self.plan.includes(number, after);
        is_included.then(|| (number, self.start + after))
    }
}

/// Adds a permit to `due` at each due time, whether or not a client is free. Ends early if the [`Pacer`] is dropped.
fn keep_rate(plan: Plan, start: Instant, due: &Weak<Semaphore>) {
    os::sleep_precisely();

    for number in 0..plan.total {
        let after = plan.due_after(number);
        if !plan.includes(number, after) || interrupt::has_arrived() {
            break;
        }

        let early = (start + after).saturating_duration_since(Instant::now());
        if !early.is_zero() {
            thread::sleep(early);
        }
        match due.upgrade() {
            Some(due) => due.add_permits(1),
            None => return,
        }
    }

    if let Some(due) = due.upgrade() {
        due.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn paced_requests_are_never_early_and_end_with_the_duration() {
        let pacer = Pacer::new(Plan {
            total: u64::MAX,
            rate: 1000,
            is_open: true,
            duration: Duration::from_micros(4500),
        });
        for expected in 0..5 {
            let (number, due) = pacer.next().await.unwrap();
            assert_eq!(number, expected);
            assert_eq!(due, pacer.start + Duration::from_millis(expected));
            assert!(due <= Instant::now());
        }
        assert_eq!(pacer.next().await, None);
    }
}
