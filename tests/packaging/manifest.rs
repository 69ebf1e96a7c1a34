//! Checks the Kubernetes manifest in `packaging/` without a cluster. `make test-packaging SUITE=chart` checks it
//! against the real schemas.

use std::collections::BTreeMap;
use std::process::Command;

use serde::Deserialize;
use serde_json::Value;

use crate::harness::binary;

/// The rendered Helm chart.
const MANIFEST: &str = include_str!("../../packaging/statefulset.yaml");
/// One line for each object in the manifest, with the fields that it may have; `*` allows any field.
const FIELDS: &str = include_str!("kubernetes.txt");

fn documents() -> Vec<Value> {
    let documents = yaml_serde::Deserializer::from_str(MANIFEST);
    let documents = documents.map(|document| Value::deserialize(document).expect("YAML"));
    documents.collect()
}

/// Collects the fields that Kubernetes does not know in `found`.
fn unknown(known: &BTreeMap<&str, &str>, value: &Value, path: &str, found: &mut Vec<String>) {
    match value {
        Value::Array(items) => {
            let path = format!("{path}[]");
            items
                .iter()
                .for_each(|item| unknown(known, item, &path, found));
        }
        Value::Object(fields) => {
            let names = known.get(path).copied().unwrap_or_default();
            for (name, value) in fields {
                let path = format!("{path}.{name}");
                if names != "*" && !names.split(' ').any(|known| known == name) {
                    found.push(path.clone());
                }
                unknown(known, value, &path, found);
            }
        }
        _ => {}
    }
}

#[test]
fn manifest_uses_only_known_kubernetes_fields() {
    let known = FIELDS.lines().filter_map(|line| line.split_once(": "));
    let known: BTreeMap<&str, &str> = known.collect();
    let mut found = Vec::new();
    for document in documents() {
        let kind = document["kind"].as_str().expect("a kind");
        unknown(&known, &document, kind, &mut found);
    }
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn manifest_uses_only_existing_server_flags() {
    let help = Command::new(binary()).args(["server", "--help"]).output();
    let help = String::from_utf8(help.expect("the program").stdout).expect("text");
    let documents = documents();
    let files = documents
        .iter()
        .find_map(|document| document["data"].as_object());
    for file in files.expect("a ConfigMap").values() {
        let settings: BTreeMap<String, Value> =
            yaml_serde::from_str(file.as_str().expect("text")).expect("YAML");
        assert!(settings.len() > 5, "{settings:?}");
        for name in settings.keys() {
            let flag = format!("--{name}");
            assert!(help.split_whitespace().any(|word| word == flag), "{flag}");
        }
    }
}
