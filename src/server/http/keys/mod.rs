//! A REST API for keys: `GET`, `PUT` and `DELETE` under `/v1/kv/`, with raw values as bodies.
//!
//! The mod revision of a key is its entity tag, so `If-Match` and `If-None-Match` give compare-and-swap. `?prefix`
//! returns pages, `?watch` returns server-sent events. Each request becomes a call of etcd's API, with the same checks,
//! limits and tokens. See `docs/http.md`.

mod events;
mod page;
mod request;

use std::sync::Arc;

use bytes::Bytes;
use bytes::BytesMut;
use http::HeaderValue;
use http::Method as Verb;
use http::Request;
use http::Response;
use http::StatusCode;
use http::header;
use http::request::Parts;
use http_body_util::BodyExt;
use tonic::Status;

use self::request::KeyRequest;
use super::NOSNIFF;
use super::answer;
use super::gateway::Gateway;
use super::gateway::refuse;
use super::gateway::within;
use crate::body::Body;
use crate::body::shared_bytes::Data;
use kv_api::error::ApiError;
use kv_api::error::Unlisted;
use kv_api::etcdserverpb::DeleteRangeRequest;
use kv_api::etcdserverpb::PutRequest;
use kv_api::etcdserverpb::RangeRequest;
use kv_api::etcdserverpb::RangeResponse;
use kv_api::etcdserverpb::RequestOp;
use kv_api::etcdserverpb::ResponseHeader;
use kv_api::etcdserverpb::TxnRequest;
use kv_api::etcdserverpb::TxnResponse;
use kv_api::etcdserverpb::request_op::Request as Operation;
use kv_api::etcdserverpb::response_op::Response as Done;
use kv_api::mvccpb::KeyValue;
use kv_base::text::go;
use kv_net::Remote;
use kv_net::RequestBody;
use kv_net::memory::Charge;
use kv_net::memory::Kind;
use kv_net::memory::SMALL_BYTES;
use kv_net::rpc::Method;

/// The content type of values, which are opaque bytes.
const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// Makes gRPC calls with the headers and the connection of one HTTP request.
struct Client<'a> {
    gateway: &'a Gateway,
    parts: Parts,
    remote: &'a Arc<Remote>,
}

impl Client<'_> {
    async fn call<Q, A>(&self, method: Method, request: Q) -> Result<(A, Charge), Status>
    where
        Q: prost::Message,
        A: prost::Message + Default,
    {
        let parts = self.parts.clone();
        self.gateway.ask(method, parts, request, self.remote).await
    }
}

/// Serves a request for `key`, the part of the path after `/v1/kv/`.
pub async fn answer_for(
    gateway: &Gateway,
    key: &str,
    request: Request<RequestBody>,
    remote: &Arc<Remote>,
) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let asked = match KeyRequest::of(key, &parts) {
        Ok(asked) => asked,
        Err(refusal) => return refuse(&refusal.into()),
    };
    let client = Client {
        gateway,
        parts,
        remote,
    };
    let answered = match client.parts.method {
        Verb::GET | Verb::HEAD if asked.watch => events::watch(&client, &asked).await,
        Verb::GET | Verb::HEAD if asked.prefix => page::get(&client, &asked).await,
        Verb::GET | Verb::HEAD => get(&client, &asked).await,
        Verb::PUT => put(&client, &asked, body).await,
        Verb::DELETE => delete(&client, &asked).await,
        _ => return super::method_not_allowed("GET, HEAD, PUT, DELETE"),
    };
    answered.unwrap_or_else(|status| refuse(&status))
}

async fn get(client: &Client<'_>, asked: &KeyRequest) -> Result<Response<Body>, Status> {
    let request = RangeRequest {
        key: asked.key.clone(),
        revision: asked.revision,
        ..Default::default()
    };
    let (found, charge): (RangeResponse, _) = client.call(Method::Range, request).await?;
    let pair = found.kvs.into_iter().next();
    let revision = pair.as_ref().map_or(0, |pair| pair.mod_revision);
    if let Some(failed) = asked.conditions.iter().find(|it| !it.holds(revision)) {
        if charge.bytes() >= SMALL_BYTES {
            // The value was copied, but is not sent. Yield with its charge, so that the budget stops thousands of such
            // reads from running in a row.
            client.remote.memory.next_step().await;
        }
        let status = match failed.is_about_change() {
            true => StatusCode::NOT_MODIFIED,
            false => StatusCode::PRECONDITION_FAILED,
        };
        return Ok(empty(status, revision));
    }
    let Some(pair) = pair else {
        return Err(Unlisted::KeyAbsent.into());
    };
    let value = Data::from(pair.value.clone()).charged(charge);
    let mut response = answer(StatusCode::OK, OCTETS, "").map(|_| Body::Text(Some(value)));
    describe(&mut response, &pair, found.header);
    Ok(response)
}

/// Adds the key's metadata as response headers.
fn describe(response: &mut Response<Body>, pair: &KeyValue, header: Option<ResponseHeader>) {
    let headers = response.headers_mut();
    headers.insert(header::ETAG, tag(pair.mod_revision));
    // A browser must not run a stored value as HTML or script in this host's origin.
    headers.insert(NOSNIFF, HeaderValue::from_static("nosniff"));
    if let Some(header) = header {
        headers.insert("x-etcd-revision", header.revision.into());
    }
    if pair.lease != 0
        && let Ok(id) = HeaderValue::from_str(&go::lease_id(pair.lease))
    {
        headers.insert("x-etcd-lease", id);
    }
}

fn tag(revision: i64) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{revision}\"")).expect("digits make a header value")
}

/// Returns a response without a body. `revision` is the key's mod revision, or 0 if the key does not exist.
fn empty(status: StatusCode, revision: i64) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    if revision > 0 {
        response.headers_mut().insert(header::ETAG, tag(revision));
    }
    response
}

async fn put(
    client: &Client<'_>,
    asked: &KeyRequest,
    body: RequestBody,
) -> Result<Response<Body>, Status> {
    if asked.prefix {
        return Err(Unlisted::ValueForPrefix.into());
    }
    let value = receive(body, client).await?;
    let request = PutRequest {
        key: asked.key.clone(),
        value: value.into(),
        lease: asked.lease,
        ..Default::default()
    };
    let (revision, _) = match change(client, asked, Operation::RequestPut(request)).await? {
        Ok(changed) => changed,
        Err(refusal) => return Ok(refusal),
    };
    Ok(empty(StatusCode::NO_CONTENT, revision))
}

/// Reads the value from a request body. An oversized value is read and discarded, so that the client can receive the
/// error.
async fn receive(mut body: RequestBody, client: &Client<'_>) -> Result<Bytes, Status> {
    /// An oversized value is read and discarded, so that the client can receive the error. Reading stops at this
    /// multiple of the size limit, which most oversized requests stay below.
    const MAX_TIMES_LONGEST: usize = 16;
    let longest = client.gateway.longest_request();
    let mut charge = client.remote.memory.charge(Kind::Requests);
    let gather = async {
        let (mut value, mut dropped) = (BytesMut::new(), 0);
        while dropped <= longest * MAX_TIMES_LONGEST
            && let Some(frame) = body.frame().await
        {
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            value.extend_from_slice(&frame.into_data().unwrap_or_default());
            if value.len() > longest || dropped > 0 {
                dropped += value.len();
                value = BytesMut::new();
            }
            charge.resize(value.len())?;
        }
        match dropped {
            0 => Ok(value.freeze()),
            _ => Err(ApiError::RequestTooLarge.into()),
        }
    };
    within(gather).await
}

async fn delete(client: &Client<'_>, asked: &KeyRequest) -> Result<Response<Body>, Status> {
    if asked.prefix && !asked.conditions.is_empty() {
        return Err(Unlisted::ConditionsForPrefix.into());
    }
    let (key, range_end) = asked.range();
    let request = DeleteRangeRequest {
        key,
        range_end,
        ..Default::default()
    };
    let change = change(client, asked, Operation::RequestDeleteRange(request));
    let (revision, deleted) = match change.await? {
        Ok(changed) => changed,
        Err(refusal) => return Ok(refusal),
    };
    if asked.prefix {
        return Ok(page::deleted(deleted, revision));
    }
    match deleted {
        0 => Err(Unlisted::KeyAbsent.into()),
        _ => Ok(empty(StatusCode::NO_CONTENT, 0)),
    }
}

/// Runs a put or a delete if the request's `If-Match` and `If-None-Match` conditions hold. Returns its revision and the
/// number of deleted keys, or else the 412 response.
async fn change(
    client: &Client<'_>,
    asked: &KeyRequest,
    operation: Operation,
) -> Result<Result<(i64, i64), Response<Body>>, Status> {
    let look = RangeRequest {
        key: asked.key.clone(),
        keys_only: true,
        ..Default::default()
    };
    let operations = |operation| {
        vec![RequestOp {
            request: Some(operation),
        }]
    };
    let request = TxnRequest {
        compare: asked.compares(),
        success: operations(operation),
        // A write without conditions needs no permission to read.
        failure: match asked.conditions.is_empty() {
            true => Vec::new(),
            false => operations(Operation::RequestRange(look)),
        },
    };
    let (done, _): (TxnResponse, _) = client.call(Method::Txn, request).await?;
    let revision = done.header.map_or(0, |header| header.revision);
    let first = done.responses.into_iter().next();
    Ok(match first.and_then(|first| first.response) {
        Some(Done::ResponseRange(found)) => {
            let revision = found.kvs.first().map_or(0, |pair| pair.mod_revision);
            Err(empty(StatusCode::PRECONDITION_FAILED, revision))
        }
        Some(Done::ResponseDeleteRange(done)) => Ok((revision, done.deleted)),
        _ => Ok((revision, 0)),
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::grpc::Grpc;
    use crate::testing::single_member;

    #[tokio::test]
    async fn a_value_that_is_not_sent_stays_charged_while_other_reads_run() {
        single_member::with_member("http-unchanged", async |node, _| {
            let server = single_member::server(node);
            single_member::put(node, b"a", 100_000).await;
            let grpc = Arc::new(Grpc::new(server.member.clone()));
            let gateway = Gateway::new(server.member.clone(), grpc);
            let remote = Remote::new("127.0.0.1:1".into());
            let request = Request::get("/v1/kv/a").header(header::IF_NONE_MATCH, "*");
            let (parts, ()) = request.body(()).expect("a request").into_parts();
            let asked = KeyRequest::of("a", &parts).expect("a key");
            let client = Client {
                gateway: &gateway,
                parts,
                remote: &remote,
            };
            let mut read = Box::pin(get(&client, &asked));
            while remote.memory.used(Kind::Responses) == 0 {
                assert!(read.as_mut().now_or_never().is_none());
                tokio::task::yield_now().await;
            }
            let response = read.await.expect("the key exists");
            assert_eq!(response.status(), StatusCode::NOT_MODIFIED);
        })
        .await;
    }
}
