//! Schedules requests: either as fast as possible, or at a fixed rate.
//!
//! The runtime's timer has a resolution of one millisecond, which is longer than most requests take. So a separate
//! thread sleeps in the kernel and sends each due time when it arrives.

use std::num::NonZeroU64;
use std::thread;
use std::time::Duration;
use std::time::Instant;

use tokio::sync::Mutex;
use tokio::sync::mpsc;

use crate::cli::failure::Failure;
use crate::runtime::threads;

/// The number and rate of the requests in a load.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub total: u64,
    /// Requests per second; 0 means no limit.
    pub rate: u64,
    /// True for an open loop: requests are sent when they are due, not when a client is free, and latency counts from
    /// the due time.
    pub is_open: bool,
    /// The load ends after this time, even if it has sent fewer than `total` requests. Zero means no limit.
    pub duration: Duration,
}

impl Plan {
    /// Converts a duration into a fixed total, for loads that must know how many events to wait for.
    pub fn counted(self) -> Result<Plan, Failure> {
        if self.duration.is_zero() {
            return Ok(self);
        }
        if self.rate == 0 {
            return Err(Failure::error(
                "with this command, --duration needs --put-rate",
            ));
        }
        Ok(Plan {
            total: (self.duration.as_secs_f64() * self.rate as f64).ceil() as u64,
            duration: Duration::ZERO,
            ..self
        })
    }
}

/// Yields the request numbers `0..total`, each with its due time.
pub struct Pacer {
    plan: Plan,
    start: Instant,
    /// The next request number and due time. One lock protects both, so that a worker gets a matching pair.
    due: Mutex<Due>,
}

enum Due {
    /// No rate limit: the next request is due when a client is free.
    Free { next: u64 },
    /// With a rate limit: due times arrive at that rate, whether or not a client is free.
    Paced {
        next: u64,
        moments: mpsc::UnboundedReceiver<Instant>,
    },
}

impl Pacer {
    pub fn new(plan: Plan) -> Pacer {
        let due = match plan.rate {
            0 => Due::Free { next: 0 },
            _ => Due::Paced {
                next: 0,
                moments: keep_rate(plan),
            },
        };
        Pacer {
            plan,
            start: Instant::now(),
            due: Mutex::new(due),
        }
    }

    pub async fn next(&self) -> Option<(u64, Instant)> {
        let mut due = self.due.lock().await;
        let (next, moment) = match &mut *due {
            Due::Free { next } => (next, Instant::now()),
            Due::Paced { next, moments } => (next, moments.recv().await?),
        };
        let number = *next;
        *next += 1;
        let late = !self.plan.duration.is_zero() && moment - self.start >= self.plan.duration;
        (number < self.plan.total && !late).then_some((number, moment))
    }
}

fn keep_rate(plan: Plan) -> mpsc::UnboundedReceiver<Instant> {
    // The channel holds the due times of overdue requests. It is unbounded, because dropping one would hide a latency.
    let (sender, moments) = mpsc::unbounded_channel();
    let start = Instant::now();
    let started = threads::spawn("pacer", move || {
        // By default the kernel may extend each sleep by 50 µs. If disabling that fails, sleeps are only less precise.
        let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
        for n in 0..plan.total {
            let after = Duration::from_secs_f64(n as f64 / plan.rate as f64);
            if !plan.duration.is_zero() && after >= plan.duration {
                return;
            }
            let early = (start + after).saturating_duration_since(Instant::now());
            if !early.is_zero() {
                thread::sleep(early);
            }
            if sender.send(start + after).is_err() {
                return;
            }
        }
    });
    started.expect("the system can start a thread");
    moments
}
