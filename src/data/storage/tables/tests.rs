//! Tests of the tables: comparison with a map, power cuts, damaged files, and disk space.

use std::path::PathBuf;
use std::sync::mpsc;

use fastrand::Rng;
use kv_interfaces::tables::{Memory, whole_table};
use kv_runtime::blocking::SimScheduler;
use kv_runtime::testing::seed::test_seed;
use kv_runtime::testing::wait::block_until;

use super::*;
use crate::testing::sim_disk::{InjectedError, SimDisk};

const DIR: &str = "/snap";

/// Flushes only on request, and has many small segments.
fn lazy() -> Options {
    Options {
        interval: Duration::from_secs(3600),
        bytes: usize::MAX,
        min_file_bytes: 16 << 10,
        ..Options::default()
    }
}

fn eager() -> Options {
    Options { bytes: 1, ..lazy() }
}

fn try_open(disk: impl Disk, dir: &Path, options: Options) -> Result<Tables> {
    Tables::open(
        Arc::new(disk),
        dir,
        options,
        Box::new(|| u64::MAX),
        Box::new(|_| {}),
    )
}

fn open(disk: &SimDisk, options: Options) -> Tables {
    try_open(disk.clone(), Path::new(DIR), options).unwrap()
}

/// Opens tables whose log is durable up to the returned index.
fn open_with_log(disk: &SimDisk, options: Options) -> (Tables, Arc<AtomicU64>) {
    let log = Arc::new(AtomicU64::new(0));
    let index = log.clone();
    let durable = Box::new(move || index.load(Ordering::SeqCst));
    let fatal = Box::new(|fault| panic!("{fault}"));
    let tables = Tables::open(
        Arc::new(disk.clone()),
        Path::new(DIR),
        options,
        durable,
        fatal,
    );
    (tables.unwrap(), log)
}

fn key(revision: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], &[0; 4]].concat()
}

fn random_bytes(random: &mut Rng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    random.fill(&mut bytes);
    bytes
}

fn put(revision: u64, value: impl Into<Bytes>) -> Batch {
    let mut batch = Batch::default();
    batch.put(Table::Revisions, key(revision), value);
    batch
}

fn delete(revisions: impl Iterator<Item = u64>) -> Batch {
    let mut batch = Batch::default();
    revisions.for_each(|revision| batch.delete(Table::Revisions, key(revision)));
    batch
}

/// The writes of log entry `index`. They depend only on the arguments, so that they can be replayed.
fn entry(seed: u64, index: u64) -> Batch {
    let random = &mut Rng::with_seed(seed ^ index.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let mut batch = Batch::default();
    for revision in index * 100..index * 100 + [0, 1, 1, 3, 90][random.usize(..5)] {
        let longest = [1, 30, 30, 400, 400, 400, 2000][random.usize(..7)];
        let longest = if random.u8(..) == 0 { 40_000 } else { longest };
        let length = random.usize(..longest);
        batch.put(
            Table::Revisions,
            key(revision),
            random_bytes(random, length),
        );
    }
    if random.u8(..6) == 0 {
        let (from, kept) = (random.u64(..=index * 100), random.u64(2..20));
        let revisions = (from..(index + 1) * 100).take(1000);
        batch
            .writes
            .extend(delete(revisions.filter(|at| at % kept != 0)).writes);
    }
    batch.put(Table::Meta, "applied", index.to_string());
    batch.put(
        Table::Leases,
        vec![random.u8(..20)],
        vec![index as u8; random.usize(..300)],
    );
    batch.delete(Table::Leases, vec![random.u8(..20)]);
    batch
}

fn contents(view: &dyn View) -> Result<Vec<Vec<Pair>>> {
    Table::ALL
        .into_iter()
        .map(|table| whole_table(view, table))
        .collect()
}

/// The contents after the entries up to `last`.
fn expected(seed: u64, last: u64) -> Vec<Vec<Pair>> {
    let model = Memory::default();
    (1..=last).for_each(|index| model.commit(&entry(seed, index)));
    contents(&model).unwrap()
}

fn segments(disk: &SimDisk) -> Vec<PathBuf> {
    let mut files = disk.files();
    files.retain(|path| path.extension().is_some_and(|kind| kind == "segment"));
    files
}

fn bytes_on(disk: &SimDisk) -> u64 {
    let files = disk
        .files()
        .into_iter()
        .filter_map(|path| disk.contents(&path));
    files.map(|contents| contents.len() as u64).sum()
}

/// Flips a bit in the stored copy of `bytes`, and returns the file. `before` moves the place towards its start.
fn corrupt(disk: &SimDisk, bytes: &[u8], before: usize) -> PathBuf {
    let found = segments(disk).into_iter().find_map(|path| {
        let contents = disk.contents(&path)?;
        let at = contents
            .windows(bytes.len())
            .position(|part| part == bytes)?;
        Some((path, at))
    });
    let (path, at) = found.expect("the bytes are stored");
    disk.flip(&path, 8 * (at - before));
    path
}

/// Runs `test` without background threads, so that every run performs the same disk operations.
fn without_threads(test: impl FnOnce()) {
    SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
    test();
    SimScheduler::set(None);
}

#[test]
fn reads_return_what_a_map_returns() {
    let seed = test_seed();
    for options in [eager(), lazy()] {
        let (random, disk, model) = (
            &mut Rng::with_seed(seed),
            SimDisk::new(seed),
            Memory::default(),
        );
        let mut tables = open(&disk, options.clone());
        for index in 1..600 {
            model.commit(&entry(seed, index));
            tables.write(entry(seed, index), index);
            match random.u8(..60) {
                0..4 => tables.flush().unwrap(),
                4 => tables.defragment().unwrap(),
                5 => {
                    tables.close().unwrap();
                    tables = open(&disk, options.clone());
                }
                _ => {}
            }
            let from = random.u64(..index * 100 + 200);
            let revisions = (Table::Revisions, key(from), key(from + random.u64(..2000)));
            let leases = (
                Table::Leases,
                vec![random.u8(..22)],
                vec![random.u8(..22), 7],
            );
            for (table, from, to) in [revisions, leases] {
                let budget = ScanLimit {
                    pairs: random.usize(..200),
                    bytes: random.usize(..30_000),
                };
                let to = random.bool().then_some(&to[..]);
                let read = |view: &dyn View| {
                    let page = view.scan_page(table, &from, to, budget).unwrap();
                    (page, view.get(table, &from).unwrap())
                };
                assert!(
                    read(&tables) == read(&model),
                    "{table:?} {from:?} {to:?} {budget:?}"
                );
            }
        }
        assert!(contents(&tables).unwrap() == contents(&model).unwrap());
    }
}

#[test]
fn a_reader_never_misses_a_record_that_is_being_moved() {
    let dir = tempfile::tempdir().unwrap();
    let tables = try_open(RealDisk, dir.path(), eager()).unwrap();
    (1..=2000).for_each(|revision| tables.write(put(revision, revision.to_string().repeat(50)), 1));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for rest in 1..10 {
                tables.write(delete((rest..2000).step_by(10)), 1);
                tables.defragment().unwrap();
            }
        });
        while !writer.is_finished() {
            let revision = fastrand::u64(1..200) * 10;
            let found = tables.get(Table::Revisions, &key(revision)).unwrap();
            assert_eq!(found.unwrap(), revision.to_string().repeat(50));
        }
    });
}

/// Writes entries until the disk fails. Returns the last one that a flush has reported as durable.
fn write_until_failure(disk: &SimDisk, seed: u64, random: &mut Rng) -> u64 {
    let Ok(tables) = try_open(disk.clone(), Path::new(DIR), lazy()) else {
        return 0;
    };
    for index in tables.flushed() + 1.. {
        tables.write(entry(seed, index), index);
        match random.u8(..20) {
            0..4 => tables.shared.step(),
            4 => drop(tables.defragment()),
            _ => {}
        }
        if tables.has_ended() {
            break;
        }
    }
    tables.flushed()
}

#[test]
fn after_any_crash_the_tables_end_at_an_entry_and_have_all_that_was_flushed() {
    let first = test_seed();
    without_threads(|| {
        for seed in (0..60).map(|round| first.wrapping_add(round)) {
            let (random, mut disk) = (&mut Rng::with_seed(seed), SimDisk::new(seed));
            let mut flushed = 0;
            for _ in 0..12 {
                match random.u8(..4) {
                    0 => disk.fail_at(random.u64(..150), InjectedError::Io),
                    1 => disk.fail_at(random.u64(..150), InjectedError::NoSpace),
                    _ => {}
                }
                disk.cut_at(random.u64(..150));
                flushed = flushed.max(write_until_failure(&disk, seed, random));
                // After a kill, the next power cut can still lose what this process has not synced.
                disk = if random.bool() {
                    disk.after_kill()
                } else {
                    disk.after_power_cut(random.u64(..))
                };
                let tables = open(&disk, lazy());
                assert!(tables.flushed() >= flushed, "seed {seed}");
                flushed = tables.flushed();
                assert!(
                    contents(&tables).unwrap() == expected(seed, flushed),
                    "seed {seed}"
                );
            }
        }
    });
}

#[test]
fn the_files_never_run_ahead_of_the_log() {
    let disk = SimDisk::new(1);
    let (tables, log) = open_with_log(&disk, eager());
    log.store(1, Ordering::SeqCst);
    tables.write(put(1, "one"), 1);
    tables.flush().unwrap();
    tables.write(put(2, "two"), 2);
    block_until("a flush has begun", || {
        tables.shared.contents.read().frozen.is_some()
    });
    assert!(tables.flush_while(|| false).is_err());
    assert_eq!(
        tables.get(Table::Revisions, &key(2)).unwrap().unwrap(),
        "two"
    );
    assert_eq!(open(&disk.after_kill(), lazy()).flushed(), 1);
    log.store(2, Ordering::SeqCst);
    block_until("the write is flushed", || tables.flushed() == 2);
}

#[test]
fn a_write_is_flushed_after_the_interval() {
    let interval = Duration::from_millis(5);
    let tables = open(&SimDisk::new(1), Options { interval, ..lazy() });
    let start = Instant::now();
    tables.write(put(1, "one"), 7);
    block_until("the write is flushed", || tables.flushed() == 7);
    assert!(start.elapsed() >= interval);
}

#[test]
fn a_writer_waits_for_files_that_are_behind() {
    let (tables, log) = open_with_log(&SimDisk::new(1), eager());
    std::thread::scope(|scope| {
        let write = |revision| tables.write(put(revision, vec![7; 1 << 20]), 1);
        let writer = scope.spawn(move || (1..50).for_each(write));
        block_until("the buffer is full", || !tables.has_capacity());
        assert!(!writer.is_finished());
        log.store(1, Ordering::SeqCst);
        while !writer.is_finished() {
            assert!(tables.waiting_bytes() < capacity() + (2 << 20));
            std::thread::yield_now();
        }
    });
}

#[test]
fn closing_flushes_and_later_calls_are_refused() {
    let tables = open(&SimDisk::new(1), lazy());
    tables.write(put(1, "one"), 1);
    tables.close().unwrap();
    tables.close().unwrap();
    assert_eq!(tables.flushed(), 1);
    tables.write(put(2, "two"), 2);
    assert_eq!(
        tables.flush().unwrap_err().to_string(),
        "the tables are closed"
    );
}

#[test]
fn a_failed_write_is_reported_once_and_ends_all_flushes() {
    let (disk, (report, reports)) = (SimDisk::new(1), mpsc::channel());
    let fatal = Box::new(move |fault: Fault| report.send(fault.to_string()).unwrap());
    let (dir, durable) = (Path::new(DIR), Box::new(|| u64::MAX));
    let tables = Tables::open(Arc::new(disk.clone()), dir, lazy(), durable, fatal).unwrap();
    tables.write(put(1, "one"), 1);
    tables.flush().unwrap();
    disk.fail_at(0, InjectedError::NoSpace);
    tables.write(put(2, "two"), 2);
    let full = tables.flush().unwrap_err().to_string();
    assert_eq!(
        full,
        "cannot write /snap/db/00000001.segment: no storage space"
    );
    for result in [tables.flush(), tables.defragment(), tables.close()] {
        assert_eq!(result.unwrap_err().to_string(), full);
    }
    assert_eq!(tables.flushed(), 1);
    assert_eq!(
        tables.get(Table::Revisions, &key(2)).unwrap().unwrap(),
        "two"
    );
    assert_eq!(Vec::from_iter(reports.try_iter()), [full]);
}

#[test]
fn a_record_that_is_not_the_newest_is_refused() {
    let tables = open(&SimDisk::new(1), lazy());
    tables.write(put(2, "two"), 1);
    tables.flush().unwrap();
    tables.write(put(1, "one"), 2);
    assert!(tables.flush().unwrap_err().is_damage());
}

#[test]
fn deleted_records_free_their_space_without_a_defragmentation() {
    let disk = SimDisk::new(1);
    let tables = open(&disk, eager());
    // One record in 50 stays, so no segment ever becomes empty.
    for round in 1..=30 {
        let revisions = round * 500..(round + 1) * 500;
        revisions
            .clone()
            .for_each(|revision| tables.write(put(revision, vec![7; 200]), round));
        tables.flush().unwrap();
        tables.write(
            delete(revisions.filter(|revision| revision % 50 != 0)),
            round,
        );
    }
    tables.flush().unwrap();
    let live = 30 * 10 * 220;
    block_until("the segments are rewritten", || bytes_on(&disk) < 3 * live);
    assert!(segments(&disk).len() < 30, "small segments are merged");
    tables.defragment().unwrap();
    assert_eq!(tables.size(), tables.live());
    assert!((live..live + live / 10).contains(&bytes_on(&disk)));
}

#[test]
fn the_number_of_segments_follows_the_size_of_the_data() {
    let (random, disk) = (&mut Rng::with_seed(test_seed()), SimDisk::new(1));
    let tables = open(&disk, lazy());
    let mut newest = [0; 500];
    for revision in 1..=40_000 {
        tables.write(put(revision, vec![7; 200]), revision);
        // One record in 100 stays for ever. The others are overwritten at random.
        if revision % 100 != 0 {
            let old = std::mem::replace(&mut newest[random.usize(..500)], revision);
            tables.write(delete(old..=old), revision);
        }
        if revision % 20 == 0 {
            tables.shared.step();
        }
    }
    let allowed = 4 * tables.live() / lazy().min_file_bytes + 1;
    block_until("small segments are merged", || {
        segments(&disk).len() as u64 <= allowed
    });
}

#[test]
fn the_journal_does_not_grow_with_overwrites() {
    let disk = SimDisk::new(1);
    let tables = open(&disk, lazy());
    for index in 1..500 {
        let mut batch = Batch::default();
        batch.put(Table::Users, "root", vec![7; 1000]);
        tables.write(batch, index);
        tables.flush().unwrap();
        assert!(bytes_on(&disk) < 2 * 5000);
    }
}

#[test]
fn a_defragmentation_without_disk_space_fails_and_changes_nothing() {
    let disk = SimDisk::new(1);
    let tables = open(&disk, lazy());
    (1..60).for_each(|revision| tables.write(put(revision, vec![7; 200]), 1));
    tables.flush().unwrap();
    tables.write(delete(0..5), 2);
    disk.set_capacity(Some(bytes_on(&disk) + 2000));
    assert!(tables.defragment().unwrap_err().is_full());
    tables.write(delete(5..60), 3);
    tables.defragment().unwrap();
    assert_eq!(segments(&disk), [] as [PathBuf; 0]);
}

#[test]
fn a_journal_is_not_rewritten_without_disk_space() {
    let disk = SimDisk::new(1);
    let tables = open(&disk, lazy());
    let mut batch = Batch::default();
    batch.put(Table::V2, "large", vec![7; 100_000]);
    disk.set_capacity(Some(2 * 150_000));
    tables.write(batch, 1);
    tables.defragment().unwrap();
    assert!(!tables.has_ended() && bytes_on(&disk) < 2 * 101_000);
}

#[test]
fn a_damaged_value_costs_no_other_record_and_can_be_deleted() {
    let disk = SimDisk::new(1);
    let tables = open(&disk, lazy());
    (1..=4).for_each(|revision| tables.write(put(revision, format!("value {revision}")), 1));
    tables.flush().unwrap();
    let path = corrupt(&disk, b"value 2", 0);
    let get = |revision| tables.get(Table::Revisions, &key(revision));
    let expected = format!(
        "damaged data in {}: the record of revision 2.0 does not match its checksum",
        path.display()
    );
    assert_eq!(get(2).unwrap_err().to_string(), expected);
    assert_eq!(contents(&tables).unwrap_err().to_string(), expected);
    assert_eq!(tables.damage().unwrap().to_string(), expected);
    tables.write(delete(1..2), 2);
    tables.write(put(5, "value 5"), 2);
    tables.defragment().unwrap();
    assert!(get(2).is_err(), "a copy of a damaged value is damaged");
    assert_eq!(get(3).unwrap().unwrap(), "value 3");
    tables.write(delete(2..3), 3);
    tables.flush().unwrap();
    contents(&tables).unwrap();
}

#[test]
fn a_record_that_could_not_be_deleted_never_returns() {
    let disk = SimDisk::new(1);
    let tables = open(&disk, lazy());
    tables.write(put(1, "value 1"), 1);
    tables.flush().unwrap();
    corrupt(&disk, b"value 1", 1);
    tables.write(delete(1..2), 2);
    tables.write(put(2, "value 2"), 2);
    tables.defragment().unwrap();
    assert!(tables.damage().is_some());
    tables.close().unwrap();
    // The damage was transient.
    corrupt(&disk, b"value 1", 1);
    let tables = open(&disk, lazy());
    assert!(tables.get(Table::Revisions, &key(1)).is_err());
    assert_eq!(
        tables.get(Table::Revisions, &key(2)).unwrap().unwrap(),
        "value 2"
    );
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = RealDisk.list(dir).unwrap().into_iter();
    let below = paths.flat_map(|path| {
        if path.is_dir() {
            files_below(&path)
        } else {
            vec![path]
        }
    });
    below.collect()
}

/// Uses real files, so that sled's are damaged too. It may reopen at an earlier commit, which the log then reveals.
#[test]
fn damaged_files_give_an_error_that_names_them_and_never_wrong_data() {
    let (seed, sound) = (test_seed(), tempfile::tempdir().unwrap());
    let random = &mut Rng::with_seed(seed);
    let tables = try_open(RealDisk, sound.path(), lazy()).unwrap();
    for index in 1..=30 {
        tables.write(entry(seed, index), index);
        tables.flush().unwrap();
    }
    drop(tables);
    let files = files_below(sound.path());
    for (victim, round) in files
        .iter()
        .flat_map(|file| (0..8).map(move |round| (file, round)))
    {
        let copy = tempfile::tempdir().unwrap();
        let place = |file: &Path| copy.path().join(file.strip_prefix(sound.path()).unwrap());
        for file in &files {
            let mut bytes = std::fs::read(file).unwrap();
            let used = bytes.iter().rposition(|byte| *byte != 0);
            let at = random.usize(..=used.unwrap_or(0));
            match round {
                _ if file != victim || bytes.is_empty() => {}
                0 => continue,
                1 => bytes.truncate(at),
                2 => bytes[at..].iter_mut().take(512).for_each(|byte| *byte = 0),
                _ => bytes[at] ^= 1 << random.u8(..8),
            }
            std::fs::create_dir_all(place(file).parent().unwrap()).unwrap();
            std::fs::write(place(file), bytes).unwrap();
        }
        let opened = try_open(RealDisk, copy.path(), lazy());
        let is_catalog = victim.iter().any(|part| part == "catalog");
        match opened.and_then(|tables| Ok((tables.flushed(), contents(&tables)?))) {
            Ok((flushed, found)) => {
                assert!(flushed == 30 || is_catalog, "{victim:?}");
                assert!(found == expected(seed, flushed), "{victim:?}");
            }
            Err(fault) => {
                let named = if is_catalog {
                    copy.path().join("db")
                } else {
                    place(victim)
                };
                assert!(fault.is_damage(), "{victim:?}: {fault}");
                assert!(
                    fault.to_string().contains(named.to_str().unwrap()),
                    "{victim:?}: {fault}"
                );
            }
        }
    }
}

#[test]
fn a_directory_of_another_program_is_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("db"), "theirs").unwrap();
    let refused = Tables::open_offline(dir.path()).err().unwrap();
    assert!(matches!(refused, Fault::WrongFiles(_)), "{refused}");
    assert_eq!(std::fs::read(dir.path().join("db")).unwrap(), b"theirs");
}

#[test]
fn the_bound_for_a_snapshot_covers_all_revisions() {
    let (seed, tables) = (test_seed(), open(&SimDisk::new(0), lazy()));
    for index in 1..100 {
        tables.write(entry(seed, index), index);
        match index % 20 {
            0 => tables.defragment().unwrap(),
            7 | 13 => tables.flush().unwrap(),
            _ => {}
        }
        let pairs = whole_table(&tables, Table::Revisions).unwrap();
        let bytes = pairs.iter().map(|(key, value)| key.len() + value.len() + 8);
        assert!(bytes.sum::<usize>() as u64 <= tables.history_bytes());
    }
}
