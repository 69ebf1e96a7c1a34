//! The History service, which etcd does not have: the origins of changes, and the revision at a time.

use super::Result;
use crate::proto::kvpb::OriginsRequest;
use crate::proto::kvpb::OriginsResponse;
use crate::proto::kvpb::RevisionAtRequest;
use crate::proto::kvpb::RevisionAtResponse;
use crate::server::session::Session;

pub async fn origins(session: &Session, request: OriginsRequest) -> Result<OriginsResponse> {
    let member = &session.member;
    let (origins, revision) = member.node.origins(&session.who, &request.changes).await?;
    let header = Some(member.header_at(revision));
    Ok(OriginsResponse { header, origins })
}

pub async fn revision_at(
    session: &Session,
    request: RevisionAtRequest,
) -> Result<RevisionAtResponse> {
    let member = &session.member;
    let moment = member
        .node
        .moment(&session.who, request.wall_time_ms)
        .await?;
    Ok(RevisionAtResponse {
        header: Some(member.header_at(moment.newest)),
        revision: if moment.is_exact { moment.revision } else { 0 },
        oldest_revision: moment.oldest,
        oldest_time_ms: moment.oldest_time_ms,
        keep_history_ms: member.config.keep_history.as_millis() as i64,
    })
}
