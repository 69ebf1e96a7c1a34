//! `kv archive`: a continuous backup, from which each revision can be restored.
//!
//! The archiver is a client of kv or etcd. An archive is a set of chains. Each chain is a folder with a snapshot (the
//! base) and the later revisions (the segments):
//!
//! ```text
//! 20261228T180000Z-7f3a9c21/   the start time, and a random number
//!   started                    empty; limits how often a restarting archiver takes a snapshot
//!   base                       the snapshot, as the server sent it
//!   chain.json                 written after the base: its revision, time and SHA-256, the history, the key ID
//!   FIRST-LAST-TIME.changes    a segment: whole revisions, and the checksum of the previous object
//!   verified-TIME.json         the result of a test restore
//! ```
//!
//! No object is ever changed, so there are no locks. An archiver that starts continues the newest chain until it has its
//! own. Another archiver may still write that chain, so segments can overlap.

mod bucket;
mod catalog;
mod codec;
mod feed;
mod metrics;
mod replay;
mod restore;
mod run;
mod s3;
mod segment;
mod status;
#[cfg(test)]
mod tests;
mod verify;
mod watchdog;
mod writer;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::{fmt, io};

use clap::{Args, CommandFactory, Parser, Subcommand};
use kv_cmdline::{Exit, Failure, Voice, driver, parse};
use kv_context::side::Stop;
use kv_context::{Context, Globals};
use kv_interfaces::{Fault, Reason, os_text};
use kv_runtime::interrupt;
use kv_text::units::parse_duration;
use rustix::fs::Mode;

use self::bucket::Bucket;
use self::catalog::Chain;
use self::codec::{Key, Keys};
pub use self::metrics::initial_metrics;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Back up continuously, and restore to any second
///
/// An archive is a directory or s3://bucket/path. Credentials and the endpoint for S3 come from the usual AWS_
/// variables, or from workload identity.
#[derive(Debug, Parser)]
#[command(name = "kv archive", disable_help_subcommand = true)]
struct Program {
    #[command(flatten)]
    globals: Globals,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Run(run::Run),
    Status(status::Status),
    Restore(restore::Restore),
    Verify(verify::Verify),
}

impl Command {
    async fn run(self, context: &mut Context) -> std::result::Result<(), Failure> {
        let reporter = context.reporter();
        match self {
            Command::Run(command) => command.run(context).await,
            Command::Status(command) => command.run(context).await,
            Command::Restore(command) => until_signal(command.run(reporter)).await,
            Command::Verify(command) => until_signal(command.run(reporter)).await,
        }
    }
}

/// Drops `command` after a signal, which removes its temporary files.
async fn until_signal(
    command: impl Future<Output = std::result::Result<(), Failure>>,
) -> std::result::Result<(), Failure> {
    interrupt::defer();
    tokio::select! {
        biased;
        () = interrupt::arrived() => Err(Failure::new(Exit::Interrupted, "interrupted")),
        outcome = command => outcome,
    }
}

/// Returns the clap definitions, for help, completion and the manual page.
pub fn command() -> clap::Command {
    Program::command()
}

/// Runs the program; the first argument is its name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    // The library that stores the objects has no option for their mode, and their directory may be open to others.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    kv_cmdline::end(Voice::Own, run(&args))
}

fn run(args: &[OsString]) -> std::result::Result<(), Failure> {
    let root = command();
    let line = parse::parse(&root, args)?;
    let Some(Program { command, .. }) = driver::read(&line, parse::check_extra_words)? else {
        return Ok(());
    };

    let mut context = Context::new(Voice::Own, &line);
    let outcome = driver::block_on(command.run(&mut context));
    outcome.map_err(|failure| failure.with_connection_flags(context.connection_flags()))
}

// The arguments of the commands that read or write data.
#[derive(Debug, Args)]
struct Location {
    #[arg(value_name = "url")]
    url: String,

    /// File with encryption keys, one in each line: the first encrypts, and all decrypt. To make one: openssl rand -hex 32
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl Location {
    fn open(&self) -> Result<Archive> {
        let keys = self.keys()?;
        let bucket = Bucket::open(&self.url)?;
        Ok(Archive { bucket, keys })
    }

    /// Also creates the directory, unless the key file is invalid.
    fn create(&self) -> Result<Archive> {
        let keys = self.keys()?;
        Bucket::create(&self.url)?;
        let bucket = Bucket::open(&self.url)?;
        Ok(Archive { bucket, keys })
    }

    fn keys(&self) -> Result<Keys> {
        let keys = self.key_file.as_deref().map(Keys::read).transpose()?;
        Ok(keys.unwrap_or_default())
    }
}

/// The objects of an archive, and the keys for them.
struct Archive {
    bucket: Bucket,
    keys: Keys,
}

impl Archive {
    /// Returns the key of `chain`, or `None` if it is not encrypted.
    fn key(&self, chain: &Chain) -> Result<Option<Key>> {
        self.keys.find(&chain.id, chain.manifest.key_id.as_deref())
    }
}

type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
enum Error {
    /// The archive has wrong data, or lacks an object. Another attempt would fail too.
    #[error("{0}")]
    Damaged(String),
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Cluster(#[from] Stop),
    #[error("{}", .0.text)]
    Local(Reason),
    #[error("cannot use a temporary file: {}; free some disk space, or choose another directory", os_text(.0))]
    Scratch(#[from] io::Error),
}

impl Error {
    fn damaged(object: &str, reason: impl fmt::Display) -> Error {
        Error::Damaged(format!("{object} is damaged: {reason}"))
    }

    fn missing(object: &str) -> Error {
        Error::Damaged(format!("{object} is missing"))
    }
}

impl From<Reason> for Error {
    fn from(reason: Reason) -> Error {
        Error::Local(reason)
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Error {
        match fault {
            Fault::Damaged { .. } => Error::Damaged(fault.to_string()),
            _ => Error::Local(fault.into()),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Damaged(text) | Error::Failed(text) => text.into(),
            Error::Cluster(stop) => stop.into(),
            Error::Local(reason) => reason.into(),
            Error::Scratch(ref source) => Reason::os(source).map(|_| error.to_string()).into(),
        }
    }
}

/// The current time in milliseconds since the Unix epoch. All times in an archive have this unit.
fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

/// Returns the time that has passed since `time_ms`, or zero if that is in the future.
fn age(time_ms: i64) -> Duration {
    Duration::from_millis(now_ms().saturating_sub(time_ms).max(0) as u64)
}

/// Formats a time as `--to` accepts it.
fn format_time(time_ms: i64) -> String {
    let time = jiff::Timestamp::from_millisecond(time_ms).unwrap_or_default();
    format!("{time:.3}")
}
