//! Shares a thread between its connections.
//!
//! tokio runs all ready tasks in order. A client can make thousands of tasks ready at once, so they would delay every
//! other task by the sum of their times. Instead, the tasks of a connection run for about [`TURN`], and those of all
//! connections from one address for [`ADDRESS_TURN`]. All connections without a verified user share [`ANONYMOUS_TURN`].
//! The rest wait until the other tasks have run, and the thread has checked its sockets.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use kv_runtime::task::detach;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::ClientKey;
use super::memory::Account;

/// About a thousand small calls fit into one turn.
const TURN: Duration = Duration::from_millis(10);

/// Longer than two turns, so that a connection's socket and calls leave time for the other connections of its address.
const ADDRESS_TURN: Duration = Duration::from_millis(30);

/// Two addresses can use their whole turns. More would delay users, apply and the stall checks by the sum of theirs.
const ANONYMOUS_TURN: Duration = Duration::from_millis(80);

/// The index of the turn for anonymous connections in [`SHARED`].
const ANONYMOUS: usize = ClientKey::GROUPS;

thread_local! {
    /// Set if the task that is being polled waits in [`Turns::exempt`].
    static IS_EXEMPT: Cell<bool> = const { Cell::new(false) };
    /// The turns on this thread for each group of addresses, and for anonymous connections. Their tasks own them.
    static SHARED: RefCell<Vec<Weak<Turn>>> = const { RefCell::new(Vec::new()) };
}

/// Schedules the tasks of one connection.
#[derive(Default)]
pub struct Turns {
    client: Arc<Account>,
    own: Arc<Turn>,
}

/// The time that some tasks have run.
#[derive(Default)]
struct Turn {
    /// The nanoseconds since the start of the current turn.
    spent: AtomicU64,
    /// The tasks that wait for the next turn, in order.
    waiting: Mutex<Vec<Waker>>,
}

impl Turns {
    pub(crate) fn new(client: &Arc<Account>) -> Arc<Turns> {
        let (client, own) = (client.clone(), Arc::default());
        Arc::new(Turns { client, own })
    }

    /// Runs `task` in the turns of this connection, of its address, and of anonymous connections if it is one.
    pub fn run<F: Future + Unpin>(
        self: Arc<Turns>,
        mut task: F,
    ) -> impl Future<Output = F::Output> {
        let (mut is_exempt, mut shared) = (false, None);
        poll_fn(move |cx| {
            // Another thread may have created the task, so look up the turns of the thread only now.
            let [address, anonymous] =
                shared.get_or_insert_with(|| [self.client.group(), ANONYMOUS].map(Turn::shared));
            let all = [
                (&self.own, TURN),
                (&*address, ADDRESS_TURN),
                (&*anonymous, ANONYMOUS_TURN),
            ];
            let turns = &all[..all.len() - usize::from(self.client.has_user())];
            if !is_exempt {
                for (turn, length) in turns {
                    ready!(turn.poll_turn(*length, cx));
                }
            }
            let start = Instant::now();
            IS_EXEMPT.set(false);
            let polled = Pin::new(&mut task).poll(cx);
            is_exempt = IS_EXEMPT.get();
            let spent = start.elapsed().as_nanos() as u64;
            for (turn, _) in turns {
                turn.spent.fetch_add(spent, Relaxed);
            }
            polled
        })
    }

    /// Awaits `work` without waiting for a turn. Use it while other connections wait for this task, so that they do not
    /// also wait for all other calls of its connection. A permit must limit the number of such tasks.
    pub fn exempt<T>(mut work: Pin<&mut impl Future<Output = T>>) -> impl Future<Output = T> {
        poll_fn(move |cx| {
            let polled = work.as_mut().poll(cx);
            if polled.is_pending() {
                IS_EXEMPT.set(true);
            }
            polled
        })
    }
}

impl Turn {
    fn shared(index: usize) -> Arc<Turn> {
        SHARED.with_borrow_mut(|turns| {
            turns.resize_with(ANONYMOUS + 1, Weak::new);
            turns[index].upgrade().unwrap_or_else(|| {
                let turn = Arc::default();
                turns[index] = Arc::downgrade(&turn);
                turn
            })
        })
    }

    /// Waits for the next turn if this one has lasted for `length`.
    #[inline]
    fn poll_turn(self: &Arc<Turn>, length: Duration, cx: &Context<'_>) -> Poll<()> {
        if self.spent.load(Relaxed) <= length.as_nanos() as u64 {
            return Poll::Ready(());
        }
        self.wait(cx.waker());
        Poll::Pending
    }

    #[cold]
    fn wait(self: &Arc<Turn>, task: &Waker) {
        let mut waiting = self.waiting.lock();
        if waiting.is_empty() {
            detach("next turn", self.clone().start_next());
        }
        waiting.push(task.clone());
    }

    async fn start_next(self: Arc<Turn>) {
        let (start, metrics) = (Instant::now(), Handle::current().metrics());
        // `yield_now` returns only after tokio has checked the sockets.
        tokio::task::yield_now().await;
        // Tasks that other threads have woken are in the global queue. tokio takes only every 31st task from it while
        // the local queue has any. Limit the wait, because a busy thread may never empty the global queue.
        while metrics.global_queue_depth() > 0 && start.elapsed() < TURN {
            tokio::task::yield_now().await;
        }
        self.spent.store(0, Relaxed);
        let waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use kv_runtime::task::boxed;
    use kv_runtime::testing::wait::inject_delay;

    use super::*;
    use crate::{Permits, Remote};

    /// Spawns `calls` slow calls of one connection. Returns the counter of those that have finished.
    fn flood(thread: &Handle, turns: &Arc<Turns>, calls: u64) -> Arc<AtomicU64> {
        let finished = Arc::<AtomicU64>::default();
        for _ in 0..calls {
            let finished = finished.clone();
            thread.spawn(turns.clone().run(boxed(async move {
                inject_delay(TURN / 4);
                finished.fetch_add(1, Relaxed);
            })));
        }
        finished
    }

    #[tokio::test]
    async fn flood_that_another_thread_wakes_does_not_delay_the_tasks_behind_it() {
        const CALLS: u64 = 400;
        let thread = Handle::current();
        let waking = std::thread::spawn(move || {
            let finished = flood(&thread, &Arc::default(), CALLS);
            thread.spawn(async move { finished.load(Relaxed) })
        });
        let other = waking.join().expect("spawning does not panic");
        let ahead = other.await.expect("it ran");
        assert!(ahead < CALLS / 2, "{ahead} calls ran first");
    }

    #[tokio::test]
    async fn flood_of_calls_does_not_keep_a_shared_permit_from_other_connections() {
        const CALLS: u64 = 100;
        let (permits, turns) = (Arc::new(Permits::new(1)), Arc::<Turns>::default());
        let (shared, other) = (permits.clone(), Account::default());
        let held = permits.acquire(&other).await;
        tokio::spawn(turns.clone().run(boxed(async move {
            let flooding = Account::default();
            drop(shared.acquire(&flooding).await);
        })));
        tokio::task::yield_now().await;
        let finished = flood(&Handle::current(), &turns, CALLS);

        drop(held);
        let _held = permits.acquire(&other).await;

        let ahead = finished.load(Relaxed);
        assert!(ahead < CALLS / 2, "{ahead} calls ran first");
    }

    #[tokio::test]
    async fn flood_of_calls_delays_other_tasks_by_one_turn_at_a_time() {
        const CALLS: u64 = 100;
        let finished = flood(&Handle::current(), &Arc::default(), CALLS);
        let other = tokio::spawn(async move {
            let mut seen = 0;
            while seen < CALLS {
                let before = std::mem::replace(&mut seen, finished.load(Relaxed));
                assert!(seen - before <= 4, "from {before} to {seen}");
                tokio::task::yield_now().await;
            }
        });
        other.await.expect("it ran after each turn");
    }

    /// Returns how many calls of 100 connections from these hosts run before a call of `other`.
    async fn calls_ahead(host: impl Fn(u8) -> u8, other: &Remote) -> u64 {
        let connection = |number| {
            let remote = Remote::new(format!("10.0.0.{}:1", host(number)));
            // The task of its socket.
            tokio::spawn(remote.turns.clone().run(std::future::pending::<()>()));
            flood(&Handle::current(), &remote.turns, 1)
        };
        let floods: Vec<_> = (0..100).map(connection).collect();
        let count = async move { floods.iter().map(|counter| counter.load(Relaxed)).sum() };
        let ahead = tokio::spawn(other.turns.clone().run(boxed(count)));
        ahead.await.expect("it ran")
    }

    #[tokio::test]
    async fn many_anonymous_addresses_delay_a_user_by_one_turn() {
        let user = Remote::new("10.0.0.200:1".into());
        user.memory.note_user();
        let ahead = calls_ahead(|number| number, &user).await;
        assert!(ahead <= 32, "{ahead} calls ran first");
    }

    #[tokio::test]
    async fn many_connections_delay_another_address_by_one_turn() {
        let ahead = calls_ahead(|_| 1, &Remote::new("10.0.0.2:1".into())).await;
        // A turn has 12 calls. On a busy machine, it can also use up the anonymous turn, so that a second one follows.
        assert!(ahead <= 24, "{ahead} calls ran first");
    }
}
