//! `version`: prints the versions of the program and of its API.

use clap::Args;
use kv_cmdline::about::{API_VERSION, VERSION};
use kv_cmdline::{Failure, Voice};

use crate::context::Context;

/// Prints the version of etcdctl
#[derive(Debug, Args)]
#[command(override_usage = "version")]
pub(crate) struct Version;

impl Version {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let name = match context.voice {
            Voice::Etcd => "etcdctl",
            Voice::Own => "kv ctl",
        };
        context.line(format_args!("{name} version: {VERSION}"))?;
        context.line(format_args!("API version: {API_VERSION}"))
    }
}
