//! Reads keys for clients: waits for the read index, checks permissions, and reserves memory for the response.
//!
//! A range is read in steps, so that a long range delays neither writers nor other tasks. The read reserves memory for
//! its expected size after each step, and before it loads each value. If the memory budget is exhausted, the read frees
//! its memory, waits, and restarts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kv_api::encoded::{Encoded, LONGEST_BYTES, too_long};
use kv_api::error::{ApiError, Error, Unlisted};
use kv_api::etcdserverpb::{
    LeaseTimeToLiveResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use kv_net::Permits;
use kv_net::flow::convert;
use kv_net::flow::{Account, BUDGET, Charge, Kind, SMALL_BYTES};
use kv_runtime::blocking::Permit;
use kv_state::auth::Who;
use kv_state::lease::LeaseId;
use kv_state::machine::{Command, Machine, command};
use kv_state::mvcc::txn::Fill;
use kv_state::mvcc::{Chunks, Found, RangeScan, Values, txn, values};
use kv_storage::buffer::SLOW_READ_RECORDS;
use prost::Message;
use tokio::sync::Semaphore;

use super::Node;
use super::pacing::Pacing;
use crate::propose::admission::Admission;

/// If the response to a write may contain this many keys or more, its memory is reserved before the keys are read. Such
/// a read cannot restart if memory runs out.
const LONG_REPLY_KEYS: usize = 64;

/// Size limit of the response to a write. If the response already exceeds it, reading a further range fails.
const MAX_REPLY_BYTES: usize = 256 << 20;

/// A transaction starts no further range after this time. Its scans keep compactions from freeing space, and one small
/// request can scan all keys thousands of times. Kubernetes compacts at this interval.
const MAX_RANGES_TIME: Duration = Duration::from_secs(300);

/// The estimated memory in bytes for the scan of one key range, before the scan has read any keys.
const SCAN_BYTES: usize = 1 << 10;
/// The estimated memory in bytes that each key takes in a response.
const KEY_BYTES: usize = 128;

/// A range stream reads ahead by at most `1 / STREAM_FRACTION` of the memory budget for responses.
const STREAM_FRACTION: usize = 16;

/// A transaction is heavy if its stored values have more bytes than this. They are copied for each transaction, so a
/// log entry of 128 light transactions copies at most 16 MiB.
const LIGHT_VALUE_BYTES: usize = 128 << 10;

/// A load of few values counts as slow if it takes this long. One small value from the page cache takes a tenth of it.
const SLOW_LOAD: Duration = Duration::from_micros(200);

/// One load may run for each this many bytes of the memory limit. A load holds about two copies of a value that are not
/// charged, even if the response has only keys. With values of 1.5 MiB, they fit into a fifth of the limit.
const LIMIT_PER_LOAD: usize = 16 << 20;

/// The stored values of a transaction may take `1 / VALUES_FRACTION` of the memory limit. A member holds up to four
/// copies of them, which have to fit into the last fifth of the limit.
const VALUES_FRACTION: usize = 20;

/// Concurrency and memory limits for expensive requests.
pub struct Limits {
    /// The memory account for proposals, which can outlive their connection, and for the member's own requests.
    pub memory: Arc<Account>,
    /// Permits for [heavy](kv_state::mvcc::Store::is_heavy) transactions of clients, held until the transaction is applied
    /// or read. Only one heavy write runs at a time, because it delays all writes after it in the log.
    pub heavy_writes: Permits,
    /// Limits the other expensive writes.
    pub writes: Admission,
    pub(super) pacing: Pacing,
    /// Each heavy read can hold up to [`values::MAX_BYTES`] that are not charged. There are more permits than one only
    /// if these fit into a fifth of the memory limit.
    pub heavy_reads: Permits,
    /// Permits for loading values on blocking threads. There are at most half as many as tokio has blocking threads, so
    /// that a thread is always free to load the values that a log entry needs.
    pub loads: Permits,
    /// Loads of few values use blocking threads until this uptime, in microseconds: see [`Node::load`].
    diverted_until: AtomicU64,
    /// Permits for these loads. There are few, because a value is charged only after it is loaded.
    diverted_loads: Permits,
    /// Limits the concurrent requests for origins (when and by which client a change was made). One small request can
    /// read a thousand large records from disk.
    pub origins: Permits,
    /// Permits for requests about leases and watches that are sent to the leader. They share one connection, on which a
    /// longer queue would make all of them time out.
    pub forwarded: Permits,
    /// Permits to change the members. On a follower, each change opens its own connection to the leader.
    pub member_changes: Semaphore,
    /// The permit to flush the storage engine and measure its size, before a NOSPACE alarm is raised.
    pub quota_checks: Arc<Semaphore>,
}

impl Limits {
    /// Returns the limits of a process whose memory limit is `memory_limit` bytes.
    pub(crate) fn new(memory_limit: usize) -> Limits {
        let memory = Arc::<Account>::default();
        Limits {
            writes: Admission::new(memory.clone()),
            pacing: Pacing::default(),
            memory,
            heavy_writes: Permits::new(1),
            heavy_reads: Permits::new((memory_limit / 5 / values::MAX_BYTES).clamp(1, 4)),
            loads: Permits::new((memory_limit / LIMIT_PER_LOAD).clamp(8, 256)),
            diverted_until: AtomicU64::new(0),
            diverted_loads: Permits::new(8),
            origins: Permits::new(2),
            member_changes: Semaphore::new(8),
            quota_checks: Arc::new(Semaphore::new(1)),
            forwarded: Permits::with_share(2048, 16),
        }
    }
}

/// Returns the memory needed to build a response. `bytes` counts twice, because encoding, sorting or compressing makes
/// one copy.
pub fn response_memory(keys: usize, bytes: usize) -> usize {
    let keys = keys.saturating_mul(KEY_BYTES);
    keys.saturating_add(bytes.saturating_mul(2))
}

/// Estimates the size of `all` items from the `bytes` of the first `done` items.
fn extrapolate(bytes: usize, done: usize, all: usize) -> usize {
    bytes.div_ceil(done.max(1)).saturating_mul(all)
}

/// Decides whether a failed range read can restart, and returns `Ok` if so. After a lack of memory, it first waits for
/// the memory. Nothing was sent to the client yet, so the restarted read may use a newer revision.
async fn restart(error: Error, memory: &mut Charge) -> Result<(), Error> {
    match error {
        // A snapshot has replaced the data during the read.
        Error::Api(ApiError::Compacted) => Ok(()),
        Error::Api(ApiError::TooManyRequests) => Ok(memory.retry().await?),
        error => Err(error),
    }
}

/// The state of a running `RangeStream` call, which returns a range in chunks.
pub struct RangeStream {
    node: Node,
    chunks: Chunks,
    /// The memory in bytes that is needed to build one chunk of the response.
    most: usize,
    /// The memory that is charged to this stream. Between two chunks, it covers the keys that were read ahead.
    memory: Charge,
}

impl RangeStream {
    /// Returns the next chunk, its memory charge, and the rest of the stream. `header` builds the header of the last
    /// chunk.
    pub async fn next(
        mut self,
        header: impl FnOnce(i64) -> ResponseHeader,
    ) -> Result<(Encoded, Charge, Option<RangeStream>), Error> {
        tokio::task::yield_now().await;
        self.memory.wait(self.most).await?;
        while self.node.machine().step_stream(&mut self.chunks)? {
            tokio::task::yield_now().await;
        }
        let (node, missing) = (self.node.clone(), self.chunks.missing());
        let header = header(self.chunks.began_at());
        let account = self.memory.account().clone();
        let encode = move || {
            let chunk = self.chunks.encode(&**self.node.tables(), &header)?;
            let mut memory = self.memory.account().charge(Kind::Responses);
            memory.set(chunk.message().len());
            self.memory.set(SMALL_BYTES + self.chunks.ahead());
            Ok((chunk, memory, (!self.chunks.is_done()).then_some(self)))
        };
        node.load(Some(&*account), missing, &None, encode).await
    }
}

impl Node {
    pub fn limits(&self) -> &Limits {
        &self.0.limits
    }

    /// Runs a linearizable query, which sees every write that was acknowledged before the call. `query` runs under the
    /// store's lock, so it must be short. The queries in `state/machine/read.rs` check permissions.
    pub async fn query<T>(&self, query: impl FnOnce(&Machine) -> T) -> Result<T, Error> {
        self.read_index().await?;
        Ok(self.query_local(query))
    }

    /// Like [`Node::query`], on this member's data, which may be stale.
    pub fn query_local<T>(&self, query: impl FnOnce(&Machine) -> T) -> T {
        query(&self.machine())
    }

    /// Answers a Range request, and charges the response to `memory`. `observe` receives the duration of the read
    /// without waiting time, and the number of keys (`None` if the read was rejected).
    pub async fn range(
        &self,
        who: &Who,
        request: &RangeRequest,
        memory: &mut Charge,
        observe: impl FnOnce(Duration, Option<i64>),
    ) -> Result<Found, Error> {
        if !request.serializable {
            self.read_index().await?;
        }
        loop {
            let start = Instant::now();
            let scan = self.machine().range(who, request);
            let found = match scan {
                Ok(scan) => self.read_range(scan, 0, memory).await,
                Err(error) => {
                    observe(start.elapsed(), None);
                    return Err(error.into());
                }
            };
            match found {
                Ok(found) => {
                    observe(start.elapsed(), Some(found.count()));
                    return Ok(found);
                }
                Err(error) => restart(error, memory).await?,
            }
        }
    }

    /// Answers a read-only transaction, and charges the response to `memory`.
    pub async fn read_txn(
        &self,
        who: &Who,
        request: &TxnRequest,
        memory: &mut Charge,
    ) -> Result<TxnResponse, Error> {
        if !txn::is_serializable(request) {
            self.read_index().await?;
        }
        // Check early too, because measuring the transaction may read values from disk.
        self.machine().check_read_txn(who, request)?;
        loop {
            let permits = &self.0.limits.heavy_reads;
            let heavy = self.acquire_heavy_permit(request, false, permits, memory.account());
            let heavy = heavy.await?;
            let client = Some(&**memory.account());
            let values = self.machine().compared_values(who, request)?;
            let values = if heavy.is_some() {
                self.load_values(None, values, &heavy).await
            } else if self.tables().is_slow_read(values.missing()) {
                self.load_values(client, values, &heavy).await
            } else {
                // These values are small. Do not wait in a queue with them, because their copies are not charged.
                values.load(&**self.tables())
            };
            let begun = self.machine().store.read_txn(request, values);
            if heavy.is_some() {
                // Yield, so that the runtime checks its timers before the next heavy transaction starts.
                tokio::task::yield_now().await;
            }
            drop(heavy);
            let Some((mut response, scans)) = begun? else {
                continue;
            };
            match self.read_ranges(scans, LONGEST_BYTES, memory).await {
                Ok(found) => {
                    response.fill(&mut found.into_iter());
                    return Ok(response);
                }
                Err(error) => restart(error, memory).await?,
            }
        }
    }

    /// Starts a RangeStream in key order. The request's limit must not be negative: the result would be one unbounded
    /// chunk.
    pub async fn range_stream(
        &self,
        who: &Who,
        request: &RangeRequest,
        memory: Charge,
    ) -> Result<RangeStream, Error> {
        if !request.serializable {
            self.read_index().await?;
        }
        if request.revision > 0 {
            // Counting the keys at an old revision takes about as long as a step.
            memory.account().next_step().await;
        }
        let longest = self.0.max_request_bytes;
        let mut chunks = self.machine().range_stream(who, request, longest)?;
        let most = chunks.limit((BUDGET.capacity() / 2) / STREAM_FRACTION);
        Ok(RangeStream {
            node: self.clone(),
            chunks,
            most,
            memory,
        })
    }

    /// Adds the keys of a lease to `response`, and charges them to `memory` after each step.
    pub(super) async fn read_lease_keys(
        &self,
        response: &mut LeaseTimeToLiveResponse,
        memory: &mut Charge,
    ) -> Result<(), Error> {
        let (id, mut bytes) = (LeaseId(response.id), 0);
        loop {
            memory.account().next_step().await;
            let known = response.keys.len();
            let (more, all) = self.query_local(|machine| {
                (
                    machine.add_lease_keys(response),
                    machine.lessor.key_count(id),
                )
            });
            let keys = response.keys.len();
            bytes += response
                .keys
                .iter()
                .skip(known)
                .map(Vec::len)
                .sum::<usize>();
            let needed = response_memory(keys, bytes);
            match memory.reserve(needed, extrapolate(needed, keys, all)) {
                Ok(()) if more => {}
                Ok(()) => return Ok(()),
                Err(_) => {
                    (response.keys, bytes) = (Vec::new(), 0);
                    memory.retry().await?;
                }
            }
        }
    }

    /// Waits for one of `permits` if the transaction is heavy, or if the caller sets `is_heavy`. Other transactions need
    /// no permit. Fails if its stored values do not fit into memory.
    pub(crate) async fn acquire_heavy_permit(
        &self,
        request: &TxnRequest,
        is_heavy: bool,
        permits: &Permits,
        client: &Account,
    ) -> Result<Permit, ApiError> {
        let is_heavy = is_heavy || self.machine().store.is_heavy(request);
        let is_large = self.values_exceed(request, LIGHT_VALUE_BYTES, Some(client));
        if !is_heavy && !is_large.await? {
            return Ok(None);
        }
        let permit = self.acquire_in_time(permits, client).await?;
        // A value of any size can be compared and kept. Beyond `MAX_BYTES`, the store rejects the transaction.
        let most = (BUDGET.limit() / VALUES_FRACTION).max(2 * self.0.max_request_bytes);
        if most < values::MAX_BYTES && self.values_exceed(request, most, None).await? {
            return Err(ApiError::TooManyOps);
        }
        Ok(permit)
    }

    /// Waits for one of `permits`, but at most for the timeout of a request.
    pub(super) async fn acquire_in_time(
        &self,
        permits: &Permits,
        client: &Account,
    ) -> Result<Permit, ApiError> {
        let permit = permits.acquire_shared(client);
        // Box this future, so that the futures of calls that need no permit stay small.
        let permit = Box::pin(tokio::time::timeout(self.0.timing.request(), permit)).await;
        Ok(Some(Arc::new(permit.map_err(|_| ApiError::Timeout)?)))
    }

    /// Fails if the stored values of a transaction that was light at `revision` have become large. The loads do not
    /// queue with those of its address, because other addresses may wait for its admission.
    pub(super) async fn check_still_light(
        &self,
        request: &TxnRequest,
        revision: i64,
    ) -> Result<(), ApiError> {
        if !self
            .machine()
            .store
            .has_values_after(&txn::stored(request), revision)
        {
            return Ok(());
        }
        let is_large = self.values_exceed(request, LIGHT_VALUE_BYTES, None);
        if is_large.await? {
            Err(ApiError::TooManyRequests)
        } else {
            Ok(())
        }
    }

    /// Returns true if the stored values that a transaction depends on have more than `most` bytes.
    async fn values_exceed(
        &self,
        request: &TxnRequest,
        most: usize,
        client: Option<&Account>,
    ) -> Result<bool, ApiError> {
        let stored = txn::stored(request);
        if stored.is_empty() {
            return Ok(false);
        }
        let sizes = self.machine().store.value_sizes(&stored);
        let (tables, missing) = (self.tables().clone(), sizes.missing());
        let measure = move || sizes.exceed(most, &*tables);
        let timeout = self.0.timing.request();
        // Box this future, so that the futures of calls that load no values stay small.
        let measured = Box::pin(tokio::time::timeout(
            timeout,
            self.load(client, missing, &None, measure),
        ));
        measured.await.map_err(|_| ApiError::Timeout)
    }

    /// Reads the rest of a range. The first `used` bytes of `memory` are for other parts of the response.
    ///
    /// Fails with `TooManyRequests` if `memory` cannot grow. Fails with `Compacted` if a snapshot has replaced the data
    /// meanwhile, and the revision is compacted in that snapshot.
    async fn read_range(
        &self,
        mut scan: RangeScan,
        used: usize,
        memory: &mut Charge,
    ) -> Result<Found, Error> {
        memory.reserve(used + response_memory(0, scan.bytes()), 0)?;
        let needed = loop {
            // Wait before the first step too: thousands of reads can start at once.
            if scan.has_steps() {
                memory.account().next_step().await;
            }
            let more = self.machine().step_range(&mut scan)?;
            let needed = response_memory(scan.keys(), scan.bytes());
            let keys = scan.max_keys().filter(|_| more).unwrap_or(scan.keys());
            let expected = extrapolate(needed, scan.keys(), keys);
            memory.reserve(used + needed, used.saturating_add(expected))?;
            if !more {
                break used + needed;
            }
        };
        let (tables, missing) = (self.tables(), scan.missing());
        if missing == 0 {
            return scan.finish(&**tables);
        }
        // Move the memory charge into the closure. The closure keeps running, and using that memory, if the call is
        // cancelled.
        let (tables, mut charge) = (tables.clone(), memory.take());
        let finish = move || {
            let mut values = 0;
            let found = scan.finish_within(&*tables, |bytes| {
                let loaded = response_memory(0, bytes);
                let expected = extrapolate(loaded, values, missing);
                values += 1;
                charge.reserve(needed + loaded, needed.saturating_add(expected))
            });
            (found, charge)
        };
        let found;
        (found, *memory) = self
            .load(Some(&**memory.account()), missing, &None, finish)
            .await;
        found
    }

    /// Like `read_range`, for several ranges in one message. Fails before the next range if the results so far exceed
    /// `most` bytes, or after `MAX_RANGES_TIME`.
    pub(crate) async fn read_ranges(
        &self,
        scans: Vec<RangeScan>,
        most: usize,
        memory: &mut Charge,
    ) -> Result<Vec<RangeResponse>, Error> {
        let (mut found, mut bytes, mut keys) = (Vec::with_capacity(scans.len()), 0, 0);
        // Reserve the results of all single keys first, so that none is held or copied without a charge.
        let mut used: usize = scans.iter().map(RangeScan::bytes).sum();
        memory.reserve(response_memory(0, used), 0)?;
        let deadline = self.0.clock.uptime() + MAX_RANGES_TIME;
        for scan in scans {
            if bytes > most {
                return Err(Error::Status(Box::new(too_long(bytes))));
            }
            if scan.has_steps() && self.0.clock.uptime() > deadline {
                return Err(ApiError::Timeout.into());
            }
            if keys >= SLOW_READ_RECORDS {
                memory.account().next_step().await;
                keys = 0;
            }
            used -= scan.bytes();
            let range = self.read_range(scan, used, memory).await?;
            let is_long = range.count() > 1 && memory.is_large();
            let decode = move || {
                let response = range.into_response();
                (response.encoded_len(), response)
            };
            let (length, response) = convert(memory.account(), is_long, decode).await;
            used += response_memory(response.kvs.len(), length);
            bytes += length + size_of_val(&response.kvs[..]);
            keys += response.kvs.len().max(1);
            found.push(response);
        }
        Ok(found)
    }

    /// Like `read_ranges`, for the response to a write. This read cannot restart, so a large response first waits for
    /// its estimated memory.
    pub(super) async fn read_reply(
        &self,
        scans: Vec<RangeScan>,
        memory: &mut Charge,
    ) -> Result<Vec<RangeResponse>, Error> {
        let read = async {
            let keys = scans.iter().map(|scan| scan.max_keys());
            let keys: usize = keys.map(|keys| keys.unwrap_or(LONG_REPLY_KEYS)).sum();
            if keys.max(scans.len()) >= LONG_REPLY_KEYS {
                let held = scans.iter().map(|scan| SCAN_BYTES + scan.bytes()).sum();
                let _scans = memory.account().try_charge(Kind::Requests, held)?;
                let bytes = {
                    let store = &self.machine().store;
                    extrapolate(store.live_bytes() as usize, store.records() as usize, keys)
                };
                let most = (BUDGET.capacity() / 2) / 2;
                memory.wait(response_memory(keys, bytes).min(most)).await?;
            }
            self.read_ranges(scans, MAX_REPLY_BYTES, memory).await
        };
        read.await.map_err(|error| match error {
            // Do not return `TooManyRequests`: the client would repeat a write that is already applied.
            Error::Api(ApiError::TooManyRequests) => Unlisted::ResponseTooLarge.into(),
            error => Error::reply_lost(error),
        })
    }

    /// Preloads the stored values on which the outcome of a command depends. Most are then in the cache when the
    /// command is applied, so later commands do not wait for the disk. Fails if a value is damaged, because this member
    /// could not apply the command.
    pub(super) async fn load_stored(
        &self,
        command: &Command,
        client: Option<&Account>,
    ) -> Result<(), Error> {
        let stored = command::stored(command);
        if stored.is_empty() {
            return Ok(());
        }
        let values = self.machine().store.missing_values(&stored);
        // Box this future, so that the futures of calls that load no values stay small.
        let mut values = Box::pin(self.load_values(client, values, &None)).await;
        match values.take_refused().pop_first() {
            Some((_, Error::Fault(fault))) => Err(fault.into()),
            _ => Ok(()),
        }
    }

    /// Loads from disk the stored values that a command depends on and that are not in memory yet.
    async fn load_values(
        &self,
        client: Option<&Account>,
        values: Values,
        permit: &Permit,
    ) -> Values {
        let (tables, missing) = (self.tables().clone(), values.missing());
        self.load(client, missing, permit, move || values.load(&*tables))
            .await
    }

    /// Runs `work`, which loads `missing` values from disk. Uses a blocking thread if the load may be slow. Holds
    /// `permit` until `work` ends.
    ///
    /// Even a few values can be large, or on a slow disk. After such a load has blocked this thread, the next loads use
    /// blocking threads for the same time. A burst of them then cannot stall the thread.
    ///
    /// Each `client` queues only behind the loads of its own address, because a small request can read gigabytes. A
    /// heavy transaction passes no `client`: other addresses wait for its permit, so it must not wait in that queue.
    pub async fn load<T: Send + 'static>(
        &self,
        client: Option<&Account>,
        missing: usize,
        permit: &Permit,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if missing == 0 {
            return work();
        }
        let (limits, start) = (&self.0.limits, self.0.clock.uptime().0);
        let until = &limits.diverted_until;
        let loads = if self.tables().is_slow_read(missing) {
            &limits.loads
        } else if start < Duration::from_micros(until.load(Ordering::Relaxed)) {
            &limits.diverted_loads
        } else {
            let done = work();
            let took = self.0.clock.uptime().0.saturating_sub(start);
            if took >= SLOW_LOAD {
                until.fetch_max((start + took * 2).as_micros() as u64, Ordering::Relaxed);
            }
            return done;
        };
        let permit = permit.clone();
        let work = move || {
            let _permit = permit;
            work()
        };
        loads.run(client.unwrap_or(&limits.memory), work).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn one_address_leaves_half_of_the_loads_to_the_others() {
        let limits = Limits::new(0);
        for loads in [&limits.loads, &limits.diverted_loads] {
            let take = || loads.acquire(&limits.memory).now_or_never();
            let held: Vec<_> = std::iter::from_fn(take).collect();
            assert_eq!((held.len(), loads.available_permits()), (4, 4));
        }
    }

    #[test]
    fn concurrent_loads_fit_into_the_memory_limit() {
        let loads = |limit| Limits::new(limit).loads.available_permits();
        assert_eq!([0, 768 << 20, usize::MAX].map(loads), [8, 48, 256]);
    }

    #[test]
    fn values_of_heavy_reads_fit_into_the_memory_limit() {
        let reads = |limit| Limits::new(limit).heavy_reads.available_permits();
        assert_eq!([192 << 20, 768 << 20, usize::MAX].map(reads), [1, 2, 4]);
    }
}
