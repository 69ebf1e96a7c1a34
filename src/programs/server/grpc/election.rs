//! The Election service: like a lock, with a value that other clients can read.

use futures_util::{Stream, stream};
use kv_api::encoded::Encoded;
use kv_api::error::Unlisted;
use kv_api::etcdserverpb::compare::TargetUnion;
use kv_api::etcdserverpb::{PutRequest, RangeResponse};
use kv_api::v3electionpb::*;
use kv_client::concurrency::{Calls, delete_if, put_if};
use kv_client::{Observer, concurrency};

use super::Result;
use super::lock_queue::{LocalClient, acquire};
use crate::call::Call;

/// Waits until the client is the leader.
pub(crate) async fn campaign(call: &Call, request: CampaignRequest) -> Result<CampaignResponse> {
    let CampaignRequest { name, lease, value } = request;
    let acquired = acquire(call, name.clone(), lease, value).await?;
    let leader = LeaderKey {
        name,
        key: acquired.key,
        rev: acquired.revision,
        lease: acquired.lease,
    };
    Ok(CampaignResponse {
        header: acquired.queued,
        leader: Some(leader),
    })
}

/// Updates the value of the election's leader key, if the caller still holds that key.
pub(crate) async fn proclaim(call: &Call, request: ProclaimRequest) -> Result<ProclaimResponse> {
    let client = LocalClient::new(call);
    let leader = request.leader.ok_or(Unlisted::ElectionLeaderMissing)?;

    let put = PutRequest {
        key: leader.key,
        value: request.value,
        // Grant a lease if the request has none: a key without a lease would stay the leader forever.
        lease: client.lease(leader.lease).await?,
        ..PutRequest::default()
    };
    let response = client
        .txn(put_if(put, TargetUnion::CreateRevision(leader.rev)))
        .await?;

    let header = response.header;
    if response.succeeded {
        Ok(ProclaimResponse { header })
    } else {
        Err(Unlisted::ElectionNotLeader.into())
    }
}

pub(crate) async fn leader(call: &Call, request: LeaderRequest) -> Result<LeaderResponse> {
    let client = LocalClient::new(call);
    let found = client.range(concurrency::first(&request.name)).await?;
    if found.kvs.is_empty() {
        Err(Unlisted::ElectionNoLeader.into())
    } else {
        Ok(leader_response(found))
    }
}

/// Gives up the leadership. Also succeeds if the client has lost it already.
pub(crate) async fn resign(call: &Call, request: ResignRequest) -> Result<ResignResponse> {
    let leader = request.leader.ok_or(Unlisted::ElectionLeaderMissing)?;
    let delete = delete_if(&leader.key, TargetUnion::CreateRevision(leader.rev));
    let header = LocalClient::new(call).txn(delete).await?.header;
    Ok(ResignResponse { header })
}

/// Sends each new leader and each new value. As in etcd, an error ends the stream without a status.
pub(crate) fn observe(call: Call, request: LeaderRequest) -> impl Stream<Item = Result<Encoded>> {
    let observer = Observer::of(LocalClient::streaming(&call), &request.name);
    stream::unfold((call, observer), |(call, mut observer)| async move {
        let found = observer.next().await.ok()?;
        Some((
            super::encode(&call, leader_response(found)),
            (call, observer),
        ))
    })
}

fn leader_response(found: RangeResponse) -> LeaderResponse {
    LeaderResponse {
        header: found.header,
        kv: found.kvs.into_iter().next(),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;
    use kv_overload::Kind;
    use kv_runtime::testing::wait::until;

    use super::*;
    use crate::testing::single_member;

    #[tokio::test]
    async fn unread_events_of_an_observer_are_charged_to_its_connection() {
        single_member::with_member("observer", async |node, _| {
            let server = single_member::server(node);
            let call = single_member::call(&server);
            let account = call.account().clone();
            single_member::put(node, b"e/1", 1).await;
            let request = LeaderRequest { name: "e".into() };
            let mut leaders = Box::pin(observe(call, request));
            assert!(leaders.next().await.is_some());
            single_member::put(node, b"e/1", 1 << 20).await;
            until("it is charged", || account.used(Kind::Events) >= 1 << 20).await;
        })
        .await;
    }
}
