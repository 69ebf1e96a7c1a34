//! The memory budget: one limit for everything that clients make this process hold.
//!
//! The capacity is the part of `--memory-limit` that the data does not use (`pressure.rs`). Memory is input or output:
//!
//! | | kind | charged until | without memory |
//! |---|---|---|---|
//! | input | requests | the response is sent | rejected |
//! | input | watches | the watch ends | rejected |
//! | output | responses | the socket has taken them | they wait in the fair queue |
//! | output | events | the socket has taken them | the watcher falls behind |
//!
//! 1. A flow leaves an eighth of what it could take to the other flows. A connection does the same within its flow.
//!    So a new client finds free memory, however many greedy ones there are.
//! 2. Input and output each get at least a quarter of the capacity. So neither can block the other.
//! 3. The first [`FREE_BYTES`] of each kind are always granted to an account.
//! 4. The largest output of a flow may exceed its share, if the process stays within its limit.
//! 5. While a flow waits, flows that hold much and more than it get no output. So memory accumulates for a large list.
//! 6. While others lack memory, a client that holds much and does not read is closed ([`Account::stalled`]).
//!
//! Consensus, apply and the watch hub never wait for memory. A read that lacks memory frees what it has built before it
//! waits ([`Charge::retry`]). Threads check and charge without a common lock, so each can exceed a share by one charge.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use kv_api::error::{ApiError, Detailed, Error};
use kv_runtime::process_memory::DEFAULT_LIMIT;
use kv_runtime::sync::{AtomicUsize, Mutex};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::{Account, FairQueue, Flows};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Requests,
    Watches,
    Responses,
    Events,
}

impl Kind {
    pub(super) const NAMED: [(Kind, &str); 4] = [
        (Kind::Requests, "requests"),
        (Kind::Watches, "watches"),
        (Kind::Responses, "responses"),
        (Kind::Events, "events"),
    ];

    fn is_output(self) -> bool {
        matches!(self, Kind::Responses | Kind::Events)
    }
}

/// Enough for a few small calls, so that a new client is served while others exhaust the budget.
const FREE_BYTES: usize = 64 << 10;

/// The memory in bytes that is charged for each open call: its task, its headers and its HTTP/2 stream.
const CALL_BYTES: usize = 8 << 10;

/// Responses below this size in bytes never wait for memory. They are charged as part of their request.
pub const SMALL_BYTES: usize = 16 << 10;

/// Copying more bytes than this would block a thread for about a turn.
const LARGE_BYTES: usize = 1 << 20;

/// The longest wait for memory. It exceeds the time needed to close a stalled connection, which frees memory.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The caches shrink within this time after a charge was refused.
const SHRINK_TIME: Duration = Duration::from_secs(2);

/// A client has stopped reading if it takes fewer than `STALL_BYTES` of its pending responses within `STALL_TIME`.
const STALL_BYTES: usize = 1 << 20;
const STALL_TIME: Duration = Duration::from_secs(5);

/// The shortest time between two log lines about rejected clients.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the bytes to charge for a call that holds a message of `bytes`. The message size is rounded down, so that a
/// small message needs no update of the charge.
pub fn call_bytes(bytes: usize) -> usize {
    CALL_BYTES + bytes - bytes % (CALL_BYTES / 2)
}

/// Returns how many of the `free` bytes a client may take, if it `holds` some already and must leave an eighth of both.
fn leaving_an_eighth(free: usize, holds: usize) -> usize {
    (free + holds).saturating_sub((free + holds) / 8 + holds)
}

/// The charged bytes of each kind. Those of a flow and of the budget do not include any [`FREE_BYTES`].
pub(crate) struct Held([AtomicUsize; 4]);

impl Held {
    pub(super) const fn new() -> Held {
        Held([const { AtomicUsize::new(0) }; 4])
    }

    pub(super) fn get(&self, kind: Kind) -> usize {
        // A release can overtake the charge of another thread, so a sum can be negative for a moment.
        self.0[kind as usize].load(SeqCst).cast_signed().max(0) as usize
    }

    /// Returns the bytes of all output, or of all input.
    fn side(&self, is_output: bool) -> usize {
        if is_output {
            self.get(Kind::Responses) + self.get(Kind::Events)
        } else {
            self.get(Kind::Requests) + self.get(Kind::Watches)
        }
    }

    pub(super) fn total(&self) -> usize {
        self.side(true) + self.side(false)
    }

    /// Replaces `before` bytes by `after` bytes, and returns the sum before.
    fn replace(&self, kind: Kind, before: usize, after: usize) -> usize {
        self.0[kind as usize].fetch_add(after.wrapping_sub(before), SeqCst)
    }
}

/// The budget of this process.
pub static BUDGET: Budget = Budget::new(DEFAULT_LIMIT);

pub struct Budget {
    /// `--memory-limit` in bytes.
    pub(super) limit: AtomicUsize,
    /// The measured size of everything that is not charged.
    pub(super) data: AtomicUsize,
    pub(super) held: Held,
    /// How often a charge was refused. A waiting one counts again and again.
    pub(super) shortages: AtomicUsize,
    pub(super) flows: Flows,
    queue: Mutex<FairQueue<Waiter>>,
    /// The length of `queue`, so that a release needs no lock while it is empty.
    waiters: AtomicUsize,
    /// The least output that a waiting flow holds, and the ID of that flow.
    least_waiting: Mutex<Option<(usize, u64)>>,
    last_warning: Mutex<Option<Instant>>,
}

/// A charge of `kind` that waits to grow from `has` to `wants` bytes. It receives a charge for the difference.
struct Waiter {
    kind: Kind,
    has: usize,
    wants: usize,
    grant: oneshot::Sender<Charge>,
}

impl Budget {
    pub(crate) const fn new(limit: usize) -> Budget {
        Budget {
            limit: AtomicUsize::new(limit),
            data: AtomicUsize::new(0),
            held: Held::new(),
            shortages: AtomicUsize::new(0),
            flows: Flows(parking_lot::Mutex::new(BTreeMap::new())),
            queue: Mutex::new(FairQueue::new()),
            waiters: AtomicUsize::new(0),
            least_waiting: Mutex::new(None),
            last_warning: Mutex::new(None),
        }
    }

    /// Returns `--memory-limit` in bytes.
    pub fn limit(&self) -> usize {
        self.limit.load(SeqCst)
    }

    /// Returns the bytes that clients share: four fifths of the limit, less the data. The last fifth is for the
    /// allocator, and for growth between two measurements. A sixteenth of the limit remains in any case, so that an
    /// operator can read and delete data.
    pub fn capacity(&self) -> usize {
        let limit = self.limit();
        let free = (limit / 5 * 4).saturating_sub(self.data.load(SeqCst));
        free.max(limit / 16)
    }

    /// Returns the bytes that a single response can have, if nothing else is charged.
    pub fn largest(&self) -> usize {
        let free = self.limit().saturating_sub(self.data.load(SeqCst));
        free.max(self.capacity())
    }

    /// True if the data takes 95 % of the limit, so that the process must not store more.
    pub fn is_full(&self) -> bool {
        self.data.load(SeqCst) > self.limit() / 20 * 19
    }

    /// True if the data takes 90 % of the limit. The buffers of connections count as data.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.data.load(SeqCst) > self.limit() / 10 * 9
    }

    /// Grants memory to the waiting charges that fit now, in fair order.
    pub(super) fn wake(&self) {
        if self.waiters.load(SeqCst) == 0 {
            return;
        }

        let mut queue = self.queue.lock();
        let mut grants = Vec::new();
        loop {
            let possible = queue
                .heads()
                .filter(|(_, next)| next.wants <= self.largest());
            let held = possible.map(|(account, _)| (account.flow.held.side(true), account.flow.id));
            let least = held.min();
            *self.least_waiting.lock() = least;

            let Some((account, waiter)) = queue.pop_if(|account, waiter| {
                waiter.grant.is_closed() || account.fits(waiter.kind, waiter.has, waiter.wants)
            }) else {
                break;
            };

            if !waiter.grant.is_closed() {
                let mut charge = account.charge(waiter.kind);
                charge.set(waiter.wants - waiter.has);
                queue.spend(&account, charge.bytes as u64);
                grants.push((waiter.grant, charge));
            }
        }
        self.waiters.store(queue.len(), SeqCst);

        // Unlock first: the charge for a cancelled call is released, which wakes the queue again.
        drop(queue);
        for (grant, charge) in grants {
            grant.send(charge).ok();
        }
    }

    /// Removes the waiters whose calls have ended.
    pub(super) fn forget_cancelled(&self) {
        self.queue.lock().retain(|waiter| !waiter.grant.is_closed());
    }
}

/// How the client of a connection reads its responses.
#[derive(Default)]
pub(crate) struct Progress {
    /// The bytes that are ready to send, but that the client has not read yet.
    unsent: AtomicUsize,
    /// The bytes that the client has read.
    sent: AtomicUsize,
    /// This connection's part of [`Budget::shortages`].
    shortages: AtomicUsize,
}

impl Account {
    /// Returns a charge of zero bytes, which the caller can grow.
    pub fn charge(self: &Arc<Account>, kind: Kind) -> Charge {
        Charge {
            account: self.clone(),
            kind,
            bytes: 0,
            wanted: 0,
            is_unsent: kind == Kind::Events,
        }
    }

    pub fn try_charge(self: &Arc<Account>, kind: Kind, bytes: usize) -> Result<Charge, ApiError> {
        let mut charge = self.charge(kind);
        charge.resize(bytes).map(|()| charge)
    }

    /// Charges the memory of an open call, including the `bytes` of its request that the call holds.
    pub fn open_call(self: &Arc<Account>, bytes: usize) -> Result<Charge, ApiError> {
        self.try_charge(Kind::Requests, call_bytes(bytes))
    }

    pub fn used(&self, kind: Kind) -> usize {
        self.held.get(kind)
    }

    /// Returns how many more bytes of `kind` are within the share of this account.
    pub fn room(&self, kind: Kind) -> usize {
        let budget = self.flow.budget;
        let side = kind.is_output();
        let capacity = budget.capacity();
        let used = budget.held.side(side) + budget.held.side(!side).min(capacity / 4 * 3);
        let of_flow = leaving_an_eighth(capacity.saturating_sub(used), self.flow.held.side(side));
        leaving_an_eighth(of_flow, self.held.side(side))
            + FREE_BYTES.saturating_sub(self.used(kind))
    }

    /// Returns true if a charge may grow from `has` to `wants` bytes.
    fn fits(&self, kind: Kind, has: usize, wants: usize) -> bool {
        let budget = self.flow.budget;
        let more = wants - has;
        let is_largest = || self.flow.held.get(kind).saturating_sub(has) <= wants;
        let is_free = || more <= budget.largest().saturating_sub(budget.held.total());

        if more <= FREE_BYTES.saturating_sub(self.used(kind)) {
            return true;
        }
        if !kind.is_output() {
            return more <= self.room(kind);
        }

        let holds = self.flow.held.side(true);
        let least = *budget.least_waiting.lock();
        let gives_way = holds > budget.capacity() / 16
            && least.is_some_and(|(least, flow)| flow != self.flow.id && holds > least);
        !gives_way && (more <= self.room(kind) || is_largest() && is_free())
    }

    /// Counts and logs a rejection. The client only gets etcd's error, which does not name the limit.
    fn reject(&self, needed: usize) -> ApiError {
        let flow = &self.flow;
        let budget = self.flow.budget;
        flow.metrics.rejected.inc();

        let mut last = budget.last_warning.lock();
        if last.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            *last = Some(Instant::now());
            warn!(
                client = %flow.identity,
                "needed-bytes" = needed,
                "held-bytes" = flow.held.total(),
                "budget-bytes" = budget.capacity(),
                "memory-limit" = budget.limit(),
                "rejecting a client with \"too many requests\": its share of the memory is used up; check this client, or raise --memory-limit"
            );
        }
        ApiError::TooManyRequests
    }

    pub fn note_sent(&self, bytes: usize) {
        self.progress.sent.fetch_add(bytes, SeqCst);
    }

    /// Returns once the client of this connection has stopped reading, while other connections lack memory and one of
    /// its flows holds much. `flows_hold` returns the most that one of them holds.
    ///
    /// Checking for a full socket is not enough: with a flow-control window of zero, nothing is written.
    pub(crate) async fn stalled(&self, flows_hold: impl Fn() -> usize) {
        let budget = self.flow.budget;
        let own = &self.progress;
        let measure = || {
            let of_this = own.shortages.load(SeqCst);
            let of_others = budget.shortages.load(SeqCst) - of_this;
            (own.unsent.load(SeqCst), own.sent.load(SeqCst), of_others)
        };

        loop {
            let (unsent_before, sent_before, shortages_before) = measure();
            tokio::time::sleep(STALL_TIME).await;
            let (unsent, sent, shortages) = measure();

            let unread = unsent.min(unsent_before);
            let has_stopped_reading =
                unread > FREE_BYTES && sent - sent_before < unread.min(STALL_BYTES);
            let others_lack_memory = shortages > shortages_before;
            if has_stopped_reading && others_lack_memory && flows_hold() > budget.capacity() / 16 {
                return;
            }
        }
    }

    /// Returns the bytes that the flow of this account holds, if this account holds any.
    pub(crate) fn held_by_flow(&self) -> usize {
        match self.held.total() {
            0 => 0,
            _ => self.flow.held.total(),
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
    is_unsent: bool,
}

impl Charge {
    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if the charge is so large that its bytes should be copied on a blocking thread.
    pub fn is_large(&self) -> bool {
        self.bytes > LARGE_BYTES
    }

    /// Moves the memory to a new charge, and leaves this one empty.
    pub fn take(&mut self) -> Charge {
        let empty = self.account.charge(self.kind);
        std::mem::replace(self, empty)
    }

    /// Sets the number of charged bytes, even if that exceeds the budget. Use it for memory that is already allocated.
    pub fn set(&mut self, bytes: usize) {
        let account = &self.account;
        let kind = self.kind;
        let had = std::mem::replace(&mut self.bytes, bytes);
        if bytes == had {
            return;
        }

        if self.is_unsent {
            let unsent = &account.progress.unsent;
            unsent.fetch_add(bytes.wrapping_sub(had), SeqCst);
        }

        let sum = account.held.replace(kind, had, bytes);
        let [before, after] = [sum, sum - had + bytes].map(|sum| sum.saturating_sub(FREE_BYTES));
        if before != after {
            let flow = &account.flow;
            flow.held.replace(kind, before, after);
            flow.budget.held.replace(kind, before, after);
            flow.metrics.memory.add(after as i64 - before as i64);
            if after < before {
                flow.budget.wake();
            }
        }
    }

    /// Sets the number of charged bytes, or fails with `TooManyRequests`. Never waits.
    pub fn resize(&mut self, bytes: usize) -> Result<(), ApiError> {
        if bytes <= self.bytes || self.account.fits(self.kind, self.bytes, bytes) {
            self.set(bytes);
            return Ok(());
        }

        self.account.flow.budget.shortages.fetch_add(1, SeqCst);
        self.account.progress.shortages.fetch_add(1, SeqCst);
        // Output that does not fit is tried again, so only input is rejected here.
        if self.kind.is_output() {
            Err(ApiError::TooManyRequests)
        } else {
            Err(self.account.reject(bytes))
        }
    }

    /// Reserves at least `needed` bytes, or fails. Never waits. A charge that must grow takes its `expected` final size
    /// at once. Otherwise concurrent reads could each hold a part of what they need, and none would finish.
    pub fn reserve(&mut self, needed: usize, expected: usize) -> Result<(), ApiError> {
        if needed <= self.bytes.max(SMALL_BYTES) {
            return Ok(());
        }

        // The estimate can be far too high, and must not cause a rejection.
        let most = self.account.flow.budget.capacity() / 2;
        self.wanted = expected.min(most).max(needed);
        self.resize(self.wanted)
    }

    /// Call this after [`Charge::reserve`] has failed. Releases all charged bytes, then waits for the amount that
    /// `reserve` asked for.
    pub async fn retry(&mut self) -> Result<(), Error> {
        self.set(0);
        self.wait(self.wanted).await
    }

    /// Sets the number of charged bytes of output, and waits in the fair queue if they do not fit yet.
    pub async fn wait(&mut self, bytes: usize) -> Result<(), Error> {
        match self.resize(bytes) {
            Ok(()) => Ok(()),
            // Box the future that waits for memory, so that it does not enlarge the future of every call.
            Err(_) => Box::pin(self.wait_in_queue(bytes)).await,
        }
    }

    async fn wait_in_queue(&mut self, wants: usize) -> Result<(), Error> {
        let account = self.account.clone();
        let start = Instant::now();
        let budget = account.flow.budget;
        let (grant, mut granted) = oneshot::channel();
        {
            let waiter = Waiter {
                kind: self.kind,
                has: self.bytes,
                wants,
                grant,
            };
            let mut queue = budget.queue.lock();
            queue.push(account.clone(), waiter);
            budget.waiters.store(queue.len(), SeqCst);
        }

        // Memory may have been released since the first attempt.
        budget.wake();

        let waited = loop {
            if let Ok(more) = timeout(SHRINK_TIME, &mut granted).await {
                // Release the grant last, so that no other waiter gets its bytes.
                self.set(wants);
                drop(more);
                break Ok(());
            }

            // A small charge may fit although the ones before it do not.
            if self.resize(wants).is_ok() {
                break Ok(());
            }

            let free = budget.largest();
            if wants > free {
                account.flow.metrics.rejected.inc();
                let needed = wants;
                break Err(Detailed::NotEnoughMemory { needed, free }.into());
            }
            if start.elapsed() >= WAIT_TIMEOUT {
                break Err(account.reject(wants).into());
            }
        };

        account.flow.note_wait(start.elapsed());
        waited
    }

    /// Sets the charge to the size of a finished response, and marks it as not read by the client yet.
    pub fn unsent(mut self, bytes: usize) -> Charge {
        self.set(match self.kind {
            Kind::Requests => call_bytes(bytes),
            _ => bytes,
        });
        if !std::mem::replace(&mut self.is_unsent, true) {
            self.account.progress.unsent.fetch_add(self.bytes, SeqCst);
        }
        self
    }

    /// Keeps the charge until `bytes` and all slices of them are dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Charged {
            bytes,
            _charge: self,
        })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

struct Charged {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests;
