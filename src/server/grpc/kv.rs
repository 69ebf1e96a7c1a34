//! KV: range, range stream, put, delete, txn, compact.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream;
use prost::Message;
use tokio_stream::Stream;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tracing::warn;

use super::super::caller;
use super::super::member::Member;
use super::stats::Sizes;
use super::stats::Stats;
use super::stats::quoted;
use crate::auth::Caller;
use crate::auth::Who;
use crate::error::ApiError;
use crate::error::Error;
use crate::machine::Command;
use crate::machine::Reply;
use crate::mvcc;
use crate::mvcc::Found;
use crate::net::memory::Charge;
use crate::proto::etcdserverpb::CompactionRequest;
use crate::proto::etcdserverpb::CompactionResponse;
use crate::proto::etcdserverpb::DeleteRangeRequest;
use crate::proto::etcdserverpb::DeleteRangeResponse;
use crate::proto::etcdserverpb::PutRequest;
use crate::proto::etcdserverpb::PutResponse;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::TxnResponse;
use crate::proto::etcdserverpb::range_request::SortTarget;
use crate::proto::txn::has_more_than;
use crate::rpc::Encoded;
use crate::rpc::Encoding;
use crate::rpc::Method;
use crate::rpc::message;
use crate::util::metrics;
use crate::util::text;
use crate::util::turns::blocking;

/// Comparisons and operations that a transaction may have together with those inside of it, if `--max-txn-ops` does not
/// allow it more by itself. Reading them holds up everybody else.
const MOST_TXN_PARTS: usize = 65_536;

pub struct Service {
    member: Arc<Member>,
}

/// Takes the reply that belongs to a command. Another one cannot come out of the machine.
macro_rules! expect_reply {
    ($reply:expr, $variant:ident) => {
        match $reply {
            Reply::$variant(response) => response,
            other => unreachable!(
                concat!("the reply to a ", stringify!($variant), " is {:?}"),
                other
            ),
        }
    };
}
pub(super) use expect_reply;

impl Service {
    pub fn new(member: Arc<Member>) -> Service {
        Service { member }
    }

    /// Refuses a transaction that would take long just to read: compressed, half a million operations are 2 KB.
    pub fn check_count(&self, txn: &[u8]) -> Result<(), Status> {
        // The comparisons and both branches may each have as many.
        let listed = self.member.config.max_txn_ops.saturating_mul(3);
        match has_more_than(listed.max(MOST_TXN_PARTS), txn) {
            true => Err(ApiError::TooManyOps.into()),
            false => Ok(()),
        }
    }

    /// Refuses what makes no sense to anybody: in etcd that comes before the question who asks.
    pub fn check(&self, method: Method, message: &Bytes) -> Result<(), Status> {
        match method {
            Method::Range => mvcc::check_range(&message::decode(message)?)?,
            Method::RangeStream => mvcc::check_stream(&message::decode(message)?)?,
            Method::Put => mvcc::check_put(&message::decode(message)?)?,
            Method::DeleteRange => mvcc::check_delete(&message::decode(message)?)?,
            Method::Txn => {
                let most = self.member.config.max_txn_ops;
                mvcc::txn::check(&message::decode(message)?, most)?;
            }
            _ => {}
        }
        Ok(())
    }

    async fn read(
        &self,
        who: &Who,
        request: &RangeRequest,
        memory: &mut Charge,
    ) -> Result<Found, Error> {
        let observe = |took, count| self.note_range(took, request, count);
        self.member.node.range(who, request, memory, observe).await
    }

    /// Answers a Range with the encoded message: for a long one, what a message is made of would take more
    /// memory than the message.
    pub async fn range_encoded(&self, request: Request<RangeRequest>) -> Result<Encoded, Status> {
        let stats = Stats::begin(&request, "/etcdserverpb.KV/Range");
        let mut memory = caller::memory(&request);
        let who = caller::who(&request);
        let request = request.into_inner();
        self.admit(&request)?;
        let found = self.read(&who, &request, &mut memory).await?;
        let header = self.member.header_at(found.revision());
        let count = found.count();
        let encoded = found.into_encoded(&header);
        stats.end(self.member.config.warn_unary, || Sizes {
            requests: 0,
            request_bytes: request.encoded_len(),
            responses: count,
            response_bytes: encoded.message().len(),
            content: range_text(&request),
        });
        Ok(encoded)
    }

    fn admit(&self, request: &RangeRequest) -> Result<(), Status> {
        if !request.serializable && self.member.node.is_learner() {
            return Err(ApiError::NotSupportedForLearner.into());
        }
        Ok(mvcc::check_range(request)?)
    }

    fn note_range(&self, took: Duration, request: &RangeRequest, count: Option<i64>) {
        let success = if count.is_some() { "true" } else { "false" };
        metrics::RANGE_DURATION
            .with_label_values(&[success])
            .observe(took.as_secs_f64());
        if took > self.member.config.warn_apply {
            metrics::SLOW_APPLIES.inc();
            warn!(
                took = %text::format_duration(took),
                "expected-duration" = %text::format_duration(self.member.config.warn_apply),
                prefix = "read-only range ",
                request = range_text(request),
                response = format!("range_response_count:{}", count.unwrap_or(0)),
                "apply request took too long"
            );
        }
    }

    async fn propose_put(
        &self,
        caller: Caller,
        request: PutRequest,
        memory: &mut Charge,
    ) -> Result<PutResponse, Error> {
        let (cost, command) = (mvcc::put_cost(&request), || Command::Put(request.clone()));
        self.member.check_space(cost, &caller.who, command).await?;
        mvcc::check_put(&request)?;
        let reply = self
            .member
            .submit_for(Command::Put(request), caller, memory)
            .await?;
        Ok(expect_reply!(reply, Put))
    }

    async fn answer_txn(
        &self,
        caller: Caller,
        memory: &mut Charge,
        request: TxnRequest,
    ) -> Result<TxnResponse, Error> {
        let (cost, command) = (mvcc::txn::cost(&request), || Command::Txn(request.clone()));
        self.member.check_space(cost, &caller.who, command).await?;
        mvcc::txn::check(&request, self.member.config.max_txn_ops)?;
        if mvcc::txn::is_read_only(&request) {
            return self
                .member
                .node
                .read_txn(&caller.who, &request, memory)
                .await;
        }
        let reply = self
            .member
            .submit_for(Command::Txn(request), caller, memory)
            .await?;
        Ok(expect_reply!(reply, Txn))
    }

    /// Waits until the engine has what the buffer had: then what was superseded is gone from it.
    async fn flush(&self) -> Result<(), Error> {
        let tables = self.member.node.tables().clone();
        Ok(blocking(move || tables.flush()).await?)
    }

    /// Compacts; with `physical` it answers once what was superseded is reclaimed.
    async fn finish_compaction(
        &self,
        caller: Caller,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Error> {
        let command = Command::Compaction(request);
        let reply = self.member.submit(command, caller).await;
        let upto = match &reply {
            Ok(_) => Some(request.revision),
            // Whoever asks again is refused, but waits as well.
            Err(Error::Api(ApiError::Compacted)) => {
                Some(self.member.node.machine().store.compacted())
            }
            Err(_) => None,
        };
        if let Some(upto) = upto.filter(|_| request.physical) {
            // Reclaiming would wait if the disk is full.
            self.flush().await?;
            let mut reclaimed = self.member.reclaimed.clone();
            let done = reclaimed.wait_for(|finished| *finished >= upto);
            done.await.map_err(|_| ApiError::Stopped)?;
            self.flush().await?;
        }
        Ok(expect_reply!(reply?, Compaction))
    }
}

impl Service {
    /// Answers a RangeStream with its messages, each as one frame with its memory.
    pub async fn range_stream(
        &self,
        who: Who,
        request: RangeRequest,
        encoding: Encoding,
        mut memory: Charge,
    ) -> Result<impl Stream<Item = Result<(Bytes, Charge), Status>> + use<>, Status> {
        mvcc::check_stream(&request)?;
        // Such a target without an order means ascending, as in a Range; chunks only come in key order.
        if request.sort_target() != SortTarget::Key || request.limit < 0 {
            self.admit(&request)?;
            let found = self.read(&who, &request, &mut memory).await?;
            let header = self.member.header_at(found.revision());
            let frame = message::pack(found.into_chunk(&header), encoding).await;
            let frame = frame.map(|frame| (frame, memory));
            return Ok(stream::once(async { frame }).left_stream());
        }
        let member = self.member.clone();
        let chunks = member.node.range_stream(&who, &request, memory).await?;
        let frames =
            stream::try_unfold((member, Some(chunks)), move |(member, chunks)| async move {
                let Some(chunks) = chunks else {
                    return Ok(None);
                };
                let (chunk, memory, rest) = chunks.next(|at| member.header_at(at)).await?;
                let frame = message::pack(chunk, encoding).await?;
                Ok(Some(((frame, memory), (member, rest))))
            });
        Ok(frames.right_stream())
    }

    pub async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let stats = Stats::begin(&request, "/etcdserverpb.KV/Put");
        let caller = caller::of(&request);
        let mut memory = caller::memory(&request);
        let request = request.into_inner();
        let (key, value_bytes) = (request.key.clone(), request.value.len());
        let response = self.propose_put(caller, request, &mut memory).await?;
        stats.end(self.member.config.warn_unary, || Sizes {
            requests: 1,
            request_bytes: key.len() + value_bytes,
            responses: 0,
            response_bytes: response.encoded_len(),
            content: format!("key:{} value_size:{value_bytes} ", quoted(&key)),
        });
        Ok(Response::new(response))
    }

    pub async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let stats = Stats::begin(&request, "/etcdserverpb.KV/DeleteRange");
        let caller = caller::of(&request);
        let mut memory = caller::memory(&request);
        let request = request.into_inner();
        mvcc::check_delete(&request).map_err(Status::from)?;
        let (key, size) = (request.key.clone(), request.encoded_len());
        let command = Command::DeleteRange(request);
        let reply = self.member.submit_for(command, caller, &mut memory).await?;
        let response = expect_reply!(reply, DeleteRange);
        stats.end(self.member.config.warn_unary, || Sizes {
            requests: 0,
            request_bytes: size,
            responses: response.deleted,
            response_bytes: response.encoded_len(),
            content: format!("key:{} ", quoted(&key)),
        });
        Ok(Response::new(response))
    }

    pub async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let stats = Stats::begin(&request, "/etcdserverpb.KV/Txn");
        let caller = caller::of(&request);
        let mut memory = caller::memory(&request);
        let request = request.into_inner();
        let (compares, successes, failures) = (
            request.compare.len(),
            request.success.len(),
            request.failure.len(),
        );
        let response = self.answer_txn(caller, &mut memory, request).await?;
        stats.end(self.member.config.warn_unary, || Sizes {
            requests: (successes + failures) as i64,
            request_bytes: 0,
            responses: response.responses.len() as i64,
            response_bytes: response.encoded_len(),
            content: format!("compare:{compares} success:{successes} failure:{failures} "),
        });
        Ok(Response::new(response))
    }

    pub async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let caller = caller::of(&request);
        let response = self.finish_compaction(caller, request.into_inner()).await?;
        Ok(Response::new(response))
    }
}

fn range_text(request: &RangeRequest) -> String {
    let end = match request.range_end.as_slice() {
        [] => String::new(),
        end => format!("range_end:{} ", quoted(end)),
    };
    format!("key:{} {end}", quoted(&request.key))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::super::super::alone::with_member_on;
    use super::*;
    use crate::raft::Held;
    use crate::storage::Table;
    use crate::storage::View;

    /// It is let go by the thread that would wait for it.
    #[tokio::test]
    async fn one_value_is_read_aside_while_the_engine_keeps_readers_out() {
        let held = Held::default();
        with_member_on(held.clone(), 0, "held-value", async |node, _| {
            held.reads.store(true, Ordering::SeqCst);
            let tables = node.tables().clone();
            let read = move || tables.get(Table::Meta, b"none").map_err(Error::from);
            let let_go = async {
                tokio::time::sleep(Duration::from_millis(1)).await;
                held.reads.store(false, Ordering::SeqCst);
            };
            let (read, ()) = tokio::join!(node.load(1, &None, read), let_go);
            assert_eq!(read.expect("it can be read"), None);
        })
        .await;
    }
}
