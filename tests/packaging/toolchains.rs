//! All manifests, the image, the workflow and the documents require the same release of each language.

use std::fs;
use std::path::{Path, PathBuf};

/// A tool's required release, and each text that precedes its number somewhere.
const REQUIRED: [(&str, &[&str]); 8] = [
    (
        env!("CARGO_PKG_RUST_VERSION"),
        &[
            "Rust ",
            "rust-version = \"",
            "FROM rust:",
            "RUSTUP_TOOLCHAIN: ",
        ],
    ),
    ("1.27", &["Go ", "\ngo ", "go-version: \""]),
    (PYTHON, &["Python "]),
    ("315", &["\ntarget-version = \"py"]),
    (
        "25",
        &["Java ", "java-version: \"", "<maven.compiler.release>"],
    ),
    ("3.10", &["Maven ", "apache-maven-", "apache-maven:"]),
    ("26", &["Node.js ", "node-version: \"", "\"node\": \">="]),
    ("16", &["GCC "]),
];

const PYTHON: &str = include_str!("../../.python-version").trim_ascii();

const MANIFESTS: [&str; 7] = [
    "Cargo.toml",
    "go.mod",
    "package.json",
    "pom.xml",
    "Dockerfile",
    "ci.yml",
    ".ruff.toml",
];

/// Returns the manifests and the documents below `dir`.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name").to_string_lossy();
        if path.is_dir()
            && !["target", "node_modules", ".git"].contains(&&*name)
            && !name.ends_with(".etcd")
        {
            found.extend(files(&path));
        } else if name.ends_with(".md") || MANIFESTS.contains(&&*name) {
            found.push(path);
        }
    }
    found
}

/// Returns the text of a file, without the records of what has run in the past.
fn requirements(file: &Path) -> String {
    let text = fs::read_to_string(file).expect("a text");
    let Some((before, results)) = text.split_once("\n### Last results\n") else {
        return text;
    };
    before.to_string() + results.split_once("\n## ").unwrap_or_default().1
}

#[test]
fn each_file_requires_the_same_release_of_a_language() {
    let texts = files(Path::new(".")).into_iter();
    let texts = Vec::from_iter(texts.map(|file| (requirements(&file), file)));
    assert_eq!(PYTHON.replace('.', ""), REQUIRED[3].0);

    for (required, prefixes) in REQUIRED {
        for prefix in prefixes {
            let mut mentions = 0;
            for (text, file) in &texts {
                let after = text.split(prefix).skip(1);
                for rest in after.filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit())) {
                    let number = rest.split(|c: char| !c.is_ascii_digit() && c != '.').next();
                    let number = number.unwrap_or_default();
                    let is_equal = format!("{number}.").starts_with(&format!("{required}."));
                    assert!(
                        is_equal,
                        "{}: {prefix}{number} instead of {required}",
                        file.display()
                    );
                    mentions += 1;
                }
            }
            assert_ne!(mentions, 0, "no file has {prefix:?}");
        }
    }
}
