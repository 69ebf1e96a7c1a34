//! Limits the connections by the limit of open files, and by the measured size of the process, because their buffers
//! are not charged to the budget.
//!
//! A fixed limit would have to assume that all buffers are full, and would reject many harmless clients. Instead, new
//! connections are admitted more slowly as memory runs out, from each client in turn. If that is not enough, or if file
//! descriptors run out, the clients with the most connections lose their newest ones. A client is a [`ClientKey`].
//!
//! A few connections can also fill the memory, with buffers that belong to their calls. The size of these buffers is
//! unknown, but every call is charged. So if the process grows further, the connections with the highest charges are
//! closed ([`Connections::close_heaviest`]). If that does not help either, nearly all others are closed too: a hostile
//! client can make the HTTP/2 library keep megabytes for a connection without calls.
//!
//! While authentication is on, connections without a login are closed before those of users.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Semaphore, oneshot};

use super::Kind;
use crate::{ClientKey, Remote};

/// The memory in bytes that one connection can use outside the memory budget: its buffers, and the small amount that
/// every connection is always granted.
const BUSY_BYTES: usize = 400 << 10;

/// The memory in bytes of an HTTP/2 connection that has made one small call.
const MIN_BYTES: usize = 32 << 10;

/// Even at the memory limit, this many connections are admitted between two measurements of the process's size, so that
/// operators and probes can connect.
const MIN_ADMISSIONS: usize = 16;

/// The longest time that the first connection in the queue waits for memory. It is then admitted anyway, because the
/// task that measures the process's size may be blocked.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(200);

/// The number of connections that may wait for memory. A client must leave as much of it free as it uses, so one client
/// gets the length of a listen backlog. Every client may have one waiting connection.
const MAX_WAITING: usize = 8192;

/// A client's first connections to essential listeners never wait for memory. Members and probes need fewer than this.
const ESSENTIAL_CONNECTIONS: usize = 16;

/// While memory is short, at least this many of the newest connections without a login stay open, for logins and
/// probes.
const MIN_ANONYMOUS: usize = 4;

/// If sockets run out, connections without a login keep an eighth of them.
const ANONYMOUS_SHARE: usize = 8;

/// 1/32 of the sockets is reserved for evicted connections that their thread has not closed yet. Another 1/32 is
/// reserved for essential listeners, in case that thread is blocked.
const RESERVED_SHARE: usize = 32;

/// A connection with at most this weight in bytes is light. It is enough for 50 small calls.
const LIGHT_BYTES: usize = 400 << 10;

/// A connection with more unread request data is not light either. Each small frame is charged 256 bytes, but can keep a
/// read buffer of 64 KiB.
const LIGHT_UNREAD_BYTES: usize = IDLE_BYTES / 256;

/// The most memory in bytes that the HTTP/2 library can keep for a light connection: its queues never shrink, and each
/// entry of its header table can keep a read buffer.
const IDLE_BYTES: usize = 16 << 20;

/// This many light connections always stay.
const MIN_CONNECTIONS: usize = 2;

/// The rounds of closing by weight, and then again by number. Each round takes half, but the last one takes all. The
/// memory that is then still in use does not belong to connections.
const ROUNDS: usize = 3;

/// The number of measurements, 20 ms apart, in which closed connections can free their memory before the next round.
const PAUSE_MEASUREMENTS: usize = 10;

pub static CONNECTIONS: Connections = Connections::new();

/// The number of connections without a login that stay open while memory is short, but not yet exhausted.
fn spared_anonymous(limit: usize) -> usize {
    MIN_ANONYMOUS.max(limit / 16 / IDLE_BYTES)
}

pub struct Connections {
    /// One permit for each connection that may be admitted before the process's size is measured again.
    admissions: Semaphore,
    /// Orders the clients that wait for an admission. It has one permit.
    queue: Semaphore,
    /// Locked when a connection opens, starts or closes, and after each measurement of the process's size.
    state: Mutex<State>,
    /// The number of measurements for which connections are still [held](Connections::are_held).
    held_for: AtomicUsize,
}

/// A client counts separately on the essential listeners, so that its flood on another listener does not affect them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    client: ClientKey,
    is_essential: bool,
}

/// Dropping this closes the connection.
struct Entry {
    _close: oneshot::Sender<()>,
    remote: Arc<Remote>,
}

impl Entry {
    fn is_heavy(&self) -> bool {
        let account = &self.remote.memory;
        account.weight() > LIGHT_BYTES || account.used(Kind::Unread) > LIGHT_UNREAD_BYTES
    }
}

/// The connections of one [`Source`], numbered from oldest to newest.
struct Client {
    waiting: BTreeMap<u64, Entry>,
    admitted: BTreeMap<u64, Entry>,
    /// The number of the connection that was opened last.
    newest: u64,
    /// Orders the waiting connections. It has one permit, so only one of them is in [`Connections::queue`].
    queue: Arc<Semaphore>,
}

/// The client with the highest rank loses a connection first. It has the most connections. Among equals, it is not
/// essential, and has connected last.
type Rank = (usize, bool, u64, Source);

impl Client {
    fn count(&self) -> usize {
        self.waiting.len() + self.admitted.len()
    }

    fn remove(&mut self, number: u64) -> Option<Entry> {
        let admitted = self.admitted.remove(&number);
        admitted.or_else(|| self.waiting.remove(&number))
    }

    fn rank(&self, source: Source) -> Rank {
        (self.count(), !source.is_essential, self.newest, source)
    }
}

/// The progress of [`Connections::close_heaviest`].
struct Overload {
    /// Like [`State::tolerated`], for closing by weight.
    tolerated: usize,
    /// The rounds of closing since the process has exceeded `tolerated`.
    rounds: usize,
    /// The size of the process in bytes at the last round.
    size: usize,
    /// The measurements that remain until the next round.
    pause: usize,
}

struct State {
    /// The size of the process in bytes above which the number of connections is reduced. It is raised if closing
    /// connections has not made the process small enough.
    tolerated: usize,
    overload: Overload,
    next_number: u64,
    /// The number of the first connection for which a lack of sockets evicts anonymous connections again.
    next_search: u64,
    clients: BTreeMap<Source, Client>,
    ranks: BTreeSet<Rank>,
    /// The waiting and the admitted connections of all `clients`.
    waiting: usize,
    admitted: usize,
    /// The admitted connections that no thread serves yet. Their buffers are not part of the measured size.
    unserved: usize,
    /// All connections, including evicted ones that are not closed yet.
    sockets: usize,
    /// The connections that were evicted or rejected since the last measurement.
    closed: usize,
}

impl State {
    /// Changes the connections of `source`, and keeps the ranks and the totals up to date.
    fn update<T>(&mut self, source: Source, change: impl FnOnce(&mut Client) -> T) -> T {
        let client = self.clients.entry(source).or_insert_with(|| Client {
            waiting: BTreeMap::new(),
            admitted: BTreeMap::new(),
            newest: 0,
            queue: Arc::new(Semaphore::new(1)),
        });
        self.ranks.remove(&client.rank(source));
        self.waiting -= client.waiting.len();
        self.admitted -= client.admitted.len();
        let result = change(client);
        self.waiting += client.waiting.len();
        self.admitted += client.admitted.len();
        if client.count() == 0 {
            self.clients.remove(&source);
        } else {
            self.ranks.insert(client.rank(source));
        }
        result
    }

    /// Evicts the newest connection of the client with the highest [`Rank`].
    fn evict(&mut self) {
        if let Some(&(_, _, _, source)) = self.ranks.last() {
            self.update(source, |client| {
                if client.waiting.pop_last().is_none() {
                    client.admitted.pop_last();
                }
            });
            self.closed += 1;
        }
    }

    /// Evicts by [`Rank`] until `kept` admitted connections remain. Waiting connections are evicted too, but do not
    /// count, because they have no buffers.
    fn evict_until(&mut self, kept: usize) {
        while self.admitted > kept {
            self.evict();
        }
    }

    /// Evicts the connections that lack a login, except for `spared` new and light ones. Idle ones are evicted too,
    /// because their buffers are not charged. Waiting ones have only a socket, and are evicted if `needs_sockets`.
    /// Returns their clients.
    fn evict_anonymous(&mut self, spared: usize, needs_sockets: bool) -> Vec<Arc<Remote>> {
        let mut anonymous = Vec::new();
        for (source, client) in &self.clients {
            let waiting = needs_sockets.then_some(&client.waiting);
            let found = client
                .admitted
                .iter()
                .chain(waiting.into_iter().flatten())
                .filter(|(_, entry)| entry.remote.memory.lacks_user());
            // Take the newest of each address first, so that a flood does not displace the logins of other addresses.
            let ranked = found.rev().enumerate();
            anonymous.extend(ranked.map(|(rank, (number, entry))| {
                (entry.is_heavy(), rank, Reverse(*number), *source)
            }));
        }
        anonymous.sort_unstable();
        let light = anonymous.partition_point(|(is_heavy, ..)| !is_heavy);
        let kept = light.min(spared);
        let evict =
            |(_, _, Reverse(number), source)| self.update(source, |client| client.remove(number));
        let evicted = anonymous.into_iter().skip(kept).filter_map(evict);
        evicted.map(|entry| entry.remote).collect()
    }

    /// Of the connections that are not light, evicts the heaviest, and among equals the newest. Leaves half of their
    /// weight if `is_half`. Returns their clients, heaviest first.
    fn evict_by_weight(&mut self, is_half: bool) -> Vec<Arc<Remote>> {
        let mut ranked = Vec::new();
        for (source, client) in &self.clients {
            for (number, entry) in &client.admitted {
                if entry.is_heavy() {
                    ranked.push((entry.remote.memory.weight(), *number, *source));
                }
            }
        }
        ranked.sort_unstable_by_key(|candidate| Reverse(*candidate));
        let mut left: usize = ranked.iter().map(|candidate| candidate.0).sum();
        let kept = if is_half { left / 2 } else { 0 };
        let mut evicted = Vec::new();
        for (weight, number, source) in ranked {
            if left <= kept {
                break;
            }
            left -= weight;
            let entry = self.update(source, |client| client.admitted.remove(&number));
            evicted.extend(entry.map(|entry| entry.remote));
        }
        evicted
    }
}

impl Connections {
    const fn new() -> Connections {
        Connections {
            admissions: Semaphore::const_new(Semaphore::MAX_PERMITS),
            queue: Semaphore::const_new(1),
            held_for: AtomicUsize::new(0),
            state: Mutex::new(State {
                tolerated: 0,
                overload: Overload {
                    tolerated: 0,
                    rounds: 0,
                    size: 0,
                    pause: 0,
                },
                next_number: 0,
                next_search: 0,
                clients: BTreeMap::new(),
                ranks: BTreeSet::new(),
                waiting: 0,
                admitted: 0,
                unserved: 0,
                sockets: 0,
                closed: 0,
            }),
        }
    }

    /// Counts an accepted connection, and evicts another one if the process has nearly `max_sockets`. Returns `None` if
    /// the new connection must be closed. Never waits, so that a listener always reaches the next client.
    pub(crate) fn open(
        &self,
        remote: &Arc<Remote>,
        is_essential: bool,
        max_sockets: usize,
    ) -> Option<Slot<'_>> {
        let exempt = if is_essential {
            ESSENTIAL_CONNECTIONS
        } else {
            0
        };
        let mut slot = self.insert(remote, is_essential, exempt);
        let reserved = max_sockets.div_ceil(RESERVED_SHARE);
        let mut state = self.state.lock();
        let most = max_sockets.saturating_sub(2 * reserved);
        // The search visits all connections, so do not repeat it for each new one.
        if state.waiting + state.admitted > most && state.next_number >= state.next_search {
            state.next_search = state.next_number + reserved as u64;
            state.closed += state.evict_anonymous(most / ANONYMOUS_SHARE, true).len();
        }
        while state.waiting + state.admitted > most {
            state.evict();
        }
        let is_evicted = slot.evicted.try_recv() == Err(TryRecvError::Closed);
        let own = state.clients.get(&slot.source);
        let own_waiting = own.map_or(0, |client| client.waiting.len());
        let is_rejected = state.sockets + usize::from(!is_essential) * reserved > max_sockets
            || own_waiting > 1 && own_waiting + state.waiting > MAX_WAITING;
        state.closed += usize::from(is_rejected && !is_evicted);
        // Dropping the slot takes the lock.
        drop(state);
        (!is_evicted && !is_rejected).then_some(slot)
    }

    /// Counts a connection that has left its listener, such as a WebSocket, while this future runs. The future completes
    /// when the connection must be closed. The connection can hold `buffer_bytes` without a charge.
    pub async fn evicted(&self, remote: &Arc<Remote>, buffer_bytes: usize) {
        let _weight = remote.memory.add_weight(buffer_bytes);
        let mut slot = self.insert(remote, false, usize::MAX);
        slot.evicted().await;
    }

    /// Returns true while no HTTP/2 connection may be read, because others are being closed to make the process smaller.
    /// Thousands of connections would otherwise allocate faster than the closed ones free.
    pub fn are_held(&self) -> bool {
        self.held_for.load(Relaxed) > 0
    }

    /// Adds a connection. It has to wait for an admission, unless its source has fewer than `exempt` connections.
    fn insert(&self, remote: &Arc<Remote>, is_essential: bool, exempt: usize) -> Slot<'_> {
        let source = Source {
            client: remote.client,
            is_essential,
        };
        let (sender, evicted) = oneshot::channel();
        let entry = Entry {
            _close: sender,
            remote: remote.clone(),
        };
        let mut state = self.state.lock();
        let number = state.next_number;
        state.next_number += 1;
        state.sockets += 1;
        let queue = state.update(source, |client| {
            client.newest = number;
            if client.count() < exempt {
                client.admitted.insert(number, entry);
                return None;
            }
            client.waiting.insert(number, entry);
            Some(client.queue.clone())
        });
        Slot {
            connections: self,
            source,
            number,
            queue,
            unserved: None,
            evicted,
        }
    }

    /// Limits the connections for a process that now has `size` bytes: sets how many new ones may be admitted, and
    /// evicts open ones if necessary. Returns the number of connections that were evicted or rejected since the last
    /// call.
    pub(super) fn enforce(&self, size: usize, limit: usize) -> usize {
        // Limit connections at 90 % of the memory limit, before writes are rejected at 95 %.
        let max_size = limit / 10 * 9;
        let mut state = self.state.lock();
        let fitting = (max_size.saturating_sub(size) / BUSY_BYTES).max(MIN_ADMISSIONS);
        let allowed = fitting.saturating_sub(state.unserved).max(1);
        self.admissions.forget_permits(usize::MAX);
        self.admissions.add_permits(allowed);

        // A fifth of the memory limit is reserved for the buffers of connections. Keep as many connections as fit into
        // it.
        let excess = state.admitted.saturating_sub(limit / 5 / BUSY_BYTES);
        if size <= max_size {
            state.tolerated = max_size;
        } else if size > state.tolerated
            && let count @ 1.. = state.evict_anonymous(spared_anonymous(limit), false).len()
        {
            state.closed += count;
        } else if size > state.tolerated && excess <= MIN_ADMISSIONS {
            // The memory is used by stored data, not by connections. So leave new connections open: an operator needs
            // one to delete keys.
            state.tolerated = size + limit / 32;
        } else if size > state.tolerated {
            let kept = state.admitted - (excess / 8).max(2 * MIN_ADMISSIONS).min(excess);
            state.evict_until(kept);
        }
        std::mem::take(&mut state.closed)
    }

    /// Evicts some connections of the client with the most, because their buffers count as data. Call this while the
    /// budget is too small for other clients. Connections with calls are evicted only if closing them is sure to help.
    pub(super) fn reduce_largest(&self, limit: usize) {
        let mut state = self.state.lock();
        state.closed += state.evict_anonymous(spared_anonymous(limit), false).len();
        let Some(&(.., source)) = state.ranks.last() else {
            return;
        };
        let (idle, count) = state.update(source, |client| {
            let is_idle = |entry: &Entry| entry.remote.memory.total() == 0;
            let idle = client
                .admitted
                .values()
                .filter(|entry| is_idle(entry))
                .count();
            let excess = idle.saturating_sub(limit / 5 / BUSY_BYTES).div_ceil(8);
            // Take the oldest, because a new connection is about to make its first call.
            let evicted = client.admitted.extract_if(.., |_, entry| is_idle(entry));
            (evicted.take(excess).count(), client.count())
        });
        state.closed += idle;
        if idle == 0 {
            let excess = count.saturating_sub(limit / 4 / MIN_BYTES);
            (0..excess.div_ceil(8)).for_each(|_| state.evict());
        }
    }

    /// Closes the newer half of each client's waiting connections. They have no weight, but the kernel buffers their requests.
    pub(super) fn halve_waiting(&self) {
        let mut state = self.state.lock();
        let crowded = state
            .clients
            .iter()
            .filter(|(_, client)| client.waiting.len() > 1);
        for source in crowded.map(|(source, _)| *source).collect::<Vec<_>>() {
            state.closed += state.update(source, |client| {
                let half = client.waiting.len() / 2;
                (0..half).filter_map(|_| client.waiting.pop_last()).count()
            });
        }
    }

    /// Closes connections if a process of `size` bytes is too large: first by weight, then by their number. Returns the
    /// clients of those that were closed by weight, heaviest first.
    pub(super) fn close_heaviest(&self, size: usize, limit: usize) -> Vec<Arc<Remote>> {
        // Clients can always be charged a sixteenth of the limit, so tolerate that much above the smallest size. Closing
        // starts after `enforce` has reduced the number of connections, and before writes are rejected.
        let margin = limit / 16;
        let mut state = self.state.lock();
        let admitted = state.admitted;
        let are_all_closed = state.sockets == state.waiting + admitted;
        let overload = &mut state.overload;
        overload.tolerated = overload.tolerated.min(size + margin).max(limit - margin);
        if size <= overload.tolerated {
            (overload.rounds, overload.pause) = (0, 0);
            self.held_for.store(0, Relaxed);
            return Vec::new();
        }
        // Unlike the pause, this ends even if a blocked thread never closes its connections.
        self.held_for
            .store(self.held_for.load(Relaxed).saturating_sub(1), Relaxed);
        overload.pause = overload.pause.saturating_sub(usize::from(are_all_closed));
        let (round, is_paused) = (overload.rounds, overload.pause > 0);
        let is_due = if is_paused {
            size > overload.size + margin / 2
        } else {
            round < 2 * ROUNDS
        };
        let (mut heaviest, mut are_all_light) = (Vec::new(), false);
        if is_due {
            // Spare none here: a few idle ones can keep a quarter of a small limit.
            heaviest = state.evict_anonymous(0, false);
            let verified = state.admitted;
            if (round > 0 || heaviest.is_empty()) && (round < ROUNDS || is_paused) {
                let heavy = state.evict_by_weight(round + 1 < ROUNDS);
                are_all_light = round < ROUNDS && heavy.is_empty();
                heaviest.splice(..0, heavy);
            }
            if round >= ROUNDS || size > limit {
                let half = if round + 1 < 2 * ROUNDS {
                    verified / 2
                } else {
                    0
                };
                state.evict_until(half.max(margin / IDLE_BYTES).max(MIN_CONNECTIONS));
            }
        }
        let has_closed = state.admitted < admitted;
        let overload = &mut state.overload;
        // If no connection is heavy, closing by number comes next. Pause first, because the size may be a short peak.
        if has_closed || are_all_light {
            overload.rounds = if are_all_light { ROUNDS } else { round + 1 };
            (overload.size, overload.pause) = (size, PAUSE_MEASUREMENTS);
            // Renewals wait too, so the rounds by number hold the connections only above the limit.
            if round < ROUNDS || size > limit {
                self.held_for.store(2 * PAUSE_MEASUREMENTS, Relaxed);
            }
        } else if !is_paused {
            // The memory is used by stored data. So the clients that have reconnected may stay.
            (overload.rounds, overload.tolerated) = (0, size + margin);
        }
        heaviest
    }
}

/// Counts a connection until it is dropped.
pub(crate) struct Slot<'a> {
    connections: &'a Connections,
    source: Source,
    number: u64,
    /// The client's queue, if the connection has to wait for an admission.
    queue: Option<Arc<Semaphore>>,
    unserved: Option<Unserved<'a>>,
    evicted: oneshot::Receiver<()>,
}

/// Counts an admitted connection in [`State::unserved`] until it is dropped.
pub(crate) struct Unserved<'a>(&'a Connections);

impl Drop for Unserved<'_> {
    fn drop(&mut self) {
        self.0.state.lock().unserved -= 1;
    }
}

impl<'a> Slot<'a> {
    /// Waits until there is memory for the connection. Returns `None` if the connection is evicted meanwhile.
    pub(crate) async fn admit(mut self) -> Option<Self> {
        let Some(queue) = self.queue.take() else {
            return Some(self);
        };
        let (connections, number) = (self.connections, self.number);
        let admission = async {
            let _first_of_client = queue.acquire().await;
            let _first = connections.queue.acquire().await;
            let permit = tokio::time::timeout(ADMISSION_TIMEOUT, connections.admissions.acquire());
            if let Ok(Ok(permit)) = permit.await {
                permit.forget();
            }
        };
        tokio::select! {
            biased;
            _ = &mut self.evicted => return None,
            () = admission => {}
        }
        let mut state = connections.state.lock();
        state.update(self.source, |client| {
            client.admitted.extend(client.waiting.remove_entry(&number));
        });
        state.unserved += 1;
        self.unserved = Some(Unserved(connections));
        Some(self)
    }

    /// Drop the result when the connection runs for the first time.
    pub(crate) fn take_unserved(&mut self) -> Option<Unserved<'a>> {
        self.unserved.take()
    }

    /// Poll this while the connection is served. Completes when the connection must be closed.
    pub(crate) async fn evicted(&mut self) {
        let _ = (&mut self.evicted).await;
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut state = self.connections.state.lock();
        state.sockets -= 1;
        state.update(self.source, |client| drop(client.remove(self.number)));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::task::unconstrained;

    use super::*;
    use crate::memory::Charge;
    use crate::testing::{account_without_login, accounts};

    const LIMIT: usize = 50 * BUSY_BYTES;
    const FLOOD: &str = "10.0.0.1:1";
    const OPERATOR: &str = "10.0.0.2:1";

    fn remote(from: &str) -> Arc<Remote> {
        Remote::new(from.into())
    }

    fn open<'a>(connections: &'a Connections, from: &str) -> Option<Slot<'a>> {
        connections.open(&remote(from), false, usize::MAX)
    }

    /// Returns `None` if the connection would have to wait.
    fn admit(slot: Slot<'_>) -> Option<Slot<'_>> {
        unconstrained(slot.admit()).now_or_never().flatten()
    }

    fn is_evicted(slot: &mut Slot<'_>) -> bool {
        unconstrained(slot.evicted()).now_or_never().is_some()
    }

    /// Opens an admitted connection that is charged `kib` KiB.
    fn charged(connections: &Connections, kib: usize) -> (Slot<'_>, Charge) {
        let ([account], mut remote) = (accounts(LIMIT), remote(FLOOD));
        let mut charge = account.charge(Kind::Requests);
        charge.set(kib << 10);
        Arc::get_mut(&mut remote).expect("not shared").memory = account;
        (connections.insert(&remote, false, usize::MAX), charge)
    }

    /// Measures `percent` of the limit for as long as one pause lasts. Returns the closed weights in KiB.
    fn measure(connections: &Connections, percent: usize) -> Vec<usize> {
        let close = |_| connections.close_heaviest(LIMIT / 100 * percent, LIMIT);
        let closed = (0..PAUSE_MEASUREMENTS).flat_map(close);
        closed.map(|remote| remote.memory.total() >> 10).collect()
    }

    #[test]
    fn a_small_budget_closes_idle_connections_before_those_with_calls() {
        let (most_idle, most) = (LIMIT / 5 / BUSY_BYTES, LIMIT / 4 / MIN_BYTES);
        for (with_calls, left) in [(100, 100), (1000, most - most_idle)] {
            let connections = Connections::new();
            let connect = |_| connections.insert(&remote(FLOOD), false, usize::MAX);
            let mut idle: Vec<_> = (0..100).map(connect).collect();
            let mut busy: Vec<_> = (0..with_calls).map(|_| charged(&connections, 8)).collect();
            (0..200).for_each(|_| connections.reduce_largest(LIMIT));
            idle.retain_mut(|slot| !is_evicted(slot));
            busy.retain_mut(|(slot, _)| !is_evicted(slot));
            assert_eq!((idle.len(), busy.len()), (most_idle, left));
        }
    }

    #[test]
    fn heaviest_connections_are_closed_first() {
        let connections = Connections::new();
        let _open = [8, 500, 3000, 600, 300, 200, 700].map(|kib| charged(&connections, kib));
        assert!(measure(&connections, 93).is_empty());
        assert_eq!(measure(&connections, 94), [3000]);
        assert!(measure(&connections, 94).is_empty(), "it is still open");
        assert_eq!(measure(&connections, 98), [700, 600]);
        assert_eq!(connections.state.lock().admitted, 4);
        assert_eq!(measure(&connections, 102), [500]);
        assert_eq!(
            connections.state.lock().admitted,
            2,
            "it is above the limit"
        );
    }

    #[test]
    fn clients_wait_until_closing_has_helped_but_not_for_a_blocked_thread() {
        for (percent, pauses) in [(93, 1), (95, 2)] {
            let connections = Connections::new();
            let _never_closed = charged(&connections, 1000);
            assert_eq!(measure(&connections, 95), [1000]);
            assert!(connections.are_held());
            (0..pauses).for_each(|_| drop(measure(&connections, percent)));
            assert!(!connections.are_held(), "{percent}");
        }
    }

    /// Opens ten idle connections without a login.
    fn anonymous(connections: &Connections, is_essential: bool) -> Vec<Slot<'_>> {
        let open = |_| {
            let mut remote = remote(FLOOD);
            let account = account_without_login(remote.client);
            Arc::get_mut(&mut remote).expect("not shared").memory = account;
            connections.insert(&remote, is_essential, usize::MAX)
        };
        (0..10).map(open).collect()
    }

    #[test]
    fn anonymous_connections_are_closed_before_a_heavier_user() {
        let connections = Connections::new();
        let _open = (charged(&connections, 900), anonymous(&connections, false));
        assert_eq!(measure(&connections, 94), [0; 10]);
    }

    #[test]
    fn new_anonymous_connections_delay_closing_by_number_by_only_one_round() {
        let connections = Connections::new();
        let connect = |_| connections.insert(&remote(OPERATOR), false, usize::MAX);
        let mut slots: Vec<_> = (0..40).map(connect).collect();
        for left in [40, 40, 20] {
            let open = anonymous(&connections, false);
            connections.close_heaviest(LIMIT / 100 * 95, LIMIT);
            drop(open);
            slots.retain_mut(|slot| !is_evicted(slot));
            assert_eq!(slots.len(), left);
            for _ in 1..PAUSE_MEASUREMENTS {
                connections.close_heaviest(LIMIT / 100 * 95, LIMIT);
            }
        }
    }

    #[tokio::test]
    async fn anonymous_connections_from_many_addresses_do_not_take_the_sockets_of_a_user() {
        const SOCKETS: usize = 128;
        let connections = Connections::new();
        let connect = |_| connections.insert(&remote(OPERATOR), false, usize::MAX);
        let (mut user, mut flood): (Vec<_>, Vec<_>) = ((0..20).map(connect).collect(), Vec::new());
        for number in 0..1000 {
            let mut remote = remote(&format!("10.1.{}.{}:1", number / 256, number % 256));
            let account = account_without_login(remote.client);
            Arc::get_mut(&mut remote).expect("not shared").memory = account;
            let slot = connections.open(&remote, false, SOCKETS);
            // The first half is admitted, and the second half waits.
            flood.extend(slot.and_then(|slot| {
                if number < 500 {
                    admit(slot)
                } else {
                    Some(slot)
                }
            }));
            flood.retain_mut(|slot| !is_evicted(slot));
        }
        assert!(!user.iter_mut().any(is_evicted));
    }

    #[test]
    fn a_small_budget_closes_a_single_heavy_connection_without_a_login() {
        let (connections, mut heavy) = (Connections::new(), remote(FLOOD));
        let account = account_without_login(heavy.client);
        let _held = account
            .try_charge(Kind::Requests, 2 * LIGHT_BYTES)
            .expect("it fits");
        Arc::get_mut(&mut heavy).expect("not shared").memory = account;
        let mut slot = connections.insert(&heavy, false, usize::MAX);
        connections.reduce_largest(LIMIT);
        assert!(is_evicted(&mut slot));
    }

    #[test]
    fn a_small_budget_closes_all_but_the_newest_connections_without_a_login() {
        for is_essential in [false, true] {
            let connections = Connections::new();
            let mut open = anonymous(&connections, is_essential);
            connections.reduce_largest(LIMIT);
            let first_open = open.iter_mut().position(|slot| !is_evicted(slot));
            assert_eq!(first_open, Some(10 - MIN_ANONYMOUS));
        }
    }

    #[test]
    fn light_connections_of_the_client_with_the_most_are_closed_until_that_helps() {
        let connections = Connections::new();
        let connect = |from| connections.insert(&remote(from), false, usize::MAX);
        let mut slots: Vec<_> = (0..40).map(|_| connect(FLOOD)).collect();
        let mut operator = connect(OPERATOR);
        // Each step has the size of the process in percent, and the connections of the flood that stay.
        let peak = [(95, 40), (93, 40)];
        let helps = [(95, 40), (95, 19), (93, 19)];
        let lasts = [(95, 19), (95, 9), (95, 4), (95, 1)];
        for (percent, left) in [&peak[..], &helps, &lasts].concat() {
            measure(&connections, percent);
            slots.retain_mut(|slot| !is_evicted(slot));
            assert_eq!(slots.len(), left);
        }
        slots.extend((0..40).map(|_| connect(FLOOD)));
        for _ in 0..2 * ROUNDS {
            measure(&connections, 95);
        }
        assert!(!slots.iter_mut().any(is_evicted), "it is the data");
        assert!(!is_evicted(&mut operator));
    }

    #[test]
    fn member_that_is_full_of_data_stops_closing_a_client_that_reconnects() {
        let connections = Connections::new();
        for _ in 0..ROUNDS {
            let _client = charged(&connections, 1000);
            assert_eq!(measure(&connections, 95), [1000]);
        }
        let _client = charged(&connections, 1000);
        for percent in [95, 100, 93, 99, 50] {
            assert!(measure(&connections, percent).is_empty(), "{percent}");
        }
        assert_eq!(measure(&connections, 95), [1000], "the data has shrunk");
    }

    #[test]
    fn newest_connections_are_closed_only_near_the_limit_and_the_oldest_never() {
        let connections = Connections::new();
        let flood = remote(FLOOD);
        let connect = |_| Box::pin(connections.evicted(&flood, 0));
        let mut open: Vec<_> = (0..30).map(connect).collect();
        assert!(
            open.iter_mut()
                .all(|eviction| eviction.now_or_never().is_none())
        );
        assert_eq!(connections.enforce(LIMIT / 10 * 9, LIMIT), 0);
        while connections.enforce(LIMIT, LIMIT) > 0 {}
        let closed: Vec<_> = open
            .iter_mut()
            .map(|eviction| eviction.now_or_never().is_some())
            .collect();
        assert_eq!(closed, [vec![false; 10], vec![true; 20]].concat());

        let mut later: Vec<_> = (0..30).map(connect).collect();
        assert!(
            later
                .iter_mut()
                .all(|eviction| eviction.now_or_never().is_none())
        );
        assert_eq!(connections.enforce(LIMIT, LIMIT), 0, "closing did not help");
        assert_eq!(connections.enforce(LIMIT / 10 * 11, LIMIT), 30);
        drop((open, later));
        let state = connections.state.lock();
        assert!(state.clients.is_empty() && state.ranks.is_empty());
        assert_eq!((state.sockets, state.admitted), (0, 0));
    }

    #[tokio::test]
    async fn client_with_the_most_connections_loses_them_first_on_any_listener() {
        for is_essential in [false, true] {
            let connections = Connections::new();
            let connect = |from: &str| {
                let slot = connections.open(&remote(from), is_essential, usize::MAX);
                slot.expect("a free socket")
            };
            let mut slots: Vec<_> = (0..100).filter_map(|_| admit(connect(FLOOD))).collect();
            slots.extend(admit(connect(OPERATOR)));
            // Evicting connections that still wait frees no memory.
            slots.extend((0..50).map(|_| connect(FLOOD)));
            assert_eq!(connections.enforce(LIMIT, LIMIT), 32 + 50);
            let closed: Vec<_> = slots.iter_mut().map(is_evicted).collect();
            let expected = [vec![false; 68], vec![true; 32], vec![false], vec![true; 50]];
            assert_eq!(closed, expected.concat());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn flood_delays_another_client_by_one_admission() {
        let connections = Connections::new();
        connections.admissions.forget_permits(usize::MAX);
        let mut slots: Vec<_> = std::iter::from_fn(|| open(&connections, FLOOD)).collect();
        assert_eq!(slots.len(), MAX_WAITING / 2);
        slots.truncate(100);
        slots.extend(open(&connections, OPERATOR));
        let mut waiting: Vec<_> = slots
            .into_iter()
            .map(|slot| Box::pin(unconstrained(slot.admit())))
            .collect();
        assert!(
            waiting
                .iter_mut()
                .all(|admission| admission.now_or_never().is_none())
        );
        connections.admissions.add_permits(2);
        let admitted = (0..=100).filter(|at: &usize| (&mut waiting[*at]).now_or_never().is_some());
        assert_eq!(admitted.collect::<Vec<_>>(), [0, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_few_essential_connections_of_a_client_skip_the_queue() {
        let connections = Connections::new();
        connections.admissions.forget_permits(usize::MAX);
        let _flood: Vec<_> = (0..100).map(|_| open(&connections, FLOOD)).collect();
        let connect = || admit(connections.open(&remote(FLOOD), true, usize::MAX)?);
        let probes: Vec<_> = std::iter::from_fn(connect).collect();
        assert_eq!(probes.len(), ESSENTIAL_CONNECTIONS);
    }

    #[test]
    fn client_that_uses_up_the_sockets_loses_one_to_each_other_connection() {
        let connections = Connections::new();
        let connect =
            |from: &str, is_essential: bool| connections.open(&remote(from), is_essential, 64);
        let mut flood: Vec<_> = std::iter::from_fn(|| connect(FLOOD, false)).collect();
        assert_eq!(flood.len(), 60);
        let operators: Vec<_> = std::iter::from_fn(|| connect(OPERATOR, false)).collect();
        assert_eq!(operators.len(), 2, "evicted sockets are still open");
        let probes: Vec<_> = std::iter::from_fn(|| connect(OPERATOR, true)).collect();
        assert_eq!(probes.len(), 2);
        flood.retain_mut(|slot| !is_evicted(slot));
        assert_eq!(flood.len(), 55);
        assert!(connect(OPERATOR, false).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn fewer_connections_are_admitted_as_memory_runs_out() {
        let connections = Connections::new();
        let admit_all = |size: usize| {
            connections.enforce(size, LIMIT);
            std::iter::from_fn(|| admit(open(&connections, FLOOD)?)).collect::<Vec<_>>()
        };
        for (size, expected) in [(0, 45), (LIMIT / 2, 20), (2 * LIMIT, MIN_ADMISSIONS)] {
            assert_eq!(admit_all(size).len(), expected);
        }
        let mut unserved = admit_all(0);
        assert_eq!((unserved.len(), admit_all(0).len()), (45, 1));
        assert!(!unserved.iter_mut().any(is_evicted));
        assert_eq!(admit_all(0).len(), 1, "they still wait for their turns");
        unserved
            .iter_mut()
            .for_each(|slot| drop(slot.take_unserved()));
        assert_eq!(
            admit_all(0).len(),
            45,
            "the measured size includes served connections"
        );
    }

    #[test]
    fn connection_with_many_unread_frames_is_not_light() {
        let (connections, remote) = (Connections::new(), remote(FLOOD));
        let mut unread = remote.memory.charge(Kind::Unread);
        unread.set(100 << 10);
        let _slot = connections.insert(&remote, false, usize::MAX);
        assert_eq!(measure(&connections, 95), [100]);
    }

    #[test]
    fn a_flood_loses_its_waiting_connections_except_the_oldest() {
        let connections = Connections::new();
        let from = [FLOOD; 100].into_iter().chain([OPERATOR]);
        let mut slots: Vec<_> = from
            .filter_map(|address| open(&connections, address))
            .collect();
        (0..10).for_each(|_| connections.halve_waiting());
        slots.retain_mut(|slot| !is_evicted(slot));
        assert_eq!(
            Vec::from_iter(slots.iter().map(|slot| slot.number)),
            [0, 100]
        );
    }
}
