//! The process of a member: a `kv server` that does not outlive the `up` that started it.
//!
//! With `PR_SET_PDEATHSIG`, the kernel kills a process when its parent exits for any reason, but the process must set
//! this itself. So a member starts as `kv local leash`, sets the signal, and then executes `kv server`.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Signal, set_parent_process_death_signal};

use crate::home::{ClusterDir, Member};
use crate::log_line::LogLine;

/// Sets the parent-death signal and executes the server. The first word is the PID of `up`. Returns only on failure.
pub(crate) fn exec_with_parent(mut words: impl Iterator<Item = OsString>) -> io::Error {
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return error.into();
    }
    if words.next() != Some(parent_id().to_string().into()) {
        return io::Error::other("the `kv local up` process of this member has ended");
    }
    match std::env::current_exe() {
        Ok(program) => Command::new(program).arg("server").args(words).exec(),
        Err(error) => error,
    }
}

/// The server flags that `kv local` sets for each member.
const SETTINGS: [&str; 7] = [
    "name",
    "data-dir",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
];

/// The values of `SETTINGS` for one member.
pub(crate) fn settings(
    home: &ClusterDir,
    members: &[Member],
    member: &Member,
) -> [String; SETTINGS.len()] {
    let peers = members.iter();
    let peers = peers.map(|peer| format!("{}={}", peer.name, peer.peer_url()));
    [
        member.name.clone(),
        home.data_dir(member).display().to_string(),
        member.client_url(),
        member.client_url(),
        member.peer_url(),
        member.peer_url(),
        peers.collect::<Vec<_>>().join(","),
    ]
}

/// Rejects flags that `kv local` sets itself, and flags that the server does not accept.
pub(crate) fn check(program: &Path, flags: &[OsString]) -> Result<(), String> {
    for name in SETTINGS.into_iter().chain(["config-file"]) {
        let given = |flag: &OsString| {
            let flag = flag.to_string_lossy();
            flag.starts_with('-') && flag.trim_start_matches('-').split('=').next() == Some(name)
        };
        if flags.iter().any(given) {
            return Err(format!(
                "--{name} must differ between members, so `kv local` sets it; remove the flag"
            ));
        }
    }
    // Let the server check the flags: with `--version`, it parses all of them but does not start.
    let mut command = Command::new(program);
    let output = command.args(["server", "--version"]).args(flags).output();
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    // Keep all lines, because the server prints its advice below the error.
    let printed = String::from_utf8_lossy(&output.stderr);
    let lines = Vec::from_iter(printed.lines().filter_map(LogLine::complaint));
    if lines.is_empty() {
        return Ok(());
    }
    // The caller prints its own label.
    Err(lines.join("\n").trim_start_matches("Error: ").into())
}

/// Starts a member. Also returns a pipe with its standard output and standard error.
///
/// Call this on the main thread: the parent-death signal fires when the thread that spawned the process exits.
pub(crate) fn spawn(
    program: &Path,
    settings: &[String; SETTINGS.len()],
    flags: &[OsString],
) -> io::Result<(Child, OwnedFd)> {
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new(program);
    command.args(["local", "leash", &std::process::id().to_string()]);
    for (name, value) in SETTINGS.iter().zip(settings) {
        command.arg(format!("--{name}={value}"));
        // Remove the flag's environment variable, because the server fails if both are set.
        let variable = name.replace('-', "_").to_uppercase();
        command.env_remove(format!("ETCD_{variable}"));
    }
    let child = command
        .args(flags)
        // Remove this variable: with a configuration file, the server would ignore its flags.
        .env_remove("ETCD_CONFIG_FILE")
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        // With its own process group, the member does not get Ctrl-C. `up` stops the members in order.
        .process_group(0)
        .spawn()?;
    Ok((child, reader.into()))
}
