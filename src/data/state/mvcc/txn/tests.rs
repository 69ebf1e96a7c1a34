//! Tests of the checks and costs of transactions.

use kv_api::error::Error;
use kv_interfaces::tables::Memory;

use super::*;
use crate::mvcc::Found;
use crate::mvcc::range::tests::{Bench, everything};
use crate::testing::read_txn;

fn operation(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn put(key: impl Into<Vec<u8>>) -> RequestOp {
    operation(Request::RequestPut(PutRequest {
        key: key.into(),
        ..Default::default()
    }))
}

fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        success,
        ..Default::default()
    }
}

fn nested(innermost: Vec<RequestOp>, depth: usize) -> TxnRequest {
    (0..depth).fold(txn(innermost), |inner, _| {
        txn(vec![operation(Request::RequestTxn(inner))])
    })
}

#[test]
fn transactions_nest_no_deeper_than_they_can_be_read() {
    assert_eq!(check(&nested(vec![put("k")], MAX_DEPTH), 1000), Ok(()));
    let deeper = check(&nested(vec![], MAX_DEPTH + 1), 1000);
    assert_eq!(deeper, Err(ApiError::TooManyOps));
}

fn apply(bench: &mut Bench, request: &TxnRequest) -> TxnResponse {
    let (mut batch, origin) = (Batch::default(), Origin::default());
    let done = bench
        .store
        .txn(&mut batch, request, &|_| false, &origin, None);
    let response = done.expect("nothing refuses it");
    bench.tables.commit(&batch);
    response
}

/// All members must get the same result, whatever they have cached.
#[test]
fn any_number_of_values_is_compared_with_and_without_a_cache() {
    let all_old = Compare {
        key: vec![0],
        range_end: vec![0],
        target: CompareTarget::Value as i32,
        target_union: Some(TargetUnion::Value("old".into())),
        ..Default::default()
    };
    let request = TxnRequest {
        compare: vec![all_old],
        ..Default::default()
    };
    for cache_bytes in [0, 1 << 30] {
        let succeeds = |bench: &Bench| {
            let response = read_txn(&bench.store, &bench.tables, &request);
            response.expect("readable").succeeded
        };
        let mut bench = Bench::caching(cache_bytes, 12_000);
        assert!(succeeds(&bench));
        bench.put(11_000..11_001, b"older");
        assert!(!succeeds(&bench));
    }
}

/// Copying must be limited, because a log entry can have hundreds of transactions, each with hundreds of ranges.
#[test]
fn ranges_of_a_log_entry_copy_few_values_before_they_are_read() {
    let mut bench = Bench::caching(32 << 20, 0);
    bench.put(0..1, &[7; 1 << 19]);
    let range = operation(Request::RequestRange(RangeRequest {
        key: b"000000".to_vec(),
        ..Default::default()
    }));
    let mut ops = vec![range; 40];
    ops.push(put("done"));
    for _entry in 0..2 {
        for _ in 0..40 {
            apply(&mut bench, &txn(ops.clone()));
        }
        bench.store.end_entry();
        let ranges = bench.store.take_ranges();
        let copied = ranges.iter().map(RangeScan::bytes).sum::<usize>();
        assert!((1 << 19..1 << 21).contains(&copied), "{copied} bytes");
        assert_eq!(ranges.len(), 1600);
        for range in ranges.into_iter().step_by(400) {
            let found = range.finish(&bench.tables).expect("readable");
            assert_eq!(found.into_response().kvs[0].value.len(), 1 << 19);
        }
    }
}

/// The tables are empty, so every load from them fails.
#[test]
fn cached_values_are_returned_by_the_transaction_that_replaces_them() {
    let mut bench = Bench::caching(1 << 20, 2);
    bench.tables = Memory::default();
    let key = |number: usize| format!("{number:06}").into_bytes();
    let request = txn(vec![
        operation(Request::RequestRange(RangeRequest {
            key: key(0),
            ..Default::default()
        })),
        operation(Request::RequestPut(PutRequest {
            key: key(0),
            prev_kv: true,
            ..Default::default()
        })),
        operation(Request::RequestDeleteRange(DeleteRangeRequest {
            key: key(1),
            prev_kv: true,
            ..Default::default()
        })),
    ]);
    apply(&mut bench, &request);
    let ranges = bench.store.take_ranges();
    assert_eq!(ranges.len(), 3);
    for range in ranges {
        let found = range.finish(&bench.tables).expect("all are cached");
        assert_eq!(found.into_response().kvs[0].value, "old");
    }
}

#[test]
fn ranges_after_a_change_skip_trailing_deleted_keys() {
    let mut bench = Bench::new(5000);
    let range = |end: &str| {
        operation(Request::RequestRange(RangeRequest {
            key: b"0".to_vec(),
            range_end: end.into(),
            ..Default::default()
        }))
    };
    let delete = DeleteRangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..Default::default()
    };
    apply(
        &mut bench,
        &txn(vec![operation(Request::RequestDeleteRange(delete))]),
    );
    // The new key sorts before the deleted keys.
    let request = txn(vec![put("00"), range("00"), range("1"), put("x")]);
    apply(&mut bench, &request);
    for (mut range, count) in bench.store.take_ranges().into_iter().zip([0, 1]) {
        assert_eq!(range.step(&bench.store), Ok(false), "one step is enough");
        let found = range.finish(&bench.tables).expect("readable");
        assert_eq!(found.count(), count);
    }
}

/// The ranges are read after their keys were changed again, and their revision was compacted.
#[test]
fn ranges_show_what_their_transaction_has_seen() {
    const KEYS: usize = 2000;
    let mut bench = Bench::caching(64 << 10, 0);
    bench.put(0..KEYS, b"old");
    let key = |number: usize| format!("{number:06}").into_bytes();
    let put = |number, value: &str| {
        operation(Request::RequestPut(PutRequest {
            key: key(number),
            value: value.into(),
            ..Default::default()
        }))
    };
    let delete = operation(Request::RequestDeleteRange(DeleteRangeRequest {
        key: key(0),
        range_end: key(KEYS - 1),
        prev_kv: true,
    }));
    let range = || operation(Request::RequestRange(everything()));
    let request = txn(vec![
        range(),
        put(KEYS, "new"),
        range(),
        delete,
        range(),
        put(KEYS + 1, "newer"),
    ]);
    let mut response = apply(&mut bench, &request);
    let ranges = bench.store.take_ranges();
    bench.put(0..2 * KEYS, b"later");
    bench.compact();

    let found = ranges.into_iter().map(|mut range| {
        while range.step(&bench.store).expect("not compacted") {}
        range.finish(&bench.tables).expect("readable")
    });
    response.fill(&mut found.map(Found::into_response));
    let shown = response.responses.iter().map(|op| match &op.response {
        Some(Response::ResponseRange(range)) => {
            assert_eq!(range.count as usize, range.kvs.len());
            &range.kvs[..]
        }
        Some(Response::ResponseDeleteRange(delete)) => &delete.prev_kvs,
        _ => &[],
    });
    let values = shown.map(|kvs| {
        let old = kvs.iter().filter(|kv| kv.value == "old").count();
        let new = kvs.iter().filter(|kv| kv.value == "new").count();
        assert_eq!(old + new, kvs.len());
        (old, new)
    });
    let expected = [(KEYS, 0), (0, 0), (KEYS, 1), (KEYS - 1, 0), (1, 1), (0, 0)];
    assert_eq!(values.collect::<Vec<_>>(), expected);
}

/// The tables are empty, so every load from them fails.
#[test]
fn damage_that_only_the_reply_needs_fails_only_the_reply() {
    let delete = DeleteRangeRequest {
        key: vec![0],
        range_end: vec![0],
        prev_kv: true,
    };
    let put = PutRequest {
        key: b"000000".to_vec(),
        prev_kv: true,
        ..Default::default()
    };
    let cases = [
        (Request::RequestDeleteRange(delete), 0),
        (Request::RequestPut(put), 3),
        (Request::RequestRange(everything()), 3),
    ];
    for (request, left) in cases {
        let mut bench = Bench::new(3);
        bench.tables = Memory::default();
        apply(&mut bench, &txn(vec![operation(request)]));
        assert_eq!(bench.store.live_keys(), left);
        let mut range = bench.store.take_ranges().pop().expect("a range");
        assert_eq!(range.step(&bench.store), Ok(false));
        let lost = range.finish(&bench.tables).err();
        assert!(matches!(lost, Some(Error::Fault(fault)) if fault.is_damage()));
    }
}

/// The tables are empty, so every load from them fails.
#[test]
fn damage_is_found_in_both_branches() {
    let Bench { store, .. } = Bench::new(2);
    let compare = |key: &str, range_end: &str, target: CompareTarget| Compare {
        key: key.into(),
        range_end: range_end.into(),
        target: target as i32,
        ..Default::default()
    };
    let keep = || {
        operation(Request::RequestPut(PutRequest {
            key: b"000000".to_vec(),
            ignore_value: true,
            ..Default::default()
        }))
    };
    // A missing key has no value, so this comparison fails.
    let fails = compare("none", "", CompareTarget::Value);
    let value = compare("000000", "", CompareTarget::Value);
    let lease = compare("0", "1", CompareTarget::Lease);
    let with = |compare: Vec<Compare>, success, failure| TxnRequest {
        compare,
        success,
        failure,
    };
    let depends = [
        with(vec![fails.clone(), value.clone()], vec![], vec![]),
        with(vec![fails.clone()], vec![keep()], vec![]),
        with(vec![], vec![], vec![keep()]),
        with(vec![], vec![], nested(vec![keep()], 2).success),
        with(vec![lease], vec![], vec![]),
    ];
    for request in depends {
        let mut values = store.values(&stored(&request)).load(&Memory::default());
        let damage = values.take_error();
        assert!(
            matches!(damage, Some(Error::Fault(fault)) if fault.is_damage()),
            "{request:?}"
        );
    }
    let version = compare("000000", "", CompareTarget::Version);
    let independent = with(vec![fails, version], vec![put("k")], vec![put("000000")]);
    assert_eq!(
        stored(&independent),
        [Stored::Compared(&independent.compare[0])]
    );
}

#[test]
fn a_read_only_transaction_begins_again_after_a_snapshot() {
    let mut bench = Bench::new(2);
    let compare = Compare {
        key: b"000000".to_vec(),
        target: CompareTarget::Value as i32,
        ..Default::default()
    };
    let request = TxnRequest {
        compare: vec![compare],
        ..Default::default()
    };
    let values = bench.store.values(&stored(&request));
    bench.exchange();
    let values = values.load(&Memory::default());
    let begun = bench.store.read_txn(&request, true, values);
    assert!(begun.expect("this is no error").is_none());
}

#[test]
fn the_keys_of_compared_ranges_are_counted_in_nested_transactions_too() {
    let compare = |range_end: &str| Compare {
        key: b"000000".to_vec(),
        range_end: range_end.into(),
        ..Default::default()
    };
    let inner = TxnRequest {
        compare: vec![compare("000003"), compare("")],
        ..Default::default()
    };
    let request = TxnRequest {
        compare: vec![compare("1")],
        ..txn(vec![operation(Request::RequestTxn(inner))])
    };
    assert_eq!(Bench::new(10).store.compared_keys(&request), 13);
}

/// The transaction has so many writes that comparing every pair of them would take a minute.
#[test]
fn the_check_for_duplicate_keys_is_not_quadratic() {
    const WIDE: u32 = 250;
    let delete = |key: Vec<u8>| {
        operation(Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            ..Default::default()
        }))
    };
    let keys = |kind: u8, group: u32| {
        (0..WIDE).map(move |n| [&[kind][..], &(group * WIDE + n).to_be_bytes()].concat())
    };
    let groups = (0..2 * WIDE).map(|group| {
        operation(Request::RequestTxn(txn(if group < WIDE {
            keys(0, group).map(delete).collect()
        } else {
            keys(1, group).map(put).collect()
        })))
    });
    let request = txn(groups.collect());
    assert_eq!(check(&request, 1000), Ok(()));
}

#[test]
fn a_read_only_transaction_copies_few_values_under_the_lock() {
    let mut bench = Bench::caching(32 << 20, 0);
    bench.put(0..1, &[7; 1 << 19]);
    let range = operation(Request::RequestRange(RangeRequest {
        key: b"000000".to_vec(),
        ..Default::default()
    }));
    let values = bench.store.values(&[]);
    let begun = bench.store.read_txn(&txn(vec![range; 8]), true, values);
    let (_, ranges) = begun.expect("allowed").expect("the same store");
    let copied = ranges.iter().map(RangeScan::bytes).sum::<usize>();
    assert!((1 << 19..1 << 21).contains(&copied), "{copied} bytes");
    for mut range in ranges {
        while range.step(&bench.store).expect("readable") {}
        let found = range.finish(&bench.tables).expect("readable");
        assert_eq!(found.into_response().kvs[0].value.len(), 1 << 19);
    }
}

#[test]
fn deleted_keys_of_all_branches_are_counted_once() {
    let delete = |key: &str, range_end: &str| {
        operation(Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            ..Default::default()
        }))
    };
    let request = TxnRequest {
        failure: vec![delete("000000", "000003")],
        ..nested(vec![delete("000005", "1"), delete("000000", "")], 2)
    };
    assert_eq!(Bench::new(10).store.txn_deletion_bytes(&request), 8 * 512);
    assert!(has_deletion(&nested(vec![delete("k", "")], 2), |_| true));
    assert!(!has_deletion(&nested(vec![put("k")], 2), |_| true));
}

/// A lock puts its key, and then reads the keys of its prefix. Each earlier holder has left a tombstone.
#[test]
fn range_after_the_last_change_skips_leading_deleted_keys() {
    let mut bench = Bench::new(5000);
    let delete = DeleteRangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..Default::default()
    };
    apply(
        &mut bench,
        &txn(vec![operation(Request::RequestDeleteRange(delete))]),
    );

    let all = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..Default::default()
    };
    apply(
        &mut bench,
        &txn(vec![put("x"), operation(Request::RequestRange(all))]),
    );
    let mut range = bench.store.take_ranges().pop().expect("a range");
    assert_eq!(range.step(&bench.store), Ok(false), "one step is enough");
    assert_eq!(range.keys(), 1);
}
