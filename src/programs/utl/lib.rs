//! `kv utl`: the equivalent of etcdutl. It works on snapshot files and data directories, without a server.

mod defrag;
pub(crate) mod export;
mod hashkv;
mod migrate;
mod salvage;
mod snapshot;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand};
use kv_cmdline::parse::Line;
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Exit, Failure, Format, Voice, about, driver, parse, progress, write};
use kv_output::{Render, RenderOptions, Reporter, print_version, render};
use kv_runtime::telemetry;
use kv_runtime::telemetry::{Level, tool};
use kv_text::go;

/// The command line.
#[derive(Debug, Parser)]
#[command(
    name = "etcdutl",
    about = "Work with snapshots and with the data directories of stopped members",
    long_about = None,
    disable_help_subcommand = true,
    subcommands = about::commands()
)]
pub struct Utl {
    #[command(flatten)]
    globals: Globals,

    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, Args)]
struct Globals {
    /// Print as simple, table, json or fields
    #[arg(
        long,
        short = 'w',
        global = true,
        value_name = "FORMAT",
        default_value = "simple"
    )]
    write_out: String,

    /// Wait this long for a data directory that is in use; 0 means no limit
    #[arg(long, global = true, value_name = "DURATION", default_value = "10s", value_parser = go::parse_duration)]
    timeout: Duration,

    #[arg(skip = Voice::Etcd)]
    voice: Voice,

    #[arg(skip)]
    is_default_format: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    Defrag(defrag::Defrag),
    Export(export::Export),
    Hashkv(hashkv::Hashkv),
    Migrate(migrate::Migrate),
    Salvage(salvage::Salvage),
    Snapshot(snapshot::Snapshot),
    /// Print the release and the API that this tool is compatible with
    #[command(override_usage = "version")]
    Version,
}

impl Globals {
    fn format(&self) -> Result<Format, Failure> {
        Format::parse(&self.write_out, self.voice)
    }

    fn reporter(&self) -> Reporter {
        Reporter::new(self.voice, &self.write_out)
    }
}

/// Prints a reply in the `--write-out` format.
fn print(reply: &dyn Render, globals: &Globals) -> Result<(), Failure> {
    let format = globals.format()?;
    let render_options = RenderOptions {
        is_kv: globals.voice == Voice::Own,
        terminal: Terminal::output().filter(|_| globals.voice == Voice::Own),
        is_default_format: globals.is_default_format,
        ..RenderOptions::default()
    };
    let text = render(reply, format, render_options)?;
    write(&text)
}

/// Runs the program; the first argument is its name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let voice = Voice::of(&args);
    // On a terminal, progress bars and a summary replace the info log.
    let quiet = progress::is_shown(voice);
    let level = if quiet { Level::Warn } else { Level::Info };
    tool::start(level, telemetry::Format::Console, tool::CLIENT);

    let outcome = run(voice, &args);
    if outcome.is_err() {
        kv_runtime::interrupt::exit_if_arrived();
    }

    let in_use = matches!(&outcome, Err(failure) if failure.exit == Exit::InUse);
    if in_use && voice == Voice::Etcd {
        // etcdutl panics if the files are in use. Print its panic line before the reason.
        kv_cmdline::remark("panic: failed to open database");
    }
    kv_cmdline::end(voice, outcome)
}

fn run(voice: Voice, args: &[OsString]) -> Result<(), Failure> {
    let root = voice.name(Utl::command(), "kv utl");
    let line = parse::parse(&root, args)?;
    let check = |line: &Line<'_>| {
        hashkv::check(line)?;
        parse::check_required(line)?;
        parse::check_extra_words(line)
    };
    let Some(utl) = driver::read::<Utl>(&line, check)? else {
        return Ok(());
    };

    let mut globals = utl.globals;
    globals.voice = voice;
    globals.is_default_format = !line.flags.contains_key("write-out");
    match utl.command {
        Command::Defrag(command) => command.run(&globals),
        Command::Export(command) => command.run(&globals),
        Command::Hashkv(command) => command.run(&globals),
        Command::Migrate(command) => command.run(&globals),
        Command::Salvage(command) => command.run(&globals),
        Command::Snapshot(command) => command.run(&globals),
        Command::Version => print_version("etcdutl", globals.reporter()),
    }
}
