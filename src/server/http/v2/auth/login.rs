//! Authenticates v2 requests and checks their permissions.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::HeaderValue;
use http::header;

use super::super::BufferedRequest;
use super::Entry;
use super::GUEST;
use super::ROOT;
use super::files::is_enabled;
use super::read_many;
use super::roles::Role;
use super::roles::User;
use crate::auth::Secret;
use crate::net::Remote;
use crate::net::memory::Account;
use crate::server::member::Member;
use crate::server::session::Credentials;

/// The roles of a user are checked on a blocking thread if there are more than this. Parsing a large role takes about a
/// millisecond.
const FEW_ROLES: usize = 8;

/// The credentials of a request. The password is not verified yet.
pub enum Login {
    Anonymous,
    Malformed,
    Basic {
        user: String,
        password: String,
        client: Arc<Account>,
    },
    /// The user name from a verified client certificate.
    Certificate(String),
}

/// Returns the account of the connection that sent the request.
pub fn account(request: &BufferedRequest) -> Arc<Account> {
    let remote = request.extensions().get::<Arc<Remote>>();
    remote.map(|it| it.memory.clone()).unwrap_or_default()
}

impl Login {
    pub fn of(request: &BufferedRequest) -> Login {
        let remote = request.extensions().get::<Arc<Remote>>();
        if let Some(value) = request.headers().get(header::AUTHORIZATION) {
            return Login::basic(value, account(request)).unwrap_or(Login::Malformed);
        }
        let credentials = Credentials::new(request.headers(), remote);
        let name = credentials.certificate().map(String::from);
        name.map_or(Login::Anonymous, Login::Certificate)
    }

    fn basic(value: &HeaderValue, client: Arc<Account>) -> Option<Login> {
        let (kind, code) = value.to_str().ok()?.split_once(' ')?;
        let code = Some(code).filter(|_| kind.eq_ignore_ascii_case("basic"))?;
        let text = String::from_utf8(BASE64_STANDARD.decode(code).ok()?).ok()?;
        let (user, password) = text.split_once(':')?;
        Some(Login::Basic {
            user: user.to_string(),
            password: password.to_string(),
            client,
        })
    }

    /// Returns the user's roles if the user exists and the password is correct.
    async fn roles(&self, member: &Member) -> Option<BTreeSet<String>> {
        let user = match self {
            Login::Anonymous | Login::Malformed => return None,
            Login::Certificate(name) => User::find(member, name)?,
            Login::Basic {
                user,
                password,
                client,
            } => {
                let hash = User::find(member, user)?.password;
                let secret = Secret {
                    hash: hash.clone().into_bytes(),
                    is_real: true,
                    ..Secret::default()
                };
                let passwords = &member.logins.passwords;
                let checked = passwords.check(client, password.clone(), secret).await;
                // The check can wait for a long time. The user may have been changed or deleted meanwhile.
                let user = User::find(member, user).filter(|it| it.password == hash);
                user.filter(|_| checked.unwrap_or(false))?
            }
        };
        Some(user.roles.unwrap_or_default())
    }
}

/// Returns true if the client may read the key, or write it if `writes` is set.
pub async fn may_use(
    member: &Arc<Member>,
    client: &Account,
    login: &Login,
    key: &str,
    writes: bool,
    recursive: bool,
) -> bool {
    if !is_enabled(member) {
        return true;
    }
    let mut roles = login.roles(member).await;
    if matches!(login, Login::Anonymous | Login::Certificate(_)) {
        // A request without a v2 user gets the `guest` role.
        roles = roles.or_else(|| Some(BTreeSet::from([GUEST.to_string()])));
    }
    let key = String::from(if key.is_empty() { "/" } else { key });
    let roles = roles.unwrap_or_default();
    let has_few = roles.len() <= FEW_ROLES;
    let covers = move |member: &Member| {
        let mut roles = roles.iter().filter_map(|name| Role::find(member, name));
        roles.any(|role| role.covers(&key, writes, recursive))
    };
    if has_few {
        return covers(member.as_ref());
    }
    read_many(member, client, covers).await
}

/// Returns true if the client has the root role or v2 authentication is off. Changing users and members requires this.
pub async fn is_root(member: &Member, login: &Login) -> bool {
    if !is_enabled(member) {
        return true;
    }
    let roles = login.roles(member).await;
    roles.is_some_and(|roles| roles.contains(ROOT))
}

/// Like [`is_root`], for a call of the v3 API.
pub async fn is_v2_root(member: &Member, credentials: &Credentials) -> bool {
    let login = match (credentials.header(), credentials.certificate()) {
        (Some((value, client)), _) => Login::basic(value, client).unwrap_or(Login::Malformed),
        (None, Some(name)) => Login::Certificate(name.into()),
        (None, None) => Login::Anonymous,
    };
    is_root(member, &login).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_certificate_does_not_authenticate_forwarded_requests() {
        let mut request = BufferedRequest::new(None);
        let remote = Remote::new("127.0.0.1:1".into()).secure(Some("someone".into()));
        request.extensions_mut().insert(remote);
        let login = Login::of(&request);
        assert!(matches!(login, Login::Certificate(name) if name == "someone"));
        let mark = HeaderValue::from_static("");
        request
            .headers_mut()
            .insert(crate::server::session::VIA_GATEWAY, mark);
        assert!(matches!(Login::of(&request), Login::Anonymous));
    }
}
