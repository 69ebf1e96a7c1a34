//! Accounts and clients for tests.

use std::net::SocketAddr;
use std::sync::Arc;

use kv_runtime::process_memory::Limit;

use crate::ClientKey;
use crate::memory::{Account, Budget, Charge, Kind};

/// Returns a separate budget with this capacity and limit.
pub fn budget(capacity: usize) -> &'static Budget {
    let limit = Box::leak(Box::new(Limit::new(capacity)));
    Box::leak(Box::new(Budget::new(limit, capacity)))
}

/// Accounts of a separate budget with this capacity.
pub fn accounts<const N: usize>(capacity: usize) -> [Arc<Account>; N] {
    let budget = budget(capacity);
    [(); N].map(|()| Arc::new(Account::new(budget)))
}

/// Returns an account in a budget of its own, for which authentication is on.
pub fn account_without_login(client: ClientKey) -> Arc<Account> {
    let budget = budget(1000 << 20);
    budget.set_needs_users(true);
    Arc::new(Account::of(client, budget))
}

/// Returns the key of the client with this address and port.
pub fn client_key(from: &str) -> ClientKey {
    ClientKey::new(from.parse().ok().map(|address: SocketAddr| address.ip()))
}

/// Takes as many charges of this size as the account gets.
pub fn fill(account: &Arc<Account>, kind: Kind, bytes: usize) -> Vec<Charge> {
    std::iter::from_fn(|| account.try_charge(kind, bytes).ok()).collect()
}
