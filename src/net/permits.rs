//! Limits work that all clients share, so that a flood delays neither other addresses nor other connections.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, LazyLock};

use kv_runtime::blocking::blocking;
use kv_runtime::task::spawn;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Turns;
use super::memory::Account;

/// Permits to encode or decode large messages. Hundreds of such threads would starve all others.
static CONVERSIONS: LazyLock<Permits> = LazyLock::new(|| Permits::new(8));

/// Runs `work`, which encodes or decodes a message of `client`. Uses a blocking thread if the message is large.
pub async fn convert<T: Send + 'static>(
    client: &Arc<Account>,
    is_large: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if !is_large {
        return work();
    }
    // Wait in a task. A stream is not polled while its client does not read, and would then keep its permit.
    let client = client.clone();
    let converted = spawn(
        "convert",
        async move { CONVERSIONS.run(&client, work).await },
    );
    match converted.await {
        Ok(done) => done,
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// A group of addresses, and optionally one of its connections, identified by the pointer to its account.
type Key = (usize, Option<usize>);

/// A call passes three FIFO semaphores: of its connection, of its address, and of all clients. So only a few calls of
/// each other connection or address are ahead of it.
pub struct Permits {
    all: Arc<Semaphore>,
    /// How many permits an address or a connection can hold or wait for.
    share: usize,
    queues: Mutex<HashMap<Key, Arc<Semaphore>>>,
}

impl Permits {
    /// Returns `count` permits, of which one address can hold or wait for half.
    pub fn new(count: usize) -> Permits {
        Permits::with_share(count, (count / 2).max(1))
    }

    pub fn with_share(count: usize, share: usize) -> Permits {
        Permits {
            all: Arc::new(Semaphore::new(count)),
            share,
            queues: Mutex::default(),
        }
    }

    fn semaphores(&self, account: &Account) -> [Arc<Semaphore>; 3] {
        let mut queues = self.queues.lock();
        let mut queue = |connection: Option<usize>| {
            if queues.len() == queues.capacity() {
                // Remove the unused semaphores. Keep half of the map free, so that this happens rarely.
                queues.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
                let used = queues.len();
                queues.reserve(used);
            }
            let entry = queues.entry((account.group(), connection));
            Arc::clone(entry.or_insert_with(|| Arc::new(Semaphore::new(self.share))))
        };
        let connection = std::ptr::from_ref(account).addr();
        [queue(Some(connection)), queue(None), self.all.clone()]
    }

    pub fn acquire(&self, account: &Account) -> impl Future<Output = [OwnedSemaphorePermit; 3]> {
        self.acquire_many(account, 1)
    }

    /// Waits for `count` permits, which must not exceed the share of an address.
    pub async fn acquire_many(&self, account: &Account, count: u32) -> [OwnedSemaphorePermit; 3] {
        let [connection, address, all] = self.semaphores(account);
        let connection = connection.acquire_many_owned(count).await;
        let address = Turns::exempt(pin!(address.acquire_many_owned(count))).await;
        let all = Turns::exempt(pin!(all.acquire_many_owned(count))).await;
        [connection, address, all].map(|permit| permit.expect("never closed"))
    }

    #[cfg(test)]
    fn try_acquire(&self, account: &Account) -> Option<[OwnedSemaphorePermit; 3]> {
        let [connection, address, all] = self.semaphores(account);
        let take = |semaphore: Arc<Semaphore>| semaphore.try_acquire_owned().ok();
        Some([take(connection)?, take(address)?, take(all)?])
    }

    /// Like [`Permits::acquire`], but limits only the calls of an address that wait. One address can hold all permits.
    pub async fn acquire_shared(&self, account: &Account) -> OwnedSemaphorePermit {
        let [_connection, _address, shared] = self.acquire(account).await;
        shared
    }

    /// Waits for a permit, and runs `work` on a blocking thread. That thread keeps the permit if the call is cancelled.
    pub async fn run<T: Send + 'static>(
        &self,
        account: &Account,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let permit = self.acquire(account).await;
        blocking(move || {
            let _permit = permit;
            work()
        })
        .await
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn available_permits(&self) -> usize {
        self.all.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use kv_runtime::testing::wait::inject_delay;

    use super::*;
    use crate::Remote;

    #[test]
    fn one_address_leaves_half_of_the_permits_to_the_others() {
        let permits = Permits::new(4);
        let take_all = |from: &str| {
            let take = || permits.try_acquire(&Remote::new(from.into()).memory);
            std::iter::from_fn(take).collect::<Vec<_>>()
        };
        let held = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [2, 2, 0]);
    }

    #[test]
    fn semaphores_of_idle_connections_are_removed() {
        let permits = Permits::new(2);
        let accounts: Vec<Account> = (0..1000).map(|_| Account::default()).collect();
        let _held = permits.try_acquire(&accounts[0]).expect("a free permit");
        assert!(
            accounts
                .iter()
                .all(|account| permits.try_acquire(account).is_none())
        );
        assert!(permits.queues.lock().len() < 20);
    }

    #[test]
    fn only_permit_goes_to_another_address_before_the_second_waiting_call() {
        let permits = Permits::new(1);
        let [busy, other] = ["10.0.0.1:1", "10.0.0.2:1"].map(|from| Remote::new(from.into()));
        let held = permits.acquire_shared(&busy.memory).now_or_never();
        let mut calls =
            [&busy, &busy, &other].map(|remote| Box::pin(permits.acquire_shared(&remote.memory)));
        for call in &mut calls {
            assert!(call.as_mut().now_or_never().is_none());
        }
        drop(held.expect("a free permit"));
        let [first, _second, last] = calls;
        assert!(first.now_or_never().is_some());
        assert!(last.now_or_never().is_some());
    }

    #[tokio::test]
    async fn conversions_that_are_not_polled_do_not_block_others() {
        let client = Arc::<Account>::default();
        let mut unpolled = Vec::new();
        for _ in 0..20 {
            let mut conversion = Box::pin(convert(&client, true, || ()));
            assert!(conversion.as_mut().now_or_never().is_none());
            unpolled.push(conversion);
        }
        let next = tokio::time::timeout(Duration::from_secs(60), convert(&client, true, || 7));
        assert_eq!(next.await, Ok(7));
    }

    #[tokio::test]
    async fn one_address_converts_on_at_most_four_threads() {
        let (client, running) = (Arc::<Account>::default(), Arc::new(Semaphore::new(4)));
        let conversions = (0..100).map(|_| {
            let running = running.clone();
            convert(&client, true, move || {
                let permit = running.try_acquire();
                inject_delay(Duration::from_millis(1));
                permit.is_ok()
            })
        });
        assert!(!join_all(conversions).await.contains(&false));
    }
}
