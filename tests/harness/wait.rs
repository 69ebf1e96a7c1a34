//! Waits for conditions, and the only sleeps of the tests with real processes.

#![expect(clippy::disallowed_methods, reason = "the one place that sleeps")]

use std::fmt::{Debug, Display};
use std::time::{Duration, Instant};

/// The default limit for a wait. Tests wait for log lines, and some lines are logged only once a minute.
const WAIT_LIMIT: Duration = Duration::from_secs(180);

/// The range of pauses between two checks.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// The result of checking a condition. `true`, `Some` and `Ok` end the wait.
pub trait Check {
    type Value;

    /// Returns the awaited value, or what a timeout should report about this check.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Check for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Check for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Check for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// Blocks until `check` succeeds, and returns its value. On timeout, panics with `what` and the last error.
#[track_caller]
pub fn wait_until<C: Check>(what: &str, check: impl FnMut() -> C) -> C::Value {
    wait_within(WAIT_LIMIT, what, check)
}

/// Like [`wait_until`], for a test whose rule includes the time limit.
#[track_caller]
pub fn wait_within<C: Check>(limit: Duration, what: &str, check: impl FnMut() -> C) -> C::Value {
    poll(limit, LONGEST_PAUSE, what, check)
}

/// Like [`wait_until`], for a phase that lasts only milliseconds. It checks every millisecond, which costs CPU time.
#[track_caller]
pub fn wait_for_moment<C: Check>(what: &str, check: impl FnMut() -> C) -> C::Value {
    poll(WAIT_LIMIT, SHORTEST_PAUSE, what, check)
}

#[track_caller]
fn poll<C: Check>(
    limit: Duration,
    longest_pause: Duration,
    what: &str,
    mut check: impl FnMut() -> C,
) -> C::Value {
    let start = Instant::now();
    loop {
        match check().into_result() {
            Ok(value) => return value,
            Err(last) => assert!(start.elapsed() < limit, "timed out: {what}\n{last}"),
        }
        // The pause grows, so that a long wait leaves the processors to the servers.
        std::thread::sleep((start.elapsed() / 10).clamp(SHORTEST_PAUSE, longest_pause));
    }
}

/// Like [`wait_until`], but returns the wanted answer, and reports the last answer on timeout.
#[track_caller]
pub fn ask_until<T: Debug>(mut ask: impl FnMut() -> T, is_wanted: impl Fn(&T) -> bool) -> T {
    wait_until("the wanted answer", || match ask() {
        answer if is_wanted(&answer) => Ok(answer),
        answer => Err(format!("{answer:#?}")),
    })
}

/// The async form of [`wait_until`].
pub async fn eventually<C: Check>(what: &str, check: impl AsyncFnMut() -> C) -> C::Value {
    eventually_within(WAIT_LIMIT, what, check).await
}

/// The async form of [`wait_within`]. It also cancels a check that hangs.
pub async fn eventually_within<C: Check>(
    limit: Duration,
    what: &str,
    mut check: impl AsyncFnMut() -> C,
) -> C::Value {
    let (deadline, mut last) = (Instant::now() + limit, String::new());
    while let Ok(checked) = tokio::time::timeout_at(deadline.into(), check()).await {
        match checked.into_result() {
            Ok(value) => return value,
            Err(error) => last = error,
        }
        if Instant::now() >= deadline {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out: {what}\n{last}")
}

/// Sleeps as part of the scenario: a slow disk, network or client, or the random moment of a fault. Never use it to
/// wait for a result.
pub fn inject_delay(delay: Duration) {
    std::thread::sleep(delay);
}

/// The async form of [`inject_delay`].
pub async fn inject_delay_async(delay: Duration) {
    tokio::time::sleep(delay).await;
}

/// Ends this process with a failure if it still runs after `limit`.
pub fn exit_after(limit: Duration) {
    std::thread::spawn(move || {
        std::thread::sleep(limit);
        eprintln!("still running after {limit:?}");
        std::process::exit(1);
    });
}

/// Runs `work` on a new runtime, for a test that otherwise blocks.
pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.expect("a runtime").block_on(work)
}
