//! In a container, a command is process 1, which gets only the signals that it handles.

use std::net::TcpListener;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{ask_until, binary};

#[test]
#[ignore = "full set: needs user namespaces"]
fn command_ends_on_a_signal() {
    for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
        let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
        silent.set_nonblocking(true).expect("a socket");
        let mut parent = Command::new("unshare")
            .args(["-r", "--pid", "--kill-child"])
            .arg(binary())
            .args(["get", "key", "--dial-timeout=60s", "--command-timeout=60s"])
            .arg(format!(
                "--endpoints={}",
                silent.local_addr().expect("bound")
            ))
            .spawn()
            .expect("unshare");
        let _connection = ask_until(|| silent.accept(), Result::is_ok);
        let children = format!("/proc/{0}/task/{0}/children", parent.id());
        let child = std::fs::read_to_string(children).expect("a process");
        let child = child.trim().parse().ok().and_then(Pid::from_raw);
        kill_process(child.expect("one child"), signal).expect("it runs");
        assert_eq!(parent.wait().expect("it ends").code(), Some(code));
    }
}
