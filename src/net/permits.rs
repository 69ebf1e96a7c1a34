//! Limits work that all clients share, so that a flood delays neither other addresses nor other connections.

use std::collections::HashMap;
use std::sync::Arc;

use kv_runtime::blocking::blocking;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::flow::Account;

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
            let entry = queues.entry((std::ptr::from_ref(account.flow()).addr(), connection));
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
        let address = address.acquire_many_owned(count).await;
        let all = all.acquire_many_owned(count).await;
        [connection, address, all].map(|permit| permit.expect("never closed"))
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
