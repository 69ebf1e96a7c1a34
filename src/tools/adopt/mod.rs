//! `kv adopt`: moves data from etcd to kv, and back.
//!
//! Each command has one file. The commands take the global flags of `kv ctl`, and get the same [`Context`].

mod check;
mod follow;
mod plan;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::CommandFactory;
use clap::FromArgMatches;
use clap::Parser;
use clap::Subcommand;

use kv_cli::failure::Failure;
use kv_cli::help;
use kv_cli::parse;
use kv_cli::voice::Voice;
use kv_ctl::context::Context;
use kv_ctl::flags::Globals;
use kv_runtime::task;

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

impl Command {
    async fn run(self, globals: &Globals, context: &mut Context) -> Result<(), Failure> {
        match self {
            Command::Plan(command) => command.run(context).await,
            Command::Check(command) => command.run(globals).await,
            Command::Follow(command) => command.run(context).await,
        }
    }
}

/// Returns the clap definitions, for help, completion and the manual page.
pub fn command() -> clap::Command {
    Adopt::command()
}

/// Runs the program; the first argument is its name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    kv_cli::end(Voice::Own, run(&args))
}

fn run(args: &[OsString]) -> Result<(), Failure> {
    let root = command();
    let line = parse::parse(&root, args)?;
    if line.wants_help() || line.path.len() == 1 {
        return kv_cli::write(help::help(&line.path).as_bytes());
    }
    parse::check_extra_words(&line)?;
    let matches = root.clone().try_get_matches_from(line.normal());
    let adopt = matches.and_then(|matches| Adopt::from_arg_matches(&matches));
    let adopt = adopt.map_err(|error| {
        Failure::args(error.to_string().trim_start_matches("error: ").trim_end())
    })?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Failure::error)?;
    let mut context = Context::new(Voice::Own, &line);
    let outcome = task::run(&runtime, adopt.command.run(&adopt.globals, &mut context));
    // Do not wait for threads: one may be blocked on standard input.
    runtime.shutdown_background();
    outcome
}
