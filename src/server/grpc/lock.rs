//! The Lock service: a named lock that is held by a lease.

use super::Result;
use super::kv;
use super::lock_queue::acquire;
use super::lock_queue::without_code;
use crate::call::Call;
use kv_api::etcdserverpb::DeleteRangeRequest;
use kv_api::v3lockpb::*;

pub(crate) async fn lock(call: &Call, request: LockRequest) -> Result<LockResponse> {
    let acquired = acquire(call, request.name, request.lease, Vec::new()).await?;
    Ok(LockResponse {
        header: acquired.header,
        key: acquired.key,
    })
}

pub(crate) async fn unlock(call: &mut Call, request: UnlockRequest) -> Result<UnlockResponse> {
    let delete = DeleteRangeRequest {
        key: request.key,
        ..DeleteRangeRequest::default()
    };
    let header = kv::delete_range(call, delete)
        .await
        .map_err(without_code)?
        .header;
    Ok(UnlockResponse { header })
}
