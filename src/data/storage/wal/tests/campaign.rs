//! Randomized tests of the log with thousands of power cuts, corruptions and disk failures.
//!
//! A run adds random records to a [`Writer`] on a simulated disk, and to an in-memory model. After a crash, the
//! recovered log must equal the model at some record at or after the last successful flush.
//! A failing assertion prints the seed. `SEED=n` runs only that seed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use fastrand::Rng;
use kv_runtime::testing::seed::seeds;
use parking_lot::Mutex;

use crate::testing::sim_disk::{InjectedError, SimDisk};
use crate::wal::record::{Record, SECTOR};
use crate::wal::writer::Writer;
use crate::wal::*;

fn dir() -> &'static Path {
    Path::new("/data/wal")
}

/// The expected contents of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Model {
    entries: BTreeMap<u64, Entry>,
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<Position>,
    last: Option<Position>,
}

impl Model {
    fn apply(&mut self, record: &Record) {
        match record {
            Record::Entry(entry) => {
                self.entries.insert(entry.index, entry.clone());
                let Entry { index, term, .. } = *entry;
                self.last = Some(Position { term, index });
            }
            Record::Vote(vote) => self.vote = Some(vote.clone()),
            Record::Committed(committed) => self.committed = Some(committed.clone()),
            Record::Truncate(last) => {
                let kept = last.map_or(0, |last| last.index + 1);
                self.entries.split_off(&kept);
                self.last = *last;
            }
            Record::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(*upto);
                if self.entries.is_empty() {
                    self.last = Some(*upto);
                }
            }
        }
    }

    fn next(&self) -> u64 {
        self.last.map_or(1, |last| last.index + 1)
    }

    fn position(&self, index: u64) -> Option<Position> {
        let entry = self.entries.get(&index)?;
        let Entry { index, term, .. } = *entry;
        Some(Position { term, index })
    }

    fn random_record(&self, rng: &mut Rng) -> Record {
        let some = |rng: &mut Rng| Bytes::from(vec![rng.u8(..); rng.usize(..60)]);
        let span = self.entries.keys().next().copied().zip(self.last);
        match (rng.u8(..40), span) {
            (0..3, _) => Record::Vote(some(rng)),
            (3..6, _) => Record::Committed(some(rng)),
            (6..8, Some((first, last))) => {
                let at = rng.u64(first..=last.index);
                let back = at.max(last.index.saturating_sub(5));
                Record::Truncate(self.position(back.max(first)).or(self.purged))
            }
            (8..10, Some((first, last))) => {
                let upto = rng.u64(first..=last.index);
                Record::Purge(self.position(upto).expect("an entry in the middle"))
            }
            (10, _) if rng.u8(..8) == 0 => {
                let index = self.next() + rng.u64(..50);
                let term = self.last.map_or(1, |last| last.term);
                Record::Purge(Position { term, index })
            }
            _ => Record::Entry(self.random_entry(rng)),
        }
    }

    fn random_entry(&self, rng: &mut Rng) -> Entry {
        let len = match rng.u8(..20) {
            0 => rng.usize(..20_000),
            1..4 => rng.usize(..2000),
            _ => rng.usize(..300),
        };
        // Some values are all zeros: they must not be mistaken for unwritten sectors.
        let mut data = vec![0; len];
        if rng.u8(..4) > 0 {
            data.fill_with(|| rng.u8(..));
        }
        Entry {
            index: self.next(),
            term: self
                .last
                .map_or(1, |last| last.term + u64::from(rng.u8(..50) == 0)),
            data: Bytes::from(data),
        }
    }
}

/// Reads the actual contents of an open log.
fn contents(writer: &Writer, recovered: &Recovered) -> Model {
    let first = recovered.purged.map_or(0, |purged| purged.index + 1);
    let index = writer.published().index.read().first.max(first);
    let upto = recovered.last.map_or(0, |last| last.index + 1);
    let entries = writer.published().read(index..upto, usize::MAX).unwrap();
    Model {
        entries: entries
            .into_iter()
            .map(|entry| (entry.index, entry))
            .collect(),
        vote: recovered.vote.clone(),
        committed: recovered.committed.clone(),
        purged: recovered.purged,
        last: recovered.last,
    }
}

/// A log, and the states that it may recover to after a power cut.
struct Run {
    disk: SimDisk,
    options: Options,
    writer: Writer,
    /// The state at the last successful flush, then the state after each later record.
    possible: Vec<Model>,
}

fn random_options(rng: &mut Rng) -> Options {
    Options {
        segment_bytes: [2048, 4096, 8192, 16384, 65536][rng.usize(..5)],
        // Choose the pause so that either every flush may remove a segment, or only the first one.
        removal_pause: [Duration::ZERO, Duration::from_secs(3600)][rng.usize(..2)],
        cluster_id: 7,
        member_id: 9,
        ..Options::default()
    }
}

fn open(disk: &SimDisk, options: &Options) -> Result<(Writer, Recovered)> {
    disk.create_dir(dir())?;
    Writer::open(Arc::new(disk.clone()), dir(), options.clone())
}

impl Run {
    fn new(seed: u64, rng: &mut Rng) -> Run {
        Run::with(seed, random_options(rng))
    }

    fn with(seed: u64, options: Options) -> Run {
        let disk = SimDisk::new(seed);
        let (writer, recovered) = open(&disk, &options).unwrap();
        let model = contents(&writer, &recovered);
        Run {
            disk,
            options,
            writer,
            possible: vec![model],
        }
    }

    fn model(&self) -> &Model {
        self.possible.last().expect("never empty")
    }

    fn add(&mut self, record: &Record) -> Result<()> {
        let mut next = self.model().clone();
        next.apply(record);
        // Update the model first: `add` may flush, and the power may be cut during that flush.
        self.possible.push(next);
        self.writer.add(record)
    }

    fn flush(&mut self) -> Result<()> {
        self.writer.flush()?;
        self.possible.drain(..self.possible.len() - 1);
        Ok(())
    }

    /// Writes one random batch, like the log's thread.
    fn batch(&mut self, rng: &mut Rng) -> Result<()> {
        for _ in 0..[1, 1, 1, 2, 5, 20][rng.usize(..6)] {
            let record = self.model().random_record(rng);
            self.add(&record)?;
        }
        self.flush()
    }

    /// Writes `batches` batches, or stops at the first error.
    fn write_batches(&mut self, rng: &mut Rng, batches: usize) -> Result<()> {
        (0..batches).try_for_each(|_| self.batch(rng))
    }

    /// Fails with an explanation if `found` is not one of the allowed states.
    fn check(&self, found: &Model) -> std::result::Result<(), String> {
        if self.possible.contains(found) {
            return Ok(());
        }
        Err(format!(
            "found {}, which is none of {} states from {} to {}",
            brief(found),
            self.possible.len(),
            brief(&self.possible[0]),
            brief(self.model())
        ))
    }
}

fn brief(model: &Model) -> String {
    format!(
        "{:?}..{:?} with {} entries",
        model.purged,
        model.last,
        model.entries.len()
    )
}

/// Repeatedly cuts the power, sometimes also during recovery, and continues with the recovered log.
/// Returns the number of recoveries, or a description of the failure.
fn survive_power_cuts(seed: u64, no_sync: bool) -> std::result::Result<u64, String> {
    let mut rng = Rng::with_seed(seed);
    let options = Options {
        no_sync,
        ..random_options(&mut rng)
    };
    let mut run = Run::with(seed, options);
    let mut recoveries = 0;
    for round in 0..4 {
        let soon = [4, 30, 120, 400][rng.usize(..4)];
        run.disk.cut_at(rng.u64(..soon));
        if run.write_batches(&mut rng, 60).is_ok() {
            run.disk.cut_power();
        }
        assert!(
            !run.disk.has_power(),
            "seed {seed}: a batch failed with the power on"
        );
        survive_kill(&run, seed).map_err(|text| format!("seed {seed}, life {round}: {text}"))?;
        for outcome in 0..4 {
            let explain =
                |text: String| format!("seed {seed}, life {round}, outcome {outcome}: {text}");
            let mut disk = run.disk.after_power_cut(rng.u64(..));
            if rng.bool() {
                disk.cut_at(rng.u64(..6));
                let _ = open(&disk, &run.options);
                disk = disk.after_power_cut(rng.u64(..));
            }
            let opened = open(&disk, &run.options).map_err(|fault| explain(fault.to_string()));
            let (writer, recovered) = opened?;
            let found = contents(&writer, &recovered);
            run.check(&found).map_err(explain)?;
            recoveries += 1;
            if outcome == 3 {
                run = Run {
                    options: run.options.clone(),
                    disk,
                    writer,
                    possible: vec![found],
                };
            }
        }
    }
    Ok(recoveries)
}

/// Kills only the process and reopens the log. The recovered state must then survive a power cut.
fn survive_kill(run: &Run, seed: u64) -> std::result::Result<(), String> {
    let explain = |fault: Fault| format!("after a kill: {fault}");
    let killed = run.disk.after_kill();
    let (writer, recovered) = open(&killed, &run.options).map_err(explain)?;
    let found = contents(&writer, &recovered);
    run.check(&found)?;
    let cut = killed.after_power_cut(seed);
    let (writer, recovered) = open(&cut, &run.options).map_err(explain)?;
    if contents(&writer, &recovered) == found {
        Ok(())
    } else {
        Err("a power cut lost records that were recovered after a kill".into())
    }
}

#[test]
fn power_cuts_lose_no_synced_record_and_never_fail_recovery() {
    let mut recoveries = 0;
    for seed in seeds(0..150) {
        match survive_power_cuts(seed, false) {
            Ok(more) => recoveries += more,
            Err(reason) => panic!("{reason}"),
        }
    }
    println!("{recoveries} recoveries");
}

#[test]
fn missing_syncs_are_detected() {
    let caught = (0..40)
        .filter(|seed| survive_power_cuts(*seed, true).is_err())
        .count();
    assert!(caught > 20, "only {caught} of 40 runs noticed");
}

#[test]
fn two_attempts_at_one_group_never_mix() {
    for seed in seeds(0..200) {
        let mut rng = Rng::with_seed(seed);
        let options = Options {
            segment_bytes: 16384,
            ..Options::default()
        };
        let mut run = Run::with(seed, options);
        for attempt in 0..4 {
            // If the previous attempt was lost, this one writes the same sectors with different contents.
            let entry = Entry {
                index: run.model().next(),
                term: 1,
                data: Bytes::from(vec![rng.u8(1..); 1200]),
            };
            run.disk.cut_at(rng.u64(..3));
            let written = run.add(&Record::Entry(entry)).and_then(|()| run.flush());
            assert!(written.is_err() || run.disk.has_power(), "seed {seed}");
            let disk = run.disk.after_power_cut(rng.u64(..));
            let (writer, recovered) = match open(&disk, &run.options) {
                Ok(opened) => opened,
                Err(fault) => panic!("seed {seed}, attempt {attempt}: refused: {fault}"),
            };
            let found = contents(&writer, &recovered);
            let fits = run.check(&found);
            assert!(
                fits.is_ok(),
                "seed {seed}, attempt {attempt}: {}",
                fits.unwrap_err()
            );
            run = Run {
                options: run.options.clone(),
                disk,
                writer,
                possible: vec![found],
            };
        }
    }
}

/// Writes a log of a few segments, without closing it.
fn written_log(seed: u64) -> (Run, Rng) {
    let mut rng = Rng::with_seed(seed);
    let mut run = Run::new(seed, &mut rng);
    let batches = rng.usize(3..40);
    run.write_batches(&mut rng, batches).unwrap();
    (run, rng)
}

/// The segment files, oldest first, each with the number of bytes that hold records.
fn used_parts(run: &Run) -> Vec<(PathBuf, usize)> {
    let index = run.writer.published().index.read();
    let files = index.files.iter().map(|file| {
        let bytes = run.disk.contents(&file.path).unwrap();
        (file.path.clone(), used(&bytes))
    });
    files.collect()
}

/// The length of a segment up to the end of its last group, according to the sector trailers.
fn used(bytes: &[u8]) -> usize {
    let mut end = SECTOR;
    let group = |at: usize| match bytes.get(at..at + SECTOR) {
        Some(sector) => match record::classify(sector, (at / SECTOR) as u64) {
            record::Sector::Written { group, following } => Some((group, following)),
            _ => None,
        },
        None => None,
    };
    let mut number = group(0).expect("a header").0;
    while let Some((next, following)) = group(end)
        && next == number + 1
    {
        end += (following as usize + 1) * SECTOR;
        number = next;
    }
    end
}

fn snapshot(disk: &SimDisk) -> Vec<(PathBuf, Vec<u8>)> {
    let files = disk.files().into_iter();
    files
        .map(|path| {
            let contents = disk.contents(&path).unwrap();
            (path, contents)
        })
        .collect()
}

#[test]
fn every_flipped_bit_of_a_record_is_refused_by_file_and_offset() {
    let (mut flips, mut harmless) = (0, 0);
    for seed in seeds(0..150) {
        let (run, mut rng) = written_log(seed);
        let parts = used_parts(&run);
        for _ in 0..8 {
            let (path, used) = &parts[rng.usize(..parts.len())];
            let len = run.disk.contents(path).unwrap().len();
            let anywhere = rng.u8(..8) == 0;
            let bit = rng.usize(..if anywhere { len } else { *used } * 8);
            let disk = run.disk.after_power_cut(seed);
            disk.flip(path, bit);
            let before = snapshot(&disk);
            let context = format!("seed {seed}, bit {bit} of {} ({used} used)", path.display());
            match open(&disk, &run.options) {
                Ok((writer, recovered)) => {
                    assert!(bit / 8 >= *used, "{context}: not noticed");
                    assert_eq!(&contents(&writer, &recovered), run.model(), "{context}");
                    harmless += 1;
                }
                Err(fault) => {
                    let text = fault.to_string();
                    let name = path.file_name().unwrap().to_str().unwrap();
                    assert!(text.contains(name), "{context}: {text}");
                    let located =
                        matches!(fault, Fault::Damaged { .. }) && text.contains(" at byte ");
                    assert!(located || bit < 64, "{context}: {text}");
                    assert_eq!(snapshot(&disk), before, "{context}: files were touched");
                    flips += 1;
                }
            }
        }
    }
    println!("{flips} flips refused, {harmless} in unused space");
}

#[test]
fn a_lost_or_misplaced_sector_before_the_last_group_is_refused() {
    let mut refused = 0;
    for seed in seeds(0..250) {
        let (mut run, mut rng) = written_log(seed);
        let parts = used_parts(&run);
        let (path, used) = &parts[rng.usize(..parts.len())];
        // Write one more group, so that the group that the test damages is not the last one in the log.
        run.batch(&mut rng).unwrap();
        if run.disk.contents(path).is_none() {
            continue;
        }
        let disk = run.disk.after_power_cut(seed);
        let mut bytes = disk.contents(path).unwrap();
        let hit = rng.usize(..used / SECTOR) * SECTOR;
        let other = rng.usize(..bytes.len() / SECTOR) * SECTOR;
        let old = bytes[hit..hit + SECTOR].to_vec();
        match rng.u8(..3) {
            0 => bytes[hit..hit + SECTOR].fill(0),
            1 => bytes.copy_within(other..other + SECTOR, hit),
            _ => bytes[hit..hit + SECTOR].fill_with(|| rng.u8(..)),
        }
        if bytes[hit..hit + SECTOR] == old {
            continue;
        }
        disk.replace(path, bytes);
        let opened = open(&disk, &run.options);
        assert!(
            opened.is_err(),
            "seed {seed}: sector at byte {hit} of {}",
            path.display()
        );
        refused += 1;
    }
    println!("{refused} sectors refused");
}

#[test]
fn truncated_file_keeps_all_complete_groups() {
    let mut truncations = 0;
    for seed in seeds(0..4) {
        let (mut run, mut rng) = written_log(seed);
        // The state after each flush, with the file offset at which that flush ended.
        let (path, start) = used_parts(&run).pop().unwrap();
        let mut states = vec![(start, run.model().clone())];
        while run.batch(&mut rng).is_ok() {
            let (now, end) = used_parts(&run).pop().unwrap();
            if now != path || states.len() > 6 {
                break;
            }
            states.push((end, run.model().clone()));
        }
        let (end, _) = states[states.len() - 1];
        let Some(mut bytes) = run.disk.contents(&path) else {
            continue;
        };
        if used_parts(&run).pop().unwrap().0 != path {
            continue;
        }
        for len in (start..=end).rev() {
            bytes.truncate(len);
            let disk = run.disk.after_power_cut(seed);
            disk.replace(&path, bytes.clone());
            let (writer, recovered) = match open(&disk, &run.options) {
                Ok(opened) => opened,
                Err(fault) => panic!("seed {seed}: cut to {len}: {fault}"),
            };
            let expected = states.iter().rev().find(|(end, _)| *end <= len).unwrap();
            let found = contents(&writer, &recovered);
            assert_eq!(found, expected.1, "seed {seed}: cut to {len}");
            truncations += 1;
        }
    }
    println!("{truncations} lengths");
}

/// Fails the `n`-th disk operation, and checks that a power cut afterwards loses no flushed record.
fn fail_once(seed: u64, n: u64, failure: InjectedError) {
    let mut rng = Rng::with_seed(seed);
    let mut run = Run::new(seed, &mut rng);
    run.disk.fail_at(n, failure);
    let _ = run.write_batches(&mut rng, 30);
    for outcome in 0..3 {
        let disk = run.disk.after_power_cut(seed + outcome);
        let context = format!("seed {seed}, operation {n}, {failure:?}");
        let (writer, recovered) = match open(&disk, &run.options) {
            Ok(opened) => opened,
            Err(fault) => panic!("{context}: refused: {fault}"),
        };
        let fits = run.check(&contents(&writer, &recovered));
        assert!(fits.is_ok(), "{context}: {}", fits.unwrap_err());
    }
}

#[test]
fn disk_failure_loses_no_flushed_record() {
    for seed in seeds(0..150) {
        for failure in [InjectedError::Io, InjectedError::NoSpace] {
            fail_once(seed, seed * 7 % 150, failure);
        }
    }
}

#[test]
fn full_disk_fails_writes_only_when_space_runs_out() {
    let mut rng = Rng::with_seed(1);
    let mut run = Run::new(1, &mut rng);
    run.options.segment_bytes = 65536;
    let disk = SimDisk::new(1);
    let (mut writer, _) = open(&disk, &run.options).unwrap();
    // The disk has space for the first segment and half of another.
    disk.set_capacity(Some(65536 + 30_000));
    let entry = |index| {
        let data = Bytes::from(vec![1; 1000]);
        Record::Entry(Entry {
            index,
            term: 1,
            data,
        })
    };
    let mut index = 1;
    let fault = loop {
        let written = writer.add(&entry(index)).and_then(|()| writer.flush());
        if let Err(fault) = written {
            break fault;
        }
        index += 1;
    };
    assert!(fault.to_string().ends_with("no storage space"), "{fault}");
    assert!(index > 60, "failed at entry {index}");
    let disk = disk.after_power_cut(3);
    disk.set_capacity(None);
    let (_, recovered) = open(&disk, &run.options).unwrap();
    assert_eq!(recovered.last.map(|last| last.index), Some(index - 1));
}

/// Cuts the power of a [`Wal`] with its real thread. Every acknowledged entry must survive.
fn power_cut_with_writer_thread(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let disk = SimDisk::new(seed);
    let options = random_options(&mut rng);
    let fatal = Arc::new(Mutex::new(0));
    let count = fatal.clone();
    let fatal_once = Box::new(move |_: &Fault| *count.lock() += 1);
    let (wal, _) = Wal::open(Arc::new(disk.clone()), dir(), options.clone(), fatal_once).unwrap();
    disk.cut_at(rng.u64(..120));
    let acked: Arc<Mutex<(BTreeSet<u64>, u64)>> = Arc::default();
    let mut index = 0;
    while *fatal.lock() == 0 {
        let entries: Vec<Entry> = (0..rng.u64(1..4))
            .map(|_| {
                index += 1;
                let data = Bytes::from(vec![index as u8; rng.usize(..400)]);
                Entry {
                    index,
                    term: 1,
                    data,
                }
            })
            .collect();
        let (acked, last) = (acked.clone(), index);
        let done: Done = Box::new(move |result| {
            let mut acked = acked.lock();
            acked.1 += 1;
            if result.is_ok() {
                assert!(acked.0.last() < Some(&last), "callbacks out of order");
                acked.0.insert(last);
            }
        });
        wal.append(entries, done);
        if rng.u8(..10) == 0 {
            wal.save_committed(Bytes::from(index.to_le_bytes().to_vec()));
        }
    }
    let durable = wal.durable();
    drop(wal);
    assert_eq!(*fatal.lock(), 1, "seed {seed}");
    let (acked, _) = &*acked.lock();
    let acked = acked.last().copied().unwrap_or(0);
    assert!(durable >= acked, "seed {seed}");
    for outcome in 0..3 {
        let disk = disk.after_power_cut(seed + outcome);
        let (writer, recovered) = open(&disk, &options).unwrap();
        let last = recovered.last.map_or(0, |last| last.index);
        assert!(last >= durable, "seed {seed}: {last} of {durable} durable");
        let entries = writer.published().read(1..last + 1, usize::MAX).unwrap();
        assert_eq!(entries.len() as u64, last, "seed {seed}");
        let sound = entries
            .iter()
            .all(|entry| entry.data.iter().all(|byte| *byte == entry.index as u8));
        assert!(sound, "seed {seed}");
    }
}

#[test]
fn acknowledged_entries_survive_a_power_cut() {
    for seed in seeds(0..100) {
        power_cut_with_writer_thread(seed);
    }
}
