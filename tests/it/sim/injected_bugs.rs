//! Mistakes made on purpose, to see that the simulation notices them: `tests/mistakes.txt`.
//!
//! None of them is in the sources. `make mistakes` copies the tree, makes them there, and runs seeds with each one
//! until a judge complains.

use std::fs;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

use super::run::each;
use super::run::run;
use super::run::told;
use crate::support::number;

const LIST: &str = include_str!("../../mistakes.txt");

/// Seeds that each mistake has to be noticed in.
const SEEDS: u64 = 50;

/// What the copy has besides: true for the mistake that `KV_MISTAKE` names.
const MADE: &str = r#"
pub fn is_made(mistake: &str) -> bool {
    static NAME: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| std::env::var("KV_MISTAKE").unwrap_or_default());
    *NAME == mistake
}
"#;

struct Mistake {
    name: &'static str,
    file: &'static str,
    right: String,
    wrong: String,
}

impl Mistake {
    fn read(text: &'static str) -> Mistake {
        let mut lines = text.lines();
        let title = lines.next().and_then(|line| line.split_once(": "));
        let (name, _) = title.expect("a name and what is wrong");
        let file = lines.next().expect("a file");
        let side = |sign: char| {
            let lines = lines.clone().filter_map(|line| line.strip_prefix(sign));
            lines.collect::<Vec<_>>().join("\n")
        };
        Mistake {
            name,
            file,
            right: side('-'),
            wrong: side('+').replace("MADE", &format!("crate::is_made({name:?})")),
        }
    }
}

fn all() -> Vec<Mistake> {
    let blocks = LIST.trim().split("\n\n");
    blocks.skip(1).map(Mistake::read).collect()
}

#[test]
fn each_mistake_can_be_made_in_one_place() {
    for mistake in all() {
        let source = fs::read_to_string(mistake.file).expect("readable source");
        let times = source.matches(&mistake.right).count();
        assert_eq!(times, 1, "{} in {}", mistake.name, mistake.file);
        assert_ne!(mistake.right, mistake.wrong);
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
#[ignore = "writes a copy of the tree with all mistakes in it to KV_MISTAKES_DIR"]
fn make_them_in_a_copy() {
    let to = std::env::var("KV_MISTAKES_DIR").expect("KV_MISTAKES_DIR says where");
    let to = Path::new(&to);
    for name in [".cargo", "proto", "src", "tests"] {
        copy(Path::new(name), &to.join(name));
    }
    for name in ["Cargo.toml", "Cargo.lock", "README.md"] {
        fs::copy(name, to.join(name)).expect("a copy");
    }
    let change = |file: &str, change: &dyn Fn(String) -> String| {
        let path = to.join(file);
        let source = fs::read_to_string(&path).expect("readable source");
        fs::write(&path, change(source)).expect("a writable copy");
    };
    for mistake in all() {
        change(mistake.file, &|source| {
            source.replacen(&mistake.right, &mistake.wrong, 1)
        });
    }
    change("src/lib.rs", &|source| source + MADE);
}

/// Fewer than one in twenty may go unnoticed.
#[test]
#[ignore = "needs the copy in which they are made"]
fn they_are_noticed() {
    let seeds = number("KV_SIM_SEEDS").unwrap_or(SEEDS);
    let (mistakes, missed) = (all(), AtomicU64::new(0));
    each(0..mistakes.len() as u64, |at| {
        let name = mistakes[at as usize].name;
        let runs = (1..=seeds).map(|seed| (seed, run(seed, &[("KV_MISTAKE", name)])));
        let mut failures = runs.filter(|(_, output)| !output.status.success());
        let Some((seed, output)) = failures.next() else {
            missed.fetch_add(1, Ordering::Relaxed);
            return println!("{name}: missed by {seeds} seeds");
        };
        let told = told(&output);
        let mut lines = told
            .lines()
            .skip_while(|line| !line.contains(" panicked at "));
        let reason = lines.nth(1).unwrap_or_default();
        println!("{name}: seed {seed}: {reason:.150}");
    });
    let (missed, all) = (missed.into_inner(), mistakes.len() as u64);
    println!("{} of {all} mistakes noticed", all - missed);
    assert!(missed * 20 <= all);
}
