//! `version`: prints the versions of the program and of its API.

use clap::Args;
use kv_cmdline::about::{API_VERSION, VERSION};
use kv_cmdline::{Failure, Voice};
use serde_json::json;

use crate::context::Context;
use crate::reporter::Reporter;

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

/// Prints the release of etcd that the program `name` replaces. JSON also has kv's own version.
pub fn print_version(name: &str, reporter: Reporter) -> Result<(), Failure> {
    let text = format!("{name} version: {VERSION}\nAPI version: {API_VERSION}");
    let json = json!({ "kv": env!("CARGO_PKG_VERSION"), "etcd": VERSION, "api": API_VERSION });
    reporter.result(text, json)
}
