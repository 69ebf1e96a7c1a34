//! `/v2/auth`: users and roles of the v2 API, which are independent of those of the v3 API.
//!
//! They are files in the v2 store, under a prefix that clients cannot access: `users/NAME` and `roles/NAME` as JSON,
//! and `enabled`. Each update is a compare-and-swap on the previous content.

mod files;
mod login;
mod roles;

use std::sync::Arc;

use http::{Method, Response, StatusCode};
use kv_api::error::ApiError;
use kv_api::json;
use kv_api::json::Escape;
use kv_overload::Account;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use self::files::{names, remove, write};
pub(crate) use self::login::{Use, account, is_root, may_use};
use self::roles::{Permissions, Role};
use super::{BufferedRequest, error_response, form, method_not_allowed, no_credentials};
use crate::body::Body;
use crate::call::v2::{ENABLED_FILE, ROOT, USERS, User, file, find_user, is_name, read};
pub(crate) use crate::call::v2::{Login, is_enabled};
use crate::http::{JSON, answer, not_found};
use crate::member::Member;

const GUEST: &str = "guest";

/// An HTTP status and an error text, which is sent as `{"message":…}`.
type HttpError = (StatusCode, String);

fn refuse(status: StatusCode, text: impl AsRef<str>) -> HttpError {
    (status, format!("auth: {}", text.as_ref()))
}

fn conflict(text: impl AsRef<str>) -> HttpError {
    refuse(StatusCode::CONFLICT, text)
}

fn unknown(what: &str, name: &str, end: &str) -> HttpError {
    refuse(StatusCode::NOT_FOUND, format!("{what} {name} {end}"))
}

fn root_role() -> HttpError {
    let text = "Cannot modify role root: is root role.";
    refuse(StatusCode::FORBIDDEN, text)
}

/// A user or a role. Each is stored as one file under its name.
trait Entry: Clone + PartialEq + Serialize + DeserializeOwned + Send + 'static {
    const KIND: &str;
    const DIRECTORY: &str;
    /// The error text for an update of a user or role that changes nothing.
    const UNCHANGED: &str;
    /// The error text for the removal of a user or role that does not exist.
    const MISSING: &str;

    fn name(&self) -> &str;
    fn find(member: &Member, name: &str) -> Option<Self>;
    fn show(self, member: &Member) -> Response<Body>;
    /// Returns an error if the user or role `name` must not be removed.
    fn check_removal(member: &Member, name: &str) -> Result<(), HttpError>;
    async fn put(self, member: &Member) -> Result<(StatusCode, Self), HttpError>;
}

impl Entry for User {
    const KIND: &str = "User";
    const DIRECTORY: &str = USERS;
    const UNCHANGED: &str = "User not updated. Use grant/revoke/password to update the user.";
    const MISSING: &str = "does not exist";

    fn name(&self) -> &str {
        &self.user
    }

    fn find(member: &Member, name: &str) -> Option<User> {
        find_user(member, name)
    }

    fn show(self, member: &Member) -> Response<Body> {
        page(StatusCode::OK, &shown(member, self))
    }

    fn check_removal(member: &Member, name: &str) -> Result<(), HttpError> {
        if name == ROOT && is_enabled(member) {
            let text = "Cannot delete root user while auth is enabled.";
            return Err(refuse(StatusCode::FORBIDDEN, text));
        }
        Ok(())
    }

    async fn put(self, member: &Member) -> Result<(StatusCode, User), HttpError> {
        let some = |list: &Option<Vec<String>>| list.as_ref().is_some_and(|list| !list.is_empty());
        let merges = some(&self.grant) || some(&self.revoke);
        let has_roles = self.roles.as_ref().is_some_and(|roles| !roles.is_empty());
        if merges && has_roles {
            return Err(bad("User JSON contains both roles and grant/revoke"));
        }

        let (status, mut user) = if has_roles {
            (StatusCode::OK, create_user(member, self).await?)
        } else if !merges && User::find(member, &self.user).is_none() {
            (StatusCode::CREATED, create_user(member, self).await?)
        } else {
            (StatusCode::OK, update_user(member, self).await?)
        };
        user.password.clear();
        Ok((status, user))
    }
}

impl Entry for Role {
    const KIND: &str = "Role";
    const DIRECTORY: &str = "roles";
    const UNCHANGED: &str = "Role not updated. Use grant/revoke to update the role.";
    const MISSING: &str = "doesn't exist.";

    fn name(&self) -> &str {
        &self.role
    }

    fn find(member: &Member, name: &str) -> Option<Role> {
        match name {
            ROOT => Some(Role::root()),
            name if !is_name(name) => None,
            name => serde_json::from_str(&read(member, &file(Role::DIRECTORY, name))?).ok(),
        }
    }

    fn show(self, _: &Member) -> Response<Body> {
        page(StatusCode::OK, &self)
    }

    fn check_removal(_: &Member, name: &str) -> Result<(), HttpError> {
        match name {
            ROOT => Err(root_role()),
            _ => Ok(()),
        }
    }

    async fn put(self, member: &Member) -> Result<(StatusCode, Role), HttpError> {
        let some = |change: &Option<Permissions>| {
            change
                .as_ref()
                .is_some_and(|permissions| !permissions.is_empty())
        };
        let merges = some(&self.grant) || some(&self.revoke);
        if merges && !self.permissions.is_empty() {
            let text = "Role JSON contains both permissions and grant/revoke";
            return Err(bad(text));
        }
        if self.role == ROOT {
            return Err(root_role());
        }

        if merges {
            let change = |role: Role| role.merge(&self);
            return Ok((StatusCode::OK, update(member, &self.role, change).await?));
        }
        Ok((StatusCode::CREATED, create(member, self).await?))
    }
}

/// Serializes to JSON like Go, which escapes HTML characters.
fn print(value: &impl Serialize) -> String {
    json::to_string(value, Escape::Html)
}

fn page(status: StatusCode, value: &impl Serialize) -> Response<Body> {
    answer(status, JSON, print(value) + "\n")
}

/// Handles requests under `/v2/auth/`.
pub(crate) async fn serve(
    member: &Arc<Member>,
    request: BufferedRequest,
    rest: &str,
) -> Response<Body> {
    let (kind, name) = rest.split_once('/').unwrap_or((rest, ""));
    let allowed = match (kind, name) {
        ("enable", "") => "GET,PUT,DELETE",
        ("users" | "roles", "") => "GET",
        ("users" | "roles", _) => "GET,PUT,DELETE",
        _ => return not_found(),
    };
    let Ok(name) = form::decode(name, false) else {
        return error_response(StatusCode::BAD_REQUEST, "Invalid path");
    };

    let method = request.method().clone();
    if !allowed.split(',').any(|name| method == name) {
        return method_not_allowed(allowed);
    }

    let is_public = kind == "enable" && method == Method::GET;
    if !is_public && !is_root(member, &Login::of(&request)).await {
        return no_credentials();
    }

    let served = match (kind, name.as_str()) {
        ("enable", _) => switch(member, &method).await,
        ("users", "") => Ok(all_users(member)),
        ("users", name) => entry::<User>(member, request, name).await,
        (_, "") => Ok(all_roles(member)),
        (_, name) => entry::<Role>(member, request, name).await,
    };
    served.unwrap_or_else(|(status, text)| error_response(status, &text))
}

fn done() -> Response<Body> {
    answer(StatusCode::OK, JSON, "")
}

async fn switch(member: &Member, method: &Method) -> Result<Response<Body>, HttpError> {
    let on = is_enabled(member);
    let wanted = match *method {
        Method::PUT => true,
        Method::DELETE => false,
        _ => return Ok(page(StatusCode::OK, &json!({ "enabled": on }))),
    };

    if on == wanted {
        let now = if on { "enabled" } else { "disabled" };
        return Err(conflict(format!("already {now}")));
    }
    if wanted && User::find(member, ROOT).is_none() {
        let text = "No root user available, please create one";
        return Err(conflict(text));
    }

    if wanted && Role::find(member, GUEST).is_none() {
        let guest = Role {
            role: GUEST.into(),
            permissions: Permissions::all(),
            ..Role::default()
        };
        write(member, &file("roles", GUEST), None, print(&guest)).await?;
    }

    let before = on.to_string();
    write(member, ENABLED_FILE, Some(&before), wanted.to_string()).await?;
    Ok(done())
}

/// A user in a response, with the permissions of all its roles.
#[derive(Serialize)]
struct UserResponse {
    user: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<Role>,
}

#[derive(Serialize)]
struct Users {
    users: Option<Vec<UserResponse>>,
}

#[derive(Serialize)]
struct Roles {
    roles: Vec<Role>,
}

/// Returns the users or roles with these names.
fn find_all<E: Entry>(member: &Member, names: impl IntoIterator<Item = String>) -> Vec<E> {
    let found = names.into_iter().filter_map(|name| E::find(member, &name));
    found.collect()
}

fn shown(member: &Member, user: User) -> UserResponse {
    UserResponse {
        roles: find_all(member, user.roles.unwrap_or_default()),
        user: user.user,
    }
}

fn all_users(member: &Member) -> Response<Body> {
    let users = find_all(member, names(member, "users")).into_iter();
    let users: Vec<_> = users.map(|user| shown(member, user)).collect();
    let users = Some(users).filter(|users| !users.is_empty());
    page(StatusCode::OK, &Users { users })
}

fn all_roles(member: &Member) -> Response<Body> {
    let mut names = names(member, "roles");
    names.push(ROOT.into());
    names.sort();
    let roles = find_all(member, names);
    page(StatusCode::OK, &Roles { roles })
}

fn parse<E: Entry>(request: BufferedRequest) -> Result<E, HttpError> {
    let body = request.into_body().unwrap_or_default();
    serde_json::from_slice(&body).map_err(|_| bad("Invalid JSON in request body."))
}

fn bad(text: &str) -> HttpError {
    (StatusCode::BAD_REQUEST, text.into())
}

/// Handles a request for one user or role.
async fn entry<E: Entry>(
    member: &Arc<Member>,
    request: BufferedRequest,
    name: &str,
) -> Result<Response<Body>, HttpError> {
    if !is_name(name) {
        return Err(bad("Invalid path"));
    }

    match *request.method() {
        Method::GET => match E::find(member, name) {
            Some(entry) => Ok(entry.show(member)),
            None => Err(unknown(E::KIND, name, "does not exist.")),
        },
        Method::DELETE => {
            E::check_removal(member, name)?;
            if remove(member, &file(E::DIRECTORY, name)).await? {
                Ok(done())
            } else {
                Err(unknown(E::KIND, name, E::MISSING))
            }
        }
        _ => {
            let wanted: E = parse(request)?;
            if wanted.name() != name {
                let text = format!("{} JSON name does not match the name in the URL", E::KIND);
                return Err(bad(&text));
            }

            let (status, put) = wanted.put(member).await?;
            Ok(page(status, &put))
        }
    }
}

async fn create<E: Entry>(member: &Member, entry: E) -> Result<E, HttpError> {
    let kind = E::KIND;
    let name = entry.name();
    if write(member, &file(E::DIRECTORY, name), None, print(&entry)).await? {
        Ok(entry)
    } else {
        Err(conflict(format!("{kind} {name} already exists.")))
    }
}

/// Updates a user or a role, and retries if a concurrent request has changed it.
async fn update<E: Entry>(
    member: &Member,
    name: &str,
    change: impl Fn(E) -> Result<E, HttpError>,
) -> Result<E, HttpError> {
    let file = file(E::DIRECTORY, name);
    loop {
        let before = read(member, &file);
        let old = E::find(member, name);
        let (Some(before), Some(old)) = (before, old) else {
            return Err(unknown(E::KIND, name, "doesn't exist."));
        };

        let new = change(old.clone())?;
        if new == old {
            return Err(refuse(StatusCode::BAD_REQUEST, E::UNCHANGED));
        }
        if write(member, &file, Some(&before), print(&new)).await? {
            return Ok(new);
        }
    }
}

async fn hash(member: &Member, password: String) -> Result<String, HttpError> {
    // Only root can do this while there are logins to protect, so all clients share the member's account.
    let account = &Arc::<Account>::default();
    let hashed = member.logins.passwords.hash(account, password);
    // The permission is not checked again, so the request must not wait for long.
    let hashed = tokio::time::timeout(member.node.timing().request(), hashed).await;
    let hashed = hashed.unwrap_or_else(|_| Err(ApiError::Timeout.into()));
    hashed.map_err(|error| bad(&error.to_string()))
}

async fn create_user(member: &Member, mut user: User) -> Result<User, HttpError> {
    if user.password.is_empty() {
        let text = format!("Cannot create user {} with an empty password", user.user);
        return Err(refuse(StatusCode::BAD_REQUEST, text));
    }

    if user.user == ROOT {
        user.roles.get_or_insert_default().insert(ROOT.into());
    }
    user.password = hash(member, user.password).await?;
    create(member, user).await
}

async fn update_user(member: &Member, wanted: User) -> Result<User, HttpError> {
    let name = &wanted.user;
    let password = if wanted.password.is_empty() {
        None
    } else {
        Some(hash(member, wanted.password.clone()).await?)
    };

    let change = |mut user: User| {
        let roles = user.roles.get_or_insert_default();
        for role in wanted.grant.iter().flatten() {
            if !roles.insert(role.clone()) {
                let text = format!("Granting duplicate role {role} for user {name}");
                return Err(conflict(text));
            }
        }

        for role in wanted.revoke.iter().flatten() {
            if !roles.remove(role) {
                let text = format!("Revoking ungranted role {role} for user {name}");
                return Err(conflict(text));
            }
        }

        user.password = password.clone().unwrap_or(user.password);
        Ok(user)
    };

    update(member, name, change).await
}
