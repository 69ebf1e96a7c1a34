//! The client for the KV service. It applies the client's namespace to all keys.

use futures_util::future::BoxFuture;
use kv_api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use kv_api::kvpb::{OriginsRequest, OriginsResponse, RevisionAtRequest, RevisionAtResponse};
use kv_net::rpc::Method;

use crate::{Client, Responses, Result};

/// Reads, writes and compacts keys.
#[derive(Clone)]
pub struct Kv(pub(super) Client);

impl Kv {
    /// The future is boxed, so that the code that decodes the keys is compiled and optimized in this crate.
    pub fn range(&self, mut request: RangeRequest) -> BoxFuture<'_, Result<RangeResponse>> {
        Box::pin(async move {
            let namespace = &self.0.namespace;
            namespace.prefix_range(&mut request.key, &mut request.range_end);
            let mut response: RangeResponse = self.0.unary(Method::Range, &request).await?;
            namespace.strip_all(&mut response.kvs);
            Ok(response)
        })
    }

    /// Like [`Kv::range`], but the server streams the result in chunks, which are merged here.
    pub fn range_stream(&self, request: RangeRequest) -> BoxFuture<'_, Result<RangeResponse>> {
        Box::pin(self.merge_stream(request))
    }

    async fn merge_stream(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        let namespace = &self.0.namespace;
        namespace.prefix_range(&mut request.key, &mut request.range_end);
        let mut pieces: Responses<RangeStreamResponse> = (self.0.channel)
            .server_stream(Method::RangeStream, request, self.0.call_options())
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
        let mut response: PutResponse = self.0.unary(Method::Put, &request).await?;
        namespace.strip_all(&mut response.prev_kv);
        Ok(response)
    }

    pub async fn delete(&self, mut request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        let namespace = &self.0.namespace;
        namespace.prefix_range(&mut request.key, &mut request.range_end);
        let mut response: DeleteRangeResponse = self.0.unary(Method::DeleteRange, &request).await?;
        namespace.strip_all(&mut response.prev_kvs);
        Ok(response)
    }

    pub async fn txn(&self, mut request: TxnRequest) -> Result<TxnResponse> {
        let namespace = &self.0.namespace;
        namespace.prefix_txn(&mut request);
        let mut response: TxnResponse = self.0.unary(Method::Txn, &request).await?;
        namespace.strip_txn(&mut response);
        Ok(response)
    }

    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        self.0.unary(Method::Compact, &request).await
    }
}

/// The History service. etcd answers its calls with `Unimplemented`.
impl Client {
    pub async fn origins(&self, mut request: OriginsRequest) -> Result<OriginsResponse> {
        for change in &mut request.changes {
            self.namespace.prefix_key(&mut change.key);
        }
        self.unary(Method::Origins, &request).await
    }

    pub async fn revision_at(&self, request: RevisionAtRequest) -> Result<RevisionAtResponse> {
        self.unary(Method::RevisionAt, &request).await
    }
}
