//! The `version`, `help` and `completion` commands that the tools share.

use std::ffi::OsString;

use clap::{Arg, Command};
pub use kv_api::release::{CLUSTER_VERSION as API_VERSION, VERSION};
use kv_text::go;

use super::complete::shells;
use super::definition::{COMPLETION, HELP};
use super::failure::Failure;
use super::parse::Line;
use super::voice::Voice;
use super::{help, parse};

/// Returns the definitions of `completion` and `help`, which [`crate::driver::read`] runs.
pub fn commands() -> [Command; 2] {
    [
        Command::new(COMPLETION)
            .about("Print a script that makes a shell complete commands with TAB")
            .override_usage("completion [bash|zsh|fish|powershell]")
            .arg(Arg::new("shell")),
        Command::new(HELP)
            .about("Explain a command and its flags")
            .override_usage("help [command]")
            .arg(Arg::new("command")),
    ]
}

/// Returns the help of the command in `words`. For an unknown command, prints the usage on standard error and returns
/// an empty string.
pub(crate) fn help(root: &Command, words: &[OsString]) -> String {
    let name = OsString::from(root.get_name());
    let args: Vec<OsString> = std::iter::once(name).chain(words.iter().cloned()).collect();
    if let Ok(line) = parse::parse(root, &args) {
        return help::help(&line.path);
    }

    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy()).collect();
    let usage = help::usage(&[root]);
    super::eprint(&format!(
        "Unknown help topic [`{}`]\n{usage}\n",
        words.join(" ")
    ));
    String::new()
}

/// Returns the script for the shell that `line` names. Fails with etcdctl's message and the usage.
pub(crate) fn completion(line: &Line<'_>) -> Result<String, Failure> {
    let [shell] = &line.words[..] else {
        return Err(parse::not_one_argument(line));
    };

    let shell = shell.to_string_lossy();
    let name = line.path[0].get_name();
    let program = match Voice::of_program(line.path[0]) {
        Voice::Etcd => name,
        Voice::Own => "kv",
    };
    shells::script(&shell, program).ok_or_else(|| {
        let shell = go::quote(shell.as_bytes());
        let message = format!("invalid argument {shell} for \"{name} completion\"");
        parse::usage_error(line, message)
    })
}
