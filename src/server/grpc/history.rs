//! The History service, which etcd does not have: the origins of changes, and the revision at a time.

use kv_api::kvpb::{OriginsRequest, OriginsResponse, RevisionAtRequest, RevisionAtResponse};

use super::Result;
use crate::call::Call;

pub(crate) async fn origins(call: &Call, request: OriginsRequest) -> Result<OriginsResponse> {
    let (member, client) = (&call.member, &call.remote.memory);
    let found = member.node.origins(&call.who, &request.changes, client);
    let (origins, revision) = found.await?;
    let header = Some(member.header_at(revision));
    Ok(OriginsResponse { header, origins })
}

pub(crate) async fn revision_at(
    call: &Call,
    request: RevisionAtRequest,
) -> Result<RevisionAtResponse> {
    let member = &call.member;
    let moment = member
        .node
        .moment(&call.who, request.wall_time_ms, &call.remote.memory)
        .await?;
    Ok(RevisionAtResponse {
        header: Some(member.header_at(moment.newest)),
        revision: if moment.is_exact { moment.revision } else { 0 },
        oldest_revision: moment.oldest,
        oldest_time_ms: moment.oldest_time_ms,
        keep_history_ms: member.config.keep_history.as_millis() as i64,
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kv_net::Remote;
    use kv_state::auth::Who;

    use crate::testing::single_member;

    #[tokio::test]
    async fn history_request_does_not_wait_for_all_requests_of_another_address() {
        single_member::with_member("history-waits", async |node, _| {
            let [busy, other] = ["10.0.0.1:1", "10.0.0.2:1"].map(|from| Remote::new(from.into()));
            let (permits, who) = (&node.limits().origins, Who::Anonymous);
            let _kept = permits.acquire_shared(&busy.memory).await;
            let held = permits.acquire_shared(&busy.memory).await;
            let mut calls = [&busy, &busy, &other]
                .map(|remote| Box::pin(node.origins(&who, &[], &remote.memory)));
            for pending in &mut calls {
                assert!(pending.as_mut().now_or_never().is_none());
            }
            drop(held);
            let [first, _second, last] = calls;
            first.await.expect("read");
            last.await.expect("read before the second request");
        })
        .await;
    }
}
