//! The two variables that steer all tests: `SEED` repeats a random run, and `SCALE` multiplies its size.

use std::ops::Range;
use std::str::FromStr;
use std::sync::LazyLock;

fn variable<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    let parsed = text.parse();
    Some(parsed.unwrap_or_else(|_| panic!("{name}={text} is not a valid number")))
}

/// Returns `SEED`, or a random number, and prints how to repeat the run. All calls in one process return the same seed.
#[allow(clippy::print_stdout, reason = "only tests call this")]
pub fn test_seed() -> u64 {
    static SEED: LazyLock<u64> =
        LazyLock::new(|| variable("SEED").unwrap_or_else(|| fastrand::u64(..1 << 32)));
    let seed = *SEED;
    println!("to repeat this run, set SEED={seed}");
    seed
}

/// Returns the seeds for a test that runs many. `SEED` alone selects one. With `SCALE`, it selects the first.
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let count = scaled(default.end - default.start);
    match (variable("SEED"), variable::<f64>("SCALE")) {
        (Some(seed), None) => seed..seed + 1,
        (Some(first), Some(_)) => first..first + count,
        (None, _) => default.start..default.start + count,
    }
}

/// Multiplies a count or a duration by `SCALE`. The result is at least 1, so that no test passes without running.
pub fn scaled(size: u64) -> u64 {
    let scale = variable("SCALE").unwrap_or(1.0);
    ((size as f64 * scale).round() as u64).max(1)
}
