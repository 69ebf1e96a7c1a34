//! Cuts the power at every step of a commit, with each engine. Each commit writes one generation of test data. Recovery
//! must find one complete generation, not older than the last flushed one.
//!
//! Writer processes run one after another, each with concurrent reader threads. Each writer can make one more disk
//! operation (a write, a sync or a directory change) than the previous one before the power fails. The next writer
//! first checks what survived.
//!
//! `KV_CRASH_CYCLES` sets the minimum number of cuts. `SEED` determines which unsynced data survives them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use bytes::Bytes;
use kv_base::tables;
use kv_base::tables::{Batch, Table};
use kv_storage::buffer::Tables;
use kv_storage::engine::Kind;
use kv_storage::{buffer, engine};

use crate::harness::fuse_disk::LossyDisk;
use crate::harness::{TempDir, exit_after, number, wait_for_moment};

/// Generations that a writer commits unless the power fails first. It then compacts the engine.
const GENERATIONS: u64 = 2;

const READERS: usize = 2;

/// Rows per generation, enough for several leaves, and the number of them that the next generation deletes.
const ROWS: u64 = 40;
const DELETED_ROWS: u64 = 8;
const ROW_BYTES: usize = 300;

/// Sizes of a value that sled splits into chunks. They alternate, so that some commits delete chunks.
const LONG_BYTES: [usize; 2] = [100_000, 40_000];

/// A writer that takes longer than this is hung.
const WRITER_TIMEOUT: Duration = Duration::from_secs(60);

type Contents = BTreeMap<(Table, Bytes), Bytes>;

fn contents(generation: u64) -> Contents {
    let mut contents = Contents::new();
    if generation == 0 {
        return contents;
    }
    let mut random = fastrand::Rng::with_seed(generation);
    let mut value = |length: usize| {
        let mut bytes = vec![0; length];
        random.fill(&mut bytes);
        Bytes::from(bytes)
    };
    let first = generation * DELETED_ROWS;
    for row in first..first + ROWS {
        let key = Bytes::from(row.to_be_bytes().to_vec());
        contents.insert((Table::Revisions, key), value(ROW_BYTES));
    }
    let long = value(LONG_BYTES[generation as usize % 2]);
    contents.insert((Table::Users, "long".into()), long);
    contents
}

/// Returns the batch that turns the previous generation into this one.
fn changes(generation: u64) -> Batch {
    let (old, new) = (contents(generation - 1), contents(generation));
    let mut batch = Batch::default();
    for (table, key) in old.into_keys().filter(|key| !new.contains_key(key)) {
        batch.delete(table, key);
    }
    for ((table, key), value) in new {
        batch.put(table, key, value);
    }
    batch
}

fn read(tables: &Tables) -> tables::Result<Contents> {
    let mut contents = Contents::new();
    for table in Table::ALL
        .into_iter()
        .filter(|table| *table != Table::Storage)
    {
        let pairs = tables::whole_table(tables, table)?;
        contents.extend(pairs.into_iter().map(|(key, value)| ((table, key), value)));
    }
    Ok(contents)
}

#[test]
#[ignore = "child process of the other durability tests"]
fn writer() {
    let name = std::env::var("KV_TEST_ENGINE").expect("KV_TEST_ENGINE says which");
    let dir = std::env::var_os("KV_TEST_DIR").expect("KV_TEST_DIR says where");
    exit_after(WRITER_TIMEOUT);
    let kind: Kind = name.parse().expect("the name of an engine");
    let tables = Tables::open(
        engine::open(kind, Path::new(&dir)).expect("a sound engine"),
        buffer::Options::default(),
        Box::new(|| u64::MAX),
        Box::new(|fault| eprintln!("{fault}")),
    );
    let tables = Arc::new(tables.expect("sound tables"));
    let last = tables.flushed();
    let found = read(&tables).expect("sound tables");
    assert!(found == contents(last), "not all of generation {last}");
    tables.check().expect("sound tables");
    println!("has {last}");
    // Wait until the parent process has set the number of disk operations before the power cut. It then closes stdin.
    std::io::read_to_string(std::io::stdin()).expect("an input that ends");

    for _ in 0..READERS {
        let tables = tables.clone();
        thread::spawn(move || {
            let fault = wait_for_moment("a read fails", || read(&tables).err());
            eprintln!("a reader: {fault}");
            std::process::exit(1);
        });
    }
    for generation in last + 1..=last + GENERATIONS {
        tables.write(changes(generation), generation);
        tables.flush().expect("a flush");
        println!("has {generation}");
    }
    tables.compact().expect("a compaction");
}

/// Runs a writer until it finishes, or until the power fails after `changes` disk operations. Returns the generation
/// that the writer found and the last one that it reported as flushed.
fn run(kind: Kind, disk: &LossyDisk, log: &Path, changes: u64) -> (u64, u64) {
    let program = std::env::current_exe().expect("this program");
    let mut writer = Command::new(program)
        .args(["durability::crashes::steps::writer", "--exact", "--ignored"])
        .arg("--nocapture")
        .env("KV_TEST_ENGINE", kind.name())
        .env("KV_TEST_DIR", disk.path())
        // As in a server, sled must not find the `sync` program, which waits for all disks of the machine.
        .env("PATH", "/dev/null")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(File::create(log).expect("a log file"))
        .spawn()
        .expect("it runs");
    let output = BufReader::new(writer.stdout.take().expect("its output"));
    let mut generations = output.lines().filter_map(|line| {
        let line = line.expect("a line");
        let (_, generation) = line.split_once("has ")?;
        generation.parse::<u64>().ok()
    });
    let found = generations.next();
    disk.fail_after(changes);
    drop(writer.stdin.take());
    wait_for_moment("the power is cut or the writer exits", || {
        !disk.has_power() || writer.try_wait().expect("a child to ask").is_some()
    });
    writer.kill().expect("a process to kill");
    let status = writer.wait().expect("a process to reap");
    match found {
        Some(found) if status.success() || !disk.has_power() => {
            (found, generations.last().unwrap_or(found))
        }
        _ => panic!(
            "{kind}: a writer with power for {changes} changes ended by itself, {status}:\n{}",
            fs::read_to_string(log).unwrap_or_default()
        ),
    }
}

fn cut_at_each_step(kind: Kind) {
    let dir = TempDir::new("steps");
    let Some(disk) = LossyDisk::mount(&dir.path().join("disk")) else {
        return println!("left out: no FUSE here");
    };
    let cycles = number("KV_CRASH_CYCLES").unwrap_or(1);
    let log = dir.path().join("writer.log");
    let (mut cuts, mut flushed, mut lost_bytes) = (0, 0, 0);
    while cuts < cycles {
        // Allow one more operation each time, until a writer finishes.
        for changes in 0.. {
            let (found, last) = run(kind, &disk, &log, changes);
            assert!(
                found == flushed || found == flushed + 1,
                "{kind}, cut {cuts}: generation {flushed} was flushed, and {found} came back"
            );
            flushed = last;
            let done = disk.has_power();
            lost_bytes += disk.cut();
            if done {
                break;
            }
            cuts += 1;
        }
    }
    println!("{cuts} cuts, {flushed} generations, {lost_bytes} unsynced bytes dropped");
}

#[test]
fn power_cut_at_any_step_leaves_a_whole_generation_on_sled() {
    cut_at_each_step(Kind::Sled);
}

#[test]
fn power_cut_at_any_step_leaves_a_whole_generation_on_redb() {
    cut_at_each_step(Kind::Redb);
}
