//! The History service, which etcd does not have: the origins of changes, and the revision at a time.

use kv_api::kvpb::{OriginsRequest, OriginsResponse, RevisionAtRequest, RevisionAtResponse};

use super::Result;
use crate::call::Call;

pub(crate) async fn origins(call: &Call, request: OriginsRequest) -> Result<OriginsResponse> {
    let member = &call.member;
    let client = call.account();
    let found = member.data.origins(&call.who, &request.changes, client);
    let (origins, revision) = found.await?;
    let header = Some(member.header_at(revision));
    Ok(OriginsResponse { header, origins })
}

pub(crate) async fn revision_at(
    call: &Call,
    request: RevisionAtRequest,
) -> Result<RevisionAtResponse> {
    let member = &call.member;
    let client = call.account();
    let moment = member.data.moment(&call.who, request.wall_time_ms, client);
    let moment = moment.await?;
    Ok(RevisionAtResponse {
        header: Some(member.header_at(moment.newest)),
        revision: if moment.is_exact { moment.revision } else { 0 },
        oldest_revision: moment.oldest,
        oldest_time_ms: moment.oldest_time_ms,
        keep_history_ms: member.config.keep_history.as_millis() as i64,
    })
}
