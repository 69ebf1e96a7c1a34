//! The commands that describe the program: `options`, `help` and `completion`.

use std::ffi::OsString;

use clap::Args;

use crate::context::Context;
use kv_cli::about;
use kv_cli::failure::Failure;
use kv_cli::help;
use kv_cli::voice::Voice;

/// Show the global command-line flags
#[derive(Debug, Args)]
#[command(override_usage = "options")]
pub struct Options;

impl Options {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        context.write(help::options(&crate::program(context.voice)).as_bytes())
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
        context.write(about::help_about(&crate::program(context.voice), &self.words).as_bytes())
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
