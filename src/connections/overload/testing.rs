//! Budgets and accounts for tests.

use std::sync::Arc;

use crate::Remote;
use crate::{Account, Budget, Charge, Flow, FlowOwner, Kind, Priority};

/// Returns a separate budget with this capacity. Its limit is a quarter more.
pub fn budget(capacity: usize) -> &'static Budget {
    Box::leak(Box::new(Budget::new(capacity / 4 * 5)))
}

/// Returns the account of a new connection of `user`.
pub fn account(budget: &'static Budget, user: &str, priority: Priority) -> Arc<Account> {
    let flow = Flow::of(FlowOwner::User(user.into()), priority, budget);
    Arc::new(Account::new(flow, Arc::default()))
}

/// Returns accounts of different flows, in a separate budget with this capacity.
pub fn accounts<const N: usize>(capacity: usize) -> [Arc<Account>; N] {
    let budget = budget(capacity);
    std::array::from_fn(|number| account(budget, &number.to_string(), Priority::Normal))
}

/// Takes as many charges of this size as the account gets.
pub fn fill(account: &Arc<Account>, kind: Kind, bytes: usize) -> Vec<Charge> {
    std::iter::from_fn(|| account.try_charge(kind, bytes).ok()).collect()
}

/// Returns a connection whose calls are charged to `account`.
pub fn remote(account: &Arc<Account>) -> Arc<Remote> {
    let remote = Remote::new("127.0.0.1:1".into());
    remote.current.store(account.clone());
    remote
}
