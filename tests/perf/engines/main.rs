//! Gives kv's tables, sled, redb and fjall the same work, and prints the table for `docs/internals/storage.md`.
//!
//! `engines DIR` keeps its data in `DIR`, and starts two processes for each engine. The first appends, reads and
//! compacts the records. The second is the restart. Each is started as `engines DIR ENGINE STAGE`, and prints its
//! measurements as lines of `label=number`.

mod engines;

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{env, fs, io};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

use crate::engines::{Engine, Fjall, Key, Kv, Redb, Sled};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;
type Open = fn(&Path) -> Result<Box<dyn Engine>>;

/// The label of each measurement of an engine, and its number as printed. A lower number is better.
type Column = Vec<(String, String)>;

const ENGINES: [(&str, Open); 4] = [
    ("kv's tables", Kv::open),
    ("sled 0.34", Sled::open),
    ("redb 5.0", Redb::open),
    ("fjall 3.1", Fjall::open),
];

const RECORDS: u64 = 1_000_000;
const VALUE_BYTES: usize = 256;

/// The changes of one commit, and the reads of one transaction. etcd's compaction deletes this many records at a time.
const BATCH_RECORDS: usize = 1000;

/// The compaction keeps one of this many records. They are scattered, like the newest revisions of a store's keys.
const KEEP_EVERY: u64 = 10;

const MIB: f64 = (1 << 20) as f64;

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match &arguments[..] {
        [dir] => compare(Path::new(dir)),
        [dir, name, stage] => {
            let engine = ENGINES.iter().find(|(other, _)| other == name);
            let (_, open) = engine.ok_or("unknown engine")?;
            match stage.as_str() {
                "work" => work(*open, Path::new(dir)),
                "restart" => restart(*open, Path::new(dir)),
                _ => Err("unknown stage".into()),
            }
        }
        _ => Err("usage: engines DIR".into()),
    }
}

/// Measures one engine at a time.
fn compare(dir: &Path) -> Result<()> {
    let data = dir.join("data");
    if data.exists() {
        fs::remove_dir_all(&data)?;
    }

    let mut columns = Vec::new();
    for (name, _) in ENGINES {
        eprintln!("measuring {name}");
        fs::create_dir_all(&data)?;

        let mut column = run_stage(&data, name, "work")?;
        column.extend(run_stage(&data, name, "restart")?);
        columns.push(column);

        // The next engine must not wait for the file system to commit this removal.
        fs::remove_dir_all(&data)?;
        fs::File::open(dir)?.sync_all()?;
    }

    print_table(&columns)
}

fn run_stage(dir: &Path, name: &str, stage: &str) -> Result<Column> {
    let mut command = Command::new(env::current_exe()?);
    command.arg(dir).args([name, stage]);
    let output = command.stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("{name} failed in the stage {stage}: {}", output.status).into());
    }

    let text = String::from_utf8(output.stdout)?;
    let lines = text.lines().filter_map(|line| line.split_once('='));
    let column = lines.map(|(label, number)| (label.into(), number.into()));
    Ok(column.collect())
}

/// Prints Markdown, with the best number of each row in bold.
fn print_table(columns: &[Column]) -> Result<()> {
    println!("| | {} |", ENGINES.map(|(name, _)| name).join(" | "));
    println!("|---|{}", "--:|".repeat(ENGINES.len()));

    for (row, (label, _)) in columns[0].iter().enumerate() {
        let cells = columns.iter().map(|column| &column[row].1);
        let mut best = f64::INFINITY;
        for cell in cells.clone() {
            best = best.min(cell.parse()?);
        }

        print!("| {label} |");
        for cell in cells {
            let bold = if cell.parse() == Ok(best) { "**" } else { "" };
            print!(" {bold}{cell}{bold} |");
        }
        println!();
    }
    Ok(())
}

fn work(open: Open, dir: &Path) -> Result<()> {
    let mut engine = open(dir)?;

    measure("appends", || {
        for batch in batches(1..=RECORDS) {
            let puts = batch.into_iter().map(|at| (key(at), Some(value(at))));
            engine.commit(puts.collect())?;
        }
        Ok(())
    })?;
    print_disk_space("the appends", dir)?;

    measure("reads", || {
        let mut random = fastrand::Rng::with_seed(0);
        for batch in batches((0..RECORDS).map(|_| random.u64(1..=RECORDS))) {
            let keys: Vec<Key> = batch.iter().copied().map(key).collect();
            let mut expected = batch.into_iter();
            engine.read(&keys, &mut |key, value| verify(expected.next(), key, value))?;
        }
        Ok(())
    })?;

    measure("compaction", || {
        for batch in batches((1..=RECORDS).filter(|at| !is_kept(at))) {
            engine.commit(batch.into_iter().map(|at| (key(at), None)).collect())?;
        }
        engine.reclaim()
    })?;

    drop(engine);
    print_disk_space("the compaction", dir)?;
    print_peak_memory("before the restart")
}

/// Opens the files and reads all records, like a member that starts without a checkpoint of its index.
fn restart(open: Open, dir: &Path) -> Result<()> {
    let mut expected = (1..=RECORDS).filter(is_kept);

    // Returning the engine keeps its shutdown out of the measurement.
    let _engine = measure("restart", || {
        let engine = open(dir)?;
        engine.scan(&mut |key, value| verify(expected.next(), key, value))?;
        Ok(engine)
    })?;

    assert_eq!(expected.next(), None, "the scan has ended early");
    print_peak_memory("of the restart")
}

/// The key of a record, as in kv: the revision, and a sub-revision of zero.
fn key(revision: u64) -> Key {
    let mut key = Key::default();
    key[..8].copy_from_slice(&revision.to_be_bytes());
    key
}

/// Random bytes that depend only on the revision, so that a read can be verified without a copy of the data.
fn value(revision: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    fastrand::Rng::with_seed(revision).fill(&mut value);
    value
}

fn is_kept(revision: &u64) -> bool {
    revision.is_multiple_of(KEEP_EVERY)
}

fn verify(expected: Option<u64>, found_key: &[u8], found_value: &[u8]) {
    let revision = expected.expect("the engine has returned too many records");
    assert_eq!(found_key, key(revision));
    assert_eq!(found_value, value(revision), "at revision {revision}");
}

fn batches(mut revisions: impl Iterator<Item = u64>) -> impl Iterator<Item = Vec<u64>> {
    std::iter::from_fn(move || {
        let batch: Vec<u64> = revisions.by_ref().take(BATCH_RECORDS).collect();
        (!batch.is_empty()).then_some(batch)
    })
}

/// Runs a step, and prints its time and the CPU time of all threads.
fn measure<T>(label: &str, step: impl FnOnce() -> Result<T>) -> Result<T> {
    let cpu_before = cpu_seconds()?;
    let start = Instant::now();
    let result = step()?;

    println!("{label}: time, s={:.2}", start.elapsed().as_secs_f64());
    println!("{label}: CPU time, s={:.2}", cpu_seconds()? - cpu_before);
    Ok(result)
}

fn cpu_seconds() -> Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}

fn print_peak_memory(when: &str) -> Result<()> {
    let bytes = getrusage(UsageWho::RUSAGE_SELF)?.max_rss() * 1024;
    println!("peak memory {when}, MiB={:.0}", bytes as f64 / MIB);
    Ok(())
}

fn print_disk_space(after: &str, dir: &Path) -> Result<()> {
    let bytes = allocated_bytes(dir)?;
    println!("disk space after {after}, MiB={:.0}", bytes as f64 / MIB);
    Ok(())
}

/// Counts blocks instead of lengths, because some files are sparse.
fn allocated_bytes(path: &Path) -> io::Result<u64> {
    let metadata = match fs::metadata(path) {
        // A background thread has removed the file.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        metadata => metadata?,
    };
    if !metadata.is_dir() {
        return Ok(metadata.blocks() * 512);
    }

    let entries = fs::read_dir(path)?;
    entries.map(|entry| allocated_bytes(&entry?.path())).sum()
}
