//! The `version`, `help` and `completion` commands that the tools share.

use std::ffi::OsString;

use clap::Command;

use super::complete::shells;
use super::failure::Failure;
use super::help;
use super::parse;
use super::parse::Line;
use kv_base::text::go;

pub use kv_base::release::CLUSTER_VERSION as API_VERSION;
pub use kv_base::release::VERSION;

/// Returns the help of the command in `words`. For an unknown command, prints the usage on standard error and returns
/// an empty string.
pub fn help_about(root: &Command, words: &[OsString]) -> String {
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

/// Checks the shell argument of `completion`. Fails with etcdctl's message and the usage.
pub fn check_completion(line: &Line<'_>) -> Result<(), Failure> {
    if line.command().get_name() != "completion" {
        return Ok(());
    }
    let program = line.path[0].get_name();
    let message = match &line.words[..] {
        [shell] if !script(program, &line.words).is_empty() => return Ok(()),
        [shell] => {
            let shell = go::quote(shell.to_string_lossy().as_bytes());
            format!("invalid argument {shell} for \"{program} completion\"")
        }
        words => format!("accepts 1 arg(s), received {}", words.len()),
    };
    Err(parse::usage_error(line, message))
}

/// Returns the completion script of `program` for the shell in `words`, or an empty string for an unknown shell.
pub fn script(program: &str, words: &[OsString]) -> String {
    let shell = words.first().map(|shell| shell.to_string_lossy());
    shells::script(shell.as_deref().unwrap_or_default(), program).unwrap_or_default()
}
