//! When sled is reopened, and how it is read meanwhile.

use kv_runtime::testing::wait::block_until;
use tempfile::TempDir;

use super::chunks::CHUNK_BYTES;
use super::*;

#[test]
fn failed_reopen_is_reported_without_a_write() {
    let dir = TempDir::new().unwrap();
    let sled = Sled::open(dir.path()).unwrap();
    sled.refresh().unwrap();
    drop(sled.handles.write().take());
    let error = sled.refresh().unwrap_err().to_string();
    assert!(error.ends_with("closed after an earlier error"), "{error}");
}

#[test]
fn written_leaves_are_freed_without_a_pause_if_memory_is_short() {
    let dir = TempDir::new().unwrap();
    let sled = Sled::open(dir.path()).unwrap();
    sled.opened.lock().took = Duration::from_secs(3600);
    let left_after_refresh = |written: usize, memory_limit: usize| {
        sled.writer.lock().written = written;
        sled.refresh_within(memory_limit).unwrap();
        sled.writer.lock().written
    };
    assert_eq!(left_after_refresh(REOPEN_BYTES, usize::MAX), REOPEN_BYTES);
    assert_eq!(left_after_refresh(0, 0), 0);
    sled.writer.lock().lowest_size = 0;
    assert_eq!(left_after_refresh(1, process_memory::resident() / 2), 0);
    assert_eq!(left_after_refresh(REOPEN_BYTES, 0), 0);
}

#[test]
fn scanned_leaves_are_evicted_without_a_reopen() {
    const VALUE_BYTES: usize = 16 << 10;
    const KEYS: usize = 2 * CACHE_BYTES / VALUE_BYTES;
    const PAGE: usize = 16;
    let dir = TempDir::new().unwrap();
    let sled = Sled::open(dir.path()).unwrap();
    for first in (0..KEYS).step_by(PAGE) {
        let mut batch = Batch::default();
        for key in first..first + PAGE {
            let value = vec![0u8; VALUE_BYTES];
            batch.put(Table::Leases, key.to_be_bytes().to_vec(), value);
        }
        sled.commit(&batch).unwrap();
    }
    sled.compact().unwrap();
    let bytes_loaded_by_a_scan = || {
        for first in (0..KEYS).step_by(PAGE) {
            let page = sled.scan(Table::Leases, &first.to_be_bytes(), None, PAGE);
            assert_eq!(page.unwrap().len(), PAGE);
        }
        sled.read_bytes.swap(0, Ordering::Relaxed)
    };
    let (first, second) = (bytes_loaded_by_a_scan(), bytes_loaded_by_a_scan());
    assert!(second > first / 4, "{first} bytes, then {second}");
}

#[test]
fn a_handle_that_took_long_to_open_is_kept_for_longer() {
    let opened = Opened {
        at: Instant::now(),
        took: Duration::from_millis(100),
    };
    for (age, bytes, old) in [
        (0, 99, false),
        (400, 99, false),
        (400, 100, true),
        (399, 100, false),
        (399, 799, false),
        (0, 800, true),
    ] {
        let found = opened.is_old(Duration::from_millis(age), bytes, 100);
        assert_eq!(found, old, "{bytes} bytes after {age} ms");
    }
    let took = Duration::from_secs(60);
    assert!(Opened { took, ..opened }.is_postponed(REOPEN_BYTES));
    assert!(!opened.is_postponed(REOPEN_BYTES));
}

#[test]
fn scans_cause_no_reopen_unless_the_process_grows() {
    let dir = TempDir::new().unwrap();
    let sled = Sled::open(dir.path()).unwrap();
    let opened = sled.opened.lock().at;
    sled.writer.lock().lowest_size = usize::MAX;
    sled.read_bytes
        .store(REOPEN_READ_BYTES * REOPEN_MAX_FACTOR, Ordering::Relaxed);
    sled.refresh().unwrap();
    assert_eq!(
        (sled.opened.lock().at, sled.condition()),
        (opened, Condition::Ready)
    );
}

/// Commits and flushes puts of every size, overwrites and deletions, so that leaves split, merge and move.
fn churn(sled: &Sled, random: &mut fastrand::Rng) {
    let mut batch = Batch::default();
    for _ in 0..random.usize(1..400) {
        let length = match random.usize(..50) {
            0 => random.usize(..4 * CHUNK_BYTES),
            _ => random.usize(..300),
        };
        let value: Vec<u8> = (0..length).map(|_| random.u8(..)).collect();
        batch.put(
            Table::Leases,
            random.u16(..2000).to_be_bytes().to_vec(),
            value,
        );
    }
    let first = random.u16(..2000);
    for key in first..first + random.u16(..400) {
        batch.delete(Table::Leases, key.to_be_bytes().to_vec());
    }
    sled.commit(&batch).unwrap();
    sled.flush().unwrap();
}

/// Returns all pairs, and the results of some point reads and short scans.
fn contents(sled: &Sled) -> (Vec<Vec<Pair>>, Vec<Option<Bytes>>) {
    let keys = || (0..2000u16).step_by(13).map(u16::to_be_bytes);
    let scan = |from: &[u8], pairs| sled.scan(Table::Leases, from, None, pairs).unwrap();
    let pages = keys().map(|key| scan(&key, 3)).chain([scan(&[], 2000)]);
    let values = keys().map(|key| sled.get(Table::Leases, &key).unwrap());
    (pages.collect(), values.collect())
}

#[test]
fn reads_from_the_files_equal_reads_from_sled() {
    let dir = TempDir::new().unwrap();
    let sled = Sled::open(dir.path()).unwrap();
    let mut random = fastrand::Rng::with_seed(1);
    for round in 0..30 {
        let expected = contents(&sled);
        let sequence = sled.writer.lock().sequence;
        *sled.direct.write() = Some(sled.load_direct(sequence).unwrap());
        let handles = sled.handles.write().take();
        assert!(contents(&sled) == expected, "round {round}");
        (*sled.handles.write(), *sled.direct.write()) = (handles, None);
        churn(&sled, &mut random);
        if round % 10 == 9 {
            sled.compact().unwrap();
        }
    }
}

#[test]
fn leaves_that_have_moved_are_read_from_sled() {
    let dir = TempDir::new().unwrap();
    let sled = Sled::open(dir.path()).unwrap();
    let keys = |range: std::ops::Range<u16>| range.map(|key| key.to_be_bytes().to_vec());
    let mut batch = Batch::default();
    keys(0..2000).for_each(|key| batch.put(Table::Leases, key, vec![7u8; 100]));
    sled.commit(&batch).unwrap();
    sled.flush().unwrap();
    let mut batch = Batch::default();
    keys(0..1500).for_each(|key| batch.delete(Table::Leases, key));
    sled.commit(&batch).unwrap();
    sled.flush().unwrap();
    let (expected, outdated) = (contents(&sled), Direct::load(&sled.db).unwrap());
    (0..2).for_each(|_| sled.compact().unwrap());
    assert!(outdated.range(&[]).any(|pair| pair.is_err()));
    *sled.direct.write() = Some(outdated);
    assert!(contents(&sled) == expected);
}

#[test]
fn reads_continue_while_a_reopen_waits() {
    let dir = TempDir::new().unwrap();
    let sled = Sled::open(dir.path()).unwrap();
    churn(&sled, &mut fastrand::Rng::with_seed(2));
    let expected = contents(&sled);
    // A further handle keeps sled's directory locked.
    let kept = sled.handles.read().as_ref().unwrap().writer.lock().clone();
    std::thread::scope(|scope| {
        scope.spawn(|| sled.compact().unwrap());
        block_until("sled is closed", || sled.handles.is_locked_exclusive());
        assert!(contents(&sled) == expected);
        drop(kept);
    });
}

#[test]
fn v2_values_are_split_into_chunks_and_leave_none_behind() {
    let dir = TempDir::new().unwrap();
    let sled = Sled::open(dir.path()).unwrap();
    let long = [vec![b'k'; 5000], [&[b'k'; 4999][..], b"l"].concat()];
    let keys = [b"k".to_vec(), long[0].clone(), long[1].clone()];
    let lengths = [
        (1 << 20, 32),
        (100_000, 13),
        (16_385, 9),
        (16_384, 16),
        (1025, 2),
        (3000, 3),
        (1024, 0),
    ];
    for (length, count) in lengths {
        let mut batch = Batch::default();
        for (number, key) in keys.iter().enumerate() {
            batch.put(Table::V2, key.clone(), vec![number as u8; length]);
        }
        sled.commit(&batch).unwrap();
        for (number, key) in keys.iter().enumerate() {
            let value = sled.get(Table::V2, key).unwrap().unwrap();
            assert!(value == vec![number as u8; length]);
        }
        let handles = sled.handles.read();
        let db = handles.as_ref().unwrap().writer.lock();
        let pairs = db.iter().map(|pair| pair.unwrap());
        let chunks: Vec<_> = pairs.filter(|(key, _)| key[0] == CHUNK_TAG).collect();
        assert_eq!(chunks.len(), keys.len() * count);
        let mut sizes = chunks.iter().map(|(key, value)| key.len() + value.len());
        assert!(sizes.all(|size| size < 200 + 1024.max(length / 8)));
    }
}

#[test]
fn free_slots_are_returned_to_a_low_disk() {
    use std::os::unix::fs::MetadataExt;

    let dir = TempDir::new().unwrap();
    let sled = Sled::open(dir.path()).unwrap();
    let value = |key: u64| {
        let mut value = vec![0; 1000];
        fastrand::Rng::with_seed(key).fill(&mut value);
        value
    };
    let is_deleted = |key: u64| (4000..4500).contains(&key);
    // Leaves are written in no particular order, so each group gets its own flush.
    for first in (0..10_000).step_by(500) {
        let mut batch = Batch::default();
        for key in first..first + 500_u64 {
            batch.put(Table::Leases, key.to_be_bytes().to_vec(), value(key));
        }
        sled.commit(&batch).and_then(|_| sled.flush()).unwrap();
    }
    let mut batch = Batch::default();
    for key in (0..10_000).filter(|key| is_deleted(*key)) {
        batch.delete(Table::Leases, key.to_be_bytes().to_vec());
    }
    sled.commit(&batch).and_then(|_| sled.compact()).unwrap();
    let allocated = || -> u64 {
        let slabs = slabs::list(&sled.db).unwrap().into_iter();
        slabs
            .map(|slab| slab.path.metadata().unwrap().blocks() * 512)
            .sum()
    };
    let before = allocated();
    sled.note_low_disk();
    sled.refresh().unwrap();
    assert!(allocated() + 300_000 < before, "{before} {}", allocated());
    for key in 0..10_000_u64 {
        let found = sled.get(Table::Leases, &key.to_be_bytes()).unwrap();
        assert!(found == (!is_deleted(key)).then(|| value(key).into()));
    }
}
