//! The console's API calls about users: reporting the server's features and the user's permissions, and listing
//! users and roles.

use std::time::Duration;

use kv_api::authpb::Permission;
use kv_api::authpb::permission::Type;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserGetRequest,
    AuthUserListRequest, RangeRequest, StatusRequest,
};
use kv_api::kvpb::RevisionAtRequest;
use kv_client::history::Keys;
use kv_client::{Auth, Client, history, prefix_end};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::Result;
use super::call::Call;
use super::values::{escape, id};

/// Timeout for the requests of `session`. It is short, because the web page must open even without a quorum.
const SESSION_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for listing users and roles, each of which needs one request. The list is cut off after this time.
const LIST_TIME: Duration = Duration::from_secs(5);
/// The console stops listing users and roles once the list has this many permissions, to bound the size of the
/// response.
const MAX_PERMISSIONS: usize = 5000;

/// Fails if the cluster rejects the credentials, or if no server answers.
///
/// This needs no quorum. It also makes a client with a password replace its expired token.
pub(crate) async fn check_login(client: &Client) -> Result<()> {
    let request = RangeRequest {
        serializable: true,
        ..Keys::one(&[0]).count_at(0)
    };
    let client = client.as_probe().with_timeout(Some(SESSION_TIMEOUT));
    match client.kv().range(request).await {
        Err(error) if !error.is(ApiError::PermissionDenied) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Describes the console, the server and the user. Fields whose value cannot be determined are null.
pub(crate) async fn session(call: &Call) -> Result<Value> {
    check_login(&call.client).await?;

    let client = call.client.as_probe().with_timeout(Some(SESSION_TIMEOUT));
    let auth = client.auth();
    let maintenance = client.maintenance();
    // The user name is only displayed and used to list permissions. The auth token decides what the user can do.
    let user = call.config.user.clone().filter(|name| !name.is_empty());

    let all = Keys::all();
    let (status, times, bounds, enabled, users, prefixes) = tokio::join!(
        maintenance.status(StatusRequest {}),
        client.revision_at(RevisionAtRequest { wall_time_ms: 0 }),
        history::bounds(&client, &all),
        auth.status(AuthStatusRequest {}),
        auth.user_list(AuthUserListRequest {}),
        readable_prefixes(&auth, user.as_deref()),
    );

    let is_kv = !times
        .as_ref()
        .is_err_and(|error| error.code() == tonic::Code::Unimplemented);
    let is_root = !users.is_err_and(|error| error.is(ApiError::PermissionDenied));
    // etcd 3.4 cannot report whether authentication is enabled, and etcd 3.5 reports it only to root.
    let has_auth = enabled.map_or(!is_root || user.is_some(), |response| response.enabled);

    let status = status.ok();
    let times = times.ok();
    let bounds = bounds.ok();
    let header = status.as_ref().and_then(|status| status.header);
    let header = header.or(times.as_ref().and_then(|times| times.header));
    let revision = header.map(|header| header.revision);

    Ok(json!({
        "write": call.is_writable,
        "endpoints": call.config.endpoints,
        "connection_flags": call.connection_flags,
        "cluster": header.and_then(|header| id(header.cluster_id)),
        "origins": is_kv,
        "auth": has_auth,
        "user": user.filter(|_| has_auth),
        "root": is_root,
        "prefixes": prefixes.unwrap_or_default(),
        "revision": bounds.map(|bounds| bounds.newest).or(revision),
        "oldest_revision": bounds.map(|bounds| bounds.oldest).or(times.as_ref().map(|times| times.oldest_revision)),
        "oldest_time": times.as_ref().map(|times| times.oldest_time_ms).filter(|time| *time != 0),
        "keep_history_ms": times.map(|times| times.keep_history_ms),
    }))
}

/// Returns the key prefixes that the user's roles can read. The web page offers them to a user who cannot read all
/// keys, and so cannot list the root of the key tree.
async fn readable_prefixes(auth: &Auth, user: Option<&str>) -> kv_client::Result<Vec<String>> {
    let Some(user) = user else {
        return Ok(Vec::new());
    };

    let mut prefixes = Vec::new();
    for role in roles_of(auth, user)
        .await?
        .iter()
        .filter(|role| *role != "root")
    {
        let readable = permissions_of(auth, role).await?.into_iter();
        let readable = readable.filter(|permission| permission.perm_type() != Type::Write);
        prefixes.extend(readable.filter_map(|permission| prefix_of(&permission).map(escape)));
        prefixes.truncate(MAX_PERMISSIONS);
    }

    prefixes.sort();
    prefixes.dedup();
    Ok(prefixes)
}

async fn roles_of(auth: &Auth, user: &str) -> kv_client::Result<Vec<String>> {
    Ok(auth
        .user_get(AuthUserGetRequest { name: user.into() })
        .await?
        .roles)
}

async fn permissions_of(auth: &Auth, role: &str) -> kv_client::Result<Vec<Permission>> {
    Ok(auth
        .role_get(AuthRoleGetRequest { role: role.into() })
        .await?
        .perm)
}

fn prefix_of(permission: &Permission) -> Option<&[u8]> {
    match (&permission.key[..], &permission.range_end[..]) {
        ([] | [0], [0]) => Some(b""),
        (key, end) => (prefix_end(key) == end).then_some(key),
    }
}

fn describe(permission: &Permission) -> Value {
    let prefix = prefix_of(permission);
    let kind = match permission.range_end[..] {
        _ if prefix.is_some() => "prefix",
        [] => "key",
        [0] => "from",
        _ => "range",
    };

    json!({
        "type": permission.perm_type().as_str_name().to_lowercase(),
        "kind": kind,
        "key": escape(prefix.unwrap_or(&permission.key)),
        "end": escape(&permission.range_end),
    })
}

pub(crate) async fn users_and_roles(call: &Call) -> Result<Value> {
    let auth = call.client.auth();
    let deadline = Instant::now() + LIST_TIME;
    let user_names = auth.user_list(AuthUserListRequest {}).await?.users;
    let role_names = auth.role_list(AuthRoleListRequest {}).await?.roles;
    let enabled = auth.status(AuthStatusRequest {}).await;

    let mut users = Vec::new();
    let mut roles = Vec::new();
    let mut left = MAX_PERMISSIONS;
    for name in role_names.iter().take_while(|_| Instant::now() < deadline) {
        let permissions = permissions_of(&auth, name).await?;
        let Some(rest) = left.checked_sub(permissions.len()) else {
            break;
        };
        left = rest;
        roles.push(json!({ "name": name, "permissions": Vec::from_iter(permissions.iter().map(describe)) }));
    }

    for name in user_names.iter().take_while(|_| Instant::now() < deadline) {
        users.push(json!({ "name": name, "roles": roles_of(&auth, name).await? }));
    }

    Ok(json!({
        "enabled": enabled.map_or(call.client.login_token().is_some(), |response| response.enabled),
        "truncated": users.len() < user_names.len() || roles.len() < role_names.len(),
        "users": users,
        "roles": roles,
    }))
}
