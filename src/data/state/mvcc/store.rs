//! The store: puts, deletions, and reads of past events.
//!
//! Invariants:
//! - Transactions do not overlap. One that changes a key advances the revision by one.
//! - Each change adds one version to the index, one record to the batch, and one event. All have the same revision.
//! - A new record is above the last compaction, and events are in revision order.
//! - A cache handle is used only with the store that issued it.
//! - A read of past events returns whole revisions without a gap. A missing revision is reported as damage.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kv_api::KeyRange;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
};
use kv_api::kvpb::Origin;
use kv_api::mvccpb::KeyValue;
#[cfg(any(test, feature = "testing"))]
use kv_api::{error::Error, etcdserverpb::RangeResponse};
use kv_interfaces::tables::{Batch, Table, View};
use kv_interfaces::{Fault, tables};
use kv_metrics as metrics;

use super::cache::Cache;
use super::checkpoint::Loaded;
use super::compact::Compactor;
use super::index::{Handle, Index, Version};
use super::origin::OriginRef;
use super::pin::Pin;
use super::range::{RangeScan, header};
use super::record::{Encoder, Pages};
use super::values::Values;
use super::{Event, Revision, deletion_bytes, record};

/// The keys of new records share buffers of this many bytes, which saves two allocations for each record.
const RECORD_KEYS_BYTES: usize = 1 << 10;

/// A function that returns true if a lease exists.
pub(crate) type Leases<'a> = dyn Fn(i64) -> bool + 'a;

/// Validates a put request, without reading the store.
pub fn check_put(request: &PutRequest) -> Result<(), ApiError> {
    if request.key.is_empty() {
        return Err(ApiError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(ApiError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(ApiError::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete request, without reading the store.
pub fn check_delete(request: &DeleteRangeRequest) -> Result<(), ApiError> {
    if request.key.is_empty() {
        Err(ApiError::EmptyKey)
    } else {
        Ok(())
    }
}

/// Every key and its history since the last compaction.
pub struct Store {
    pub(super) revision: i64,
    /// The revision at which the store was restored. The cache handles in earlier events belong to the previous store.
    restored: i64,
    pub(super) index: Index,
    pub(super) cache: Cache,
    pub(super) compactor: Compactor,
    /// The number of records that are not reclaimed.
    pub(super) records: u64,
    /// The number of records written since the last checkpoint of the index.
    pub(super) since_checkpoint: u64,
    pub(super) events: Vec<Arc<Event>>,
    /// The range reads whose results belong in the response to the last command. See [`Store::take_ranges`].
    ranges: Vec<RangeScan>,
    /// The bytes of cached values that were copied for the responses to the current log entry.
    copied: usize,
    /// The buffer for the keys of the next records.
    record_keys: BytesMut,
}

/// A running transaction. It gets the next revision with its first change.
pub(super) struct Change {
    next: Revision,
    encoder: Encoder,
}

impl Change {
    fn next(&mut self) -> Revision {
        let at = self.next;
        self.next.sub += 1;
        at
    }
}

impl Store {
    /// Reads the state from the tables. Empty tables give a new store at revision 1.
    pub fn restore(view: &dyn View, cache_bytes: usize) -> tables::Result<Store> {
        Store::restore_from(None, view, cache_bytes, &mut |_| {})
    }

    /// Restores the store from a checkpoint, if there is one, and from the records after it. Passes the metadata of
    /// each of these records to `visit`, in revision order.
    pub(crate) fn restore_from(
        loaded: Option<Loaded>,
        view: &dyn View,
        cache_bytes: usize,
        visit: &mut dyn FnMut(&KeyValue),
    ) -> tables::Result<Store> {
        let mut compactor = Compactor::restore(view)?;
        let mut index = Index::default();
        let mut records = 0;
        let mut upto = 0;
        if let Some(mut loaded) = loaded {
            loaded.take_leases(|_, _| {});
            index = loaded.index;
            records = loaded.records;
            upto = loaded.revision;
            compactor.checkpoint = Some(upto);
        }
        index.begin_at(compactor.compacted);

        let mut store = Store {
            // Compaction never deletes the record of the newest revision: it keeps a tombstone at the compacted
            // revision.
            revision: compactor.compacted.max(upto).max(1),
            restored: 0,
            index,
            cache: Cache::new(cache_bytes),
            compactor,
            records,
            since_checkpoint: 0,
            events: Vec::new(),
            ranges: Vec::new(),
            copied: 0,
            record_keys: BytesMut::new(),
        };

        let mut pages = Pages::new(if upto > 0 { upto + 1 } else { 0 }, i64::MAX);
        let mut last = Revision::default();
        while let Some(page) = pages.read_metadata(view)? {
            for record in page {
                let is_in_order = last < record.at;
                if !is_in_order || !record.version().fits_index() {
                    return Err(record::damaged(
                        record.at,
                        "the record has an impossible revision or version",
                    ));
                }
                last = record.at;

                visit(&record.kv);
                store.index.restore(&record.kv.key, record.version());
                if record.kv.lease != 0 {
                    let key = &record.kv.key;
                    store.index.set_handle(key, record.at, Handle::NONE);
                }

                store.records += 1;
                store.since_checkpoint += 1;
                store.revision = store.revision.max(record.at.main);
            }
        }

        store.restored = store.revision;
        store.forget_reclaimed();
        Ok(store)
    }

    /// Removes the versions of finished compactions, which a checkpoint can still have. Their records are already deleted.
    fn forget_reclaimed(&mut self) {
        let finished = self.compaction_finished();
        let mut freed = Vec::new();
        let mut done = finished <= 0;
        while !done {
            done = self.index.compact(finished, usize::MAX, &mut freed);
            self.records -= freed.len() as u64;
            freed.clear();
        }
    }

    /// The revision of the last transaction that changed something. A fresh store is at 1.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The number of keys that exist now.
    pub fn live_keys(&self) -> u64 {
        self.index.live()
    }

    /// The number of all records that are not reclaimed.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// An estimate of the memory that the index takes. This is the only memory that grows with the history.
    pub fn index_bytes(&self) -> usize {
        self.index.bytes(self.records() as usize)
    }

    /// The bytes that cached values take.
    pub fn cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// Limits the cache to a percentage of its budget, and returns the bytes that this frees.
    pub fn limit_cache(&mut self, percent: usize) -> usize {
        self.cache.limit(percent)
    }

    pub(super) fn revision_at(&self, revision: i64, current: i64) -> Result<i64, ApiError> {
        match revision {
            ..=0 => Ok(current),
            _ if revision > current => Err(ApiError::FutureRev),
            _ if revision < self.compactor.compacted => Err(ApiError::Compacted),
            _ => Ok(revision),
        }
    }

    /// Puts one key, as a transaction of its own.
    pub(crate) fn put(
        &mut self,
        batch: &mut Batch,
        request: &PutRequest,
        leases: &Leases<'_>,
        origin: &Origin,
        values: Option<&Values>,
    ) -> Result<PutResponse, ApiError> {
        self.may_put(request, leases)?;

        let mut change = self.begin(origin);
        let response = self.apply_put(batch, &mut change, request, values);
        self.commit(change);
        Ok(response)
    }

    /// Deletes a range, as a transaction of its own. If no key is deleted, the revision stays the same.
    pub(crate) fn delete_range(
        &mut self,
        batch: &mut Batch,
        request: &DeleteRangeRequest,
        origin: &Origin,
    ) -> DeleteRangeResponse {
        let mut change = self.begin(origin);
        let response = self.apply_delete(batch, &mut change, request);
        self.commit(change);
        response
    }

    /// Deletes the given keys in ascending order and in one revision. Returns how many existed.
    ///
    /// Each key is freed as soon as its record has a copy.
    pub(crate) fn delete_keys<'a>(
        &mut self,
        batch: &mut Batch,
        mut keys: Vec<impl AsRef<[u8]>>,
        source: impl Into<OriginRef<'a>>,
    ) -> usize {
        keys.sort_unstable_by(|a, b| a.as_ref().cmp(b.as_ref()));
        metrics::DELETES.inc_by(keys.len() as u64);
        let mut change = self.begin(source);
        let bytes = keys.iter().map(|key| deletion_bytes(key.as_ref().len()));
        self.reserve(batch, keys.len(), bytes.sum());

        for key in keys {
            let key = key.as_ref();
            if let Some(before) = self.index.delete(key, change.next) {
                self.log_deletion(batch, &mut change, key, before);
            }
        }

        let deleted = change.next.sub as usize;
        self.commit(change);
        deleted
    }

    /// The events of the transactions since the last [`Store::end_entry`], in the order of the changes.
    pub(crate) fn events_so_far(&self) -> &[Arc<Event>] {
        &self.events
    }

    /// Ends a log entry, and returns its events. Do not call it between the commands of an entry: they read the values
    /// that earlier commands have written from these events, and share one limit on the bytes copied for responses.
    pub fn end_entry(&mut self) -> Vec<Arc<Event>> {
        self.copied = 0;
        std::mem::take(&mut self.events)
    }

    /// Takes the range reads whose results belong in the response to the last command, in order. Each returns the data
    /// that the command saw, even if it runs later. [`Fill`](super::txn::Fill) puts the results into the response.
    pub(crate) fn take_ranges(&mut self) -> Vec<RangeScan> {
        std::mem::take(&mut self.ranges)
    }

    /// Starts a read whose result is needed only for the response. A single key is read now, and a range is read later.
    pub(super) fn read_later(&mut self, change: &Change, request: &RangeRequest) {
        let scan = RangeScan::start_before(self, request, change.next, self.copied, false);
        let scan = scan.expect("its revision was checked before the first change");
        self.copied += scan.bytes();
        self.ranges.push(scan);
    }

    pub(super) fn begin<'a>(&self, source: impl Into<OriginRef<'a>>) -> Change {
        Change {
            next: Revision::after(self.revision),
            encoder: Encoder::new(source),
        }
    }

    pub(super) fn commit(&mut self, change: Change) {
        assert_eq!(
            change.next.main,
            self.revision + 1,
            "transactions do not overlap"
        );
        self.revision = change.next.current();
        for scan in &mut self.ranges {
            scan.end_transaction(change.next);
        }
    }

    /// Checks a put against the state before its transaction.
    pub(super) fn may_put(
        &self,
        request: &PutRequest,
        leases: &Leases<'_>,
    ) -> Result<(), ApiError> {
        if request.lease != 0 && !leases(request.lease) {
            return Err(ApiError::LeaseNotFound);
        }

        let reuses = request.ignore_value || request.ignore_lease;
        if reuses && self.index.get(&request.key).is_none() {
            return Err(ApiError::KeyNotFound);
        }
        Ok(())
    }

    pub(super) fn apply_put(
        &mut self,
        batch: &mut Batch,
        change: &mut Change,
        request: &PutRequest,
        values: Option<&Values>,
    ) -> PutResponse {
        if request.prev_kv {
            let range = RangeRequest::one(request.key.clone());
            self.read_later(change, &range);
        }

        let previous = (request.ignore_value || request.ignore_lease).then(|| {
            let (version, _) = self.index.get(&request.key).expect("checked before");
            self.value(values, &request.key, version.modified)
        });
        let mut value = request.value.as_slice();
        let mut lease = request.lease;
        if let Some(previous) = &previous {
            if request.ignore_value {
                value = &previous.value;
            }
            if request.ignore_lease {
                lease = previous.lease;
            }
        }

        metrics::PUTS.inc();
        metrics::PUT_SIZE.add((request.key.len() + value.len()) as i64);

        let at = change.next();
        let handle = self.cache.push(lease, value);
        let (version, before) = self.index.put(&request.key, at, handle);
        let (bytes, kv) = change.encoder.put(&request.key, version, value, lease);
        self.log(batch, at, bytes, Event::put(kv).after(before));

        PutResponse {
            header: header(at.main),
            // An empty `prev_kv` is a placeholder: `Fill` replaces it with the key's previous value, which is read
            // later.
            prev_kv: request.prev_kv.then(KeyValue::default),
        }
    }

    pub(super) fn apply_delete(
        &mut self,
        batch: &mut Batch,
        change: &mut Change,
        request: &DeleteRangeRequest,
    ) -> DeleteRangeResponse {
        metrics::DELETES.inc();
        let range = KeyRange::new(&request.key, &request.range_end);
        if request.prev_kv {
            let deleted = RangeRequest {
                key: request.key.clone(),
                range_end: request.range_end.clone(),
                ..RangeRequest::default()
            };
            self.read_later(change, &deleted);
        }

        if !request.range_end.is_empty() {
            let keys = self.index.count(&range, i64::MAX);
            self.reserve(batch, keys as usize, self.index.deletion_bytes(&range));
        }

        // Move the index out, so that the callback can borrow the rest of the store.
        let mut index = std::mem::take(&mut self.index);
        let first = change.next;
        let deleted = index.delete_range(&range, first, &mut |key, before| {
            self.log_deletion(batch, change, key, before);
        });
        self.index = index;

        DeleteRangeResponse {
            header: header(change.next.current()),
            deleted: i64::from(deleted),
            // The previous values are read later. `Fill` puts them in place of this placeholder.
            prev_kvs: if request.prev_kv {
                vec![KeyValue::default()]
            } else {
                Vec::new()
            },
        }
    }

    /// Allocates the lists for the deletion of this many keys, because growing lists would be copied many times. The
    /// additional eighth is for the later writes of the log entry.
    fn reserve(&mut self, batch: &mut Batch, keys: usize, bytes: usize) {
        // The deletion was admitted with the memory of the cache.
        self.cache.make_room(bytes);
        batch.writes.reserve(keys + keys / 8);
        self.events.reserve(keys + keys / 8);
    }

    /// Adds the record and the event for a key that was just deleted from the index.
    fn log_deletion(&mut self, batch: &mut Batch, change: &mut Change, key: &[u8], before: Handle) {
        let at = change.next();
        let (bytes, kv) = change.encoder.tombstone(key, at);
        self.log(batch, at, bytes, Event::delete(kv).after(before));
    }

    pub(super) fn log(&mut self, batch: &mut Batch, at: Revision, bytes: Bytes, event: Event) {
        assert!(
            at.main > self.compacted(),
            "a new record is above the last compaction"
        );
        assert_eq!(
            event.revision(),
            at.main,
            "an event has the revision of its record"
        );
        assert!(
            self.events
                .last()
                .is_none_or(|last| last.revision() <= at.main),
            "events are in revision order"
        );

        let key = record::key(at);
        if self.record_keys.capacity() < key.len() {
            self.record_keys = BytesMut::with_capacity(RECORD_KEYS_BYTES);
        }
        self.record_keys.extend_from_slice(&key);
        let key = self.record_keys.split().freeze();

        self.records += 1;
        self.since_checkpoint += 1;
        self.compactor.written += 1;
        batch.put(Table::Revisions, key, bytes);
        self.events.push(Arc::new(event));
    }

    pub(super) fn cached(&self, key: &[u8], version: Version, handle: Handle) -> Option<KeyValue> {
        let (lease, value) = self.cache.get(handle)?;
        Some(KeyValue {
            key: Bytes::copy_from_slice(key),
            create_revision: version.created,
            mod_revision: version.modified.main,
            version: version.version,
            value: Bytes::copy_from_slice(value),
            lease,
        })
    }

    /// Finds the previous version of an event's key. The caller must hold a pin, or check for a compaction.
    pub fn find_previous(&self, event: &Event) -> Option<Lookup> {
        let key = &event.kv.key;
        let before = event.revision() - 1;
        let (version, _) = self.index.get_at(key, before)?;

        let handle = if before >= self.restored {
            event.before
        } else {
            Handle::NONE
        };
        Some(self.lookup(key, version, handle))
    }

    fn lookup(&self, key: &[u8], version: Version, handle: Handle) -> Lookup {
        let cached = self.cached(key, version, handle);
        cached.map_or(Lookup::Stored(version.modified), Lookup::Cached)
    }

    /// Runs a Range in a single call.
    #[cfg(any(test, feature = "testing"))]
    pub fn range(&self, view: &dyn View, request: &RangeRequest) -> Result<RangeResponse, Error> {
        let mut scan = RangeScan::start(self, request)?;
        while scan.step(self)? {}
        Ok(scan.finish(view)?.into_response())
    }

    /// The state of `key` at `revision`. `None` if the key did not exist, or the revision is compacted or in the
    /// future.
    #[cfg(test)]
    pub(crate) fn kv_at(
        &self,
        view: &dyn View,
        key: &[u8],
        revision: i64,
    ) -> Result<Option<KeyValue>, Error> {
        if revision < self.compactor.compacted || revision > self.revision {
            return Ok(None);
        }
        match self.index.get_at(key, revision) {
            Some((version, handle)) => Ok(Some(self.lookup(key, version, handle).load(view)?)),
            None => Ok(None),
        }
    }

    /// Reads the events of revisions `from..=to`. Also returns the next revision to read.
    ///
    /// Stops between two revisions, after `max_revisions` or `max_bytes`.
    #[cfg(test)]
    pub(crate) fn events(
        &self,
        view: &dyn View,
        from: i64,
        to: i64,
        max_revisions: usize,
        max_bytes: usize,
    ) -> Result<(Vec<Arc<Event>>, i64), Error> {
        Ok(self
            .past(from, to)?
            .events(view, max_revisions, max_bytes)?)
    }

    /// Returns the first revision in `from..=to` that changed a key of `range`, or `to + 1` if none did. Subtracts the
    /// keys that it has checked from `keys_left`.
    ///
    /// Returns `from` if the answer is unknown: the index lacks some of the revisions, or `keys_left` is too small.
    pub fn first_change(&self, range: &KeyRange, from: i64, to: i64, keys_left: &mut usize) -> i64 {
        let is_indexed = self.compactor.compacted < from && from <= to && to <= self.revision;
        if !is_indexed {
            return from;
        }
        self.index.first_change(range, from, to, keys_left)
    }

    /// Pins the revisions of a read like [`Store::events`], so that the events can be read without the store's lock.
    pub fn past(&self, from: i64, to: i64) -> Result<Past, ApiError> {
        if from < self.compactor.compacted {
            return Err(ApiError::Compacted);
        }

        Ok(Past {
            from,
            to: to.min(self.revision),
            complete_from: from.max(self.compactor.compacted + 1).max(2),
            pin: self.pin(from),
            memory: usize::MAX,
        })
    }
}

/// A version of a key that was found in the index.
pub enum Lookup {
    Cached(KeyValue),
    Stored(Revision),
}

impl Lookup {
    /// Returns the version with its value. This may read from disk, so do not lock the store meanwhile.
    pub fn load(self, view: &dyn View) -> tables::Result<KeyValue> {
        match self {
            Lookup::Cached(kv) => Ok(kv),
            Lookup::Stored(at) => record::load_kv(view, at),
        }
    }
}

/// A range of revisions whose events are to be read. Compaction keeps their records until this value is dropped.
pub struct Past {
    from: i64,
    to: i64,
    /// From here on, each revision has a record.
    complete_from: i64,
    pin: Pin,
    memory: usize,
}

/// The memory in bytes that an event needs until it is sent, in addition to its record.
const EVENT_BYTES: usize = 512;

impl Past {
    /// Ends the read before the revision with which the events would take more than `memory` bytes. That can be the first.
    pub fn within(self, memory: usize) -> Past {
        Past { memory, ..self }
    }

    /// Reads the events, like [`Store::events`]. Returns `None` if a snapshot has replaced the store meanwhile. Reports
    /// damage only if the first revision cannot be read.
    pub fn read(
        &mut self,
        view: &dyn View,
        max_revisions: usize,
        max_bytes: usize,
    ) -> tables::Result<Option<(Vec<Arc<Event>>, i64)>> {
        let events = loop {
            match self.events(view, max_revisions, max_bytes) {
                // A damaged record fails the whole read, so retry with the first half of the revisions.
                Err(fault) if fault.is_damage() && self.from < self.to => {
                    self.to = self.from.midpoint(self.to);
                }
                events => break events,
            }
        };

        if self.pin.is_void() {
            Ok(None)
        } else {
            events
                .map(Some)
                .inspect_err(|fault| view.note_damage(fault))
        }
    }

    /// Returns the smallest range with all keys of the first revision. `None` if a snapshot has replaced the store.
    pub fn first_keys(&self, view: &dyn View) -> tables::Result<Option<KeyRange>> {
        let mut pages = Pages::new(self.from, self.from);
        let mut keys: Option<(Bytes, Bytes)> = None;
        while let Some(page) = pages.read(view)? {
            for key in page.into_iter().map(|record| record.kv.key) {
                let (first, last) = keys.unwrap_or_else(|| (key.clone(), key.clone()));
                keys = Some((first.min(key.clone()), last.max(key)));
            }
        }

        let keys = keys.filter(|_| !self.pin.is_void());
        Ok(keys.map(|(first, last)| KeyRange::new(&first, &[&last[..], b"\0"].concat())))
    }

    fn events(
        &self,
        view: &dyn View,
        max_revisions: usize,
        max_bytes: usize,
    ) -> tables::Result<(Vec<Arc<Event>>, i64)> {
        let &Past { from, to, .. } = self;
        let mut pages = Pages::new(from, to);
        let mut events = Vec::new();
        let mut last = 0;
        let mut revisions = 0;
        let mut bytes = 0;

        // A watch must have no gap, whatever has happened to the tables.
        let check_gap = |last: i64, next: i64| match self.complete_from.max(last + 1) {
            missing if missing < next => Err(Fault::damaged(
                format!("revision {missing}"),
                "its records are missing",
            )),
            _ => Ok(()),
        };

        while let Some(page) = pages.read(view)? {
            for record in page {
                if record.at.main != last {
                    check_gap(last, record.at.main)?;
                    if revisions == max_revisions || bytes >= max_bytes {
                        return Ok((events, record.at.main));
                    }
                    last = record.at.main;
                    revisions += 1;
                }

                bytes += record.size();
                // Each event is also encoded.
                if 2 * bytes + events.len() * EVENT_BYTES > self.memory {
                    events.retain(|event: &Arc<Event>| event.revision() < last);
                    return Ok((events, last));
                }
                events.push(Arc::new(record.into_event()));
            }
        }

        check_gap(last, to.saturating_add(1))?;
        Ok((events, to.saturating_add(1).max(from)))
    }
}
