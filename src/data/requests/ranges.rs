//! Reads keys for clients: waits for the read index, checks permissions, and reserves memory for the response.
//!
//! A range is read in steps, so that a long range delays neither writers nor other tasks. The read reserves memory for
//! its expected size after each step, and before it loads each value. If the memory budget is exhausted, the read frees
//! its memory, waits, and restarts.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_api::encoded::Encoded;
use kv_api::error::{ApiError, Error, Unlisted};
use kv_api::etcdserverpb::{
    LeaseTimeToLiveResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use kv_overload::{Account, BUDGET, Charge, Kind, SMALL_BYTES, convert};
use kv_state::auth::Who;
use kv_state::lease::LeaseId;
use kv_state::machine::{Command, Machine, command};
use kv_state::mvcc::txn::Fill;
use kv_state::mvcc::{Chunks, Found, RangeScan, Stored, Values, txn};
use kv_storage::tables::SLOW_READ_RECORDS;
use prost::Message;

use crate::DataService;

/// The estimated memory in bytes that each key takes in a response.
const KEY_BYTES: usize = 128;

/// A chunk of a range stream takes at most `1 / STREAM_FRACTION` of the memory budget.
const STREAM_FRACTION: usize = 32;

/// A load of few values counts as slow if it takes this long. One small value from the page cache takes a tenth of it.
const SLOW_LOAD: Duration = Duration::from_micros(200);

/// Returns the memory needed to build a response. `bytes` counts twice, because encoding, sorting or compressing makes
/// one copy.
fn response_memory(keys: usize, bytes: usize) -> usize {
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
    data: DataService,
    chunks: Chunks,
    /// The memory in bytes that is needed to build one chunk of the response.
    most: usize,
    /// The memory that is charged to this stream.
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
        while self.chunks.step(&self.data.node.machine().store)? {
            tokio::task::yield_now().await;
        }

        let data = self.data.clone();
        let missing = self.chunks.missing();
        let header = header(self.chunks.began_at());
        let account = self.memory.account().clone();
        let encode = move || {
            let chunk = self.chunks.encode(&**self.data.node.tables(), &header)?;
            let mut memory = self.memory.account().charge(Kind::Responses);
            memory.set(chunk.message().len());
            self.memory.set(SMALL_BYTES);
            Ok((chunk, memory, (!self.chunks.is_done()).then_some(self)))
        };
        data.load(&account, missing, encode).await
    }
}

impl DataService {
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
            self.node.read_index().await?;
        }

        loop {
            let start = Instant::now();
            let scan = self.node.machine().range(who, request);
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
        let node = &self.node;
        if !txn::is_serializable(request) {
            node.read_index().await?;
        }

        loop {
            self.reserve_compared(request, memory).await?;
            let values = node.machine().begin_read_txn(who, request)?;
            let (succeeded, values) = match self.compare(request, values, memory.account()).await {
                // A snapshot has replaced the data.
                Err(Error::Api(ApiError::Compacted)) => continue,
                compared => compared?,
            };

            let begun = node.machine().store.read_txn(request, succeeded, values)?;
            let Some((mut response, scans)) = begun else {
                continue;
            };
            match self.read_ranges(scans, memory).await {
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
        let node = &self.node;
        if !request.serializable {
            node.read_index().await?;
        }
        if request.revision > 0 {
            // Counting the keys at an old revision takes about as long as a step.
            memory.account().next_step().await;
        }

        let longest = self.node.max_request_bytes();
        let mut chunks = node.machine().range_stream(who, request, longest)?;
        let most = chunks.limit(BUDGET.capacity() / STREAM_FRACTION);
        Ok(RangeStream {
            data: self.clone(),
            chunks,
            most,
            memory,
        })
    }

    /// Waits for the memory that comparing the values or leases of ranges takes.
    async fn reserve_compared(
        &self,
        request: &TxnRequest,
        memory: &mut Charge,
    ) -> Result<(), Error> {
        let is_range = |part: &Stored<'_>| matches!(part, Stored::Compared(compare) if !compare.range_end.is_empty());
        if !txn::stored(request).iter().any(is_range) {
            return Ok(());
        }

        let keys = self.node.query_local(|Machine { store, .. }| {
            store.compared_keys(request).min(store.live_keys())
        });
        memory
            .wait(memory.bytes().max(keys as usize * KEY_BYTES))
            .await
    }

    /// Returns true if all comparisons of a read-only transaction hold. Locks the store for one at a time.
    async fn compare(
        &self,
        request: &TxnRequest,
        mut values: Values,
        client: &Arc<Account>,
    ) -> Result<(bool, Values), Error> {
        for compare in &request.compare {
            if !compare.range_end.is_empty() {
                client.next_step().await;
            }
            if let Some(part) = Stored::by_compare(compare) {
                values.add(&self.node.machine().store, part);
                values = self.load_values(client, values).await;
            }
            if !self.node.machine().store.compare(compare, &mut values)? {
                return Ok((false, values));
            }
        }
        Ok((true, values))
    }

    /// Adds the keys of a lease to `response`, and charges them to `memory` after each step.
    pub(crate) async fn read_lease_keys(
        &self,
        response: &mut LeaseTimeToLiveResponse,
        memory: &mut Charge,
    ) -> Result<(), Error> {
        let id = LeaseId(response.id);
        let mut bytes = 0;
        loop {
            memory.account().next_step().await;
            let known = response.keys.len();
            let (more, all) = self.node.query_local(|machine| {
                let more = machine.add_lease_keys(response);
                (more, machine.lessor.key_count(id))
            });

            let keys = response.keys.len();
            let new_keys = response.keys.iter().skip(known);
            bytes += new_keys.map(Vec::len).sum::<usize>();
            let needed = response_memory(keys, bytes);
            match memory.reserve(needed, extrapolate(needed, keys, all)) {
                Ok(()) if more => {}
                Ok(()) => return Ok(()),
                Err(_) => {
                    response.keys = Vec::new();
                    bytes = 0;
                    memory.retry().await?;
                }
            }
        }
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
            let more = scan.step(&self.node.machine().store)?;
            let needed = response_memory(scan.keys(), scan.bytes());
            let keys = scan.max_keys().filter(|_| more).unwrap_or(scan.keys());
            let expected = extrapolate(needed, scan.keys(), keys);
            memory.reserve(used + needed, used.saturating_add(expected))?;
            if !more {
                break used + needed;
            }
        };

        let tables = self.node.tables();
        let missing = scan.missing();
        // Sorting copies the values, so a large result takes long even if nothing is missing.
        let is_large = scan.keys() > 1 && memory.is_large();
        if missing == 0 && !is_large {
            return scan.finish(&**tables);
        }

        // Move the memory charge into the closure. The closure keeps running, and using that memory, if the call is
        // cancelled.
        let tables = tables.clone();
        let mut charge = memory.take();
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

        let records = if is_large { SLOW_READ_RECORDS } else { missing };
        let found;
        (found, *memory) = self.load(memory.account(), records, finish).await;
        found
    }

    /// Like `read_range`, for several ranges in one message.
    pub(crate) async fn read_ranges(
        &self,
        scans: Vec<RangeScan>,
        memory: &mut Charge,
    ) -> Result<Vec<RangeResponse>, Error> {
        let mut found = Vec::with_capacity(scans.len());
        let mut keys = 0;
        // Reserve the results of all single keys first, so that none is held or copied without a charge.
        let mut used: usize = scans.iter().map(RangeScan::bytes).sum();
        memory.reserve(response_memory(0, used), 0)?;

        for scan in scans {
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
            keys += response.kvs.len().max(1);
            found.push(response);
        }
        Ok(found)
    }

    /// Like `read_ranges`, for the response to a write. Without memory, it waits and then starts the same scans again.
    pub(crate) async fn read_reply(
        &self,
        scans: Vec<RangeScan>,
        memory: &mut Charge,
    ) -> Result<Vec<RangeResponse>, Error> {
        loop {
            match self.read_ranges(scans.clone(), memory).await {
                Err(Error::Api(ApiError::TooManyRequests)) => {}
                found => return found.map_err(Error::reply_lost),
            }

            let mut held = memory.account().charge(Kind::Requests);
            held.set(size_of_val(&scans[..]) + scans.iter().map(RangeScan::bytes).sum::<usize>());
            // Do not return `TooManyRequests`: the client would repeat a write that is already applied.
            let waited = memory.retry().await;
            waited.map_err(|_| Unlisted::ResponseTooLarge)?;
        }
    }

    /// Preloads the stored values on which the outcome of a command depends. They are then in the page cache when the
    /// command is applied, so later commands do not wait for the disk. Fails if a value is damaged, because this member
    /// could not apply the command. Returns the bytes of the values that the command writes again.
    pub(crate) async fn load_stored(
        &self,
        command: &Command,
        client: &Arc<Account>,
    ) -> Result<usize, Error> {
        let mut memory = client.charge(Kind::Responses);
        if let Command::Txn(request) = command {
            self.reserve_compared(request, &mut memory).await?;
        }

        let values = self.node.machine().store.preload(&command::stored(command));
        let mut values = self.load_values(client, values).await;
        match values.take_error() {
            Some(Error::Fault(fault)) => Err(fault.into()),
            _ => Ok(values.kept_bytes()),
        }
    }

    /// Loads from disk the stored values that a command depends on and that are not in memory yet.
    async fn load_values(&self, client: &Arc<Account>, values: Values) -> Values {
        let tables = self.node.tables().clone();
        let missing = values.missing();
        let load = move || values.load(&*tables);
        // Box this future, so that the futures of calls that load no values stay small.
        Box::pin(self.load(client, missing, load)).await
    }

    /// Runs `work`, which loads `missing` values from disk for `client`. Uses a blocking thread if the load may be slow.
    ///
    /// Even a few values can be large, or on a slow disk. After such a load has blocked this thread, the next loads use
    /// blocking threads for the same time. A burst of them then cannot stall the thread.
    pub(crate) async fn load<T: Send + 'static>(
        &self,
        client: &Arc<Account>,
        missing: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if missing == 0 {
            return work();
        }

        let shared = &self.shared;
        let start = self.node.clock().uptime().0;
        let until = &shared.diverted_until;
        let is_diverted = start < Duration::from_micros(until.load(Ordering::Relaxed));
        if missing >= SLOW_READ_RECORDS || is_diverted {
            return shared.disk.run(client, work).await;
        }

        let done = work();
        let took = self.node.clock().uptime().0.saturating_sub(start);
        if took >= SLOW_LOAD {
            until.fetch_max((start + took * 2).as_micros() as u64, Ordering::Relaxed);
        }
        done
    }
}
