//! The Cluster service: lists and changes the members.

use kv_api::error::ApiError;
use kv_api::etcdserverpb::*;
use kv_api::kvpb::MemberChange;
use kv_api::kvpb::member_change::Change;
use kv_metrics as metrics;
use kv_net::Url;
use kv_state::cluster;

use super::Result;
use crate::call::Call;

/// Rejects invalid addresses. Spaces around them are ignored.
pub(crate) fn check_urls(urls: &[String]) -> Result<(), ApiError> {
    let is_invalid = |url: &String| Url::parse(url.trim()).is_err();
    if urls.is_empty() || urls.iter().any(is_invalid) {
        Err(ApiError::MemberBadURLs)
    } else {
        Ok(())
    }
}

fn trim(urls: &mut [String]) {
    for url in urls {
        *url = url.trim().to_string();
    }
}

/// Lists the members. A joiner has a name from the beginning, so it would look like a started voter.
fn members(call: &Call) -> Vec<Member> {
    let mut members = call.member.admin.members();
    for member in &mut members {
        member.is_learner |= call.member.node.is_joining(member.id);
    }
    members
}

/// Changes the membership and returns the new member list. The permission is checked only here, not at apply.
async fn change(call: &Call, change: Change, new_id: u64) -> Result<Vec<Member>> {
    call.member.data.require_root(&call.who).await?;

    let removed = match &change {
        Change::Remove(request) => Some(request.id),
        _ => None,
    };
    let change = MemberChange {
        change: Some(change),
        new_id,
        ..MemberChange::default()
    };
    call.member.node.change_members(change).await?;

    let mut members = members(call);
    // A member that has removed itself is still in its own member list, so filter it out.
    members.retain(|member| Some(member.id) != removed);
    Ok(members)
}

pub(crate) async fn add(call: &Call, mut request: MemberAddRequest) -> Result<MemberAddResponse> {
    check_urls(&request.peer_urls)?;
    trim(&mut request.peer_urls);

    let seconds = call.member.node.clock().wall_ms() / 1000;
    let id = cluster::added_member_id(&request.peer_urls, seconds);
    let members = change(call, Change::Add(request), id).await?;

    Ok(MemberAddResponse {
        header: Some(call.member.header_at(0)),
        member: members.iter().find(|member| member.id == id).cloned(),
        members,
    })
}

pub(crate) async fn remove(
    call: &Call,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse> {
    let members = change(call, Change::Remove(request), 0).await?;
    let header = Some(call.member.header_at(0));
    Ok(MemberRemoveResponse { header, members })
}

pub(crate) async fn update(
    call: &Call,
    mut request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse> {
    trim(&mut request.peer_urls);
    if let Err(invalid) = check_urls(&request.peer_urls) {
        call.member.node.cluster().check_member(request.id)?;
        return Err(invalid.into());
    }

    let members = change(call, Change::Update(request), 0).await?;
    let header = Some(call.member.header_at(0));
    Ok(MemberUpdateResponse { header, members })
}

pub(crate) async fn list(call: &Call, request: MemberListRequest) -> Result<MemberListResponse> {
    if request.linearizable {
        call.member.node.read_index().await?;
    }
    let members = members(call);
    let header = Some(call.member.header_at(0));
    Ok(MemberListResponse { header, members })
}

pub(crate) async fn promote(
    call: &Call,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse> {
    let members = change(call, Change::Promote(request), 0).await;
    let members = members.inspect_err(|status| {
        // Only etcd's fixed texts are labels. Any other text may have an ID that the client has chosen.
        let reason = ApiError::from_status(status).map_or("others", |_| status.message());
        metrics::LEARNER_PROMOTE_FAILURES
            .with_label_values(&[reason])
            .inc();
    })?;
    metrics::LEARNER_PROMOTE_SUCCESSES.inc();

    let header = Some(call.member.header_at(0));
    Ok(MemberPromoteResponse { header, members })
}
