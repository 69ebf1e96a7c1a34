//! Describes the failure of a program that `watch` or `lock` has run, in the words of Go.

use kv_interfaces::{Reason, reason};
use kv_text::go;

/// Formats the exit status of a child process as Go does.
pub(crate) fn exit_text(status: std::process::ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, Some(signal)) => format!("signal: {}", signal_name(signal)),
        (None, None) => "exit status -1".to_string(),
    }
}

fn signal_name(signal: i32) -> String {
    match signal {
        1 => "hangup".into(),
        2 => "interrupt".into(),
        3 => "quit".into(),
        6 => "aborted".into(),
        9 => "killed".into(),
        11 => "segmentation fault".into(),
        13 => "broken pipe".into(),
        15 => "terminated".into(),
        other => format!("signal {other}"),
    }
}

/// Formats an error from starting a child process as Go does.
pub(crate) fn not_started(program: &std::ffi::OsStr, error: &std::io::Error) -> Reason {
    let name = program.to_string_lossy();
    if error.kind() == std::io::ErrorKind::NotFound && !name.contains('/') {
        let name = go::quote(name.as_bytes());
        return reason!("exec: {name}: executable file not found in $PATH");
    }
    Reason::os(error).context(format!("fork/exec {name}"))
}
