//! `downgrade`: prepares the cluster for servers of the previous version.

use std::ffi::{OsStr, OsString};

use clap::{Args, Subcommand};
use kv_api::etcdserverpb::DowngradeRequest;
use kv_api::etcdserverpb::downgrade_request::DowngradeAction;
use kv_cmdline::Failure;
use kv_context::Context;

use crate::done::Summary;

/// Prepare the cluster for an older version
#[derive(Debug, Args)]
pub(crate) struct Downgrade {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check that the cluster can move to a version, such as 3.6; change nothing
    #[command(override_usage = "validate <TARGET_VERSION>")]
    Validate { target: OsString },
    /// Lower the cluster version by one minor version, such as to 3.6
    ///
    /// This replaces no program. Restart each member with the older version afterwards.
    #[command(override_usage = "enable <TARGET_VERSION>")]
    Enable { target: OsString },
    /// Stop a downgrade that is not complete yet
    #[command(override_usage = "cancel")]
    Cancel,
}

impl Downgrade {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let (name, action, version) = match self.command {
            Command::Validate { target } => {
                ("validate", DowngradeAction::Validate, version(&target)?)
            }
            Command::Enable { target } => ("enable", DowngradeAction::Enable, version(&target)?),
            Command::Cancel => ("cancel", DowngradeAction::Cancel, String::new()),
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

fn version(version: &OsStr) -> Result<String, Failure> {
    if version.is_empty() {
        return Err(Failure::args("target version not provided"));
    }
    Ok(version.to_string_lossy().into_owned())
}
