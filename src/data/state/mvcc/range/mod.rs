//! Reads a range of keys in short steps, so that the store is locked for one step at a time.
//!
//! A step copies keys and cached values. Values that are not cached are loaded afterwards, without the lock. This is
//! safe because a revision never changes, and a [`Pin`] protects its records. If a snapshot replaces the store, the
//! read continues in the new one, which has the same history. If the revision is compacted there, the read fails with
//! `Compacted`. It never returns only a part of the keys.

use std::ops::ControlFlow;

use kv_api::KeyRange;
use kv_api::encoded::{Encoded, LONGEST_BYTES, too_long};
use kv_api::error::{ApiError, Error, Unlisted};
use kv_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_api::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use kv_interfaces::tables::View;
use kv_metrics as metrics;

use super::cache::Cache;
use super::index::{Handle, Version};
use super::page::{Page, Tail};
use super::pin::Pin;
use super::sorted::{Rows, Sort};
use super::{Revision, Store, page};

/// One step of a Range holds the store's lock for at most this many keys or bytes, whichever limit comes first.
const STEP_KEYS: usize = 512;
const STEP_BYTES: usize = 1 << 20;

/// While the store is locked, one log entry or read-only transaction copies at most this many bytes of cached values
/// for its single-key reads. The copy is needed because the cache cannot find a value once its key is overwritten.
/// Further values are loaded from disk later, without the lock.
const MAX_COPIED_BYTES: usize = 1 << 20;

/// A read-only request copies at most this many bytes of cached values when it starts. Further values are copied in a
/// step, so that the caller can first reserve memory for them.
const MAX_UNRESERVED_BYTES: usize = 16 << 10;

/// An upper bound for the bytes that a response needs for one key, apart from the key and the value.
const KEY_OVERHEAD_BYTES: usize = 256;

/// In the estimate of a Range's work, sorting this many keys costs as much as loading one value from disk.
const SORTED_PER_VALUE: usize = 64;

/// A header with only the revision. The server fills in the other fields.
pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

/// Validates a Range request. Needs no state, and runs before all other checks.
pub fn check(request: &RangeRequest) -> Result<(), ApiError> {
    if request.key.is_empty() {
        return Err(ApiError::EmptyKey);
    }
    if !SortOrder::is_valid(request.sort_order) || !SortTarget::is_valid(request.sort_target) {
        return Err(ApiError::InvalidSortOption);
    }
    Ok(())
}

/// Validates a RangeStream request. Its pages are in key order, so it allows no sorting and no revision filters.
pub fn check_stream(request: &RangeRequest) -> Result<(), Error> {
    check(request)?;
    if is_custom(request) {
        return Err(Unlisted::SortedStream.into());
    }
    if Bounds::of(request).is_some() {
        return Err(Unlisted::FilteredStream.into());
    }
    Ok(())
}

/// Returns true if the request explicitly asks for another order than ascending keys.
fn is_custom(request: &RangeRequest) -> bool {
    match (request.sort_order(), request.sort_target()) {
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key) => false,
        (SortOrder::Ascend | SortOrder::Descend, _) => true,
    }
}

/// The request's limits on the mod and create revisions of a key. Zero means no limit.
#[derive(Clone)]
struct Bounds {
    min_mod: i64,
    max_mod: i64,
    min_create: i64,
    max_create: i64,
}

impl Bounds {
    fn of(request: &RangeRequest) -> Option<Bounds> {
        let bounds = Bounds {
            min_mod: request.min_mod_revision,
            max_mod: request.max_mod_revision,
            min_create: request.min_create_revision,
            max_create: request.max_create_revision,
        };
        let Bounds {
            min_mod,
            max_mod,
            min_create,
            max_create,
        } = bounds;
        (min_mod != 0 || max_mod != 0 || min_create != 0 || max_create != 0).then_some(bounds)
    }

    fn admit(&self, version: &Version) -> bool {
        let within =
            |at: i64, min: i64, max: i64| (min == 0 || at >= min) && (max == 0 || at <= max);
        within(version.modified.main, self.min_mod, self.max_mod)
            && within(version.created, self.min_create, self.max_create)
    }
}

/// The state of a running Range.
#[derive(Clone)]
pub struct RangeScan {
    range: KeyRange,
    /// The revision that is read, and the store's revision when the read began.
    revision: i64,
    current: i64,
    /// Set if the range follows a change in its transaction. The range then sees only the changes before this position.
    before: Option<Revision>,
    /// The number of keys in the range; `None` until they are counted. At an old revision, counting is slow and is left
    /// to the first step.
    pub(super) count: Option<u64>,
    /// `limit` is the maximum number of keys in the response. `fetch` is the maximum number to read from the index.
    limit: usize,
    fetch: usize,
    bounds: Option<Bounds>,
    sort: Option<Sort>,
    wanted: CopyValues,
    /// The key at which the next step begins; `None` once all keys are found.
    next: Option<Vec<u8>>,
    /// The bytes that the first step will copy for a single key: see [`MAX_UNRESERVED_BYTES`].
    deferred: usize,
    /// The found keys, if they need no sorting.
    page: Page,
    /// The found keys, if they need sorting.
    rows: Rows,
    pin: Option<Pin>,
    keys_only: bool,
    /// The size limit of the response in bytes. No more values are loaded once it is exceeded.
    longest: usize,
}

/// When a scan copies the values of the keys that it finds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyValues {
    /// Values are never copied, only lease IDs.
    Lease,
    AsFound,
    /// Values are loaded after the keys are sorted and limited. Returning the first of a million keys then loads one
    /// value.
    Last,
}

impl RangeScan {
    /// Starts a Range on `store`. `request` has passed [`check`]. The requested data stays readable from now on,
    /// whatever is written or compacted before the next step.
    pub fn start(store: &Store, request: &RangeRequest) -> Result<RangeScan, ApiError> {
        RangeScan::start_before(store, request, Revision::after(store.revision()), 0, true)
    }

    /// Like [`RangeScan::start`], for a Range inside a transaction. The Range sees only the changes before position
    /// `next`. Earlier ranges have copied `copied` bytes of values while holding the same lock.
    pub(super) fn start_before(
        store: &Store,
        request: &RangeRequest,
        next: Revision,
        copied: usize,
        is_read_only: bool,
    ) -> Result<RangeScan, ApiError> {
        let current = next.current();
        let revision = store.revision_at(request.revision, current)?;
        metrics::RANGES.inc();

        let limit = match usize::try_from(request.limit) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(limit) => limit,
        };
        let bounds = Bounds::of(request);
        let sort = Sort::of(request);
        let by_value = sort.is_some_and(Sort::is_by_value);

        let mut scan = RangeScan {
            range: KeyRange::new(&request.key, &request.range_end),
            revision,
            current,
            before: (revision == next.main).then_some(next),
            count: None,
            limit,
            fetch: match (&bounds, &sort) {
                _ if request.count_only => 0,
                (None, None) => limit,
                (Some(_), None) => limit.saturating_add(1),
                // Sorting needs all keys, because any key may sort among the first ones.
                (_, Some(_)) => usize::MAX,
            },
            bounds,
            sort,
            wanted: match sort {
                _ if request.keys_only && !by_value => CopyValues::Lease,
                _ if request.range_end.is_empty() && copied >= MAX_COPIED_BYTES => CopyValues::Last,
                Some(_) if !by_value && limit < usize::MAX => CopyValues::Last,
                _ => CopyValues::AsFound,
            },
            next: None,
            deferred: 0,
            page: Page::default(),
            rows: Rows::default(),
            pin: None,
            keys_only: request.keys_only,
            longest: LONGEST_BYTES,
        };

        if request.range_end.is_empty() {
            let most = if is_read_only {
                MAX_UNRESERVED_BYTES.saturating_sub(copied)
            } else {
                usize::MAX
            };
            scan.find_single(store, most);
        } else {
            // Count now, so that later changes of the same transaction are not counted.
            let count = || store.index.count(&scan.range, revision);
            scan.count = (revision == current).then(count);
            scan.next = (scan.max_keys() != Some(0)).then(|| scan.range.start.clone());
        }

        scan.hold(store);
        Ok(scan)
    }

    /// Reads a single key. A cached value of more than `most` bytes is left to the first step.
    fn find_single(&mut self, store: &Store, most: usize) {
        let key = std::mem::take(&mut self.range.start);
        let found = store.index.get_at(&key, self.revision);
        self.count = Some(u64::from(found.is_some()));
        let Some((version, handle)) = found.filter(|_| self.fetch > 0) else {
            return;
        };

        match store.cache.get(handle) {
            Some((_, value)) if value.len() > most && self.wanted == CopyValues::AsFound => {
                self.deferred = key.len() + value.len() + KEY_OVERHEAD_BYTES;
                self.next = Some(key);
            }
            _ => self.found(&store.cache, &key, version, handle),
        }
    }

    /// Finds the next keys. Returns true if there may be more. Fails if a snapshot has replaced the store, and the
    /// revision of the read is compacted there.
    pub fn step(&mut self, store: &Store) -> Result<bool, ApiError> {
        let Some(from) = self.next.take() else {
            return Ok(false);
        };

        self.deferred = 0;
        if self.pin.take_if(|pin| pin.is_void()).is_some() {
            store.revision_at(self.pinned(), store.revision())?;
        }

        let count = || store.index.count(&self.range, self.revision);
        let count = *self.count.get_or_insert_with(count);
        let all = usize::try_from(count).unwrap_or(usize::MAX);
        let most = match self.bounds {
            // End the scan at the last live key of the range, because many deleted keys may follow it.
            None => self.fetch.min(all),
            Some(_) => self.fetch,
        };

        let keys_before = self.keys();
        let bytes_before = self.bytes();
        let range = KeyRange {
            start: from,
            end: self.range.end.clone(),
        };
        let revision = self.revision;
        let before = self.before;
        let mut visited = 0;
        let mut next = None;
        let mut visit = |key: &[u8], version: Version, handle| {
            if self.keys() >= most {
                return ControlFlow::Break(());
            }
            let is_step_full = visited >= STEP_KEYS || self.bytes() - bytes_before >= STEP_BYTES;
            if is_step_full {
                next = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            visited += 1;
            if !version.is_tombstone() {
                self.found(&store.cache, key, version, handle);
            }
            ControlFlow::Continue(())
        };

        match before {
            None => store.index.walk_stepwise(&range, revision, &mut visit),
            Some(before) => store.index.walk_before(&range, before, &mut visit),
        }
        debug_assert!(
            self.keys() - keys_before <= STEP_KEYS,
            "a step holds the lock for a bounded time"
        );
        debug_assert!(
            self.keys() <= most,
            "a scan finds no more keys than it needs"
        );

        // Estimate the whole result from its first keys, so that its buffers are not copied as they grow.
        if keys_before == 0 && next.is_some() {
            let passing = match self.bounds {
                Some(_) => all.saturating_mul(self.keys()) / visited.max(1),
                None => all,
            };
            match self.sort {
                None => self.page.expect(passing.min(self.fetch)),
                Some(_) => self.rows.expect(passing),
            }
        }

        self.next = next;
        self.hold(store);
        Ok(self.next.is_some())
    }

    fn found(&mut self, cache: &Cache, key: &[u8], version: Version, handle: Handle) {
        assert!(
            !version.is_tombstone() && version.modified.main <= self.revision,
            "a range returns only versions that are live at its revision"
        );
        if self.bounds.as_ref().is_some_and(|b| !b.admit(&version)) {
            return;
        }

        let found = match self.wanted {
            CopyValues::Lease => cache.lease(handle).map(|lease| (lease, &[][..])),
            CopyValues::AsFound => cache.get(handle),
            CopyValues::Last => None,
        };
        match self.sort {
            None => self.page.push(key, version, found),
            Some(_) => self.rows.push(key, version, found),
        }
    }

    /// Notes that the transaction has ended at position `end`. If no change follows the range, it sees the whole
    /// revision. It can then skip deleted keys, of which a lock leaves one for each lease.
    pub(super) fn end_transaction(&mut self, end: Revision) {
        self.before = self.before.filter(|before| *before != end);
    }

    /// Returns true if [`RangeScan::step`] still has to search the index. Never true for a single key.
    pub fn has_steps(&self) -> bool {
        self.next.is_some() && self.deferred == 0
    }

    /// The number of keys that were found so far.
    pub fn keys(&self) -> usize {
        self.page.len() + self.rows.len()
    }

    /// An upper bound for the number of keys that the scan finds; `None` if that is not known yet.
    pub fn max_keys(&self) -> Option<usize> {
        let count = usize::try_from(self.count?).unwrap_or(usize::MAX);
        Some(count.min(self.fetch))
    }

    /// The bytes of keys and values that the scan has copied so far, or is about to copy for a single key.
    pub fn bytes(&self) -> usize {
        self.page.bytes() + self.rows.bytes() + self.deferred
    }

    /// Protects the records of this Range from compaction, if any remain to be read after the store's lock is released.
    fn hold(&mut self, store: &Store) {
        let missing = self.page.missing() + self.rows.missing() > 0;
        let unread = self.next.is_some() || missing || self.wanted == CopyValues::Last;
        if unread && self.pin.is_none() {
            self.pin = Some(store.pin(self.pinned()));
        }
    }

    /// Returns the revision that this Range must protect from compaction. In a transaction, that is the revision before
    /// the transaction, because later operations of the transaction may overwrite the keys that were read.
    fn pinned(&self) -> i64 {
        match self.before {
            None => self.revision,
            Some(before) => before.main - 1,
        }
    }

    /// The remaining work, as a number of values to load. Sorting counts too, even if the response has few keys.
    pub fn missing(&self) -> usize {
        let by_value = self.sort.is_some_and(Sort::is_by_value);
        let most = if by_value { usize::MAX } else { self.limit };
        let missing = (self.page.missing() + self.rows.missing()).min(most);
        missing + self.rows.len() / SORTED_PER_VALUE
    }

    /// Returns the first keys that were found, with their values: up to `most` bytes, but at least one key.
    pub(super) fn into_first(mut self, most: usize, view: &dyn View) -> Result<Page, Error> {
        let loaded = self.page.load_first(most, view, self.keys_only);
        loaded.map_err(|fault| Pin::explain(self.pin.as_ref(), view, fault))?;
        Ok(self.page)
    }

    /// Loads the missing values and builds the result. Needs no lock. Fails like [`RangeScan::step`], or if the
    /// response is too large for a message.
    pub fn finish(self, view: &dyn View) -> Result<Found, Error> {
        self.finish_within(view, |_| Ok(()))
    }

    /// Like [`RangeScan::finish`], but also fails if `reserve` fails. `reserve` gets the bytes loaded so far, before
    /// each value and after the last one.
    pub fn finish_within(
        mut self,
        view: &dyn View,
        mut reserve: impl FnMut(usize) -> Result<(), ApiError>,
    ) -> Result<Found, Error> {
        let mut reserved = Ok(());
        let mut admit = |bytes| {
            reserved = reserved.and_then(|()| reserve(bytes));
            reserved.is_ok()
        };

        assert!(self.next.is_none(), "a range was finished before its end");
        let count = self.count.expect("keys are counted in the first step");
        let more = if self.fetch == self.limit {
            count > self.limit as u64
        } else {
            self.keys() > self.limit
        };

        let page = match self.sort {
            Some(sort) => self.rows.into_page(
                sort,
                self.limit,
                self.longest,
                &mut admit,
                view,
                self.keys_only,
            ),
            None => {
                self.page.truncate(self.limit);
                let room = self.longest.saturating_sub(self.page.bytes());
                let is_enough = |bytes| bytes > room || !admit(bytes);
                let loaded = self.page.load(is_enough, view, self.keys_only);
                loaded.map(|()| self.page)
            }
        };
        let page = page.map_err(|fault| Pin::explain(self.pin.as_ref(), view, fault))?;
        reserved?;
        if !page.is_loaded() {
            let status = too_long(self.longest + 1);
            return Err(Error::Status(Box::new(status)));
        }

        assert!(
            page.len() <= self.limit,
            "a response stays within its limit"
        );
        assert!(
            page.len() as u64 <= count,
            "the count includes all returned keys"
        );

        Ok(Found {
            page,
            current: self.current,
            more,
            count: count as i64,
        })
    }
}

/// The result of a Range, before it is encoded.
pub struct Found {
    page: Page,
    current: i64,
    more: bool,
    count: i64,
}

impl Found {
    pub fn count(&self) -> i64 {
        self.count
    }

    /// The store's revision when the read began.
    pub fn revision(&self) -> i64 {
        self.current
    }

    pub fn into_response(self) -> RangeResponse {
        RangeResponse {
            header: header(self.current),
            kvs: self.page.into_kvs(),
            more: self.more,
            count: self.count,
        }
    }

    /// Encodes the response with `header`, without building a `RangeResponse`.
    pub fn into_encoded(self, header: &ResponseHeader) -> Encoded {
        let tail = Tail {
            header: Some(header),
            more: self.more,
            count: self.count,
        };
        page::finish(self.page.into_encoded(), tail)
    }

    /// Encodes the response as the only message of a RangeStream.
    pub fn into_chunk(self, header: &ResponseHeader) -> Encoded {
        page::into_chunk(self.into_encoded(header))
    }
}

#[cfg(test)]
pub(super) mod tests;
