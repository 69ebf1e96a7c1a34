//! Waits for unit tests. A test waits for a condition, never for a fixed time, so that it passes on a busy machine.

use std::time::{Duration, Instant};

/// The pause between two checks of a condition.
const INTERVAL: Duration = Duration::from_millis(1);

/// Repeats `attempt` until it returns a value. Panics with `what` after 60 seconds.
pub async fn retry<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let attempts = async {
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    let value = tokio::time::timeout(Duration::from_secs(60), attempts).await;
    value.unwrap_or_else(|_| panic!("timed out waiting until: {what}"))
}

/// Waits until `condition` holds. Panics with `what` after 60 seconds.
pub async fn until(what: &str, condition: impl Fn() -> bool) {
    retry(what, async || condition().then_some(())).await;
}

/// Blocks the thread until `condition` holds. Returns false if it does not hold within `limit`.
pub fn holds_within(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() >= limit {
            return false;
        }
        std::thread::sleep(INTERVAL);
    }
    true
}

/// Blocks the thread until `condition` holds. Panics with `what` after 5 minutes: on a busy machine, the tests of the
/// tables are slow.
#[track_caller]
pub fn block_until(what: &str, condition: impl Fn() -> bool) {
    let holds = holds_within(Duration::from_secs(300), condition);
    assert!(holds, "timed out waiting until: {what}");
}

/// Sleeps as part of the scenario: a slow network, or the random moment of a fault. Never use it to wait for a result.
pub fn inject_delay(delay: Duration) {
    std::thread::sleep(delay);
}

/// The async form of [`inject_delay`].
pub async fn inject_delay_async(delay: Duration) {
    tokio::time::sleep(delay).await;
}
