//! The Maintenance service: alarms, status, defragmentation, hashes and leader transfer.
//!
//! Its other methods are in `snapshot.rs` and `downgrade.rs`. The only method of the Adopt service is here as well.

use kv_api::error::{ApiError, Detailed};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::*;
use kv_api::kvpb::{FollowRequest, FollowResponse};
use kv_state::machine::Command;

use super::{Result, expect_reply};
use crate::call::Call;

pub(crate) async fn alarm(call: &mut Call, request: AlarmRequest) -> Result<AlarmResponse> {
    if AlarmAction::try_from(request.action).is_err() {
        call.member.data.allow_root(&call.who).await?;
        let action = request.action;
        return Err(Detailed::AlarmActionOutOfRange { action }.into());
    }

    let reply = call.submit(Command::Alarm(request)).await?;
    Ok(expect_reply!(reply, Alarm))
}

pub(crate) async fn status(call: &Call, _: StatusRequest) -> Result<StatusResponse> {
    Ok(call.member.admin.report())
}

pub(crate) async fn defragment(call: &Call, _: DefragmentRequest) -> Result<DefragmentResponse> {
    let member = &call.member;
    let dir = member.config.data_dir.display().to_string();
    member.admin.defragment(call.account(), &dir).await?;
    let header = member.optional_header();
    Ok(DefragmentResponse { header })
}

pub(crate) async fn hash(call: &Call, _: HashRequest) -> Result<HashResponse> {
    let hash = call.member.admin.hash(call.account()).await?;
    let header = Some(call.member.header());
    Ok(HashResponse { header, hash })
}

pub(crate) async fn hash_kv(call: &Call, request: HashKvRequest) -> Result<HashKvResponse> {
    let admin = &call.member.admin;
    let (hash, current) = admin.hash_kv(request.revision, call.account()).await?;
    Ok(HashKvResponse {
        header: Some(call.member.header_at(current)),
        hash: hash.hash,
        compact_revision: hash.compact_revision,
        hash_revision: hash.hash_revision,
    })
}

pub(crate) async fn move_leader(
    call: &Call,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse> {
    let member = &call.member;
    if !member.node.is_leader() {
        return Err(ApiError::NotLeader.into());
    }

    if request.target_id != member.identity().member_id {
        member.node.transfer_leader(request.target_id).await?;
    }
    let header = member.optional_header();
    Ok(MoveLeaderResponse { header })
}

pub(crate) async fn follow(call: &mut Call, request: FollowRequest) -> Result<FollowResponse> {
    // An Adopt request without a migration step only tests whether the server is kv. Propose no log entry for it:
    // members of an older version could not apply that entry.
    if request.step.is_some() {
        call.submit(Command::Follow(request)).await?;
    }
    Ok(FollowResponse {
        header: Some(call.member.header()),
        incarnation: call.member.node.cluster().incarnation(),
    })
}
