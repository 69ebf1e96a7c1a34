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

use clap::CommandFactory;
use clap::FromArgMatches;
use clap::Parser;
use clap::Subcommand;
use tokio::runtime::Builder;

use self::flags::Global;
use self::report::Outcome;
use kv_cli::about;
use kv_cli::failure::Exit;
use kv_cli::failure::Failure;
use kv_cli::help;
use kv_cli::parse;
use kv_cli::parse::Line;
use kv_cli::voice::Voice;
use kv_runtime::task;

/// A low-level benchmark tool for etcd3
#[derive(Parser)]
#[command(name = "benchmark", long_about = None, disable_help_subcommand = true)]
pub struct Bench {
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
    /// Generate the autocompletion script for the specified shell
    #[command(override_usage = "completion [bash|zsh|fish|powershell]")]
    Completion {
        #[arg(value_name = "shell")]
        words: Vec<OsString>,
    },
    /// Help about any command
    #[command(override_usage = "help [command]")]
    Help {
        #[arg(value_name = "command")]
        words: Vec<OsString>,
    },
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
        flag.help("Total number of gRPC clients (default: one for each connection)")
            .default_value("0")
    });
    let variables = [
        ("endpoints", "ETCDCTL_ENDPOINTS"),
        ("user", "ETCDCTL_USER"),
        ("cacert", "ETCDCTL_CACERT"),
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
    let line = match parse::parse(&root, &args) {
        Ok(line) => line,
        Err(failure) => return usage_error(voice, &failure),
    };
    end(voice, run(voice, &root, &line))
}

/// Reports a usage error. etcd's tool prints it twice and exits with 255.
fn usage_error(voice: Voice, failure: &Failure) -> ExitCode {
    kv_cli::print_error(voice, failure);
    if voice == Voice::Own {
        return ExitCode::from(failure.exit.code());
    }
    let message = failure.message.as_deref().unwrap_or_default();
    kv_cli::eprint(&format!("{message}\n"));
    ExitCode::from(255)
}

/// Reports an error that occurred after parsing. etcd's tool prints only the message, without a prefix.
fn end(voice: Voice, outcome: Result<(), Failure>) -> ExitCode {
    match outcome {
        Err(failure) if voice == Voice::Etcd => {
            let message = failure.message.unwrap_or_default();
            kv_cli::eprint(&format!("{message}{}\n", failure.advice));
            ExitCode::FAILURE
        }
        outcome => kv_cli::end(voice, outcome),
    }
}

fn run(voice: Voice, root: &clap::Command, line: &Line<'_>) -> Result<(), Failure> {
    // Flags without a command select the mixed load.
    let is_mixed = voice == Voice::Own && line.path.len() == 1 && !line.flags.is_empty();
    if line.wants_help() || (line.command().has_subcommands() && !is_mixed) {
        return kv_cli::write(describe(line).as_bytes());
    }
    about::check_completion(line)?;
    if let Some(word) = line.words.first()
        && voice == Voice::Own
        && line.command().get_positionals().next().is_none()
    {
        // Reject an unexpected argument. It is probably an endpoint, and ignoring it would send the load to the wrong
        // server.
        let word = word.to_string_lossy();
        return Err(parse::usage_error(
            line,
            format!("unexpected argument {word:?}"),
        ));
    }
    // `kv_cli::parse` has already accepted this command line. If clap rejects it, `kv_cli::parse` lacks one of clap's rules.
    let matches = root.clone().try_get_matches_from(line.normal());
    let bench = matches.and_then(|matches| Bench::from_arg_matches(&matches));
    let bench = bench.map_err(|error| Failure::error(error.to_string().trim_end()))?;
    let mut global = bench.global;
    global.voice = voice;
    if voice == Voice::Own && global.clients == 0 {
        global.clients = global.conns;
    }
    let command = bench.command.unwrap_or(Command::Mixed(bench.mixed));
    match &command {
        Command::Completion { words } => {
            let program = match voice {
                Voice::Etcd => "benchmark",
                Voice::Own => "kv",
            };
            return kv_cli::write(about::script(program, words).as_bytes());
        }
        Command::Help { words } => return kv_cli::write(about::help_about(root, words).as_bytes()),
        _ => global.complete()?,
    }
    let runtime = command.runtime().enable_all().build();
    let runtime = runtime.map_err(Failure::error)?;
    let outcome = task::run(&runtime, command.run(&global));
    // Add the usage text to errors about arguments.
    let outcome = outcome.map_err(|failure| match failure.exit {
        Exit::BadArgs if voice == Voice::Etcd => Failure {
            message: None,
            advice: format!("{}<nil>", help::usage(&line.path)),
            ..failure
        },
        Exit::BadArgs => parse::usage_error(line, failure.message.unwrap_or_default()),
        _ => failure,
    });
    outcome?.print(&global)
}

/// Returns a command's description and help text.
fn describe(line: &Line<'_>) -> String {
    if Voice::of_program(line.path[0]) == Voice::Own {
        return help::help(&line.path);
    }
    let about = line.command().get_about();
    let about = about.map(ToString::to_string).unwrap_or_default();
    format!("{about}\n\n{}", help::help(&line.path))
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
            // The caller has already handled `completion` and `help`.
            Command::Completion { .. } | Command::Help { .. } => Ok(Outcome::default()),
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
