//! Runs the commands in the README and in `docs/reference/http.md`, and compares their output.

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::cli::guides::{LONG_TIMEOUTS, run_page};
use crate::harness::{Server, TempDir, binary};

#[test]
#[ignore = "full set: needs user namespaces"]
fn readme_first_session_works() {
    // A reader ends the watch with Ctrl-C, and the test after the first event. The benchmark ignores the variables for
    // timeouts.
    let kv = r#"kv() {
        case "$1 $2" in
        "ctl watch") head -3 < <(command kv "$@") ;;
        "bench put") command kv "$@" --dial-timeout=60s ;;
        *) command kv "$@" ;;
        esac
    }"#;
    run_page(&page("README.md"), &format!("{LONG_TIMEOUTS}\n{kv}"));
}

#[test]
#[ignore = "full set: needs other programs"]
fn http_page_examples_work() {
    // The test sets `ETCD` to its own server's address.
    run_commands(&page("docs/reference/http.md"), "$ ETCD=");
}

fn page(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(path).expect("a page")
}

/// Runs the commands in `text`, except lines that start with `without`, and compares the output.
fn run_commands(text: &str, without: &str) {
    let lines = text.lines().filter_map(|line| line.strip_prefix("    "));
    let typed: Vec<&str> = lines.filter(|line| !line.starts_with(without)).collect();
    assert!(typed.len() > 15, "{typed:?}");

    let dir = TempDir::new("typed");
    let server = Server::start(dir.path(), &[]);
    let commands = typed.iter().filter_map(|line| line.strip_prefix("$ "));
    let script = commands.fold(String::new(), |mut script, command| {
        let shown = command.replace('\'', r"'\''");
        // Raise curl's time limit, because one second is too short for a slow machine.
        let command = command.replace("--max-time 1 ", "--max-time 4 ");
        writeln!(script, "printf '%s\\n' '$ {shown}'\n{command}").expect("a string");
        script
    });
    let programs = binary().parent().expect("a directory").to_path_buf();
    let path = std::env::var("PATH").unwrap_or_default();
    let output = Command::new("bash")
        .args(["-c", &script])
        .current_dir(dir.path())
        .env("PATH", format!("{}:{path}", programs.display()))
        .env("ETCDCTL_ENDPOINTS", server.client_url())
        .env("ETCD", server.client_url())
        .stdin(Stdio::null())
        .output()
        .expect("a shell");
    let shown = String::from_utf8_lossy(&output.stdout);
    // Ignore empty lines, which the indented blocks of the text cannot contain.
    let shown: Vec<&str> = shown.lines().filter(|line| !line.is_empty()).collect();
    assert_eq!(shown, typed, "{}", String::from_utf8_lossy(&output.stderr));
}
