//! Runs the background work of a simulated member between the other tasks of one thread.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;

type Work = Box<dyn FnOnce() + Send>;

thread_local! {
    static TURNS: RefCell<Option<SimScheduler>> = const { RefCell::new(None) };
}

/// Schedules the background work of one simulated member. Clones share the queue.
#[derive(Clone)]
pub struct SimScheduler(Arc<Inner>);

struct Inner {
    /// The work that has not run yet. The lock is released before any work runs.
    waiting: Mutex<Waiting>,
    delay: Box<dyn Fn() -> Duration + Send + Sync>,
}

#[derive(Default)]
struct Waiting {
    last: u64,
    work: VecDeque<(u64, Work)>,
}

impl SimScheduler {
    /// `delay` returns the simulated delay before each piece of work.
    pub fn new(delay: impl Fn() -> Duration + Send + Sync + 'static) -> SimScheduler {
        SimScheduler(Arc::new(Inner {
            waiting: Mutex::default(),
            delay: Box::new(delay),
        }))
    }

    /// Sets the scheduler for everything that this thread starts from now on. With `None`, real threads are used.
    pub fn set(turns: Option<SimScheduler>) {
        TURNS.set(turns);
    }

    pub fn current() -> Option<SimScheduler> {
        TURNS.with_borrow(Clone::clone)
    }

    /// Schedules `work` to run after `after` plus the simulated delay.
    pub fn take(&self, after: Duration, work: impl FnOnce() + Send + 'static) {
        let Ok(runtime) = Handle::try_current() else {
            // Discard the scheduled work, because the simulated member's runtime has shut down.
            return;
        };
        let number = {
            let mut waiting = self.0.waiting.lock();
            waiting.last += 1;
            let number = waiting.last;
            waiting.work.push_back((number, Box::new(work)));
            number
        };
        let turns = self.clone();
        runtime.spawn(async move {
            tokio::time::sleep(after + (turns.0.delay)()).await;
            turns.run(|waiting| *waiting == number);
        });
    }

    /// Runs the oldest scheduled piece of background work now, for a caller that outside a simulation would wait for a
    /// thread. Returns false if nothing is scheduled.
    pub fn give(&self) -> bool {
        self.run(|_| true)
    }

    fn run(&self, is_next: impl Fn(&u64) -> bool) -> bool {
        let next = {
            let mut waiting = self.0.waiting.lock();
            let at = waiting.work.iter().position(|(number, _)| is_next(number));
            at.and_then(|at| waiting.work.remove(at))
        };
        let found = next.is_some();
        if let Some((_, work)) = next {
            work();
        }
        found
    }

    /// Drops all queued work, when the member has stopped.
    pub fn clear(&self) {
        let dropped = std::mem::take(&mut self.0.waiting.lock().work);
        drop(dropped);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::wait::until;

    fn noted(list: &Arc<Mutex<Vec<u32>>>, number: u32) -> impl FnOnce() + Send + use<> {
        let list = list.clone();
        move || list.lock().push(number)
    }

    #[tokio::test]
    async fn work_runs_after_its_delay_or_on_demand() {
        let turns = SimScheduler::new(|| Duration::ZERO);
        let done = Arc::new(Mutex::new(Vec::new()));
        turns.take(Duration::from_secs(3600), noted(&done, 1));
        turns.take(Duration::from_millis(1), noted(&done, 2));
        until("some work is done", || !done.lock().is_empty()).await;
        assert_eq!(*done.lock(), [2]);
        assert!(turns.give());
        assert_eq!(*done.lock(), [2, 1]);
        assert!(!turns.give());
    }
}
