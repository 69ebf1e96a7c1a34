//! Runs the transcripts of the pages in `docs/concepts`, each on a new server, and compares their output.

use std::fs;
use std::path::Path;

use crate::harness::shell::Fixture;

/// Returns each command of a page with the lines that it prints. Empty lines are left out.
fn transcript(page: &str) -> Vec<(&str, Vec<&str>)> {
    let mut steps = Vec::new();
    let mut lines = page.lines().filter(|line| !line.is_empty()).peekable();
    while let Some(line) = lines.next() {
        let Some(command) = line.strip_prefix("    $ ") else {
            continue;
        };
        let mut output = Vec::new();
        while let Some(shown) =
            lines.next_if(|next| next.starts_with("    ") && !next.starts_with("    $ "))
        {
            output.push(&shown[4..]);
        }
        steps.push((command, output));
    }
    steps
}

/// True if a line of output matches the line of the page, in which one `…` matches any text.
fn is_same_line(shown: &str, wanted: &str) -> bool {
    match wanted.split_once('…') {
        Some((start, end)) => shown.starts_with(start) && shown.ends_with(end),
        None => shown == wanted,
    }
}

/// Runs a command, and compares its output. If the page ends it with `^C`, it is stopped after the lines before that.
fn check(fixture: &Fixture, command: &str, output: &[&str]) {
    let interrupted = output.strip_suffix(&["^C"]);
    let wanted = interrupted.unwrap_or(output);
    let script = if interrupted.is_some() {
        let count = wanted.len();
        format!("mkfifo pipe; timeout 60 {command} >pipe & head -n {count} pipe; kill $!; rm pipe")
    } else {
        command.to_string()
    };
    let (_, text) = fixture.sh(&script);
    let shown: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    assert_eq!(shown.len(), wanted.len(), "{command}\n{text}");
    for (shown, wanted) in shown.iter().zip(wanted) {
        assert!(is_same_line(shown, wanted), "{command}\n{text}");
    }
}

#[test]
#[ignore = "full set: slow"]
fn concept_pages_show_real_output() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/concepts");
    for name in ["revisions.md", "transactions.md", "leases.md", "watches.md"] {
        let page = fs::read_to_string(directory.join(name)).expect("a page");
        let steps = transcript(&page);
        assert!(!steps.is_empty(), "{name} has no transcript");
        let fixture = Fixture::new(1);
        for (command, output) in steps {
            check(&fixture, command, &output);
        }
    }
}
