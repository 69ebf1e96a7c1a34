//! `role`: manages roles and their permissions.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::{Args, Subcommand};
use futures_util::{StreamExt, stream};
use kv_api::authpb::Permission;
use kv_api::authpb::permission::Type;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest,
};
use kv_client::prefix_end;
use kv_cmdline::{Column, Failure, Table};
use kv_context::Context;
use kv_output::{CONCURRENT_REQUESTS, JsonStyle, Page, Render};
use kv_text::go;
use prost::Message;
use serde_json::Value;

use crate::arguments::text;
use crate::done::Done;
use crate::reply::Reply;

/// Manage sets of permissions
#[derive(Debug, Args)]
pub(crate) struct Role {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a role without permissions
    #[command(override_usage = "add <role name>")]
    Add(Name),
    /// Delete a role, and take it from all users
    #[command(override_usage = "delete <role name>")]
    Delete(Name),
    /// Show which keys a role may read and write
    #[command(override_usage = "get <role name>")]
    Get(Name),
    /// List the roles
    #[command(override_usage = "list")]
    List,
    /// Let a role access a key, a prefix or a range
    ///
    /// The type is read, write or readwrite. It replaces an earlier permission for the same range. The end key is not
    /// part of the range.
    #[command(
        override_usage = "grant-permission [options] <role name> <permission type> <key> [endkey]"
    )]
    GrantPermission(Grant),
    /// Take a permission from a role
    ///
    /// Name the keys exactly as they were granted. A part of a range cannot be revoked.
    #[command(override_usage = "revoke-permission <role name> <key> [endkey]")]
    RevokePermission(Revoke),
}

#[derive(Debug, Args)]
struct Name {
    #[arg(value_parser = text())]
    role: String,
}

#[derive(Debug, Args)]
struct Grant {
    #[arg(value_parser = text())]
    role: String,
    #[arg(value_parser = text())]
    kind: String,
    #[command(flatten)]
    range: Range,
}

#[derive(Debug, Args)]
struct Revoke {
    #[arg(value_parser = text())]
    role: String,
    #[command(flatten)]
    range: Range,
}

#[derive(Debug, Args)]
struct Range {
    #[arg(id = "KEY")]
    key: OsString,
    endkey: Option<OsString>,

    /// Include all keys that begin with the key
    #[arg(long)]
    prefix: bool,

    /// Include the key and all later ones, in byte order
    #[arg(long)]
    from_key: bool,
}

impl Role {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        match self.command {
            Command::Add(Name { role: name }) => {
                let auth = context.client_without_timeout().await?.auth();
                let response = auth
                    .role_add(AuthRoleAddRequest { name: name.clone() })
                    .await?;
                context.print(&Done::new(format!("Role {name} created"), response.header))
            }
            Command::Delete(Name { role }) => {
                let auth = context.client_without_timeout().await?.auth();
                let request = AuthRoleDeleteRequest { role: role.clone() };
                let response = auth.role_delete(request).await?;
                context.print(&Done::new(format!("Role {role} deleted"), response.header))
            }
            Command::Get(Name { role }) => {
                let auth = context.client_without_timeout().await?.auth();
                let response = auth
                    .role_get(AuthRoleGetRequest { role: role.clone() })
                    .await?;
                let granted = Granted { role, response };
                match context.table_style()? {
                    Some(style) => style.print(&mut permissions_table(&[granted])),
                    None => context.print(&granted),
                }
            }
            Command::List => {
                let auth = context.client_without_timeout().await?.auth();
                let response = auth.role_list(AuthRoleListRequest {}).await?;
                match context.table_style()? {
                    Some(style) => style.print(&mut roles_table(&auth, response.roles).await?),
                    None => context.print(&Reply(&response)),
                }
            }
            Command::GrantPermission(command) => command.run(context).await,
            Command::RevokePermission(command) => command.run(context).await,
        }
    }
}

impl Grant {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let Grant { role, kind, range } = self;
        let perm_type = match kind.to_lowercase().as_str() {
            "read" => Type::Read,
            "write" => Type::Write,
            "readwrite" => Type::Readwrite,
            _ => return Err(Failure::args(format!("invalid permission type: {kind}"))),
        };
        let (key, range_end) = range.bounds()?;

        let auth = context.client_without_timeout().await?.auth();
        let request = AuthRoleGrantPermissionRequest {
            name: role.clone(),
            perm: Some(Permission {
                perm_type: perm_type.into(),
                key: stored(key),
                range_end,
            }),
        };
        let response = auth.role_grant_permission(request).await?;
        context.print(&Done::new(format!("Role {role} updated"), response.header))
    }
}

impl Revoke {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let Revoke { role, range } = self;
        let (key, range_end) = range.bounds()?;

        let from = String::from_utf8_lossy(&key);
        let to = String::from_utf8_lossy(&range_end);
        let what = match &range_end[..] {
            [] => format!("key {from}"),
            [0] => format!("range [{from}, <open ended>"),
            _ => format!("range [{from}, {to})"),
        };
        let sentence = format!("Permission of {what} is revoked from role {role}");

        let auth = context.client_without_timeout().await?.auth();
        let request = AuthRoleRevokePermissionRequest {
            role,
            key: stored(key),
            range_end,
        };
        let response = auth.role_revoke_permission(request).await?;
        context.print(&Done::new(sentence, response.header))
    }
}

impl Range {
    /// Returns the key, and the range end from the argument or the flags.
    fn bounds(self) -> Result<(Vec<u8>, Vec<u8>), Failure> {
        let key = self.key.into_vec();
        // With `--prefix` or `--from-key`, an empty key selects all keys, and otherwise the smallest key. The `endkey`
        // argument is then ignored.
        let endkey = self.endkey.filter(|_| !key.is_empty());
        let end = match (endkey, self.prefix, self.from_key) {
            (_, true, true) => Err("--from-key and --prefix flags are mutually exclusive"),
            (Some(_), true, _) => Err("unexpected endkey argument with --prefix flag"),
            (Some(_), _, true) => Err("unexpected endkey argument with --from-key flag"),
            (end, false, false) => Ok(end.unwrap_or_default().into_vec()),
            (None, true, _) if !key.is_empty() => Ok(prefix_end(&key)),
            (None, ..) => Ok(vec![0]),
        };
        Ok((key, end.map_err(Failure::args)?))
    }
}

/// Replaces the empty key with `\0`, the smallest valid key.
fn stored(key: Vec<u8>) -> Vec<u8> {
    if key.is_empty() { vec![0] } else { key }
}

/// Reads the roles, and returns the table of their permissions.
pub(crate) async fn roles_table(
    auth: &kv_client::Auth,
    roles: Vec<String>,
) -> Result<Table, Failure> {
    let requests = stream::iter(roles).map(async |role| {
        let request = AuthRoleGetRequest { role: role.clone() };
        (role, auth.role_get(request).await)
    });
    let mut answers = requests.buffered(CONCURRENT_REQUESTS);

    let mut roles = Vec::new();
    while let Some((role, answer)) = answers.next().await {
        let response = match answer {
            // The role was deleted meanwhile, or it is root, which can be granted without being created.
            Err(error) if error.is(ApiError::RoleNotFound) => AuthRoleGetResponse::default(),
            answer => answer?,
        };
        roles.push(Granted { role, response });
    }
    Ok(permissions_table(&roles))
}

/// Returns a row for each permission, and one for each role without permissions.
fn permissions_table(roles: &[Granted]) -> Table {
    let mut table = Table::new(&["ROLE", "ACCESS", "SCOPE", "KEYS"].map(Column::Name));
    for Granted { role, response } in roles {
        let mut add_row = |access: &str, (scope, keys): (&str, Vec<u8>)| {
            table.text(role);
            table.text(access);
            table.text(scope);
            table.bytes(&keys);
        };

        if role == "root" {
            add_row("readwrite", ("all", Vec::new()));
        } else if response.perm.is_empty() {
            add_row("none", ("", Vec::new()));
        } else {
            for permission in &response.perm {
                let access = permission.perm_type().as_str_name().to_lowercase();
                add_row(&access, scope(permission));
            }
        }
    }
    table
}

/// Returns the kind of a permission's range, and its keys as they were typed to grant it.
fn scope(permission: &Permission) -> (&'static str, Vec<u8>) {
    match (&permission.key[..], &permission.range_end[..]) {
        (key, []) => ("key", key.into()),
        ([] | [0], [0]) => ("all", Vec::new()),
        (key, [0]) => ("from-key", key.into()),
        (key, end) if prefix_end(key) == end => ("prefix", key.into()),
        (key, end) => ("range", [b"[", key, b", ", end, b")"].concat()),
    }
}

/// A role and its permissions.
pub(crate) struct Granted {
    pub(crate) role: String,
    pub(crate) response: AuthRoleGetResponse,
}

impl Granted {
    fn ranges(&self, wanted: Type, page: &mut Page) {
        let all = [Type::Readwrite, wanted];
        let permissions = self.response.perm.iter();
        for permission in permissions.filter(|permission| all.contains(&permission.perm_type())) {
            let Permission { key, range_end, .. } = permission;
            let start = page.key_in_line(key);
            let mut line = b"\t".to_vec();
            match &range_end[..] {
                [] => line.extend(&start),
                [0] => line.extend([b"[", &start[..], b", <open ended>"].concat()),
                end => {
                    line.extend([b"[", &start[..], b", ", &page.key_in_line(end), b")"].concat())
                }
            }
            let is_prefix =
                !range_end.is_empty() && !key.is_empty() && prefix_end(key) == *range_end;
            if is_prefix {
                line.extend([b" (prefix ", &start[..], b")"].concat());
            }
            page.verbatim(&line);
        }
    }
}

impl Render for Granted {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!("Role {}", self.role));
        let everything = self.role == "root" && self.response.perm.is_empty();
        for (heading, wanted) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            page.line(heading);
            if everything {
                page.line("\t[, <open ended>");
            }
            self.ranges(wanted, page);
        }
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.response.header);
        for permission in &self.response.perm {
            let kind = permission.perm_type().as_str_name();
            page.field("PermType", format_args!(" {kind}"));
            page.quoted("Key", &permission.key);
            page.quoted("RangeEnd", &permission.range_end);
        }
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message("AuthRoleGetResponse", &self.response)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.response.encode_to_vec()
    }
}

impl Render for Reply<'_, AuthRoleListResponse> {
    fn simple(&self, page: &mut Page) {
        self.0.roles.iter().for_each(|role| page.line(role));
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.0.header);
        let roles = self.0.roles.iter().map(|role| go::quote(role.as_bytes()));
        let roles: Vec<String> = roles.collect();
        page.field("Roles", roles.join(" "));
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message("AuthRoleListResponse", self.0)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }
}
