//! Checks that `tests/features` does its job.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

/// Returns a line with the features of each crate that the tests of `selection` need.
fn crates(selection: &str) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args([
        "tree",
        "--frozen",
        "--prefix=none",
        "--format={p} {f}",
        selection,
    ]);
    let output = tree.output().expect("Cargo runs");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout).replace(" (*)", "");
    text.lines().map(str::to_string).collect()
}

#[test]
#[ignore = "full set: slow"]
fn tests_of_one_crate_compile_no_dependency_again() {
    let all = crates("--workspace");
    let layers = fs::read_dir("src").expect("the sources").flatten();
    let entries = layers
        .flat_map(|layer| fs::read_dir(layer.path()))
        .flatten()
        .flatten();
    for entry in entries.filter(|entry| entry.path().is_dir()) {
        let name = format!("kv-{}", entry.file_name().display());
        let mut other = &crates(&format!("--package={name}")) - &all;
        other.retain(|line| !line.starts_with(&format!("{name} ")));
        assert!(
            other.is_empty(),
            "{name} selects other features: {other:#?}"
        );
    }
}
