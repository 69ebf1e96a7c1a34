//! Shares a thread between its connections.
//!
//! tokio runs all ready tasks in order. A connection can make thousands of calls ready at once, so they would delay
//! every other task by the sum of their times. Instead, the tasks of a connection run for about [`TURN`]. The rest wait
//! until the other tasks have run, and the thread has checked its sockets.

use std::future::Future;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

use crate::runtime::task::Boxed;

/// About a thousand small calls fit into one turn.
const TURN: Duration = Duration::from_millis(10);

/// The time that the tasks of one connection have run.
#[derive(Default)]
pub struct Turns {
    /// The nanoseconds since the start of the current turn.
    spent: AtomicU64,
    /// The number of the current turn.
    number: AtomicU64,
}

impl Turns {
    /// Runs `task` in the turns of this connection.
    pub fn run<T>(self: Arc<Turns>, mut task: Boxed<T>) -> impl Future<Output = T> {
        let mut missed = None;
        poll_fn(move |cx| {
            // The first task that has waited starts the next turn.
            if missed.take() == Some(self.number.load(Relaxed)) {
                self.number.fetch_add(1, Relaxed);
                self.spent.store(0, Relaxed);
            }
            if self.spent.load(Relaxed) > TURN.as_nanos() as u64 {
                missed = Some(self.number.load(Relaxed));
                // Unlike the waker, `yield_now` wakes the task only after tokio has checked the sockets.
                let _ = pin!(tokio::task::yield_now()).poll(cx);
                return Poll::Pending;
            }
            let start = Instant::now();
            let polled = task.as_mut().poll(cx);
            let spent = start.elapsed().as_nanos() as u64;
            self.spent.fetch_add(spent, Relaxed);
            polled
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::task::boxed;

    #[tokio::test]
    async fn flood_of_calls_delays_other_tasks_by_one_turn_at_a_time() {
        const CALLS: u64 = 100;
        let (turns, finished) = (Arc::<Turns>::default(), Arc::<AtomicU64>::default());
        for _ in 0..CALLS {
            let finished = finished.clone();
            tokio::spawn(turns.clone().run(boxed(async move {
                let start = Instant::now();
                while start.elapsed() <= TURN / 4 {}
                finished.fetch_add(1, Relaxed);
            })));
        }
        let other = tokio::spawn(async move {
            let mut seen = 0;
            while seen < CALLS {
                let before = std::mem::replace(&mut seen, finished.load(Relaxed));
                // tokio reverses the order of tasks that yield, so two turns can be adjacent.
                assert!(seen - before <= 8, "from {before} to {seen}");
                tokio::task::yield_now().await;
            }
        });
        other.await.expect("it ran after each turn");
    }
}
