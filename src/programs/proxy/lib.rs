//! `kv proxy`: serves many clients with few requests to the cluster.
//!
//! A proxy has no state to lose, so any number can run side by side. It forwards calls unchanged, with the caller's
//! token. It combines watches of the same range into one watch, and lease renewals into one stream. Only clients with
//! the same token share a watch, because the cluster checks permissions by token.
//!
//! | | |
//! |---|---|
//! | [`mod@command`] | flags of `kv proxy`, `etcd grpc-proxy` and `etcd gateway` |
//! | [`start`] | startup and shutdown |
//! | [`front`] | routes each call |
//! | [`watch`] | combines watches of the same range |
//! | [`renewals`] | combines lease renewals into one stream |
//! | [`namespaced`] | adds the `--namespace` prefix to keys |
//! | [`registry`] | registers the proxy and lists all proxies |
//! | [`pages`] | health and metrics |
//! | [`discovery`] | finds the cluster's endpoints in DNS |
//! | [`gateway`] | forwards TCP connections instead of calls |

mod body;
mod browsers;
mod caller;
mod command;
mod discovery;
mod front;
mod gateway;
mod namespaced;
mod pages;
mod registry;
mod renewals;
mod start;
mod watch;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::CommandFactory;
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Failure, Voice};
use kv_runtime::telemetry;

use self::command::Program;

/// The command definition of `kv proxy`, for help, completions and the manual page.
pub fn command() -> clap::Command {
    command::Kv::command()
}

/// The command definition of `etcd gateway` and `etcd grpc-proxy`.
pub fn command_of_etcd() -> clap::Command {
    command::Etcd::command()
}

/// The subcommands of `etcd` that run this program.
pub const ETCD_NAMES: [&str; 2] = ["gateway", "grpc-proxy"];

/// Runs `kv proxy`; the first argument is the program's name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    run(Voice::of(&args), command::read_kv(&args))
}

/// Runs `etcd gateway` and `etcd grpc-proxy`.
pub fn main_of_etcd(args: Vec<OsString>) -> ExitCode {
    run(Voice::of(&args), command::read_etcd(&args))
}

fn run(voice: Voice, program: Result<Program, Failure>) -> ExitCode {
    telemetry::init();
    if voice == Voice::Own && Terminal::errors().is_some() {
        telemetry::configure_for_terminal();
    }

    let checked = program.and_then(|program| match voice {
        Voice::Own => check_addresses(&program).map(|()| program),
        Voice::Etcd => Ok(program),
    });
    match checked {
        Ok(Program::Proxy(start)) => start::proxy(*start),
        Ok(Program::Gateway(gateway)) => start::gateway(gateway),
        Ok(Program::Nothing) => ExitCode::SUCCESS,
        Err(failure) => kv_cmdline::end(voice, Err(failure)),
    }
}

fn check_addresses(program: &Program) -> Result<(), Failure> {
    let listen = match program {
        Program::Proxy(start) => {
            if start.discovery.discovery_srv.is_empty() {
                kv_cmdline::check_endpoints(&start.endpoints)?;
            }
            &start.listen_addr
        }
        Program::Gateway(gateway) => &gateway.listen_addr,
        Program::Nothing => return Ok(()),
    };

    if listen.contains('/') || listen.parse::<u16>().is_ok() {
        return Err(Failure::error(format!(
            "invalid --listen-addr {listen:?}: expected a host and a port without a scheme, such as 127.0.0.1:23790"
        )));
    }
    Ok(())
}
