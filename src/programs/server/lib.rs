//! A member: the services and background tasks around a Raft node.
//!
//! It gives etcd's answers, and lets no client exceed its permissions. It starts its components in order, and stops them
//! in reverse order.
//!
//! Imports go one way: `startup`, `http`, `grpc`, `call`, `member`, `config`, `flags`.
//!
//! | step | where |
//! |---|---|
//! | command line and configuration | [`flags`], `config` |
//! | sockets, membership, the Raft node, shutdown | `startup`, [`discovery`] |
//! | services for clients and peers | `grpc`, `http`, the watch `hub` |
//! | requests to other members | `peer_dialer`, `member_list` |
//! | authentication | `call`, `logins`, `tls` |
//! | the log of administrative changes and denied requests | `audit` |
//! | the flow of each call | `call`, `priority` |
//! | leases, compaction and checks in the background | `member::tasks` |
//! | shared by all of these | `member`, `traces` |
//! | `--proxy on`, which starts no member | `v2_proxy` |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod audit;
mod call;
mod config;
pub mod discovery;
pub mod flags;
mod grpc;
mod http;
mod hub;
mod logins;
mod member;
mod member_list;
mod peer_dialer;
mod priority;
mod startup;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tls;
mod traces;
mod v2_proxy;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use kv_api::release::{ARCH, VERSION};
use kv_cmdline::{Failure, Voice};
use kv_interfaces::{Reason, reason};
use kv_net::rpc::body;
use kv_runtime::threads::Threads;
use kv_runtime::{task, telemetry, threads};
use tracing::{error, warn};

pub use self::config::{Config, config_file};
use self::flags::UsageError;
use self::member::tasks;
use crate::startup::configure::{ConfigError, Configured, configure, log_command_line};

const OK: u8 = 0;
const REFUSED: u8 = 1;
const MISUSED: u8 = 2;

/// Runs the server. `args` is the command line, including the program name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    telemetry::init();
    let voice = Voice::of(&args);
    #[expect(clippy::disallowed_methods, reason = "nothing is printed here")]
    let is_interactive = voice == Voice::Own && std::io::stderr().is_terminal();
    if is_interactive {
        telemetry::configure_for_terminal();
    }

    kv_runtime::os::use_small_pages();
    kv_net::raise_file_limit();
    report_panics();

    if let Some(word) = args.iter().find(|word| word.to_str().is_none()) {
        return refuse(reason!("the argument {word:?} is not valid UTF-8"));
    }
    let words = args.iter().skip(1).map(|word| word.to_string_lossy());
    let words: Vec<String> = words.map(|word| word.into_owned()).collect();
    let environment = startup::configure::environment();

    let request = match voice {
        Voice::Etcd => flags::parse(&words),
        Voice::Own => flags::parse_with_port(&words, &environment),
    };
    let typed = match request {
        Ok(flags::Request::Run(typed)) => *typed,
        Ok(flags::Request::Version) => {
            kv_cmdline::show(&version_text());
            return ExitCode::from(OK);
        }
        Ok(flags::Request::Help) if voice == Voice::Own => {
            kv_cmdline::show(&flags::own_help());
            return ExitCode::from(OK);
        }
        Ok(flags::Request::ShortHelp) if voice == Voice::Own => {
            kv_cmdline::show(&kv_cmdline::help::present(flags::SHORT_HELP));
            return ExitCode::from(OK);
        }
        Ok(flags::Request::Help | flags::Request::ShortHelp) => {
            kv_cmdline::eprint(flags::USAGE);
            kv_cmdline::show(&flags::help());
            return ExitCode::from(OK);
        }
        Err(UsageError::Syntax(message)) => {
            match voice {
                Voice::Etcd => kv_cmdline::eprint(&format!("{}\n{}", message.text, flags::USAGE)),
                Voice::Own => {
                    let usage = "Run `kv server --help` for a list of flags.\n".into();
                    kv_cmdline::print_error(voice, &Failure::error(message).with_usage(usage));
                }
            }
            return ExitCode::from(MISUSED);
        }
        Err(UsageError::Stray(message)) => {
            log_command_line();
            return refuse(message);
        }
    };

    match configure(voice, typed, environment, is_interactive) {
        Ok(configured) => run(voice, configured),
        Err(ConfigError::DataDir(fault)) => fail(voice, fault.into()),
        Err(ConfigError::Flags(reason)) => refuse(reason),
        Err(ConfigError::Level(reason)) => {
            kv_cmdline::eprint(&format!("panic: {reason}\n"));
            ExitCode::from(MISUSED)
        }
        Err(ConfigError::Shadowed(name)) => {
            error!(
                target: telemetry::FATAL,
                { "environment-variable" = name },
                "conflicting environment variable is shadowed by corresponding command-line flag (either unset environment variable or disable flag))"
            );
            ExitCode::from(REFUSED)
        }
    }
}

/// Installs a panic hook that names the task and flushes the log. A panic is a crash, and never starts a repair.
fn report_panics() {
    let otherwise = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if let Some(task) = task::name() {
            error!(task, "a background task panicked; this is a bug in kv");
        }
        telemetry::flush();
        otherwise(panic);
    }));
}

fn version_text() -> String {
    format!(
        "etcd Version: {VERSION}\nGit SHA: kv-{}\nGo Version: none (Rust)\nGo OS/Arch: {}/{ARCH}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::OS
    )
}

fn refuse(reason: Reason) -> ExitCode {
    if telemetry::is_plain() {
        return kv_cmdline::end(Voice::Own, Err(reason.into()));
    }
    warn!(target: telemetry::REASON, { error = reason.text }, "failed to verify flags");
    ExitCode::from(REFUSED)
}

/// Runs a configured server. This thread becomes its main thread: see `foundations/runtime/threads.rs`.
fn run(voice: Voice, configured: Configured) -> ExitCode {
    let connection_threads = configured.config.connection_threads();
    let started = threads::runtime().and_then(|runtime| {
        let threads = Threads::start(runtime.handle().clone(), connection_threads)?;
        Ok((runtime, threads))
    });
    let (runtime, threads) = match started {
        Ok(started) => started,
        Err(error) => return fail(voice, reason!("cannot start the threads: {error}")),
    };

    let ended = task::run(&runtime, startup::run(configured, threads));
    // Wait at most one second for storage calls that are still running: no request needs their results.
    runtime.shutdown_timeout(Duration::from_secs(1));
    telemetry::flush();

    match ended {
        Ok(ending) => ending.end_process(),
        Err(fault) => fail(voice, fault.into()),
    }
}

fn fail(voice: Voice, reason: Reason) -> ExitCode {
    if telemetry::is_plain() {
        return kv_cmdline::end(Voice::Own, Err(reason.into()));
    }

    let message = match voice {
        // etcd logs "discovery failed" for a failed start, even if discovery was not used.
        Voice::Etcd => "discovery failed",
        Voice::Own => "cannot start",
    };
    error!(target: telemetry::FATAL, { error = reason.text }, "{message}");
    ExitCode::from(REFUSED)
}
