//! Checks that the simulation detects the bugs listed in `tests/sim/injected_bugs.txt`.
//!
//! The sources contain none of them. `make test-long SUITE=injected-bugs` injects them into a copy of the tree, enables
//! one at a time, and runs its recorded seed. A checker or an assertion of the product must fail, and the same seed must pass
//! without the bug. A change of the code changes what a seed does. So other seeds are tried next, and printed for the list.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::run::{VIOLATIONS, each, output_text, run};
use crate::harness::scaled;

const LIST: &str = include_str!("injected_bugs.txt");

/// Default number of seeds within which each bug must be detected.
const SEEDS: u64 = 50;

/// Code that is added to each crate with a bug. It returns true for the bug that `INJECTED_BUG` names.
const SWITCH_CODE: &str = r#"
pub(crate) fn is_made(mistake: &str) -> bool {
    static NAME: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| std::env::var("INJECTED_BUG").unwrap_or_default());
    *NAME == mistake
}
"#;

struct Bug {
    name: &'static str,
    seed: u64,
    file: &'static str,
    original: String,
    injected: String,
}

impl Bug {
    fn read(text: &'static str) -> Bug {
        let mut lines = text.lines();
        let title = lines.next().and_then(|line| line.split_once(": "));
        let (name, _) = title.expect("a name and what is wrong");
        let seed = lines
            .next()
            .and_then(|line| line.strip_prefix("seed ")?.parse().ok());
        let file = lines.next().expect("a file");
        let side = |sign: char| {
            let lines = lines.clone().filter_map(|line| line.strip_prefix(sign));
            lines.collect::<Vec<_>>().join("\n")
        };
        Bug {
            name,
            seed: seed.expect("a seed"),
            file,
            original: side('-'),
            injected: side('+').replace("MADE", &format!("crate::is_made({name:?})")),
        }
    }

    /// Returns the `lib.rs` of the crate that gets the bug.
    fn crate_root(&self) -> String {
        let folders = Vec::from_iter(self.file.split('/').take(3));
        format!("{}/lib.rs", folders.join("/"))
    }
}

fn all() -> Vec<Bug> {
    let blocks = LIST.trim().split("\n\n");
    blocks.skip(1).map(Bug::read).collect()
}

#[test]
fn each_bug_matches_exactly_one_source_location() {
    for bug in all() {
        let source = fs::read_to_string(bug.file).expect("readable source");
        let times = source.matches(&bug.original).count();
        assert_eq!(times, 1, "{} in {}", bug.name, bug.file);
        assert_ne!(bug.original, bug.injected);
        assert!(Path::new(&bug.crate_root()).exists(), "{}", bug.file);
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("readable directory") {
        let path = entry.expect("readable entry").path();
        let name = path.file_name().expect("a name");
        if path.is_dir() {
            copy(&path, &to.join(name));
        } else {
            fs::copy(&path, to.join(name)).expect("a copy");
        }
    }
}

#[test]
#[ignore = "writes a source tree with all injected bugs to target/injected-bugs: make test-long SUITE=injected-bugs"]
fn inject_into_a_copy() {
    let to = Path::new("target/injected-bugs");
    for name in [".cargo", "man", "packaging", "proto", "src", "tests"] {
        copy(Path::new(name), &to.join(name));
    }
    for name in [".python-version", "Cargo.toml", "Cargo.lock", "README.md"] {
        fs::copy(name, to.join(name)).expect("a copy");
    }
    let change = |file: &str, change: &dyn Fn(String) -> String| {
        let path = to.join(file);
        let source = fs::read_to_string(&path).expect("readable source");
        fs::write(&path, change(source)).expect("a writable copy");
    };
    for bug in all() {
        change(bug.file, &|source| {
            source.replacen(&bug.original, &bug.injected, 1)
        });
    }
    let crates = BTreeSet::from_iter(all().iter().map(Bug::crate_root));
    for root in crates {
        change(&root, &|source| source + SWITCH_CODE);
    }
}

/// Returns the message of the checker or of the product's assertion that has ended a run. A timeout, a signal or a
/// panic of the harness detects nothing.
fn detection(output: &str) -> Option<&str> {
    let (_, panic) = output.split_once(" panicked at ")?;
    let message = panic.lines().nth(1)?;
    (message.starts_with(VIOLATIONS) || !panic.starts_with("tests/")).then_some(message)
}

#[test]
fn only_checkers_and_the_products_assertions_detect_a_bug() {
    let cases = [
        (
            "thread 'a' panicked at tests/sim/run.rs:1:1:\nviolations: watch: a gap",
            true,
        ),
        (
            "thread 'a' panicked at src/data/state/machine/mod.rs:1:1:\na gap",
            true,
        ),
        (
            "thread 'a' panicked at tests/sim/member.rs:1:1:\na runtime",
            false,
        ),
        ("still running after 300s", false),
    ];
    for (output, is_detected) in cases {
        assert_eq!(detection(output).is_some(), is_detected, "{output}");
    }
}

/// `ONLY` selects bugs by their names, separated by commas.
#[test]
#[ignore = "needs the source tree with the injected bugs: make test-long SUITE=injected-bugs"]
fn simulation_detects_injected_bugs() {
    let seeds = scaled(SEEDS);
    let mut bugs = all();
    if let Ok(only) = std::env::var("ONLY")
        && !only.is_empty()
    {
        let names: Vec<&str> = only.split(',').collect();
        bugs.retain(|bug| names.contains(&bug.name));
        assert_eq!(bugs.len(), names.len(), "ONLY names an unknown bug");
    }

    let missed = AtomicU64::new(0);
    each(0..bugs.len() as u64, |at| {
        let Bug {
            name,
            seed: recorded,
            ..
        } = bugs[at as usize];
        let others = (1..=seeds).filter(|seed| *seed != recorded);
        let detected = std::iter::once(recorded).chain(others).find_map(|seed| {
            let output = run(seed, &[("INJECTED_BUG", name)]);
            Some((seed, detection(&output_text(&output))?.to_string()))
        });
        let Some((seed, reason)) = detected else {
            missed.fetch_add(1, Ordering::Relaxed);
            return println!("{name}: missed by {seeds} seeds");
        };
        let control = run(seed, &[]);
        assert!(
            control.status.success(),
            "seed {seed} also fails without {name}:\n{}",
            output_text(&control)
        );
        let advice = if seed == recorded { "" } else { " (record it)" };
        println!("{name}: seed {seed}{advice}: {reason:.150}");
    });
    let (missed, all) = (missed.into_inner(), bugs.len() as u64);
    println!("{} of {all} bugs detected", all - missed);
    assert_eq!(missed, 0);
}
