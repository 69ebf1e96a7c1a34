//! Counts the open connections, so that a client that leaks them takes neither the last files nor the last memory.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::time::Instant;
use tracing::warn;

use crate::BUDGET;

/// The least number of file descriptors that connections must leave for files. The tables usually have 120 files open
/// at 2 GiB, and 32 more for each further GiB. Gradual overwrites can double that, and so can an incoming snapshot.
const RESERVED_FILES: u64 = 300;

/// The connection limit if open files are unlimited. It is more than any machine can handle.
const MAX_CONNECTIONS: usize = 1 << 24;

/// While files or memory are short, an address with this many connections gets no more.
const MANY_CONNECTIONS: usize = 256;

/// The shortest time between two log lines about refused connections, or about failed ones.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Limits the rate of a log line.
#[derive(Default)]
pub struct Seldom(Mutex<Option<Instant>>);

impl Seldom {
    pub const fn new() -> Seldom {
        Seldom(Mutex::new(None))
    }

    /// Returns true at most once in each [`WARNING_INTERVAL`].
    pub fn is_due(&self) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|at| at.elapsed() > WARNING_INTERVAL);
        *last = is_due.then(Instant::now).or(*last);
        is_due
    }
}

static OPEN: Mutex<Open> = Mutex::new(Open::new());

/// Returns the connection limit: the limit of open files, minus the reserved ones. A high limit reserves a sixteenth.
pub fn connection_limit() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let limit = limit.saturating_sub(RESERVED_FILES.max(limit / 16)).max(16);
    usize::try_from(limit).map_or(MAX_CONNECTIONS, |limit| limit.min(MAX_CONNECTIONS))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientAddress {
    /// `None` for a Unix socket.
    pub ip: Option<IpAddr>,
    /// See `kv_net::Settings::is_essential`.
    pub is_essential: bool,
}

struct Open {
    total: usize,
    by_source: BTreeMap<ClientAddress, usize>,
}

impl Open {
    const fn new() -> Open {
        Open {
            total: 0,
            by_source: BTreeMap::new(),
        }
    }

    /// Counts a new connection, or returns false if it has to be closed.
    fn add(&mut self, source: ClientAddress, limit: usize, lacks_memory: bool) -> bool {
        let has_many = self.by_source.get(&source) >= Some(&MANY_CONNECTIONS);
        let is_short = lacks_memory || self.total >= limit - limit / 32;
        let exceeds_share = has_many && is_short;
        let exceeds_limit = self.total >= limit && !source.is_essential;
        if exceeds_share || exceeds_limit {
            return false;
        }

        self.total += 1;
        *self.by_source.entry(source).or_default() += 1;
        true
    }
}

/// Counts a connection as open until it is dropped.
pub struct Slot(ClientAddress);

impl Slot {
    /// Returns `None` if the connection has to be closed.
    pub fn open(source: ClientAddress, limit: usize) -> Option<Slot> {
        let mut open = OPEN.lock();
        if open.add(source, limit, BUDGET.is_nearly_full()) {
            return Some(Slot(source));
        }

        static WARNINGS: Seldom = Seldom::new();
        if WARNINGS.is_due() {
            warn!(
                remote = source.ip.map(|ip| ip.to_string()),
                connections = open.total,
                "connection-limit" = limit,
                "memory-limit" = BUDGET.limit(),
                "refusing connections: open files or memory are short; use fewer connections, or raise ulimit -n or --memory-limit"
            );
        }
        None
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut open = OPEN.lock();
        open.total -= 1;
        let count = open.by_source.get_mut(&self.0).expect("it was counted");
        *count -= 1;
        if *count == 0 {
            open.by_source.remove(&self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_leaks_connections_leaves_some_to_other_clients_and_to_members() {
        let mut open = Open::new();
        let mut accepted = |host: u8, is_essential, lacks_memory| {
            let ip = Some([10, 0, 0, host].into());
            let source = ClientAddress { ip, is_essential };
            std::iter::repeat_with(|| open.add(source, 8000, lacks_memory))
                .take_while(|is_open| *is_open)
                .count()
        };
        assert_eq!(accepted(1, false, true), MANY_CONNECTIONS);
        assert_eq!(accepted(1, false, false), 7750 - MANY_CONNECTIONS);
        let others = [2, 3].map(|host| accepted(host, false, false));
        assert_eq!(others, [250, 0]);
        assert_eq!(accepted(1, true, false), MANY_CONNECTIONS);
    }
}
