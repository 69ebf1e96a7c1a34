//! Runs seeds, each in a process of its own, so that nothing but the seed decides what happens.
//!
//! `KV_SIM_SEEDS=1000` runs a thousand instead of those that every test run has, from `KV_SIM_FIRST` on. A seed
//! is repeated, with everything told that is done to the cluster, by
//! `KV_SIM_SEED=7 cargo test --test it -- sim::run::one_seed --exact --ignored --nocapture`, and with
//! `KV_SIM_LOG=info` before it, also what the members log. `KV_SIM_HISTORY=path` keeps the history of the
//! clients if nothing explains it.

use std::process::Command;
use std::process::Output;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::Level;

use super::determinism;
use super::world::World;
use crate::support::number;

/// Seeds that every test run tries.
const SEEDS: u64 = 50;

/// No seed takes longer, unless something goes round in circles.
const LIMIT: Duration = Duration::from_secs(300);

/// Begins the line that tells how a run went.
const TRACE: &str = "trace ";

pub fn run(seed: u64, environment: &[(&str, &str)]) -> Output {
    let program = std::env::current_exe().expect("this program");
    let mut command = Command::new(program);
    command.args(["sim::run::one_seed", "--exact", "--ignored", "--nocapture"]);
    command.env("KV_SIM_SEED", seed.to_string());
    command.env("KV_SIM_QUIET", "1");
    command.env("RUST_BACKTRACE", "0");
    command.envs(environment.iter().copied());
    command.output().expect("it runs")
}

pub fn told(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8_lossy(&text).into_owned()
}

fn trace(output: &Output) -> Option<String> {
    let told = told(output);
    let line = told.lines().find(|line| line.starts_with(TRACE));
    line.map(str::to_string)
}

/// Does `work` with the numbers of a range, on every processor.
pub fn each(numbers: std::ops::Range<u64>, work: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(numbers.start);
    let work = || {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= numbers.end {
                return;
            }
            work(number);
        }
    };
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
}

#[test]
fn clusters_keep_their_promises_whatever_happens() {
    let first = number("KV_SIM_FIRST").unwrap_or(1);
    let seeds = number("KV_SIM_SEEDS").unwrap_or(SEEDS);
    let failed = Mutex::new(Vec::new());
    each(first..first + seeds, |seed| {
        let output = run(seed, &[]);
        if !output.status.success() {
            let told = format!("seed {seed}:\n{}", told(&output));
            eprintln!("{told}");
            failed.lock().push(seed);
        }
    });
    let failed = failed.into_inner();
    println!("{seeds} seeds from {first} on, {} failed", failed.len());
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

#[test]
fn a_seed_repeats_itself() {
    let traces = [7, 7].map(|seed| trace(&run(seed, &[])));
    assert!(traces[0].is_some());
    assert_eq!(traces[0], traces[1]);
}

#[test]
#[ignore = "run by the others, in a process of its own"]
fn one_seed() {
    let seed = number("KV_SIM_SEED").expect("KV_SIM_SEED says which");
    let verbose = std::env::var_os("KV_SIM_QUIET").is_none();
    if let Ok(level) = std::env::var("KV_SIM_LOG") {
        let level: Level = level.parse().expect("KV_SIM_LOG is a level");
        let logs = tracing_subscriber::fmt().with_max_level(level);
        let logs = logs.without_time().with_ansi(false);
        logs.with_writer(std::io::stderr).init();
    }
    thread::spawn(|| {
        thread::sleep(LIMIT);
        eprintln!("still running after {LIMIT:?}");
        std::process::exit(1);
    });
    let verdict = determinism::begin(seed, move || World::new(seed, verbose).run());
    // On a single processor, the name of the test stands before it.
    println!("\n{TRACE}{:016x}: {}", verdict.trace, verdict.summary);
    assert!(verdict.wrongs.is_empty(), "{}", verdict.wrongs.join("\n"));
}
