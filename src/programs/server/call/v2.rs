//! Identifies users of the v2 API. Calls of the v3 API that reveal the v2 keys need one too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::HeaderValue;
use kv_net::Remote;
use kv_overload::Account;
use kv_state::auth::Secret;
use kv_state::v2::tree::auth_path;
use serde::{Deserialize, Serialize};

use super::Credentials;
use crate::member::Member;

pub(crate) const ROOT: &str = "root";
/// The directory with one file for each user.
pub(crate) const USERS: &str = "users";
/// The file that says whether authentication is on.
pub(crate) const ENABLED_FILE: &str = "enabled";

pub(crate) fn read(member: &Member, name: &str) -> Option<String> {
    member
        .node
        .machine()
        .v2
        .read(&auth_path(name))
        .map(str::to_string)
}

pub(crate) fn is_enabled(member: &Member) -> bool {
    read(member, ENABLED_FILE).as_deref() == Some("true")
}

/// Returns true if the name is valid for a user or role. Other names could be paths to files that any client can write.
pub(crate) fn is_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}

pub(crate) fn file(directory: &str, name: &str) -> String {
    format!("{directory}/{name}")
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct User {
    pub(crate) user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) password: String,
    pub(crate) roles: Option<BTreeSet<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) grant: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revoke: Option<Vec<String>>,
}

pub(crate) fn find_user(member: &Member, name: &str) -> Option<User> {
    if !is_name(name) {
        return None;
    }

    let text = read(member, &file(USERS, name))?;
    let mut user: User = serde_json::from_str(&text).ok()?;
    if name == ROOT {
        user.roles.get_or_insert_default().insert(ROOT.into());
    }
    Some(user)
}

/// The credentials of a request. They are not verified yet.
pub(crate) struct Login {
    pub(crate) user: Claim,
    /// The v3 credentials, which are checked while v2 authentication is off.
    pub(crate) v3: Credentials,
    pub(crate) client: Arc<Account>,
    /// The connection, whose calls count for the user once that is verified. `None` for a call of the v3 API.
    pub(crate) remote: Option<Arc<Remote>>,
    pub(crate) password_check: Arc<PasswordCheck>,
}

/// Tells the log whether a request was denied for its password, or for a missing permission.
#[derive(Default)]
pub(crate) struct PasswordCheck {
    pub(crate) has_failed: AtomicBool,
}

pub(crate) enum Claim {
    Anonymous,
    Malformed,
    Basic {
        user: String,
        password: String,
    },
    /// The user name from a verified client certificate.
    Certificate(String),
}

impl Claim {
    fn basic(value: &HeaderValue) -> Option<Claim> {
        let (kind, code) = value.to_str().ok()?.split_once(' ')?;
        let code = kind.eq_ignore_ascii_case("basic").then_some(code)?;
        let text = String::from_utf8(BASE64_STANDARD.decode(code).ok()?).ok()?;
        let (user, password) = text.split_once(':')?;
        Some(Claim::Basic {
            user: user.to_string(),
            password: password.to_string(),
        })
    }
}

impl Login {
    pub(crate) fn new(
        header: Option<&HeaderValue>,
        v3: Credentials,
        client: Arc<Account>,
    ) -> Login {
        let user = match (header, v3.certificate()) {
            (Some(value), _) => Claim::basic(value).unwrap_or(Claim::Malformed),
            (None, Some(name)) => Claim::Certificate(name.into()),
            (None, None) => Claim::Anonymous,
        };
        Login {
            user,
            v3,
            client,
            remote: None,
            password_check: Arc::default(),
        }
    }

    pub(crate) async fn has_root_role(&self, member: &Member) -> bool {
        let roles = self.roles(member).await;
        roles.is_some_and(|roles| roles.contains(ROOT))
    }

    /// Returns the user's roles if the user exists and the password is correct.
    pub(crate) async fn roles(&self, member: &Member) -> Option<BTreeSet<String>> {
        let user = match &self.user {
            Claim::Anonymous | Claim::Malformed => return None,
            Claim::Certificate(name) => find_user(member, name)?,
            Claim::Basic { user, password } => {
                // An unknown user takes as long as root, or the time would show which users exist.
                let found = find_user(member, user);
                let is_real = found.is_some();
                let hash = found.or_else(|| find_user(member, ROOT))?.password;
                let secret = Secret {
                    hash: hash.clone().into_bytes(),
                    is_real,
                    ..Secret::default()
                };

                let passwords = &member.logins.passwords;
                let checked = passwords
                    .check(&self.client, password.clone(), secret)
                    .await;

                let has_failed = &self.password_check.has_failed;
                has_failed.store(!checked, Ordering::Relaxed);

                // The check can wait for a long time. The user may have been changed or deleted meanwhile.
                let user = find_user(member, user).filter(|user| user.password == hash);
                user.filter(|_| checked)?
            }
        };

        if let Some(remote) = &self.remote {
            let rules = &member.config.priorities;
            let certificate = remote.common_name.as_deref();
            remote.enter(&user.user, rules.of(&user.user, certificate, None, &[]));
        }
        Some(user.roles.unwrap_or_default())
    }
}

/// Returns true if v2 authentication is off, or if a call of the v3 API comes from a v2 user with the root role.
pub(crate) async fn is_v2_root(member: &Member, credentials: &Credentials) -> bool {
    let (header, client) = credentials.header().unzip();
    let login = Login::new(header, credentials.clone(), client.unwrap_or_default());
    !is_enabled(member) || login.has_root_role(member).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_be_paths() {
        for name in ["", ".", "..", "../../1/evil", "a/b", "a\0b", "..\0a"] {
            assert!(!is_name(name), "{name:?}");
        }
        for name in ["root", "...", "a.b", "a b"] {
            assert!(is_name(name), "{name:?}");
        }
    }
}
