//! Checks the dependencies between the crates. `docs/internals/README.md` has the picture.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::Value;

const PROGRAMS: &[&str] = &[
    "kv-adopt",
    "kv-archive",
    "kv-bench",
    "kv-cert",
    "kv-ctl",
    "kv-local",
    "kv-proxy",
    "kv-server",
    "kv-utl",
];

fn name(package: &Value) -> &str {
    package["name"].as_str().expect("a name")
}

#[test]
fn no_program_is_a_library_of_another_crate() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--frozen", "--no-deps", "--format-version=1"]);
    let output = cargo.output().expect("Cargo runs");
    assert!(output.status.success(), "{output:?}");
    let workspace: Value = serde_json::from_slice(&output.stdout).expect("JSON");

    let mut uses = BTreeSet::new();
    for package in workspace["packages"].as_array().expect("a list") {
        for dependency in package["dependencies"].as_array().expect("a list") {
            if PROGRAMS.contains(&name(dependency)) {
                uses.insert((name(package), name(dependency)));
            }
        }
    }

    let mut allowed = BTreeSet::from_iter(PROGRAMS.iter().map(|program| ("kv", *program)));
    // `kv adopt plan` checks etcd's flags with the server's own validation.
    allowed.insert(("kv-adopt", "kv-server"));
    assert_eq!(uses, allowed, "move the shared code to a lower crate");
}
