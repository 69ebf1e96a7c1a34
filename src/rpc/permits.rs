//! Limits work that all clients share, so that a flood from one address does not delay the other addresses.

use tokio::sync::Semaphore;
use tokio::sync::SemaphorePermit;

use crate::net::ClientKey;
use crate::net::memory::Account;

/// `N` permits, of which one address can hold or wait for half. Its further calls queue behind each other.
pub struct Permits<const N: usize> {
    all: Semaphore,
    by_group: [Semaphore; ClientKey::GROUPS],
}

impl<const N: usize> Permits<N> {
    pub const fn new() -> Permits<N> {
        Permits {
            all: Semaphore::const_new(N),
            by_group: [const { Semaphore::const_new(N / 2) }; ClientKey::GROUPS],
        }
    }

    pub async fn acquire(&self, account: &Account) -> [SemaphorePermit<'_>; 2] {
        let own = self.by_group[account.group()].acquire().await;
        let shared = self.all.acquire().await;
        [own.expect("never closed"), shared.expect("never closed")]
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::net::Remote;

    #[test]
    fn one_address_leaves_half_of_the_permits_to_the_others() {
        let permits = Permits::<4>::new();
        let take_all = |from: &str| {
            let connect = || Remote::new(from.into());
            let take = || permits.acquire(&connect().memory).now_or_never();
            std::iter::from_fn(take).collect::<Vec<_>>()
        };
        let held = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [2, 2, 0]);
    }
}
