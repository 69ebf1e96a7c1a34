//! One computer of the simulated world: its clocks, and the runtime that everything on it lives in.
//!
//! Each computer has a tokio runtime of its own with a clock that only moves when the world lets it. The world
//! lets them run in turns, a moment at a time. Dropping the runtime is a crash: every task ends where it
//! stands. A computer that is not let run is paused, and finds later that time has passed meanwhile.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kv::util::clock::Clock;
use kv::util::clock::Uptime;
use kv::util::turns::Turns;
use tokio::runtime::Runtime;
use tokio::time::Instant;
use tracing::Span;

use super::determinism;
use super::network::Host;

/// When the world begins, by every clock.
const START: Duration = Duration::from_secs(1_000_000);
const START_WALL_MS: i64 = 1_800_000_000_000;

/// Longer than this is a pause, not a moment.
const PAUSE: Duration = Duration::from_millis(20);

pub struct Machine {
    /// Says in logs whose they are.
    span: Span,
    runtime: Option<Runtime>,
    /// Time by this computer's own clock.
    now: Duration,
    /// How fast that clock runs, in thousandths.
    pub rate: u32,
    wall: Arc<AtomicI64>,
    turns: Turns,
}

impl Machine {
    /// `delay` is how long each piece of work of the storage lets wait for it.
    pub fn new(host: Host, delay: impl Fn() -> Duration + Send + Sync + 'static) -> Machine {
        Machine {
            span: tracing::error_span!("", m = host),
            runtime: None,
            now: START,
            rate: 1000,
            wall: Arc::default(),
            turns: Turns::new(delay),
        }
    }

    /// A new runtime in place of the old one, if there was one.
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

    /// Lets `work` run beside everything else on this computer.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime.as_ref().expect("it is up").spawn(work);
    }

    /// Lets time pass here without letting anything run.
    pub fn freeze(&mut self, moment: Duration) {
        self.now += moment * self.rate / 1000;
    }

    /// Lets everything run until the clock here shows a moment later.
    pub fn run(&mut self, moment: Duration) {
        self.freeze(moment);
        let Some(runtime) = &self.runtime else {
            return;
        };
        let until = instant(self.now);
        Turns::set(Some(self.turns.clone()));
        let _logs = self.span.enter();
        runtime.block_on(async {
            let behind = until - Instant::now();
            if behind > PAUSE {
                tokio::time::advance(behind).await;
            }
            // Whatever is ready runs, even if the clock does not move.
            tokio::task::yield_now().await;
            tokio::time::sleep_until(until).await;
        });
        Turns::set(None);
    }

    /// Turns the clock on the wall.
    pub fn turn_wall(&self, by: Duration, back: bool) {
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

/// The moment at which every clock of this thread shows `now`. Leaves them there.
fn instant(now: Duration) -> Instant {
    determinism::set_now(now);
    Instant::from_std(std::time::Instant::now())
}

struct Clocks {
    zero: Instant,
    /// What the clock on the wall is ahead, in milliseconds.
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
