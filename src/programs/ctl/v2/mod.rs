//! `ETCDCTL_API=2`: the commands of etcdctl v2, which use the v2 API.
//!
//! | | |
//! |---|---|
//! | [`mod@line`] | command line parsing, and the table of all commands |
//! | [`client`] | HTTP client with failover between members |
//! | [`keys`] | keys and directories |
//! | [`watch`] | watches |
//! | [`members`] | membership and health |
//! | [`auth`] | users and roles |

mod auth;
mod client;
mod keys;
mod line;
mod members;
mod watch;

use std::ffi::OsString;
use std::fmt::Display;

use kv_cmdline::{Exit, Failure, about, driver};

use self::line::{Action, Line};

/// Exit codes of etcdctl v2.
const BAD_CONNECTION: u8 = 2;
const BAD_COMMAND: u8 = 3;
const SERVER_ERROR: u8 = 4;
const UNHEALTHY: u8 = 5;

/// Returns true if this value of `ETCDCTL_API` selects the v2 commands.
pub(crate) fn is_selected(api: Option<&str>) -> Result<bool, Failure> {
    match api.unwrap_or_default() {
        "" | "3" => Ok(false),
        "2" => Ok(true),
        other => {
            let text = format!("unsupported API version {other}");
            Err(say(Exit::Error, &text))
        }
    }
}

/// If `args` name a v2-only command, returns a hint with its v3 equivalent.
pub(crate) fn advice(args: &[OsString]) -> Option<String> {
    let words = args.iter().skip(1).map(|word| word.to_string_lossy());
    let word = words.into_iter().find(|word| !word.starts_with('-'))?;
    let new = match &*word {
        "set" => "put KEY VALUE",
        "ls" => "get KEY --prefix --keys-only",
        "rm" | "rmdir" => "del KEY",
        "mk" | "update" => "txn",
        "cluster-health" => "endpoint health --cluster",
        "mkdir" | "setdir" | "updatedir" => "put (keys need no directories)",
        "exec-watch" => "watch KEY -- COMMAND",
        "backup" => "snapshot save FILE",
        _ => return None,
    };
    Some(format!(
        "'{word}' is a command of the v2 API: run 'ETCDCTL_API=2 etcdctl {word} …', or with the v3 API '{new}'\n"
    ))
}

/// Prints `text` on standard error without the `Error:` prefix, and returns a failure.
fn say(exit: Exit, text: &dyn Display) -> Failure {
    kv_cmdline::remark(text);
    Failure::reported(exit)
}

/// Prints `text` on standard error, and returns a failure with exit code 1.
fn fail(text: impl Display) -> Failure {
    say(Exit::Error, &text)
}

/// An error in the arguments of a key command. etcdctl v2 prints two spaces after `Error:`.
fn bad_args(text: &str) -> Failure {
    Failure::error(format!(" {text}"))
}

/// Runs the program; the first argument is its name.
pub(crate) fn run(args: &[OsString]) -> Result<(), Failure> {
    let words = args.iter().skip(1).map(|word| word.to_string_lossy());
    let line = match line::parse(words.map(|word| word.into_owned()).collect()) {
        Ok(Action::Run(line)) => line,
        Ok(Action::Help(text)) => return kv_cmdline::write(text.as_bytes()),
        Ok(Action::Version) => {
            let text = format!("etcdctl version: {}\nAPI version: 2\n", about::VERSION);
            return kv_cmdline::write(text.as_bytes());
        }
        Err(line::ParseError::Flag(text)) => return Err(fail(text)),
        Err(line::ParseError::Command(name)) => {
            let text = format!("No help topic for '{name}'");
            return Err(say(Exit::Child(BAD_COMMAND), &text));
        }
    };
    driver::block_on(dispatch(&line))
}

async fn dispatch(line: &Line) -> Result<(), Failure> {
    let (group, _) = line.command.split_once(' ').unwrap_or((line.command, ""));
    match group {
        "member" | "cluster-health" => members::run(line).await,
        "user" | "role" | "auth" => auth::run(line).await,
        "watch" | "exec-watch" => watch::run(line).await,
        "backup" => Err(fail(
            "to save the data of this server, including its v2 keys, run 'ETCDCTL_API=3 etcdctl snapshot save FILE'",
        )),
        _ => keys::run(line).await,
    }
}
