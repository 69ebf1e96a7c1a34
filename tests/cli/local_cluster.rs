//! Tests of `kv local`: one process runs the cluster with `kv local up`, and other commands control it.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use rustix::process::{Pid, test_kill_process};
use serde_json::Value;

use crate::harness::process::signal;
use crate::harness::{TempDir, ask_until, binary, free_ports, wait_within};

/// A running `kv local up` and its output lines.
struct Up {
    dir: PathBuf,
    child: Child,
    lines: Receiver<String>,
    endpoints: String,
}

impl Up {
    /// Starts a cluster and waits until it reports that it is ready.
    fn start(dir: &Path, flags: &[&str]) -> Up {
        let mut child = command(dir, "up", flags)
            .stdout(Stdio::piped())
            .spawn()
            .expect("a process");
        let output = BufReader::new(child.stdout.take().expect("its output"));
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            let mut lines = output.lines().map_while(Result::ok);
            lines.all(|line| sender.send(line).is_ok())
        });
        let mut up = Up {
            dir: dir.to_path_buf(),
            child,
            lines,
            endpoints: String::new(),
        };
        up.shows("Ready: ");
        let export = up.shows("export ETCDCTL_ENDPOINTS=");
        up.endpoints = export.split('=').next_back().unwrap_or_default().into();
        up
    }

    /// Waits for a line with this text, and returns it.
    fn shows(&self, text: &str) -> String {
        let mut seen = String::new();
        loop {
            match self.lines.recv_timeout(Duration::from_secs(30)) {
                Ok(line) if line.contains(text) => return line,
                Ok(line) => seen += &(line + "\n"),
                Err(error) => panic!("no {text:?} ({error}) after:\n{seen}"),
            }
        }
    }

    /// Runs another `kv local` subcommand on this cluster and returns its output.
    fn local(&self, word: &str, rest: &[&str]) -> String {
        output_of(&self.dir, word, rest)
    }

    /// Returns the status of all members, once every running member has reported its role.
    fn members(&self) -> Vec<Value> {
        let ask = || -> Vec<Value> {
            let text = self.local("status", &["-w", "json"]);
            serde_json::from_str(&text).expect("a list of members")
        };
        let is_silent = |member: &Value| !member["pid"].is_null() && member["role"].is_null();
        ask_until(ask, |members| !members.iter().any(is_silent))
    }

    fn pid(&self, member: usize) -> u64 {
        let pid = self.members()[member]["pid"].as_u64();
        pid.expect("a running member")
    }

    fn ctl(&self, words: &[&str]) -> String {
        ctl(&self.endpoints, words)
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        // The members exit when `kv local up` does.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn command(dir: &Path, word: &str, rest: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(["local", word, "--dir"]).arg(dir).args(rest);
    command
}

fn ctl(endpoints: &str, words: &[&str]) -> String {
    let mut command = Command::new(binary());
    command.args(["ctl", "--endpoints", endpoints]).args(words);
    // The command timeout must be longer than an election on a slow machine.
    command.env("ETCDCTL_COMMAND_TIMEOUT", "60s");
    let output = command.output().expect("the client runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a `kv local` subcommand and returns its stdout and stderr.
fn output_of(dir: &Path, word: &str, rest: &[&str]) -> String {
    let output = command(dir, word, rest).output().expect("it ends");
    let text = [output.stdout, output.stderr].concat();
    String::from_utf8_lossy(&text).into_owned()
}

fn is_running(pid: u64) -> bool {
    let pid = Pid::from_raw(pid as i32).expect("a process ID");
    test_kill_process(pid).is_ok()
}

/// Returns a `--base-port` flag with enough consecutive free ports for `members` members.
fn base_port(members: u32) -> String {
    format!("--base-port={}", free_ports(2 * members))
}

#[test]
fn stopped_and_killed_members_restart_with_their_data() {
    let dir = TempDir::new("local-members");
    let mut up = Up::start(dir.path(), &["--members=1", &base_port(1)]);
    assert_eq!(up.ctl(&["put", "greeting", "hello"]), "OK\n");
    let member = &up.members()[0];
    assert_eq!(member["name"], "infra1");
    assert_eq!(member["state"], "running");
    assert_eq!(member["role"], "leader");
    for (word, state) in [("stop", "stopped"), ("kill", "killed")] {
        let pid = up.pid(0);
        assert_eq!(up.local(word, &["leader"]), format!("infra1: {state}\n"));
        assert!(!is_running(pid));
        assert_eq!(up.members()[0]["state"], state);
        up.shows(&format!("infra1 | {state}"));
        assert_eq!(up.local("start", &["infra1"]), "infra1: running\n");
        assert_eq!(up.ctl(&["get", "greeting"]), "greeting\nhello\n");
    }
    let pid = up.pid(0);
    signal("-INT", up.child.id());
    up.shows("infra1 | stopped");
    assert!(up.child.wait().expect("an end").success());
    assert!(!is_running(pid));
}

#[test]
fn cluster_survives_a_killed_leader_which_then_rejoins() {
    let dir = TempDir::new("local-leader");
    let up = Up::start(dir.path(), &[&base_port(3)]);
    up.ctl(&["put", "greeting", "hello"]);
    let killed = up.local("kill", &["leader"]);
    let name = killed.strip_suffix(": killed\n").expect(&killed);
    assert_eq!(up.ctl(&["put", "greeting", "again"]), "OK\n");
    let members = up.members();
    let position = |key: &str, value: &str| {
        let found = members.iter().position(|member| member[key] == value);
        found.unwrap_or_else(|| panic!("no {key} {value}: {members:?}"))
    };
    let (first, next) = (position("name", name), position("role", "leader"));
    up.shows(&format!("infra{} | is the leader in term ", next + 1));
    assert_eq!(up.local("start", &[name]), format!("{name}: running\n"));
    let returned = up.endpoints.split(',').nth(first).expect("its endpoint");
    assert_eq!(ctl(returned, &["get", "greeting"]), "greeting\nagain\n");
    up.local("stop", &["infra1"]);
    up.local("stop", &["infra2"]);
    up.shows("1 of 3 members are running, a quorum needs 2");
    let waiting = up.local("start", &["infra2", "infra1"]);
    assert_eq!(waiting, "infra2: running\ninfra1: running\n");
}

#[test]
fn crashed_member_is_not_restarted_automatically() {
    let dir = TempDir::new("local-failed");
    let up = Up::start(dir.path(), &["--members=1", &base_port(1)]);
    signal("-KILL", up.pid(0));
    up.shows("infra1 | exited unexpectedly (signal: 9 (SIGKILL))");
    assert_eq!(up.members()[0]["state"], "failed");
    assert_eq!(up.local("start", &["infra1"]), "infra1: running\n");
}

#[test]
fn members_exit_with_up_and_the_next_up_reuses_their_data() {
    let dir = TempDir::new("local-orphans");
    let mut killed = Up::start(dir.path(), &["--members=1", &base_port(1)]);
    killed.ctl(&["put", "greeting", "hello"]);
    let pid = killed.pid(0);
    killed.child.kill().expect("a process to kill");
    wait_within(Duration::from_secs(10), "the member exits", || {
        !is_running(pid)
    });
    assert!(
        killed
            .local("status", &[])
            .contains("no cluster is running in")
    );
    let up = Up::start(dir.path(), &[]);
    assert_eq!(up.endpoints, killed.endpoints);
    assert_eq!(up.ctl(&["get", "greeting"]), "greeting\nhello\n");
    drop(up);
    let up = Up::start(dir.path(), &["--fresh", "--members=1", &base_port(1)]);
    assert_eq!(up.ctl(&["get", "greeting"]), "");
}

#[test]
fn invalid_commands_fail_early_with_a_one_line_error() {
    let dir = TempDir::new("local-refusals");
    let up = Up::start(dir.path(), &["--members=1", &base_port(1)]);
    let port = format!(
        "--base-port={}",
        up.endpoints.rsplit(':').next().unwrap_or_default()
    );
    let refused = |dir: &Path, word, rest: &[&str], wanted: &str| {
        let text = output_of(dir, word, rest);
        assert!(
            text.starts_with("Error: ") && text.contains(wanted),
            "{word} {rest:?}: {text}"
        );
        assert_eq!(text.lines().count(), 1, "{text}");
    };
    refused(dir.path(), "up", &[], "is already running");
    refused(dir.path(), "kill", &["infra9"], "unknown member infra9");
    let other = TempDir::new("local-refused");
    refused(
        other.path(),
        "up",
        &["--members=1", &port],
        "is in use by another program",
    );
    refused(
        other.path(),
        "stop",
        &["infra1"],
        "no cluster is running in",
    );
    let flags = ["--members=1", &base_port(1), "--", "--name=a"];
    refused(
        other.path(),
        "up",
        &flags,
        "--name must differ between members",
    );
    drop(up);
    refused(dir.path(), "up", &["--members=3"], "--fresh");
}

#[test]
fn invalid_server_flag_gets_the_advice_of_the_server() {
    let dir = TempDir::new("local-advice");
    let text = output_of(dir.path(), "up", &["--", "--cors=x"]);
    assert!(text.contains("Write the address with its scheme"), "{text}");
    assert_eq!(text.matches("Error:").count(), 1, "{text}");
}
