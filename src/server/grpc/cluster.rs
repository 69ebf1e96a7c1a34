//! The Cluster service: lists and changes the members.

use super::Result;
use crate::session::Session;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::*;
use kv_api::kvpb::MemberChange;
use kv_api::kvpb::member_change::Change;
use kv_base::metrics;
use kv_net::Url;
use kv_net::rpc::message;
use kv_state::cluster;

/// Maximum size of a request that adds a member.
pub const MAX_CHANGE_BYTES: usize = 64 << 10;

/// Validates a new member. As in etcd, this happens before authentication, so the size of the request is limited.
pub fn check_add(message: &[u8]) -> Result<()> {
    if message.len() > MAX_CHANGE_BYTES {
        return Err(ApiError::RequestTooLarge.into());
    }
    let request: MemberAddRequest = message::decode(message)?;
    Ok(check_urls(&request.peer_ur_ls)?)
}

/// Rejects invalid addresses. Spaces around them are ignored.
fn check_urls(urls: &[String]) -> Result<(), ApiError> {
    let is_invalid = |url: &String| Url::parse(url.trim()).is_err();
    match urls.is_empty() || urls.iter().any(is_invalid) {
        true => Err(ApiError::MemberBadURLs),
        false => Ok(()),
    }
}

fn trim(urls: &mut [String]) {
    for url in urls {
        *url = url.trim().to_string();
    }
}

/// Changes the membership and returns the new member list. The permission is checked only here, not at apply.
async fn change(session: &Session, change: Change, new_id: u64) -> Result<Vec<Member>> {
    session.member.allow_root(&session.who).await?;
    let removed = match &change {
        Change::Remove(request) => Some(request.id),
        _ => None,
    };
    let change = MemberChange {
        change: Some(change),
        new_id,
        ..MemberChange::default()
    };
    let node = &session.member.node;
    node.change_members(change).await?;
    let mut members = node.query_local(|machine| machine.member_list());
    // A member that has removed itself is still in its own member list, so filter it out.
    members.retain(|member| Some(member.id) != removed);
    Ok(members)
}

/// Adds a member. The request must have passed [`check_add`].
pub async fn add(session: &Session, mut request: MemberAddRequest) -> Result<MemberAddResponse> {
    trim(&mut request.peer_ur_ls);
    let seconds = session.member.node.clock().wall_ms() / 1000;
    let id = cluster::added_member_id(&request.peer_ur_ls, seconds);
    let members = change(session, Change::Add(request), id).await?;
    Ok(MemberAddResponse {
        header: Some(session.member.header_at(0)),
        member: members.iter().find(|member| member.id == id).cloned(),
        members,
    })
}

pub async fn remove(
    session: &Session,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse> {
    let members = change(session, Change::Remove(request), 0).await?;
    let header = Some(session.member.header_at(0));
    Ok(MemberRemoveResponse { header, members })
}

pub async fn update(
    session: &Session,
    mut request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse> {
    trim(&mut request.peer_ur_ls);
    if let Err(invalid) = check_urls(&request.peer_ur_ls) {
        let node = &session.member.node;
        node.query_local(|machine| machine.cluster.check_member(request.id).map(drop))?;
        return Err(invalid.into());
    }
    let members = change(session, Change::Update(request), 0).await?;
    let header = Some(session.member.header_at(0));
    Ok(MemberUpdateResponse { header, members })
}

pub async fn list(session: &Session, request: MemberListRequest) -> Result<MemberListResponse> {
    let node = &session.member.node;
    if request.linearizable {
        node.read_index().await?;
    }
    let members = node.query_local(|machine| machine.member_list());
    let header = Some(session.member.header_at(0));
    Ok(MemberListResponse { header, members })
}

pub async fn promote(
    session: &Session,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse> {
    let members = change(session, Change::Promote(request), 0).await;
    let failures = &metrics::LEARNER_PROMOTE_FAILURES;
    let members = members.inspect_err(|it| failures.with_label_values(&[it.message()]).inc())?;
    metrics::LEARNER_PROMOTE_SUCCESSES.inc();
    let header = Some(session.member.header_at(0));
    Ok(MemberPromoteResponse { header, members })
}
