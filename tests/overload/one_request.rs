//! A single request cannot take the memory or the time of a member.

use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::*;
use kv_net::rpc::Method;
use prost::Message;

use crate::harness::container::Container;
use crate::harness::{http, rpc};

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

#[tokio::test]
async fn client_versions_add_few_and_short_metrics() {
    let member = Container::start("versions", 512, &[]);
    let mut kv = member.kv();

    let short = (0..100).map(|minor| format!("3.{minor}"));
    for version in ["3".repeat(1000)].into_iter().chain(short) {
        let mut request = tonic::Request::new(rpc::range("k", ""));
        request
            .metadata_mut()
            .insert("client-api-version", version.parse().expect("a header"));
        kv.range(request).await.expect("a read");
    }

    let page = http::get(&member.server, "/metrics");
    let series = Vec::from_iter(
        page.lines()
            .filter(|line| line.contains("client_api_version=")),
    );
    assert!(
        series.len() < 40 && series.iter().all(|line| line.len() < 200),
        "{series:?}"
    );
    assert!(page.contains(r#"client_api_version="3.7""#));
}

#[tokio::test]
async fn transaction_that_compares_too_many_keys_does_not_enter_the_log() {
    let member = Container::start("compared-keys", 512, &["--max-txn-ops=2000"]);
    let mut kv = member.kv();
    let put = |number| Request::RequestPut(rpc::put(&format!("k{number}"), 0, false));
    kv.txn(txn((0..2000).map(put))).await.expect("the keys");

    let all_keys = Compare {
        key: "k".into(),
        range_end: "l".into(),
        ..Compare::default()
    };
    let comparing = TxnRequest {
        compare: vec![all_keys; 100],
        ..TxnRequest::default()
    };
    kv.txn(nest(comparing.clone(), 20, 1))
        .await
        .expect("four million keys");

    let over_limit = TxnRequest {
        failure: txn([put(2000)]).success,
        ..comparing.clone()
    };
    let request = txn([nest(comparing, 20, 1), over_limit].map(Request::RequestTxn));
    let status = kv.txn(request).await.expect_err("too many keys");
    assert!(
        status.message().contains("compares 4200000 keys"),
        "{status}"
    );

    let found = kv.range(rpc::range("k2000", "")).await.expect("a read");
    assert_eq!(found.get_ref().count, 0);
}
