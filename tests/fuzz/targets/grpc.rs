//! An input is the body of a gRPC call, after one byte that selects the encoding and the size of its pieces.
//!
//! The messages are transactions, because kv decodes those with its own code.

#![no_main]

use std::io;
use std::sync::LazyLock;

use bytes::Bytes;
use http_body::{Body, Frame};
use http_body_util::StreamBody;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use kv_api::txn::{MAX_DEPTH, decoded_bytes};
use kv_net::Remote;
use kv_net::rpc::message::{decode, encode, receive};
use kv_net::rpc::{Encoding, Inbound};
use kv_overload::Kind;
use prost::Message;
use tokio::runtime::{Builder, Runtime};

kv_fuzz::target!(read, seeds());

/// The size limit of a message. It is above 4 KiB, from which a message is decompressed on a blocking thread.
const LIMIT: usize = 6000;
const ENCODINGS: [Encoding; 2] = [Encoding::Identity, Encoding::Gzip];

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().unwrap());

fn txn(request: Request) -> TxnRequest {
    let request = Some(request);
    TxnRequest {
        success: vec![RequestOp { request }],
        ..Default::default()
    }
}

fn put(bytes: usize) -> TxnRequest {
    txn(Request::RequestPut(PutRequest {
        value: vec![7; bytes],
        ..Default::default()
    }))
}

fn seeds() -> Vec<Vec<u8>> {
    let nested = |depth| (0..depth).fold(put(1), |inner, _| txn(Request::RequestTxn(inner)));
    let mixed = TxnRequest {
        compare: vec![Compare::default(); 2],
        success: nested(2).success,
        failure: txn(Request::RequestRange(Default::default())).success,
    };

    let [plain, gzip] = ENCODINGS;
    let frame = |message: &TxnRequest, encoding| encode(message, encoding).unwrap().to_vec();
    vec![
        [vec![0], frame(&mixed, plain), frame(&put(0), plain)].concat(),
        [vec![200], frame(&nested(MAX_DEPTH), plain)].concat(),
        [vec![7], frame(&mixed, gzip), frame(&put(3), plain)].concat(),
        [vec![21], frame(&put(5000), gzip)].concat(),
    ]
}

fn body(bytes: &[u8], step: usize) -> impl Body<Data = Bytes, Error = io::Error> + Unpin {
    let frames = bytes.chunks(step).map(Bytes::copy_from_slice);
    StreamBody::new(futures_util::stream::iter(frames.map(Frame::data).map(Ok)))
}

/// Returns the first message, as a unary call reads it, and the messages of a stream up to its first error.
async fn read_body(
    bytes: &[u8],
    encoding: Encoding,
    step: usize,
) -> (Result<Bytes, String>, Vec<Result<TxnRequest, String>>) {
    let remote = Remote::new(String::new());
    let first = receive(&mut body(bytes, step), encoding, LIMIT, &remote).await;

    // Copy the message, because it may hold a charge.
    let first = first.map(|message| Bytes::copy_from_slice(&message));
    let mut inbound = Inbound::new(body(bytes, step), encoding, LIMIT, &remote);
    let mut all = Vec::new();
    while all.last().is_none_or(Result::is_ok)
        && let Some(message) = inbound.message().await.transpose()
    {
        all.push(message.map_err(|status| status.to_string()));
    }

    drop(inbound);
    assert_eq!(remote.account().used(Kind::Requests), 0);
    (first.map_err(|status| status.to_string()), all)
}

fn read(input: &[u8]) -> Option<()> {
    let (choice, bytes) = input.split_first()?;
    let encoding = ENCODINGS[usize::from(choice % 2)];

    // The result does not depend on how the bytes arrive.
    let steps = [usize::MAX, usize::from(choice / 2) + 1];
    let [whole, split] = steps.map(|step| RUNTIME.block_on(read_body(bytes, encoding, step)));
    assert_eq!(whole, split);

    // A unary call and a stream agree.
    let (first, all) = whole;
    let first = first.ok()?;
    let decoded = decode::<TxnRequest>(first.clone()).map_err(|status| status.to_string());
    assert!(first.len() <= LIMIT);
    assert_eq!(decoded, all[0]);

    // A request is charged for all its memory, and the log can hold it.
    let predicted = decoded_bytes(&first, usize::MAX);
    let txn = decoded.ok()?;
    assert!(predicted.unwrap() >= txn.allocated_bytes());
    assert_eq!(TxnRequest::decode(&txn.encode_to_vec()[..]), Ok(txn));
    all.iter().all(Result::is_ok).then_some(())
}
