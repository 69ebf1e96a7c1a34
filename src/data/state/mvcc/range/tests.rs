//! Tests of ranges that are read in steps, with fixed and with random requests.

use std::cell::Cell;

use bytes::Bytes;
use kv_api::etcdserverpb::PutRequest;
use kv_api::kvpb::Origin;
use kv_interfaces::tables;
use kv_interfaces::tables::{Batch, Memory, Pair, ScanLimit, Table};
use prost::Message;

use super::*;
use crate::mvcc::{Lookup, Progress, record};

pub(crate) struct Bench {
    pub(crate) tables: Memory,
    pub(crate) store: Store,
}

impl Bench {
    /// A store of `keys` keys with the value `old`, none of which is cached.
    pub(crate) fn new(keys: usize) -> Bench {
        Bench::caching(0, keys)
    }

    /// Like [`Bench::new`], with a value cache of `bytes`.
    pub(crate) fn caching(bytes: usize, keys: usize) -> Bench {
        let tables = Memory::default();
        let store = Store::restore(&tables, bytes).expect("an empty store");
        let mut bench = Bench { tables, store };
        bench.put_all(keys, b"old");
        bench
    }

    pub(crate) fn put_all(&mut self, keys: usize, value: &[u8]) {
        self.put(0..keys, value);
    }

    pub(crate) fn put(&mut self, keys: impl Iterator<Item = usize>, value: &[u8]) {
        let mut batch = Batch::default();
        for key in keys {
            let request = PutRequest {
                key: format!("{key:06}").into_bytes(),
                value: value.to_vec(),
                ..PutRequest::default()
            };
            let origin = Origin::default();
            let put = self
                .store
                .put(&mut batch, &request, &|_| false, &origin, None);
            put.expect("nothing refuses it");
        }
        self.tables.commit(&batch);
    }

    /// Damages the first record of a revision.
    pub(crate) fn damage(&self, revision: i64) {
        let mut damage = Batch::default();
        let key = record::first_key(revision).to_vec();
        damage.put(Table::Revisions, key, Bytes::new());
        self.tables.commit(&damage);
    }

    /// Replaces the store, as a snapshot does.
    pub(crate) fn exchange(&mut self) {
        self.store.void_pins();
        self.store = Store::restore(&self.tables, 0).expect("sound tables");
    }

    pub(crate) fn compact(&mut self) -> Progress {
        let mut batch = Batch::default();
        let now = self.store.revision();
        self.store.compact(&mut batch, now).expect("a new revision");
        self.tables.commit(&batch);
        loop {
            let (batch, progress) = self.store.compact_slice();
            self.tables.commit(&batch);
            if progress != Progress::More {
                return progress;
            }
        }
    }
}

pub(crate) fn everything() -> RangeRequest {
    RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..RangeRequest::default()
    }
}

/// Returns a store of 48,000 keys, and a request for a revision at which only 96 evenly spread keys existed.
pub(crate) fn sparse_history() -> (Bench, RangeRequest) {
    let mut bench = Bench::new(0);
    bench.put((0..48_000).step_by(500), b"old");
    let request = RangeRequest {
        revision: bench.store.revision(),
        ..everything()
    };
    bench.put_all(48_000, b"new");
    (bench, request)
}

#[test]
fn range_pauses_among_keys_that_did_not_exist_at_its_revision() {
    let (bench, request) = sparse_history();
    let mut scan = RangeScan::start(&bench.store, &request).expect("readable");
    assert!(scan.step(&bench.store).expect("readable"));
    while scan.step(&bench.store).expect("readable") {}
    let found = scan.finish(&bench.tables).expect("readable");
    let kvs = found.into_response().kvs;
    assert_eq!(kvs.len(), 96);
    assert!(kvs.iter().all(|kv| kv.value == "old"));
}

#[test]
fn response_does_not_keep_a_wrong_estimate_of_its_size() {
    let mut bench = Bench::caching(256 << 20, 20_000);
    bench.put(0..4, &vec![0; 300_000]);
    for min_mod_revision in [0, bench.store.revision() - 3] {
        let request = RangeRequest {
            min_mod_revision,
            ..everything()
        };
        let mut scan = RangeScan::start(&bench.store, &request).expect("readable");
        while scan.step(&bench.store).expect("readable") {}
        assert_eq!(scan.page.missing(), 0, "all values are cached");
        let found = scan.finish(&bench.tables).expect("readable");
        let bytes = found.into_encoded(&ResponseHeader::default()).bytes;
        assert!(bytes.capacity() < 16 * bytes.len(), "{}", bytes.capacity());
    }
}

#[test]
fn a_read_at_the_compacted_revision_does_not_delay_the_compaction() {
    let mut bench = Bench::new(5000);
    bench.put_all(5000, b"new");
    let _pin = bench.store.pin(bench.store.revision());
    assert_eq!(bench.compact(), Progress::Done);
}

#[test]
fn a_pinned_previous_value_survives_a_compaction() {
    let mut bench = Bench::new(1);
    let before = bench.store.revision();
    let _pin = bench.store.pin(before);
    bench.put_all(1, b"new");
    assert_eq!(bench.compact(), Progress::Held);
    let events = bench.store.end_entry();
    let found = bench.store.find_previous(&events[1]).expect("it is pinned");
    let read = found.load(&bench.tables);
    assert_eq!(read.expect("a record").value, "old");
}

#[test]
fn history_lacks_only_the_damaged_revision() {
    const DAMAGED: i64 = 7;
    let bench = Bench::new(10);
    bench.damage(DAMAGED);
    let (mut found, mut damaged, mut next) = (Vec::new(), Vec::new(), 2);
    while next <= bench.store.revision() {
        let mut past = bench.store.past(next, i64::MAX).expect("not compacted");
        match past.read(&bench.tables, usize::MAX, usize::MAX) {
            Ok(read) => {
                let (events, after) = read.expect("the same store");
                found.extend(events.iter().map(|event| event.revision()));
                next = after;
            }
            Err(fault) => {
                assert!(fault.is_damage(), "{fault}");
                damaged.push(next);
                next += 1;
            }
        }
    }
    assert_eq!(found, [2, 3, 4, 5, 6, 8, 9, 10, 11]);
    assert_eq!(damaged, [DAMAGED]);
}

#[test]
fn a_previous_value_is_cached_until_it_is_evicted() {
    const CACHE_BYTES: usize = 16 << 10;
    for is_exchanged in [false, true] {
        let mut bench = Bench::caching(CACHE_BYTES, 1);
        bench.put_all(1, b"new");
        let events = bench.store.end_entry();
        let before = |store: &Store| match store.find_previous(&events[1]) {
            Some(Lookup::Cached(kv)) => Some(kv.value),
            _ => None,
        };
        assert_eq!(before(&bench.store).expect("cached"), "old");
        if is_exchanged {
            // The first value in the new store gets the same cache handle as the old value had in the replaced store.
            let store = Store::restore(&bench.tables, CACHE_BYTES);
            bench.store = store.expect("sound tables");
            bench.put(1..3, b"others");
        } else {
            bench.put(1..1000, &[7; 100]);
        }
        assert_eq!(before(&bench.store), None);
    }
}

#[test]
fn a_range_that_has_begun_sees_its_revision_to_the_end() {
    const KEYS: usize = 2 * STEP_KEYS + 10;
    // The store changes before the first, second or third step, or before the values are loaded.
    for changed_before in 0..4 {
        let mut bench = Bench::new(KEYS);
        let mut scan = RangeScan::start(&bench.store, &everything()).expect("readable");
        let mut more = true;
        for step in 0..4 {
            if step == changed_before {
                bench.put_all(KEYS, b"new");
                assert_eq!(bench.compact(), Progress::Held);
            }
            assert!(more || step == 3);
            more = more && scan.step(&bench.store).expect("readable");
        }
        let found = scan.finish(&bench.tables).expect("nothing is gone");
        let response = found.into_response();
        assert_eq!(response.kvs.len(), KEYS);
        assert!(response.kvs.iter().all(|kv| kv.value == "old"));
        assert_eq!(response.header, header(KEYS as i64 + 1));
        let (_, progress) = bench.store.compact_slice();
        assert_eq!(progress, Progress::More);
    }
}

#[test]
fn a_range_continues_after_a_snapshot_unless_it_is_compacted() {
    const KEYS: usize = 2 * STEP_KEYS + 10;
    let begin = |steps: usize| {
        let mut bench = Bench::new(KEYS);
        let mut scan = RangeScan::start(&bench.store, &everything()).expect("readable");
        for _ in 0..steps {
            scan.step(&bench.store).expect("readable");
        }
        bench.put_all(KEYS, b"new");
        bench.exchange();
        (bench, scan)
    };
    let (mut bench, mut scan) = begin(1);
    while scan.step(&bench.store).expect("the same history") {}
    assert_eq!(bench.compact(), Progress::Held);
    let found = scan.finish(&bench.tables).expect("nothing is gone");
    let kvs = found.into_response().kvs;
    assert_eq!(kvs.len(), KEYS);
    assert!(kvs.iter().all(|kv| kv.value == "old"));

    let (mut bench, mut scan) = begin(1);
    assert_eq!(bench.compact(), Progress::Done);
    assert_eq!(scan.step(&bench.store), Err(ApiError::Compacted));

    let (mut bench, scan) = begin(3);
    assert_eq!(bench.compact(), Progress::Done);
    let found = scan.finish(&bench.tables).map(Found::into_response);
    assert!(matches!(found, Err(Error::Api(ApiError::Compacted))));
}

#[test]
fn direct_encoding_equals_the_encoded_response() {
    for cache_bytes in [0, 8 << 10, 1 << 20] {
        let mut bench = Bench::caching(cache_bytes, 3000);
        bench.put((0..3000).filter(|key| key % 7 == 0), b"newer");
        bench.put((0..3000).filter(|key| key % 100 == 99), b"");
        check_encoding(&bench);
    }
}

fn check_encoding(bench: &Bench) {
    let requests = [
        everything(),
        RangeRequest {
            limit: 10,
            ..everything()
        },
        RangeRequest {
            keys_only: true,
            ..everything()
        },
        RangeRequest {
            count_only: true,
            ..everything()
        },
        RangeRequest {
            key: b"none".to_vec(),
            ..RangeRequest::default()
        },
        RangeRequest {
            limit: 10,
            max_mod_revision: 2000,
            ..everything()
        },
        RangeRequest {
            limit: 3,
            sort_target: SortTarget::Mod.into(),
            sort_order: SortOrder::Descend.into(),
            ..everything()
        },
        RangeRequest {
            keys_only: true,
            sort_target: SortTarget::Value.into(),
            sort_order: SortOrder::Descend.into(),
            ..everything()
        },
    ];
    let told = ResponseHeader {
        cluster_id: 7,
        revision: 9,
        ..ResponseHeader::default()
    };
    for request in requests {
        let read = || {
            let mut scan = RangeScan::start(&bench.store, &request).expect("readable");
            while scan.step(&bench.store).expect("readable") {}
            scan.finish(&bench.tables).expect("nothing is gone")
        };
        let encoded = read().into_encoded(&told);
        let mut response = read().into_response();
        response.header = Some(told);
        assert_eq!(encoded.message(), response.encode_to_vec(), "{request:?}");
        for kv in &response.kvs {
            let key = std::str::from_utf8(&kv.key).expect("a number");
            let value = match key.parse::<usize>().expect("a number") {
                _ if request.keys_only => "",
                key if key % 100 == 99 => "",
                key if key % 7 == 0 => "newer",
                _ => "old",
            };
            assert_eq!(kv.value, value, "{key} of {request:?}");
        }
    }
}

#[test]
fn sorting_many_keys_counts_as_work_despite_a_limit() {
    const KEYS: usize = 10_000;
    let bench = Bench::new(KEYS);
    let missing = |target: SortTarget| {
        let request = RangeRequest {
            limit: 1,
            sort_target: target.into(),
            ..everything()
        };
        let mut scan = RangeScan::start(&bench.store, &request).expect("readable");
        while scan.step(&bench.store).expect("readable") {}
        scan.missing()
    };
    assert_eq!(missing(SortTarget::Key), 1);
    assert!(missing(SortTarget::Mod) > KEYS / SORTED_PER_VALUE);
    assert!(missing(SortTarget::Value) > KEYS);
}

#[test]
fn large_cached_value_is_announced_before_it_is_copied() {
    const VALUE: &[u8] = &[7; MAX_UNRESERVED_BYTES + 1];
    let request = RangeRequest {
        key: b"000000".to_vec(),
        ..RangeRequest::default()
    };
    for is_overwritten in [false, true] {
        let mut bench = Bench::caching(32 << 20, 0);
        bench.put_all(2, VALUE);
        let mut scan = RangeScan::start(&bench.store, &request).expect("readable");
        let announced = scan.bytes();
        assert!(scan.keys() == 0 && !scan.has_steps());
        bench.put_all(usize::from(is_overwritten), b"new");
        assert!(!scan.step(&bench.store).expect("readable"));
        assert!(scan.bytes() <= announced);
        let found = scan.finish(&bench.tables).expect("readable");
        let response = found.into_response();
        assert_eq!((response.count, response.kvs.len()), (1, 1));
        assert_eq!(&response.kvs[0].value[..], VALUE);
    }
}

#[test]
fn a_single_key_that_is_found_stays_readable() {
    let mut bench = Bench::new(1);
    let request = RangeRequest {
        key: b"000000".to_vec(),
        ..RangeRequest::default()
    };
    let scan = RangeScan::start(&bench.store, &request).expect("readable");
    bench.put_all(1, b"new");
    assert_eq!(bench.compact(), Progress::Held);
    let found = scan.finish(&bench.tables).expect("nothing is gone");
    let response = found.into_response();
    assert_eq!(response.kvs[0].value, "old");
}

/// Counts the records that are read.
pub(crate) struct Counted<'a> {
    tables: &'a dyn View,
    pub(crate) reads: Cell<usize>,
}

impl Counted<'_> {
    pub(crate) fn new(tables: &dyn View) -> Counted<'_> {
        Counted {
            tables,
            reads: Cell::default(),
        }
    }
}

impl View for Counted<'_> {
    fn get(&self, table: Table, key: &[u8]) -> tables::Result<Option<Bytes>> {
        self.reads.update(|reads| reads + 1);
        self.tables.get(table, key)
    }

    fn scan_page(
        &self,
        _table: Table,
        _from: &[u8],
        _to: Option<&[u8]>,
        _budget: ScanLimit,
    ) -> tables::Result<Vec<Pair>> {
        unreachable!("values are read one by one")
    }
}

#[test]
fn loading_stops_when_the_response_is_too_large() {
    const KEYS: usize = 400;
    let mut bench = Bench::new(0);
    bench.put_all(KEYS, &[b'v'; 1000]);
    let read = |target: SortTarget, limit: i64| {
        let request = RangeRequest {
            limit,
            sort_target: target.into(),
            ..everything()
        };
        let mut scan = RangeScan::start(&bench.store, &request).expect("readable");
        while scan.step(&bench.store).expect("readable") {}
        scan.longest = 20_000;
        let view = Counted::new(&bench.tables);
        let found = scan.finish(&view).map(Found::into_response);
        (found, view.reads.get())
    };
    for target in [SortTarget::Key, SortTarget::Version, SortTarget::Value] {
        let (found, reads) = read(target, 0);
        match found {
            Err(Error::Status(status)) => {
                assert!(status.message().contains("message larger than max"));
            }
            other => panic!("{target:?}: {other:?}"),
        }
        assert!(reads < 30, "{target:?}: {reads} reads");
        let (found, _) = read(target, 10);
        assert_eq!(found.expect("short enough").kvs.len(), 10, "{target:?}");
    }
}

#[test]
fn history_ends_before_a_revision_that_does_not_fit_into_memory() {
    let bench = Bench::new(10);
    let read = |memory| {
        let past = bench.store.past(2, i64::MAX).expect("not compacted");
        let read = past
            .within(memory)
            .read(&bench.tables, usize::MAX, usize::MAX);
        let (events, next) = read.expect("readable").expect("the same store");
        assert_eq!(events.len() as i64, next - 2);
        next
    };
    assert_eq!(read(0), 2);
    assert!((3..12).contains(&read(2000)));
    assert_eq!(read(usize::MAX), 12);
    let mut past = bench.store.past(2, 2).expect("not compacted");
    let (events, _) = past
        .read(&bench.tables, 1, 1)
        .expect("readable")
        .expect("the same store");
    let keys = past.first_keys(&bench.tables).expect("readable");
    assert_eq!(keys, Some(KeyRange::new(&events[0].kv.key, b"")));
}
