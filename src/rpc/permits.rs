//! Limits work that all clients share, so that a flood from one address does not delay the other addresses.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;

use crate::net::ClientKey;
use crate::net::memory::Account;

/// Permits of which one address can hold or wait for half. Its further calls queue behind each other.
pub struct Permits {
    all: Arc<Semaphore>,
    by_group: Vec<Arc<Semaphore>>,
}

impl Permits {
    pub fn new(count: usize) -> Permits {
        let half = |_| Arc::new(Semaphore::new((count / 2).max(1)));
        Permits {
            all: Arc::new(Semaphore::new(count)),
            by_group: (0..ClientKey::GROUPS).map(half).collect(),
        }
    }

    pub async fn acquire(&self, account: &Account) -> [OwnedSemaphorePermit; 2] {
        let own = self.by_group[account.group()].clone().acquire_owned().await;
        let shared = self.all.clone().acquire_owned().await;
        [own.expect("never closed"), shared.expect("never closed")]
    }

    /// Like [`Permits::acquire`], but limits only the calls of an address that wait. One address can hold all permits.
    pub async fn acquire_shared(&self, account: &Account) -> OwnedSemaphorePermit {
        let [_own, shared] = self.acquire(account).await;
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
            let connect = || Remote::new(from.into());
            let take = || permits.acquire(&connect().memory).now_or_never();
            std::iter::from_fn(take).collect::<Vec<_>>()
        };
        let held = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [2, 2, 0]);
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
