//! Reads the credentials of v2 requests, and checks their permissions.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::header;
use kv_net::Remote;
use kv_overload::Account;

use super::super::{BufferedRequest, passes_v3};
use super::roles::Role;
use super::{Entry, GUEST};
use crate::audit;
use crate::call::Credentials;
use crate::call::v2::{Claim, Login, is_enabled};
use crate::member::Member;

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

impl Login {
    pub(crate) fn of(request: &BufferedRequest) -> Login {
        let v3 = Credentials::new(request.headers(), request.extensions().get());
        let header = request.headers().get(header::AUTHORIZATION);
        Login {
            remote: request.extensions().get().cloned(),
            password_check: request.extensions().get().cloned().unwrap_or_default(),
            ..Login::new(header, v3, account(request))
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
    let is_closed = is_guest && member.data.is_auth_enabled();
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
        let mark = http::HeaderValue::from_static("");
        request.headers_mut().insert(crate::call::VIA_GATEWAY, mark);
        assert!(matches!(Login::of(&request).user, Claim::Anonymous));
    }
}
