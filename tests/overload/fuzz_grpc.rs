//! Fuzzes gRPC with valid requests whose protobuf encoding is mutated.
//!
//! Any response is acceptable, but the log must never get an entry that cannot be decoded again. After the run, all
//! members must be alive, have the same data, restart from their files, and serve requests.
//!
//! `SCALE` multiplies the duration, and `SEED` repeats a run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use fastrand::Rng;
use futures_util::future::join_all;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_api::authpb::{Permission, UserAddOptions};
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    CompactionRequest, Compare, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kv_api::txn::MAX_DEPTH;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

use crate::harness::cluster::{put, same_everywhere};
use crate::harness::{Server, TempDir, eventually, scaled, test_seed};

const FLAGS: [&str; 2] = ["--max-txn-ops=1000", "--bcrypt-cost=4"];
/// Default duration of fuzzing in seconds. With it, both tests and their final checks take about a minute together.
const SECONDS: u64 = 25;
const CLIENTS: u64 = 8;
/// Timeout for a call. It is longer than a member's request timeout.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

const START_GROUP: u64 = 3;
const END_GROUP: u64 = 4;
const BYTES: u64 = 2;

/// A protobuf field: its key (number and wire type), and its content without a length prefix.
#[derive(Clone)]
struct Field {
    key: u64,
    content: Vec<u8>,
}

/// Splits a message into fields. Returns `None` if it is malformed or contains groups.
fn fields(mut message: &[u8]) -> Option<Vec<Field>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let key = decode_varint(&mut message).ok()?;
        let length = match key & 7 {
            0 => message.iter().position(|byte| *byte < 0x80)? + 1,
            1 => 8,
            BYTES => usize::try_from(decode_varint(&mut message).ok()?).ok()?,
            5 => 4,
            _ => return None,
        };
        let (content, rest) = message.split_at_checked(length)?;
        message = rest;
        let content = content.to_vec();
        fields.push(Field { key, content });
    }
    Some(fields)
}

fn message(fields: &[Field]) -> Vec<u8> {
    let mut message = Vec::new();
    for Field { key, content } in fields {
        encode_varint(*key, &mut message);
        if key & 7 == BYTES {
            encode_varint(content.len() as u64, &mut message);
        }
        message.extend_from_slice(content);
    }
    message
}

/// Returns a protobuf group with a known or unknown field number, and possibly nested groups.
fn group(random: &mut Rng) -> Field {
    let number = random.u64(1..20) << 3;
    let depth = [0, 0, 0, 1, 98, 99, 100, 101, 5000][random.usize(..9)];
    let mut content = Vec::new();
    for _ in 0..depth {
        encode_varint(number | START_GROUP, &mut content);
    }
    for _ in 0..=depth {
        encode_varint(number | END_GROUP, &mut content);
    }
    Field {
        key: number | START_GROUP,
        content,
    }
}

/// Makes one random change to a message or to a message nested in it.
fn mutate(random: &mut Rng, original: &[u8]) -> Vec<u8> {
    let mut parts = match fields(original) {
        Some(parts) if !parts.is_empty() => parts,
        _ => return message(&[group(random)]),
    };
    let at = random.usize(..parts.len());
    let (anywhere, other) = (random.usize(..=parts.len()), random.usize(..parts.len()));
    match random.u32(..12) {
        0 => parts.insert(anywhere, parts[at].clone()),
        1 => parts.insert(anywhere, group(random)),
        2 => drop(parts.remove(at)),
        3 => parts.swap(at, other),
        4 => parts[at].key = parts[at].key & !7 | random.u64(..8),
        5 => parts[at].key = random.u64(..30) << 3 | parts[at].key & 7,
        6 => {
            let content = &mut parts[at].content;
            content.truncate(random.usize(..=content.len()));
        }
        7 => match parts[at].content.as_mut_slice() {
            [] => {}
            content => content[random.usize(..content.len())] = random.u8(..),
        },
        _ if parts[at].key & 7 == BYTES => {
            parts[at].content = mutate(random, &parts[at].content);
        }
        _ => parts.insert(anywhere, parts[at].clone()),
    }
    message(&parts)
}

fn key(random: &mut Rng) -> Vec<u8> {
    match random.u32(..200) {
        0 => vec![b'k'; random.usize(..1_500_000)],
        _ => format!("k{}", random.u8(..50)).into(),
    }
}

fn put_request(random: &mut Rng) -> PutRequest {
    PutRequest {
        key: key(random),
        value: vec![b'v'; random.usize(..100)],
        lease: random.i64(-1..3).max(0),
        prev_kv: random.bool(),
        ..Default::default()
    }
}

fn delete_request(random: &mut Rng) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key(random),
        range_end: if random.bool() { vec![] } else { key(random) },
        prev_kv: random.bool(),
    }
}

fn range_request(random: &mut Rng) -> RangeRequest {
    RangeRequest {
        key: key(random),
        range_end: if random.bool() { vec![] } else { vec![0] },
        limit: random.i64(..5),
        ..Default::default()
    }
}

fn txn_request(random: &mut Rng) -> Vec<u8> {
    let requests = [
        Request::RequestPut(put_request(random)),
        Request::RequestRange(range_request(random)),
        Request::RequestDeleteRange(delete_request(random)),
    ];
    let operations = requests.map(|request| RequestOp {
        request: Some(request),
    });
    let compare = Compare {
        key: key(random),
        ..Default::default()
    };
    let innermost = TxnRequest {
        compare: vec![compare],
        success: operations[..random.usize(1..=3)].to_vec(),
        failure: operations[..random.usize(..=3)].to_vec(),
    };
    // Choose nesting depths near kv's limit, and near the protobuf decoder's limit of 100 messages (two per
    // transaction).
    let depth = match random.u32(..4) {
        0 => 0,
        1 => random.usize(..60),
        2 => random.usize(46..=50),
        _ => random.usize(MAX_DEPTH - 1..=MAX_DEPTH + 1),
    };
    let wrapped = |key: u64, content| message(&[Field { key, content }]);
    let txn = (0..depth).fold(innermost.encode_to_vec(), |txn, _| {
        let operation = wrapped(4 << 3 | BYTES, txn);
        wrapped(random.u64(2..4) << 3 | BYTES, operation)
    });
    if random.bool() {
        [message(&[group(random)]), txn].concat()
    } else {
        txn
    }
}

/// Returns a request that changes users or roles. No user is named root, so authentication can never be enabled.
fn auth_request(random: &mut Rng) -> (&'static str, Vec<u8>) {
    let name = format!("name-{}", random.u32(..3));
    let role = format!("role-{}", random.u32(..3));
    match random.u32(..8) {
        0 => {
            let request = AuthUserAddRequest {
                password: "secret".into(),
                options: random
                    .bool()
                    .then_some(UserAddOptions { no_password: true }),
                name,
                ..Default::default()
            };
            ("Auth/UserAdd", request.encode_to_vec())
        }
        1 => {
            let request = AuthUserChangePasswordRequest {
                hashed_password: "aGFzaA==".into(),
                name,
                ..Default::default()
            };
            ("Auth/UserChangePassword", request.encode_to_vec())
        }
        2 => (
            "Auth/RoleAdd",
            AuthRoleAddRequest { name: role }.encode_to_vec(),
        ),
        3 => {
            let request = AuthUserGrantRoleRequest { user: name, role };
            ("Auth/UserGrantRole", request.encode_to_vec())
        }
        4 | 5 => {
            let permission = Permission {
                perm_type: random.i32(..3).max(0),
                key: key(random),
                range_end: if random.bool() { vec![] } else { vec![0] },
            };
            let request = AuthRoleGrantPermissionRequest {
                name: role,
                perm: Some(permission),
            };
            ("Auth/RoleGrantPermission", request.encode_to_vec())
        }
        6 => (
            "Auth/UserDelete",
            AuthUserDeleteRequest { name }.encode_to_vec(),
        ),
        _ => (
            "Auth/RoleDelete",
            AuthRoleDeleteRequest { role }.encode_to_vec(),
        ),
    }
}

/// Returns a method and a request for it. Most requests are mutated.
fn request(random: &mut Rng) -> (&'static str, Vec<u8>) {
    let id = random.i64(..3);
    let (method, mut request) = match random.u32(..24) {
        ..6 => ("KV/Put", put_request(random).encode_to_vec()),
        6..12 => ("KV/Txn", txn_request(random)),
        12 | 13 => ("KV/DeleteRange", delete_request(random).encode_to_vec()),
        14 => ("KV/Range", range_request(random).encode_to_vec()),
        15 => {
            let revision = random.i64(..1000);
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            ("KV/Compact", request.encode_to_vec())
        }
        16 | 17 => {
            let request = LeaseGrantRequest { ttl: 36_000, id };
            ("Lease/LeaseGrant", request.encode_to_vec())
        }
        18 => {
            let request = LeaseRevokeRequest { id };
            ("Lease/LeaseRevoke", request.encode_to_vec())
        }
        19 => {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            ("Lease/LeaseTimeToLive", request.encode_to_vec())
        }
        _ => auth_request(random),
    };
    for _ in 0..random.u32(..4) {
        request = mutate(random, &request);
    }
    (method, request)
}

/// A connection that is opened again when the server has closed it.
struct Client<'a> {
    server: &'a Server,
    sender: Option<SendRequest<Full<Bytes>>>,
}

impl Client<'_> {
    /// Returns the gRPC status; -1 if there was none.
    async fn call(&mut self, method: &str, request: &[u8]) -> i32 {
        let address = format!("127.0.0.1:{}", self.server.client_port());
        if self.sender.as_ref().is_none_or(SendRequest::is_closed) {
            let stream = tokio::net::TcpStream::connect(&address).await;
            let io = TokioIo::new(stream.expect("the server runs"));
            let opened = http2::handshake(TokioExecutor::new(), io).await;
            let (sender, connection) = opened.expect("a handshake");
            tokio::spawn(connection);
            self.sender = Some(sender);
        }
        let length = (request.len() as u32).to_be_bytes();
        let body = [&[0], &length[..], request].concat();
        let call = http::Request::post(format!("http://{address}/etcdserverpb.{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::new(body.into()))
            .expect("a request");
        let sender = self.sender.as_mut().expect("it was opened");
        let Ok(response) = sender.send_request(call).await else {
            return -1;
        };
        let (head, body) = response.into_parts();
        let trailers = match body.collect().await {
            Ok(body) => body.trailers().cloned().unwrap_or_default(),
            Err(_) => return -1,
        };
        let status = head.headers.get("grpc-status");
        let status = status.or(trailers.get("grpc-status"));
        let status = status.and_then(|status| status.to_str().ok()?.parse().ok());
        status.unwrap_or(-1)
    }
}

/// Sends mutated requests until `end`. Returns the number of responses per gRPC status.
async fn send(servers: &[Server], seed: u64, end: Instant) -> BTreeMap<i32, usize> {
    let mut random = Rng::with_seed(seed);
    let client = |server| Client {
        server,
        sender: None,
    };
    let mut clients: Vec<Client<'_>> = servers.iter().map(client).collect();
    let mut answers = BTreeMap::new();
    while Instant::now() < end {
        let (method, request) = request(&mut random);
        let client = &mut clients[random.usize(..servers.len())];
        let call = tokio::time::timeout(CALL_TIMEOUT, client.call(method, &request)).await;
        let shown = &request[..request.len().min(1000)];
        let status = call.unwrap_or_else(|_| panic!("no answer to {method} {shown:02x?}"));
        *answers.entry(status).or_default() += 1;
    }
    answers
}

async fn hash(server: &Server, revision: i64) -> u32 {
    let mut maintenance = MaintenanceClient::new(server.channel());
    let answer = maintenance.hash_kv(HashKvRequest { revision }).await;
    answer.expect("a hash").into_inner().hash
}

async fn fuzz(mut servers: Vec<Server>) {
    let seconds = scaled(SECONDS);
    let seed = test_seed();
    println!("{} members", servers.len());
    let end = Instant::now() + Duration::from_secs(seconds);
    let sent = (0..CLIENTS).map(|client| send(&servers, seed.wrapping_add(client), end));
    let mut answers: BTreeMap<i32, usize> = BTreeMap::new();
    for (status, count) in join_all(sent).await.into_iter().flatten() {
        *answers.entry(status).or_default() += count;
    }
    println!("statuses and how often each was answered: {answers:?}");
    assert!(answers.contains_key(&0), "nothing was served");

    let revision = eventually("a put", async || put(&servers[0], "last").await.ok()).await;
    same_everywhere(&servers, revision).await;
    let before = hash(&servers[0], revision).await;
    servers.iter_mut().for_each(Server::kill);
    for server in &servers {
        assert!(!server.log().contains("panicked"), "{}", server.log());
    }
    servers.iter_mut().for_each(Server::spawn);
    for server in &mut servers {
        let started = server.wait_ready_or_end();
        assert!(started.is_ok(), "{started:?}:\n{}", server.log());
    }
    same_everywhere(&servers, revision).await;
    assert_eq!(hash(&servers[0], revision).await, before);
    eventually("a put", async || put(&servers[0], "again").await.ok()).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn one_member_survives_mutated_requests() {
    let dir = TempDir::new("mutants-one");
    let server = Server::start(dir.path(), &FLAGS);
    fuzz(vec![server]).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn three_members_survive_mutated_requests() {
    let dir = TempDir::new("mutants-three");
    let servers = Server::start_cluster(dir.path(), 3, &FLAGS);
    fuzz(servers).await;
}
