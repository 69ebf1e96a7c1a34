//! Runs blocking work on other threads or, in a simulation, on the current one.
//!
//! Work that would block a runtime normally runs on separate threads. A simulation runs whole clusters on one thread,
//! and must be deterministic. There, [`SimScheduler`] schedules the same work between the other tasks. The thread on which a
//! member starts determines the mode: see `testing/scheduler.rs`.

use std::any::Any;

use tokio::runtime::Handle;

#[cfg(any(test, feature = "testing"))]
pub use crate::testing::scheduler::SimScheduler;

/// Without the feature `testing`, a scheduler cannot exist. The compiler then removes all branches for simulations.
#[cfg(not(any(test, feature = "testing")))]
pub enum SimScheduler {}

#[cfg(not(any(test, feature = "testing")))]
impl SimScheduler {
    pub fn current() -> Option<SimScheduler> {
        None
    }

    pub fn take(&self, _: std::time::Duration, _: impl FnOnce() + Send + 'static) {
        match *self {}
    }

    pub fn give(&self) -> bool {
        match *self {}
    }
}

/// Runs `work` on a blocking thread, like `tokio::task::spawn_blocking`. A panic is resumed in the caller. If the
/// runtime shuts down before the work runs, the future never completes.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = run_boxed(Box::new(move || Box::new(work()))).await;
    *result.downcast().expect("the work returns a T")
}

type AnyValue = Box<dyn Any + Send>;

/// This function is not generic, so that tokio's code for a task is not compiled again for each caller.
async fn run_boxed(work: Box<dyn FnOnce() -> AnyValue + Send>) -> AnyValue {
    if SimScheduler::current().is_some() {
        tokio::task::yield_now().await;
        return work();
    }

    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(lost) => match lost.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => std::future::pending().await,
        },
    }
}

/// Drops a value that takes long to free on a blocking thread, and does not wait for that.
pub fn discard(value: impl Send + 'static) {
    if let (None, Ok(runtime)) = (SimScheduler::current(), Handle::try_current()) {
        runtime.spawn_blocking(move || drop(value));
    }
}

/// Like [`blocking`], but runs short work inline, because switching threads would take longer than the work.
pub async fn blocking_if<T: Send + 'static>(
    is_long: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if is_long {
        blocking(work).await
    } else {
        work()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn blocking_work_stays_on_the_thread_of_a_simulation() {
        let here = std::thread::current().id();
        let ran = blocking(|| std::thread::current().id()).await;
        assert_ne!(ran, here);
        SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
        let ran = blocking(|| std::thread::current().id()).await;
        SimScheduler::set(None);
        assert_eq!(ran, here);
    }
}
