//! Tests of the log's public interface, on real and simulated disks.

mod campaign;
mod sim_disk;

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::{fs, thread};

use kv_runtime::testing::wait::holds_within;
use parking_lot::{Condvar, Mutex};
use tempfile::TempDir;

use super::record::Record;
use super::writer::{QUEUE_BYTES, Writer};
use super::*;
use crate::disk::{DirLock, File, RealDisk};
use crate::testing::sim_disk::{InjectedError, SimDisk};

/// The names of the segments and spares.
fn segments(dir: &TempDir) -> Vec<String> {
    names_in(&dir.path().join("wal"))
}

fn names_in(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn open_with(dir: &TempDir, options: Options) -> Result<(Wal, Recovered)> {
    let fatal = Box::new(|fault: &Fault| panic!("{fault}"));
    Wal::open(Arc::new(RealDisk), &dir.path().join("wal"), options, fatal)
}

fn open(dir: &TempDir) -> (Wal, Recovered) {
    let options = Options {
        segment_bytes: 64 << 10,
        cluster_id: 0xc1,
        member_id: 0xa1,
        ..Options::default()
    };
    open_with(dir, options).unwrap()
}

fn entry(index: u64, term: u64, len: usize) -> Entry {
    let data = Bytes::from(vec![(index ^ term) as u8; len]);
    Entry { index, term, data }
}

/// A callback, and a channel that receives its result.
fn done() -> (Done, mpsc::Receiver<std::result::Result<(), Arc<Fault>>>) {
    let (sender, receiver) = mpsc::channel();
    (Box::new(move |result| drop(sender.send(result))), receiver)
}

fn append(wal: &Wal, entries: Vec<Entry>) {
    let (done, outcome) = done();
    wal.append(entries, done);
    outcome.recv().unwrap().unwrap();
    // The writer retires segments after the callbacks.
    drop(wal.shared.writer.lock());
}

#[test]
fn all_records_survive_reopening() {
    let dir = TempDir::new().unwrap();
    let (wal, found) = open(&dir);
    assert_eq!((found.last, found.repaired), (None, false));
    append(&wal, (1..=10).map(|i| entry(i, 1, 100)).collect());
    let (callback, vote) = done();
    wal.save_vote(Bytes::from_static(b"vote"), callback);
    vote.recv().unwrap().unwrap();
    wal.truncate_after(Some(Position { term: 1, index: 8 }));
    assert_eq!(wal.durable(), 8);
    append(&wal, vec![entry(9, 2, 5000)]);
    wal.purge(Position { term: 1, index: 3 });
    wal.save_committed(Bytes::from_static(b"committed"));
    wal.close().unwrap();
    drop(wal);

    let (wal, found) = open(&dir);
    assert_eq!((found.cluster_id, found.member_id), (0xc1, 0xa1));
    assert_eq!(found.vote.as_deref(), Some(&b"vote"[..]));
    assert_eq!(found.committed.as_deref(), Some(&b"committed"[..]));
    assert_eq!(found.purged, Some(Position { term: 1, index: 3 }));
    assert_eq!(found.last, Some(Position { term: 2, index: 9 }));
    assert!(!found.repaired);
    assert_eq!(wal.durable(), 9);
    let mut expected: Vec<_> = (4..=8).map(|i| entry(i, 1, 100)).collect();
    expected.push(entry(9, 2, 5000));
    assert_eq!(wal.read(4..10, usize::MAX).unwrap(), expected);
    assert_eq!(wal.read(4..100, 250).unwrap(), expected[..2]);
    assert_eq!(wal.read(9..10, 0).unwrap(), expected[5..]);
    assert!(wal.read(3..10, usize::MAX).unwrap().is_empty());
    assert!(wal.read(10..11, usize::MAX).unwrap().is_empty());
}

#[test]
fn owner_and_emptiness_are_readable_without_opening_the_log() {
    let dir = TempDir::new().unwrap();
    let (wal, _) = open(&dir);
    let read = || {
        let owner = owner(&RealDisk, &dir.path().join("wal")).expect("a log");
        assert_eq!((owner.cluster_id, owner.member_id), (0xc1, 0xa1));
        (owner.is_empty, owner.has_voted)
    };
    assert_eq!(read(), (true, false));
    let (done, outcome) = done();
    wal.save_vote(Bytes::from_static(b"vote"), done);
    outcome.recv().unwrap().unwrap();
    assert_eq!(read(), (true, true));
    append(&wal, vec![entry(1, 1, 100)]);
    assert_eq!(read(), (false, false));
}

#[test]
fn last_position_is_readable_without_opening_the_log() {
    let dir = TempDir::new().unwrap();
    let read = || {
        let (_, found) = Reader::open(&dir.path().join("wal"), &Options::default()).unwrap()?;
        found.last
    };
    let position = |term, index| Some(Position { term, index });
    assert_eq!(read(), None);
    let (wal, _) = open(&dir);
    assert_eq!(read(), None);
    for index in 1..=200 {
        append(&wal, vec![entry(index, 1, 1000)]);
    }
    assert!(wal.counters().segments > 1, "{:?}", wal.counters());
    assert_eq!(read(), position(1, 200));
    wal.truncate_after(position(1, 8));
    append(&wal, vec![entry(9, 2, 100)]);
    assert_eq!(read(), position(2, 9));
}

#[test]
fn purged_segments_are_reused() {
    let dir = TempDir::new().unwrap();
    let (wal, _) = open(&dir);
    for index in 1..=600 {
        append(&wal, vec![entry(index, 1, 1000)]);
        if index % 50 == 0 {
            wal.purge(Position {
                term: 1,
                index: index - 20,
            });
        }
    }
    let counters = wal.counters();
    assert!(counters.segments >= 9, "{counters:?}");
    assert!(counters.writes >= 600, "{counters:?}");
    assert!(segments(&dir).len() < 7, "{:?}", segments(&dir));
    wal.close().unwrap();
    assert!(segments(&dir).iter().all(|name| !name.ends_with(".tmp")));
    let (wal, found) = open(&dir);
    assert_eq!(
        found.last,
        Some(Position {
            term: 1,
            index: 600
        })
    );
    let entries = wal.read(581..601, usize::MAX).unwrap();
    assert_eq!(
        entries,
        (581..601).map(|i| entry(i, 1, 1000)).collect::<Vec<_>>()
    );
}

/// Writes about a dozen segments, then purges all but the last one.
fn purged_at_once(dir: &TempDir, removal_pause: Duration) -> Wal {
    let options = Options {
        segment_bytes: 64 << 10,
        removal_pause,
        ..Options::default()
    };
    let (wal, _) = open_with(dir, options).unwrap();
    for index in 1..=600 {
        append(&wal, vec![entry(index, 1, 1000)]);
    }
    let upto = Position {
        term: 1,
        index: 600,
    };
    wal.purge(upto);
    append(&wal, vec![entry(601, 1, 1)]);
    wal
}

#[test]
fn bulk_purged_segments_are_reused_or_removed_one_by_one() {
    let dir = TempDir::new().unwrap();
    let wal = purged_at_once(&dir, Duration::from_secs(3600));
    let before = segments(&dir).len();
    assert!(before >= 9, "{before} files");
    for index in 602..=900 {
        append(&wal, vec![entry(index, 1, 1000)]);
    }
    assert!(wal.counters().segments >= 14, "{:?}", wal.counters());
    let after = segments(&dir).len();
    assert!(after <= before, "the log grew over unneeded files");

    let dir = TempDir::new().unwrap();
    let _wal = purged_at_once(&dir, Duration::from_millis(1));
    // The active segment and two spares remain.
    let shrinks = holds_within(Duration::from_secs(60), || segments(&dir).len() <= 3);
    assert!(shrinks, "{:?}", segments(&dir));
}

#[test]
fn a_long_log_takes_no_more_open_files_than_a_short_one() {
    let (disk, gate) = (SimDisk::new(8), Arc::new(Gate::default()));
    let open = || {
        let gated = Gated {
            disk: disk.clone(),
            gate: gate.clone(),
        };
        let options = Options {
            segment_bytes: 4096,
            ..Options::default()
        };
        let fatal = Box::new(|fault: &Fault| panic!("{fault}"));
        let opened = Wal::open(Arc::new(gated), Path::new("/data/wal"), options, fatal);
        opened.unwrap().0
    };
    let expected: Vec<_> = (1..=100).map(|index| entry(index, 1, 1000)).collect();
    let wal = open();
    for entry in &expected {
        append(&wal, vec![entry.clone()]);
    }
    assert_eq!(wal.read(1..101, usize::MAX).unwrap(), expected);
    drop(wal);
    assert!(disk.files().len() > 30, "{:?}", disk.files());

    let wal = open();
    assert_eq!(wal.read(1..101, usize::MAX).unwrap(), expected);
    // At most four files are open: the active segment, the next one under both its names, and one that is being read.
    let peak = gate.references.load(Ordering::Relaxed) - 2;
    assert!(peak <= 4, "{peak} open files");
}

#[test]
fn surplus_returns_the_purge_point_for_a_size_limit() {
    let dir = TempDir::new().unwrap();
    let (wal, _) = open(&dir);
    for index in 1..=600 {
        append(&wal, vec![entry(index, 1, 1000)]);
    }
    assert_eq!(wal.surplus(1 << 20), None);
    let upto = wal.surplus(300_000).unwrap();
    // Each entry takes three sectors. Four segments of 64 KiB fit in the limit, and the last one is not full.
    let kept = (600 - upto) * 3 * 512;
    assert!(kept <= 4 << 16 && kept > 3 * 42 * 3 * 512, "{kept}");
    wal.purge(Position {
        term: 1,
        index: upto,
    });
    let (callback, saved) = done();
    wal.save_vote(Bytes::from_static(b"vote"), callback);
    saved.recv().unwrap().unwrap();
    assert_eq!(wal.surplus(300_000), None);
}

#[test]
fn bytes_after_an_index_include_only_later_entries() {
    let dir = TempDir::new().unwrap();
    let (wal, _) = open(&dir);
    append(&wal, (1..=3).map(|index| entry(index, 1, 1000)).collect());
    let thousands = [0, 1, 3, u64::MAX].map(|index| wal.bytes_after(index) / 1000);
    assert_eq!(thousands, [3, 2, 0, 0]);
}

#[test]
fn second_server_is_refused() {
    let dir = TempDir::new().unwrap();
    let (wal, _) = open(&dir);
    let refused = open_with(&dir, Options::default()).err().unwrap();
    assert_eq!(names_in(dir.path()), ["wal"]);
    let wal_dir = dir.path().join("wal");
    let text = format!(
        "directory {} is in use by another process",
        wal_dir.display()
    );
    assert_eq!(refused.to_string(), text);
    wal.close().unwrap();
    open(&dir);
}

/// A disk whose syncs wait while the gate is shut.
struct Gated {
    disk: SimDisk,
    gate: Arc<Gate>,
}

#[derive(Default)]
struct Gate {
    shut: Mutex<bool>,
    opened: Condvar,
    /// Notified when a sync reaches the gate.
    arrivals: Mutex<Option<mpsc::Sender<()>>>,
    /// The peak number of references to the gate: one for each open file, one for the disk and one for the test.
    references: AtomicUsize,
}

impl Gate {
    fn pass(&self) {
        if let Some(arrivals) = &*self.arrivals.lock() {
            arrivals.send(()).unwrap();
        }
        let mut shut = self.shut.lock();
        while *shut {
            self.opened.wait(&mut shut);
        }
    }

    fn open(&self) {
        *self.shut.lock() = false;
        self.opened.notify_all();
    }
}

struct GatedFile {
    file: Arc<dyn File>,
    gate: Arc<Gate>,
}

impl Disk for Gated {
    fn create_dir(&self, path: &Path) -> Result<()> {
        self.disk.create_dir(path)
    }

    fn list(&self, dir: &Path) -> Result<Vec<PathBuf>> {
        self.disk.list(dir)
    }

    fn open(&self, path: &Path, create: bool) -> Result<Arc<dyn File>> {
        let file = self.disk.open(path, create)?;
        let gate = self.gate.clone();
        let references = Arc::strong_count(&gate);
        gate.references.fetch_max(references, Ordering::Relaxed);
        Ok(Arc::new(GatedFile { file, gate }))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.disk.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.disk.sync_dir(dir)
    }

    fn lock(&self, dir: &Path) -> Result<DirLock> {
        self.disk.lock(dir)
    }
}

impl File for GatedFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        self.file.write_at(bytes, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn sync(&self) -> Result<()> {
        self.gate.pass();
        self.file.sync()
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> Result<()> {
        self.file.allocate(len)
    }

    fn len(&self) -> Result<u64> {
        self.file.len()
    }
}

/// Returns a log that is blocked in a sync until the gate opens.
fn stuck_log() -> (Arc<Wal>, Arc<Gate>) {
    let gate = Arc::new(Gate::default());
    let disk = Gated {
        disk: SimDisk::new(5),
        gate: gate.clone(),
    };
    let fatal = Box::new(|fault: &Fault| panic!("{fault}"));
    let dir = Path::new("/data/wal");
    let (wal, _) = Wal::open(Arc::new(disk), dir, Options::default(), fatal).unwrap();
    let (sender, arrived) = mpsc::channel();
    *gate.arrivals.lock() = Some(sender);
    *gate.shut.lock() = true;
    wal.append(vec![entry(1, 1, 10)], Box::new(|_| {}));
    arrived.recv().unwrap();
    *gate.arrivals.lock() = None;
    (Arc::new(wal), gate)
}

#[test]
fn appends_queued_during_a_sync_share_one_write() {
    let (wal, gate) = stuck_log();
    let order = Arc::new(Mutex::new(Vec::new()));
    let (last, outcome) = done();
    let mut last = Some(last);
    for index in 2..=200 {
        let (order, last) = (order.clone(), last.take_if(|_| index == 200));
        let done: Done = Box::new(move |result| {
            order.lock().push(index);
            last.into_iter().for_each(|done| done(result.clone()));
        });
        wal.append(vec![entry(index, 1, 10)], done);
    }
    assert_eq!(wal.durable(), 0);
    assert!(wal.read(1..2, 100).unwrap().is_empty());
    gate.open();
    outcome.recv().unwrap().unwrap();
    assert_eq!(*order.lock(), (2..=200).collect::<Vec<_>>());
    let counters = wal.counters();
    assert_eq!((counters.writes, counters.syncs), (2, 2));
    assert_eq!(wal.durable(), 200);
}

#[test]
fn a_full_queue_makes_the_next_append_wait() {
    let (wal, gate) = stuck_log();
    wal.append(vec![entry(2, 1, QUEUE_BYTES)], Box::new(|_| {}));
    let (sender, accepted) = mpsc::channel();
    let appender = wal.clone();
    let waiting = thread::spawn(move || {
        appender.append(vec![entry(3, 1, 1000)], Box::new(|_| {}));
        sender.send(()).unwrap();
    });
    assert!(accepted.try_recv().is_err());
    gate.open();
    accepted.recv().unwrap();
    waiting.join().unwrap();
    wal.close().unwrap();
    assert_eq!(wal.durable(), 3);
}

#[test]
fn queued_truncation_limits_the_durable_index() {
    let (wal, gate) = stuck_log();
    wal.append((2..=9).map(|i| entry(i, 1, 10)).collect(), Box::new(|_| {}));
    wal.truncate_after(Some(Position { term: 1, index: 4 }));
    wal.append(vec![entry(5, 2, 10)], Box::new(|_| {}));
    wal.truncate_after(Some(Position { term: 2, index: 5 }));
    gate.open();
    wal.close().unwrap();
    assert_eq!(wal.durable(), 5);
    assert_eq!(
        wal.read(4..10, 1000).unwrap(),
        [entry(4, 1, 10), entry(5, 2, 10)]
    );
}

#[test]
fn failed_sync_is_permanent_and_reported_once() {
    let disk = SimDisk::new(6);
    let reports = Arc::new(Mutex::new(Vec::new()));
    let fatal = reports.clone();
    let fatal = Box::new(move |fault: &Fault| fatal.lock().push(fault.to_string()));
    let dir = Path::new("/data/wal");
    let options = Options {
        segment_bytes: 65536,
        ..Options::default()
    };
    let (wal, _) = Wal::open(Arc::new(disk.clone()), dir, options, fatal).unwrap();
    append(&wal, vec![entry(1, 1, 10)]);
    // The zeros ahead of the log are already written, so operation 0 writes the group and operation 1 is the sync.
    disk.fail_at(1, InjectedError::Io);
    for index in 2..=4 {
        let (done, result) = done();
        wal.append(vec![entry(index, 1, 10)], done);
        let fault = result.recv().unwrap().unwrap_err().to_string();
        assert!(fault.starts_with("cannot sync /data/wal/"), "{fault}");
    }
    wal.save_committed(Bytes::from_static(b"late"));
    assert_eq!(wal.durable(), 1);
    let syncs = disk.operations();
    let closed = wal.close().unwrap_err().to_string();
    assert!(
        closed.starts_with("the write-ahead log failed earlier: cannot sync"),
        "{closed}"
    );
    assert_eq!(disk.operations(), syncs, "wrote after the failure");
    assert_eq!(reports.lock().len(), 1);
}

#[test]
fn failed_log_removes_no_segments() {
    let disk = SimDisk::new(8);
    let options = Options {
        segment_bytes: 4096,
        removal_pause: Duration::from_secs(3600),
        ..Options::default()
    };
    let theirs = Arc::new(disk.clone());
    let (wal, _) = Wal::open(theirs, Path::new("/data/wal"), options, Box::new(|_| {})).unwrap();
    for index in 1..=40 {
        append(&wal, vec![entry(index, 1, 1000)]);
    }
    wal.purge(Position { term: 1, index: 39 });
    append(&wal, vec![entry(41, 1, 10)]);
    disk.fail_at(0, InjectedError::Io);
    let (done, result) = done();
    wal.append(vec![entry(42, 1, 10)], done);
    assert!(result.recv().unwrap().is_err());
    assert!(wal.close().is_err());
    assert!(disk.files().len() > 5, "nothing is left to remove");
    assert_eq!(wal.shared.queue.lock().removal, None);
}

#[test]
fn recovery_rewrites_a_group_whose_sync_failed() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let dir = Path::new("/data/wal");
        let open = |disk: &SimDisk| {
            let disk = Arc::new(disk.clone());
            Writer::open(disk, dir, Options::default()).expect("a sound log")
        };
        disk.create_dir(dir).unwrap();
        let (mut writer, _) = open(&disk);
        writer.add(&Record::Entry(entry(1, 1, 10))).unwrap();
        writer.flush().unwrap();
        writer.add(&Record::Entry(entry(2, 1, 10))).unwrap();
        // The group is written, its sync fails, and the process ends.
        disk.fail_at(1, InjectedError::Io);
        assert!(writer.flush().is_err());
        let disk = disk.after_kill();
        let (mut writer, recovered) = open(&disk);
        let last = recovered.last.expect("an entry").index;
        writer.add(&Record::Entry(entry(last + 1, 1, 10))).unwrap();
        writer.flush().unwrap();
        let (_, recovered) = open(&disk.after_power_cut(seed));
        assert_eq!(
            recovered.last.map(|last| last.index),
            Some(last + 1),
            "{seed}"
        );
    }
}

#[test]
fn reads_during_a_purge_return_correct_entries_or_nothing() {
    let dir = TempDir::new().unwrap();
    let (wal, _) = open(&dir);
    let wal = Arc::new(wal);
    let reader = wal.clone();
    let reading = thread::spawn(move || {
        let mut seen = 0;
        while seen < 500 {
            let last = reader.durable();
            for first in (last.saturating_sub(80)..=last).step_by(7) {
                let found = reader.read(first..last + 1, 20_000).unwrap();
                for (at, read) in found.iter().enumerate() {
                    assert_eq!(read, &entry(first + at as u64, 1, 1000));
                }
            }
            seen = last;
        }
    });
    for index in 1..=500 {
        append(&wal, vec![entry(index, 1, 1000)]);
        if index % 10 == 0 {
            wal.purge(Position {
                term: 1,
                index: index - 5,
            });
        }
    }
    reading.join().unwrap();
}

/// Writes a log, lets `corrupt` change its segments, and reopens it. Returns the error, or the last index as text.
fn refusal(corrupt: impl Fn(&SimDisk, &[PathBuf])) -> String {
    let disk = SimDisk::new(7);
    let dir = Path::new("/data/wal");
    let options = Options {
        segment_bytes: 4096,
        cluster_id: 0xc,
        member_id: 0xa,
        ..Options::default()
    };
    let (mut writer, _) = {
        disk.create_dir(dir).unwrap();
        Writer::open(Arc::new(disk.clone()), dir, options.clone()).unwrap()
    };
    for index in 1..=10 {
        writer.add(&Record::Entry(entry(index, 1, 1000))).unwrap();
        writer.flush().unwrap();
    }
    corrupt(&disk, &disk.files());
    match Writer::open(Arc::new(disk), dir, options) {
        Ok((_, recovered)) => format!("last {:?}", recovered.last.map(|last| last.index)),
        Err(fault) => fault.to_string(),
    }
}

#[test]
fn inconsistent_log_directories_are_rejected() {
    let rewrite_header = |disk: &SimDisk, path: &PathBuf, at: usize, to: u8| {
        let mut bytes = disk.contents(path).unwrap();
        bytes[at] = to;
        record::seal_sector(&mut bytes[..512], 0, 0, 0);
        disk.replace(path, bytes);
    };
    let first = "/data/wal/0000000000000000-0000000000000000.wal";
    assert_eq!(refusal(|_, _| {}), "last Some(10)");
    assert_eq!(
        refusal(|disk, files| rewrite_header(disk, &files[0], 16 + 16, 0xd)),
        format!("{first} belongs to cluster d, not to c; use the log directory of this member")
    );
    assert_eq!(
        refusal(|disk, files| rewrite_header(disk, &files[0], 16 + 24, 0xb)),
        format!("{first} belongs to member b, not to a; use the log directory of this member")
    );
    assert_eq!(
        refusal(|disk, files| disk.remove(&files[0]).unwrap()),
        "damaged data in /data/wal/0000000000000001-0000000000000003.wal at byte 0: \
         entries 0 to 2 are missing, because the previous segment does not exist"
    );
    assert_eq!(
        refusal(|disk, files| disk.remove(&files[2]).unwrap()),
        "damaged data in /data/wal/0000000000000003-0000000000000007.wal at byte 0: \
         entries 0 to 6 are missing, because the previous segment does not exist"
    );
    let gone = refusal(|disk, files| disk.remove(files.last().unwrap()).unwrap());
    assert!(gone.contains("records are missing, but"), "{gone}");
    assert_eq!(
        refusal(|disk, _| {
            let file = disk.open(Path::new("/data/wal/old.wal"), true).unwrap();
            file.write_at(b"something else", 0).unwrap();
        }),
        "/data/wal/old.wal is not a segment of kv's write-ahead log; \
         kv cannot read the log of an etcd member"
    );
    assert_eq!(
        refusal(|disk, files| disk
            .rename(&files[1], Path::new("/data/wal/copy.wal"))
            .unwrap()),
        "/data/wal/copy.wal does not have the name of a log segment; \
         restore the name, or move the file to another directory"
    );
    assert_eq!(
        refusal(|disk, _| drop(disk.open(Path::new("/data/wal/notes.txt"), true).unwrap())),
        "last Some(10)"
    );
}
