//! Checks the dependencies between the crates. The folder of a crate in `src/` is its layer.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// From the top to the bottom.
const LAYERS: [&str; 5] = ["programs", "commands", "data", "connections", "foundations"];

/// A crate in `src/`.
#[derive(Debug)]
struct Crate {
    name: String,
    /// Its position in [`LAYERS`].
    layer: usize,
}

impl Crate {
    /// Returns `None` for the top package, for support of tests, and for libraries.
    fn at(folder: &Path) -> Option<Crate> {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let path = folder.strip_prefix(sources).ok()?.to_str()?;
        let (layer, name) = path.split_once('/').expect("a crate is in a layer");
        let layer = LAYERS.iter().position(|known| *known == layer);
        Some(Crate {
            name: name.into(),
            layer: layer.expect("a known layer"),
        })
    }
}

/// Returns each crate with each one that it uses, also only in its tests.
fn dependencies() -> Vec<(Crate, Crate)> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--frozen", "--no-deps", "--format-version=1"]);
    let output = cargo.output().expect("Cargo runs");
    assert!(output.status.success(), "{output:?}");
    let workspace: Value = serde_json::from_slice(&output.stdout).expect("JSON");

    let mut found = Vec::new();
    for package in workspace["packages"].as_array().expect("a list") {
        let manifest = Path::new(package["manifest_path"].as_str().expect("a path"));
        for dependency in package["dependencies"].as_array().expect("a list") {
            let user = manifest.parent().and_then(Crate::at);
            let used = dependency["path"].as_str().map(Path::new);
            found.extend(user.zip(used.and_then(Crate::at)));
        }
    }
    assert!(found.len() > 100, "only {} dependencies", found.len());
    found
}

#[test]
fn no_dependency_leads_to_a_higher_layer() {
    let mut upward = dependencies();
    upward.retain(|(user, used)| used.layer < user.layer);
    assert!(upward.is_empty(), "move the shared code down: {upward:?}");
}

#[test]
fn no_program_is_a_library_of_another_crate() {
    let all = dependencies();
    let of_programs = all
        .iter()
        .filter(|(_, used)| LAYERS[used.layer] == "programs");
    let uses = BTreeSet::from_iter(of_programs.map(|(user, used)| (&*user.name, &*used.name)));

    // `kv adopt plan` checks etcd's flags with the server's own validation.
    let allowed = BTreeSet::from([("adopt", "server")]);
    assert_eq!(uses, allowed, "move the shared code to a lower crate");
}
