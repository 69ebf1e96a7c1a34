//! Cuts the power at every step of a commit, also inside sled. Each commit writes one generation of test data. Recovery
//! must find one complete generation, not older than the last flushed one.
//!
//! Writer processes run one after another, each with concurrent reader threads. Each writer can make one more disk
//! operation (a write, a sync or a directory change) than the previous one before the power fails. The next writer
//! first checks what survived.
//!
//! `SCALE` sets the number of passes. `SEED` determines which unsynced data survives the cuts.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use bytes::Bytes;
use kv_interfaces::tables;
use kv_interfaces::tables::{Batch, Table};
use kv_storage::tables::Tables;

use crate::harness::fuse_disk::LossyDisk;
use crate::harness::{TempDir, exit_after, scaled, wait_for_moment};

/// Generations that a writer commits unless the power fails first. It then defragments the tables.
const GENERATIONS: u64 = 2;

const READERS: usize = 2;

/// The records that a generation adds. It deletes those of the last but one, and some of the last one.
const ROWS: u64 = 40;
const DELETED_ROWS: u64 = 8;
const ROW_BYTES: usize = 300;

/// The length of a value that each generation overwrites, so that the journal is replaced often.
const LONG_BYTES: usize = 40_000;

/// A writer that takes longer than this is hung.
const WRITER_TIMEOUT: Duration = Duration::from_secs(60);

type Contents = BTreeMap<(Table, Bytes), Bytes>;

fn contents(generation: u64) -> Contents {
    let mut contents = Contents::new();
    if generation == 0 {
        return contents;
    }
    let value = |seed: u64, length: usize| {
        let mut bytes = vec![0; length];
        fastrand::Rng::with_seed(seed).fill(&mut bytes);
        Bytes::from(bytes)
    };
    for row in (generation - 1) * ROWS + DELETED_ROWS..(generation + 1) * ROWS {
        let key = Bytes::from([&row.to_be_bytes()[..], &[0; 4]].concat());
        contents.insert((Table::Revisions, key), value(row, ROW_BYTES));
    }
    contents.insert((Table::Users, "long".into()), value(generation, LONG_BYTES));
    contents
}

/// Returns the batch that turns the previous generation into this one.
fn changes(generation: u64) -> Batch {
    let (old, new) = (contents(generation - 1), contents(generation));
    let mut batch = Batch::default();
    for (table, key) in old.keys().filter(|place| !new.contains_key(place)) {
        batch.delete(*table, key.clone());
    }
    for (place, value) in new {
        if old.get(&place) != Some(&value) {
            batch.put(place.0, place.1, value);
        }
    }
    batch
}

fn read(tables: &Tables) -> tables::Result<Contents> {
    let mut contents = Contents::new();
    for table in Table::ALL {
        let pairs = tables::whole_table(tables, table)?;
        contents.extend(pairs.into_iter().map(|(key, value)| ((table, key), value)));
    }
    Ok(contents)
}

#[test]
#[ignore = "child process of the other durability tests"]
fn writer() {
    let dir = std::env::var_os("KV_TEST_DIR").expect("KV_TEST_DIR says where");
    exit_after(WRITER_TIMEOUT);
    let tables = Tables::open_offline(Path::new(&dir));
    let tables = Arc::new(tables.expect("sound tables"));
    let last = tables.flushed();
    let found = read(&tables).expect("sound tables");
    assert!(found == contents(last), "not all of generation {last}");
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
    tables.defragment().expect("a defragmentation");
}

/// Runs a writer until it finishes, or until the power fails after `changes` disk operations. Returns the generation
/// that the writer found and the last one that it reported as flushed.
fn run(disk: &LossyDisk, log: &Path, changes: u64) -> (u64, u64) {
    let program = std::env::current_exe().expect("this program");
    let mut writer = Command::new(program)
        .args(["durability::crashes::steps::writer", "--exact", "--ignored"])
        .arg("--nocapture")
        .env("KV_TEST_DIR", disk.path())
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
            "a writer with power for {changes} changes ended by itself, {status}:\n{}",
            fs::read_to_string(log).unwrap_or_default()
        ),
    }
}

#[test]
#[ignore = "full set: needs FUSE"]
fn power_cut_at_any_step_leaves_a_whole_generation() {
    let dir = TempDir::new("steps");
    let disk = LossyDisk::mount(&dir.path().join("disk"));
    let log = dir.path().join("writer.log");
    let (mut cuts, mut flushed, mut lost_bytes) = (0, 0, 0);
    for _ in 0..scaled(1) {
        // Allow one more operation each time, until a writer finishes.
        for changes in 0.. {
            let (found, last) = run(&disk, &log, changes);
            assert!(
                found == flushed || found == flushed + 1,
                "cut {cuts}: generation {flushed} was flushed, and {found} came back"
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
    assert!(cuts > 0, "the power never failed");
    println!("{cuts} cuts, {flushed} generations, {lost_bytes} unsynced bytes dropped");
}
