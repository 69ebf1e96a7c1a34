//! The keys of a range response, as encoded `KeyValue`s.
//!
//! A key with a cached value is encoded once, while the store is locked. A key whose value is not cached leaves a gap.
//! Gaps are filled later without the lock, in revision order, so that each page of the storage engine is read once. A
//! record has exactly the bytes that the response needs, unless the request has `keys_only`.

use std::ops::Range;

use bytes::{BufMut, Bytes};
use kv_api::encoded::Encoded;
use kv_api::etcdserverpb::{RangeResponse, ResponseHeader};
use kv_api::mvccpb::KeyValue;
use kv_base::tables;
use kv_base::tables::View;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::index::Version;
use super::{Revision, record};

/// The number of bytes that are left free before the first encoded key, for the gRPC prefix and the response header.
const HEADROOM_BYTES: usize = 64;

/// The most address space that an estimate reserves. No response is larger.
const MAX_EXPECTED_BYTES: usize = 2 << 30;

/// Tags of `RangeResponse.header` and `RangeResponse.kvs`, both length-delimited.
const HEADER: u8 = 1 << 3 | 2;
const KVS: u8 = 2 << 3 | 2;

/// The tag of `RangeStreamResponse.range_response`, length-delimited.
const RANGE_RESPONSE: u8 = 1 << 3 | 2;

#[derive(Clone, Default)]
pub(super) struct Page {
    /// The encoded response: [`HEADROOM_BYTES`] unused bytes, then a `kvs` field for each key whose value was cached.
    bytes: Vec<u8>,
    /// The offset in the encoded bytes at which each key ends.
    ends: Vec<usize>,
    gaps: Vec<Gap>,
    /// The number of keys whose values are still to be loaded from disk, and the bytes that were loaded so far.
    missing: usize,
    loaded: usize,
}

/// A key of the response whose value was not cached. It is left out of the encoded bytes, and loaded from disk later.
#[derive(Clone)]
struct Gap {
    item: usize,
    at: Revision,
    /// The encoded `KeyValue`, once it is loaded.
    kv: Option<Bytes>,
}

impl Page {
    /// Adds a key to the response. `found` has its cached lease ID and value. If it is `None`, they are loaded from
    /// disk later.
    pub(crate) fn push(&mut self, key: &[u8], version: Version, found: Option<(i64, &[u8])>) {
        if let Some((lease, value)) = found {
            let length = record::kv_len(key, version, value, lease);
            self.reserve_headroom(length);
            self.bytes.push(KVS);
            encode_varint(length as u64, &mut self.bytes);
            record::put_kv(&mut self.bytes, key, version, value, lease);
        } else {
            self.reserve_headroom(0);
            self.gaps.push(Gap {
                item: self.len(),
                at: version.modified,
                kv: None,
            });
            self.missing += 1;
        }
        self.ends.push(self.bytes.len());
    }

    /// Before the first key of a response, leaves [`HEADROOM_BYTES`] free for the header. `length` is the encoded size
    /// of that key in bytes.
    fn reserve_headroom(&mut self, length: usize) {
        if self.bytes.is_empty() {
            // Reserve exactly enough for one key, because most responses have only one.
            self.bytes
                .reserve_exact(HEADROOM_BYTES + length + 6 + Tail::LONGEST);
            self.bytes.resize(HEADROOM_BYTES, 0);
        }
    }

    /// Reserves memory for `keys` keys of the current average size, so that a long response is not copied as it grows.
    /// Reserved memory that stays unused takes no physical memory.
    pub(crate) fn expect(&mut self, keys: usize) {
        let more = keys.saturating_sub(self.len());
        let average = self.bytes.len().div_ceil(self.len().max(1));
        // Add a quarter, because later keys may be a little longer.
        let bytes = more.saturating_mul(average + average / 4);
        let bytes = bytes.min(MAX_EXPECTED_BYTES);
        // Ignore a failed reservation: it is only an estimate, and the buffers grow on demand.
        let _ = self.bytes.try_reserve_exact(bytes);
        let _ = self.ends.try_reserve_exact(more);
        if self.missing > 0 {
            let _ = self.gaps.try_reserve_exact(more);
        }
    }

    /// Reserves `bytes` for further keys. A buffer that grows instead is twice in memory while it is copied.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve_exact(bytes);
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// The encoded size of the keys whose values were cached.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The bytes of all keys and values in memory, including those that were loaded from disk.
    pub(crate) fn held(&self) -> usize {
        self.bytes.len() + self.loaded
    }

    /// The number of keys whose values are not loaded yet.
    pub(crate) fn missing(&self) -> usize {
        self.missing
    }

    fn start(&self, item: usize) -> usize {
        match item.checked_sub(1) {
            None => HEADROOM_BYTES.min(self.bytes.len()),
            Some(before) => self.ends[before],
        }
    }

    /// Returns the keys at the positions `items` whose values were not cached.
    fn gaps_in(&self, items: &Range<usize>) -> Range<usize> {
        let before = |end| self.gaps.partition_point(|gap| gap.item < end);
        before(items.start)..before(items.end)
    }

    pub(crate) fn truncate(&mut self, length: usize) {
        if length < self.len() {
            self.bytes.truncate(self.start(length));
            self.ends.truncate(length);
            let stay = self.gaps_in(&(0..length)).end;
            self.give_up(stay..self.gaps.len());
        }
    }

    fn give_up(&mut self, gaps: Range<usize>) {
        for gap in self.gaps.drain(gaps) {
            match gap.kv {
                Some(kv) => self.loaded -= kv.len(),
                None => self.missing -= 1,
            }
        }
    }

    /// Removes the first `count` keys from the response. Their values must already be loaded.
    pub(crate) fn forget_first(&mut self, count: usize) {
        let gone = self.start(0)..self.start(count);
        let gaps = self.gaps_in(&(0..count));
        self.ends.drain(..count);
        self.ends.iter_mut().for_each(|end| *end -= gone.len());
        self.bytes.drain(gone);
        self.give_up(gaps);
        self.gaps.iter_mut().for_each(|gap| gap.item -= count);
    }

    /// Loads from disk the uncached values of the keys at the positions `items`, until `is_enough` returns true for the
    /// bytes loaded so far. `is_enough` is called before each value, and after the last one.
    pub(crate) fn load(
        &mut self,
        items: Range<usize>,
        mut is_enough: impl FnMut(usize) -> bool,
        view: &dyn View,
        keys_only: bool,
    ) -> tables::Result<()> {
        if self.missing == 0 {
            return Ok(());
        }
        let gaps = self.gaps_in(&items);
        let missing = gaps.filter(|gap| self.gaps[*gap].kv.is_none());
        let mut missing: Vec<_> = missing.map(|gap| (self.gaps[gap].at, gap)).collect();
        missing.sort_unstable();
        let mut loaded = 0;
        for (at, gap) in missing {
            if is_enough(loaded) {
                return Ok(());
            }
            let kv = load_shown(view, at, keys_only)?;
            loaded += kv.len();
            self.loaded += kv.len();
            self.gaps[gap].kv = Some(kv);
            self.missing -= 1;
        }
        is_enough(loaded);
        Ok(())
    }

    /// Loads the values of the first keys at the positions `items`: up to `most` bytes, but at least one key. Returns
    /// the position after the last key that fits.
    pub(crate) fn load_first(
        &mut self,
        items: Range<usize>,
        most: usize,
        view: &dyn View,
        keys_only: bool,
    ) -> tables::Result<usize> {
        // Try to load all items at once: usually they all fit, and they load faster in revision order.
        self.load(items.clone(), |bytes| bytes > most, view, keys_only)?;
        let (start, mut gap) = (self.start(items.start), self.gaps_in(&items).start);
        let mut loaded = 0;
        for item in items.clone() {
            if self.gaps.get(gap).is_some_and(|gap| gap.item == item) {
                self.load(item..item + 1, |_| false, view, keys_only)?;
                loaded += self.gaps[gap].loaded().len();
                gap += 1;
            }
            if self.ends[item] - start + loaded > most && item > items.start {
                return Ok(item);
            }
        }
        Ok(items.end)
    }

    /// Returns the encoded size in bytes of the keys at the positions `items`, with their values.
    fn encoded_len(&self, items: &Range<usize>) -> usize {
        let gaps = self.gaps[self.gaps_in(items)].iter();
        let loaded = gaps.map(|gap| {
            let length = gap.loaded().len();
            1 + encoded_len_varint(length as u64) + length
        });
        self.start(items.end) - self.start(items.start) + loaded.sum::<usize>()
    }

    /// Copies the encoded `items`, including those that were loaded from disk. Leaves [`HEADROOM_BYTES`] before them,
    /// and capacity for a [`Tail`].
    fn copy(&self, items: &Range<usize>) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADROOM_BYTES + self.encoded_len(items) + Tail::LONGEST);
        out.resize(HEADROOM_BYTES, 0);
        let mut from = self.start(items.start);
        for gap in &self.gaps[self.gaps_in(items)] {
            let to = self.start(gap.item);
            out.extend_from_slice(&self.bytes[from..to]);
            from = to;
            let kv = gap.loaded();
            out.push(KVS);
            encode_varint(kv.len() as u64, &mut out);
            out.extend_from_slice(kv);
        }
        out.extend_from_slice(&self.bytes[from..self.start(items.end)]);
        out
    }

    /// Returns true if the encoded bytes can become the response without a copy. A response is charged only its length,
    /// so it must not keep a much larger reservation.
    fn is_ready(&self) -> bool {
        self.gaps.is_empty() && self.bytes.len() > self.bytes.capacity() / 16
    }

    /// Returns the encoded keys at the positions `items`, and frees the values that were loaded for them. All these
    /// values must be loaded. If `items` covers all keys, the page is empty afterwards.
    pub(crate) fn take(&mut self, items: Range<usize>) -> Encoded {
        let bytes = if items == (0..self.len()) {
            match std::mem::take(self) {
                page if page.is_ready() => page.bytes,
                page => page.copy(&items),
            }
        } else {
            let bytes = self.copy(&items);
            let gaps = self.gaps_in(&items);
            for kv in self.gaps[gaps].iter_mut().flat_map(|gap| &mut gap.kv) {
                self.loaded -= std::mem::take(kv).len();
            }
            bytes
        };
        Encoded {
            bytes,
            start: HEADROOM_BYTES,
        }
    }

    pub(crate) fn into_kvs(mut self) -> Vec<KeyValue> {
        let fields = Bytes::from(self.take(0..self.len()).bytes).slice(HEADROOM_BYTES..);
        let response = RangeResponse::decode(fields);
        response.expect("it was encoded here").kvs
    }
}

/// Reads an encoded `KeyValue` as the response shows it.
fn load_shown(view: &dyn View, at: Revision, keys_only: bool) -> tables::Result<Bytes> {
    if !keys_only {
        return record::load(view, at);
    }
    let mut kv = record::load_kv(view, at)?;
    kv.value.clear();
    Ok(kv.encode_to_vec().into())
}

/// Completes an encoded `RangeResponse`: adds the header and the other fields to the encoded keys.
pub(super) fn finish(mut keys: Encoded, tail: Tail<'_>) -> Encoded {
    if let Some(header) = tail.header {
        let length = header.encoded_len();
        let mut header_bytes = keys.before(2 + length);
        header_bytes.put_slice(&[HEADER, length as u8]);
        header.encode_raw(&mut header_bytes);
    }
    record::put_int(&mut keys.bytes, 3, i64::from(tail.more));
    record::put_int(&mut keys.bytes, 4, tail.count);
    keys
}

/// Wraps a `RangeResponse` in a `RangeStreamResponse`.
pub(super) fn into_chunk(mut response: Encoded) -> Encoded {
    let length = response.message().len() as u64;
    let mut field = response.before(1 + encoded_len_varint(length));
    field.put_u8(RANGE_RESPONSE);
    encode_varint(length, &mut field);
    response
}

impl Gap {
    fn loaded(&self) -> &Bytes {
        let kv = self.kv.as_ref();
        kv.expect("keys are loaded before they are shown")
    }
}

/// The fields of a `RangeResponse` other than its keys.
#[derive(Clone, Copy, Default)]
pub(super) struct Tail<'a> {
    pub(crate) header: Option<&'a ResponseHeader>,
    pub(crate) more: bool,
    pub(crate) count: i64,
}

impl Tail<'_> {
    /// The maximum encoded size of the fields after the keys.
    const LONGEST: usize = 13;
}
