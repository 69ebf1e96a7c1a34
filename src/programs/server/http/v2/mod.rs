//! etcd's v2 API on the client port: `/v2/…`. Responses match those of etcd 3.4 byte for byte.
//!
//! | | |
//! |---|---|
//! | [`form`] | parameters, from the query and the body |
//! | [`keys`] | reads, writes and watches |
//! | [`auth`] | users, roles and permission checks |
//! | [`members`] | lists and changes members |
//! | [`registry`] | the discovery service, under its own paths |
//! | [`stats`] | counters |

mod auth;
mod form;
mod keys;
mod members;
pub(crate) mod registry;
mod stats;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use kv_api::error::Error;
use kv_api::kvpb::{V2Event, V2Request};
use kv_net::{Remote, RequestBody};
use kv_overload::{Account, Kind};
use kv_state::machine::Reply;
use kv_state::v2::tree::path_bytes;
use kv_state::v2::{Code, V2Error};
use serde_json::json;

use self::auth::Login;
use super::{JSON, answer, method_not_allowed, not_found};
use crate::audit::Entry;
use crate::body::Body;
use crate::call::Credentials;
use crate::member::Member;
use crate::peer_dialer::CLUSTER_ID;

const ETCD_INDEX: HeaderName = HeaderName::from_static("x-etcd-index");

/// Go's size limit for a form body.
pub(crate) const MAX_FORM_BYTES: usize = 10 << 20;

/// A request with its complete body. The body is `None` for GET and HEAD, or if it could not be read.
pub(crate) type BufferedRequest = Request<Option<Bytes>>;

/// Reads the body of a request. This can take long, so permissions are checked afterwards.
pub(crate) async fn read_request(
    request: Request<RequestBody>,
    remote: &Remote,
) -> BufferedRequest {
    let (head, body) = request.into_parts();
    let body = match head.method {
        Method::GET | Method::HEAD => None,
        _ => remote.read(body, MAX_FORM_BYTES).await,
    };
    Request::from_parts(head, body)
}

/// Answers a request under `/v2`. Logs it if it changes users, roles or members, or is denied.
pub(crate) async fn route(
    member: &Arc<Member>,
    mut request: BufferedRequest,
    remote: Arc<Remote>,
    path: &str,
) -> Response<Body> {
    request.extensions_mut().insert(remote.clone());
    let login = Login::of(&request);
    let password_check = login.password_check.clone();
    request.extensions_mut().insert(password_check.clone());
    let method = request.method().clone();
    let entry = || Entry::new(&remote, &login.name(member), method.as_str(), path);
    let is_admin = path.starts_with("/v2/auth/") || path.starts_with("/v2/members");
    let is_change = matches!(method, Method::PUT | Method::POST | Method::DELETE);
    let change = (is_admin && is_change).then(entry);

    let response = dispatch(member, request, path).await;
    let status = response.status();
    if status == StatusCode::UNAUTHORIZED {
        let entry = change.unwrap_or_else(entry);
        if password_check.has_failed.load(Ordering::Relaxed) {
            entry.deny_login(status.as_str());
        } else {
            entry.deny(status.as_str());
        }
    } else if let Some(change) = change {
        change.finish(if status.is_success() {
            "ok"
        } else {
            status.as_str()
        });
    }
    response
}

async fn dispatch(member: &Arc<Member>, request: BufferedRequest, path: &str) -> Response<Body> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let rest = path.strip_prefix("/v2/").unwrap_or_default();
    let (page, rest) = rest.split_once('/').unwrap_or((rest, ""));

    // Permissions are checked only here, not when a write is applied. So this member needs the newest users and roles.
    let needs_quorum = !is_read || form::asks_for_quorum(request.uri().query().unwrap_or_default());
    if needs_quorum && let Err(error) = member.node.read_index().await {
        return match page {
            "keys" => keys::refuse(&raft_refusal(&error)),
            _ => error_response(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error"),
        };
    }

    let credentials = Credentials::new(request.headers(), request.extensions().get());
    // v2 authentication replaces that of v3, except for the members.
    let needs_v3 = page == "members" || !auth::is_enabled(member);
    if needs_v3 && !passes_v3(member, &credentials).await {
        return no_credentials();
    }

    let mut response = match page {
        "keys" => keys::serve(member, request).await,
        "members" => members::serve(member, request, rest).await,
        "machines" if path == "/v2/machines" => members::machines(member, request.method()),
        "stats" => stats::serve(member, request.method(), rest),
        "auth" => auth::serve(member, request, rest).await,
        _ => return not_found(),
    };

    let id = format!("{:x}", member.identity().cluster_id);
    let id = HeaderValue::try_from(id).expect("hex digits make a header value");
    response.headers_mut().insert(CLUSTER_ID, id);
    response
}

/// Returns true if v3 authentication is off, or if the client has its root role.
async fn passes_v3(member: &Member, credentials: &Credentials) -> bool {
    if !member.data.is_auth_enabled() {
        return true;
    }
    let Ok(who) = member.identify(credentials).await else {
        return false;
    };
    member.data.allow_root(&who).await.is_ok()
}

/// Builds an error response in the format that all paths except `/v2/keys` use.
pub(crate) fn error_response(status: StatusCode, message: &str) -> Response<Body> {
    let text = json!({ "message": message }).to_string();
    answer(status, JSON, text)
}

/// Builds the response to a request for which the memory budget has no memory.
pub(crate) fn unavailable(error: impl std::fmt::Display) -> Response<Body> {
    error_response(StatusCode::SERVICE_UNAVAILABLE, &error.to_string())
}

fn no_credentials() -> Response<Body> {
    error_response(StatusCode::UNAUTHORIZED, "Insufficient credentials")
}

/// Like [`propose_for`], with the member's own account.
async fn propose(member: &Member, request: V2Request) -> Result<Arc<V2Event>, V2Error> {
    propose_for(member, request, &Arc::default()).await
}

/// Proposes a write to the v2 store and waits until it is applied.
async fn propose_for(
    member: &Member,
    request: V2Request,
    account: &Arc<Account>,
) -> Result<Arc<V2Event>, V2Error> {
    let most = member.config.max_request_bytes;
    if path_bytes(&request) > most {
        let cause = format!(
            "the length of the path times its levels exceeds {most} bytes; use a shorter path"
        );
        return Err(V2Error::of_request(Code::InvalidField, cause));
    }

    let mut memory = account.charge(Kind::Responses);
    match member.data.v2_write(request, &mut memory).await {
        Ok(Reply::V2(done)) => done,
        Ok(other) => unreachable!("unexpected reply to a v2 write: {other:?}"),
        Err(error) => Err(raft_refusal(&error)),
    }
}

fn raft_refusal(error: &Error) -> V2Error {
    V2Error::of_request(Code::RaftInternal, error.to_string())
}
