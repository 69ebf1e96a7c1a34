//! `options`: lists the global flags.

use clap::Args;
use kv_cmdline::{Failure, help};
use kv_context::Context;

/// List the flags that every command accepts
#[derive(Debug, Args)]
#[command(override_usage = "options")]
pub(crate) struct Options;

impl Options {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        context.write(help::options(&crate::program(context.voice)).as_bytes())
    }
}
