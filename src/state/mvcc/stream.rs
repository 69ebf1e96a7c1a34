//! RangeStream: the response of a Range, in chunks.
//!
//! Keys are found in steps under the store's lock. Values that are not cached are loaded without the lock. The values
//! of adjacent keys are scattered over the tables, so the missing values of many chunks are read ahead together, in
//! revision order.

use std::ops::{ControlFlow, Range};

use kv_api::KeyRange;
use kv_api::encoded::{Encoded, LONGEST_BYTES, too_long};
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::{RangeRequest, ResponseHeader};
use kv_base::tables;
use kv_base::tables::View;

use super::index::Version;
use super::page::{Page, Tail};
use super::pin::Pin;
use super::range::{STEP_BYTES, STEP_KEYS};
use super::{Store, page};

/// The first chunk of a RangeStream has at most this many keys. The number is then doubled or halved to fit the size of
/// the values.
const FIRST_CHUNK: usize = 10;

/// A RangeStream reads at most this many bytes of keys and values ahead of the chunk that it sends. Reading ahead lets
/// it load scattered values in revision order.
const AHEAD_BYTES: usize = 32 << 20;

pub struct Chunks {
    range: KeyRange,
    revision: i64,
    current: i64,
    count: i64,
    /// True if the range has more keys than the request's limit.
    exceeds_limit: bool,
    /// How many more keys of the response are to be found.
    remaining: usize,
    /// The key at which the next step begins; `None` at the end of the range.
    next: Option<Vec<u8>>,
    /// The current batch of keys from the index, and how many of them were already sent to the client.
    found: Page,
    sent: usize,
    done: bool,
    /// The maximum number of keys in the next chunk, and of bytes in any chunk. A single key may exceed the byte limit.
    chunk_keys: usize,
    chunk_bytes: usize,
    ahead_bytes: usize,
    max_request_bytes: usize,
    all_keys: usize,
    all_bytes: usize,
    keys_only: bool,
    /// Protects the records of a chunk from compaction, from the time its keys are found until it is encoded.
    pin: Option<Pin>,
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
        let walk = count > 0 && !request.count_only;
        let exceeds_limit = walk && (1..count).contains(&request.limit);
        Ok(Chunks {
            next: walk.then(|| range.start.clone()),
            range,
            revision,
            current: store.revision(),
            count,
            exceeds_limit,
            remaining: if exceeds_limit {
                request.limit as usize
            } else {
                count as usize
            },
            found: Page::default(),
            sent: 0,
            done: false,
            // A negative limit means no limit, and the whole response is sent as one message.
            chunk_keys: if request.limit < 0 {
                usize::MAX
            } else {
                FIRST_CHUNK
            },
            chunk_bytes: max_request_bytes
                .saturating_mul(FIRST_CHUNK)
                .min(AHEAD_BYTES),
            ahead_bytes: match request.limit {
                ..0 => LONGEST_BYTES,
                _ => AHEAD_BYTES,
            },
            max_request_bytes,
            all_keys: 0,
            all_bytes: 0,
            keys_only: request.keys_only,
            pin: None,
        })
    }

    /// Limits a chunk, and the keys that are read ahead, to about `bytes` each. Returns the most memory that the stream
    /// then takes while it builds a chunk.
    pub fn limit(&mut self, bytes: usize) -> usize {
        self.ahead_bytes = self.ahead_bytes.min(bytes);
        self.chunk_bytes = self.chunk_bytes.min(bytes);
        let keys = self.next.as_ref().map_or(0, |_| self.remaining);
        let all = keys.saturating_mul(self.max_request_bytes);
        let most = self.ahead_bytes + 2 * self.chunk_bytes;
        most.min(all.saturating_mul(2))
    }

    /// The store's revision when the read began.
    pub fn began_at(&self) -> i64 {
        self.current
    }

    /// Returns true once the last chunk is encoded.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Finds further keys if the next chunk needs them. Returns true if it needs another step. Fails if the revision of
    /// the read was compacted.
    pub(crate) fn step(&mut self, store: &Store) -> Result<bool, ApiError> {
        self.hold(store)?;
        if self.sent > 0 {
            let unsent = self.found.len() - self.sent;
            if unsent >= self.chunk_keys || self.next.is_none() || self.remaining == 0 {
                return Ok(false);
            }
            self.found.forget_first(self.sent);
            self.sent = 0;
        }
        let Some(from) = self.next.take() else {
            return Ok(false);
        };
        store.revision_at(self.revision, store.revision())?;
        let range = KeyRange {
            start: from,
            end: self.range.end.clone(),
        };
        let wanted = (self.wanted() - self.found.len()).min(self.remaining);
        let most = self.found.len() + wanted;
        let most_bytes = self.found.bytes() + STEP_BYTES;
        let before = self.found.len();
        let (found, next) = (&mut self.found, &mut self.next);
        let mut visited = 0;
        let mut visit = |key: &[u8], version: Version, handle| {
            if visited >= STEP_KEYS || found.len() >= most || found.bytes() >= most_bytes {
                *next = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            visited += 1;
            if version.is_tombstone() {
                return ControlFlow::Continue(());
            }
            let value = if self.keys_only {
                store.cache.lease(handle).map(|lease| (lease, &[][..]))
            } else {
                store.cache.get(handle)
            };
            found.push(key, version, value);
            ControlFlow::Continue(())
        };
        store.index.walk_stepwise(&range, self.revision, &mut visit);
        debug_assert!(
            self.found.len() - before <= STEP_KEYS,
            "a step holds the lock for a bounded time"
        );
        self.remaining -= self.found.len() - before;
        self.hold(store)?;
        let more = self.next.is_some() && self.remaining > 0 && self.wants_more();
        if before == 0 && more {
            self.found.expect(self.wanted());
        }
        Ok(more)
    }

    /// Pins the revision while values remain to be loaded. Fails if the revision is already compacted.
    fn hold(&mut self, store: &Store) -> Result<(), ApiError> {
        // If a snapshot has replaced the store, the new one needs its own pin.
        self.pin.take_if(|pin| pin.is_void());
        if self.found.missing() > 0 && self.pin.is_none() {
            store.revision_at(self.revision, store.revision())?;
            self.pin = Some(store.pin(self.revision));
        }
        Ok(())
    }

    /// The number of keys to find before the next chunk is sent. Normally this is one chunk. If values must be loaded,
    /// the stream reads ahead: as many keys as it has sent so far, if they fit in `ahead_bytes`.
    fn wanted(&self) -> usize {
        if self.found.missing() == 0 {
            return self.chunk_keys;
        }
        let average = self.all_bytes / self.all_keys.max(1);
        let fitting = self.ahead_bytes / average.max(1);
        self.chunk_keys.max(self.all_keys.min(fitting))
    }

    /// Returns true if more keys should be read from the index before the next chunk is sent: the keys found so far are
    /// below both the wanted count and the byte limit.
    fn wants_more(&self) -> bool {
        let bytes = match self.found.missing() {
            _ if self.is_whole() => usize::MAX,
            0 => self.chunk_bytes,
            _ => self.ahead_bytes,
        };
        self.found.len() < self.wanted() && self.found.bytes() < bytes
    }

    /// Returns true if the whole response must be sent as one message.
    fn is_whole(&self) -> bool {
        self.chunk_keys == usize::MAX
    }

    /// The bytes of keys and values that were read ahead for later chunks.
    pub fn ahead(&self) -> usize {
        self.found.held()
    }

    /// The number of values that must be loaded for the next chunk.
    pub fn missing(&self) -> usize {
        self.found.missing()
    }

    /// Encodes the next chunk as a `RangeStreamResponse`; the last one has `header`. Needs no lock. Fails if a snapshot
    /// has replaced the store and lacks a value, or if all keys must be in one message and do not fit.
    pub fn encode(&mut self, view: &dyn View, header: &ResponseHeader) -> Result<Encoded, Error> {
        let (begin, all) = (self.sent, self.found.len());
        let aim = begin.saturating_add(self.chunk_keys).min(all);
        let loaded = self.load(begin..aim, view);
        let end = loaded.map_err(|fault| Pin::explain(self.pin.as_ref(), view, fault))?;
        if end < aim && self.is_whole() {
            let status = too_long(self.ahead_bytes + 1);
            return Err(Error::Status(Box::new(status)));
        }
        // Release the pin: a client may read this chunk arbitrarily slowly, and compaction must not wait for it.
        self.pin = None;
        self.done = end == all && (self.next.is_none() || self.remaining == 0);
        let tail = if self.done {
            Tail {
                header: Some(header),
                more: self.exceeds_limit,
                count: self.count,
            }
        } else {
            Tail::default()
        };
        let chunk = page::into_chunk(page::finish(self.found.take(begin..end), tail));
        let size = chunk.message().len();
        // If the chunk took all keys that were read from the index, `found` is empty now, and the count restarts at 0.
        self.sent = end.min(self.found.len());
        self.all_keys += end - begin;
        debug_assert!(
            self.all_keys as i64 <= self.count,
            "the count includes all sent keys"
        );
        self.all_bytes += size;
        if end < aim {
            self.chunk_keys = end - begin;
        }
        self.adapt(size);
        Ok(chunk)
    }

    /// Doubles or halves the number of keys in the next chunk, to bring its size closer to `max_request_bytes`.
    fn adapt(&mut self, sent: usize) {
        if sent < self.max_request_bytes / 2 {
            // Stop at the number of keys, because `usize::MAX` would request a single message.
            self.chunk_keys = self.chunk_keys.saturating_mul(2).min(self.count as usize);
        } else if sent > self.max_request_bytes.saturating_mul(2) {
            self.chunk_keys = (self.chunk_keys / 2).max(1);
        }
    }

    /// Loads the values of the next chunk from disk. `aim` is the range of indexes into the found keys that the chunk
    /// should cover. For the first chunk, also reads ahead for later chunks, within the limit `ahead_bytes`.
    ///
    /// Returns the index at which the chunk ends. It is less than `aim.end` if the values exceed the size limit.
    fn load(&mut self, aim: Range<usize>, view: &dyn View) -> tables::Result<usize> {
        let (all, is_whole) = (self.found.len(), self.is_whole());
        let (found, keys_only) = (&mut self.found, self.keys_only);
        if aim.start == 0 {
            let room = self.ahead_bytes.saturating_sub(found.held());
            found.load(0..all, |bytes| bytes > room, view, keys_only)?;
        }
        match is_whole {
            true if found.missing() > 0 => Ok(aim.start),
            true => Ok(aim.end),
            false => found.load_first(aim, self.chunk_bytes, view, keys_only),
        }
    }
}

#[cfg(test)]
mod tests {

    use kv_api::etcdserverpb::{RangeResponse, RangeStreamResponse};
    use prost::Message;

    use super::super::range::tests::{Bench, Counted, everything, sparse_history};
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
            with(-1, false, false),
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
            assert_eq!(chunks.len() == 1, request.limit < 0 || last.kvs.len() <= 10);
        }
    }

    #[test]
    fn stream_pauses_among_keys_that_did_not_exist_at_its_revision() {
        let (bench, old) = sparse_history();
        let with = |limit| RangeRequest {
            limit,
            ..old.clone()
        };
        let mut chunks = Chunks::start(&bench.store, &with(-1), CHUNK_BYTES).expect("readable");
        assert!(chunks.step(&bench.store).expect("readable"));
        for request in [-1, 0, 95, 96, 97].map(with) {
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
        let all: usize = kvs.iter().map(Message::encoded_len).sum();
        for ahead_bytes in [AHEAD_BYTES, 10_000] {
            let chunks = Chunks::start(&bench.store, &everything, CHUNK_BYTES);
            let mut chunks = chunks.expect("a stream");
            chunks.ahead_bytes = ahead_bytes;
            let (mut sent, mut unsent) = (Vec::new(), all);
            while !chunks.is_done() {
                let chunk = next(&mut chunks, &bench.store, &bench.tables);
                let bytes: usize = chunk.kvs.iter().map(Message::encoded_len).sum();
                let is_one = chunk.kvs.len() == 1;
                assert!(
                    is_one || bytes <= FIRST_CHUNK * CHUNK_BYTES,
                    "{bytes} bytes"
                );
                // Sent keys are freed, and the read-ahead stays near its limit.
                unsent -= bytes;
                let ahead = chunks.ahead();
                assert!(ahead <= unsent + 100, "{ahead} of {unsent} bytes");
                assert!(ahead < ahead_bytes + all / 4, "{ahead} bytes");
                sent.extend(chunk.kvs);
            }
            assert_eq!(sent, kvs);
        }
    }

    #[test]
    fn many_short_chunks_do_not_turn_a_stream_into_a_single_message() {
        let bench = Bench::new(20);
        let mut chunks = Chunks::start(&bench.store, &everything(), CHUNK_BYTES).expect("a stream");
        for _ in 0..usize::BITS {
            chunks.adapt(1);
        }
        assert!(!chunks.is_whole());
    }

    #[test]
    fn a_single_message_fails_before_it_exceeds_the_limit() {
        let bench = Bench::new(1000);
        let request = RangeRequest {
            limit: -1,
            ..everything()
        };
        let mut chunks = Chunks::start(&bench.store, &request, CHUNK_BYTES).expect("a stream");
        chunks.ahead_bytes = 1000;
        while chunks.step(&bench.store).expect("readable") {}
        match chunks.encode(&bench.tables, &header()) {
            Err(Error::Status(status)) => {
                assert!(status.message().contains("message larger than max"));
            }
            other => panic!("{:?}", other.map(|encoded| encoded.bytes.len())),
        }
        assert!(chunks.ahead() < 1200, "{} bytes are read", chunks.ahead());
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
        chunks.ahead_bytes = 10_000;
        // Read chunks until the read-ahead cannot load all its values. That happens when they are longer than the
        // earlier ones.
        while chunks.missing() == 0 {
            assert!(!chunks.is_done(), "everything was read ahead");
            next(&mut chunks, &bench.store, &bench.tables);
        }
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

    #[test]
    fn values_written_in_any_order_are_read_in_few_passes() {
        const KEYS: usize = 20_000;
        let mut bench = Bench::new(0);
        bench.put((0..KEYS).map(|i| i * 7919 % KEYS), b"old");
        let view = Counted::new(&bench.tables);
        let chunks = collect(&bench, &view, &everything());
        let sent: usize = chunks.iter().map(|chunk| chunk.kvs.len()).sum();
        assert_eq!(sent, KEYS);
        assert!(chunks.len() > 50, "{} chunks", chunks.len());
        let passes = view.passes.get();
        assert!(passes < 15, "{passes} passes for {} chunks", chunks.len());
    }
}
