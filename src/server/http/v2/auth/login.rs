//! Authenticates v2 requests and checks their permissions.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderValue, header};
use kv_net::Remote;
use kv_net::flow::Account;
use kv_state::auth::Secret;

use super::super::{BufferedRequest, passes_v3};
use super::files::is_enabled;
use super::roles::{Role, User};
use super::{Entry, GUEST, ROOT};
use crate::audit;
use crate::call::Credentials;
use crate::member::Member;

/// The credentials of a request. They are not verified yet.
pub(crate) struct Login {
    user: Claim,
    /// The v3 credentials, which are checked while v2 authentication is off.
    v3: Credentials,
    client: Arc<Account>,
    /// The connection, whose calls count for the user once that is verified. `None` for a call of the v3 API.
    remote: Option<Arc<Remote>>,
}

enum Claim {
    Anonymous,
    Malformed,
    Basic {
        user: String,
        password: String,
    },
    /// The user name from a verified client certificate.
    Certificate(String),
}

/// What a request does with its key.
#[derive(Clone, Copy)]
pub(crate) enum Use {
    Read {
        recursive: bool,
    },
    Write {
        recursive: bool,
    },
    /// Reads all keys in the directory.
    ReadChildren,
    /// Changes all keys in the directory.
    WriteChildren,
}

impl Use {
    fn is_covered(self, role: &Role, key: &str) -> bool {
        let children = || format!("{}/", key.trim_end_matches('/'));
        match self {
            Use::Read { recursive } => role.covers(key, false, recursive),
            Use::Write { recursive } => role.covers(key, true, recursive),
            Use::ReadChildren => role.covers(&children(), false, true),
            Use::WriteChildren => role.covers(&children(), true, true),
        }
    }
}

/// Returns the account of the connection that sent the request.
pub(crate) fn account(request: &BufferedRequest) -> Arc<Account> {
    let remote = request.extensions().get::<Arc<Remote>>();
    remote.map(|remote| remote.account()).unwrap_or_default()
}

impl Claim {
    fn basic(value: &HeaderValue) -> Option<Claim> {
        let (kind, code) = value.to_str().ok()?.split_once(' ')?;
        let code = Some(code).filter(|_| kind.eq_ignore_ascii_case("basic"))?;
        let text = String::from_utf8(BASE64_STANDARD.decode(code).ok()?).ok()?;
        let (user, password) = text.split_once(':')?;
        Some(Claim::Basic {
            user: user.to_string(),
            password: password.to_string(),
        })
    }
}

impl Login {
    pub(crate) fn of(request: &BufferedRequest) -> Login {
        let v3 = Credentials::new(request.headers(), request.extensions().get());
        let header = request.headers().get(header::AUTHORIZATION);
        Login {
            remote: request.extensions().get().cloned(),
            ..Login::new(header, v3, account(request))
        }
    }

    fn new(header: Option<&HeaderValue>, v3: Credentials, client: Arc<Account>) -> Login {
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
        }
    }

    /// Returns the user's name for the log. With v2 authentication, it is not verified.
    pub(crate) fn name(&self, member: &Member) -> String {
        match &self.user {
            Claim::Basic { user, .. } | Claim::Certificate(user) if is_enabled(member) => {
                user.clone()
            }
            _ => audit::user(member, &self.v3),
        }
    }

    async fn has_root_role(&self, member: &Member) -> bool {
        let roles = self.roles(member).await;
        roles.is_some_and(|roles| roles.contains(ROOT))
    }

    /// Returns the user's roles if the user exists and the password is correct.
    async fn roles(&self, member: &Member) -> Option<BTreeSet<String>> {
        let user = match &self.user {
            Claim::Anonymous | Claim::Malformed => return None,
            Claim::Certificate(name) => User::find(member, name)?,
            Claim::Basic { user, password } => {
                // An unknown user takes as long as root, or the time would show which users exist.
                let found = User::find(member, user);
                let is_real = found.is_some();
                let hash = found.or_else(|| User::find(member, ROOT))?.password;
                let secret = Secret {
                    hash: hash.clone().into_bytes(),
                    is_real,
                    ..Secret::default()
                };
                let passwords = &member.logins.passwords;
                let checked = passwords
                    .check(&self.client, password.clone(), secret)
                    .await;
                // The check can wait for a long time. The user may have been changed or deleted meanwhile.
                let user = User::find(member, user).filter(|user| user.password == hash);
                user.filter(|_| checked)?
            }
        };
        if let Some(remote) = &self.remote {
            let (rules, certificate) = (&member.config.priorities, remote.common_name.as_deref());
            remote.enter(&user.user, rules.of(&user.user, certificate, None, &[]));
        }
        Some(user.roles.unwrap_or_default())
    }
}

/// Returns whether the client has each of the permissions for the key.
pub(crate) async fn may_use<const N: usize>(
    member: &Arc<Member>,
    login: &Login,
    key: &str,
    uses: [Use; N],
) -> [bool; N] {
    if !is_enabled(member) {
        return [passes_v3(member, &login.v3).await; N];
    }
    let mut roles = login.roles(member).await;
    let is_guest =
        roles.is_none() && matches!(login.user, Claim::Anonymous | Claim::Certificate(_));
    if is_guest {
        roles = Some(BTreeSet::from([GUEST.to_string()]));
    }
    // By default, guests may write all keys. That must not open a cluster that v3 authentication has closed.
    let is_closed = is_guest && member.directory.is_enabled();
    let key = if key.is_empty() { "/" } else { key };
    let mut allowed = [false; N];
    for mut role in roles
        .iter()
        .flatten()
        .filter_map(|name| Role::find(member, name))
    {
        if is_closed {
            role.permissions.remove_all_keys();
        }
        allowed = std::array::from_fn(|at| allowed[at] || uses[at].is_covered(&role, key));
        if allowed == [true; N] {
            break;
        }
    }
    allowed
}

/// Returns true if the client has the root role: in v2, or else in v3. Changing users and members requires this.
pub(crate) async fn is_root(member: &Member, login: &Login) -> bool {
    if is_enabled(member) {
        login.has_root_role(member).await
    } else {
        passes_v3(member, &login.v3).await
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
    fn proxy_certificate_does_not_authenticate_forwarded_requests() {
        let mut request = BufferedRequest::new(None);
        let remote = Remote::new("127.0.0.1:1".into()).secure(Some("someone".into()));
        request.extensions_mut().insert(remote);
        let login = Login::of(&request);
        assert!(matches!(login.user, Claim::Certificate(name) if name == "someone"));
        let mark = HeaderValue::from_static("");
        request.headers_mut().insert(crate::call::VIA_GATEWAY, mark);
        assert!(matches!(Login::of(&request).user, Claim::Anonymous));
    }
}
