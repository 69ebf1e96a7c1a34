//! Runs golden files: commands, `---`, expected output. `REWRITE=1` updates the files instead of comparing.
//!
//! A file starts with a description of what it tests. Each block has command lines that start with `> `, a line `---`,
//! and the output of these commands up to the next blank line. All blocks of a file share one state.

use std::fmt::Write;
use std::path::Path;
use std::process::Output;
use std::{env, fs};

/// Replays every file in `dir`. `begin` is called once per file, and returns a function that runs one command.
pub fn replay<F>(dir: &str, begin: impl Fn() -> F)
where
    F: FnMut(&str) -> String,
{
    let rewrite = env::var_os("REWRITE").is_some();
    let mut files: Vec<_> = fs::read_dir(dir)
        .expect("a directory of golden texts")
        .map(|entry| entry.expect("a readable entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    files.sort();
    assert!(!files.is_empty(), "no golden texts in {dir}");
    let mut wrong = Vec::new();
    for file in &files {
        let expected = fs::read_to_string(file).expect("a readable golden text");
        let actual = run(&expected, begin());
        if actual == expected {
            continue;
        }
        if rewrite {
            fs::write(file, actual).expect("a writable golden text");
        } else {
            wrong.push(difference(file, &expected, &actual));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Formats a program's output for a golden file: stdout, then stderr prefixed with `! ` and without log lines, then the
/// exit code unless it is 0.
pub fn transcript_of(output: &Output) -> String {
    let shown = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    let mut text = String::new();
    for line in shown.lines() {
        // A blank line would end the block in the golden file.
        text.push_str(if line.is_empty() { "." } else { line });
        text.push('\n');
    }
    let is_log = |line: &str| line.contains("\tinfo\t") || line.starts_with('{');
    for line in errors.lines().filter(|line| !is_log(line)) {
        text.push_str(&format!("! {line}\n"));
    }
    if !output.status.success() {
        text.push_str(&format!("[{}]\n", output.status.code().unwrap_or(-1)));
    }
    text
}

/// Returns `text` with the expected output replaced by the actual output.
fn run(text: &str, mut execute: impl FnMut(&str) -> String) -> String {
    let mut result = String::new();
    let mut commands: Vec<&str> = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        writeln!(result, "{line}").expect("a string takes everything");
        if let Some(command) = line.strip_prefix("> ") {
            commands.push(command);
        } else if line == "---" {
            for command in commands.drain(..) {
                let output = execute(command);
                let end = if output.is_empty() || output.ends_with('\n') {
                    ""
                } else {
                    "\n"
                };
                write!(result, "{output}{end}").expect("a string takes everything");
            }
            if lines.by_ref().any(str::is_empty) {
                result.push('\n');
            }
        }
    }
    result
}

fn difference(file: &Path, expected: &str, actual: &str) -> String {
    let mut both = expected.lines().zip(actual.lines()).enumerate();
    let at = both.find(|(_, (old, new))| old != new).map_or_else(
        || expected.lines().count().min(actual.lines().count()),
        |(at, _)| at,
    );
    let around = |text: &str| -> String {
        let lines = text.lines().skip(at.saturating_sub(3)).take(8);
        lines.map(|line| format!("    {line}\n")).collect()
    };
    format!(
        "{}:{}:\n  expected\n{}  got\n{}",
        file.display(),
        at + 1,
        around(expected),
        around(actual)
    )
}
