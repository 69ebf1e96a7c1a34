//! The Lease service: grant, revoke, keep alive, time to live and list.

use std::sync::Arc;

use futures_util::FutureExt;
use http_body_util::BodyExt;
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::*;
use kv_net::rpc::shared_bytes::Data;
use kv_net::rpc::{Inbound, Method};
use kv_overload::{Kind, convert};
use kv_runtime::task::{boxed, spawn};
use kv_state::lease::LeaseId;
use kv_state::machine::{Command, command};
use kv_streams::renewals;
use tonic::Status;
use tonic::codec::{EncodeBody, SingleMessageCompressionOverride};
use tonic_prost::ProstEncoder;

use super::{Result, expect_reply};
use crate::audit;
use crate::call::Call;
use crate::grpc::call_metrics::{Messages, Received};

/// With this many leases or more, sort the list on a blocking thread: it takes a millisecond.
const LISTED_INLINE: usize = 10_000;

/// Memory per lease while a lease list is built and encoded.
const LISTED_BYTES: usize = 32;

pub(crate) async fn grant(
    call: &mut Call,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse> {
    loop {
        let id = match request.id {
            0 => call.member.lease_ids.next_positive(),
            id => id,
        };
        let command = Command::LeaseGrant(LeaseGrantRequest { id, ..request });
        call.check_space(command::cost(&command), || command.clone())
            .await?;

        match call.submit(command).await {
            // The generated ID is in use, so take the next one.
            Err(Error::Api(ApiError::LeaseExist)) if request.id == 0 => {}
            reply => return Ok(expect_reply!(reply?, LeaseGrant)),
        }
    }
}

pub(crate) async fn revoke(
    call: &mut Call,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse> {
    let reply = call.submit(Command::LeaseRevoke(request)).await?;
    Ok(expect_reply!(reply, LeaseRevoke))
}

pub(crate) async fn time_to_live(
    call: &mut Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse> {
    let data = &call.member.data;
    let memory = &mut call.memory;
    Ok(data.time_to_live(&call.who, request, memory).await?)
}

pub(crate) async fn list(call: &mut Call, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse> {
    let Call {
        member,
        who,
        memory,
        ..
    } = call;

    // Check the user first, because an anonymous client must not reserve memory.
    member.data.allow_user(who).await?;

    let count = member.node.machine().lessor.len();
    if memory.reserve(count * LISTED_BYTES, 0).is_err() {
        memory.retry().await?;
    }

    // A list that is sorted on this thread takes about as long as a step of a range read.
    memory.account().next_step().await;
    let (leases, revision) = member.data.leases(who)?;
    let is_long = leases.len() >= LISTED_INLINE;
    let ids = convert(memory.account(), is_long, move || leases.ids()).await;
    Ok(LeaseLeasesResponse {
        header: Some(member.header_at(revision)),
        leases: ids.iter().map(|id| LeaseStatus { id: id.0 }).collect(),
    })
}

/// Answers lease renewals in request order. Responses that are ready at the same time are sent together.
pub(crate) fn keep_alive(call: Call, requests: Inbound<Received>) -> Messages {
    let account = call.account().clone();
    let call = Arc::new(call);

    let renew = move |id| {
        let call = call.clone();
        let remote = call.remote.clone();
        let mut renewal =
            boxed(async move { renew(&call, LeaseId(id)).await.map_err(Status::from) });
        async move {
            // On a sole voter, a renewal never waits. So yield during a burst of them.
            tokio::task::coop::consume_budget().await;
            if let Some(response) = renewal.as_mut().now_or_never() {
                return response;
            }

            // Wait in a separate task, because this stream is not polled while its client does not read. The renewal
            // would then keep its slot among the requests to the leader, which all clients share.
            let response = spawn("lease renewal", remote.in_turns(renewal)).await;
            response.unwrap_or_else(|_| Err(ApiError::Stopped.into()))
        }
    };

    // An error ends the stream, and cancels the renewals after it.
    let responses = renewals::in_order(
        renewals::ids(requests),
        account.charge(Kind::Requests),
        renew,
    );

    let encoder = ProstEncoder::<LeaseKeepAliveResponse>::default();
    let plain = SingleMessageCompressionOverride::default();
    let body = EncodeBody::new_server(encoder, responses, None, plain, None);
    let charged = move |data: Data| data.charged_frame(account.charge(Kind::Responses));
    body.map_frame(move |frame| frame.map_data(Data::from).map_data(&charged))
        .boxed_unsync()
}

/// Renews a lease, if the token is still valid and its user may write all keys of the lease. An unknown lease has a TTL of 0.
async fn renew(call: &Call, id: LeaseId) -> Result<LeaseKeepAliveResponse, Error> {
    let member = &call.member;
    let header = Some(member.header());
    let log = |error: &Error| audit::refusal(call, Method::LeaseKeepAlive, error);

    let ttl = loop {
        let who = member.identify(&call.credentials).await.inspect_err(log)?;
        if let Some(ttl) = member.data.renew(&who, id).await.inspect_err(log)? {
            break ttl;
        }
    };

    Ok(LeaseKeepAliveResponse {
        header,
        id: id.0,
        ttl,
    })
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;
    use kv_net::rpc::{Encoding, Method, message};
    use kv_overload::testing::accounts;
    use kv_runtime::testing::wait::until;

    use super::*;
    use crate::testing::single_member;

    #[tokio::test]
    async fn waiting_renewals_finish_while_their_stream_is_not_polled() {
        single_member::with_member("lease-unread-renewal", async |node, _| {
            let server = single_member::server(node);
            let call = single_member::call(&server);
            let remote = call.remote.clone();
            let frame = message::encode(&LeaseKeepAliveRequest { id: 7 }, Encoding::Identity);
            let body = Received::new(Full::new(frame.expect("encoded")), Method::LeaseKeepAlive);
            let requests = Inbound::new(body, Encoding::Identity, 1024, &call.remote);
            let mut responses = keep_alive(call, requests);
            node.change_local(|machine| machine.lessor.demote());
            tokio::task::yield_now().await;
            assert!(responses.frame().now_or_never().is_none());
            // A renewal has a reference to its connection until it ends.
            let references = Arc::strong_count(&remote);
            let (now, grace) = (node.clock().uptime(), node.timing().election);
            node.change_local(|machine| machine.lessor.promote(now, grace));
            until("the renewal ends", || {
                Arc::strong_count(&remote) < references
            })
            .await;
        })
        .await;
    }

    #[tokio::test]
    async fn response_to_a_renewal_is_charged_until_it_is_read() {
        single_member::with_member("renewal-memory", async |node, _| {
            let server = single_member::server(node);
            let call = single_member::call(&server);
            let remote = call.remote.clone();
            let request = message::encode(&LeaseKeepAliveRequest { id: 7 }, Encoding::Identity);
            let body = Received::new(Full::new(request.expect("a frame")), Method::LeaseKeepAlive);
            let requests = Inbound::new(body, Encoding::Identity, 100, &remote);
            let unread = keep_alive(call, requests).frame().await;
            assert!(remote.account().used(Kind::Responses) > message::BUFFERED_FRAME_BYTES);
            drop(unread);
            assert_eq!(remote.account().used(Kind::Responses), 0);
        })
        .await;
    }

    #[tokio::test]
    async fn lists_of_leases_and_of_their_keys_yield_before_their_first_step() {
        single_member::with_member("lease-list-steps", async |node, _| {
            let server = single_member::server(node);
            let mut call = single_member::call(&server);
            let granted = grant(&mut call, LeaseGrantRequest { id: 7, ttl: 100 }).await;
            granted.expect("granted");
            let all = LeaseLeasesRequest::default();
            assert!(list(&mut call, all).now_or_never().is_none());
            let keys = LeaseTimeToLiveRequest { id: 7, keys: true };
            assert!(time_to_live(&mut call, keys).now_or_never().is_none());
        })
        .await;
    }

    #[tokio::test]
    async fn keys_that_a_lease_gets_while_a_call_waits_are_charged() {
        single_member::with_member("lease-keys-memory", async |node, _| {
            let server = single_member::server(node);
            let mut call = single_member::call(&server);
            let granted = grant(&mut call, LeaseGrantRequest { id: 7, ttl: 100 }).await;
            granted.expect("granted");
            let attach =
                |key: &[u8]| node.change_local(|machine| machine.lessor.attach(key, LeaseId(7)));
            attach(b"k");
            let [account] = accounts(100 << 20);
            let mut all_memory = account.charge(Kind::Responses);
            all_memory.set(100 << 20);
            call.memory = account.charge(Kind::Responses);
            let request = LeaseTimeToLiveRequest { id: 7, keys: true };
            let mut pending = Box::pin(time_to_live(&mut call, request));
            assert!(pending.as_mut().now_or_never().is_none());
            attach(&vec![b'a'; 1 << 20]);
            drop(all_memory);
            assert_eq!(pending.await.expect("listed").keys.len(), 2);
            assert!(account.used(Kind::Responses) >= 1 << 20);
        })
        .await;
    }
}
