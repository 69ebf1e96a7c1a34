//! The keys of a range response, as encoded `KeyValue`s.
//!
//! A key with a cached value is encoded once, while the store is locked. A key whose value is not cached leaves a gap.
//! Gaps are filled later without the lock, in revision order, which is their order on disk. A record has
//! exactly the bytes that the response needs, unless the request has `keys_only`.

use bytes::{BufMut, Bytes};
use kv_api::encoded::Encoded;
use kv_api::etcdserverpb::{RangeResponse, ResponseHeader};
use kv_api::mvccpb::KeyValue;
use kv_interfaces::tables::{Records, View};
use kv_interfaces::{Fault, tables};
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
        if self.missing() > 0 {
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

    /// The number of keys whose values were not cached.
    pub(crate) fn missing(&self) -> usize {
        self.gaps.len()
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.gaps.iter().all(|gap| gap.kv.is_some())
    }

    fn start(&self, item: usize) -> usize {
        match item.checked_sub(1) {
            None => HEADROOM_BYTES.min(self.bytes.len()),
            Some(before) => self.ends[before],
        }
    }

    pub(crate) fn truncate(&mut self, length: usize) {
        if length < self.len() {
            self.bytes.truncate(self.start(length));
            self.ends.truncate(length);
            self.gaps.retain(|gap| gap.item < length);
        }
    }

    /// Loads the uncached values from disk, until `is_enough` returns true for the bytes loaded so far. `is_enough` is
    /// called before each value, and after the last one.
    pub(crate) fn load(
        &mut self,
        mut is_enough: impl FnMut(usize) -> bool,
        view: &dyn View,
        keys_only: bool,
    ) -> tables::Result<()> {
        if self.gaps.is_empty() {
            return Ok(());
        }

        let mut missing: Vec<_> = self.gaps.iter().map(|gap| gap.at).zip(0usize..).collect();
        missing.sort_unstable();

        let mut records = view.records();
        let mut loaded = 0;
        for (_, gap) in missing {
            if is_enough(loaded) {
                return Ok(());
            }
            loaded += self.gaps[gap].load(&mut records, keys_only)?;
        }
        is_enough(loaded);
        Ok(())
    }

    /// Loads the uncached values in key order, and removes the keys that exceed `most` bytes. The first key stays.
    pub(crate) fn load_first(
        &mut self,
        most: usize,
        view: &dyn View,
        keys_only: bool,
    ) -> tables::Result<()> {
        let mut records = view.records();
        let mut gaps = self.gaps.iter_mut().peekable();
        let mut loaded = 0;

        for (item, end) in self.ends.iter().enumerate() {
            if let Some(gap) = gaps.next_if(|gap| gap.item == item) {
                loaded += gap.load(&mut records, keys_only)?;
            }
            let bytes_so_far = end - HEADROOM_BYTES + loaded;
            if bytes_so_far > most && item > 0 {
                self.truncate(item);
                break;
            }
        }
        Ok(())
    }

    /// Returns the last key of a page that is loaded and not empty.
    pub(crate) fn last_key(&self) -> tables::Result<Bytes> {
        let last = self.len() - 1;
        let kv = match self.gaps.last().filter(|gap| gap.item == last) {
            Some(gap) => KeyValue::decode(gap.loaded().clone()),
            None => KeyValue::decode_length_delimited(&self.bytes[self.start(last) + 1..]),
        };
        let kv = kv.map_err(|_| Fault::damaged("revisions", "a record does not decode"))?;
        Ok(kv.key)
    }

    /// Returns the encoded keys, after [`HEADROOM_BYTES`] unused bytes. All values must be loaded.
    pub(crate) fn into_encoded(self) -> Encoded {
        // A response is charged only its length, so it must not keep a much larger reservation.
        let is_ready = self.gaps.is_empty() && self.bytes.len() > self.bytes.capacity() / 16;
        Encoded {
            bytes: if is_ready { self.bytes } else { self.copy() },
            start: HEADROOM_BYTES,
        }
    }

    /// Copies the encoded keys, and fills the gaps. Leaves capacity for a [`Tail`].
    fn copy(&self) -> Vec<u8> {
        let field = |length: usize| 1 + encoded_len_varint(length as u64) + length;
        let loaded: usize = self.gaps.iter().map(|gap| field(gap.loaded().len())).sum();
        let mut out =
            Vec::with_capacity(self.bytes.len().max(HEADROOM_BYTES) + loaded + Tail::LONGEST);
        out.resize(HEADROOM_BYTES, 0);

        let mut from = self.start(0);
        for gap in &self.gaps {
            let to = self.start(gap.item);
            out.extend_from_slice(&self.bytes[from..to]);
            from = to;
            let kv = gap.loaded();
            out.push(KVS);
            encode_varint(kv.len() as u64, &mut out);
            out.extend_from_slice(kv);
        }
        out.extend_from_slice(&self.bytes[from..]);
        out
    }

    pub(crate) fn into_kvs(self) -> Vec<KeyValue> {
        let fields = Bytes::from(self.into_encoded().bytes).slice(HEADROOM_BYTES..);
        let response = RangeResponse::decode(fields);
        response.expect("it was encoded here").kvs
    }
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
    /// Reads the `KeyValue` as the response shows it, and returns its encoded size.
    fn load(&mut self, records: &mut Records<'_>, keys_only: bool) -> tables::Result<usize> {
        let mut kv = record::load(records, self.at)?;
        if keys_only {
            let mut key = record::decode_kv(self.at, kv)?;
            key.value.clear();
            kv = key.encode_to_vec().into();
        }
        Ok(self.kv.insert(kv).len())
    }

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
