//! Malformed, incomplete and unread requests affect only their own call or connection, and use bounded memory.
//!
//! The expected errors were recorded from etcd 3.7.1, where grpc-go produces them.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_all;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_api::etcdserverpb::auth_client::AuthClient;
use kv_api::etcdserverpb::compare::{CompareResult, CompareTarget};
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::lease_client::LeaseClient;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, Compare, DeleteRangeRequest,
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
    RequestOp, SnapshotRequest, TxnRequest,
};
use kv_api::healthpb::HealthCheckRequest;
use kv_api::txn::MAX_DEPTH;
use kv_api::v3electionpb::LeaderRequest;
use kv_api::v3electionpb::election_client::ElectionClient;
use kv_api::v3lockpb::LockRequest;
use kv_net::rpc::Encoding;
use prost::Message;
use prost::encoding::encode_varint;
use tokio_stream::wrappers::ReceiverStream;

use crate::harness::client::metric;
use crate::harness::container::{Container, limit_flag};
use crate::harness::process::{peak, peak_of};
use crate::harness::proxy::{NOTIFIED, Proxy, one_connection_to};
use crate::harness::rpc::{self, create, put, watch};
use crate::harness::{LONG_REQUESTS, Server, TempDir, block_on, eventually, eventually_within};

/// One gRPC call on its own connection.
struct Call<'a> {
    path: &'a str,
    headers: &'a [(&'a str, &'a str)],
    body: Vec<u8>,
    /// A future that runs after the call's headers are sent, and before its body is.
    meanwhile: Pin<Box<dyn Future<Output = ()> + 'a>>,
}

impl<'a> Call<'a> {
    fn range(body: Vec<u8>) -> Call<'a> {
        Call {
            path: "/etcdserverpb.KV/Range",
            headers: &[],
            body,
            meanwhile: Box::pin(async {}),
        }
    }

    fn with(self, headers: &'a [(&'a str, &'a str)]) -> Call<'a> {
        Call { headers, ..self }
    }

    fn to(self, path: &'a str) -> Call<'a> {
        Call { path, ..self }
    }

    /// Sends the call. Returns the HTTP status, the gRPC status and the gRPC message.
    async fn answer(self, server: &Server) -> (u16, i32, String) {
        let address = server.client_url();
        let address = address.strip_prefix("http://").expect("a plain URL");
        let stream = tokio::net::TcpStream::connect(address).await;
        let io = TokioIo::new(stream.expect("a connection"));
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io)
            .await
            .expect("a handshake");
        tokio::spawn(connection);
        let frame = Ok::<_, std::io::Error>(Frame::data(Bytes::from(self.body)));
        let (body, frames) = tokio::sync::mpsc::channel(1);
        let mut request = http::Request::post(format!("http://{address}{}", self.path))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(StreamBody::new(ReceiverStream::new(frames)))
            .expect("a request");
        for (name, value) in self.headers {
            match *name {
                ":method" => *request.method_mut() = value.parse().expect("a method"),
                _ => {
                    let name = http::HeaderName::try_from(*name).expect("a name");
                    request
                        .headers_mut()
                        .insert(name, value.parse().expect("a value"));
                }
            }
        }
        let response = sender.send_request(request);
        let asked = async {
            self.meanwhile.await;
            let _ = body.send(frame).await;
            drop(body);
        };
        let (response, ()) = tokio::join!(response, asked);
        let response = response.expect("a response");
        let code = response.status().as_u16();
        let headers = response.headers().clone();
        let body = response.into_body().collect().await.expect("a whole body");
        let trailers = body.trailers().cloned().unwrap_or_default();
        let field = |name: &str| headers.get(name).or(trailers.get(name)).cloned();
        let status = field("grpc-status").map_or(-1, |value| {
            value
                .to_str()
                .expect("digits")
                .parse()
                .expect("a status number")
        });
        let text = field("grpc-message").map_or_else(String::new, |value| {
            value.to_str().expect("printable ASCII").to_string()
        });
        (code, status, text)
    }
}

/// A client may send the headers long before the request message, and lose its permission in between.
#[test]
fn permissions_are_checked_when_the_request_body_arrives() {
    let dir = TempDir::new("late");
    let server = Server::start(dir.path(), &["--bcrypt-cost=4"]);
    let enable = async {
        // Wait until the server has received the headers.
        let started = r#"grpc_server_started_total{grpc_method="Snapshot",grpc_service="etcdserverpb.Maintenance",grpc_type="server_stream"}"#;
        eventually(started, async || metric(&server, started).await >= 1.0).await;
        let channel = server.channel();
        let root = AuthUserAddRequest {
            name: "root".into(),
            password: "secret".into(),
            ..Default::default()
        };
        let mut auth = AuthClient::new(channel);
        auth.user_add(root).await.expect("a user");
        let role = AuthUserGrantRoleRequest {
            user: "root".into(),
            role: "root".into(),
        };
        auth.user_grant_role(role).await.expect("a role");
        let enable = AuthEnableRequest {};
        auth.auth_enable(enable)
            .await
            .expect("authentication enabled");
    };
    let snapshot = Call {
        meanwhile: Box::pin(enable),
        ..Call::range(message(&[]))
    };
    let answer = block_on(
        snapshot
            .to("/etcdserverpb.Maintenance/Snapshot")
            .answer(&server),
    );
    let refusal = "etcdserver:%20user%20name%20is%20empty";
    assert_eq!(answer, (200, 3, refusal.into()));
}

fn message(body: &[u8]) -> Vec<u8> {
    framed(0, body)
}

fn framed(format: u8, body: &[u8]) -> Vec<u8> {
    let length = (body.len() as u32).to_be_bytes();
    [&[format], &length[..], body].concat()
}

const KEY: &[u8] = b"\x0a\x01k";
const UNPARSABLE: &str =
    "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data";

#[test]
fn malformed_calls_get_the_errors_of_grpc_go() {
    let dir = TempDir::new("hostile-calls");
    let server = Server::start(dir.path(), &[]);
    let range = || Call::range(message(KEY));
    let large = "grpc: received message larger than max (4294967295 vs. 2097152)";
    let cases: Vec<(Call<'_>, u16, i32, &str)> = vec![
        (range(), 200, 0, ""),
        (
            Call::range([message(KEY), message(KEY)].concat()),
            200,
            0,
            "",
        ),
        (Call::range([message(KEY), vec![0, 0]].concat()), 200, 0, ""),
        (
            Call::range(message(b"\x0a\x01k\xfa\x7f\x03abc")),
            200,
            0,
            "",
        ),
        (Call::range(vec![]), 200, 2, "EOF"),
        (Call::range(vec![0, 0, 0]), 200, 2, "EOF"),
        (
            Call::range(vec![0, 0, 0, 0, 10, 1]),
            200,
            2,
            "unexpected EOF",
        ),
        (Call::range(vec![0, 255, 255, 255, 255]), 200, 8, large),
        (
            Call::range(framed(1, KEY)),
            200,
            13,
            "grpc: compressed flag set with identity or empty encoding",
        ),
        (
            Call::range(framed(7, KEY)),
            200,
            13,
            "grpc: received unexpected payload format 7",
        ),
        (
            Call::range(framed(1, KEY)).with(&[("grpc-encoding", "gzip")]),
            200,
            13,
            "grpc: failed to decompress the message: unexpected EOF",
        ),
        (
            range().with(&[("grpc-encoding", "foo")]),
            200,
            12,
            "grpc: Decompressor is not installed for grpc-encoding \"foo\"",
        ),
        (Call::range(message(b"\x0a\xff")), 200, 13, UNPARSABLE),
        (Call::range(message(b"\x0b\x01")), 200, 13, UNPARSABLE),
        (Call::range(message(b"\x02\x01a")), 200, 13, UNPARSABLE),
        (
            Call::range(message(&[&b"\x18"[..], &[0xff; 11], b"\x01"].concat())),
            200,
            13,
            UNPARSABLE,
        ),
        (
            Call::range(message(&[0x0b; 1_000_000])),
            200,
            13,
            UNPARSABLE,
        ),
        (
            range().to("/etcdserverpb.KV/Nope"),
            200,
            12,
            "unknown method Nope for service etcdserverpb.KV",
        ),
        (range().to("/a.B/C"), 200, 12, "unknown service a.B"),
        (
            range().to("/abc"),
            200,
            12,
            "malformed method name: \"/abc\"",
        ),
        (
            range().with(&[("content-type", "text/plain")]),
            415,
            3,
            "invalid gRPC request content-type \"text/plain\"",
        ),
        (
            range().with(&[("content-type", "application/grpcx")]),
            415,
            3,
            "invalid gRPC request content-type \"application/grpcx\"",
        ),
        (
            range().with(&[("content-type", "application/grpc+proto")]),
            200,
            0,
            "",
        ),
        (
            range().with(&[(":method", "GET")]),
            405,
            13,
            "Received a HEADERS frame with :method \"GET\" which should be POST",
        ),
        (
            range().with(&[("grpc-timeout", "x")]),
            400,
            13,
            "malformed grpc-timeout: transport: timeout string is too short: \"x\"",
        ),
        (
            range().with(&[("grpc-timeout", "0n")]),
            200,
            4,
            "context deadline exceeded",
        ),
        (range().with(&[("grpc-timeout", "99999999H")]), 200, 0, ""),
    ];
    block_on(async {
        for (call, code, status, text) in cases {
            let asked = format!(
                "{} {:?} {:?}",
                call.path,
                call.headers,
                &call.body[..call.body.len().min(20)]
            );
            let answer = call.answer(&server).await;
            assert_eq!(answer, (code, status, text.to_string()), "{asked}");
        }
    });
}

fn gzipped(request: &impl Message) -> Vec<u8> {
    let frame = kv_net::rpc::message::encode(request, Encoding::Gzip);
    frame.expect("a frame").to_vec()
}

#[test]
fn streams_accept_compressed_requests() {
    let dir = TempDir::new("hostile-gzip");
    let server = Server::start(dir.path(), &[]);
    let renewal = gzipped(&LeaseKeepAliveRequest { id: 7 });
    let watch = gzipped(&create(watch("k", "")));
    let health = gzipped(&HealthCheckRequest::default());
    let cases = [
        ("/etcdserverpb.Lease/LeaseKeepAlive", renewal.repeat(2), 0),
        (
            "/etcdserverpb.Maintenance/Snapshot",
            gzipped(&SnapshotRequest {}),
            0,
        ),
        // These streams stay open until their deadline.
        ("/etcdserverpb.Watch/Watch", watch, 4),
        ("/grpc.health.v1.Health/Watch", health, 4),
    ];
    block_on(async {
        for (path, body, want) in cases {
            let call = Call::range(body).to(path);
            let call = match want {
                0 => call.with(&[("grpc-encoding", "gzip")]),
                _ => call.with(&[("grpc-encoding", "gzip"), ("grpc-timeout", "500m")]),
            };
            let (_, status, text) = call.answer(&server).await;
            assert_eq!(status, want, "{path}: {text}");
        }
    });
}

/// Returns a transaction with `depth` nested transactions. The innermost one puts a key.
fn nested(depth: usize) -> TxnRequest {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    let put = PutRequest {
        key: "nested".into(),
        value: "v".into(),
        ..Default::default()
    };
    let innermost = TxnRequest {
        success: vec![operation(Request::RequestPut(put))],
        ..Default::default()
    };
    (0..depth).fold(innermost, |inner, _| TxnRequest {
        success: vec![operation(Request::RequestTxn(inner))],
        ..Default::default()
    })
}

#[test]
fn txn_nesting_is_limited_to_what_the_log_can_decode() {
    let dir = TempDir::new("hostile-nested");
    let mut server = Server::start(dir.path(), &["--max-txn-ops=1000"]);
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        kv.txn(nested(MAX_DEPTH)).await.expect("an answer");
        for depth in [1, 48, 49, MAX_DEPTH] {
            // Start with an unknown protobuf group, which must not confuse the depth check.
            let hidden = [&[0x7b, 0x7c], &nested(depth).encode_to_vec()[..]].concat();
            let call = Call::range(message(&hidden)).to("/etcdserverpb.KV/Txn");
            assert_eq!(call.answer(&server).await, (200, 0, String::new()));
        }
        for depth in [MAX_DEPTH + 1, 200, 2000] {
            let status = kv.txn(nested(depth)).await.expect_err("a refusal");
            assert_eq!(
                status.message(),
                "etcdserver: too many operations in txn request"
            );
        }
    });
    server.kill();
    server.restart();
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let request = RangeRequest {
            key: "nested".into(),
            ..Default::default()
        };
        let found = kv.range(request).await.expect("an answer").into_inner();
        assert_eq!(found.count, 1);
    });
}

#[test]
#[ignore = "full set: slow"]
fn expensive_txn_comparisons_do_not_starve_a_put() {
    const CALLS: u32 = 200;
    let dir = TempDir::new("hostile-compared");
    // The last transaction waits for all the others, so it needs a long request timeout.
    let server = Server::start(dir.path(), &[LONG_REQUESTS]);
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let put = |key: &str, length: usize| PutRequest {
            key: key.into(),
            value: vec![7; length],
            ..Default::default()
        };
        for number in 10..30 {
            let key = format!("a{number}");
            kv.put(put(&key, 1_000_000)).await.expect("an answer");
        }
        let compare = Compare {
            key: "a".into(),
            range_end: "b".into(),
            target: CompareTarget::Value as i32,
            result: CompareResult::Greater as i32,
            ..Default::default()
        };
        let request = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp {
                request: Some(Request::RequestPut(put("done", 0))),
            }],
            ..Default::default()
        };
        let path = "/etcdserverpb.KV/Txn";
        let done = async |revision| {
            let range = RangeRequest {
                key: "done".into(),
                revision,
                ..Default::default()
            };
            let found = KvClient::new(server.channel()).range(range).await;
            let kvs = found.expect("an answer").into_inner().kvs;
            kvs.first().map_or(0, |kv| kv.version)
        };
        let calls = (0..CALLS).map(|n| call(2 * n + 1, path, Some("x"), &request));
        let _connection = begin(&format!("127.0.0.1:{}", server.client_port()), calls);
        let all = i64::from(CALLS);
        eventually("the first is done", async || done(0).await > 0).await;
        let put = kv.put(put("other", 0)).await.expect("an answer");
        let revision = put.into_inner().header.expect("a header").revision;
        let before = done(revision).await;
        println!("the put followed {before} of {all} transactions");
        assert!(before < all);
        eventually("all are done", async || done(0).await == all).await;
    });
}

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Sends bytes on a new connection, then reads until the server closes it or is silent for 300 ms.
fn send_raw(server: &Server, bytes: &[u8]) {
    let address = server.client_url();
    let address = address.strip_prefix("http://").expect("a plain URL");
    let mut stream = TcpStream::connect(address).expect("a connection");
    let timeout_of = |millis| Some(Duration::from_millis(millis));
    stream.set_read_timeout(timeout_of(300)).expect("a timeout");
    stream
        .set_write_timeout(timeout_of(2000))
        .expect("a timeout");
    // Ignore write errors: the server may close the connection before everything is sent.
    let _ = stream.write_all(bytes);
    let mut answer = [0; 16 << 10];
    while matches!(stream.read(&mut answer), Ok(read) if read > 0) {}
}

#[test]
fn malformed_frames_do_not_affect_other_connections() {
    let dir = TempDir::new("hostile-frames");
    let server = Server::start(dir.path(), &[]);
    let http2 = |frames: &[u8]| [PREFACE, frames].concat();
    // `:method POST, :scheme http, :path /, :authority x`, encoded with HPACK's static table.
    let head: &[u8] = &[0x83, 0x86, 0x84, 0x41, 0x01, b'x'];
    let attacks: Vec<(&str, Vec<u8>)> = vec![
        ("nothing", vec![]),
        ("a byte", vec![0]),
        ("half a preface", PREFACE[..10].to_vec()),
        (
            "noise",
            (0..60_000u32)
                .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
                .collect(),
        ),
        ("noise after the preface", http2(&[0xff; 5000])),
        (
            "HTTP/1 without an end",
            b"GET /health HTTP/1.1\r\nHost: x\r\nA: ".to_vec(),
        ),
        (
            "HTTP/1 with endless headers",
            [b"GET / HTTP/1.1\r\n".to_vec(), b"a: b\r\n".repeat(100_000)].concat(),
        ),
        (
            "HTTP/1 with two lengths",
            b"POST /health HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab"
                .to_vec(),
        ),
        (
            "a frame that is too long",
            http2(&[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1]),
        ),
        ("data on an idle stream", http2(&frame(0, 1, 1, b"x"))),
        ("headers on stream 0", http2(&frame(1, 4, 0, head))),
        (
            "headers that do not decode",
            http2(&frame(1, 4, 1, &[0xff; 30])),
        ),
        ("a lone continuation", http2(&frame(9, 4, 1, head))),
        (
            "a window that overflows",
            http2(
                &[
                    frame(8, 0, 0, &[0x7f, 0xff, 0xff, 0xff]),
                    frame(8, 0, 0, &[0x7f, 0xff, 0xff, 0xff]),
                ]
                .concat(),
            ),
        ),
        ("settings of a bad length", http2(&frame(4, 0, 0, &[0; 5]))),
        ("a ping of a bad length", http2(&frame(6, 0, 0, &[0; 3]))),
        ("endless continuations", {
            let rest = (0..20_000)
                .flat_map(|_| frame(9, 0, 1, &[0x40, 1, b'a', 1, b'b']))
                .collect::<Vec<_>>();
            http2(&[frame(1, 0, 1, head), rest].concat())
        }),
        ("a header of a megabyte", {
            let name = b"\x40\x07baggage\x7f";
            let mut header = [head, name].concat();
            encode_varint(1_000_000 - 127, &mut header);
            header.resize(header.len() + 1_000_000, b'b');
            let parts = header.chunks(16_000).enumerate();
            let last = header.len() / 16_000;
            let frames = parts.flat_map(|(at, part)| {
                let kind = if at == 0 { 1 } else { 9 };
                let flags = if at == last { 4 } else { 0 };
                frame(kind, flags, 1, part)
            });
            http2(&frames.collect::<Vec<_>>())
        }),
    ];
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let request = || RangeRequest {
            key: "k".into(),
            ..Default::default()
        };
        kv.range(request()).await.expect("an answer");
        let before = peak(&server);
        for (what, bytes) in &attacks {
            send_raw(&server, bytes);
            // The existing connection must still work.
            let answer = kv.range(request()).await;
            assert!(answer.is_ok(), "after {what}: {answer:?}");
        }
        let grown = peak(&server) - before;
        assert!(grown < 200 << 20, "grew by {grown} bytes");
    });
    let log = server.log();
    assert!(!log.contains("panic"), "{log}");
}

#[test]
fn request_header_size_is_limited() {
    let dir = TempDir::new("hostile-head");
    let server = Server::start(dir.path(), &[]);
    for (length, want) in [(60_000, "200"), (140_000, "431")] {
        let mut stream = TcpStream::connect(("127.0.0.1", server.client_port())).expect("a server");
        let query = "a".repeat(length);
        let request = format!("GET /version?{query} HTTP/1.1\r\nHost: x\r\n\r\n");
        // Ignore write errors: the server may close the connection before everything is sent.
        let _ = stream.write_all(request.as_bytes());
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).expect("a status");
        assert_eq!(&answer[9..], want.as_bytes(), "{length} bytes");
    }
}

/// Encodes a call as HTTP/2 frames.
fn call(stream: u32, path: &str, authority: Option<&str>, request: &impl Message) -> Vec<u8> {
    let body = message(&request.encode_to_vec());
    call_with(stream, path, authority, &[], &body)
}

/// Encodes a call whose messages are compressed with gzip.
fn gzipped_call(stream: u32, path: &str, messages: &[u8]) -> Vec<u8> {
    let encoding = b"\x00\x0dgrpc-encoding\x04gzip";
    call_with(stream, path, Some("x"), encoding, messages)
}

fn call_with(
    stream: u32,
    path: &str,
    authority: Option<&str>,
    more: &[u8],
    body: &[u8],
) -> Vec<u8> {
    let field = |name: &[u8], value: &str| [name, &[value.len() as u8], value.as_bytes()].concat();
    let head = [
        // `:method POST, :scheme http`, then header names from HPACK's static table with literal values.
        vec![0x83, 0x86],
        field(&[0x04], path),
        authority.map_or_else(Vec::new, |authority| field(&[0x01], authority)),
        field(&[0x0f, 0x10], "application/grpc"),
        more.to_vec(),
    ];
    [
        frame(1, 4, stream, &head.concat()),
        frame(0, 1, stream, body),
    ]
    .concat()
}

#[test]
fn call_is_served_only_at_its_exact_path() {
    let dir = TempDir::new("hostile-paths");
    let server = Server::start(dir.path(), &[]);
    let address = format!("127.0.0.1:{}", server.client_port());
    let calls = [
        ("/etcdserverpb.KV/Put", Some("x"), true),
        ("/etcdserverpb.KV/Put", None, true),
        ("etcdserverpb.KV/Put", Some("x"), false),
        ("etcdserverpb.KV/Put", None, false),
        ("//etcdserverpb.KV/Put", Some("x"), false),
        ("/etcdserverpb.KV/Put/", Some("x"), false),
        ("/etcdserverpb.KV//Put", Some("x"), false),
        ("http://x/etcdserverpb.KV/Put", Some("x"), false),
        ("*", Some("x"), false),
    ];
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let mut count = async |key: &str| {
            let request = RangeRequest {
                key: key.into(),
                ..Default::default()
            };
            kv.range(request)
                .await
                .expect("an answer")
                .into_inner()
                .count
        };
        let put = |key: &str| PutRequest {
            key: key.into(),
            ..Default::default()
        };
        for (path, authority, served) in calls {
            let asked = format!("{path} {authority:?}");
            let next = format!("after {asked}");
            let calls = [
                call(1, path, authority, &put(&asked)),
                call(3, "/etcdserverpb.KV/Put", Some("x"), &put(&next)),
            ];
            let _connection = begin(&address, calls.into_iter());
            eventually_within(Duration::from_secs(30), &next, async || {
                count(&next).await > 0
            })
            .await;
            assert_eq!(count(&asked).await, i64::from(served), "{asked}");
        }
    });
}

/// The size in MiB of the container of a member with unread responses. They would need 500 MB or more.
const CONTAINER: usize = 320;

/// Makes the same call 500 times with a flow-control window of zero, so that the server cannot send the responses.
fn ask_and_read_nothing(server: &Server, path: &str, request: &impl Message) {
    const CALLS: u32 = 500;
    let calls = (0..CALLS).map(|n| call(2 * n + 1, path, Some("x"), request));
    let calls = calls.collect::<Vec<_>>().concat();
    // A SETTINGS frame that sets the flow-control window of each stream to 0.
    let window = frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]);
    send_raw(server, &[PREFACE, &window, &calls].concat());
}

#[test]
fn unread_range_responses_use_bounded_memory() {
    let member = Container::start("hostile-unread", CONTAINER, &[]);
    let server = &member.server;
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let put = PutRequest {
            key: "large".into(),
            value: vec![7; 1 << 20],
            ..Default::default()
        };
        kv.put(put).await.expect("an answer");
        for range_end in ["", "largf"] {
            let range = RangeRequest {
                key: "large".into(),
                range_end: range_end.into(),
                ..Default::default()
            };
            ask_and_read_nothing(server, "/etcdserverpb.KV/Range", &range);
            let found = kv.range(range).await.expect("an answer").into_inner();
            assert_eq!(found.count, 1);
        }
        member.assert_fits();
    });
}

/// All headers are sent before any body, so every call is admitted before there is an unread response.
#[test]
fn unread_write_responses_use_bounded_memory() {
    const CALLS: u32 = 600;
    let member = Container::start("hostile-changes", CONTAINER, &[]);
    let server = &member.server;
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let large = PutRequest {
            key: "large".into(),
            value: vec![7; 1_000_000],
            ..Default::default()
        };
        kv.put(large).await.expect("an answer");
        let range = RangeRequest {
            key: "large".into(),
            ..Default::default()
        };
        let operations = [
            Request::RequestRange(range),
            Request::RequestPut(put("k", 0, false)),
        ];
        let operations = operations.map(|request| RequestOp {
            request: Some(request),
        });
        let txn = TxnRequest {
            success: operations.into(),
            ..Default::default()
        };
        let length = frame(0, 1, 1, &message(&txn.encode_to_vec())).len();
        let calls = (0..CALLS).map(|n| {
            let mut head = call(2 * n + 1, "/etcdserverpb.KV/Txn", Some("x"), &txn);
            let body = head.split_off(head.len() - length);
            (head, body)
        });
        let (heads, bodies): (Vec<_>, Vec<_>) = calls.unzip();
        // A SETTINGS frame that sets the flow-control window of each stream to 0.
        let window = frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]);
        let unread = TcpStream::connect(("127.0.0.1", server.client_port()));
        let mut unread = unread.expect("a connection");
        let sent = unread.write_all(&[PREFACE, &window, &heads.concat()].concat());
        sent.expect("an open connection");

        let method = r#"grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
        let all = f64::from(CALLS);
        let started = format!("grpc_server_started_total{{{method}}}");
        eventually(&started, async || metric(server, &started).await >= all).await;
        let sent = unread.write_all(&bodies.concat());
        sent.expect("an open connection");
        let is_applied = async || {
            let found = member.kv().range(rpc::range("k", "")).await;
            let kvs = found.expect("an answer").into_inner().kvs;
            kvs.first().is_some_and(|kv| kv.version == i64::from(CALLS))
        };
        eventually("all are applied", is_applied).await;
        kv.range(rpc::range("large", "")).await.expect("an answer");
        member.assert_fits();
    });
}

/// The calls that wait for a leader in this test can all load much data: the keys of a lease, writes with a range in
/// their response, and transactions that compare the values of a range.
#[test]
fn calls_waiting_for_a_leader_do_not_block_serializable_reads() {
    let dir = TempDir::new("hostile-leaderless");
    let mut servers = Server::start_cluster(dir.path(), 2, &[]);
    servers[1].kill();
    block_on(async {
        let is_alone = async || metric(&servers[0], "etcd_server_has_leader").await == 0.0;
        eventually("no leader", is_alone).await;
        let connection = servers[0].channel();
        let range = RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            serializable: true,
            ..Default::default()
        };
        let compare = Compare {
            key: "a".into(),
            range_end: "b".into(),
            target: CompareTarget::Value as i32,
            ..Default::default()
        };
        let txn = |request| TxnRequest {
            compare: vec![compare.clone()],
            failure: vec![RequestOp {
                request: Some(request),
            }],
            ..Default::default()
        };
        let calls = (0..20).flat_map(|_| {
            let mut leases = LeaseClient::new(connection.clone());
            let asked = LeaseTimeToLiveRequest { id: 7, keys: true };
            let mut kv = KvClient::new(connection.clone());
            let delete = DeleteRangeRequest {
                key: "a".into(),
                range_end: "b".into(),
                prev_kv: true,
            };
            let mut other = kv.clone();
            let write = txn(Request::RequestPut(PutRequest {
                key: "a".into(),
                ..Default::default()
            }));
            let calls: [Pin<Box<dyn Future<Output = String>>>; 3] = [
                Box::pin(async move { format!("{:?}", other.txn(write).await) }),
                Box::pin(async move { format!("{:?}", leases.lease_time_to_live(asked).await) }),
                Box::pin(async move { format!("{:?}", kv.delete_range(delete).await) }),
            ];
            calls
        });
        let mut kv = KvClient::new(connection.clone());
        let reads = async {
            let found = kv.range(range.clone()).await.expect("an answer");
            assert_eq!(found.into_inner().count, 0);
            let found = kv.txn(txn(Request::RequestRange(range))).await;
            assert!(!found.expect("an answer").into_inner().succeeded);
        };
        tokio::select! {
            biased;
            (done, ..) = select_all(calls) => panic!("the reads wait until {done:?}"),
            () = reads => {}
        }
    });
}

/// In a cluster, a member holds the keys in memory while it confirms with the quorum that it may return them.
#[test]
fn unread_lease_key_lists_use_bounded_memory() {
    const KEYS: usize = 100;
    let dir = TempDir::new("hostile-lease");
    let servers = Server::start_cluster(dir.path(), 2, &[LONG_REQUESTS, &limit_flag(CONTAINER)]);
    block_on(async {
        let mut leases = LeaseClient::new(servers[0].channel());
        let grant = LeaseGrantRequest { id: 7, ttl: 6000 };
        leases.lease_grant(grant).await.expect("a lease");
        // The keys total 1 MB.
        let puts = (0..KEYS).map(|n| RequestOp {
            request: Some(Request::RequestPut(put(&format!("{n:010000}"), 7, false))),
        });
        let txn = TxnRequest {
            success: puts.collect(),
            ..Default::default()
        };
        let mut kv = KvClient::new(servers[0].channel());
        kv.txn(txn).await.expect("an answer");
        for server in &servers {
            let asked = LeaseTimeToLiveRequest { id: 7, keys: true };
            ask_and_read_nothing(server, "/etcdserverpb.Lease/LeaseTimeToLive", &asked);
            let response = leases.lease_time_to_live(asked).await.expect("an answer");
            assert_eq!(response.into_inner().keys.len(), KEYS);
            let peak = peak(server) >> 20;
            assert!(peak < CONTAINER, "{peak} MiB");
        }
    });
}

/// Makes the same call 1,000 times with a flow-control window of one byte. Checks that the member stays within its
/// container. `read` makes the call once more and reads the response; by then, all earlier calls have started theirs.
async fn leave_unread(
    member: &Container,
    (service, method): (&str, &str),
    request: &impl Message,
    read: impl AsyncFn(),
) {
    const CALLS: u32 = 1000;
    let server = &member.server;
    read().await;
    let labels =
        format!(r#"grpc_method="{method}",grpc_service="{service}",grpc_type="server_stream""#);
    let started = format!("grpc_server_started_total{{{labels}}}");
    let all = metric(server, &started).await + f64::from(CALLS);
    let path = format!("/{service}/{method}");
    let calls = (0..CALLS).map(|n| call(2 * n + 1, &path, Some("x"), request));
    let calls = calls.collect::<Vec<_>>().concat();
    // A SETTINGS frame that sets the flow-control window of each stream to 1 byte.
    let window = frame(4, 0, 0, &[0, 4, 0, 0, 0, 1]);
    let unread = TcpStream::connect(("127.0.0.1", server.client_port()));
    let mut unread = unread.expect("a connection");
    let sent = unread.write_all(&[PREFACE, &window, &calls].concat());
    sent.expect("an open connection");
    eventually(&started, async || metric(server, &started).await >= all).await;
    read().await;
    member.assert_fits();
}

#[test]
fn unread_snapshots_use_bounded_memory() {
    let member = Container::start("hostile-snapshots", CONTAINER, &[]);
    let server = &member.server;
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        for key in 0..8 {
            let put = PutRequest {
                key: vec![key],
                value: vec![7; 1 << 20],
                ..Default::default()
            };
            kv.put(put).await.expect("an answer");
        }
        let read = async || {
            let path = "/etcdserverpb.Maintenance/Snapshot";
            let read = Call::range(message(&[])).to(path).answer(server).await;
            assert_eq!(read, (200, 0, String::new()));
        };
        let method = ("etcdserverpb.Maintenance", "Snapshot");
        leave_unread(&member, method, &SnapshotRequest {}, read).await;
    });
}

/// All calls wait for the same read index request, and resume together before any of them has built a response.
#[test]
fn unread_range_streams_use_bounded_memory() {
    let member = Container::start("hostile-streams", CONTAINER, &[]);
    let server = &member.server;
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let large = PutRequest {
            key: "large".into(),
            value: vec![7; 1 << 20],
            ..Default::default()
        };
        kv.put(large).await.expect("an answer");
        let range = RangeRequest {
            key: "large".into(),
            ..Default::default()
        };
        let read = async || {
            let path = "/etcdserverpb.KV/RangeStream";
            let body = message(&range.encode_to_vec());
            let read = Call::range(body).to(path).answer(server).await;
            assert_eq!(read, (200, 0, String::new()));
        };
        let method = ("etcdserverpb.KV", "RangeStream");
        leave_unread(&member, method, &range, read).await;
    });
}

#[test]
fn unread_observe_streams_use_bounded_memory() {
    let member = Container::start("hostile-observed", CONTAINER, &[]);
    let server = &member.server;
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let leader = PutRequest {
            key: "line/7".into(),
            value: vec![7; 1 << 20],
            ..Default::default()
        };
        kv.put(leader).await.expect("an answer");
        let line = LeaderRequest {
            name: "line".into(),
        };
        let read = async || {
            let mut elections = ElectionClient::new(server.channel());
            let leaders = elections.observe(line.clone()).await;
            let mut leaders = leaders.expect("an answer").into_inner();
            let leader = leaders.message().await.expect("an answer");
            assert!(leader.is_some());
        };
        let method = ("v3electionpb.Election", "Observe");
        leave_unread(&member, method, &line, read).await;
    });
}

/// Returns a message that is small when compressed: a name, then 2 MB in a field that most requests do not have.
fn padded(name: &str) -> Vec<u8> {
    gzipped(&AuthUserAddRequest {
        name: name.into(),
        hashed_password: "a".repeat(2_000_000),
        ..Default::default()
    })
}

/// Sends calls on a new connection, which stays open until the result is dropped.
fn begin(address: &str, calls: impl Iterator<Item = Vec<u8>>) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.write_all(PREFACE).expect("an open connection");
    // Wait for a WINDOW_UPDATE frame: the initial window allows only 64 KiB.
    let mut head = [0; 9];
    while head[3] != 8 {
        stream.read_exact(&mut head).expect("a frame");
        let mut payload = vec![0; usize::from(head[2])];
        stream.read_exact(&mut payload).expect("its payload");
    }
    let calls = calls.collect::<Vec<_>>().concat();
    stream.write_all(&calls).expect("an open connection");
    stream
}

#[test]
fn idle_stream_frees_the_buffer_of_its_largest_message() {
    const STREAMS: u32 = 300;
    let dir = TempDir::new("hostile-idle");
    let server = Server::start(dir.path(), &[]);
    let requests = [padded(""), gzipped(&create(watch("k", "")))].concat();
    let path = "/etcdserverpb.Watch/Watch";
    let calls = (0..STREAMS).map(|n| gzipped_call(2 * n + 1, path, &requests));
    let before = peak(&server);
    let _idle = begin(&format!("127.0.0.1:{}", server.client_port()), calls);
    block_on(eventually("all watch", async || {
        metric(&server, "etcd_debugging_mvcc_watcher_total").await == f64::from(STREAMS)
    }));
    let grown = peak(&server) - before;
    assert!(grown < 200 << 20, "grew by {grown} bytes");
}

/// A waiting lock call keeps only the name, not the rest of its request.
#[test]
#[ignore = "full set: slow"]
fn waiting_lock_calls_do_not_hold_the_request_budget() {
    // Together, the requests exceed the memory budget for waiting requests.
    const CALLS: u32 = 540;
    let dir = TempDir::new("hostile-locks");
    let server = Server::start(dir.path(), &[]);
    let request = padded("lock");
    let calls = (0..CALLS).map(|n| gzipped_call(2 * n + 1, "/v3lockpb.Lock/Lock", &request));
    let _waiting = begin(&format!("127.0.0.1:{}", server.client_port()), calls);
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let queue = RangeRequest {
            key: "lock/".into(),
            range_end: "lock0".into(),
            count_only: true,
            ..Default::default()
        };
        eventually("all wait", async || {
            let found = kv.range(queue.clone()).await.expect("an answer");
            found.into_inner().count == i64::from(CALLS)
        })
        .await;
        let put = PutRequest {
            key: "k".into(),
            value: vec![7; 8 << 10],
            ..Default::default()
        };
        kv.put(put).await.expect("room for a long request");
    });
}

/// Opens more endless calls than the member allows on one connection, including renewals and watches with many
/// different tokens.
#[test]
#[ignore = "full set: slow"]
fn long_lived_calls_through_a_proxy_do_not_block_other_clients() {
    const CALLS: u32 = 600;
    let dir = TempDir::new("hostile-waiting");
    let server = Server::start(dir.path(), &["--max-concurrent-streams=200"]);
    let proxy = Proxy::in_front_of([&server], dir.path(), &[]);
    let (health, lock) = (HealthCheckRequest::default(), LockRequest::default());
    let renewals = message(&LeaseKeepAliveRequest { id: 7 }.encode_to_vec()).repeat(2);
    let watches = message(&create(watch("k", "")).encode_to_vec()).repeat(2);
    let calls = (0..CALLS).map(|n| {
        let stream = 2 * n + 1;
        let token = format!("\0\x05token\x04{n:04}");
        let named = |path, body: &[u8]| call_with(stream, path, Some("x"), token.as_bytes(), body);
        match n % 4 {
            0 => call(stream, "/grpc.health.v1.Health/Watch", Some("x"), &health),
            1 => call(stream, "/v3lockpb.Lock/Lock", Some("x"), &lock),
            2 => named("/etcdserverpb.Lease/LeaseKeepAlive", &renewals),
            _ => named("/etcdserverpb.Watch/Watch", &watches),
        }
    });
    let _waiting = begin(&proxy.address, calls);
    // For each token, the proxy opens two streams to the member for renewals, and two for watches.
    let begun = [
        ("LeaseKeepAlive", "etcdserverpb.Lease", "bidi_stream", 2),
        ("Watch", "etcdserverpb.Watch", "bidi_stream", 2),
        ("Watch", "grpc.health.v1.Health", "server_stream", 1),
    ];
    block_on(async {
        for (method, service, kind, streams) in begun {
            let labels =
                format!(r#"grpc_method="{method}",grpc_service="{service}",grpc_type="{kind}""#);
            let name = format!("grpc_server_started_total{{{labels}}}");
            let all = f64::from(CALLS / 4 * streams);
            eventually(&name, async || metric(&server, &name).await >= all).await;
        }
        let put = PutRequest {
            key: "k".into(),
            ..Default::default()
        };
        let client = proxy.client().await;
        client.kv().put(put).await.expect("an answer");
    });
}

/// Requests almost three times the proxy's container at once, and reads none of it.
#[test]
#[ignore = "full set: slow"]
fn unread_proxy_responses_do_not_block_other_clients() {
    const CALLS: u32 = 3000;
    let dir = TempDir::new("hostile-proxy");
    let server = Server::start(dir.path(), &[&limit_flag(1024), LONG_REQUESTS]);
    let limit = limit_flag(256);
    for words in [&[&limit[..]][..], &[&limit[..], "--namespace=app/"]] {
        // On a busy machine, the member can be silent for seconds. The proxy must not give up that connection and its calls.
        let endpoint = format!(
            "--endpoints=127.0.0.1:{}",
            one_connection_to(server.client_port())
        );
        let words = [words, &[&endpoint, "--dial-keepalive-time=1h"]].concat();
        let proxy = Proxy::start(dir.path(), &words, NOTIFIED);
        block_on(async {
            let client = proxy.client().await;
            let put = PutRequest {
                key: "large".into(),
                value: vec![7; 240_000],
                ..Default::default()
            };
            client.kv().put(put).await.expect("an answer");
            let range = RangeRequest {
                key: "large".into(),
                ..Default::default()
            };
            let path = "/etcdserverpb.KV/Range";
            let calls = (0..CALLS).map(|n| call(2 * n + 1, path, Some("x"), &range));
            let calls = calls.collect::<Vec<_>>().concat();
            let begun = r#"grpc_server_started_total{grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
            let before = metric(&server, begun).await;
            // A SETTINGS frame that sets the flow-control window of each stream to 0.
            let window = frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]);
            let mut unread = TcpStream::connect(&proxy.address).expect("a connection");
            let sent = unread.write_all(&[PREFACE, &window, &calls].concat());
            sent.expect("an open connection");
            // The responses to a third of the calls exceed the memory of the proxy.
            eventually("enough have begun", async || {
                metric(&server, begun).await >= before + f64::from(CALLS / 3)
            })
            .await;
            // On a busy machine, the responses take half a minute or more to arrive at the proxy.
            let client = client.with_timeout(None);
            let read = async || client.kv().range(range.clone()).await.ok();
            eventually("other clients are served", read).await;
            // The proxy must keep serving while the unread responses remain.
            for _ in 0..500 {
                let limit = Duration::from_secs(30);
                let read = tokio::time::timeout(limit, client.kv().range(range.clone())).await;
                assert_eq!(read.expect("in time").expect("an answer").count, 1);
            }
            let proxy_peak = peak_of(proxy.pid()) >> 20;
            assert!(proxy_peak < 256, "the proxy took {proxy_peak} MiB");
            let member_peak = peak(&server) >> 20;
            assert!(member_peak < 1024, "the member took {member_peak} MiB");
        });
    }
}
