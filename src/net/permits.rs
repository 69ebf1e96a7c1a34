//! Limits work that all clients share, so that a flood delays neither other addresses nor other connections.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;

use super::Turns;
use super::memory::Account;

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
                queues.retain(|_, it| Arc::strong_count(it) > 1);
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
        [connection, address, all].map(|it| it.expect("never closed"))
    }

    pub fn try_acquire(&self, account: &Account) -> Option<[OwnedSemaphorePermit; 3]> {
        let [connection, address, all] = self.semaphores(account);
        let take = |it: Arc<Semaphore>| it.try_acquire_owned().ok();
        Some([take(connection)?, take(address)?, take(all)?])
    }

    /// Like [`Permits::acquire`], but limits only the calls of an address that wait. One address can hold all permits.
    pub async fn acquire_shared(&self, account: &Account) -> OwnedSemaphorePermit {
        let [_connection, _address, shared] = self.acquire(account).await;
        shared
    }

    #[cfg(test)]
    pub fn available_permits(&self) -> usize {
        self.all.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::net::Remote;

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
        assert!(accounts.iter().all(|it| permits.try_acquire(it).is_none()));
        assert!(permits.queues.lock().len() < 20);
    }

    #[test]
    fn only_permit_goes_to_another_address_before_the_second_waiting_call() {
        let permits = Permits::new(1);
        let [busy, other] = ["10.0.0.1:1", "10.0.0.2:1"].map(|from| Remote::new(from.into()));
        let held = permits.acquire_shared(&busy.memory).now_or_never();
        let mut calls =
            [&busy, &busy, &other].map(|it| Box::pin(permits.acquire_shared(&it.memory)));
        for call in &mut calls {
            assert!(call.as_mut().now_or_never().is_none());
        }
        drop(held.expect("a free permit"));
        let [first, _second, last] = calls;
        assert!(first.now_or_never().is_some());
        assert!(last.now_or_never().is_some());
    }
}
