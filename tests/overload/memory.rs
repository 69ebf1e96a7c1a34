//! `--memory-limit` holds, whatever clients request and leave unread, and other clients are still served.
//!
//! `make test-long SUITE=memory` runs the tests at full size: 300 connections request 100 MB each, with a limit of 1
//! GiB.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kv_api::error::ApiError;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::lease_client::LeaseClient;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kv_net::rpc::{Encoding, message};
use prost::Message;

use crate::harness::client::metric;
use crate::harness::process::{peak, peak_of};
use crate::harness::proxy::Proxy;
use crate::harness::rpc::{create, watch};
use crate::harness::{
    LONG_REQUESTS, Server, TempDir, eventually, eventually_within, free_port, number, wait_until,
};

/// After this time, a member closes any connection that is not read. Memory must be freed before that.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

const VALUE_BYTES: usize = 100_000;

/// A member with a memory limit and with data.
struct Limited {
    server: Server,
    limit: usize,
    keys: usize,
    connections: usize,
    _dir: TempDir,
}

impl Limited {
    async fn start(name: &str, flags: &[&str]) -> Limited {
        let scale = number("MEMORY_SCALE").unwrap_or(1) as usize;
        let limit = (214 + 81 * scale) << 20;
        let dir = TempDir::new(name);
        let flag = format!("--memory-limit={}MiB", limit >> 20);
        let own = [&flag, LONG_REQUESTS, "--unsafe-no-fsync"];
        let limited = Limited {
            server: Server::start(dir.path(), &[&own, flags].concat()),
            limit,
            keys: 100 * scale,
            connections: 50 + 25 * scale,
            _dir: dir,
        };
        let mut kv = KvClient::new(limited.server.channel());
        for key in 0..limited.keys {
            let stored = kv.put(put(&format!("k{key}"), VALUE_BYTES)).await;
            stored.expect("it fits");
        }
        limited
    }

    /// Sends `bytes` on each of many connections, and reads nothing.
    fn flood(&self, bytes: &[u8]) -> Vec<TcpStream> {
        let connect = |_| {
            let stream = TcpStream::connect(("127.0.0.1", self.server.client_port()));
            let mut stream = stream.expect("a connection");
            // The member may already have closed the connection, because its memory is short.
            let _ = stream.write_all(bytes);
            stream
        };
        (0..self.connections).map(connect).collect()
    }

    /// Waits until the member has closed a connection because its memory was short, and then checks that it serves others.
    async fn check(&self, flood: Vec<TcpStream>) {
        let mut kv = KvClient::new(self.server.channel()).max_decoding_message_size(usize::MAX);
        eventually_within(WRITE_TIMEOUT, "a connection is closed", async || {
            assert!(peak(&self.server) < self.limit, "{}", self.report());
            kv.clone().put(put("other", 10)).await.expect("served");
            let value = RangeRequest {
                key: "k0".into(),
                ..RangeRequest::default()
            };
            let found = kv.clone().range(value).await.expect("served");
            assert_eq!(found.into_inner().kvs[0].value.len(), VALUE_BYTES);
            self.server.log().contains("does not read its responses")
        })
        .await;
        drop(flood);
        let found = kv.range(everything()).await.expect("memory is free again");
        assert_eq!(found.into_inner().kvs.len(), self.keys);
        assert!(peak(&self.server) < self.limit, "{}", self.report());
        println!("{}", self.report());
    }

    fn report(&self) -> String {
        let (peak, limit) = (peak(&self.server) >> 20, self.limit >> 20);
        format!("peak of {peak} MiB with a limit of {limit} MiB")
    }
}

fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: std::iter::repeat_with(|| fastrand::u8(..))
            .take(bytes)
            .collect(),
        ..PutRequest::default()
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

const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;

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
async fn unread_ranges_stay_below_the_limit() {
    let member = Limited::start("memory-socket", &[]).await;
    let cached = async || metric(&member.server, r#"kv_budget_used_bytes{budget="values"}"#).await;
    let before = cached().await;
    let flood = member.flood(&call(1 << 30, RANGE, &everything()));
    eventually_within(WRITE_TIMEOUT, "the cache shrinks", async || {
        cached().await < before / 2.0
    })
    .await;
    member.check(flood).await;
}

#[tokio::test]
async fn ranges_from_disk_with_a_window_of_zero_stay_below_the_limit() {
    unread("memory-window", &[NO_CACHE], &call(0, RANGE, &everything())).await;
}

#[tokio::test]
async fn unread_sorted_transactions_stay_below_the_limit() {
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
async fn unread_range_streams_stay_below_the_limit() {
    let call = call(1 << 20, "/etcdserverpb.KV/RangeStream", &everything());
    unread("memory-stream", &[NO_CACHE], &call).await;
}

#[tokio::test]
async fn the_request_of_an_unread_range_stream_stays_charged() {
    let member = Limited::start("memory-range-end", &[]).await;
    let request = RangeRequest {
        range_end: vec![b'l'; 60_000],
        ..everything()
    };
    let request = message::encode(&request, Encoding::Identity).expect("a frame");
    let mut bytes = [preface(0), headers(1, "/etcdserverpb.KV/RangeStream")].concat();
    for part in request.chunks(16_000) {
        bytes.extend(frame(0, 0, 1, part));
    }
    let stream = TcpStream::connect(("127.0.0.1", member.server.client_port()));
    let mut stream = stream.expect("a connection");
    stream.write_all(&bytes).expect("an open connection");
    read_until(&mut stream, HEADERS);
    // The metric omits the first 64 KiB of each connection.
    let charged =
        async || metric(&member.server, r#"kv_budget_used_bytes{budget="requests"}"#).await;
    eventually("it is charged", async || charged().await > 50e3).await;
    drop(stream);
    eventually("it is released", async || charged().await == 0.0).await;
}

/// The request has 130 KB, and takes over 10 MB when it is decoded.
#[tokio::test]
async fn a_transaction_is_charged_with_its_decoded_size() {
    let dir = TempDir::new("memory-decoded");
    let server = Server::start(dir.path(), &["--memory-limit=80MiB"]);
    let txn = TxnRequest {
        success: vec![RequestOp::default(); 65_000],
        ..TxnRequest::default()
    };
    let rejected = KvClient::new(server.channel()).txn(txn).await;
    let rejected = rejected.expect_err("there is no memory for it");
    assert_eq!(rejected.message(), "etcdserver: too many requests");
}

#[tokio::test]
async fn unread_json_stays_below_the_limit() {
    let body = r#"{"key":"aw==","range_end":"bA=="}"#;
    let length = body.len();
    let head = format!("POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
    unread("memory-json", &[], (head + body).as_bytes()).await;
}

/// Each watch starts at another revision, so that they share no events.
#[tokio::test]
async fn unread_history_stays_below_the_limit() {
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
async fn thousands_of_connections_stay_below_the_limit_and_remove_no_history() {
    kv_net::raise_file_limit();
    let mut member = Limited::start("memory-connections", &["--keep-history=1h"]).await;
    let mut kv = KvClient::new(member.server.channel());
    let stored = kv.put(put("other", 10)).await.expect("served").into_inner();
    let postponed = CompactionRequest {
        revision: stored.header.expect("a header").revision,
        physical: false,
    };
    kv.compact(postponed).await.expect("accepted");
    let request = message::encode(&put("k", 50_000), Encoding::Identity).expect("a frame");
    let mut bytes = [preface(65_535), headers(1, "/etcdserverpb.KV/Put")].concat();
    for part in request.chunks_exact(16_000) {
        bytes.extend(frame(0, 0, 1, part));
    }
    // Without a limit, each connection would take about 128 KiB.
    member.connections = member.limit / (100 << 10);
    let flood = member.flood(&bytes);
    eventually("connections are closed", async || {
        assert!(peak(&member.server) < member.limit, "{}", member.report());
        member
            .server
            .log()
            .contains("too many connections for the memory limit")
    })
    .await;
    kv.put(put("other", 10)).await.expect("an older connection");
    drop(flood);
    let mut kv = KvClient::new(member.server.channel());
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
    assert!(peak(&member.server) < member.limit, "{}", member.report());
}

#[test]
fn connections_are_closed_near_the_limit_while_the_member_starts() {
    const LIMIT: usize = 160 << 20;
    kv_net::raise_file_limit();
    let (dir, elsewhere) = (
        TempDir::new("memory-start"),
        TempDir::new("memory-start-log"),
    );
    let owner = Server::start(dir.path(), &[]);
    let port = free_port();
    let flags = [
        &format!("--data-dir={}", owner.data_dir().display()),
        &format!("--listen-metrics-urls=http://127.0.0.1:{port}"),
        &format!("--memory-limit={LIMIT}"),
    ];
    let mut starting = Server::prepare(elsewhere.path(), &flags.map(String::as_str));
    starting.spawn();
    wait_until("it waits", || {
        starting.log().contains("in use by another process")
    });
    let unfinished = format!("GET /metrics HTTP/1.1\r\nX: {}", "a".repeat(120_000));
    let mut flood = Vec::new();
    while !starting.log().contains("closing") {
        assert!(peak(&starting) < 2 * LIMIT, "{} connections", flood.len());
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
        // The member may already have closed the connection.
        let _ = stream.write_all(unfinished.as_bytes());
        flood.push(stream);
    }
}

/// Each path in the header table of HTTP/2 keeps the buffer of its frame. So an idle connection holds 6 MB.
#[tokio::test]
async fn idle_connections_that_keep_read_buffers_are_closed() {
    let member = Limited::start("memory-idle", &[]).await;
    // HPACK: 60 KB that set the size of the table again and again, then `GET`, `http`, and a path for the table.
    let sizes = [0x3f, 0xe1, 0x1f].repeat(20_000);
    let head = [&sizes[..], b"\x82\x86\x44\x02/x"].concat();
    let requests = (0..100).map(|n| frame(HEADERS, 5, 2 * n + 1, &head));
    let bytes = [preface(1000), requests.collect::<Vec<_>>().concat()].concat();
    let send = |_| {
        let stream = TcpStream::connect(("127.0.0.1", member.server.client_port()));
        let mut stream = stream.expect("a connection");
        // The socket's buffers are smaller, so this waits for the member. It may close the connection.
        let _ = stream.write_all(&bytes);
        stream
    };
    let _flood: Vec<_> = (0..member.limit / bytes.len() * 3 / 2).map(send).collect();
    eventually("connections are closed", async || {
        member
            .server
            .log()
            .contains("too many connections for the memory")
    })
    .await;
    // On a busy machine, the process can grow for a while between two measurements.
    let most = member.limit + member.limit / 8;
    assert!(peak(&member.server) < most, "{}", member.report());
}

/// Each WebSocket holds 2 MB without a charge, so a limit on the number of connections is not enough.
#[tokio::test]
async fn connections_with_uncharged_buffers_are_closed_and_a_light_one_stays() {
    let member = Limited::start("memory-uncharged", &[]).await;
    let port = member.server.client_port();
    let connect = || TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    let mut light = connect();
    let request = create(watch("a", "b"));
    let sent = light.write_all(&call(1000, "/etcdserverpb.Watch/Watch", &request));
    sent.expect("an open connection");
    read_until(&mut light, HEADERS);

    let upgrade = "GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    // The first fragment of a binary message, and the second without its last byte. Mask and payload are zeros.
    let (length, zeros) = (1_000_000_u64.to_be_bytes(), vec![0_u8; 4 + 1_000_000]);
    let fragment = |opcode: u8| [&[opcode, 0xff][..], &length[..], &zeros[..]].concat();
    let mut incomplete = [fragment(2), fragment(0)].concat();
    incomplete.pop();
    let send = |_| {
        let mut stream = connect();
        // Ignore errors, which occur when the member closes the connection.
        let _ = stream.write_all(upgrade.as_bytes());
        let _ = stream.read_exact(&mut [0; 12]);
        let _ = stream.write_all(&incomplete);
        stream
    };
    let _flood: Vec<_> = (0..member.limit >> 20).map(send).collect();
    eventually("connections are closed", async || {
        member.server.log().contains("that use the most memory")
    })
    .await;
    // On a busy machine, the process can grow for a while between two measurements.
    let most = member.limit + member.limit / 8;
    assert!(peak(&member.server) < most, "{}", member.report());
    let sent = light.write_all(&frame(PING, 0, 0, &[0; 8]));
    sent.expect("an open connection");
    read_until(&mut light, PING);
}

/// With a window of zero, no renewal is answered, so the member stops reading the streams.
#[tokio::test]
async fn request_data_that_no_call_reads_stays_below_the_limit() {
    let member = Limited::start("memory-requests", &[]).await;
    let renewal = message::encode(&LeaseKeepAliveRequest { id: 1 }, Encoding::Identity);
    let renewals = renewal.expect("a frame").repeat(2000);
    let mut bytes = preface(0);
    for stream in (1..16).step_by(2) {
        bytes.extend(headers(stream, "/etcdserverpb.Lease/LeaseKeepAlive"));
        bytes.extend(frame(0, 0, stream, &renewals).repeat(130));
    }
    let port = member.server.client_port();
    let send = || {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
        stream
            .write_all(&bytes[..preface(0).len()])
            .expect("an open connection");
        // The member's settings raise the flow-control windows. They apply once they are acknowledged.
        stream.read_exact(&mut [0; 9]).expect("settings");
        let rest = [&frame(4, 1, 0, &[]), &bytes[preface(0).len()..]];
        // Ignore write errors, which occur when the member closes the connection.
        let _ = rest.iter().try_for_each(|part| stream.write_all(part));
        stream
    };
    let flood = std::thread::scope(|scope| {
        let senders: Vec<_> = (0..member.connections).map(|_| scope.spawn(send)).collect();
        senders
            .into_iter()
            .flat_map(|sender| sender.join())
            .collect()
    });
    member.check(flood).await;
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
    // Each call announces a message that is too long. Together they exceed the share for unread data.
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
    eventually_within(WRITE_TIMEOUT, "it is released", async || {
        charged().await == 0.0
    })
    .await;
}

/// The test uses long keys to reach the memory limit quickly: they fill the index, which is not charged to the budget.
#[tokio::test]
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
async fn long_keys_are_limited_so_that_their_deletion_fits() {
    let dir = TempDir::new("memory-long-keys");
    let flags = ["--memory-limit=256MiB", "--unsafe-no-fsync", LONG_REQUESTS];
    let server = Server::start(dir.path(), &flags);
    let mut kv = KvClient::new(server.channel());
    let long = |number: usize| put(&format!("k{number}{}", "x".repeat(1 << 20)), 0);
    // A sixteenth of the memory limit holds 16 of these keys.
    for number in 0..16 {
        kv.put(long(number)).await.expect("it fits");
    }
    let refusal = kv.put(long(16)).await.expect_err("over the limit");
    assert!(refusal.message().contains("use shorter keys"), "{refusal}");
    kv.put(put("k", 10)).await.expect("short keys still fit");
    kv.put(long(0)).await.expect("an update adds no key");
    let mut leases = LeaseClient::new(server.channel());
    let grant = LeaseGrantRequest { id: 7, ttl: 3600 };
    leases.lease_grant(grant).await.expect("granted");
    for number in 0..15 {
        kv.txn(many_keys(number, 7)).await.expect("leases work");
    }
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    kv.delete_range(delete).await.expect("deleted");
    kv.put(long(16)).await.expect("it fits again");
}

/// A transaction that puts 128 keys on `lease`. They are different for each `number`.
fn many_keys(number: usize, lease: i64) -> TxnRequest {
    let operation = |part: usize| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            lease,
            ..put(&format!("k{number:04}/{part:03}"), 0)
        })),
    };
    TxnRequest {
        success: (0..128).map(operation).collect(),
        ..TxnRequest::default()
    }
}

#[tokio::test]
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
    // The deletion is in the branch that does not run, so the keys stay until there are too many: about 100,000.
    let mut refusal = None;
    for number in 0..2100 {
        let mut txn = many_keys(number, 0);
        let request = Some(Request::RequestDeleteRange(delete("l")));
        txn.failure.push(RequestOp { request });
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
async fn a_lease_gets_no_more_keys_than_its_end_can_delete() {
    let dir = TempDir::new("memory-lease");
    let flags = ["--memory-limit=160MiB", "--unsafe-no-fsync", LONG_REQUESTS];
    let server = Server::start(dir.path(), &flags);
    let mut kv = KvClient::new(server.channel());
    let mut leases = LeaseClient::new(server.channel());
    let grant = LeaseGrantRequest { id: 7, ttl: 3600 };
    leases.lease_grant(grant).await.expect("granted");
    // At 512 bytes each, a fifth of the memory limit holds 65,536 keys.
    for number in 0..512 {
        kv.txn(many_keys(number, 7)).await.expect("it fits");
    }
    let refusal = kv.txn(many_keys(512, 7)).await.expect_err("too many");
    assert!(refusal.message().contains("several leases"), "{refusal}");
    kv.txn(many_keys(0, 7)).await.expect("updates add no key");
    let revoke = LeaseRevokeRequest { id: 7 };
    leases.lease_revoke(revoke).await.expect("revoked");
}

#[tokio::test]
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
