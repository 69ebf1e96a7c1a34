//! A background thread for work that would block the runtime.
//!
//! A simulation runs whole clusters on one thread, and must be deterministic. There, a [`Worker`] has no thread: its
//! work is scheduled through [`SimScheduler`], and a caller that would wait for the work does it itself. Callers supply the
//! code for both modes.

use std::thread::JoinHandle;
use std::{io, thread};

use parking_lot::Mutex;

use super::blocking::SimScheduler;

pub struct Worker {
    /// The worker's thread. Taken by the first caller of [`Worker::finish`].
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The scheduler that runs the work in a simulation, where the worker has no thread. `None` outside simulations.
    turns: Option<SimScheduler>,
}

impl Default for Worker {
    /// Creates a worker that is not started yet. It gets no thread in a simulation, that is, if the calling thread has
    /// a [`SimScheduler`].
    fn default() -> Worker {
        Worker {
            thread: Mutex::default(),
            turns: SimScheduler::current(),
        }
    }
}

impl Worker {
    /// Starts the thread, except in a simulation. `work` is its main loop.
    pub fn start(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        if self.turns.is_none() {
            let thread = thread::Builder::new().name(name.into());
            *self.thread.lock() = Some(thread.spawn(work)?);
        }
        Ok(())
    }

    /// Returns the scheduler that replaces the thread in a simulation.
    pub fn scheduler(&self) -> Option<&SimScheduler> {
        self.turns.as_ref()
    }

    /// Waits until the worker's thread has ended, and fails if it has panicked. In a simulation, calls the callback
    /// `rest` instead, which does the remaining work.
    pub fn finish(&self, rest: impl FnOnce()) -> thread::Result<()> {
        if self.turns.is_some() {
            rest();
        }
        let thread = self.thread.lock().take();
        thread.map_or(Ok(()), JoinHandle::join)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use parking_lot::{Condvar, MutexGuard};

    use super::*;

    /// A test worker that increments a counter in the background.
    #[derive(Default)]
    struct Counter {
        worker: Worker,
        /// The requested count, and the count that the worker has reached.
        state: Mutex<(u32, u32)>,
        more: Condvar,
        done: Condvar,
    }

    impl Counter {
        fn count(&self) {
            let mut state = self.state.lock();
            state.1 = state.0;
            self.done.notify_all();
        }

        fn run(&self) {
            let mut state = self.state.lock();
            while state.1 < 3 {
                if state.1 == state.0 {
                    self.more.wait(&mut state);
                }
                state.1 = state.0;
                self.done.notify_all();
            }
        }

        /// Adds one, and returns once it is counted.
        fn add(self: &Arc<Self>) -> u32 {
            let mut state = self.state.lock();
            state.0 += 1;
            let theirs = self.clone();
            match self.worker.scheduler() {
                Some(turns) => turns.take(Duration::ZERO, move || theirs.count()),
                None => {
                    self.more.notify_one();
                }
            }
            while state.1 < state.0 {
                match self.worker.scheduler() {
                    Some(_) => MutexGuard::unlocked(&mut state, || self.count()),
                    None => self.done.wait(&mut state),
                }
            }
            state.1
        }
    }

    #[tokio::test]
    async fn awaited_work_completes_with_and_without_a_thread() {
        for turns in [None, Some(SimScheduler::new(|| Duration::ZERO))] {
            SimScheduler::set(turns);
            let counter = Arc::new(Counter::default());
            let theirs = counter.clone();
            let started = counter.worker.start("counter", move || theirs.run());
            started.expect("a thread");
            assert_eq!([1, 2, 3].map(|_| counter.add()), [1, 2, 3]);
            counter.worker.finish(|| {}).expect("no panic");
        }
        SimScheduler::set(None);
    }
}
