//! The KV service: Range, RangeStream, Put, DeleteRange, Txn and Compact.

use std::time::Instant;

use futures_util::{Stream, StreamExt, stream};
use kv_api::encoded::Encoded;
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::range_request::SortTarget;
use kv_api::etcdserverpb::*;
use kv_api::keyless_methods;
use kv_api::stream_methods;
use kv_net::rpc::Method;
use kv_net::rpc::message::decode;
use kv_overload::{Charge, Kind, convert};
use kv_state::machine::{Command, Machine};
use kv_state::mvcc;
use kv_state::mvcc::Found;
use prost::Message;

use super::cluster::check_urls;
use super::{Result, expect_reply};
use crate::call::Call;
use crate::grpc::call_metrics::{Sizes, describe, log_stats, note_range};
use crate::tasks::keep_history;

/// Validates the request of an unauthorised client: as in etcd, an invalid request is reported before a missing
/// permission.
pub(crate) fn check(call: &Call, method: Method, message: &[u8]) -> Result<()> {
    match method {
        Method::Range => mvcc::check_range(&decode(message)?)?,
        Method::RangeStream => mvcc::check_stream(&decode(message)?)?,
        Method::Put => mvcc::check_put(&decode(message)?)?,
        Method::DeleteRange => mvcc::check_delete(&decode(message)?)?,
        Method::Txn => mvcc::txn::check(&decode(message)?, call.member.config.max_txn_ops)?,
        Method::MemberAdd => check_urls(&decode::<MemberAddRequest>(message)?.peer_urls)?,
        Method::LeaseTimeToLive | Method::Origins | keyless_methods!() | stream_methods!() => {}
    }
    Ok(())
}

/// Returns the encoded response, because a `RangeResponse` with many keys would take more memory.
pub(crate) async fn range(call: &mut Call, request: RangeRequest) -> Result<Encoded> {
    let start = Instant::now();
    let found = read(call, &request).await?;
    let header = call.member.header_at(found.revision());
    let count = found.count();
    let encode = move || found.into_encoded(&header);
    let response = convert(call.account(), call.memory.is_large(), encode).await;

    log_stats(call, Method::Range, start, || Sizes {
        requests: 0,
        request_bytes: request.encoded_len(),
        responses: count,
        response_bytes: response.message().len(),
        content: describe(&request.key, &request.range_end),
    });
    Ok(response)
}

async fn read(call: &mut Call, request: &RangeRequest) -> Result<Found, Error> {
    let member = &call.member;
    if !request.serializable && member.node.is_learner() {
        return Err(ApiError::NotSupportedForLearner.into());
    }
    mvcc::check_range(request)?;

    let observe = |took, count| note_range(member, request, took, count);
    member
        .data
        .range(&call.who, request, &mut call.memory, observe)
        .await
}

pub(crate) async fn range_stream(
    mut call: Call,
    request: RangeRequest,
) -> Result<impl Stream<Item = Result<(Encoded, Charge)>>> {
    mvcc::check_stream(&request)?;

    // RangeStream sends its chunks in key order. So with another sort target, or with a negative limit, etcd sends the
    // whole result in a single message.
    if request.sort_target() != SortTarget::Key || request.limit < 0 {
        let found = read(&mut call, &request).await?;
        let header = call.member.header_at(found.revision());
        let encode = move || found.into_chunk(&header);
        let whole = convert(call.account(), call.memory.is_large(), encode).await;
        return Ok(stream::iter([Ok((whole, call.memory))]).left_stream());
    }

    let member = call.member;
    let chunks = member
        .data
        .range_stream(&call.who, &request, call.memory)
        .await?;

    let chunks = stream::try_unfold((member, Some(chunks)), |(member, chunks)| async move {
        let Some(chunks) = chunks else {
            return Ok(None);
        };
        let (chunk, memory, rest) = chunks.next(|revision| member.header_at(revision)).await?;
        Ok(Some(((chunk, memory), (member, rest))))
    });
    Ok(chunks.right_stream())
}

pub(crate) async fn put(call: &mut Call, request: PutRequest) -> Result<PutResponse> {
    let start = Instant::now();
    let cost = mvcc::put_cost(&request);
    let command = || Command::Put(request.clone());
    call.check_space(cost, command).await?;
    mvcc::check_put(&request)?;

    let key = request.key.clone();
    let value_bytes = request.value.len();
    let response = expect_reply!(call.submit(Command::Put(request)).await?, Put);

    log_stats(call, Method::Put, start, || Sizes {
        requests: 1,
        request_bytes: key.len() + value_bytes,
        responses: 0,
        response_bytes: response.encoded_len(),
        content: format!("{}value_size:{value_bytes} ", describe(&key, &[])),
    });
    Ok(response)
}

pub(crate) async fn delete_range(
    call: &mut Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse> {
    let start = Instant::now();
    mvcc::check_delete(&request)?;

    let key = request.key.clone();
    let request_bytes = request.encoded_len();
    let reply = call.submit(Command::DeleteRange(request)).await?;
    let response = expect_reply!(reply, DeleteRange);

    log_stats(call, Method::DeleteRange, start, || Sizes {
        requests: 0,
        request_bytes,
        responses: response.deleted,
        response_bytes: response.encoded_len(),
        content: describe(&key, &[]),
    });
    Ok(response)
}

pub(crate) async fn txn(call: &mut Call, request: TxnRequest) -> Result<TxnResponse> {
    let start = Instant::now();
    let cost = mvcc::txn::cost(&request);
    let command = || Command::Txn(request.clone());
    call.check_space(cost, command).await?;
    mvcc::txn::check(&request, call.member.config.max_txn_ops)?;

    let compares = request.compare.len();
    let successes = request.success.len();
    let failures = request.failure.len();
    let response = if mvcc::txn::is_read_only(&request) {
        let _decoded = call
            .account()
            .try_charge(Kind::Requests, request.allocated_bytes())?;
        let data = &call.member.data;
        let memory = &mut call.memory;
        data.read_txn(&call.who, &request, memory).await?
    } else {
        expect_reply!(call.submit(Command::Txn(request)).await?, Txn)
    };

    log_stats(call, Method::Txn, start, || Sizes {
        requests: (successes + failures) as i64,
        request_bytes: 0,
        responses: response.responses.len() as i64,
        response_bytes: response.encoded_len(),
        content: format!("compare:{compares} success:{successes} failure:{failures} "),
    });
    Ok(response)
}

/// Compacts the history. If the request sets `physical`, responds only when the old revisions are deleted from the
/// tables.
pub(crate) async fn compact(
    call: &mut Call,
    mut request: CompactionRequest,
) -> Result<CompactionResponse> {
    let member = &call.member;
    if !member.config.keep_history.is_zero() {
        // Check the permission now: `--keep-history` may postpone the compaction, which then runs without a check.
        let command = Command::Compaction(request);
        let check = |machine: &Machine| machine.check_access(&call.who, &command);
        member.data.read(check).await?;
    }

    let Some(revision) = keep_history::limit(member, request.revision).await? else {
        let header = Some(member.header());
        return Ok(CompactionResponse { header });
    };

    let is_lowered = revision < request.revision;
    request.revision = revision;
    let reply = call.submit(Command::Compaction(request)).await;
    let member = &call.member;

    let revision = match &reply {
        Ok(_) => Some(request.revision),
        // If the revision is already compacted, the request fails. With `physical`, it first waits until the compacted
        // records are deleted.
        Err(Error::Api(ApiError::Compacted)) => Some(member.data.compacted()),
        Err(_) => None,
    };
    if let Some(revision) = revision.filter(|_| request.physical) {
        let client = call.account();
        member.admin.wait_for_compaction(client, revision).await?;
    }

    match reply {
        // `--keep-history` lowered the revision, and another compaction has already reached it. Report success, because
        // the revision that the client requested is not compacted yet.
        Err(Error::Api(ApiError::Compacted)) if is_lowered => {}
        reply => return Ok(expect_reply!(reply?, Compaction)),
    }
    let header = Some(call.member.header());
    Ok(CompactionResponse { header })
}

#[cfg(test)]
mod tests {

    use futures_util::FutureExt;
    use kv_overload::Kind;
    use kv_overload::testing::accounts;
    use kv_state::auth::Who;
    use kv_storage::disk::RealDisk;

    use super::*;
    use crate::testing::single_member;
    use crate::testing::single_member::with_member_on;

    #[tokio::test]
    async fn transaction_is_charged_for_single_keys_while_it_waits_for_a_range() {
        with_member_on(RealDisk, 32 << 20, "txn-memory", async |node, _| {
            single_member::put(node, b"k", 500_000).await;
            let read = |range_end: &str| RequestOp {
                request: Some(request_op::Request::RequestRange(RangeRequest {
                    key: "k".into(),
                    range_end: range_end.into(),
                    serializable: true,
                    ..RangeRequest::default()
                })),
            };
            let request = TxnRequest {
                success: vec![read("z"), read("")],
                ..TxnRequest::default()
            };
            let [account] = accounts(100 << 20);
            let (who, mut memory) = (Who::Anonymous, account.charge(Kind::Responses));
            let data = node;
            let mut pending = Box::pin(data.read_txn(&who, &request, &mut memory));
            assert!(pending.as_mut().now_or_never().is_none());
            assert!(account.used(Kind::Responses) >= 500_000);
            assert_eq!(pending.await.expect("readable").responses.len(), 2);
        })
        .await;
    }

    #[tokio::test]
    async fn stream_yields_before_it_counts_keys_at_an_old_revision() {
        single_member::with_member("old-stream", async |node, _| {
            let request = RangeRequest {
                key: "a".into(),
                range_end: "z".into(),
                revision: 1,
                serializable: true,
                ..RangeRequest::default()
            };
            let (who, memory) = (Who::Anonymous, node.account().charge(Kind::Responses));
            let data = node;
            let mut pending = Box::pin(data.range_stream(&who, &request, memory));
            assert!(pending.as_mut().now_or_never().is_none());
            assert!(pending.await.is_ok());
        })
        .await;
    }
}
