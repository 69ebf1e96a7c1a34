//! The seed for tests that make different random choices in each run.

use std::sync::LazyLock;

/// Returns the number in the environment variable `SEED`, or a random number, and prints how to repeat the run. All
/// calls in one process return the same seed.
#[allow(clippy::print_stdout, reason = "only tests call this")]
pub fn test_seed() -> u64 {
    static SEED: LazyLock<u64> = LazyLock::new(|| match std::env::var("SEED") {
        Ok(text) => text.parse().expect("SEED must be a number"),
        Err(_) => fastrand::u64(..1 << 32),
    });
    let seed = *SEED;
    println!("to repeat this run, set SEED={seed}");
    seed
}
