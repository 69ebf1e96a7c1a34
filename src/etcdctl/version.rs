//! `version`: prints the versions of the program and of its API.

use clap::Args;

use crate::cli::about::API_VERSION;
use crate::cli::about::VERSION;
use crate::cli::failure::Failure;
use crate::cli::voice::Voice;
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
