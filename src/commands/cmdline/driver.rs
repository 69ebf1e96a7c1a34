//! The steps that all programs take between a parsed command line and its command.

use clap::FromArgMatches;
use kv_runtime::task;

use crate::definition::{COMPLETION, HELP};
use crate::failure::Failure;
use crate::parse::Line;
use crate::{about, help};

/// Returns the command that `line` selects, after `check` has accepted its arguments.
///
/// Returns `None` if nothing is left to run, because the help or a completion script has been printed.
pub fn read<T: FromArgMatches>(
    line: &Line<'_>,
    check: impl FnOnce(&Line<'_>) -> Result<(), Failure>,
) -> Result<Option<T>, Failure> {
    let text = match line.command().get_name() {
        _ if line.shows_help() => help::help(&line.path),
        HELP => about::help(line.path[0], &line.words),
        COMPLETION => about::completion(line)?,
        _ => {
            check(line)?;
            return line.to_command().map(Some).map_err(Failure::error);
        }
    };
    crate::write(text.as_bytes()).map(|()| None)
}

/// Runs a command to its end, on a runtime that has only this thread.
pub fn block_on<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build()?;
    let outcome = task::run(&runtime, command);
    // Do not wait for threads: one may be blocked on standard input, or on a write to the terminal.
    runtime.shutdown_background();
    outcome
}
