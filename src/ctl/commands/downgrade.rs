//! `downgrade`: prepares the cluster for servers of the previous version.

use std::ffi::OsString;

use clap::{Args, Subcommand};
use kv_api::etcdserverpb::DowngradeRequest;
use kv_api::etcdserverpb::downgrade_request::DowngradeAction;
use kv_cli::failure::Failure;

use crate::arguments::Arguments;
use crate::context::Context;
use crate::done::Summary;

/// Downgrade related commands
#[derive(Debug, Args)]
pub(crate) struct Downgrade {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Validate downgrade capability before starting downgrade
    #[command(override_usage = "validate <TARGET_VERSION>")]
    Validate(Arguments),
    /// Start a downgrade action to cluster
    #[command(override_usage = "enable <TARGET_VERSION>")]
    Enable(Arguments),
    /// Cancel the ongoing downgrade action to cluster
    #[command(override_usage = "cancel")]
    Cancel(Arguments),
}

impl Downgrade {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let (name, action, version) = match self.command {
            Command::Validate(Arguments { words }) => {
                ("validate", DowngradeAction::Validate, target(&words)?)
            }
            Command::Enable(Arguments { words }) => {
                ("enable", DowngradeAction::Enable, target(&words)?)
            }
            Command::Cancel(_) => ("cancel", DowngradeAction::Cancel, String::new()),
        };
        let request = DowngradeRequest {
            action: action.into(),
            version,
        };
        let maintenance = context.client().await?.maintenance();
        let response = maintenance.downgrade(request).await?;
        let version = &response.version;
        let line = format!("Downgrade {name} success, cluster version {version}");
        context.print(&Summary::new([line], "DowngradeResponse", response))
    }
}

fn target(words: &[OsString]) -> Result<String, Failure> {
    match words {
        [] => Err(Failure::args("TARGET_VERSION not provided")),
        [version] if version.is_empty() => Err(Failure::args("target version not provided")),
        [version] => Ok(version.to_string_lossy().into_owned()),
        _ => Err(Failure::args("too many arguments")),
    }
}
