//! Limits the connections by the measured size of the process, because their buffers are not charged to the budget.
//!
//! A fixed limit would have to assume that all buffers are full, and would reject many harmless clients. Instead, new
//! connections are accepted more slowly as memory runs out. If that is not enough, the clients with the most
//! connections lose their newest ones. A client is an address: see [`client_key`](crate::net::client_key).

use std::collections::BTreeMap;
use std::collections::BinaryHeap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::sync::oneshot;

/// The memory in bytes that one connection can use outside the memory budget: its buffers, and the small amount that
/// every connection is always granted.
const BUSY_BYTES: usize = 400 << 10;

/// Even at the memory limit, this many connections are accepted between two measurements of the process's size, so that
/// operators and probes can connect.
const MIN_ADMISSIONS: usize = 16;

/// The longest time that a new connection waits for memory. It is then accepted anyway, because the task that measures
/// the process's size may be blocked.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(200);

/// A client with this many penalty points gets at most half of the admissions; its further connections are rejected. A
/// client that has taken half of them gets two points for each connection that then has to wait or is rejected. It loses
/// one point with each measurement of the process's size. So a constant flood is limited after a second.
const MAX_PENALTY: usize = 10;

pub static CONNECTIONS: Connections = Connections::new();

pub struct Connections {
    /// One permit for each connection that may be accepted before the process's size is measured again.
    admissions: Semaphore,
    /// The number of accepted connections, including those that no thread serves yet.
    admitted: AtomicUsize,
    /// Locked when a connection opens, closes or has to wait, and after each measurement of the process's size.
    state: Mutex<State>,
}

struct State {
    /// The size of the process in bytes above which connections are closed. It is raised if closing connections has not
    /// made the process small enough.
    tolerated: usize,
    /// The penalty points of each client whose connections recently had to wait for memory: see [`MAX_PENALTY`].
    penalties: BTreeMap<String, usize>,
    /// The number of admissions that the last measurement has allowed. `None` before the first measurement.
    allowed: Option<usize>,
    /// The number of admissions that each client has asked for since the last measurement.
    taken: BTreeMap<String, usize>,
    /// The connections that were rejected since the last measurement.
    rejected: usize,
    next_number: u64,
    /// The open connections of each client, numbered from oldest to newest. Dropping the channel sender of a connection
    /// closes that connection.
    open: BTreeMap<String, BTreeMap<u64, oneshot::Sender<()>>>,
}

impl State {
    /// Counts a new connection of `client`, and returns true if it must be rejected: see [`MAX_PENALTY`].
    fn rejects(&mut self, client: &str, must_wait: bool) -> bool {
        let Some(allowed) = self.allowed else {
            return false;
        };
        let taken = self.taken.entry(client.into()).or_default();
        let has_half = *taken >= allowed.max(MIN_ADMISSIONS) / 2;
        *taken += 1;
        let points = self.penalties.get(client).copied().unwrap_or(0);
        let is_rejected = has_half && points >= MAX_PENALTY;
        if is_rejected || has_half && must_wait {
            self.penalties
                .insert(client.into(), (points + 2).min(2 * MAX_PENALTY));
        }
        self.rejected += usize::from(is_rejected);
        is_rejected
    }

    /// Adds an open connection of `client`, and returns its number.
    fn insert(&mut self, client: String, sender: oneshot::Sender<()>) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.open.entry(client).or_default().insert(number, sender);
        number
    }
}

impl Connections {
    const fn new() -> Connections {
        Connections {
            admissions: Semaphore::const_new(Semaphore::MAX_PERMITS),
            admitted: AtomicUsize::new(0),
            state: Mutex::new(State {
                tolerated: 0,
                penalties: BTreeMap::new(),
                allowed: None,
                taken: BTreeMap::new(),
                rejected: 0,
                next_number: 0,
                open: BTreeMap::new(),
            }),
        }
    }

    /// Waits until there is memory for another connection. Keep the result until the connection has ended. Returns
    /// `None` instead of waiting for a client that has waited too often, because other clients would wait behind it.
    pub async fn admit(&self, client: &str) -> Option<Admission<'_>> {
        let must_wait = self.admissions.available_permits() == 0;
        if self.state.lock().rejects(client, must_wait) {
            return None;
        }
        let permit = tokio::time::timeout(ADMISSION_TIMEOUT, self.admissions.acquire());
        if let Ok(Ok(permit)) = permit.await {
            permit.forget();
        }
        self.admitted.fetch_add(1, Ordering::Relaxed);
        Some(Admission(self))
    }

    /// Counts a connection of `client` as open while this future runs. The future completes when the connection must be
    /// closed to free memory.
    pub async fn evicted(&self, client: String) {
        let (sender, dropped) = oneshot::channel();
        let number = self.state.lock().insert(client.clone(), sender);
        let _entry = Entry(self, client, number);
        let _ = dropped.await;
    }

    /// Returns the number of connections that were rejected since the last call.
    pub(super) fn take_rejected(&self) -> usize {
        std::mem::take(&mut self.state.lock().rejected)
    }

    /// Limits the connections for a process that now has `size` bytes: sets how many new ones may be accepted, and
    /// closes open ones if necessary. Returns the number of closed connections.
    pub(super) fn enforce(&self, size: usize, limit: usize) -> usize {
        // Limit connections at 90 % of the memory limit, before writes are rejected at 95 %.
        let max_size = limit / 10 * 9;
        let mut state = self.state.lock();
        let count: usize = state.open.values().map(BTreeMap::len).sum();
        // Count the accepted connections that no thread serves yet: their buffers are not part of the measured size.
        let waiting = (self.admitted.load(Ordering::Relaxed)).saturating_sub(count);
        let fitting = (max_size.saturating_sub(size) / BUSY_BYTES).max(MIN_ADMISSIONS);
        self.admissions.forget_permits(usize::MAX);
        let allowed = fitting.saturating_sub(waiting).max(1);
        self.admissions.add_permits(allowed);
        state.allowed = Some(allowed);
        state.taken.clear();

        state.penalties.retain(|_, points| {
            *points -= 1;
            *points > 0
        });

        // A fifth of the memory limit is reserved for the buffers of connections. Keep as many connections as fit into
        // it.
        let kept = limit / 5 / BUSY_BYTES;
        let excess = count.saturating_sub(kept);
        if size <= max_size {
            state.tolerated = max_size;
        }
        if size <= state.tolerated {
            return 0;
        }
        if excess <= MIN_ADMISSIONS {
            // The memory is used by stored data, not by connections. So leave new connections open: an operator needs
            // one to delete keys.
            state.tolerated = size + limit / 32;
            return 0;
        }
        let closed = (excess / 8).max(2 * MIN_ADMISSIONS).min(excess);
        // Close connections of the client that has the most. If several clients have equally many, choose the client
        // with the newest connection.
        let rank = |(index, own): (usize, &BTreeMap<u64, _>)| {
            (own.len(), own.last_key_value().map(|it| *it.0), index)
        };
        let mut clients: Vec<_> = state.open.values_mut().collect();
        let mut ranks: BinaryHeap<_> = clients
            .iter()
            .map(|it| &**it)
            .enumerate()
            .map(rank)
            .collect();
        for _ in 0..closed {
            let Some((_, _, index)) = ranks.pop() else {
                break;
            };
            clients[index].pop_last();
            ranks.push(rank((index, clients[index])));
        }
        closed
    }
}

pub struct Admission<'a>(&'a Connections);

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.0.admitted.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Removes a connection from [`State::open`] when it is dropped.
struct Entry<'a>(&'a Connections, String, u64);

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        let Entry(connections, client, number) = self;
        let mut state = connections.state.lock();
        if let Some(own) = state.open.get_mut(client) {
            own.remove(number);
            if own.is_empty() {
                state.open.remove(client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::task::unconstrained;

    use super::*;

    const LIMIT: usize = 50 * BUSY_BYTES;

    #[test]
    fn newest_connections_are_closed_only_near_the_limit_and_the_oldest_never() {
        let connections = Connections::new();
        let mut open: Vec<_> = (0..30)
            .map(|_| Box::pin(connections.evicted("a".into())))
            .collect();
        assert!(open.iter_mut().all(|it| it.now_or_never().is_none()));
        assert_eq!(connections.enforce(LIMIT / 10 * 9, LIMIT), 0);
        while connections.enforce(LIMIT, LIMIT) > 0 {}
        let closed: Vec<_> = open
            .iter_mut()
            .map(|it| it.now_or_never().is_some())
            .collect();
        assert_eq!(closed, [vec![false; 10], vec![true; 20]].concat());

        let mut later: Vec<_> = (0..30)
            .map(|_| Box::pin(connections.evicted("a".into())))
            .collect();
        assert!(later.iter_mut().all(|it| it.now_or_never().is_none()));
        assert_eq!(connections.enforce(LIMIT, LIMIT), 0, "closing did not help");
        assert_eq!(connections.enforce(LIMIT / 10 * 11, LIMIT), 30);
        drop((open, later));
        assert!(connections.state.lock().open.is_empty());
    }

    #[test]
    fn client_with_the_most_connections_loses_them_first() {
        let connections = Connections::new();
        let connect = |client: &str| Box::pin(connections.evicted(client.into()));
        let mut open: Vec<_> = (0..100).map(|_| connect("flood")).collect();
        open.push(connect("operator"));
        let mut closed = || {
            open.iter_mut()
                .map(|it| it.now_or_never().is_some())
                .collect::<Vec<_>>()
        };
        assert!(!closed().contains(&true));
        assert_eq!(connections.enforce(LIMIT, LIMIT), 32);
        assert_eq!(
            closed(),
            [vec![false; 68], vec![true; 32], vec![false]].concat()
        );
    }

    #[tokio::test]
    async fn client_that_keeps_using_up_the_admissions_is_rejected_instead_of_delaying_others() {
        let connections = Connections::new();
        let admit = |client| unconstrained(connections.admit(client)).now_or_never();
        let admitted = |client| std::iter::from_fn(move || admit(client).flatten()).count();
        for _ in 0..MAX_PENALTY {
            connections.enforce(LIMIT, LIMIT);
            assert_eq!(admitted("flood"), MIN_ADMISSIONS);
        }
        for _ in 0..5 * MAX_PENALTY {
            connections.enforce(LIMIT, LIMIT);
            assert_eq!(admitted("flood"), MIN_ADMISSIONS / 2);
            for _ in 0..MIN_ADMISSIONS / 2 {
                assert!(admit("operator").flatten().is_some(), "without a wait");
            }
        }
        for _ in 0..2 * MAX_PENALTY {
            connections.enforce(LIMIT, LIMIT);
        }
        assert!(connections.state.lock().penalties.is_empty());
    }

    #[tokio::test]
    async fn fewer_connections_are_admitted_as_memory_runs_out() {
        let connections = Connections::new();
        for (size, expected) in [(0, 45), (LIMIT / 2, 20), (2 * LIMIT, MIN_ADMISSIONS)] {
            connections.enforce(size, LIMIT);
            let admitted =
                std::iter::from_fn(|| unconstrained(connections.admit("a")).now_or_never());
            assert_eq!(admitted.count(), expected);
        }
        let admit_all = || {
            connections.enforce(0, LIMIT);
            std::iter::from_fn(|| unconstrained(connections.admit("a")).now_or_never())
                .collect::<Vec<_>>()
        };
        let waiting = admit_all();
        assert_eq!((waiting.len(), admit_all().len()), (45, 1));
    }
}
