//! `--serve-discovery`: serves discovery URLs like etcd's former public discovery service.
//!
//! `/new?size=3` returns a new URL with a random token. The URL maps to a directory in the v2 store, in which each
//! member of the new cluster registers. The directory expires after a week.

use std::sync::Arc;

use http::{Method, Request, Response, StatusCode, Uri, header};
use kv_api::kvpb::{V2Action, V2Request};
use kv_net::{Remote, RequestBody};
use kv_state::v2;
use kv_state::v2::{NodePath, V2Error};

use super::form::Form;
use super::{BufferedRequest, propose, read_request};
use crate::body::Body;
use crate::http::{TEXT, answer, error};
use crate::logins::passwords;
use crate::member::Member;

/// The parent of all token directories, as in etcd's service.
const DIRECTORY: &str = "/_etcd/registry";

/// Hexadecimal digits of a token: 128 random bits, too many to guess.
const TOKEN_DIGITS: usize = 32;

/// Lifetime of a discovery URL. A week is ample for the members of a new cluster to register.
const DIRECTORY_TTL_SECONDS: u64 = 7 * 24 * 3600;

/// Returns true if the path belongs to the discovery service.
pub(crate) fn has(path: &str) -> bool {
    let first = path.split('/').nth(1).unwrap_or_default();
    let is_token =
        first.len() == TOKEN_DIGITS && first.bytes().all(|byte| byte.is_ascii_hexdigit());
    // Reject paths that could escape from the token's directory.
    let is_below = !path.contains('%') && path.split('/').all(|part| part != "..");
    path == "/new" || is_token && is_below
}

/// Returns true for the directories that list all tokens. They must stay unreadable, because the token is the only
/// protection of a cluster's directory.
pub(crate) fn is_list(path: &str) -> bool {
    let node_path = NodePath::new(path);
    let lists = ["/_etcd", DIRECTORY].map(|list| NodePath::new(&format!("{}{list}", v2::KEYS)));
    lists.contains(&node_path)
}

pub(crate) async fn serve(
    member: &Arc<Member>,
    request: Request<RequestBody>,
    remote: Arc<Remote>,
) -> Response<Body> {
    let mut request = read_request(request, &remote).await;
    let path = request.uri().path().to_string();
    if path == "/new" {
        return create(member, &request, &remote).await;
    }

    if request.method() != Method::GET {
        if !token_exists(member, &path).await {
            // Reject writes under an unknown token: they would create a directory without a TTL, which is never
            // removed.
            return error(
                StatusCode::NOT_FOUND,
                "unknown or expired discovery URL: get a new one from /new",
            );
        }
        if !is_entry(&path) {
            let text = "a discovery URL accepts only the entries of its members";
            return error(StatusCode::FORBIDDEN, text);
        }
    }

    let path = format!("/v2/keys{DIRECTORY}{path}");
    let query = request.uri().query().map(|query| format!("?{query}"));
    let uri = format!("{path}{}", query.unwrap_or_default());
    let Ok(uri) = Uri::try_from(uri) else {
        return error(StatusCode::URI_TOO_LONG, "URI Too Long");
    };
    *request.uri_mut() = uri;
    super::route(member, request, remote, &path).await
}

/// Returns true if `path` names a member's entry in a discovery directory. The directory itself is not writable, or a
/// client could remove its TTL.
fn is_entry(path: &str) -> bool {
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    matches!(parts[..], [_, name] if !name.is_empty() && !name.starts_with('_'))
}

/// Returns true if `/new` has created the token in `path`. On a miss, catches up with the leader and checks again.
async fn token_exists(member: &Member, path: &str) -> bool {
    let token = path.split('/').nth(1).unwrap_or_default();
    let size = format!("{}{DIRECTORY}/{token}/_config/size", v2::KEYS);
    let is_known = || member.node.machine().v2.read(&size).is_some();
    is_known() || member.node.read_index().await.is_ok() && is_known()
}

async fn create(
    member: &Arc<Member>,
    request: &BufferedRequest,
    remote: &Remote,
) -> Response<Body> {
    let host = request.headers().get(header::HOST);
    let host = host.and_then(|host| host.to_str().ok());
    let host = host.or_else(|| Some(request.uri().authority()?.as_str()));
    let host = host.unwrap_or("localhost").to_string();
    let scheme = if remote.is_secure { "https" } else { "http" };

    let form = Form::read(request).unwrap_or_default();
    let size = form.get("size").unwrap_or("3").parse();
    let size = size.ok().filter(|size| *size > 0);
    let Some(size) = size else {
        let text = "invalid size: expected a number of 1 or more";
        return error(StatusCode::BAD_REQUEST, text);
    };

    let token = format!("{:032x}", u128::from_be_bytes(passwords::random()));
    match begin(member, &token, size).await {
        Ok(()) => answer(StatusCode::OK, TEXT, format!("{scheme}://{host}/{token}")),
        Err(refusal) => error(StatusCode::INTERNAL_SERVER_ERROR, &refusal.to_string()),
    }
}

async fn begin(member: &Member, token: &str, size: u64) -> Result<(), V2Error> {
    let directory = format!("{}{DIRECTORY}/{token}", v2::KEYS);
    let request = V2Request {
        action: V2Action::Create as i32,
        path: directory.clone(),
        dir: true,
        ttl: Some(DIRECTORY_TTL_SECONDS),
        ..V2Request::default()
    };
    propose(member, request).await?;

    let request = V2Request {
        action: V2Action::Create as i32,
        path: format!("{directory}/_config/size"),
        value: size.to_string(),
        ..V2Request::default()
    };
    propose(member, request).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_the_first_part_of_a_path() {
        let token = "0123456789abcdef0123456789ABCDEF";
        let own = ["/new".into(), format!("/{token}"), format!("/{token}/a")];
        let others = ["/", "/news", "/new/a", "/health", "/v2/keys"].map(String::from);
        assert!(own.iter().all(|path| has(path)));
        assert!(!others.iter().any(|path| has(path)));
        assert!(!has(&format!("/a/{token}")) && !has(&format!("/{token}0")));
        assert!(!has(&format!("/{token}/../a")) && !has(&format!("/{token}/%2e%2e/a")));
        assert!(is_list("/1/_etcd/registry") && is_list("/1/_etcd/"));
        assert!(!is_list(&format!("/1/_etcd/registry/{token}")) && !is_list("/1/a"));
    }

    #[test]
    fn only_the_entries_of_members_are_writable() {
        assert!(is_entry("/token/a"));
        let others = ["/token", "/token/", "/token/_config", "/token/_config/size"];
        assert!(!others.into_iter().any(is_entry));
    }
}
