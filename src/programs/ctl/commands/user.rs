//! `user`: manages users, their passwords and their roles.

use std::io::BufRead;

use clap::{Args, Subcommand};
use futures_util::{StreamExt, stream};
use kv_api::authpb::UserAddOptions;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::*;
use kv_cmdline::{Column, Failure, Table};
use kv_context::Context;
use kv_output::CONCURRENT_REQUESTS;

use crate::arguments::text;
use crate::commands::role::{Granted, roles_table};
use crate::done::{Done, Summary};

const COLUMNS: [Column; 2] = [Column::Name("USER"), Column::Text("ROLES")];

/// Manage users and their passwords
#[derive(Debug, Args)]
pub(crate) struct User {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a user, who can access no key until it gets a role
    #[command(override_usage = "add <user name or user:password> [options]")]
    Add(Add),
    /// Delete a user; the keys that it wrote stay
    #[command(override_usage = "delete <user name>")]
    Delete {
        #[arg(value_parser = text())]
        name: String,
    },
    /// Show the roles of a user
    #[command(override_usage = "get <user name> [options]")]
    Get(Get),
    /// List the users
    #[command(override_usage = "list")]
    List,
    /// Set a new password; the user's clients must log in again
    #[command(override_usage = "passwd <user name> [options]")]
    Passwd(Passwd),
    /// Give a user the permissions of a role
    #[command(override_usage = "grant-role <user name> <role name>")]
    GrantRole(UserRole),
    /// Take a role from a user
    #[command(override_usage = "revoke-role <user name> <role name>")]
    RevokeRole(UserRole),
}

#[derive(Debug, Args)]
struct UserRole {
    #[arg(value_parser = text())]
    name: String,
    #[arg(value_parser = text())]
    role: String,
}

#[derive(Debug, Args)]
struct Add {
    #[arg(value_parser = text())]
    name: String,

    /// Ask for the password; if false, read it from standard input
    #[arg(long, value_name = "BOOL", default_value = "true", default_missing_value = "true", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set)]
    interactive: bool,

    /// Set this password instead of asking; other local users can see a command line
    #[arg(long, value_name = "PASSWORD", default_value = "")]
    new_user_password: String,

    /// Allow only a client certificate whose common name is the user's name
    #[arg(long)]
    no_password: bool,
}

#[derive(Debug, Args)]
struct Get {
    #[arg(value_parser = text())]
    name: String,

    /// Also show which keys each role may read and write
    #[arg(long)]
    detail: bool,
}

#[derive(Debug, Args)]
struct Passwd {
    #[arg(value_parser = text())]
    name: String,

    /// Ask for the password; if false, read it from standard input
    #[arg(long, value_name = "BOOL", default_value = "true", default_missing_value = "true", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set)]
    interactive: bool,
}

impl User {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        match self.command {
            Command::Add(command) => command.run(context).await,
            Command::Delete { name } => {
                let auth = context.client_without_timeout().await?.auth();
                let request = AuthUserDeleteRequest { name: name.clone() };
                let response = auth.user_delete(request).await?;
                let sentence = format!("User {name} deleted");
                context.print(&Done::new(sentence, response.header))
            }
            Command::Get(command) => command.run(context).await,
            Command::List => {
                let auth = context.client_without_timeout().await?.auth();
                let response = auth.user_list(AuthUserListRequest {}).await?;
                let users = response.users.clone();
                match context.table_style()? {
                    Some(style) => style.print(&mut users_table(&auth, users).await?),
                    None => context.print(&Summary::new(users, "AuthUserListResponse", response)),
                }
            }
            Command::Passwd(command) => command.run(context).await,
            Command::GrantRole(UserRole { name: user, role }) => {
                let sentence = format!("Role {role} is granted to user {user}");
                let auth = context.client_without_timeout().await?.auth();
                let response = auth
                    .user_grant_role(AuthUserGrantRoleRequest { user, role })
                    .await?;
                context.print(&Done::new(sentence, response.header))
            }
            Command::RevokeRole(UserRole { name, role }) => {
                let sentence = format!("Role {role} is revoked from user {name}");
                let auth = context.client_without_timeout().await?.auth();
                let request = AuthUserRevokeRoleRequest { name, role };
                let response = auth.user_revoke_role(request).await?;
                context.print(&Done::new(sentence, response.header))
            }
        }
    }
}

/// Reads the users, and returns the table of their roles. It omits a user that was deleted meanwhile.
async fn users_table(auth: &::kv_client::Auth, users: Vec<String>) -> Result<Table, Failure> {
    let requests = stream::iter(users).map(async |name| {
        let request = AuthUserGetRequest { name: name.clone() };
        (name, auth.user_get(request).await)
    });
    let mut answers = requests.buffered(CONCURRENT_REQUESTS);

    let mut table = Table::new(&COLUMNS);
    while let Some((name, answer)) = answers.next().await {
        match answer {
            Err(error) if error.is(ApiError::UserNotFound) => {}
            answer => add_row(&mut table, &name, &answer?.roles),
        }
    }
    Ok(table)
}

fn add_row(table: &mut Table, user: &str, roles: &[String]) {
    table.text(user);
    table.text(&roles.join(", "));
}

impl Add {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let word = self.name;
        let (name, given) = match word.split_once(':') {
            _ if self.no_password => (&word[..], Some(String::new())),
            _ if !self.new_user_password.is_empty() => (&word[..], Some(self.new_user_password)),
            Some((name, password)) => (name, Some(password.into())),
            None => (&word[..], None),
        };
        // Reject an empty user name here only in the form `:password`. The server rejects it in all other forms.
        if name.is_empty() && word.starts_with(':') {
            return Err(Failure::args("empty user name is not allowed"));
        }

        let auth = context.client_without_timeout().await?.auth();
        let password = match given {
            Some(password) => password,
            None => new_password(name, self.interactive, context)?,
        };

        let request = AuthUserAddRequest {
            name: name.into(),
            password,
            options: Some(UserAddOptions {
                no_password: self.no_password,
            }),
            ..Default::default()
        };
        let response = auth.user_add(request).await?;
        context.print(&Done::new(format!("User {name} created"), response.header))
    }
}

impl Get {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let name = self.name;
        let auth = context.client_without_timeout().await?.auth();
        let response = auth
            .user_get(AuthUserGetRequest { name: name.clone() })
            .await?;

        if let Some(style) = context.table_style()? {
            if self.detail && !response.roles.is_empty() {
                return style.print(&mut roles_table(&auth, response.roles).await?);
            }
            let mut table = Table::new(&COLUMNS);
            add_row(&mut table, &name, &response.roles);
            return style.print(&mut table);
        }

        if !self.detail {
            let roles = String::from_iter(response.roles.iter().map(|role| format!(" {role}")));
            let lines = [format!("User: {name}"), format!("Roles:{roles}")];
            return context.print(&Summary::new(lines, "AuthUserGetResponse", response));
        }

        context.reporter().note(format_args!("User: {name}"))?;
        for role in response.roles {
            context.reporter().note("")?;
            let response = auth
                .role_get(AuthRoleGetRequest { role: role.clone() })
                .await?;
            context.print(&Granted { role, response })?;
        }
        Ok(())
    }
}

impl Passwd {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let name = self.name;
        let auth = context.client_without_timeout().await?.auth();
        let request = AuthUserChangePasswordRequest {
            password: new_password(&name, self.interactive, context)?,
            name,
            ..Default::default()
        };
        let response = auth.user_change_password(request).await?;
        context.print(&Done::new("Password updated".into(), response.header))
    }
}

/// Prompts for a password twice. If `ask` is false, reads the first word of standard input instead.
fn new_password(user: &str, ask: bool, context: &mut Context) -> Result<String, Failure> {
    if !ask {
        let mut line = String::new();
        let read = context.input().read_line(&mut line);
        read.map_err(|error| Failure::args(format!("failed to ask password: {error}")))?;
        return Ok(line
            .split_whitespace()
            .next()
            .unwrap_or_default()
            .to_string());
    }

    let first = context
        .reporter()
        .ask_password(&format!("Password of {user}: "))?;
    if first.is_empty() {
        return Err(Failure::args("empty password"));
    }

    let prompt = format!("Type password of {user} again for confirmation: ");
    if context.reporter().ask_password(&prompt)? != first {
        return Err(Failure::args("given passwords are different"));
    }
    Ok(first)
}
