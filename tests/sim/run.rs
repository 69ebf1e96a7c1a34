//! Runs each seed in its own process, so that only the seed determines what happens.
//!
//! `SCALE` multiplies the number of seeds, and `SEED` repeats one. `SIM_LOG=info` also prints every injected fault, the
//! members' logs at that level, and the clients' history if it is not linearizable.

use std::process::{Command, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::Level;

use super::determinism;
use super::world::World;
use crate::harness::{seeds, test_seed};

/// Default number of seeds.
const SEEDS: u64 = 50;

/// A seed that takes longer than this is in an endless loop.
const SEED_TIMEOUT: Duration = Duration::from_secs(900);

/// The prefix of the output line with the result of a run.
const TRACE: &str = "trace ";

/// The prefix of the findings of the checkers.
pub const VIOLATIONS: &str = "violations: ";

pub fn run(seed: u64, environment: &[(&str, &str)]) -> Output {
    let program = std::env::current_exe().expect("this program");
    let mut command = Command::new(program);
    command.args(["sim::run::one_seed", "--exact", "--ignored", "--nocapture"]);
    command.env("SEED", seed.to_string());
    command.env("RUST_BACKTRACE", "0");
    command.envs(environment.iter().copied());
    command.output().expect("it runs")
}

pub fn output_text(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8_lossy(&text).into_owned()
}

fn trace(output: &Output) -> Option<String> {
    let text = output_text(output);
    let line = text.lines().find(|line| line.starts_with(TRACE));
    line.map(str::to_string)
}

/// Calls `work` for each number in the range, with one thread per CPU.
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
#[ignore = "full set: slow"]
fn clusters_are_linearizable_and_recover_under_faults() {
    let seeds = seeds(1..SEEDS + 1);
    let failed = Mutex::new(Vec::new());
    each(seeds.clone(), |seed| {
        let output = run(seed, &[]);
        // A child that has run no test succeeds too, but has no trace.
        if !output.status.success() || trace(&output).is_none() {
            let report = format!("seed {seed}:\n{}", output_text(&output));
            eprintln!("{report}");
            failed.lock().push(seed);
        }
    });
    let failed = failed.into_inner();
    println!("seeds {seeds:?}: {} failed", failed.len());
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

#[test]
#[ignore = "full set: slow"]
fn same_seed_gives_the_same_trace() {
    let traces = [7, 7].map(|seed| trace(&run(seed, &[])));
    assert!(traces[0].is_some());
    assert_eq!(traces[0], traces[1]);
}

#[test]
#[ignore = "child process of the other simulation tests"]
fn one_seed() {
    let seed = test_seed();
    let verbose = std::env::var_os("SIM_LOG").is_some();
    if let Ok(level) = std::env::var("SIM_LOG") {
        let level: Level = level.parse().expect("SIM_LOG is a level");
        let logs = tracing_subscriber::fmt().with_max_level(level);
        let logs = logs.without_time().with_ansi(false);
        logs.with_writer(std::io::stderr).init();
    }
    // Exit at a panic, as a release build does. Unwinding could wait for the simulated thread that has panicked.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));
    thread::spawn(|| {
        thread::sleep(SEED_TIMEOUT);
        eprintln!("still running after {SEED_TIMEOUT:?}");
        std::process::exit(1);
    });
    let verdict = determinism::begin(seed, move || World::new(seed, verbose).run());
    // Start a new line: with a single CPU, the test runner has already printed the test's name on this one.
    println!("\n{TRACE}{:016x}: {}", verdict.trace, verdict.summary);
    assert!(
        verdict.violations.is_empty(),
        "{VIOLATIONS}{}",
        verdict.violations.join("\n")
    );
}
