//! A lone client that etcd serves in a container of some size is served by kv in the same container.

use std::time::Duration;

use bytes::Buf;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::lease_client::LeaseClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::watch_client::WatchClient;
use kv_api::etcdserverpb::*;
use kv_net::rpc::{Encoding, Method, message};
use prost::Message;
use tonic::transport::Endpoint;
use tonic::{Code, Streaming};

use crate::harness::client::metric;
use crate::harness::cluster::count;
use crate::harness::container::Container;
use crate::harness::fuse_disk::LossyDisk;
use crate::harness::rpc::{create, put, put_random, range, watch};
use crate::harness::{LONG_REQUESTS, Server, TempDir, inject_delay};

const LEASE: i64 = 7;

fn key(number: usize) -> String {
    format!("k/{number:06}")
}

fn all_keys() -> RangeRequest {
    range("k/", "k0")
}

fn txn(puts: impl IntoIterator<Item = PutRequest>) -> TxnRequest {
    let operation = |put| RequestOp {
        request: Some(request_op::Request::RequestPut(put)),
    };
    TxnRequest {
        success: puts.into_iter().map(operation).collect(),
        ..TxnRequest::default()
    }
}

/// Sends `puts` puts, in transactions of about 1 MB at most.
async fn fill(server: &Server, puts: usize, put: impl Fn(usize) -> PutRequest) {
    let mut kv = KvClient::new(server.channel());
    let batch = (1_000_000 / put(0).encoded_len()).clamp(1, 128);
    for first in (0..puts).step_by(batch) {
        let written = kv.txn(txn((first..puts.min(first + batch)).map(&put)));
        if let Err(status) = written.await {
            panic!("rejected after {first} keys: {status}");
        }
    }
}

async fn grant(server: &Server, id: i64) {
    let mut leases = LeaseClient::new(server.channel());
    let granted = leases.lease_grant(LeaseGrantRequest { id, ttl: 3600 });
    granted.await.expect("a lease");
}

async fn next(responses: &mut Streaming<WatchResponse>) -> WatchResponse {
    let response = responses.message().await.expect("no error");
    let response = response.expect("an open stream");
    assert!(!response.canceled, "{response:?}");
    response
}

/// Watches each of the first `keys` keys, on one stream of a new connection.
async fn watch_keys(server: &Server, keys: usize) -> Streaming<WatchResponse> {
    let requests = (0..keys).map(|number| create(watch(&key(number), "")));
    let requests = stream::iter(requests).chain(stream::pending());
    let responses = WatchClient::new(server.channel()).watch(requests).await;
    let mut responses = responses.expect("a stream").into_inner();
    for _ in 0..keys {
        assert!(next(&mut responses).await.created);
    }
    responses
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn list_of_150_mb_is_served_in_1_gib() {
    let member = Container::start("lone-list", 1024, &[]);
    fill(&member.server, 1500, |n| put_random(&key(n), 100_000)).await;
    let list = member.kv().range(all_keys()).await.expect("a list");
    let sizes = list.get_ref().kvs.iter().map(|kv| kv.value.len());
    assert_eq!(sizes.sum::<usize>(), 150_000_000);
    member.assert_fits();
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn list_that_can_never_fit_gets_an_error_that_names_the_flag() {
    let member = Container::start("lone-too-large", 320, &[]);
    fill(&member.server, 260, |n| put_random(&key(n), 1_000_000)).await;
    let rejected = member.kv().range(all_keys()).await.map(drop);
    let rejected = rejected.expect_err("the list exceeds the limit");
    assert_eq!(rejected.code(), Code::ResourceExhausted, "{rejected}");
    assert!(rejected.message().contains("--memory-limit"), "{rejected}");
    let page = RangeRequest {
        limit: 10,
        ..all_keys()
    };
    let page = member.kv().range(page).await.expect("a page fits");
    assert_eq!(page.get_ref().kvs.len(), 10);
    member.assert_fits();
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn two_hundred_puts_of_250_kb_at_once_are_served_in_512_mib() {
    let member = Container::start("lone-puts", 512, &["--unsafe-no-fsync=false"]);
    let kv = member.kv();
    let send = async |number| kv.clone().put(put_random(&key(number), 250_000)).await;
    for result in join_all((0..200).map(send)).await {
        result.expect("a put");
    }
    member.assert_fits();
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn twenty_five_thousand_watches_are_served_in_512_mib() {
    let member = Container::start("lone-watches", 512, &[]);
    let mut responses = watch_keys(&member.server, 25_000).await;
    let last = put(&key(24_999), 0, false);
    member.kv().put(last).await.expect("a put");
    assert_eq!(next(&mut responses).await.events.len(), 1);
    member.assert_fits();
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn lease_with_150_000_keys_is_filled_and_revoked_in_512_mib() {
    let member = Container::start("lone-lease", 512, &[]);
    grant(&member.server, LEASE).await;
    fill(&member.server, 150_000, |n| put(&key(n), LEASE, false)).await;
    assert_eq!(count(&member.server).await.expect("a count"), 150_000);
    let mut leases = LeaseClient::new(member.server.channel());
    let revoked = leases.lease_revoke(LeaseRevokeRequest { id: LEASE });
    revoked.await.expect("a revocation");
    assert_eq!(count(&member.server).await.expect("a count"), 0);
    member.assert_fits();
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn twenty_thousand_keys_of_4000_bytes_are_stored_and_deleted_in_1_gib() {
    let member = Container::start("lone-long-keys", 1024, &[]);
    let long = |number| put(&key(number).repeat(500), 0, false);
    fill(&member.server, 20_000, long).await;
    let all = DeleteRangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        prev_kv: false,
    };
    let deletion = member.kv().delete_range(all).await.expect("a deletion");
    assert_eq!(deletion.get_ref().deleted, 20_000);
    member.assert_fits();
}

/// Stores `keys` keys with the value `v`, and then puts a key if the target is greater than `bound` for all of them.
async fn put_if_all_are_greater(keys: usize, target: CompareTarget, bound: TargetUnion) {
    let member = Container::start("lone-compare", 512, &[]);
    let with_value = |number| PutRequest {
        value: "v".into(),
        ..put(&key(number), 0, false)
    };
    fill(&member.server, keys, with_value).await;
    let compare = Compare {
        key: "k/".into(),
        range_end: "k0".into(),
        result: CompareResult::Greater as i32,
        target: target as i32,
        target_union: Some(bound),
    };
    let request = TxnRequest {
        compare: vec![compare],
        ..txn([put("done", 0, false)])
    };
    let response = member.kv().txn(request).await.expect("a transaction");
    assert!(response.get_ref().succeeded);
    member.assert_fits();
}

#[tokio::test]
async fn transaction_compares_1001_values() {
    put_if_all_are_greater(1001, CompareTarget::Value, TargetUnion::Value("a".into())).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn transaction_checks_that_a_prefix_of_120_000_keys_is_not_empty() {
    put_if_all_are_greater(120_000, CompareTarget::Version, TargetUnion::Version(0)).await;
}

fn keep_value(number: usize) -> PutRequest {
    PutRequest {
        ignore_value: true,
        ..put(&key(number), 0, false)
    }
}

#[tokio::test]
async fn transaction_keeps_22_values_of_1_mib_in_512_mib() {
    let member = Container::start("lone-kept", 512, &[]);
    fill(&member.server, 22, |n| put_random(&key(n), 1 << 20)).await;
    let kept = member.kv().txn(txn((0..22).map(keep_value))).await;
    kept.expect("a transaction");
    member.assert_fits();
}

/// On a disk with 20 ms per sync, etcd commits about 30 such transactions with each sync. The disk of this test is ten
/// times slower, so that the syncs remain the bottleneck on a busy machine.
#[tokio::test]
#[ignore = "full set: needs FUSE"]
async fn concurrent_transactions_that_keep_values_share_their_syncs() {
    const CALLERS: usize = 200;
    let dir = TempDir::new("lone-syncs");
    let disk = LossyDisk::mount(&dir.path().join("disk"));
    let log = format!("--wal-dir={}/wal", disk.path().display());
    let server = Server::start(dir.path(), &[&log, LONG_REQUESTS]);
    fill(&server, 3 * CALLERS, |n| put_random(&key(n), 100)).await;
    disk.slow_down(Duration::from_millis(200));
    let syncs = async || metric(&server, "etcd_disk_wal_fsync_duration_seconds_count").await;
    let (before, kv) = (syncs().await, KvClient::new(server.channel()));
    let send = async |caller: usize| {
        let puts = (3 * caller..3 * caller + 3).map(keep_value);
        kv.clone().txn(txn(puts)).await
    };
    for result in join_all((0..CALLERS).map(send)).await {
        result.expect("a transaction");
    }
    let syncs = syncs().await - before;
    assert!(syncs <= (CALLERS / 8) as f64, "{syncs} syncs");
}

/// With a small flow-control window, the member waits for the window. With a large one, it waits for the socket.
#[tokio::test]
#[ignore = "full set: slow"]
async fn backup_and_range_stream_continue_after_a_pause_of_70_s() {
    const KEYS: usize = 300;
    const VALUE_BYTES: usize = 100_000;
    let member = Container::start("lone-pause", 1024, &[]);
    fill(&member.server, KEYS, |n| put_random(&key(n), VALUE_BYTES)).await;
    let begin = async |window: u32| {
        let endpoint = Endpoint::from_shared(member.server.client_url()).expect("a URL");
        let endpoint = endpoint
            .initial_stream_window_size(window)
            .initial_connection_window_size(window);
        let mut maintenance = MaintenanceClient::new(endpoint.connect_lazy());
        let mut kv = KvClient::new(endpoint.connect_lazy()).max_decoding_message_size(usize::MAX);
        let backup = maintenance.snapshot(SnapshotRequest {});
        let (backup, list) = tokio::join!(backup, kv.range_stream(all_keys()));
        (backup.expect("a backup"), list.expect("a list"))
    };
    let streams = join_all([64 << 10, 1 << 30].map(begin)).await;
    // This blocks the only thread of the runtime, so the sockets are not read either.
    inject_delay(Duration::from_secs(70));
    for (mut backup, mut list) in streams {
        let (mut bytes, mut keys) = (0, 0);
        while let Some(part) = backup.get_mut().message().await.expect("the backup") {
            bytes += part.blob.len();
        }
        assert!(bytes > KEYS * VALUE_BYTES, "{bytes} bytes");
        while let Some(part) = list.get_mut().message().await.expect("the list") {
            keys += part.range_response.map_or(0, |part| part.kvs.len());
        }
        assert_eq!(keys, KEYS);
    }
    member.assert_fits();
}

/// Each renewal has an HTTP/2 frame of its own, as with etcd's client. The HTTP/2 library limits unread small frames.
#[tokio::test]
#[ignore = "full set: slow"]
async fn fifty_thousand_renewals_at_once_are_answered() {
    const RENEWALS: usize = 50_000;
    let member = Container::start("lone-renewals", 512, &[]);
    grant(&member.server, LEASE).await;
    let socket = tokio::net::TcpStream::connect(("127.0.0.1", member.server.client_port()));
    let socket = TokioIo::new(socket.await.expect("a connection"));
    let opened = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(1 << 30)
        .initial_connection_window_size(1 << 30)
        .handshake(socket);
    let (mut sender, connection) = opened.await.expect("a handshake");
    tokio::spawn(connection);
    let renewal = message::encode(&LeaseKeepAliveRequest { id: LEASE }, Encoding::Identity);
    let frames = std::iter::repeat_n(renewal.expect("a message"), RENEWALS);
    let frames = frames.map(Frame::data).map(Ok::<_, !>);
    let url = member.server.client_url() + Method::LeaseKeepAlive.path();
    let request = http::Request::post(url)
        .header("content-type", "application/grpc")
        .body(StreamBody::new(stream::iter(frames)));
    let response = sender.send_request(request.expect("a request")).await;
    let body = response.expect("a response").into_body().collect().await;
    let mut body = body.expect("an open connection").to_bytes();
    for number in 0..RENEWALS {
        assert!(body.has_remaining(), "{number} responses");
        body.advance(1);
        let length = body.get_u32() as usize;
        let response = LeaseKeepAliveResponse::decode(body.split_to(length));
        assert_eq!(response.expect("a response").ttl, 3600);
    }
    member.assert_fits();
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn two_hundred_connections_of_one_address_survive_a_large_deletion() {
    const KEYS: usize = 100_000;
    let member = Container::start("lone-deletion", 320, &[]);
    fill(&member.server, KEYS, |n| put(&key(n), 0, false)).await;
    let mut watches = join_all((0..200).map(|_| watch_keys(&member.server, 1))).await;
    let all = DeleteRangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        prev_kv: false,
    };
    let deletion = member.kv().delete_range(all).await.expect("a deletion");
    assert_eq!(deletion.get_ref().deleted, KEYS as i64);
    fill(&member.server, 1, |n| put(&key(n), 0, false)).await;
    for responses in &mut watches {
        let mut events = 0;
        while events < 2 {
            events += next(responses).await.events.len();
        }
    }
    member.assert_fits();
}
