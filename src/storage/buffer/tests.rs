//! Tests of the write buffer: comparison with a `BTreeMap`, failures, and the rule that the log is durable first.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc;

use kv_runtime::testing::seed::test_seed;
use kv_runtime::testing::wait::block_until;

use super::*;
use crate::engine::memory::Memory;
use crate::testing::faulty::Faulty;

/// A fake log whose durable index the test sets.
#[derive(Clone, Default)]
struct Log(Arc<AtomicU64>);

impl Log {
    fn durable(&self) -> Durable {
        let index = self.0.clone();
        Box::new(move || index.load(Ordering::SeqCst))
    }
}

fn unexpected() -> Fatal {
    Box::new(|fault| panic!("{fault}"))
}

/// An engine that several openings of [`Tables`] share, as they share a directory on disk.
type Disk = Arc<Memory>;

fn open(disk: &Disk, log: &Log, options: Options) -> Tables {
    Tables::open(Box::new(disk.clone()), options, log.durable(), unexpected()).unwrap()
}

fn eager() -> Options {
    Options {
        interval: Duration::ZERO,
        bytes: 1,
    }
}

fn lazy() -> Options {
    Options {
        interval: Duration::from_secs(3600),
        bytes: usize::MAX,
    }
}

fn put(key: &str, value: &str) -> Batch {
    let mut batch = Batch::default();
    batch.put(
        Table::Meta,
        key.as_bytes().to_vec(),
        value.as_bytes().to_vec(),
    );
    batch
}

#[test]
fn reads_merge_both_generations_and_the_engine() {
    for options in [eager(), lazy()] {
        let mut random = fastrand::Rng::with_seed(test_seed());
        let log = Log(Arc::new(AtomicU64::new(u64::MAX)));
        let tables = open(&Disk::default(), &log, options);
        let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
        for index in 1..2000 {
            let mut batch = Batch::default();
            for _ in 0..random.usize(..4) {
                let key = vec![random.u8(..40); random.usize(1..3)];
                if random.u8(..3) == 0 {
                    batch.delete(Table::Revisions, key.clone());
                    model.remove(&key);
                } else {
                    let value = index.to_string().into_bytes();
                    batch.put(Table::Revisions, key.clone(), value.clone());
                    model.insert(key, value);
                }
            }
            tables.write(batch, index);
            match random.u8(..100) {
                0 => tables.flush().unwrap(),
                1 => tables.check().unwrap(),
                2 => tables.compact().unwrap(),
                _ => {}
            }
            let (from, to) = (vec![random.u8(..45)], vec![random.u8(..45), 7]);
            let budget = Budget {
                pairs: random.usize(..20),
                bytes: random.usize(..150),
            };
            let found = tables
                .scan_page(Table::Revisions, &from, Some(&to), budget)
                .unwrap();
            let mut left = budget;
            let expected: Vec<Pair> = model
                .iter()
                .filter(|(key, _)| **key >= from && **key < to)
                .take_while(|(key, value)| {
                    let is_due = !left.is_spent();
                    left.spend(key, value);
                    is_due
                })
                .map(|(key, value)| (key.clone().into(), value.clone().into()))
                .collect();
            assert_eq!(found, expected, "[{from:?}, {to:?}) {budget:?}");
            assert_eq!(
                tables.get(Table::Revisions, &from).unwrap().as_deref(),
                model.get(&from).map(Vec::as_slice)
            );
        }
        assert!(tables.scan(Table::Meta, b"", None, 9).unwrap().is_empty());
        tables.flush().unwrap();
        let bytes = model.iter().map(|(key, value)| key.len() + value.len());
        assert_eq!(tables.size().unwrap().1, bytes.sum::<usize>() as u64);
        tables.close().unwrap();
    }
}

#[test]
fn the_engine_never_runs_ahead_of_the_log() {
    let (disk, log) = (Disk::default(), Log::default());
    let tables = open(&disk, &log, eager());
    log.0.store(1, Ordering::SeqCst);
    tables.write(put("a", "1"), 1);
    tables.flush().unwrap();
    tables.write(put("a", "2"), 2);
    assert_eq!(tables.get(Table::Meta, b"a").unwrap().unwrap(), "2");
    assert_eq!(tables.flushed(), 1);
    drop(tables);

    let tables = open(&disk, &log, eager());
    assert_eq!(tables.flushed(), 1);
    assert_eq!(tables.get(Table::Meta, b"a").unwrap().unwrap(), "1");
    tables.write(put("a", "2"), 2);
    let flushed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            tables.flush().unwrap();
            flushed.store(true, Ordering::SeqCst);
        });
        assert!(!flushed.load(Ordering::SeqCst));
        log.0.store(2, Ordering::SeqCst);
    });
    assert_eq!(tables.flushed(), 2);
    tables.close().unwrap();
    assert_eq!(
        open(&disk, &log, eager()).get(Table::Meta, b"a").unwrap(),
        Some("2".into())
    );
}

#[test]
fn a_write_reaches_the_engine_after_the_interval() {
    let (disk, log) = (Disk::default(), Log(Arc::new(AtomicU64::new(u64::MAX))));
    let interval = Duration::from_millis(5);
    let options = Options { interval, ..lazy() };
    let tables = open(&disk, &log, options);
    let start = Instant::now();
    tables.write(put("a", "1"), 7);
    block_until("the write is flushed", || tables.flushed() >= 7);
    assert!(start.elapsed() >= interval);
}

#[test]
fn closing_flushes_and_later_calls_are_refused() {
    let (disk, log) = (Disk::default(), Log(Arc::new(AtomicU64::new(u64::MAX))));
    let tables = open(&disk, &log, lazy());
    tables.write(put("a", "1"), 1);
    tables.close().unwrap();
    tables.close().unwrap();
    assert_eq!(tables.flushed(), 1);
    tables.write(put("a", "2"), 2);
    let refusal = tables.flush().unwrap_err().to_string();
    assert_eq!(refusal, "the storage engine is closed");
    assert_eq!(tables.compact().unwrap_err().to_string(), refusal);
}

#[test]
fn corrupt_values_are_never_served() {
    let (disk, log) = (Disk::default(), Log(Arc::new(AtomicU64::new(u64::MAX))));
    let tables = open(&disk, &log, lazy());
    tables.write(put("a", "1"), 1);
    tables.write(put("b", "1"), 1);
    tables.flush().unwrap();
    let good = disk.get(Table::Meta, b"a").unwrap().unwrap();
    let mut batch = Batch::default();
    batch.put(Table::Meta, "b", good);
    disk.commit(&batch).unwrap();
    let expected =
        "damaged data in (memory): value of key 62 in table Meta does not match its checksum";
    assert_eq!(tables.get(Table::Meta, b"a").unwrap().unwrap(), "1");
    assert_eq!(
        tables.get(Table::Meta, b"b").unwrap_err().to_string(),
        expected
    );
    assert_eq!(
        tables
            .scan(Table::Meta, b"", None, 9)
            .unwrap_err()
            .to_string(),
        expected
    );
    let mut batch = Batch::default();
    batch.delete(Table::Meta, "b");
    disk.commit(&batch).unwrap();
    assert_eq!(
        tables.check().unwrap_err().to_string(),
        "damaged data in (memory): found 1 pairs with 2 bytes, expected 2 pairs with 4 bytes"
    );
}

/// Remembers every fault that was reported.
#[derive(Clone, Default)]
struct Reports(Arc<Mutex<Vec<String>>>);

impl Reports {
    fn fatal(&self) -> Fatal {
        let reports = self.0.clone();
        Box::new(move |fault| reports.lock().push(fault.to_string()))
    }
}

#[test]
fn damage_is_recorded_and_not_fatal() {
    let (disk, reports) = (Disk::default(), Reports::default());
    let log = Log(Arc::new(AtomicU64::new(u64::MAX)));
    let engine = Box::new(disk.clone());
    let tables = Tables::open(engine, lazy(), log.durable(), reports.fatal()).unwrap();
    let mut batch = Batch::default();
    batch.put(Table::Meta, "a", "without a checksum");
    disk.commit(&batch).unwrap();
    let first = tables.get(Table::Meta, b"a").unwrap_err();
    assert!(tables.scan(Table::Meta, b"", None, 9).is_err());
    assert_eq!(tables.damage().unwrap().to_string(), first.to_string());
    assert!(reports.0.lock().is_empty());
}

#[test]
fn a_failing_engine_is_reported_once() {
    let engine = Arc::new(Faulty::new(Memory::new(), 1));
    let (log, reports) = (Log(Arc::new(AtomicU64::new(u64::MAX))), Reports::default());
    let tables = Tables::open(
        Box::new(engine.clone()),
        lazy(),
        log.durable(),
        reports.fatal(),
    )
    .unwrap();
    tables.write(put("a", "1"), 1);
    tables.flush().unwrap();
    engine.fill_up_at(0);
    tables.write(put("a", "2"), 2);
    let full = tables.flush().unwrap_err().to_string();
    assert_eq!(full, "cannot write (memory): no storage space");
    tables.write(put("b", "3"), 3);
    for reply in [tables.flush(), tables.compact(), tables.close()] {
        assert_eq!(reply.unwrap_err().to_string(), full);
    }
    // No later write becomes durable, but all writes are still readable.
    assert_eq!(tables.flushed(), 1);
    assert_eq!(tables.get(Table::Meta, b"a").unwrap().unwrap(), "2");
    assert_eq!(tables.get(Table::Meta, b"b").unwrap().unwrap(), "3");
    assert_eq!(*reports.0.lock(), [full]);
}

/// Raft stops when its flush fails. If the engine reported its fault later, Raft's stop would be logged as the cause.
#[test]
fn a_failing_engine_is_reported_before_a_flush_fails() {
    let engine = Arc::new(Faulty::new(Memory::new(), 1));
    let log = Log(Arc::new(AtomicU64::new(u64::MAX)));
    let (reported, reports) = mpsc::channel();
    let (allow, allowed) = mpsc::channel::<()>();
    let allowed = Mutex::new(allowed);
    let fatal = move |fault: Fault| {
        reported.send(fault.to_string()).expect("the test waits");
        allowed.lock().recv().expect("the test goes on");
    };
    let tables = Tables::open(
        Box::new(engine.clone()),
        lazy(),
        log.durable(),
        Box::new(fatal),
    )
    .unwrap();
    // Move the sender here, so that it is dropped before the tables, which wait for the engine thread.
    let allow = allow;
    engine.fill_up_at(0);
    tables.write(put("a", "1"), 1);
    std::thread::scope(|scope| {
        let flush = scope.spawn(|| tables.flush());
        reports.recv().expect("a report");
        assert!(!tables.has_ended());
        assert!(!flush.is_finished());
        allow.send(()).expect("the engine waits");
        flush.join().expect("no panic").expect_err("it is full");
    });
    tables.close().expect_err("it has failed");
}

/// After any failure and a crash, the engine holds a complete prefix of the writes. The prefix includes every write
/// that was reported as flushed.
#[test]
fn a_crash_loses_whole_writes_from_the_end() {
    for seed in 0..150 {
        let mut random = fastrand::Rng::with_seed(seed);
        let engine = Arc::new(Faulty::new(Memory::new(), seed));
        let (mut model, mut index) = (Vec::new(), 0);
        for _ in 0..5 {
            let options = Options {
                interval: Duration::from_micros(random.u64(..300)),
                bytes: random.usize(..2000),
            };
            let log = Log(Arc::new(AtomicU64::new(index)));
            let tables = Tables::open(
                Box::new(engine.clone()),
                options,
                log.durable(),
                Box::new(|_| ()),
            )
            .unwrap();
            if random.bool() {
                engine.fail_within(random.u64(1..30));
            } else {
                engine.crash_in_next_flush();
            }
            let mut known = index;
            for _ in 0..random.usize(1..100) {
                index += 1;
                let key = random.u8(..20).to_string();
                let mut batch = put(&key, &index.to_string());
                batch.put(Table::Members, "index", index.to_string());
                tables.write(batch, index);
                model.push(key);
                log.0.store(index, Ordering::SeqCst);
                if random.u8(..10) == 0 && tables.flush().is_ok() {
                    known = index;
                }
                known = known.max(tables.flushed());
            }
            drop(tables);
            engine.crash();
            let tables = Tables::open(
                Box::new(engine.clone()),
                lazy(),
                log.durable(),
                unexpected(),
            )
            .unwrap();
            let reached = tables.flushed();
            assert!(reached >= known, "seed {seed}: {reached} after {known}");
            model.truncate(reached as usize);
            let mut expected = BTreeMap::new();
            for (key, index) in model.iter().zip(1..) {
                expected.insert(
                    Bytes::from(key.clone()),
                    Bytes::from(u64::to_string(&index)),
                );
            }
            let found = tables.scan(Table::Meta, b"", None, 99).unwrap();
            assert!(found.into_iter().eq(expected), "seed {seed} at {reached}");
            tables.check().unwrap();
            index = reached;
        }
    }
}

#[test]
fn a_writer_waits_for_an_engine_that_is_behind() {
    let log = Log::default();
    let tables = open(&Disk::default(), &log, eager());
    let next_key = AtomicU64::new(0);
    let batch = || {
        let key = next_key.fetch_add(1, Ordering::SeqCst);
        let mut batch = Batch::default();
        batch.put(Table::Meta, key.to_be_bytes().to_vec(), vec![7; 1 << 20]);
        batch
    };
    const WRITES: usize = 32;
    let waiting = || tables.shared.waiting_bytes.load(Ordering::SeqCst);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (0..3 * WRITES).for_each(|_| tables.write(batch(), 1)));
        block_until("the buffer is full", || !tables.has_capacity());
        assert!(waiting() >= min_backlog_bytes() && !writer.is_finished());
        log.0.store(1, Ordering::SeqCst);
        while !writer.is_finished() {
            assert!(waiting() < min_backlog_bytes() + (2 << 20));
            std::thread::yield_now();
        }
    });
    tables.flush().unwrap();
    assert_eq!(tables.flushed(), 1);
}

#[test]
fn writers_may_buffer_more_while_the_engine_is_reopened() {
    // The log is never durable, so nothing is flushed.
    let tables = open(&Disk::default(), &Log::default(), lazy());
    let reopen = || {
        let mut batch = Batch::default();
        batch.put(Table::Meta, "large", vec![7; min_backlog_bytes()]);
        tables.write(batch, 1);
        assert!(tables.has_capacity());
        Ok(())
    };
    tables.shared.with_larger_backlog(reopen).unwrap();
    assert!(tables.has_capacity());
    tables.write(put("small", "value"), 1);
    assert!(!tables.has_capacity());
}

#[test]
fn frozen_generation_counts_as_live_bytes() {
    let log = Log::default();
    let tables = open(&Disk::default(), &log, eager());
    tables.write(put("key", &"v".repeat(5000)), 3);
    block_until("a generation is frozen", || {
        tables.shared.buffer.read().frozen.is_some()
    });
    assert!(tables.live() >= 5003, "the engine waits for the log");
    log.0.store(3, Ordering::SeqCst);
    tables.flush().unwrap();
    assert_eq!(tables.live(), 5003);
}
