//! One simulated computer: its clocks, and the runtime for all of its tasks.
//!
//! Each computer has its own tokio runtime with a paused clock. The world runs the computers one after another, one
//! tick at a time. Dropping the runtime simulates a crash: every task stops at once. A computer that is not run is
//! paused, and its clock has jumped when it resumes.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kv_interfaces::Uptime;
use kv_runtime::blocking::SimScheduler;
use kv_runtime::clock::Clock;
use tokio::runtime::Runtime;
use tokio::time::Instant;
use tracing::Span;

use super::determinism;
use super::network::Host;

/// The initial values of the monotonic clock and the wall clock.
const START: Duration = Duration::from_secs(1_000_000);
const START_WALL_MS: i64 = 1_800_000_000_000;

/// If the runtime is further behind than this, the computer was paused and its clock jumps.
const PAUSE: Duration = Duration::from_millis(20);

pub struct Computer {
    /// Tags log lines with the host.
    span: Span,
    runtime: Option<Runtime>,
    /// The time on this computer's clock.
    now: Duration,
    /// The speed of that clock, in thousandths of true time.
    pub rate: u32,
    wall: Arc<AtomicI64>,
    turns: SimScheduler,
}

impl Computer {
    /// `delay` returns the simulated latency of each storage job.
    pub fn new(host: Host, delay: impl Fn() -> Duration + Send + Sync + 'static) -> Computer {
        Computer {
            span: tracing::error_span!("", m = host),
            runtime: None,
            now: START,
            rate: 1000,
            wall: Arc::default(),
            turns: SimScheduler::new(delay),
        }
    }

    /// Starts a new runtime. Crashes the previous one, if any.
    pub fn boot(&mut self) -> &Runtime {
        self.crash();
        determinism::set_now(self.now);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        self.runtime.insert(runtime.expect("a runtime"))
    }

    pub fn crash(&mut self) {
        determinism::set_now(self.now);
        drop(self.runtime.take());
        self.turns.clear();
    }

    pub fn is_up(&self) -> bool {
        self.runtime.is_some()
    }

    /// Returns the time on this computer's monotonic clock.
    pub fn uptime(&self) -> Uptime {
        Uptime(self.now)
    }

    /// Spawns a task on this computer.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime.as_ref().expect("it is up").spawn(work);
    }

    /// Advances the clock without running any task.
    pub fn freeze(&mut self, tick: Duration) {
        self.now += tick * self.rate / 1000;
    }

    /// Advances the clock by `tick` and runs all tasks that are due.
    pub fn run(&mut self, tick: Duration) {
        self.freeze(tick);
        let Some(runtime) = &self.runtime else {
            return;
        };
        let until = instant(self.now);
        SimScheduler::set(Some(self.turns.clone()));
        let _logs = self.span.enter();
        runtime.block_on(async {
            let behind = until - Instant::now();
            if behind > PAUSE {
                tokio::time::advance(behind).await;
            }
            if Instant::now() < until {
                tokio::time::sleep_until(until).await;
            } else {
                // Run the ready tasks even if the clock does not advance.
                tokio::task::yield_now().await;
            }
        });
        SimScheduler::set(None);
    }

    /// Moves the wall clock forward or back.
    pub fn shift_wall_clock(&self, by: Duration, back: bool) {
        let by = by.as_millis() as i64;
        self.wall
            .fetch_add(if back { -by } else { by }, Ordering::Relaxed);
    }

    pub fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(Clocks {
            zero: instant(Duration::ZERO),
            wall: self.wall.clone(),
        })
    }
}

/// Sets this thread's clocks to `now` and returns the corresponding `Instant`.
fn instant(now: Duration) -> Instant {
    determinism::set_now(now);
    Instant::from_std(std::time::Instant::now())
}

struct Clocks {
    zero: Instant,
    /// The offset of the wall clock, in milliseconds.
    wall: Arc<AtomicI64>,
}

impl Clock for Clocks {
    fn uptime(&self) -> Uptime {
        Uptime(Instant::now() - self.zero)
    }

    fn wall_ms(&self) -> i64 {
        let passed = self.uptime().0.saturating_sub(START).as_millis() as i64;
        START_WALL_MS + passed + self.wall.load(Ordering::Relaxed)
    }
}
