//! Sends the model's requests as gRPC calls, and converts the responses to the model's types.

use kv_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_api::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare as WireCompare, DeleteRangeRequest,
    DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op, response_op,
};
use kv_api::mvccpb::KeyValue;
use tonic::Status;

use super::client::Client;
use super::linearizability::Outcome;
use super::model::{Body, Compare, Keys, Kv, ModelError, Request, Response, Txn};
use super::network::SMALL_PACKET_BYTES;
use super::run::VIOLATIONS;

/// A value that is a multiple of this number is large: it is sent with leading zeros.
pub const LARGE_VALUE_STEP: u64 = 64;

/// The network splits each write in two. With a value of this size, one of the pieces is a large packet.
const LARGE_VALUE_BYTES: usize = 2 * SMALL_PACKET_BYTES + 1;

/// Makes one call. With `serializable`, a read may return the member's stale local data.
///
/// Returns `None` for a write whose error tells a client of etcd that it was not applied.
pub async fn call(
    client: &Client,
    request: &Request,
    ttl: i64,
    serializable: bool,
) -> Option<Outcome> {
    let writes_keys = matches!(
        request,
        Request::Put(..) | Request::Delete(_) | Request::Txn(_)
    );
    Some(match answer(client, request, ttl, serializable).await {
        Ok((header, body)) => Outcome::Answered(Ok(Response {
            revision: header.map_or(0, |header| header.revision),
            body,
        })),
        Err(status) => match refusal(&status) {
            Some(error) => Outcome::Answered(Err(error)),
            None if writes_keys && !may_be_applied(&status) => return None,
            None => Outcome::Unknown,
        },
    })
}

/// Returns true for the errors with which etcd leaves the outcome of a write open, and for those that say it was applied.
fn may_be_applied(status: &Status) -> bool {
    let texts = [
        "request timed out",
        "server stopped",
        "mvcc: database space exceeded",
        "the request was applied",
    ];
    // A lost connection and an expired deadline lack the prefix.
    let message = status.message().strip_prefix("etcdserver: ");
    message.is_none_or(|message| texts.iter().any(|text| message.starts_with(text)))
}

type Answer = (Option<ResponseHeader>, Body);

async fn answer(
    client: &Client,
    request: &Request,
    ttl: i64,
    serializable: bool,
) -> Result<Answer, Status> {
    Ok(match request {
        Request::Get(keys, at) => {
            let range = RangeRequest {
                serializable,
                ..range(keys, *at)
            };
            let reply: RangeResponse = client.call("/etcdserverpb.KV/Range", range).await?;
            (reply.header, kvs(&reply.kvs))
        }
        Request::Put(key, value, lease) => {
            let put = put(*key, *value, *lease);
            let reply: PutResponse = client.call("/etcdserverpb.KV/Put", put).await?;
            (reply.header, Body::Put(reply.prev_kv.as_ref().map(read_kv)))
        }
        Request::Delete(keys) => {
            let delete = delete(keys);
            let path = "/etcdserverpb.KV/DeleteRange";
            let reply: DeleteRangeResponse = client.call(path, delete).await?;
            (reply.header, deleted(&reply))
        }
        Request::Txn(txn) => {
            let reply: TxnResponse = client
                .call("/etcdserverpb.KV/Txn", transaction(txn))
                .await?;
            let bodies = reply.responses.iter().map(body).collect();
            (reply.header, Body::Txn(reply.succeeded, bodies))
        }
        Request::Compact(revision) => {
            let compact = CompactionRequest {
                revision: *revision,
                physical: false,
            };
            let path = "/etcdserverpb.KV/Compact";
            let reply: CompactionResponse = client.call(path, compact).await?;
            (reply.header, Body::Done)
        }
        Request::Grant(id) => {
            let grant = LeaseGrantRequest { ttl, id: *id };
            let path = "/etcdserverpb.Lease/LeaseGrant";
            let reply: LeaseGrantResponse = client.call(path, grant).await?;
            (reply.header, Body::Done)
        }
        Request::Revoke(id) => {
            let revoke = LeaseRevokeRequest { id: *id };
            let path = "/etcdserverpb.Lease/LeaseRevoke";
            let reply: LeaseRevokeResponse = client.call(path, revoke).await?;
            (reply.header, Body::Done)
        }
    })
}

fn refusal(status: &Status) -> Option<ModelError> {
    let refusals = [
        (
            "required revision has been compacted",
            ModelError::Compacted,
        ),
        ("required revision is a future revision", ModelError::Future),
        ("requested lease not found", ModelError::NoLease),
        ("lease already exists", ModelError::LeaseExists),
    ];
    let mut refusals = refusals.into_iter();
    let found = refusals.find(|(text, _)| status.message().contains(text));
    found.map(|(_, refusal)| refusal)
}

/// Converts a key-value pair to the model's type.
pub fn read_kv(kv: &KeyValue) -> Kv {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Kv {
        key: text(&kv.key).parse().expect("a key is one letter"),
        value: text(&kv.value).parse().unwrap_or(0),
        created: kv.create_revision,
        modified: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

fn kvs(kvs: &[KeyValue]) -> Body {
    Body::Kvs(kvs.iter().map(read_kv).collect())
}

fn deleted(reply: &DeleteRangeResponse) -> Body {
    assert!(
        reply.deleted == reply.prev_kvs.len() as i64,
        "{VIOLATIONS} a deletion has miscounted its keys: {reply:?}"
    );
    Body::Deleted(reply.prev_kvs.iter().map(read_kv).collect())
}

/// Returns the `key` and `range_end` for `keys`.
pub fn bounds(keys: &Keys) -> (Vec<u8>, Vec<u8>) {
    let text = |key: char| key.to_string().into_bytes();
    (text(keys.from), keys.to.map(text).unwrap_or_default())
}

fn range(keys: &Keys, revision: i64) -> RangeRequest {
    let (key, range_end) = bounds(keys);
    RangeRequest {
        key,
        range_end,
        revision,
        ..RangeRequest::default()
    }
}

fn put(key: char, value: u64, lease: i64) -> PutRequest {
    let is_large = value.is_multiple_of(LARGE_VALUE_STEP);
    let width = if is_large { LARGE_VALUE_BYTES } else { 0 };
    PutRequest {
        key: key.to_string().into(),
        value: format!("{value:0width$}").into(),
        lease,
        prev_kv: true,
        ..PutRequest::default()
    }
}

fn delete(keys: &Keys) -> DeleteRangeRequest {
    let (key, range_end) = bounds(keys);
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: true,
    }
}

fn transaction(txn: &Txn) -> TxnRequest {
    let compare = |compare: &Compare| {
        let (key, target, union) = match *compare {
            Compare::Modified(key, revision) => {
                (key, CompareTarget::Mod, TargetUnion::ModRevision(revision))
            }
            Compare::Version(key, version) => {
                (key, CompareTarget::Version, TargetUnion::Version(version))
            }
        };
        WireCompare {
            result: CompareResult::Equal as i32,
            target: target as i32,
            key: key.to_string().into(),
            target_union: Some(union),
            ..WireCompare::default()
        }
    };
    TxnRequest {
        compare: txn.compare.iter().map(compare).collect(),
        success: txn.success.iter().map(operation).collect(),
        failure: txn.failure.iter().map(operation).collect(),
    }
}

fn operation(request: &Request) -> RequestOp {
    let request = match request {
        Request::Get(keys, at) => request_op::Request::RequestRange(range(keys, *at)),
        Request::Put(key, value, lease) => {
            request_op::Request::RequestPut(put(*key, *value, *lease))
        }
        Request::Delete(keys) => request_op::Request::RequestDeleteRange(delete(keys)),
        other => panic!("{other:?} does not go into a transaction"),
    };
    RequestOp {
        request: Some(request),
    }
}

fn body(response: &ResponseOp) -> Body {
    match response.response.as_ref().expect("a response") {
        response_op::Response::ResponseRange(reply) => kvs(&reply.kvs),
        response_op::Response::ResponsePut(reply) => Body::Put(reply.prev_kv.as_ref().map(read_kv)),
        response_op::Response::ResponseDeleteRange(reply) => deleted(reply),
        response_op::Response::ResponseTxn(_) => {
            panic!("the workload sends no nested transactions")
        }
    }
}
