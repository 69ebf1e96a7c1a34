//! The memory budget: one limit for everything that clients can make this process hold.
//!
//! The budget's capacity is the part of `--memory-limit` that the data does not use (`limit.rs`). Each [`Kind`] has a
//! fixed share of it, so a call that waits for one kind never blocks another kind:
//!
//! | kind | what is charged, and until when | share | beyond it |
//! |---|---|---|---|
//! | requests | 8 KiB for each call and its message, until the response is sent | 20 % | rejected |
//! | proposals | writes and deletions that need 2 KiB or more, until they are applied | 5 % | wait (`raft/propose/admission.rs`) |
//! | responses | reserved before they are built, until the socket has taken them | 50 % | wait for 30 s, then rejected |
//! | watches | 1 KiB and five times the key, until the watch ends | 15 % | rejected |
//! | events | queued for a watch stream, until they are sent | 10 % | the watcher catches up later |
//! | unread | HTTP/2 request data, until a call reads it (`net/unread.rs`) | 5 % | the socket is not read |
//!
//! Each connection has an [`Account`]. An account must leave at least as much of a share free as it holds
//! ([`Charge::headroom`] has the exceptions). Its first [`FREE_BYTES`] of each kind are always granted, without
//! updating a shared counter. The accounts of one address together must leave a smaller part free
//! ([`ADDRESS_HEADROOM`]). An address that holds little may exceed some shares ([`LIGHT_ADDRESS_SHARE`]).
//!
//! The buffers of connections are not charged. `connections.rs` limits them by the measured size of the process.
//!
//! These rules prevent a deadlock:
//!
//! 1. Consensus, apply and the watch hub never wait for memory.
//! 2. A read that needs more than it can get frees what it has built, waits, and restarts ([`Charge::retry`]).
//! 3. Every wait for a share has a timeout.
//! 4. If a share runs short, connections that do not read are closed ([`Account::stalled`]).

mod connections;
mod limit;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use kv_api::error::ApiError;
use kv_runtime::process_memory::{DEFAULT_LIMIT, LIMIT, Limit};
use kv_runtime::sync::{AtomicUsize, Mutex, Notify};
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub use self::connections::CONNECTIONS;
pub(crate) use self::connections::Slot;
pub use self::limit::{enforce, guard, set_limit};
use super::ClientKey;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Requests,
    Proposals,
    Responses,
    Watches,
    Events,
    Unread,
}

/// For each kind of memory: its name in metrics, its share in percent, and its backlog limit in bytes per account. An
/// account over the backlog limit gets no new charges, even if the share has space.
const TABLE: [(&str, usize, usize); 6] = [
    ("requests", 20, usize::MAX),
    ("proposals", 5, usize::MAX),
    ("responses", 50, 128 << 20),
    ("watches", 15, usize::MAX),
    ("events", 10, 512 << 20),
    // This share is in addition to the other five, which add up to 100 % of the memory budget. Unread request data uses
    // the memory that `limit.rs` reserves for buffers.
    ("unread", 5, usize::MAX),
];

/// A connection with this many charges or fewer is exempt from the per-connection byte limit in `TABLE`. So a client
/// can send other requests while it reads one large response.
const FEW_CHARGES: usize = 16;

/// Each connection has a limit on the response bytes that its client has not read. An urgent response, such as the
/// response to an applied write, may use this multiple of the limit.
const URGENT_BACKLOGS: usize = 4;

/// Bytes of each kind that every account always gets. Enough for a few small calls, so that a new client is served
/// while other clients exhaust the budget.
const FREE_BYTES: usize = 64 << 10;

/// A connection must leave 1/16 of what the other connections of its address hold free. So one address cannot lock out
/// the others, and a proxy can still use 94 % of a share.
const ADDRESS_HEADROOM: usize = 16;

/// An address can get 1/64 of the shares for requests, responses and watches even if they are full, until they are
/// exceeded by a quarter. Idle streams and slow readers keep their memory, so two or three addresses could otherwise
/// lock out all others.
const LIGHT_ADDRESS_SHARE: usize = 64;

/// The memory in bytes that is charged for each open call: its task, its headers and its HTTP/2 stream.
const CALL_BYTES: usize = 8 << 10;

/// The most memory in bytes that the decoded headers of a request take with HTTP/2.
pub const HEADERS_BYTES: usize = 36 << 10;

/// Responses below this size in bytes never wait for memory. They are charged as part of their request.
pub const SMALL_BYTES: usize = 16 << 10;

/// Charges above this size must leave an eighth of their memory share free, so that reads of single values need not
/// wait for long lists. An address with at most a sixteenth of the share for responses is exempt.
const LARGE_BYTES: usize = 4 << 20;

/// Longest wait for memory. It exceeds the time needed to close a stalled connection, which frees memory.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest wait for an amount of memory that exceeds the whole share of its kind. The share may still grow: if
/// caches shrink, it does so within a second. The wait is shorter than etcdctl's timeout, so that it shows the error.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection counts as stalled if its client reads fewer than `STALL_BYTES` within `STALL_TIME`, or so few that
/// its unread bytes would take more than `STALL_ROUNDS` of these times.
const STALL_BYTES: usize = 1 << 20;
const STALL_ROUNDS: usize = 12;
const STALL_TIME: Duration = Duration::from_secs(5);

/// At most this many range reads of a connection are ready to run. A step takes up to 0.3 ms, so together they delay
/// another task by 5 ms.
const READY_READS: usize = 16;

/// Returns the bytes to charge to the memory budget for a call that holds a message of `bytes`. The message size is
/// rounded down, so that a small message needs no update of the charge.
pub fn call_bytes(bytes: usize) -> usize {
    CALL_BYTES + bytes - bytes % (CALL_BYTES / 2)
}

/// Returns how many bytes of a memory share may be in use after a charge of `bytes` is granted. Large charges must
/// leave a part of the share free.
fn usable(share: usize, bytes: usize) -> usize {
    match bytes {
        ..=LARGE_BYTES => share,
        _ => share - share / 8,
    }
}

/// The budget of this process.
pub static BUDGET: Budget = Budget::new(&LIMIT, DEFAULT_LIMIT);

pub struct Budget {
    limit: &'static Limit,
    /// The part of the memory limit that is available to clients now, in bytes.
    capacity: AtomicUsize,
    is_full: AtomicBool,
    /// True while clients need a user.
    needs_users: AtomicBool,
    pools: [Pool; TABLE.len()],
}

struct Pool {
    used: AtomicUsize,
    /// The part of `used` that each group of client addresses holds.
    used_by: [AtomicUsize; ClientKey::GROUPS],
    /// Set when this memory share is too full for a charge. Cleared by [`enforce`], which then shrinks the caches.
    was_short: AtomicBool,
    waiters: AtomicUsize,
    released: Notify,
}

impl Budget {
    pub(crate) const fn new(limit: &'static Limit, capacity: usize) -> Budget {
        Budget {
            limit,
            capacity: AtomicUsize::new(capacity),
            is_full: AtomicBool::new(false),
            needs_users: AtomicBool::new(false),
            pools: [const {
                Pool {
                    used: AtomicUsize::new(0),
                    used_by: [const { AtomicUsize::new(0) }; ClientKey::GROUPS],
                    was_short: AtomicBool::new(false),
                    waiters: AtomicUsize::new(0),
                    released: Notify::const_new(),
                }
            }; TABLE.len()],
        }
    }

    pub fn share(&self, kind: Kind) -> usize {
        self.capacity.load(SeqCst) / 100 * TABLE[kind as usize].1
    }

    pub fn available(&self, kind: Kind) -> usize {
        let used = self.pools[kind as usize].used.load(SeqCst);
        self.share(kind).saturating_sub(used)
    }

    /// True if the process has nearly reached its limit, so that it must not store more data.
    pub fn is_full(&self) -> bool {
        self.is_full.load(SeqCst)
    }

    /// While this is set, connections without a verified user leave half of the shares for requests and responses free.
    pub fn set_needs_users(&self, needs_users: bool) {
        self.needs_users.store(needs_users, SeqCst);
    }

    /// Returns `--memory-limit` in bytes.
    pub fn limit(&self) -> usize {
        self.limit.bytes()
    }

    /// True if `bytes` fit into the share of `kind` when no other memory is in use. If they do not, waiting for free
    /// memory cannot help.
    fn can_ever_fit(&self, kind: Kind, bytes: usize) -> bool {
        let capacity = limit::capacity(self.limit(), 0);
        bytes <= usable(capacity / 100 * TABLE[kind as usize].1, bytes)
    }

    fn is_short(&self, kind: Kind) -> bool {
        self.pools[kind as usize].waiters.load(SeqCst) > 0
            || self.available(kind) < self.share(kind) / 4
    }
}

/// The memory that is charged to one connection.
pub struct Account {
    budget: &'static Budget,
    /// The index in [`Pool::used_by`]. `None` if the account belongs to no client.
    group: Option<usize>,
    /// The total bytes that this connection is charged. The lock is held while a charge changes, so that these totals
    /// stay consistent with the counters of the whole memory budget.
    held: Mutex<Held>,
    /// Bytes that the client has read since the last check for a stall.
    sent: AtomicUsize,
    /// The sum of this connection's [`Weight`]s.
    uncharged: AtomicUsize,
    /// True once a call of this connection had valid credentials.
    has_user: AtomicBool,
    released: Notify,
    /// Orders the calls of this connection that wait for memory. It has one permit, and only the call with the permit is
    /// woken when another connection releases memory.
    queue: Semaphore,
    /// Permits for [`Account::next_step`].
    steps: Semaphore,
}

/// An upper bound for memory that a connection can keep without a charge. It takes nothing from the budget, but the
/// heaviest connections are closed first if the process gets too large.
pub struct Weight {
    account: Arc<Account>,
    bytes: usize,
}

impl Drop for Weight {
    fn drop(&mut self) {
        self.account.uncharged.fetch_sub(self.bytes, SeqCst);
    }
}

#[derive(Default)]
struct Held {
    bytes: [usize; TABLE.len()],
    charges: [usize; TABLE.len()],
    /// Bytes that are ready to send, but that the client has not read yet.
    unsent: [usize; TABLE.len()],
    /// The lowest number of unsent bytes since the last check for a stalled client, for each kind of memory.
    least_unsent: [usize; TABLE.len()],
    /// For each kind of memory, the total bytes of this connection's charges that are larger than [`LARGE_BYTES`].
    large: [usize; TABLE.len()],
}

impl Held {
    fn is_behind(&self, kind: Kind) -> bool {
        self.is_backlog(kind, self.bytes[kind as usize])
    }

    fn is_backlog(&self, kind: Kind, bytes: usize) -> bool {
        bytes >= TABLE[kind as usize].2 && self.charges[kind as usize] > FEW_CHARGES
    }
}

impl Default for Account {
    fn default() -> Account {
        Account::new(&BUDGET)
    }
}

impl Account {
    pub(crate) fn new(budget: &'static Budget) -> Account {
        Account {
            budget,
            group: None,
            held: Mutex::default(),
            sent: AtomicUsize::new(0),
            uncharged: AtomicUsize::new(0),
            has_user: AtomicBool::new(false),
            released: Notify::new(),
            queue: Semaphore::new(1),
            steps: Semaphore::new(READY_READS),
        }
    }

    /// Returns the account for a connection of `client`.
    pub fn of(client: ClientKey, budget: &'static Budget) -> Account {
        Account {
            group: Some(client.group()),
            ..Account::new(budget)
        }
    }

    /// Returns the group of the client's address: a number below [`ClientKey::GROUPS`].
    pub fn group(&self) -> usize {
        self.group.unwrap_or(0)
    }

    /// Returns a charge of zero bytes on this account, which the caller can grow.
    pub fn charge(self: &Arc<Account>, kind: Kind) -> Charge {
        Charge {
            account: self.clone(),
            kind,
            bytes: 0,
            wanted: 0,
            is_urgent: false,
            is_unsent: kind == Kind::Events,
        }
    }

    pub fn try_charge(self: &Arc<Account>, kind: Kind, bytes: usize) -> Result<Charge, ApiError> {
        let mut charge = self.charge(kind);
        charge.resize(bytes).map(|()| charge)
    }

    /// Charges the memory of an open call to this connection, including the `bytes` of its request that the call holds.
    pub fn open_call(self: &Arc<Account>, bytes: usize) -> Result<Charge, ApiError> {
        self.try_charge(Kind::Requests, call_bytes(bytes))
    }

    /// Charges bytes that are already built for a response, until they are dropped.
    pub fn unsent(self: &Arc<Account>, bytes: Bytes) -> Bytes {
        match bytes.len() {
            ..SMALL_BYTES => bytes,
            size => self.charge(Kind::Responses).unsent(size).attach(bytes),
        }
    }

    /// Charges bytes of a request that are already in memory, until they are dropped.
    pub fn received(self: &Arc<Account>, bytes: Bytes) -> Bytes {
        if bytes.len() < CALL_BYTES / 2 {
            return bytes;
        }
        let mut charge = self.charge(Kind::Requests);
        charge.set(bytes.len());
        charge.attach(bytes)
    }

    pub fn used(&self, kind: Kind) -> usize {
        self.held.lock().bytes[kind as usize]
    }

    pub fn add_weight(self: &Arc<Account>, bytes: usize) -> Weight {
        self.uncharged.fetch_add(bytes, SeqCst);
        let account = self.clone();
        Weight { account, bytes }
    }

    /// Returns the bytes of all charges and [`Weight`]s.
    pub fn weight(&self) -> usize {
        self.total() + self.uncharged.load(SeqCst)
    }

    /// Returns the charged bytes of all kinds.
    fn total(&self) -> usize {
        self.held.lock().bytes.iter().sum()
    }

    /// Returns true if the connection may use more memory of this kind. The connection must be within its backlog
    /// limit, and must hold less of that memory than is still free in the budget.
    pub fn has_capacity(&self, kind: Kind) -> bool {
        let held = self.held.lock();
        let own = held.bytes[kind as usize].saturating_sub(FREE_BYTES);
        own < self.budget.available(kind) && !held.is_behind(kind)
    }

    /// Returns true if the whole share is in use, and this account has used up its `FREE_BYTES`.
    pub fn is_exhausted(&self, kind: Kind) -> bool {
        self.budget.available(kind) == 0 && self.used(kind) > FREE_BYTES
    }

    /// Waits while the client has too many unread responses. Responses that are still being built do not count.
    pub async fn caught_up(&self) {
        let kind = Kind::Responses;
        self.wait_while(|held| held.is_backlog(kind, held.unsent[kind as usize]))
            .await;
    }

    /// Waits while `is_behind` returns true. There is no timeout, because a backlog blocks only its own client.
    async fn wait_while(&self, is_behind: impl Fn(&Held) -> bool) {
        let is_behind = || is_behind(&self.held.lock());
        while is_behind() {
            // Box the future of this wait, so that it does not enlarge the future of every call.
            let released = Box::pin(self.released.notified());
            if is_behind() {
                released.await;
            }
        }
    }

    /// Yields to other tasks before a step of a range read. A plain yield is not enough: with thousands of reads,
    /// every other task would wait for one step of each.
    pub async fn next_step(&self) {
        let _permit = self.steps.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Returns true if this account's address uses little of the share for `kind`, and the share is full only because of
    /// a single other address. One response can exceed the whole share, and its client can read it for minutes.
    pub fn is_crowded_out(&self, kind: Kind) -> bool {
        let (share, used_by) = (
            self.budget.share(kind),
            &self.budget.pools[kind as usize].used_by,
        );
        let capped = used_by.iter().map(|used| used.load(SeqCst).min(share / 2));
        self.is_light_address(kind) && capped.sum::<usize>() < share
    }

    /// Returns true if all connections of this account's address use little of the share for `kind`.
    pub fn is_light_address(&self, kind: Kind) -> bool {
        let used = |group: usize| self.budget.pools[kind as usize].used_by[group].load(SeqCst);
        self.group
            .is_some_and(|group| used(group) <= self.budget.share(kind) / LIGHT_ADDRESS_SHARE)
    }

    pub fn note_user(&self) {
        self.has_user.store(true, SeqCst);
    }

    pub(crate) fn has_user(&self) -> bool {
        self.has_user.load(SeqCst)
    }

    /// Returns true if the connection may soon be refused memory, only because it has no verified user.
    pub fn needs_user(&self) -> bool {
        let kind = Kind::Requests;
        self.lacks_user() && self.budget.available(kind) < self.budget.share(kind) / 4 * 3
    }

    /// Returns true if authentication is on, and no user has been verified on this connection yet.
    pub fn lacks_user(&self) -> bool {
        self.budget.needs_users.load(SeqCst) && self.group.is_some() && !self.has_user()
    }

    pub fn note_sent(&self, bytes: usize) {
        self.sent.fetch_add(bytes, SeqCst);
    }

    /// Returns when the client has stopped reading its responses or events, and memory for them is short. Checking for
    /// a blocked socket is not enough: with a flow-control window of zero, nothing is written.
    pub async fn stalled(&self) {
        loop {
            {
                let mut held = self.held.lock();
                held.least_unsent = held.unsent;
            }
            self.sent.store(0, SeqCst);
            tokio::time::sleep(STALL_TIME).await;
            // Use the lowest number of unsent bytes during the sleep, so that cancelled responses do not count as
            // unread.
            let unread = self.held.lock().least_unsent;
            let sent = self.sent.load(SeqCst);
            let is_stalled = |kind| {
                let unread = unread[kind as usize];
                sent < unread.min(STALL_BYTES).max(unread / STALL_ROUNDS)
                    && self.used(kind) > FREE_BYTES
                    && self.budget.is_short(kind)
            };
            if is_stalled(Kind::Responses) || is_stalled(Kind::Events) {
                return;
            }
        }
    }
}

/// Memory that is charged to an account until this value is dropped.
pub struct Charge {
    account: Arc<Account>,
    kind: Kind,
    bytes: usize,
    /// The bytes that the last failed [`Charge::reserve`] asked for.
    wanted: usize,
    is_urgent: bool,
    is_unsent: bool,
}

impl Charge {
    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if the charge is so large that copying its bytes would block a thread for milliseconds.
    pub fn is_large(&self) -> bool {
        self.bytes > LARGE_BYTES
    }

    /// Marks a response that must not wait for the client to read other responses, because the client may read this
    /// response first. Use it for the response to an applied write, and for the rest of a stream.
    pub fn set_urgent(&mut self) {
        self.is_urgent = true;
    }

    /// Moves the memory to a new charge, and leaves this one empty.
    pub fn take(&mut self) -> Charge {
        let mut empty = self.account.charge(self.kind);
        empty.is_urgent = self.is_urgent;
        std::mem::replace(self, empty)
    }

    /// Sets the number of charged bytes, even if that exceeds the memory budget. Use it for memory that is already
    /// allocated.
    pub fn set(&mut self, bytes: usize) {
        self.change(bytes, false);
    }

    /// Sets the number of charged bytes. Fails with `TooManyRequests` if the memory budget does not allow it. Never
    /// waits.
    pub fn resize(&mut self, bytes: usize) -> Result<(), ApiError> {
        if self.change(bytes, true) {
            Ok(())
        } else {
            Err(ApiError::TooManyRequests)
        }
    }

    /// Reserves at least `needed` bytes, or fails. Never waits. A charge that must grow takes its `expected` final size
    /// at once. Otherwise concurrent reads could each hold a part of what they need, and none would finish.
    pub fn reserve(&mut self, needed: usize, expected: usize) -> Result<(), ApiError> {
        if needed <= self.bytes.max(SMALL_BYTES) {
            return Ok(());
        }
        // Cap the estimate at half of the share: it can be far too high, and must not cause a rejection.
        let most = self.account.budget.share(self.kind) / 2;
        self.wanted = expected.min(most).max(needed);
        self.resize(self.wanted)
    }

    /// Call this after [`Charge::reserve`] has failed. Releases all charged bytes, then waits until the memory budget
    /// grants the amount that `reserve` asked for.
    pub async fn retry(&mut self) -> Result<(), ApiError> {
        self.set(0);
        self.wait(self.wanted).await
    }

    /// Waits until the memory budget has enough free memory, then sets this charge to `bytes`.
    pub async fn wait(&mut self, bytes: usize) -> Result<(), ApiError> {
        match self.resize(bytes) {
            Ok(()) => Ok(()),
            // Box the future that waits for memory, so that it does not enlarge the future of every call.
            Err(_) => Box::pin(self.wait_in_queue(bytes)).await,
        }
    }

    async fn wait_in_queue(&mut self, bytes: usize) -> Result<(), ApiError> {
        let (account, kind) = (self.account.clone(), self.kind);
        if !account.budget.can_ever_fit(kind, bytes) {
            return Err(ApiError::TooManyRequests);
        }
        let (mut start, mut last_fit) = (Instant::now(), Instant::now());
        // The next message of a stream must not wait until the client has read other responses: the client may read
        // those only after the stream ends.
        let is_new = self.bytes == 0 && !self.is_urgent;
        let _first = if is_new {
            Some(account.queue.acquire().await.expect("never closed"))
        } else {
            None
        };
        let pool = &account.budget.pools[kind as usize];
        loop {
            if is_new && account.held.lock().is_behind(kind) {
                account.wait_while(|held| held.is_behind(kind)).await;
                (start, last_fit) = (Instant::now(), Instant::now());
            }
            // A charge that exceeds its whole share does not count as a waiter, because closing other connections would
            // not help it.
            let fits = bytes <= usable(account.budget.share(kind), bytes);
            let mut deadline = start + WAIT_TIMEOUT;
            if fits {
                last_fit = Instant::now();
            } else {
                deadline = deadline.min(last_fit + GROWTH_TIMEOUT);
            }
            // Subscribe to notifications of released memory before checking the budget. Otherwise a release right after
            // the check would be missed.
            let (_waiter, released) = (fits.then(|| Waiter::new(pool)), pool.released.notified());
            if self.resize(bytes).is_ok() {
                return Ok(());
            }
            if !(is_new && account.held.lock().is_behind(kind)) {
                let released = tokio::time::timeout_at(deadline, released).await;
                released.map_err(|_| ApiError::TooManyRequests)?;
            }
        }
    }

    /// Sets the charge to the size of a finished response, and marks it as not read by the client yet.
    pub fn unsent(mut self, bytes: usize) -> Charge {
        if self.kind == Kind::Requests {
            self.set(call_bytes(bytes));
            return self;
        }
        self.set(bytes);
        if !std::mem::replace(&mut self.is_unsent, true) {
            self.account.held.lock().unsent[self.kind as usize] += bytes;
        }
        self
    }

    /// Keeps the charge until `bytes` and all slices of them are dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Charged(bytes, self))
    }

    /// Returns how many bytes of the memory share must stay free for other connections if this charge grows to `bytes`.
    fn headroom(&self, held: &Held, bytes: usize) -> usize {
        let kind = self.kind as usize;
        let others = match bytes {
            // For a small charge, ignore the connection's large charges, so that a long list does not block its small
            // responses.
            ..=LARGE_BYTES => held.bytes[kind] - held.large[kind] - self.bytes,
            _ => held.bytes[kind] - self.bytes,
        };
        if self.is_urgent { others / 8 } else { others }
    }

    /// Returns true if this charge must not grow, because the other charges of its connection exceed the backlog limit.
    /// A read can learn its size late, so a first small reservation does not exempt it. A large read is exempt, because
    /// its restart is expensive. So is an urgent response that has started, because it cannot restart.
    fn is_blocked(&self, held: &Held) -> bool {
        let others = held.bytes[self.kind as usize] - self.bytes;
        if self.is_urgent {
            self.bytes == 0 && held.is_backlog(self.kind, others / URGENT_BACKLOGS)
        } else {
            !self.is_large() && held.is_backlog(self.kind, others)
        }
    }

    /// Returns how many bytes of the share may be in use after this charge has grown to `bytes`. The part of the
    /// account that counts in the share grows from `before` to `after` bytes.
    fn pool_limit(&self, held: &Held, bytes: usize, before: usize, after: usize) -> usize {
        let (budget, group) = (self.account.budget, self.account.group);
        let (share, pool) = (budget.share(self.kind), &budget.pools[self.kind as usize]);
        let siblings = group.map_or(0, |group| pool.used_by[group].load(SeqCst) - before);
        let is_within =
            |part: usize| group.is_some() && siblings.saturating_add(after) <= share / part;
        let extra = usize::from(is_within(LIGHT_ADDRESS_SHARE)) * (share / 4);
        match self.kind {
            Kind::Requests | Kind::Responses | Kind::Unread if self.account.lacks_user() => {
                share / 2 + extra
            }
            Kind::Requests | Kind::Responses | Kind::Watches if extra > 0 => share + extra,
            // Another address may leave less memory free than a large charge must leave.
            Kind::Responses if is_within(ADDRESS_HEADROOM) => share,
            _ => usable(share, bytes)
                .saturating_sub(self.headroom(held, bytes))
                .min(share.saturating_sub(siblings / ADDRESS_HEADROOM)),
        }
    }

    /// Sets the number of charged bytes. If `checked` is set and the memory budget does not allow that number, returns
    /// false and changes nothing.
    fn change(&mut self, bytes: usize, checked: bool) -> bool {
        if bytes == self.bytes {
            return true;
        }
        let (account, kind) = (&*self.account, self.kind as usize);
        let pool = &account.budget.pools[kind];
        let mut held = account.held.lock();
        if checked && bytes > self.bytes && self.is_blocked(&held) {
            return false;
        }
        let others = held.bytes[kind] - self.bytes;
        let shared = |bytes: usize| others.saturating_add(bytes).saturating_sub(FREE_BYTES);
        let (before, after) = (shared(self.bytes), shared(bytes));
        let of_address = account.group.map(|group| &pool.used_by[group]);
        if after > before {
            let most = if checked {
                self.pool_limit(&held, bytes, before, after)
            } else {
                usize::MAX
            };
            let add = |used: usize| {
                used.checked_add(after - before)
                    .filter(|total| *total <= most)
            };
            if pool.used.fetch_update(SeqCst, SeqCst, add).is_err() {
                // A client without a login is refused long before memory is short.
                if account.budget.can_ever_fit(self.kind, bytes) && !account.lacks_user() {
                    pool.was_short.store(true, SeqCst);
                }
                return false;
            }
            if let Some(used) = of_address {
                used.fetch_add(after - before, SeqCst);
            }
        } else if after < before {
            if let Some(used) = of_address {
                used.fetch_sub(before - after, SeqCst);
            }
            let used = pool.used.fetch_sub(before - after, SeqCst);
            debug_assert!(
                used >= before,
                "a pool counts all shared bytes of an account"
            );
        }
        let was_behind = held.is_behind(self.kind);
        held.bytes[kind] = others + bytes;
        held.charges[kind] =
            held.charges[kind] + usize::from(bytes > 0) - usize::from(self.bytes > 0);
        let large = |bytes| if bytes > LARGE_BYTES { bytes } else { 0 };
        held.large[kind] = held.large[kind] + large(bytes) - large(self.bytes);
        if self.is_unsent {
            held.unsent[kind] = held.unsent[kind] + bytes - self.bytes;
            held.least_unsent[kind] = held.least_unsent[kind].min(held.unsent[kind]);
        }
        debug_assert_eq!(
            held.charges[kind] == 0,
            held.bytes[kind] == 0,
            "an account holds bytes if and only if it has charges"
        );
        debug_assert!(
            held.large[kind].max(held.unsent[kind]) <= held.bytes[kind],
            "large and unsent bytes are part of the bytes of an account"
        );
        drop(held);
        if after < before && pool.waiters.load(SeqCst) > 0 {
            pool.released.notify_waiters();
        }
        if bytes < self.bytes && was_behind {
            account.released.notify_waiters();
        }
        self.bytes = bytes;
        true
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

struct Charged(Bytes, Charge);

impl Drop for Charged {
    /// Counts the bytes of a response as read by the client. This happens only on drop, because `Bytes` does not report
    /// when a part is consumed.
    fn drop(&mut self) {
        if self.1.is_unsent {
            self.1.account.note_sent(self.1.bytes);
        }
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Counts a call as a waiter of a memory pool until dropped.
struct Waiter<'a>(&'a Pool);

impl Waiter<'_> {
    fn new(pool: &Pool) -> Waiter<'_> {
        pool.waiters.fetch_add(1, SeqCst);
        Waiter(pool)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
pub(crate) mod tests;
