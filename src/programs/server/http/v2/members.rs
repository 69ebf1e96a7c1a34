//! `/v2/members` and `/v2/machines`: lists and changes the cluster's members through the v2 API.

use std::sync::Arc;

use http::{Method, Response, StatusCode};
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb;
use kv_api::etcdserverpb::{MemberAddRequest, MemberRemoveRequest, MemberUpdateRequest};
use kv_api::kvpb::MemberChange;
use kv_api::kvpb::member_change::Change;
use kv_net::Url;
use kv_state::cluster;
use serde::Deserialize;
use serde_json::json;

use super::auth::Login;
use super::{BufferedRequest, auth, error_response, method_not_allowed, no_credentials};
use crate::body::Body;
use crate::http;
use crate::http::{JSON, TEXT, answer};
use crate::member::Member;

type HttpError = (StatusCode, String);

/// Lists the client URLs of all members. Clients of etcd 2.x use this to find the members.
pub(crate) fn machines(member: &Member, method: &Method) -> Response<Body> {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return method_not_allowed("GET,HEAD");
    }

    let members = member.admin.members();
    let urls = members.into_iter().flat_map(|member| member.client_urls);
    let mut urls: Vec<String> = urls.collect();
    urls.sort();
    answer(StatusCode::OK, TEXT, urls.join(", "))
}

/// Handles requests under `/v2/members`.
pub(crate) async fn serve(
    member: &Arc<Member>,
    request: BufferedRequest,
    id: &str,
) -> Response<Body> {
    let method = request.method().clone();
    let known = matches!(
        method,
        Method::GET | Method::POST | Method::DELETE | Method::PUT
    );
    if !known {
        return method_not_allowed("GET,POST,DELETE,PUT");
    }

    let login = Login::of(&request);
    if method != Method::GET && !auth::is_root(member, &login).await {
        return no_credentials();
    }
    if matches!(method, Method::DELETE | Method::PUT) && id.is_empty() {
        return http::error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    }

    let served = match method {
        Method::GET => show(member, id),
        Method::POST => add(member, request).await,
        Method::PUT => update(member, request, id).await,
        _ => remove(member, id).await,
    };
    served.unwrap_or_else(|(status, text)| error_response(status, &text))
}

fn print(member: &etcdserverpb::Member) -> String {
    let id = format!("{:x}", member.id);
    let name = json!(member.name);
    let peer = json!(member.peer_urls);
    let client = json!(member.client_urls);
    format!(r#"{{"id":"{id}","name":{name},"peerURLs":{peer},"clientURLs":{client}}}"#)
}

fn show(member: &Member, what: &str) -> Result<Response<Body>, HttpError> {
    let text = match what {
        "" => {
            let members = member.admin.members();
            let members: Vec<String> = members.iter().map(print).collect();
            format!("{{\"members\":[{}]}}\n", members.join(","))
        }
        "leader" => {
            let leader = member.node.status().leader;
            let leader = member.node.cluster().member(leader).map(print);
            let no_leader = (StatusCode::SERVICE_UNAVAILABLE, "During election".into());
            leader.ok_or(no_leader)? + "\n"
        }
        _ => return Err((StatusCode::NOT_FOUND, "Not found".into())),
    };
    Ok(answer(StatusCode::OK, JSON, text))
}

#[derive(Deserialize)]
struct Addresses {
    #[serde(default, rename = "peerURLs")]
    peer_urls: Vec<String>,
}

/// Returns the sorted peer URLs from the request body.
fn addresses(request: BufferedRequest) -> Result<Vec<String>, HttpError> {
    let kind = super::form::media_type(&request);
    if !kind.eq_ignore_ascii_case("application/json") {
        let text = format!("Bad Content-Type {kind}, accept application/json");
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }

    let body = request.into_body().unwrap_or_default();
    parse(&body).map_err(|reason| (StatusCode::BAD_REQUEST, reason))
}

fn parse(body: &[u8]) -> Result<Vec<String>, String> {
    let asked = serde_json::from_slice::<Addresses>(body);
    let mut urls = asked.map_err(|error| error.to_string())?.peer_urls;
    if urls.is_empty() {
        return Err("no valid URLs given".into());
    }

    urls.sort();
    let wrong = urls.iter().find_map(|url| Url::parse(url).err());
    wrong.map_or(Ok(urls), |reason| Err(reason.text))
}

async fn change(member: &Member, id: &str, change: Change, new_id: u64) -> Result<(), HttpError> {
    let change = MemberChange {
        change: Some(change),
        new_id,
        ..MemberChange::default()
    };
    let Err(error) = member.node.change_members(change).await else {
        return Ok(());
    };

    Err(match error {
        Error::Api(ApiError::MemberExist) => (StatusCode::CONFLICT, "membership: ID exists".into()),
        Error::Api(ApiError::PeerURLExist) => {
            let text = "membership: peerURL exists";
            (StatusCode::CONFLICT, text.into())
        }
        Error::Api(ApiError::MemberNotFound) => missing(member, id),
        error => {
            tracing::warn!(error = %error, "cannot change the members of the cluster");
            let text = "Internal Server Error";
            (StatusCode::INTERNAL_SERVER_ERROR, text.into())
        }
    })
}

fn missing(member: &Member, id: &str) -> HttpError {
    let number = u64::from_str_radix(id, 16).unwrap_or(0);
    if member.node.cluster().is_removed(number) {
        (
            StatusCode::GONE,
            format!("Member permanently removed: {id}"),
        )
    } else {
        (StatusCode::NOT_FOUND, format!("No such member: {id}"))
    }
}

async fn add(member: &Member, request: BufferedRequest) -> Result<Response<Body>, HttpError> {
    let urls = addresses(request)?;
    let seconds = member.node.clock().wall_ms() / 1000;
    let id = cluster::added_member_id(&urls, seconds);

    let added = MemberAddRequest {
        peer_urls: urls.clone(),
        is_learner: false,
    };
    change(member, "", Change::Add(added), id).await?;

    let added = etcdserverpb::Member {
        id,
        peer_urls: urls,
        ..etcdserverpb::Member::default()
    };
    Ok(answer(StatusCode::CREATED, JSON, print(&added) + "\n"))
}

fn number(member: &Member, id: &str) -> Result<u64, HttpError> {
    u64::from_str_radix(id, 16).map_err(|_| missing(member, id))
}

fn done() -> Response<Body> {
    crate::http::empty(StatusCode::NO_CONTENT)
}

async fn update(
    member: &Member,
    request: BufferedRequest,
    id: &str,
) -> Result<Response<Body>, HttpError> {
    let number = number(member, id)?;
    let update = MemberUpdateRequest {
        id: number,
        peer_urls: addresses(request)?,
    };
    change(member, id, Change::Update(update), 0).await?;
    Ok(done())
}

async fn remove(member: &Member, id: &str) -> Result<Response<Body>, HttpError> {
    let id_number = number(member, id)?;
    let removal = MemberRemoveRequest { id: id_number };
    change(member, id, Change::Remove(removal), 0).await?;
    Ok(done())
}
