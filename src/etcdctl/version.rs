//! The commands `version`, `options`, `completion` and `help`.

use std::ffi::OsString;

use clap::Args;

use crate::cli::about;
use crate::cli::about::API_VERSION;
use crate::cli::about::VERSION;
use crate::cli::failure::Failure;
use crate::cli::help;
use crate::cli::voice::Voice;
use crate::etcdctl;
use crate::etcdctl::context::Context;

/// Prints the version of etcdctl
#[derive(Debug, Args)]
#[command(override_usage = "version")]
pub struct Version;

impl Version {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let name = match context.voice {
            Voice::Etcd => "etcdctl",
            Voice::Own => "kv ctl",
        };
        context.line(format_args!("{name} version: {VERSION}"))?;
        context.line(format_args!("API version: {API_VERSION}"))
    }
}

/// Show the global command-line flags
#[derive(Debug, Args)]
#[command(override_usage = "options")]
pub struct Options;

impl Options {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        context.write(help::options(&etcdctl::program(context.voice)).as_bytes())
    }
}

/// Help about any command
#[derive(Debug, Args)]
#[command(override_usage = "help [command]")]
pub struct Help {
    #[arg(value_name = "command")]
    words: Vec<OsString>,
}

impl Help {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        context.write(about::help_about(&etcdctl::program(context.voice), &self.words).as_bytes())
    }
}

/// Generate completion script
#[derive(Debug, Args)]
#[command(override_usage = "completion [bash|zsh|fish|powershell]")]
pub struct Completion {
    #[arg(value_name = "shell")]
    words: Vec<OsString>,
}

impl Completion {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let program = match context.voice {
            Voice::Etcd => "etcdctl",
            Voice::Own => "kv",
        };
        context.write(about::script(program, &self.words).as_bytes())
    }
}
