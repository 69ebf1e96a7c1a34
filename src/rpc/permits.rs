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
        let half = |_| Arc::new(Semaphore::new(count / 2));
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
}
