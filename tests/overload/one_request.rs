//! A single request cannot take the memory or the time of a member.

use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::*;
use kv_net::rpc::Method;
use prost::Message;

use crate::harness::container::Container;
use crate::harness::rpc;

fn txn(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        success: requests.into_iter().map(operation).collect(),
        ..TxnRequest::default()
    }
}

/// Puts `width` copies of a transaction into another one, `levels` times.
fn nest(inner: TxnRequest, width: usize, levels: usize) -> TxnRequest {
    (0..levels).fold(inner, |inner, _| {
        txn(vec![Request::RequestTxn(inner); width])
    })
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn long_lists_are_rejected_before_they_are_decoded() {
    let member = Container::start("long-lists", 96, &[]);
    let channel = member.server.channel();

    let empty_items = |tag: u8| [tag << 3 | 2, 0].repeat(1_000_000);
    let tree = nest(TxnRequest::default(), 2, 17).encode_to_vec();
    for (method, message, error) in [
        (Method::Txn, empty_items(1), "too many operations"),
        (Method::Txn, empty_items(2), "too many operations"),
        (Method::Txn, tree, "too many requests"),
        (Method::MemberAdd, empty_items(1), "too many requests"),
        (Method::Origins, empty_items(1), "too many requests"),
    ] {
        let status = rpc::call(&channel, method, None, message)
            .await
            .expect_err(error);
        assert!(status.message().contains(error), "{method:?}: {status}");
    }
    member.assert_fits();
}
