//! The process of a member: a `kv server` that does not outlive the `up` that started it.
//!
//! The input of a member is a pipe from `up`. The kernel closes it when `up` exits for any reason, and the member then
//! kills itself.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use kv_cmdline::Failure;
use kv_net::tls::ClusterKey;
use kv_runtime::threads;
use rustix::process::{Signal, getpid, kill_process};

use crate::home::{ClusterDir, Member};
use crate::log_line::LogLine;

/// This variable is set for the servers that `up` starts.
const MEMBER_VARIABLE: &str = "KV_LOCAL_MEMBER";

const KEY_VARIABLE: &str = "ETCD_CLUSTER_KEY_FILE";

/// If `kv local up` has started this server, ends it when that process ends.
pub fn exit_with_up() {
    if std::env::var_os(MEMBER_VARIABLE).is_none() {
        return;
    }

    let wait = || {
        #[expect(clippy::disallowed_methods, reason = "the input carries no data")]
        io::copy(&mut io::stdin(), &mut io::sink()).ok();
        kill_process(getpid(), Signal::KILL).ok();
    };
    // If no thread can start, the server reports that for its own threads, and exits.
    threads::spawn("parent", wait).ok();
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

/// Returns the absolute path of the cluster key in the server's `flags` or in the environment. Fails if it is invalid.
pub(crate) fn cluster_key_file(flags: &[OsString]) -> Result<Option<String>, Failure> {
    let mut path = std::env::var(KEY_VARIABLE).unwrap_or_default();
    let mut words = flags.iter().map(|word| word.to_string_lossy());
    while let Some(word) = words.next() {
        match word.trim_start_matches('-').split_once('=') {
            Some(("cluster-key-file", value)) => path = value.into(),
            None if word.ends_with("-cluster-key-file") => {
                path = words.next().unwrap_or_default().into();
            }
            _ => {}
        }
    }

    if path.is_empty() {
        return Ok(None);
    }
    ClusterKey::read(&path)?;
    Ok(Some(std::path::absolute(path)?.display().to_string()))
}

/// Starts a member. Also returns a pipe with its standard output and standard error.
pub(crate) fn spawn(
    program: &Path,
    settings: &[String; SETTINGS.len()],
    cluster_key_file: Option<&str>,
    flags: &[OsString],
) -> io::Result<(Child, OwnedFd)> {
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new(program);
    command.arg("server").env(MEMBER_VARIABLE, "1");
    for (name, value) in SETTINGS.iter().zip(settings) {
        command.arg(format!("--{name}={value}"));
        // Remove the flag's environment variable, because the server fails if both are set.
        let variable = name.replace('-', "_").to_uppercase();
        command.env_remove(format!("ETCD_{variable}"));
    }

    let child = command
        .args(cluster_key_file.map(|path| format!("--cluster-key-file={path}")))
        .env_remove(KEY_VARIABLE)
        .args(flags)
        // Remove this variable: with a configuration file, the server would ignore its flags.
        .env_remove("ETCD_CONFIG_FILE")
        .stdin(Stdio::piped())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        // With its own process group, the member does not get Ctrl-C. `up` stops the members in order.
        .process_group(0)
        .spawn()?;
    Ok((child, reader.into()))
}
