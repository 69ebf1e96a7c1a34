//! A member stays within its container, whatever clients request and leave unread, and other clients are still served.
//!
//! `make test-long SUITE=memory` runs the tests at full size: 300 connections request 100 MB each, with a limit of 1
//! GiB.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use kv_api::error::ApiError;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::watch_client::WatchClient;
use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest,
};
use kv_net::rpc::{Encoding, message};
use prost::Message;

use crate::harness::client::metric;
use crate::harness::container::Container;
use crate::harness::process::peak_of;
use crate::harness::proxy::Proxy;
use crate::harness::rpc::{create, put_random as put, range, watch};
use crate::harness::{
    LONG_REQUESTS, Server, TempDir, eventually, eventually_within, inject_delay_async, scaled,
    shell,
};

const VALUE_BYTES: usize = 100_000;

/// A member in a container, with data.
struct Limited {
    container: Container,
    keys: usize,
    connections: usize,
}

impl Limited {
    async fn start(name: &str, flags: &[&str]) -> Limited {
        let scale = scaled(1) as usize;
        let container = Container::start(name, 288 + 108 * scale, flags);
        Limited::fill(container, 100 * scale, 50 + 25 * scale).await
    }

    async fn fill(container: Container, keys: usize, connections: usize) -> Limited {
        let mut kv = container.kv();
        for key in 0..keys {
            let stored = kv.put(put(&format!("k{key}"), VALUE_BYTES)).await;
            stored.expect("it fits");
        }
        kv.put(put("large", 1_000_000)).await.expect("it fits");
        kv.put(put("small", 10)).await.expect("it fits");
        Limited {
            container,
            keys,
            connections,
        }
    }

    /// Sends `bytes` on each of many connections, and reads nothing.
    fn flood(&self, bytes: &[u8]) -> Vec<TcpStream> {
        let connect = |_| {
            let stream = TcpStream::connect(("127.0.0.1", self.container.server.client_port()));
            let mut stream = stream.expect("a connection");
            // The member may already have closed the connection, because its memory is short.
            let _ = stream.write_all(bytes);
            stream
        };
        (0..self.connections).map(connect).collect()
    }

    /// Returns the bytes that the member has charged for `kind`.
    async fn used(&self, kind: &str) -> f64 {
        let name = format!(r#"kv_budget_used_bytes{{budget="{kind}"}}"#);
        metric(&self.container.server, &name).await
    }

    /// Checks that other clients at the same address are served while the connections of `flood` stay open. An ordinary
    /// client must see no error. A client that lists all keys competes with the flood, so it may have to try again.
    async fn check(&self, flood: Vec<TcpStream>) {
        eventually("the flood holds memory", async || {
            self.used("responses").await + self.used("events").await > 1e6
        })
        .await;
        let (mut kv, mut lister) = (self.container.kv(), self.container.kv());
        let mut list = std::pin::pin!(eventually("a list", async || {
            lister.range(everything()).await
        }));
        let mut listed = None;
        while listed.is_none() {
            let round = async {
                self.serve_ordinary_client(&mut kv).await;
                self.container.assert_fits();
                inject_delay_async(Duration::from_millis(500)).await;
            };
            let mut round = std::pin::pin!(round);
            tokio::select! {
                () = &mut round => {}
                list = &mut list => {
                    listed = Some(list.into_inner().kvs.len());
                    round.await;
                }
            }
        }
        assert_eq!(listed, Some(self.keys));
        self.serve_ordinary_client(&mut kv).await;
        self.container.assert_fits();
        drop(flood);
    }

    /// Reads a small and a large value, puts one, and receives its event on a new connection.
    async fn serve_ordinary_client(&self, kv: &mut KvClient<tonic::transport::Channel>) {
        for (key, bytes) in [("small", 10), ("large", 1_000_000)] {
            let found = kv.range(range(key, "")).await.expect(key);
            assert_eq!(found.into_inner().kvs[0].value.len(), bytes);
        }
        let requests = stream::iter([create(watch("other", ""))]).chain(stream::pending());
        let mut watches = WatchClient::new(self.container.server.channel());
        let mut responses = watches.watch(requests).await.expect("a watch");
        let mut next = async || {
            let response = responses.get_mut().message().await.expect("no error");
            response.expect("an open stream")
        };
        let created = next().await;
        assert!(created.created && !created.canceled, "{created:?}");
        kv.put(put("other", VALUE_BYTES)).await.expect("a put");
        assert_eq!(next().await.events.len(), 1);
    }
}

fn everything() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    }
}

/// An HTTP/2 connection with this flow-control window and one call.
fn call(window: u32, path: &str, request: &impl Message) -> Vec<u8> {
    let message = message::encode(request, Encoding::Identity).expect("a frame");
    [preface(window), headers(1, path), frame(0, 1, 1, &message)].concat()
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

const RESET: u8 = 3;
const SETTINGS: u8 = 4;

/// Reads frames until one has this type.
fn read_until(stream: &mut TcpStream, kind: u8) {
    let mut head = [!kind; 9];
    while head[3] != kind {
        stream.read_exact(&mut head).expect("an open connection");
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream
            .read_exact(&mut vec![0; length as usize])
            .expect("a whole frame");
    }
}

fn headers(stream: u32, path: &str) -> Vec<u8> {
    let field = |name: &[u8], value: &str| [name, &[value.len() as u8], value.as_bytes()].concat();
    // HPACK: `POST` and `http`, then path, authority and content type. Header names are indexes into the static table.
    let head = [
        vec![0x83, 0x86],
        field(&[0x04], path),
        field(&[0x01], "x"),
        field(&[0x0f, 0x10], "application/grpc"),
    ];
    frame(1, 4, stream, &head.concat())
}

fn preface(window: u32) -> Vec<u8> {
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        // Set the flow-control window of each stream (SETTINGS), and raise that of the connection (WINDOW_UPDATE).
        frame(4, 0, 0, &[&[0, 4], &window.to_be_bytes()[..]].concat()),
        frame(8, 0, 0, &window.max(1).to_be_bytes()),
    ]
    .concat()
}

async fn unread(name: &str, flags: &[&str], bytes: &[u8]) {
    let member = Limited::start(name, flags).await;
    member.check(member.flood(bytes)).await;
}

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const NO_CACHE: &str = "--value-cache-bytes=0";

#[tokio::test]
#[ignore = "full set: slow"]
async fn member_in_1_gib_serves_others_while_300_connections_leave_30_mb_each_unread() {
    let flags = ["--value-cache-bytes=268435456"];
    let member = Limited::fill(Container::start("memory-socket", 1024, &flags), 300, 300).await;
    let cached = member.used("values").await;
    let flood = member.flood(&call(1 << 30, RANGE, &everything()));
    eventually("memory is short, so the cache shrinks", async || {
        member.used("values").await < cached / 2.0
    })
    .await;
    member.check(flood).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn ranges_from_disk_with_a_window_of_zero_stay_within_the_container() {
    unread("memory-window", &[NO_CACHE], &call(0, RANGE, &everything())).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn unread_sorted_transactions_stay_within_the_container() {
    let sorted = RangeRequest {
        sort_target: 4,
        ..everything()
    };
    let txn = TxnRequest {
        success: vec![RequestOp {
            request: Some(Request::RequestRange(sorted)),
        }],
        ..TxnRequest::default()
    };
    let call = call(0, "/etcdserverpb.KV/Txn", &txn);
    unread("memory-txn", &[NO_CACHE], &call).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn unread_range_streams_stay_within_the_container() {
    let call = call(1 << 20, "/etcdserverpb.KV/RangeStream", &everything());
    unread("memory-stream", &[NO_CACHE], &call).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn unread_json_stays_within_the_container() {
    let body = r#"{"key":"aw==","range_end":"bA=="}"#;
    let length = body.len();
    let head = format!("POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
    unread("memory-json", &[], (head + body).as_bytes()).await;
}

/// Each watch starts at another revision, so that they share no events.
#[tokio::test]
async fn unread_history_stays_within_the_container() {
    let member = Limited::start("memory-watch", &[]).await;
    let mut flood = member.flood(&[]);
    for (number, stream) in flood.iter_mut().enumerate() {
        let mut request = watch("k", "l");
        request.start_revision = 2 + number as i64;
        let call = call(0, "/etcdserverpb.Watch/Watch", &create(request));
        stream.write_all(&call).expect("an open connection");
    }
    member.check(flood).await;
}

/// Each connection stays within the bytes that are always granted, so only their number exhausts the memory.
#[tokio::test]
#[ignore = "full set: slow"]
async fn thousands_of_connections_stay_within_the_container_and_remove_no_history() {
    kv_net::raise_file_limit();
    let mut member = Limited::start("memory-connections", &["--keep-history=1h"]).await;
    let mut kv = member.container.kv();
    let stored = kv.put(put("other", 10)).await.expect("served").into_inner();
    let postponed = CompactionRequest {
        revision: stored.header.expect("a header").revision,
        physical: false,
    };
    kv.compact(postponed).await.expect("accepted");
    let request = message::encode(&put("k", 50_000), Encoding::Identity).expect("a frame");
    let mut bytes = [preface(65_535), headers(1, "/etcdserverpb.KV/Put")].concat();
    for part in request.as_chunks::<16_000>().0 {
        bytes.extend(frame(0, 0, 1, part));
    }
    // Each connection takes about 128 KiB, so together they would exceed the memory limit.
    let limit = metric(&member.container.server, "kv_memory_limit_bytes").await;
    member.connections = 1;
    // A client that leaks connections opens the next one after the last was served or refused.
    let leak = |_| {
        let mut stream = member.flood(&bytes).remove(0);
        let _ = stream.read(&mut [0]);
        stream
    };
    let flood: Vec<_> = (0..limit as usize / (100 << 10)).map(leak).collect();
    let read = kv.range(range("small", "")).await;
    read.expect("an older connection");
    drop(flood);
    let mut kv = member.container.kv();
    eventually("a new connection is served", async || {
        kv.put(put("other", 10)).await.is_ok()
    })
    .await;
    let first = RangeRequest {
        key: "k0".into(),
        revision: 2,
        ..RangeRequest::default()
    };
    kv.range(first).await.expect("the history remains");
    member.container.assert_fits();
}

/// The rest of a rejected request still arrives, and no call reads it.
#[tokio::test]
async fn rejected_requests_do_not_close_a_connection_with_an_open_watch() {
    let dir = TempDir::new("memory-rejected");
    let server = Server::start(dir.path(), &["--memory-limit=256MiB", LONG_REQUESTS]);
    let mut stream = TcpStream::connect(("127.0.0.1", server.client_port())).expect("a connection");
    let mut answers = stream.try_clone().expect("a socket");
    let mut send = |frames: &[&[u8]]| {
        stream
            .write_all(&frames.concat())
            .expect("an open connection");
    };
    send(&[&preface(1 << 20)]);
    read_until(&mut answers, SETTINGS);
    send(&[
        &frame(SETTINGS, 1, 0, &[]),
        &headers(1, "/etcdserverpb.Watch/Watch"),
    ]);
    // Each call announces a message that is too long. Together they exceed the window of the connection.
    for call in (3..43).step_by(2) {
        send(&[&headers(call, PUT), &frame(0, 0, call, &[0, 1, 0, 0, 0])]);
        read_until(&mut answers, RESET);
        send(&[&frame(0, 0, call, &[0; 60_000]).repeat(15)]);
    }
    let message = message::encode(&put("last", 1), Encoding::Identity).expect("a frame");
    send(&[&headers(43, PUT), &frame(0, 1, 43, &message)]);
    let keys = async || metric(&server, "etcd_debugging_mvcc_keys_total").await;
    eventually("the last put is applied", async || keys().await == 1.0).await;
}

/// With a small flow-control window, the HTTP/2 library takes the event from the watch's outbox, but cannot send all of
/// it.
#[tokio::test]
async fn an_event_is_charged_until_the_client_has_read_it() {
    let dir = TempDir::new("memory-event");
    let server = Server::start(dir.path(), &["--unsafe-no-fsync", LONG_REQUESTS]);
    let mut kv = KvClient::new(server.channel());
    kv.put(put("k", 1 << 20)).await.expect("it fits");
    let mut request = watch("k", "l");
    request.start_revision = 1;
    let mut stream = TcpStream::connect(("127.0.0.1", server.client_port())).expect("a connection");
    let call = call(1000, "/etcdserverpb.Watch/Watch", &create(request));
    stream.write_all(&call).expect("an open connection");
    // Read a whole window of 1000 bytes. Only the event is large enough to fill it, so its sending has begun.
    stream
        .read_exact(&mut [0; 1000])
        .expect("the start of the event");
    let charged = async || metric(&server, r#"kv_budget_used_bytes{budget="events"}"#).await;
    eventually("it is charged", async || charged().await > 900e3).await;
    drop(stream);
    eventually("it is released", async || charged().await == 0.0).await;
}

/// The test uses long keys to reach the memory limit quickly: they fill the index, which is not charged to the budget.
#[tokio::test]
#[ignore = "full set: slow"]
async fn a_member_at_its_limit_rejects_puts_and_accepts_deletions() {
    let dir = TempDir::new("memory-full");
    let flags = ["--memory-limit=160MiB", "--unsafe-no-fsync", LONG_REQUESTS];
    let server = Server::start(dir.path(), &flags);
    let mut kv = KvClient::new(server.channel());
    let mut refusal = None;
    for number in 0..4000 {
        let operation = |part: usize| {
            let key = format!("k{number}/{part}{}", "x".repeat(1000));
            RequestOp {
                request: Some(Request::RequestPut(put(&key, 0))),
            }
        };
        let txn = TxnRequest {
            success: (0..50).map(operation).collect(),
            ..TxnRequest::default()
        };
        refusal = kv.txn(txn).await.err();
        if refusal.is_some() {
            break;
        }
    }
    let refusal = ApiError::from_status(&refusal.expect("200 MB do not fit"));
    assert_eq!(refusal, Some(ApiError::TooManyRequests));
    let request = Some(Request::RequestPut(put("compact_rev_key", 4)));
    let before_compaction = TxnRequest {
        success: vec![RequestOp { request }],
        ..TxnRequest::default()
    };
    kv.txn(before_compaction)
        .await
        .expect("Kubernetes can still compact");
    let limit = metric(&server, "kv_memory_limit_bytes").await;
    assert_eq!(limit, f64::from(160 << 20));
    let delete = DeleteRangeRequest {
        key: "k100".into(),
        range_end: "k101".into(),
        ..DeleteRangeRequest::default()
    };
    kv.delete_range(delete).await.expect("deletions still work");
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn doctor_names_a_member_that_keeps_rejecting_writes() {
    let dir = TempDir::new("memory-doctor");
    let flags = ["--memory-limit=96MiB", "--unsafe-no-fsync", LONG_REQUESTS];
    let server = Server::start(dir.path(), &flags);
    let mut kv = KvClient::new(server.channel());
    let doctor = format!("kv doctor --endpoints={}", server.client_url());

    // Each flush frees some memory, so the member is filled until that no longer helps.
    let mut keys = (0..).map(|number| format!("{number}{}", "x".repeat(100_000)));
    eventually("doctor reports the full memory", async || {
        while kv.put(put(&keys.next().expect("a key"), 0)).await.is_ok() {}

        let report = shell::run(&doctor, false);
        !report.status.success()
            && shell::text(&report).contains("rejects writes for lack of memory")
    })
    .await;
}

/// These are the defaults in a container of 128 MiB, on machines with more and more processors.
#[tokio::test]
#[ignore = "full set: slow"]
async fn writes_work_again_after_a_burst_with_any_number_of_threads() {
    for threads in [1, 7, 32] {
        let member = Container::start("memory-burst", 128, &[&format!("--threads={threads}")]);
        for bytes in [300, 5000, 40_000, 100_000, 200_000, 300_000] {
            let client = async |_| {
                let mut kv = member.kv();
                for key in ["a", "b", "c", "a"] {
                    // The member may reject a part of the burst.
                    kv.put(put(key, bytes)).await.ok();
                }
            };
            join_all((0..64).map(client)).await;
        }

        // A put alone could slip in before the member has measured its memory.
        let what = format!("a member with {threads} threads accepts writes");
        eventually_within(Duration::from_secs(10), &what, async || {
            let resident = metric(&member.server, "process_resident_memory_bytes").await;
            let limit = metric(&member.server, "kv_memory_limit_bytes").await;
            resident < limit * 0.95 && member.kv().put(put("small", 10)).await.is_ok()
        })
        .await;
    }
}

/// A transaction that puts 128 keys. They are different for each `number`.
fn many_keys(number: usize) -> TxnRequest {
    let operation = |part: usize| RequestOp {
        request: Some(Request::RequestPut(put(
            &format!("k{number:04}/{part:03}"),
            0,
        ))),
    };
    TxnRequest {
        success: (0..128).map(operation).collect(),
        ..TxnRequest::default()
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn a_deletion_that_exceeds_the_memory_limit_is_rejected() {
    let dir = TempDir::new("memory-deletion");
    let flags = ["--memory-limit=128MiB", "--unsafe-no-fsync", LONG_REQUESTS];
    let server = Server::start(dir.path(), &flags);
    let mut kv = KvClient::new(server.channel());
    let delete = |range_end: &str| DeleteRangeRequest {
        key: "k".into(),
        range_end: range_end.into(),
        ..DeleteRangeRequest::default()
    };
    // The deletion is in the branch that does not run, so the keys stay until there are too many: about 170,000.
    let mut refusal = None;
    for number in 0..2100 {
        let mut txn = many_keys(number);
        let request = Some(Request::RequestDeleteRange(delete("l")));
        if number % 50 == 0 {
            txn.failure.push(RequestOp { request });
        }
        refusal = kv.txn(txn).await.err();
        if refusal.is_some() {
            break;
        }
    }
    let refusal = refusal.expect("268,800 keys of 512 bytes do not fit");
    assert!(refusal.message().contains("smaller ranges"), "{refusal}");
    let part = kv.delete_range(delete("k0100")).await.expect("it fits");
    assert_eq!(part.into_inner().deleted, 100 * 128);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn proxy_with_a_namespace_drops_a_response_that_exceeds_its_memory() {
    let dir = TempDir::new("memory-namespace");
    let server = Server::start(dir.path(), &[LONG_REQUESTS, "--unsafe-no-fsync"]);
    let flags = ["--namespace=n/", "--memory-limit=128MiB"];
    let proxy = Proxy::in_front_of([&server], dir.path(), &flags);
    let (kv, mut request) = (proxy.client().await.kv(), put("", 1 << 20));
    for key in 0..70 {
        request.key = format!("k{key}").into();
        kv.put(request.clone()).await.expect("it fits");
    }
    let dropped = kv
        .range(everything())
        .await
        .map(drop)
        .expect_err("it is too large");
    let peak = peak_of(proxy.pid()) >> 20;
    assert!(peak < 128, "{peak} MiB");
    assert_eq!(dropped.code(), tonic::Code::ResourceExhausted);
    let page = RangeRequest {
        limit: 1,
        ..everything()
    };
    eventually("a page fits", async || kv.range(page.clone()).await.is_ok()).await;
}

/// cgroup v2 counts these buffers against the container.
#[tokio::test]
#[ignore = "full set: needs ss"]
async fn receive_buffers_are_bounded_only_under_a_small_limit() {
    for (limit, is_bounded) in [("192MiB", true), ("193MiB", false)] {
        let dir = TempDir::new("memory-sockets");
        let server = Server::start(
            dir.path(),
            &[&format!("--memory-limit={limit}"), LONG_REQUESTS],
        );
        let mut kv = KvClient::new(server.channel());
        for _ in 0..10 {
            kv.put(put("large", 1_000_000)).await.expect("a put");
        }

        let list = format!("ss -tmn sport = :{}", server.client_port());
        let sockets = shell::text(&shell::run(&list, false));
        assert_eq!(sockets.contains(",rb131072,"), is_bounded, "{sockets}");
    }
}
