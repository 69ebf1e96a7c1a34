//! Shares a thread between the connections that it serves.
//!
//! tokio runs all ready tasks in order. A client can make thousands of tasks ready at once, so they would delay every
//! other task by the sum of their times. Instead, the tasks of all clients together run for one [`TURN`]. The rest wait
//! in a fair queue until the thread has checked its sockets and run its other tasks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use kv_runtime::task::detach;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::{Account, FairQueue};
use crate::Remote;

/// About a hundred small calls fit into one turn. A call needs four polls, each behind one turn.
const TURN: Duration = Duration::from_millis(1);
const TURN_NANOS: u64 = TURN.as_nanos() as u64;

/// After a turn has ended, each flow may still run for this many nanoseconds. So a quiet flow never waits for a turn.
const OVERTIME_NANOS: u64 = TURN_NANOS / 4;

/// The time of a task's first poll that is assumed for a new account.
pub(super) const FIRST_POLL_NANOS: u64 = 20_000;

thread_local! {
    /// The turns of this thread. Its tasks own them, above all those of its sockets.
    static TURNS: RefCell<Weak<Turns>> = const { RefCell::new(Weak::new()) };
}

#[derive(Default)]
struct Turns {
    /// The nanoseconds that the tasks of clients have run in this turn.
    spent: AtomicU64,
    /// The overtime that each flow has asked for in this turn.
    overtime: Mutex<BTreeMap<u64, u64>>,
    /// The tasks that wait for a turn. [`Turns::dispatch`] runs while there are any.
    waiting: Mutex<FairQueue<Waiting>>,
}

struct Waiting {
    task: Waker,
    waits: Arc<AtomicBool>,
    /// The expected time of the task's next poll.
    nanos: u64,
    since: Instant,
}

impl Remote {
    /// Runs `task` in the turns of this connection.
    pub fn in_turns<F: Future + Unpin>(
        self: Arc<Remote>,
        mut task: F,
    ) -> impl Future<Output = F::Output> {
        let mut turns = None;
        let mut last_nanos = None;
        let mut waits: Option<Arc<AtomicBool>> = None;
        poll_fn(move |cx| {
            // Another thread may have created the task, so look up the turns of the thread only now.
            let turns = turns.get_or_insert_with(Turns::of_thread);
            match &waits {
                // Something else has woken the task before its turn.
                Some(waits) if waits.load(Relaxed) => {}
                None if turns.spent.load(Relaxed) > TURN_NANOS => {
                    waits = turns.wait(self.account(), cx.waker(), last_nanos);
                }
                _ => waits = None,
            }
            if waits.is_some() {
                return Poll::Pending;
            }

            let start = Instant::now();
            let polled = Pin::new(&mut task).poll(cx);
            let took = start.elapsed();
            let account = self.current.load();

            let nanos = took.as_nanos() as u64;
            turns.spent.fetch_add(nanos, Relaxed);
            account.flow.note_work(took);
            if last_nanos.replace(nanos).is_none() {
                let average = (7 * account.poll_nanos.load(Relaxed) + nanos) / 8;
                account.poll_nanos.store(average, Relaxed);
            }
            polled
        })
    }
}

impl Turns {
    fn of_thread() -> Arc<Turns> {
        TURNS.with_borrow_mut(|known| {
            known.upgrade().unwrap_or_else(|| {
                let turns = Arc::default();
                *known = Arc::downgrade(&turns);
                turns
            })
        })
    }

    /// Queues a task, and returns a flag that is cleared in its turn. Returns `None` if it runs in overtime. The task
    /// is expected to run as long as last time.
    fn wait(
        self: &Arc<Turns>,
        account: Arc<Account>,
        task: &Waker,
        last_nanos: Option<u64>,
    ) -> Option<Arc<AtomicBool>> {
        let nanos = last_nanos.unwrap_or_else(|| account.poll_nanos.load(Relaxed));
        let mut overtime = self.overtime.lock();
        let asked = overtime.entry(account.flow.id).or_default();
        *asked += nanos;
        if *asked <= OVERTIME_NANOS {
            return None;
        }

        let waits = Arc::new(AtomicBool::new(true));
        let next = Waiting {
            task: task.clone(),
            waits: waits.clone(),
            nanos,
            since: Instant::now(),
        };

        let mut waiting = self.waiting.lock();
        if waiting.is_empty() {
            detach("next turn", self.clone().dispatch());
        }
        waiting.push(account, next);
        Some(waits)
    }

    /// Starts new turns until no task waits.
    async fn dispatch(self: Arc<Turns>) {
        let metrics = Handle::current().metrics();
        loop {
            let start = Instant::now();
            // `yield_now` returns only after tokio has checked the sockets.
            tokio::task::yield_now().await;
            // Tasks that other threads have woken are in the global queue. tokio takes only every 31st task from it
            // while the local queue has any. Limit the wait, because a busy thread may never empty the global queue.
            while metrics.global_queue_depth() > 0 && start.elapsed() < TURN {
                tokio::task::yield_now().await;
            }

            self.spent.store(0, Relaxed);
            self.overtime.lock().clear();

            let mut waiting = self.waiting.lock();
            let now = Instant::now();
            let mut planned = 0;
            while planned < TURN_NANOS
                && let Some((account, next)) = waiting.pop()
            {
                waiting.spend(&account, next.nanos);
                account.flow.note_wait(now - next.since);
                planned += next.nanos;
                next.waits.store(false, Relaxed);
                next.task.wake();
            }

            if waiting.is_empty() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_runtime::task::boxed;
    use kv_runtime::testing::wait::inject_delay;

    use super::*;

    /// Returns a connection whose polls are known to be slow.
    fn slow(address: &str) -> Arc<Remote> {
        let remote = Remote::new(address.into());
        remote.account().poll_nanos.store(TURN_NANOS / 4, Relaxed);
        remote
    }

    /// Spawns slow calls of one connection, which add to `finished`.
    fn flood(thread: &Handle, remote: &Arc<Remote>, calls: u64, finished: &Arc<AtomicU64>) {
        for _ in 0..calls {
            let finished = finished.clone();
            thread.spawn(remote.clone().in_turns(boxed(async move {
                inject_delay(TURN / 4);
                finished.fetch_add(1, Relaxed);
            })));
        }
    }

    #[tokio::test]
    async fn flood_that_another_thread_wakes_does_not_delay_the_tasks_behind_it() {
        const CALLS: u64 = 400;
        let (thread, _sockets) = (Handle::current(), Turns::of_thread());
        let waking = std::thread::spawn(move || {
            let finished = Arc::default();
            flood(&thread, &slow("10.0.0.1:1"), CALLS, &finished);
            thread.spawn(async move { finished.load(Relaxed) })
        });
        let other = waking.join().expect("spawning does not panic");
        let ahead = other.await.expect("it ran");
        assert!(ahead < CALLS / 2, "{ahead} calls ran first");
    }

    #[tokio::test]
    async fn flood_of_calls_delays_other_tasks_by_one_turn_at_a_time() {
        const CALLS: u64 = 100;
        let (finished, _sockets) = (Arc::default(), Turns::of_thread());
        flood(&Handle::current(), &slow("10.0.0.1:1"), CALLS, &finished);
        let other = tokio::spawn(async move {
            let mut seen = 0;
            while seen < CALLS {
                let before = std::mem::replace(&mut seen, finished.load(Relaxed));
                assert!(seen - before <= 15, "from {before} to {seen}");
                tokio::task::yield_now().await;
            }
        });
        other.await.expect("it ran after each turn");
    }

    #[tokio::test]
    async fn many_connections_delay_another_flow_by_one_turn() {
        let (finished, _sockets) = (Arc::default(), Turns::of_thread());
        for _ in 0..100 {
            flood(&Handle::current(), &slow("10.0.0.1:1"), 2, &finished);
        }
        let quiet = Remote::new("10.0.0.2:1".into());
        let count = boxed(async move { finished.load(Relaxed) });
        let ahead = tokio::spawn(quiet.in_turns(count)).await.expect("it ran");
        assert!(ahead <= 40, "{ahead} calls ran first");
    }
}
