//! The v2 commands `user`, `role` and `auth`.

use http::Method;
use kv_cmdline::{Failure, say};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::client::{Client, Error, HttpRequest, escape, name_and_password};
use super::fail;
use super::line::Line;
use crate::input;

#[derive(Default, Deserialize)]
#[serde(default)]
struct User {
    user: String,
    roles: Vec<Role>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Users {
    users: Option<Vec<User>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Role {
    role: String,
    permissions: Permissions,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Roles {
    roles: Option<Vec<Role>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Permissions {
    kv: Patterns,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Patterns {
    read: Option<Vec<String>>,
    write: Option<Vec<String>>,
}

pub(crate) async fn run(line: &Line) -> Result<(), Failure> {
    let takes_name = !matches!(
        line.command,
        "user list" | "role list" | "auth enable" | "auth disable"
    );
    let (group, action) = line.command.split_once(' ').unwrap_or_default();
    let name = match (&line.args[..], takes_name) {
        ([name], true) => name.as_str(),
        ([], false) => "",
        (_, false) => return Err(fail("No arguments accepted")),
        _ if group == "user" => return Err(fail("Please provide a username")),
        _ => return Err(fail("Please provide a role name")),
    };

    match (group, action) {
        ("user", "grant" | "revoke") => user_roles(line, name, action).await,
        ("role", "grant" | "revoke") => role_access(line, name, action).await,
        (_, "remove") => remove(&Client::connect(line).await?, group, name).await,
        ("user", _) => user(&Client::connect(line).await?, name, action).await,
        ("role", _) => role(&Client::connect(line).await?, name, action).await,
        _ => switch(&Client::connect(line).await?, action).await,
    }
}

async fn switch(client: &Client, action: &str) -> Result<(), Failure> {
    let (method, word) = match action {
        "enable" => (Method::PUT, "Enabled"),
        _ => (Method::DELETE, "Disabled"),
    };
    let ask = HttpRequest::new(method, "/v2/auth/enable");
    client.ask(ask).await.map_err(Error::report)?;
    say(format!("Authentication {word}"));
    Ok(())
}

fn page(group: &str, name: &str) -> String {
    format!("/v2/auth/{group}s/{}", escape(name, ""))
}

async fn put(client: &Client, path: String, value: Value) -> Result<(), Failure> {
    let ask = HttpRequest::new(Method::PUT, path).json(&value);
    client.ask(ask).await.map_err(Error::report).map(drop)
}

async fn get<T: DeserializeOwned>(client: &Client, path: String) -> Result<T, Failure> {
    let found = client.ask_json(HttpRequest::get(path));
    found.await.map_err(Error::report)
}

/// Returns `user` or `role` as the first word of a sentence.
fn title(group: &str) -> String {
    group[..1].to_uppercase() + &group[1..]
}

async fn remove(client: &Client, group: &str, name: &str) -> Result<(), Failure> {
    let ask = HttpRequest::new(Method::DELETE, page(group, name));
    client.ask(ask).await.map_err(Error::report)?;
    say(format!("{} {name} removed", title(group)));
    Ok(())
}

/// Fails if the user or role exists.
async fn check_new(client: &Client, group: &str, name: &str) -> Result<(), Failure> {
    match client.ask(HttpRequest::get(page(group, name))).await {
        Ok(_) => Err(fail(format!("{} {name} already exists", title(group)))),
        Err(_) => Ok(()),
    }
}

async fn user(client: &Client, name: &str, action: &str) -> Result<(), Failure> {
    match action {
        "list" => {
            let users: Users = get(client, "/v2/auth/users".into()).await?;
            for user in users.users.unwrap_or_default() {
                say(user.user);
            }
        }
        "get" => {
            let user: User = get(client, page("user", name)).await?;
            let roles: Vec<&str> = user.roles.iter().map(|role| role.role.as_str()).collect();
            say(format!("User: {}\nRoles:  {}", user.user, roles.join(" ")));
        }
        "passwd" => {
            get::<User>(client, page("user", name)).await?;
            let password = input::ask_password("New password: ")?;
            let value = json!({ "password": password, "user": name });
            put(client, page("user", name), value).await?;
            say("Password updated");
        }
        _ => {
            let user = name.split(':').next().unwrap_or_default();
            check_new(client, "user", user).await?;
            let (user, password) = name_and_password(name, "New password: ")?;
            let value = json!({ "password": password, "user": user });
            put(client, page("user", &user), value).await?;
            say(format!("User {user} created"));
        }
    }
    Ok(())
}

async fn user_roles(line: &Line, name: &str, action: &str) -> Result<(), Failure> {
    let roles = line.list("roles");
    if roles.is_empty() {
        return Err(fail("No roles specified; please use `--roles`"));
    }

    let client = Client::connect(line).await?;
    get::<User>(&client, page("user", name)).await?;
    let change = json!({ action: roles, "user": name });
    put(&client, page("user", name), change).await?;
    say(format!("User {name} updated"));
    Ok(())
}

async fn role(client: &Client, name: &str, action: &str) -> Result<(), Failure> {
    match action {
        "list" => {
            let roles: Roles = get(client, "/v2/auth/roles".into()).await?;
            for role in roles.roles.unwrap_or_default() {
                say(role.role);
            }
        }
        "get" => {
            let role: Role = get(client, page("role", name)).await?;
            let list = |patterns: &Option<Vec<String>>| {
                let patterns = patterns.iter().flatten();
                patterns
                    .map(|pattern| format!("\t{pattern}\n"))
                    .collect::<String>()
            };
            let kv = &role.permissions.kv;
            let read = list(&kv.read);
            let write = list(&kv.write);
            say(format!("Role: {}\nKV Read:\n{read}KV Write:\n{write}", role.role).trim_end());
        }
        _ => {
            check_new(client, "role", name).await?;
            put(client, page("role", name), json!({ "role": name })).await?;
            say(format!("Role {name} created"));
        }
    }
    Ok(())
}

async fn role_access(line: &Line, name: &str, action: &str) -> Result<(), Failure> {
    let path = line.get("path").unwrap_or_default();
    if path.is_empty() {
        return Err(fail("No path specified; please use `--path`"));
    }
    if !path.starts_with('/') {
        let text = format!("Not canonical path; please use `--path=/{path}`");
        return Err(fail(text));
    }

    let kinds = ["read", "write", "readwrite"].map(|name| line.is_on(name));
    let (read, write) = match kinds {
        [true, false, false] => (vec![path], vec![]),
        [false, true, false] => (vec![], vec![path]),
        [false, false, true] => (vec![path], vec![path]),
        _ => {
            let text = "Please specify exactly one of --read, --write or --readwrite";
            return Err(fail(text));
        }
    };

    let client = Client::connect(line).await?;
    get::<Role>(&client, page("role", name)).await?;
    let access = json!({ "kv": { "read": read, "write": write } });
    let change = json!({ action: access, "role": name });
    put(&client, page("role", name), change).await?;
    say(format!("Role {name} updated"));
    Ok(())
}
