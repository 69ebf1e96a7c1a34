//! Checks `packaging/Dockerfile` and its context without Docker.

use std::fs;

use crate::harness::TempDir;
use crate::harness::shell::{run, text};

#[test]
#[ignore = "full set: slow"]
fn the_context_has_the_workspace_and_the_image_gets_the_dist_profile() {
    let rules = fs::read_to_string(".dockerignore").expect("a file");
    let included = Vec::from_iter(rules.lines().filter_map(|rule| rule.strip_prefix('!')));
    assert!(rules.contains("\n*\n") && !included.contains(&"target"));

    let dockerfile = fs::read_to_string("packaging/Dockerfile").expect("a file");
    let targets = dockerfile
        .lines()
        .filter_map(|line| line.split_once(" make "));
    let dry_runs = targets.map(|(_, words)| format!("make -n {};", words.trim_end_matches('\\')));

    let dir = TempDir::new("docker-context");
    let context = dir.path().display();
    let script = format!(
        "set -e; unset KV MAKEFLAGS; cp -r --parents {} {context}; cd {context}; cargo tree --frozen --depth=0; {}",
        included.join(" "),
        String::from_iter(dry_runs),
    );
    let output = run(&script, false);

    let printed = text(&output);
    assert!(output.status.success(), "{printed}");
    assert!(
        printed.contains("--profile dist") && printed.contains("/dist/kv"),
        "{printed}"
    );
}
