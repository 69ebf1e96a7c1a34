//! `auth`: enables or disables authentication, and shows its status.

use clap::{Args, Subcommand};
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest,
    AuthUserGrantRoleRequest,
};
use kv_cmdline::{Failure, Voice};
use kv_context::Context;
use serde_json::json;

use crate::done::Summary;

/// Turn permission checks on or off
#[derive(Debug, Args)]
pub(crate) struct Auth {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Let every client do everything; users and roles are kept
    #[command(override_usage = "disable")]
    Disable,
    /// Require a login, and check permissions
    ///
    /// Create the user root first. Clients without credentials are rejected from then on, and so are those whose
    /// certificate names no existing user.
    #[command(override_usage = "enable")]
    Enable,
    /// Show whether clients must log in
    #[command(override_usage = "status")]
    Status,
}

impl Auth {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let auth = context.client().await?.auth();
        match self.command {
            Command::Enable => {
                enable(&auth).await?;
                let tls = context.settings()?.config.dialer.tls_options().clone();
                if context.voice == Voice::Own && !tls.is_empty() {
                    kv_cmdline::remark(
                        "Warning: a client without a password now acts as the user that its certificate names, and is \
                         denied unless that user exists and has a role.",
                    );
                }
                context
                    .reporter()
                    .result("Authentication Enabled", json!({ "enabled": true }))
            }
            Command::Disable => {
                auth.disable(AuthDisableRequest {}).await?;
                context
                    .reporter()
                    .result("Authentication Disabled", json!({ "enabled": false }))
            }
            Command::Status => {
                let status = auth.status(AuthStatusRequest {}).await?;
                let lines = [
                    format!("Authentication Status: {}", status.enabled),
                    format!("AuthRevision: {}", status.auth_revision),
                ];
                context.print(&Summary::new(lines, "AuthStatusResponse", status))
            }
        }
    }
}

/// Enables authentication. If the root user lacks the root role, creates and grants that role first.
async fn enable(auth: &kv_client::Auth) -> kv_client::Result<()> {
    loop {
        match auth.enable(AuthEnableRequest {}).await {
            Ok(_) => return Ok(()),
            Err(error) if error.is(ApiError::RootRoleNotExist) => {
                let root = || "root".to_string();
                auth.role_add(AuthRoleAddRequest { name: root() }).await?;
                let grant = AuthUserGrantRoleRequest {
                    user: root(),
                    role: root(),
                };
                auth.user_grant_role(grant).await?;
            }
            Err(error) => return Err(error),
        }
    }
}
