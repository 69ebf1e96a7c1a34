//! The Lock service: a named lock that is held by a lease.

use kv_api::etcdserverpb::DeleteRangeRequest;
use kv_api::v3lockpb::*;

use super::lock_queue::{acquire, without_code};
use super::{Result, kv};
use crate::call::Call;

pub(crate) async fn lock(call: &Call, request: LockRequest) -> Result<LockResponse> {
    let acquired = acquire(call, request.name, request.lease, Vec::new()).await?;
    Ok(LockResponse {
        header: acquired.header,
        key: acquired.key,
    })
}

pub(crate) async fn unlock(call: &mut Call, request: UnlockRequest) -> Result<UnlockResponse> {
    let delete = DeleteRangeRequest::one(request.key);
    let header = kv::delete_range(call, delete)
        .await
        .map_err(without_code)?
        .header;
    Ok(UnlockResponse { header })
}
