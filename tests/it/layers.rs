//! Checks of the source tree: modules import only lower layers, core modules are deterministic, all refusals
//! are in the catalogue, tasks have names and owners, no lock is asynchronous, no to-do markers remain, commands use no
//! global input or output, and tests do not sleep.

use std::fs;
use std::path::Path;
use std::path::PathBuf;

/// The layers, lowest first. A module may import only modules of earlier rows.
const LAYERS: &[&[&str]] = &[
    &["error", "text", "release"],
    &["runtime"],
    &["telemetry", "metrics"],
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
        "prefetch",
        "crate::rpc",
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

/// A command gets its voice and its input from its caller, and prints through its context or the helpers in `cli`.
#[test]
fn commands_do_not_use_process_arguments_or_standard_streams_directly() {
    let forbidden = [
        "env::args",
        "io::stdin",
        "io::stdout",
        "io::stderr",
        "print!(",
        "println!(",
    ];
    let exempt = [
        ("src/etcdctl/context.rs", "io::stdin"), // provides the input to the commands
        ("src/etcdctl/top/keys.rs", "io::stdin"), // switches the terminal to raw mode
    ];
    let dirs = ["src/etcdctl", "src/etcdutl", "src/bench"];
    let mut found = Vec::new();
    for path in dirs.iter().flat_map(|dir| rust_files(Path::new(dir))) {
        if path.iter().any(|it| it == "tests" || it == "tests.rs") {
            continue;
        }
        let text = fs::read_to_string(&path).expect("readable source");
        let code = text.split("mod tests {").next().unwrap_or_default();
        for name in forbidden {
            let is_exempt = |&(file, used): &(&str, &str)| path == Path::new(file) && used == name;
            if code.contains(name) && !exempt.iter().any(is_exempt) {
                found.push(format!("{}: {name}", path.display()));
            }
        }
    }
    assert!(
        found.is_empty(),
        "use `Context` or the helpers in src/cli/mod.rs:\n{}",
        found.join("\n")
    );
}

/// The server reads and writes through `Node`, which holds the lock only for one short step.
#[test]
fn server_does_not_lock_the_store() {
    for path in rust_files(Path::new("src/server")) {
        let text = fs::read_to_string(&path).expect("readable source");
        let locks = text.contains(".machine()") || text.contains(".machine_mut()");
        assert!(!locks, "{}", path.display());
    }
}

/// tokio's locks exist to be held across an `.await`. For all other locks, clippy's `await_holding_lock` rejects that.
#[test]
fn sources_use_no_async_locks() {
    // The last three imports would hide a lock from this check.
    let names = [
        "tokio::sync::Mutex",
        "tokio::sync::RwLock",
        "futures_util::lock",
        "tokio::sync::{",
        "tokio::sync::*",
        "tokio::sync;",
    ];
    let mut found = Vec::new();
    for path in rust_files(Path::new("src")) {
        let text = fs::read_to_string(&path).expect("readable source");
        for name in names.iter().filter(|name| text.contains(**name)) {
            found.push(format!("{}: {name}", path.display()));
        }
    }
    assert!(
        found.is_empty(),
        "see \"Locks\" in docs/architecture.md:\n{}",
        found.join("\n")
    );
}

/// Returns the first argument of each call of a function whose name starts with `prefix`.
fn first_arguments<'a>(code: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    code.match_indices(prefix).filter_map(|(at, _)| {
        let (before, call) = code.split_at(at);
        let (function, arguments) = call.split_once('(')?;
        let is_call = before.ends_with([' ', '.', ':', '('])
            && !before.ends_with("fn ")
            && function.chars().all(|c| c.is_ascii_lowercase() || c == '_');
        let first = arguments.split([',', ')']).next();
        first.filter(|_| is_call).map(str::trim)
    })
}

/// Returns what in `code` bypasses `runtime/task.rs`. Its functions take a name first, and those of tokio and `std` do
/// not.
fn unnamed_spawns(code: &str) -> Vec<&str> {
    let is_name = |argument: &&str| argument.starts_with('"') || *argument == "name";
    let types = ["JoinSet", "TaskTracker"].into_iter();
    let calls = first_arguments(code, "spawn").filter(|argument| !is_name(argument));
    types.filter(|it| code.contains(it)).chain(calls).collect()
}

#[test]
fn unnamed_spawns_are_detected() {
    let cases = [
        (" tokio::spawn(work)", true),
        (" handle.spawn(async {})", true),
        (" thread::spawn(move || {})", true),
        (" spawn_blocking(work)", true),
        (" JoinSet::new()", true),
        (" task::spawn(\n\"a\", work)", false),
        (" tasks.spawn_on(name, thread, work)", false),
        (" fn spawn(&self)", false),
    ];
    for (code, is_unnamed) in cases {
        assert_eq!(!unnamed_spawns(code).is_empty(), is_unnamed, "{code}");
    }
}

/// A task that tokio spawns directly has no name in the report of a panic, and keeps running if its handle is dropped.
#[test]
fn tasks_have_names_and_detached_tasks_are_documented() {
    // The calls that start no task of kv, as a file and the call's first argument.
    let exempt = [
        ("src/etcdctl/lock.rs", ""),               // a child process
        ("src/local/process.rs", ""),              // a child process
        ("src/local/up.rs", "&self.program"),      // a child process
        ("src/raft/runtime.rs", "future"),         // a task of openraft
        ("src/storage/prefetch.rs", "move ||"),    // a scoped thread
        ("src/telemetry/rotation.rs", "clean_up"), // a thread, in the same layer as `runtime/`
    ];
    let documented = fs::read_to_string("docs/architecture.md").expect("readable document");
    let mut found = Vec::new();
    for path in rust_files(Path::new("src")) {
        let is_test = path.iter().any(|it| it == "tests" || it == "tests.rs");
        if is_test || module(&path) == "runtime" {
            continue;
        }
        let text = fs::read_to_string(&path).expect("readable source");
        let code = text.split("mod tests {").next().unwrap_or_default();
        for call in unnamed_spawns(code) {
            let is_exempt =
                |(file, start): &(&str, &str)| path == Path::new(file) && call.starts_with(start);
            if !exempt.iter().any(is_exempt) {
                found.push(format!(
                    "{}: use runtime/task.rs for `{call}`",
                    path.display()
                ));
            }
        }
        for name in first_arguments(code, "detach").filter(|it| it.starts_with('"')) {
            if !documented.contains(&name.replace('"', "`")) {
                found.push(format!(
                    "{}: list {name} in docs/architecture.md",
                    path.display()
                ));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// A long-lived task that bypasses the supervisor could fail without stopping the member.
#[test]
fn members_start_their_long_lived_tasks_through_the_supervisor() {
    let exempt = [
        "src/raft/node/stalls.rs", // the empty tasks that probe the threads
        "src/server/old_proxy.rs", // not a member
        "src/server/start.rs",     // the memory guard, which starts before the supervisor
    ];
    let files = ["src/raft", "src/server"].map(|dir| rust_files(Path::new(dir)));
    for path in files.into_iter().flatten() {
        let is_test = path.iter().any(|it| it == "tests" || it == "tests.rs");
        if is_test || exempt.iter().any(|file| path == Path::new(file)) {
            continue;
        }
        let text = fs::read_to_string(&path).expect("readable source");
        let code = text.split("mod tests {").next().unwrap_or_default();
        let bypasses = code.contains("task::Set") || code.contains("task::spawn_on(");
        assert!(!bypasses, "{}: use runtime/supervisor.rs", path.display());
    }
}

/// Returns true if `line` chooses a gRPC code or writes the text of a refusal. `has_status` is true if `Status` is
/// tonic's type in the file.
fn builds_refusal(line: &str, has_status: bool) -> bool {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    // These functions convert or read an existing error, or report a success.
    let allowed = ["from", "from_error", "from_header_map", "code", "ok"];
    let mut calls = line.match_indices("Status::").filter_map(|(at, found)| {
        let function = line[at + found.len()..].split(|c| !is_name(c)).next();
        function.filter(|_| has_status && !line[..at].ends_with(is_name))
    });
    let is_literal = line.contains("Error::Status {") && !line.contains("..");
    let marks = ["received_status(", "\"etcdserver: ", "\"grpc: ", "\"mvcc: "];
    calls.any(|function| !allowed.contains(&function))
        || is_literal
        || marks.iter().any(|mark| line.contains(mark))
}

#[test]
fn refusals_outside_the_catalogue_are_detected() {
    let cases = [
        (r#"Status::internal("a")"#, true),
        (r#"tonic::Status::internal(format!("{a}"))"#, true),
        ("Err(Status::new(code, text))", true),
        ("read().map_err(Status::invalid_argument)", true),
        ("Err(client::Error::Status {", true),
        (r#"let text = "etcdserver: no leader";"#, true),
        ("Status::from(ApiError::NoLeader)", false),
        ("client::Error::Status { .. } => 1,", false),
        ("SpanStatus::error()", false),
    ];
    for (line, expected) in cases {
        assert_eq!(builds_refusal(line, true), expected, "{line}");
    }
}

/// Every refusal is a row of the catalogue, so that its text has the same gRPC code everywhere, and a reader can look it
/// up.
#[test]
fn refusals_are_built_only_in_the_catalogue() {
    let mut found = Vec::new();
    for path in rust_files(Path::new("src")) {
        let is_test = path
            .iter()
            .any(|part| part == "tests" || part == "tests.rs");
        if is_test || path == Path::new("src/error/catalogue.rs") {
            continue;
        }
        let text = fs::read_to_string(&path).expect("readable source");
        let code = text.split("mod tests {").next().unwrap_or_default();
        // The client's error type holds a received status, and converts it in both directions.
        let is_conversion = |line: &str| {
            path == Path::new("src/client/error.rs")
                && (line.contains("Error::Status {") || line.contains("received_status("))
        };
        let has_status = code.contains("tonic::Status");
        for (number, line) in code.lines().enumerate() {
            if builds_refusal(line, has_status) && !is_conversion(line) {
                found.push(format!("{}:{}", path.display(), number + 1));
            }
        }
    }
    assert!(
        found.is_empty(),
        "use a row of src/error/catalogue.rs in these lines:\n{}",
        found.join("\n")
    );
}
