//! Checks of the source tree: modules import only lower layers, core modules are deterministic, fixed error
//! texts are in one table, no to-do markers remain, and tests do not sleep.

use std::fs;
use std::path::Path;
use std::path::PathBuf;

/// The layers, lowest first. A module may import only modules of earlier rows.
const LAYERS: &[&[&str]] = &[
    &[
        "error",
        "text",
        "release",
        "runtime",
        "telemetry",
        "metrics",
    ],
    &["proto", "net"],
    &["rpc"],
    &["storage", "client"],
    &["mvcc", "lease", "auth", "cluster", "v2", "cli"],
    &["machine"],
    &["raft"],
    &["etcd_files", "doctor"],
    &["etcdutl", "console"],
    &["server", "etcdctl", "proxy", "bench", "local"],
    &["adopt"],
    &["main"],
];

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).expect("readable directory") {
        let path = entry.expect("readable entry").path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

/// Returns the top-level module of a file: `lease` for both `src/lease.rs` and `src/lease/tests.rs`.
fn module(path: &Path) -> String {
    let inside = path.strip_prefix("src").expect("a source file");
    let first = inside
        .components()
        .next()
        .expect("a name")
        .as_os_str()
        .to_string_lossy()
        .into_owned();
    first.trim_end_matches(".rs").to_string()
}

fn layer_of(name: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&name))
}

#[test]
fn modules_import_only_downwards() {
    let mut wrong = Vec::new();
    for path in rust_files(Path::new("src")) {
        let own = module(&path);
        let Some(layer) = layer_of(&own) else {
            continue;
        };
        let text = fs::read_to_string(&path).expect("readable source");
        for rest in text.split("crate::").skip(1) {
            let name = rest
                .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .next();
            let name = name.unwrap_or_default();
            if name != own && layer_of(name).is_none_or(|below| below >= layer) {
                wrong.push(format!("{}: crate::{name}", path.display()));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "imports that point up or sideways:\n{}",
        wrong.join("\n")
    );
}

/// The effect of a command must depend only on the command and the data, so that all members get the same result.
#[test]
fn core_modules_use_no_io_tasks_clocks_or_randomness() {
    let cores = ["mvcc", "lease", "auth", "cluster", "v2", "machine"];
    let forbidden = [
        "std::fs",
        "std::thread",
        "std::net",
        "tokio::",
        "Instant::now",
        "SystemTime",
        "fastrand::u",
        "runtime::task",
        "runtime::blocking",
        "runtime::worker",
    ];
    let mut found = Vec::new();
    for path in rust_files(Path::new("src")) {
        if !cores.contains(&module(&path).as_str()) || path.ends_with("tests.rs") {
            continue;
        }
        let text = fs::read_to_string(&path).expect("readable source");
        let code = text.split("mod tests {").next().unwrap_or_default();
        for name in forbidden {
            if code.contains(name) {
                found.push(format!("{}: {name}", path.display()));
            }
        }
    }
    assert!(found.is_empty(), "impure cores:\n{}", found.join("\n"));
}

#[test]
fn sources_contain_no_unfinished_code_markers() {
    let marks = [
        "todo!(",
        "unimplemented!(",
        "dbg!(",
        concat!("FIX", "ME"),
        concat!("TO", "DO"),
    ];
    let mut found = Vec::new();
    for path in rust_files(Path::new("src")) {
        let text = fs::read_to_string(&path).expect("readable source");
        for (number, line) in text.lines().enumerate() {
            if marks.iter().any(|mark| line.contains(mark)) {
                found.push(format!(
                    "{}:{}: {}",
                    path.display(),
                    number + 1,
                    line.trim()
                ));
            }
        }
    }
    assert!(found.is_empty(), "leftover marks:\n{}", found.join("\n"));
}

/// A test that sleeps instead of waiting for a condition fails on a busy machine. `sim` is exempt: its sleeps use the
/// simulated clock or schedule faults.
#[test]
fn integration_tests_sleep_only_through_the_support_module() {
    let calls = [concat!("sle", "ep("), concat!("::sle", "ep")];
    let mut found = Vec::new();
    for path in rust_files(Path::new("tests/it")) {
        if path == Path::new("tests/it/support.rs") || path.starts_with("tests/it/sim") {
            continue;
        }
        let text = fs::read_to_string(&path).expect("readable source");
        for (number, line) in text.lines().enumerate() {
            if calls.iter().any(|call| line.contains(call)) {
                found.push(format!("{}:{}", path.display(), number + 1));
            }
        }
    }
    assert!(
        found.is_empty(),
        "use `wait_until`, `eventually` or `inject_delay` from support.rs:\n{}",
        found.join("\n")
    );
}

/// Services read through `Node`, which holds the lock only for one short step.
#[test]
fn grpc_services_do_not_lock_the_store() {
    for path in rust_files(Path::new("src/server/grpc")) {
        let text = fs::read_to_string(&path).expect("readable source");
        let locks = text.contains(".machine()") || text.contains(".machine_mut()");
        assert!(!locks, "{}", path.display());
    }
}

/// Returns the numbers of the lines that build a `Status` or an `Error::other` from a fixed text.
fn lines_with_fixed_errors(code: &str) -> Vec<usize> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_literal = |text: &str| {
        text.trim_start()
            .trim_start_matches(['r', '#'])
            .starts_with('"')
    };
    let mut lines = Vec::new();
    for (at, _) in code
        .match_indices("Status::")
        .chain(code.match_indices("Error::other"))
    {
        let (before, call) = code.split_at(at);
        let Some((function, arguments)) = call.split_once('(') else {
            continue;
        };
        let is_other_type = before.ends_with(is_name) || before.ends_with("io::");
        let is_call = function.chars().all(|c| is_name(c) || c == ':');
        if is_other_type || !is_call || function == "Status::ok" {
            continue;
        }
        // `Status::new` and `Error::other` take the gRPC code first, and the text second.
        let text = match function {
            "Status::new" | "Error::other" => arguments.split_once(',').unwrap_or_default().1,
            _ => arguments,
        };
        let is_fixed = match text.trim_start().split(|c| !is_name(c)).next() {
            Some("match") => text.split("=>").nth(1).is_some_and(is_literal),
            Some(name) => {
                let binding = before.rsplit_once(format!("let {name} =").as_str());
                // Follow a variable only to a `let` in the previous statement: an earlier one may be in another
                // function.
                is_literal(text)
                    || binding.is_some_and(|(_, value)| {
                        is_literal(value) && value.matches(";\n").count() == 1
                    })
            }
            None => false,
        };
        if is_fixed {
            lines.push(before.matches('\n').count() + 1);
        }
    }
    lines
}

#[test]
fn fixed_error_texts_are_detected() {
    let cases = [
        (r#"Status::internal("a")"#, true),
        ("Error::other(\nCode::Unknown,\n\"a\")", true),
        ("let text = \"a\";\nErr(Status::new(code, text))", true),
        (r#"Status::unknown(match a { true => "a" })"#, true),
        ("let text = format!(\"{a}\");\nStatus::unknown(text)", false),
        (r#"Status::internal(format!("{a}"))"#, false),
        (r#"Status::ok("")"#, false),
        (r#"io::Error::other("a, b")"#, false),
    ];
    for (code, is_fixed) in cases {
        let lines = lines_with_fixed_errors(code);
        assert_eq!(lines.len(), usize::from(is_fixed), "{code}");
    }
}

/// All fixed error texts must be in one table, so that a text has the same gRPC code everywhere, and clients can look
/// it up.
#[test]
fn fixed_error_texts_are_only_in_the_error_table() {
    let mut found = Vec::new();
    for path in rust_files(Path::new("src")) {
        let is_test = path
            .iter()
            .any(|part| part == "tests" || part == "tests.rs");
        if is_test || module(&path) == "error" {
            continue;
        }
        let text = fs::read_to_string(&path).expect("readable source");
        let code = text.split("mod tests {").next().unwrap_or_default();
        for line in lines_with_fixed_errors(code) {
            found.push(format!("{}:{line}", path.display()));
        }
    }
    assert!(
        found.is_empty(),
        "move these texts to `Unlisted` in src/error.rs:\n{}",
        found.join("\n")
    );
}
