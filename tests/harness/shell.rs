//! Runs shell lines, with or without a terminal.

use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use crate::harness::process::Process;
use crate::harness::{Server, TempDir, binary};

/// Runs a shell line with `kv` on the PATH. With `terminal`, it runs on a pseudo-terminal of 100 columns.
pub fn run(line: &str, terminal: bool) -> Output {
    let programs = binary().parent().expect("a directory").to_path_buf();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = if terminal {
        Command::new("script")
    } else {
        Command::new("sh")
    };
    let typed = format!("stty cols 100; {line}");
    if terminal {
        command.args(["-qec", &typed, "/dev/null"])
    } else {
        command.args(["-c", line])
    };
    command
        .env("PATH", format!("{}:{path}", programs.display()))
        .env("TERM", "xterm")
        .env("SHELL", "/bin/sh")
        .stdin(Stdio::null())
        .output()
        .expect("a shell")
}

/// Runs a Bash script in `dir`, with `kv` on the PATH, for at most ten minutes. The script has its own network, mounts
/// and processes, which end with it.
pub fn run_isolated(script: &str, dir: &Path) -> Output {
    let programs = binary().parent().expect("a directory").to_path_buf();
    let path = std::env::var("PATH").unwrap_or_default();
    Command::new("timeout")
        // Use SIGKILL, because the first process of a PID namespace ignores other signals.
        .args(["--signal=KILL", "600"])
        .args(["unshare", "-rn", "--pid", "--fork", "--kill-child"])
        .args(["--mount-proc", "bash", "-c", script])
        .current_dir(dir)
        .env("PATH", format!("{}:{path}", programs.display()))
        .stdin(Stdio::null())
        .output()
        .expect("timeout")
}

/// Returns stdout and stderr, with CRLF converted to LF.
pub fn text(output: &Output) -> String {
    let both = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8_lossy(&both).replace("\r\n", "\n")
}

pub fn without_colours(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next().unwrap_or_default().to_string();
    first
        + &String::from_iter(parts.map(|part| part.split_once('m').map_or(part, |(_, rest)| rest)))
}

/// A shell on a pseudo-terminal, and its output so far.
pub struct Shell {
    pub child: Child,
    output: mpsc::Receiver<Vec<u8>>,
    shown: String,
}

impl Shell {
    pub fn start(command: &str, dir: &Path, endpoint: &str) -> Shell {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut child = Command::new("script")
            .args(["-qec", &format!("stty cols 200; {command}"), "/dev/null"])
            .current_dir(dir)
            .env("PATH", format!("{}:{path}", dir.display()))
            .env("HOME", dir)
            .env("PS1", "ready> ")
            .env("TERM", "xterm")
            .env("SHELL", "/bin/sh")
            .env("ETCDCTL_ENDPOINTS", endpoint)
            .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a terminal");
        let mut output = child.stdout.take().expect("its output");
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = output.read(&mut buffer) {
                let _ = sender.send(buffer[..count].to_vec());
            }
        });
        Shell {
            child,
            output: receiver,
            shown: String::new(),
        }
    }

    /// Waits until the output contains `text`, and takes the output up to its end.
    pub fn shows(&mut self, text: &str) -> String {
        while !self.shown.contains(text) {
            match self.output.recv_timeout(Duration::from_secs(60)) {
                Ok(bytes) => self.shown.push_str(&String::from_utf8_lossy(&bytes)),
                Err(error) => panic!("no {text:?} ({error}): {:?}", self.shown),
            }
        }
        let end = self.shown.find(text).unwrap_or_default() + text.len();
        self.shown.drain(..end).collect()
    }

    pub fn types(&mut self, text: &str) {
        let input = self.child.stdin.as_mut().expect("a keyboard");
        input.write_all(text.as_bytes()).expect("a running shell");
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Servers, and a directory with links for etcd's names.
pub struct Fixture {
    pub servers: Vec<Server>,
    dir: TempDir,
}

impl Fixture {
    pub fn new(members: usize) -> Fixture {
        Fixture::with_flags(members, &[])
    }

    pub fn with_flags(members: usize, flags: &[&str]) -> Fixture {
        let dir = TempDir::new("commands");
        for name in ["etcdctl", "etcd"] {
            symlink(binary(), dir.path().join(name)).expect("a link");
        }
        let servers = Server::start_cluster(dir.path(), members, flags);
        Fixture { servers, dir }
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs a shell line, and returns its exit code and its output.
    pub fn sh(&self, line: &str) -> (i32, String) {
        let endpoints = Vec::from_iter(self.servers.iter().map(Server::client_url)).join(",");
        let dir = self.dir.path().display();
        let settings =
            format!("PATH={dir}:$PATH ETCDCTL_ENDPOINTS={endpoints} ETCDCTL_COMMAND_TIMEOUT=60s");
        let output = run(&format!("export {settings}; cd {dir}; {line}"), false);
        (output.status.code().unwrap_or(-1), text(&output))
    }

    /// Starts `kv` with these words in the background. Its temporary files go to the directory.
    pub fn spawn(&self, words: &str) -> Process {
        let mut command = Command::new(binary());
        command.args(words.split(' ')).current_dir(self.dir());
        command
            .env("ETCDCTL_ENDPOINTS", self.servers[0].client_url())
            .env("TMPDIR", self.dir());
        Process::spawn(
            &mut command,
            self.dir().join(format!("{:x}.log", fastrand::u64(..))),
        )
    }

    /// Runs the lines in order. Each must exit with its code, and print its text.
    pub fn check(&self, steps: &[(&str, i32, &str)]) {
        for (line, code, wanted) in steps {
            let shown = self.sh(line);
            assert!(
                shown.0 == *code && shown.1.contains(wanted),
                "{line}: {shown:?}"
            );
        }
    }
}
