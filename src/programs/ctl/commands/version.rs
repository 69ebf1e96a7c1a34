//! `version`: prints the versions of the program and of its API.

use clap::Args;
use kv_cmdline::{Failure, Voice};
use kv_context::Context;
use kv_output::print_version;

/// Print the release and the API that this client is compatible with
#[derive(Debug, Args)]
#[command(override_usage = "version")]
pub(crate) struct Version;

impl Version {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let name = match context.voice {
            Voice::Etcd => "etcdctl",
            Voice::Own => "kv ctl",
        };
        print_version(name, context.reporter())
    }
}
