//! A child process with a log file, and what `/proc` says about it.

use std::fmt::Display;
use std::fs;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use crate::harness::Server;

/// A running program. Dropping it ends it with SIGKILL.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command` without input, and with all its output in the file `log`.
    pub fn spawn(command: &mut Command, log: PathBuf) -> Process {
        let file = File::create(&log).expect("a log file");
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("a second handle"))
            .stderr(file)
            .spawn()
            .expect("the program starts");
        Process { child, log }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the exit status if the process has ended.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child to ask")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Sends a process a signal, such as `-STOP`.
pub fn signal(signal: &str, pid: impl Display) {
    // The shell has this command built in. A small container lacks the program.
    let sent = Command::new("sh")
        .args(["-c", &format!("kill {signal} {pid}")])
        .status();
    assert!(sent.expect("kill runs").success(), "no process {pid}");
}

/// Returns the server's peak resident memory in bytes.
pub fn peak(server: &Server) -> usize {
    peak_of(server.pid())
}

pub fn peak_of(pid: u32) -> usize {
    let status = fs::read_to_string(format!("/proc/{pid}/status"));
    let status = status.expect("the status of a process");
    let line = status.lines().find(|line| line.starts_with("VmHWM:"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1));
    kib.expect("a size").parse::<usize>().expect("a number") << 10
}

/// Returns the state of the main thread of a process: `S` while it waits, `T` if it is stopped, and `Z` if it has ended.
pub fn process_state(pid: u32) -> char {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("a process");
    let (_, after_name) = stat.rsplit_once(") ").expect("a name in parentheses");
    after_name.chars().next().expect("a state")
}
