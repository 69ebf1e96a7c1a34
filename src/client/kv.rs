//! The client for the KV service. It applies the client's namespace to all keys.

use kv_api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use kv_api::kvpb::{OriginsRequest, OriginsResponse, RevisionAtRequest, RevisionAtResponse};
use kv_net::rpc;

use crate::channel::Method;
use crate::{Client, Result};

const RANGE: Method<RangeRequest, RangeResponse> = Method::of(rpc::Method::Range);
const RANGE_STREAM: Method<RangeRequest, RangeStreamResponse> =
    Method::of(rpc::Method::RangeStream);
const PUT: Method<PutRequest, PutResponse> = Method::of(rpc::Method::Put);
const DELETE: Method<DeleteRangeRequest, DeleteRangeResponse> =
    Method::of(rpc::Method::DeleteRange);
const TXN: Method<TxnRequest, TxnResponse> = Method::of(rpc::Method::Txn);
const COMPACT: Method<CompactionRequest, CompactionResponse> = Method::of(rpc::Method::Compact);
const ORIGINS: Method<OriginsRequest, OriginsResponse> = Method::of(rpc::Method::Origins);
const REVISION_AT: Method<RevisionAtRequest, RevisionAtResponse> =
    Method::of(rpc::Method::RevisionAt);

/// Reads, writes and compacts keys.
#[derive(Clone)]
pub struct Kv(pub(super) Client);

impl Kv {
    pub async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        let namespace = &self.0.namespace;
        namespace.prefix_range(&mut request.key, &mut request.range_end);
        let mut response = self.0.unary(&RANGE, &request).await?;
        namespace.strip_all(&mut response.kvs);
        Ok(response)
    }

    /// Like [`Kv::range`], but the server streams the result in chunks, which are merged here.
    pub async fn range_stream(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        let namespace = &self.0.namespace;
        namespace.prefix_range(&mut request.key, &mut request.range_end);
        let mut pieces = (self.0.channel)
            .server_stream(&RANGE_STREAM, request, self.0.call_options())
            .await?;
        let mut whole = RangeResponse::default();
        while let Some(piece) = pieces.next().await? {
            let piece = piece.range_response.unwrap_or_default();
            whole.header = piece.header.or(whole.header);
            whole.kvs.extend(piece.kvs);
            whole.more |= piece.more;
            whole.count = whole.count.max(piece.count);
        }
        namespace.strip_all(&mut whole.kvs);
        Ok(whole)
    }

    pub async fn put(&self, mut request: PutRequest) -> Result<PutResponse> {
        let namespace = &self.0.namespace;
        namespace.prefix_key(&mut request.key);
        let mut response = self.0.unary(&PUT, &request).await?;
        namespace.strip_all(&mut response.prev_kv);
        Ok(response)
    }

    pub async fn delete(&self, mut request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        let namespace = &self.0.namespace;
        namespace.prefix_range(&mut request.key, &mut request.range_end);
        let mut response = self.0.unary(&DELETE, &request).await?;
        namespace.strip_all(&mut response.prev_kvs);
        Ok(response)
    }

    pub async fn txn(&self, mut request: TxnRequest) -> Result<TxnResponse> {
        let namespace = &self.0.namespace;
        namespace.prefix_txn(&mut request);
        let mut response = self.0.unary(&TXN, &request).await?;
        namespace.strip_txn(&mut response);
        Ok(response)
    }

    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        self.0.unary(&COMPACT, &request).await
    }
}

/// The History service. etcd answers its calls with `Unimplemented`.
impl Client {
    pub async fn origins(&self, mut request: OriginsRequest) -> Result<OriginsResponse> {
        for change in &mut request.changes {
            self.namespace.prefix_key(&mut change.key);
        }
        self.unary(&ORIGINS, &request).await
    }

    pub async fn revision_at(&self, request: RevisionAtRequest) -> Result<RevisionAtResponse> {
        self.unary(&REVISION_AT, &request).await
    }
}
