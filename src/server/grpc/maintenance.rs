//! The Maintenance service: alarms, status, defragmentation, hashes and leader transfer.
//!
//! Its other methods are in `snapshot.rs` and `downgrade.rs`. The only method of the Adopt service is here as well.

use std::sync::atomic::Ordering;
use std::time::Instant;

use kv_api::error::{ApiError, Detailed, Error};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::*;
use kv_api::kvpb::{FollowRequest, FollowResponse};
use kv_base::release::VERSION;
use kv_base::tables::Table;
use kv_base::{disk_space, metrics, tables, text};
use kv_state::machine::Command;
use kv_state::machine::snapshot::Walk;
use kv_storage::tables::Tables;
use tracing::info;

use super::{Result, expect_reply};
use crate::call::Call;

/// Runs `work`, which waits for the storage engine, on a blocking thread.
pub(crate) async fn wait_for_engine(
    call: &Call,
    work: fn(&Tables) -> tables::Result<()>,
) -> Result<(), Error> {
    let (workers, tables) = (
        &call.member.services.engine_waits,
        call.member.node.tables().clone(),
    );
    let done = workers.run(call.account(), move || work(&tables)).await;
    done.map_err(Error::from)
}

/// Waits until the records that the compaction at `revision` removes are deleted from the storage engine.
pub(crate) async fn wait_for_compaction(call: &Call, revision: i64) -> Result<(), Error> {
    let mut reclaimed = call.member.reclaimed.clone();
    let done = reclaimed.wait_for(|finished| *finished >= revision);
    done.await.map_err(|_| ApiError::Stopped)?;
    wait_for_engine(call, Tables::flush).await
}

pub(crate) async fn alarm(call: &mut Call, request: AlarmRequest) -> Result<AlarmResponse> {
    if AlarmAction::try_from(request.action).is_err() {
        call.member
            .allow(|machine| machine.auth.check_root(&call.who))
            .await?;
        let action = request.action;
        return Err(Detailed::AlarmActionOutOfRange { action }.into());
    }
    let reply = call.submit(Command::Alarm(request)).await?;
    Ok(expect_reply!(reply, Alarm))
}

pub(crate) async fn status(call: &Call, _: StatusRequest) -> Result<StatusResponse> {
    let node = &call.member.node;
    let status = node.status();
    let (db_size, live) = call.member.sizes();
    let mut response = node.query_local(|machine| machine.status(status.id, status.leader));
    response
        .errors
        .extend(node.tables().damage().map(ToString::to_string));
    if node.is_disk_low() {
        response.errors.push(disk_space::WARNING.into());
    }
    Ok(StatusResponse {
        version: VERSION.to_string(),
        db_size: db_size as i64,
        db_size_in_use: live as i64,
        raft_index: status.committed.max(response.raft_applied_index),
        raft_term: status.term,
        ..response
    })
}

pub(crate) async fn defragment(call: &Call, _: DefragmentRequest) -> Result<DefragmentResponse> {
    let (member, node) = (&call.member, &call.member.node);
    // A defragmentation cannot free the records that a running compaction has not deleted yet.
    let compacted = node.query_local(|machine| machine.store.compacted());
    if *member.reclaimed.borrow() < compacted {
        wait_for_compaction(call, compacted).await?;
    }
    let dir = member.config.data_dir.display().to_string();
    let (before, in_use) = member.sizes();
    info!(
        path = dir,
        "current-db-size-bytes" = before,
        "current-db-size-in-use-bytes" = in_use,
        "defragmenting"
    );
    let start = Instant::now();
    wait_for_engine(call, Tables::defragment).await?;
    member.allocated.store(0, Ordering::Relaxed);
    let (after, in_use) = member.sizes();
    info!(
        path = dir,
        "current-db-size-bytes-diff" = after as i64 - before as i64,
        "current-db-size-bytes" = after,
        "current-db-size-in-use-bytes" = in_use,
        took = %text::format_duration(start.elapsed()),
        "finished defragmenting directory"
    );
    let header = member.optional_header();
    Ok(DefragmentResponse { header })
}

/// Hashes the records of a snapshot, except the metadata, which changes with every applied entry.
pub(crate) async fn hash(call: &Call, _: HashRequest) -> Result<HashResponse> {
    let (member, node) = (&call.member, &call.member.node);
    let _timer = metrics::HASH_DURATION.start_timer();
    let (mut walk, pin) = node.query_local(|machine| (Walk::new(machine), machine.store.pin(0)));
    let mut hash = 0;
    while !walk.done {
        let (tables, pin) = (node.tables().clone(), pin.clone());
        let step = move || {
            let (table, pairs) = walk.step(&*tables, &pin)?;
            for (key, value) in pairs.iter().filter(|_| table != Table::Meta) {
                let parts: [&[u8]; 3] = [&[table as u8], key, value];
                hash = parts.into_iter().fold(hash, crc32c::crc32c_append);
            }
            Ok::<_, Error>((walk, hash))
        };
        (walk, hash) = member.scans.run(call.account(), step).await?;
    }
    let header = Some(member.header());
    Ok(HashResponse { header, hash })
}

pub(crate) async fn hash_kv(call: &Call, request: HashKvRequest) -> Result<HashKvResponse> {
    let (hash, current) = call
        .member
        .hash_kv(request.revision, call.account())
        .await?;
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
    let header = Some(call.member.header());
    let incarnation = call
        .member
        .node
        .query_local(|machine| machine.cluster.incarnation());
    Ok(FollowResponse {
        header,
        incarnation,
    })
}
