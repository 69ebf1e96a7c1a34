//! `kv adopt`: moves data from etcd to kv, and back.
//!
//! Each command has one file. The commands take the global flags of `kv ctl`, and get the same [`Context`].

mod check;
mod follow;
mod plan;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use kv_cmdline::{Failure, Voice, driver, parse};
use kv_context::{Context, Globals};

/// Move from etcd to kv, and back
#[derive(Debug, Parser)]
#[command(name = "kv adopt", disable_help_subcommand = true)]
struct Adopt {
    #[command(flatten)]
    globals: Globals,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Plan(plan::Plan),
    Check(check::Check),
    Follow(follow::Follow),
}

/// Returns the clap definitions, for help, completion and the manual page.
pub fn command() -> clap::Command {
    Adopt::command()
}

/// Runs the program; the first argument is its name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    kv_cmdline::end(Voice::Own, run(&args))
}

fn run(args: &[OsString]) -> Result<(), Failure> {
    let root = command();
    let line = parse::parse(&root, args)?;
    let Some(Adopt { globals, command }) = driver::read(&line, parse::check_extra_words)? else {
        return Ok(());
    };
    let mut context = Context::new(Voice::Own, &line);
    match command {
        Command::Plan(plan) => {
            let outcome = driver::block_on(plan.run(&mut context));
            outcome.map_err(|failure| failure.with_connection_flags(context.connection_flags()))
        }
        Command::Check(check) => driver::block_on(check.run(&globals, context.reporter())),
        Command::Follow(follow) => driver::block_on(follow.run(&mut context)),
    }
}
