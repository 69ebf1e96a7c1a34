//! RangeStream: the response of a Range, in chunks.
//!
//! Each chunk is a Range at the revision of the stream, which starts after the last key of the previous chunk. Between
//! two chunks, a stream holds no keys and no pin, so a slow client delays no compaction.

use kv_api::KeyRange;
use kv_api::encoded::Encoded;
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::{RangeRequest, ResponseHeader};
use kv_interfaces::tables::View;

use super::page::Tail;
use super::{RangeScan, Store, page};

/// The first chunk of a RangeStream has at most this many keys. The number is then doubled or halved to fit the size of
/// the values.
const FIRST_CHUNK: usize = 10;

/// The most bytes in a chunk of several keys, so that a large `--max-request-bytes` does not make every chunk large.
const MAX_CHUNK_BYTES: usize = 32 << 20;

pub struct Chunks {
    /// The Range for the next chunk. Its limit is the most keys in that chunk.
    request: RangeRequest,
    /// The running Range, from the first step of a chunk until the chunk is encoded.
    scan: Option<RangeScan>,
    current: i64,
    count: i64,
    /// True if the range has more keys than the request's limit.
    exceeds_limit: bool,
    /// The number of keys that remain to be sent.
    remaining: usize,
    done: bool,
    /// The most bytes in a chunk. A single key may exceed this limit.
    chunk_bytes: usize,
    max_request_bytes: usize,
}

impl Chunks {
    /// Starts a RangeStream. `request` has passed [`super::check_stream`].
    pub(crate) fn start(
        store: &Store,
        request: &RangeRequest,
        max_request_bytes: usize,
    ) -> Result<Chunks, ApiError> {
        let revision = store.revision_at(request.revision, store.revision())?;
        let range = KeyRange::new(&request.key, &request.range_end);
        let count = store.index.count(&range, revision) as i64;
        let shown = if request.count_only { 0 } else { count };
        let exceeds_limit = (1..shown).contains(&request.limit);

        Ok(Chunks {
            request: RangeRequest {
                revision,
                limit: FIRST_CHUNK as i64,
                sort_target: 0,
                ..request.clone()
            },
            scan: None,
            current: store.revision(),
            count,
            exceeds_limit,
            remaining: if exceeds_limit { request.limit } else { shown } as usize,
            done: false,
            chunk_bytes: MAX_CHUNK_BYTES.min(max_request_bytes.saturating_mul(FIRST_CHUNK)),
            max_request_bytes,
        })
    }

    /// Limits a chunk to about `bytes`. Returns the most memory that the stream then takes while it builds a chunk: the
    /// cached values, the loaded values, and the message.
    pub fn limit(&mut self, bytes: usize) -> usize {
        self.chunk_bytes = self.chunk_bytes.min(bytes);
        let all = self.remaining.saturating_mul(self.max_request_bytes);
        all.saturating_mul(2).min(3 * self.chunk_bytes)
    }

    /// The store's revision when the read began.
    pub fn began_at(&self) -> i64 {
        self.current
    }

    /// Returns true once the last chunk is encoded.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Finds keys for the next chunk. Returns true if it needs another step. Fails if the revision of the read was
    /// compacted.
    pub fn step(&mut self, store: &Store) -> Result<bool, ApiError> {
        let scan = match &mut self.scan {
            Some(scan) => scan,
            none => none.insert(RangeScan::start(store, &self.request)?),
        };
        // This ends the scan at the last key of the stream, and saves counting at an old revision.
        scan.count = Some(self.remaining as u64);
        Ok(scan.step(store)? && scan.bytes() <= self.chunk_bytes)
    }

    /// The number of values that must be loaded for the next chunk.
    pub fn missing(&self) -> usize {
        self.scan.as_ref().map_or(0, RangeScan::missing)
    }

    /// Encodes the next chunk as a `RangeStreamResponse`; the last one has `header`. Needs no lock. Fails if a snapshot
    /// has replaced the store and lacks a value.
    pub fn encode(&mut self, view: &dyn View, header: &ResponseHeader) -> Result<Encoded, Error> {
        let scan = self.scan.take().expect("a step precedes each chunk");
        let keys = scan.into_first(self.chunk_bytes, view)?;
        let sent = keys.len();
        self.remaining -= sent;
        self.done = self.remaining == 0;

        let tail = if self.done {
            Tail {
                header: Some(header),
                more: self.exceeds_limit,
                count: self.count,
            }
        } else {
            self.request.key = [&keys.last_key()?[..], &[0]].concat();
            Tail::default()
        };
        let chunk = page::into_chunk(page::finish(keys.into_encoded(), tail));

        // Double or halve the number of keys, to bring the size of the next chunk closer to `max_request_bytes`.
        self.request.limit = match chunk.message().len() {
            bytes if bytes < self.max_request_bytes / 2 => 2 * sent,
            bytes if bytes > self.max_request_bytes.saturating_mul(2) => (sent / 2).max(1),
            _ => sent,
        } as i64;
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {

    use kv_api::etcdserverpb::{RangeResponse, RangeStreamResponse};
    use prost::Message;

    use super::super::range::tests::{Bench, everything, sparse_history};
    use super::*;
    use crate::mvcc::Progress;

    const CHUNK_BYTES: usize = 1 << 12;

    fn header() -> ResponseHeader {
        ResponseHeader {
            revision: 7,
            ..ResponseHeader::default()
        }
    }

    fn next(chunks: &mut Chunks, store: &Store, view: &dyn View) -> RangeResponse {
        while chunks.step(store).expect("readable") {}
        next_found(chunks, view)
    }

    fn next_found(chunks: &mut Chunks, view: &dyn View) -> RangeResponse {
        let encoded = chunks.encode(view, &header());
        let encoded = encoded.expect("nothing is gone");
        let message = RangeStreamResponse::decode(encoded.message());
        let message = message.expect("a message");
        message.range_response.expect("a response")
    }

    fn collect(bench: &Bench, view: &dyn View, request: &RangeRequest) -> Vec<RangeResponse> {
        let mut chunks = Chunks::start(&bench.store, request, CHUNK_BYTES).expect("readable");
        let mut all = Vec::new();
        while !chunks.is_done() {
            all.push(next(&mut chunks, &bench.store, view));
        }
        all
    }

    #[test]
    fn chunks_add_up_to_the_response_of_a_range() {
        let bench = Bench::new(3000);
        let with = |limit, keys_only, count_only| RangeRequest {
            limit,
            keys_only,
            count_only,
            ..everything()
        };
        let nothing = RangeRequest {
            key: b"none".to_vec(),
            ..RangeRequest::default()
        };
        let requests = [
            everything(),
            with(0, true, false),
            with(0, false, true),
            with(5, false, false),
            with(10, false, false),
            with(700, false, false),
            with(3000, false, false),
            nothing,
        ];
        for request in requests {
            let chunks = collect(&bench, &bench.tables, &request);
            let whole = bench.store.range(&bench.tables, &request);
            let whole = whole.expect("readable");
            let (last, before) = chunks.split_last().expect("at least one");
            for chunk in before {
                assert!(chunk.header.is_none() && chunk.count == 0 && !chunk.more);
            }
            assert_eq!(last.header, Some(header()));
            let kvs: Vec<_> = chunks.iter().flat_map(|chunk| chunk.kvs.clone()).collect();
            assert_eq!(
                (kvs, last.count, last.more),
                (whole.kvs, whole.count, whole.more),
                "{request:?}"
            );
            assert_eq!(chunks.len() == 1, last.kvs.len() <= 10);
        }
    }

    #[test]
    fn stream_pauses_among_keys_that_did_not_exist_at_its_revision() {
        let (bench, old) = sparse_history();
        let with = |limit| RangeRequest {
            limit,
            ..old.clone()
        };
        let mut chunks = Chunks::start(&bench.store, &old, CHUNK_BYTES).expect("readable");
        chunks.request.limit = 96;
        assert!(chunks.step(&bench.store).expect("readable"));
        for request in [0, 95, 96, 97].map(with) {
            let chunks = collect(&bench, &bench.tables, &request);
            assert!(chunks.iter().all(|chunk| !chunk.kvs.is_empty()));
            let whole = bench.store.range(&bench.tables, &request);
            let whole = whole.expect("readable");
            let kvs: Vec<_> = chunks.iter().flat_map(|chunk| chunk.kvs.clone()).collect();
            let more = chunks.last().expect("at least one").more;
            assert_eq!((kvs, more), (whole.kvs, whole.more), "{request:?}");
        }
    }

    #[test]
    fn long_values_after_short_ones_do_not_make_a_chunk_long() {
        const LONG: usize = CHUNK_BYTES * 3 / 4;
        let mut bench = Bench::new(2000);
        bench.put(1500..1700, &[b'v'; LONG]);
        bench.put(std::iter::once(1800), &[b'v'; 5 * CHUNK_BYTES]);
        let everything = everything();
        let whole = bench.store.range(&bench.tables, &everything);
        let kvs = whole.expect("readable").kvs;
        let chunks = collect(&bench, &bench.tables, &everything);
        for chunk in &chunks {
            let bytes: usize = chunk.kvs.iter().map(Message::encoded_len).sum();
            assert!(
                chunk.kvs.len() == 1 || bytes <= FIRST_CHUNK * CHUNK_BYTES,
                "{bytes} bytes"
            );
        }
        assert!(chunks.into_iter().flat_map(|chunk| chunk.kvs).eq(kvs));
    }

    #[test]
    fn a_stream_ends_when_a_compaction_passes_it() {
        let mut bench = Bench::new(20);
        let mut chunks = Chunks::start(&bench.store, &everything(), 1 << 20).expect("readable");
        while chunks.step(&bench.store).expect("readable") {}
        bench.put_all(20, b"new");
        assert_eq!(bench.compact(), Progress::Held);
        let sent = next_found(&mut chunks, &bench.tables);
        assert_eq!(sent.kvs.len(), FIRST_CHUNK);
        assert_eq!(chunks.step(&bench.store), Err(ApiError::Compacted));
    }

    #[test]
    fn an_unread_stream_does_not_delay_compaction() {
        const KEYS: usize = 2000;
        let mut bench = Bench::new(KEYS / 2);
        bench.put(KEYS / 2..KEYS, &[b'v'; CHUNK_BYTES]);
        let chunks = Chunks::start(&bench.store, &everything(), CHUNK_BYTES);
        let mut chunks = chunks.expect("a stream");
        next(&mut chunks, &bench.store, &bench.tables);
        bench.put_all(KEYS, b"new");
        assert_eq!(bench.compact(), Progress::Done);
        assert_eq!(chunks.step(&bench.store), Err(ApiError::Compacted));
    }

    #[test]
    fn a_stream_ends_when_another_store_has_compacted_what_it_reads() {
        let mut bench = Bench::new(20);
        let mut chunks = Chunks::start(&bench.store, &everything(), 1 << 20).expect("readable");
        while chunks.step(&bench.store).expect("readable") {}
        bench.put_all(20, b"new");
        bench.exchange();
        assert_eq!(bench.compact(), Progress::Done);
        let sent = chunks.encode(&bench.tables, &header());
        assert!(matches!(sent, Err(Error::Api(ApiError::Compacted))));
        assert_eq!(chunks.step(&bench.store), Err(ApiError::Compacted));
    }
}
