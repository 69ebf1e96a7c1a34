//! `kv bench`: a load generator.
//!
//! Invoked as `benchmark`, it has the flags and the report of etcd's tool. Invoked as `kv bench`, a rate limit creates
//! an open loop: each latency counts from the time at which the request was due. This avoids coordinated omission,
//! where a stalled server delays the requests that would show the stall. `kv bench` also reports the members' resource
//! usage.
//!
//! | | |
//! |---|---|
//! | [`flags`] | the flags that all loads share |
//! | [`load`] [`pacer`] [`keys`] | schedule the requests and choose their keys |
//! | [`recorder`] [`cost`] | measure latencies, and the members' resource usage |
//! | [`report`] | prints the results |
//! | the others | one load each |

mod cost;
mod flags;
mod keys;
mod lease;
mod load;
mod mixed;
mod mvcc;
mod pacer;
mod put;
mod range;
mod recorder;
mod report;
mod stm;
mod txn;
mod watch;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use kv_cmdline::parse::Line;
use kv_cmdline::{Exit, Failure, Voice, about, driver, help, parse};
use kv_context::Context;
use kv_runtime::{interrupt, task};
use tokio::runtime::Builder;

use self::flags::Global;
use self::report::Outcome;

/// The client sends no larger request.
const MAX_BYTES: usize = 2 << 20;

/// Measure the performance of a cluster
#[derive(Parser)]
#[command(name = "benchmark", long_about = None, disable_help_subcommand = true)]
#[command(subcommands = about::commands())]
pub(crate) struct Bench {
    #[command(flatten)]
    global: Global,
    #[command(flatten)]
    mixed: mixed::Mixed,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    Put(put::Put),
    Range(range::Range),
    TxnPut(txn::TxnPut),
    TxnMixed(txn::TxnMixed),
    Stm(stm::Stm),
    Watch(watch::Watch),
    WatchLatency(watch::WatchLatency),
    WatchGet(watch::WatchGet),
    LeaseKeepalive(lease::LeaseKeepalive),
    Mvcc(mvcc::Mvcc),
    #[command(skip)]
    Mixed(mixed::Mixed),
}

/// The command definition, for help, completions and the manual page.
pub fn command() -> clap::Command {
    program(Voice::Own)
}

/// The command definition under the name it was invoked with. Only `kv bench` reads `ETCDCTL_*` variables.
pub fn program(voice: Voice) -> clap::Command {
    let program = voice.name(Bench::command(), "kv bench");
    if voice == Voice::Etcd {
        return program;
    }

    let program = program.about(
        "Measure the performance of a cluster\n\n\
         Without a command, it sends a mix of requests: see --mix.",
    );
    let program = program.mut_arg("clients", |flag| {
        flag.help("Run this many clients, each with one request at a time; 0 means one for each connection")
            .default_value("0")
    });

    let variables = [
        ("endpoints", "ETCDCTL_ENDPOINTS"),
        ("user", "ETCDCTL_USER"),
        ("cacert", "ETCDCTL_CACERT"),
        ("cluster_key_file", "ETCDCTL_CLUSTER_KEY_FILE"),
        ("cert", "ETCDCTL_CERT"),
        ("certificate-key", "ETCDCTL_KEY"),
    ];
    let with = |program: clap::Command, (flag, name): (&'static str, &'static str)| {
        program.mut_arg(flag, |flag| flag.env(name).hide_env(true))
    };
    variables.into_iter().fold(program, with)
}

/// Runs the load that the command line selects. The first argument is the program's name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let voice = Voice::of(&args);
    let root = program(voice);
    let mut line = match parse::parse(&root, &args) {
        Ok(line) => line,
        Err(failure) => return usage_error(voice, &failure),
    };

    // Flags without a command select the mixed load.
    let has_only_flags = line.path.len() == 1 && !line.flags.is_empty();
    if voice == Voice::Own && has_only_flags {
        line.lacks_command = false;
    }

    let flags = Context::new(voice, &line).connection_flags();
    let outcome = run(voice, &line, &flags);
    end(
        voice,
        outcome.map_err(|failure| failure.with_connection_flags(flags)),
    )
}

/// Reports a usage error. etcd's tool prints it twice and exits with 255.
fn usage_error(voice: Voice, failure: &Failure) -> ExitCode {
    kv_cmdline::print_error(voice, failure);
    if voice == Voice::Own {
        return ExitCode::from(failure.exit.code());
    }
    kv_cmdline::eprint(&format!("{}\n", failure.text()));
    ExitCode::from(255)
}

/// Reports an error that occurred after parsing. etcd's tool prints only the message, without a prefix.
fn end(voice: Voice, outcome: Result<(), Failure>) -> ExitCode {
    match outcome {
        Err(failure) if voice == Voice::Etcd && failure.exit != Exit::Signal => {
            kv_cmdline::eprint(&format!("{}{}\n", failure.text(), failure.usage));
            ExitCode::FAILURE
        }
        outcome => kv_cmdline::end(voice, outcome),
    }
}

fn run(voice: Voice, line: &Line<'_>, connection_flags: &str) -> Result<(), Failure> {
    if voice == Voice::Etcd && line.shows_help() {
        // Unlike etcdutl, etcd's tool begins its help with the command's description.
        let about = line.command().get_about().cloned().unwrap_or_default();
        kv_cmdline::write(format!("{about}\n\n").as_bytes())?;
    }

    let takes_none = voice == Voice::Own && line.command().get_positionals().next().is_none();
    let check = |line: &Line<'_>| match line.words.first() {
        // The argument is probably an endpoint, and ignoring it would send the load to the wrong server.
        Some(word) if takes_none => Err(parse::usage_error(
            line,
            format!("unexpected argument {word:?}"),
        )),
        _ => Ok(()),
    };
    let Some(bench) = driver::read::<Bench>(line, check)? else {
        return Ok(());
    };

    if voice == Voice::Own {
        check_sizes(line)?;
    }

    let mut global = bench.global;
    global.voice = voice;
    if voice == Voice::Own && global.clients == 0 {
        global.clients = global.conns;
    }
    let command = bench.command.unwrap_or(Command::Mixed(bench.mixed));
    global.complete()?;

    let runtime = command.runtime().enable_all().build()?;
    let outcome = task::run(&runtime, command.run(&global));

    // Add the usage text to errors about arguments.
    let outcome = outcome.map_err(|failure| match failure.exit {
        Exit::BadArgs if voice == Voice::Etcd => Failure {
            message: None,
            usage: format!("{}<nil>", help::usage(&line.path)),
            ..failure
        },
        Exit::BadArgs => Failure {
            cause: failure.cause,
            ..parse::usage_error(line, failure.message.unwrap_or_default())
        },
        _ => failure,
    });

    let outcome = match outcome {
        Err(failure) if voice == Voice::Own && global.has_connected.get() => {
            Outcome::unprepared(failure)
        }
        outcome => outcome?,
    };
    outcome.print(&global)?;
    report::print_deletion(&global, connection_flags);
    match outcome.failure {
        Some(failure) if interrupt::has_arrived() => Err(Failure::new(Exit::Signal, failure)),
        None if interrupt::has_arrived() => Err(Failure::reported(Exit::Signal)),
        failure => failure.map_or(Ok(()), Err),
    }
}

/// Rejects keys and values that no request can carry. Creating them could exhaust the memory.
fn check_sizes(line: &Line<'_>) -> Result<(), Failure> {
    for flag in ["key-size", "val-size"] {
        let is_valid = |value: &OsString| {
            value
                .to_string_lossy()
                .parse()
                .is_ok_and(|bytes: usize| bytes <= MAX_BYTES)
        };
        if !line.flags.get(flag).into_iter().flatten().all(is_valid) {
            return Err(format!(
                "invalid --{flag}: expected a size from 0 to 2MiB, such as 256 or 1KiB"
            )
            .into());
        }
    }
    Ok(())
}

impl Command {
    /// Builds a runtime with one thread, to leave the other cores to the server. Watch loads get two threads: receiving
    /// events costs more than sending them, so a single thread would be the bottleneck.
    fn runtime(&self) -> Builder {
        match self {
            Command::Watch(_) | Command::WatchLatency(_) | Command::WatchGet(_) => {
                let mut builder = Builder::new_multi_thread();
                builder.worker_threads(2);
                builder
            }
            _ => Builder::new_current_thread(),
        }
    }

    async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        match self {
            Command::Put(load) => load.run(global).await,
            Command::Range(load) => load.run(global).await,
            Command::TxnPut(load) => load.run(global).await,
            Command::TxnMixed(load) => load.run(global).await,
            Command::Stm(load) => load.run(global).await,
            Command::Watch(load) => load.run(global).await,
            Command::WatchLatency(load) => load.run(global).await,
            Command::WatchGet(load) => load.run(global).await,
            Command::LeaseKeepalive(load) => load.run(global).await,
            Command::Mvcc(load) => load.run(global),
            Command::Mixed(load) => load.run(global).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_argument_is_distinct_from_the_key_flag() {
        let root = program(Voice::Own);
        let typed = ["kv", "range", "a", "--cert=b", "--key=c"].map(OsString::from);
        let line = parse::parse(&root, &typed).expect("good words");
        assert_eq!(line.words, ["a"]);
        assert_eq!(line.flags["key"], ["c"]);
        let matches = root.clone().try_get_matches_from(line.normal());
        matches.unwrap_or_else(|error| panic!("{error}"));
    }

    #[test]
    fn clap_definitions_are_valid() {
        Bench::command().debug_assert();
    }

    #[test]
    fn etcd_benchmark_rejects_kv_only_flags() {
        let typed = ["benchmark", "put", "--zipf=1"].map(OsString::from);
        let root = program(Voice::Etcd);
        let refusal = parse::parse(&root, &typed).expect_err("a refusal");
        assert_eq!(refusal.message.as_deref(), Some("unknown flag: --zipf"));
    }
}
