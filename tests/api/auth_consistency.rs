//! A lagging member must not grant access on the basis of stale permissions.
//!
//! The tests pause a follower with SIGSTOP and change permissions through the other members. As soon as the follower
//! resumes, it receives a request that was allowed before the change.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use kv_api::authpb::permission::Type;
use kv_api::etcdserverpb::watch_client::WatchClient;
use kv_api::etcdserverpb::*;
use kv_net::rpc::Method;
use prost::Message;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::harness::rpc::{allow, call, create, letter, login, put, range, watch};
use crate::harness::{Server, TempDir, eventually, v2};

const PASSWORD: &str = "secret";

/// A member that has no leader for a while checks permissions against its own data. The long election timeout prevents
/// that here, even if the leader is slow.
const LONG_ELECTION_TIMEOUT: [&str; 1] = ["--election-timeout=5000"];

/// Requests that need a permission and that a member checks locally, without a log entry.
fn locally_checked_requests() -> Vec<(Method, Vec<u8>)> {
    vec![
        (Method::Snapshot, SnapshotRequest {}.encode_to_vec()),
        (
            Method::HashKv,
            HashKvRequest { revision: 0 }.encode_to_vec(),
        ),
        (Method::Hash, HashRequest {}.encode_to_vec()),
        (Method::Defragment, DefragmentRequest {}.encode_to_vec()),
        (
            Method::LeaseKeepAlive,
            LeaseKeepAliveRequest { id: 7 }.encode_to_vec(),
        ),
        (
            Method::LeaseTimeToLive,
            LeaseTimeToLiveRequest { id: 7, keys: true }.encode_to_vec(),
        ),
    ]
}

/// Three members and two users with the root role: `root` and `boss`.
struct Cluster {
    _dir: TempDir,
    servers: Vec<Server>,
    channels: Vec<Channel>,
}

impl Cluster {
    async fn new(name: &str, flags: &[&str]) -> Cluster {
        let dir = TempDir::new(name);
        let flags = [&["--bcrypt-cost=4"], flags].concat();
        let servers = Server::start_cluster(dir.path(), 3, &flags);
        let channels = servers.iter().map(Server::channel).collect();
        let cluster = Cluster {
            _dir: dir,
            servers,
            channels,
        };
        for name in ["root", "boss"] {
            let user = AuthUserAddRequest {
                name: name.into(),
                password: PASSWORD.into(),
                ..Default::default()
            };
            cluster.change(Method::UserAdd, user).await;
            cluster
                .change(Method::UserGrantRole, grant(name, "root"))
                .await;
        }
        let lease = LeaseGrantRequest { id: 7, ttl: 6000 };
        cluster.change(Method::LeaseGrant, lease).await;
        cluster.change(Method::Put, put("held", 7, false)).await;
        cluster
    }

    async fn login(&self, at: usize, name: &str) -> Option<String> {
        let request = login(name, PASSWORD).encode_to_vec();
        let answer = call(&self.channels[at], Method::Authenticate, None, request).await;
        Some(
            AuthenticateResponse::decode(&answer.ok()?[..])
                .expect("a response")
                .token,
        )
    }

    async fn ask(
        &self,
        at: usize,
        token: Option<&str>,
        method: Method,
        message: Vec<u8>,
    ) -> Result<Vec<u8>, Status> {
        call(&self.channels[at], method, token, message).await
    }

    /// Makes a change through the first member, as root if authentication is enabled.
    async fn change(&self, method: Method, request: impl Message) {
        self.change_at(0, method, request).await;
    }

    async fn change_at(&self, at: usize, method: Method, request: impl Message) {
        let root = self.login(at, "root").await;
        let message = request.encode_to_vec();
        let done = self.ask(at, root.as_deref(), method, message).await;
        done.unwrap_or_else(|status| panic!("{}: {status}", method.path()));
    }

    /// Returns the indexes of the two followers.
    async fn follower(&self) -> (usize, usize) {
        let root = self.login(0, "root").await;
        let leader = eventually("a leader", async || {
            for at in 0..3 {
                let status = self
                    .ask(at, root.as_deref(), Method::Status, Vec::new())
                    .await;
                let status = StatusResponse::decode(&status.ok()?[..]).expect("a response");
                if status.leader == status.header.unwrap_or_default().member_id {
                    return Some(at);
                }
            }
            None
        })
        .await;
        ((leader + 1) % 3, (leader + 2) % 3)
    }
}

fn grant(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest {
        user: user.into(),
        role: role.into(),
    }
}

fn revoke(user: &str, role: &str) -> AuthUserRevokeRoleRequest {
    AuthUserRevokeRoleRequest {
        name: user.into(),
        role: role.into(),
    }
}

/// Requests a learner promotion on the peer port. Returns the HTTP status code.
fn promote(server: &Server, token: &str) -> String {
    let address = ("127.0.0.1", server.peer_port());
    let mut stream = TcpStream::connect(address).expect("a connection");
    let timeout = Some(Duration::from_secs(20));
    stream.set_read_timeout(timeout).expect("a time-out");
    let request = format!(
        "POST /members/promote/1 HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).expect("a request");
    let mut start = [0; 12];
    stream.read_exact(&mut start).expect("a response");
    String::from_utf8_lossy(&start[9..]).into_owned()
}

#[tokio::test]
async fn lagging_member_rejects_a_revoked_root_role() {
    let cluster = Cluster::new("lagging-root", &LONG_ELECTION_TIMEOUT).await;
    cluster
        .change(Method::AuthEnable, AuthEnableRequest {})
        .await;
    let (paused, other) = cluster.follower().await;
    let boss = cluster.login(other, "boss").await;
    let ask = async |method, message: &Vec<u8>| {
        let answer = cluster
            .ask(paused, boss.as_deref(), method, message.clone())
            .await;
        letter(&answer)
    };
    for (method, message) in locally_checked_requests() {
        assert_eq!(ask(method, &message).await, '.', "{}", method.path());
        cluster.servers[paused].signal("-STOP");
        cluster
            .change_at(other, Method::UserRevokeRole, revoke("boss", "root"))
            .await;
        cluster.servers[paused].signal("-CONT");
        assert_eq!(ask(method, &message).await, 'D', "{}", method.path());
        cluster
            .change_at(other, Method::UserGrantRole, grant("boss", "root"))
            .await;
    }
    let token = boss.as_deref().expect("a token");
    let server = &cluster.servers[paused];
    assert_eq!(promote(server, token), "404", "there is no member 1");
    server.signal("-STOP");
    cluster
        .change_at(other, Method::UserRevokeRole, revoke("boss", "root"))
        .await;
    server.signal("-CONT");
    assert_eq!(promote(server, token), "500");
}

/// A lagging member must not serve anonymous clients because it has not yet applied `AuthEnable`.
#[tokio::test]
async fn lagging_member_rejects_anonymous_clients_after_auth_enable() {
    let cluster = Cluster::new("lagging-off", &LONG_ELECTION_TIMEOUT).await;
    let (paused, other) = cluster.follower().await;
    let ask = async |method, message: &Vec<u8>| {
        letter(&cluster.ask(paused, None, method, message.clone()).await)
    };
    for (method, message) in locally_checked_requests() {
        assert_eq!(ask(method, &message).await, '.', "{}", method.path());
        cluster.servers[paused].signal("-STOP");
        cluster
            .change_at(other, Method::AuthEnable, AuthEnableRequest {})
            .await;
        cluster.servers[paused].signal("-CONT");
        assert_eq!(ask(method, &message).await, 'E', "{}", method.path());
        cluster
            .change_at(other, Method::AuthDisable, AuthDisableRequest {})
            .await;
    }
}

#[tokio::test]
async fn lagging_member_protects_v2_keys_after_v2_auth_enable() {
    let cluster = Cluster::new("lagging-v2", &LONG_ELECTION_TIMEOUT).await;
    let (paused, other) = cluster.follower().await;
    let as_root = |request: &str, body| {
        let head = format!("{request} HTTP/1.1\r\nAuthorization: Basic cm9vdDp4\r\nX-Ignored:");
        let answer = v2::ask(&cluster.servers[other], &head, body);
        assert!(answer.starts_with("HTTP/1.1 20"), "{answer:.300}");
    };
    as_root(
        "PUT /v2/auth/users/root",
        r#"{"user":"root","password":"x"}"#,
    );
    for _ in 0..5 {
        cluster.servers[paused].signal("-STOP");
        as_root("PUT /v2/auth/enable", "");
        let resume = async {
            tokio::task::yield_now().await;
            cluster.servers[paused].signal("-CONT");
        };
        let enable = cluster.ask(paused, None, Method::AuthEnable, Vec::new());
        let refusal = tokio::join!(enable, resume).0.expect_err("no v2 root");
        assert!(refusal.message().contains("v2 keys"), "{refusal}");
        as_root("DELETE /v2/auth/enable", "");
    }
}

#[tokio::test]
async fn lagging_member_accepts_a_token_issued_after_auth_enable() {
    let cluster = Cluster::new("lagging-token", &LONG_ELECTION_TIMEOUT).await;
    let (paused, other) = cluster.follower().await;
    let write = async |token: Option<&str>| {
        let message = put("k", 0, false).encode_to_vec();
        letter(&cluster.ask(paused, token, Method::Put, message).await)
    };
    // Without authentication, a token of another cluster is ignored.
    assert_eq!(write(Some("abcdefghijklmnop.999999")).await, '.');
    for _ in 0..5 {
        cluster.servers[paused].signal("-STOP");
        cluster
            .change_at(other, Method::AuthEnable, AuthEnableRequest {})
            .await;
        let token = cluster.login(other, "root").await;
        let resume = async {
            tokio::task::yield_now().await;
            cluster.servers[paused].signal("-CONT");
        };
        assert_eq!(tokio::join!(write(token.as_deref()), resume).0, '.');
        cluster
            .change_at(other, Method::AuthDisable, AuthDisableRequest {})
            .await;
    }
}

/// A serializable read may be stale, and so may its permission check. It must never return data that was written after
/// the permission was revoked.
#[tokio::test]
#[ignore = "full set: slow"]
async fn stale_read_returns_nothing_written_after_a_revocation() {
    let cluster = Cluster::new("lagging-reads", &LONG_ELECTION_TIMEOUT).await;
    cluster
        .change(Method::RoleAdd, AuthRoleAddRequest { name: "r".into() })
        .await;
    cluster
        .change(Method::RoleGrantPermission, allow("r", Type::Read, "k", ""))
        .await;
    cluster
        .change(Method::UserRevokeRole, revoke("boss", "root"))
        .await;
    cluster
        .change(Method::AuthEnable, AuthEnableRequest {})
        .await;
    let (paused, other) = cluster.follower().await;
    let boss = cluster.login(other, "boss").await;
    let value = |text: String| PutRequest {
        value: text.into(),
        ..put("k", 0, false)
    };
    let read = RangeRequest {
        serializable: true,
        ..range("k", "")
    };
    for round in 0..5 {
        cluster
            .change_at(other, Method::UserGrantRole, grant("boss", "r"))
            .await;
        cluster
            .change_at(other, Method::Put, value(format!("open {round}")))
            .await;
        let read = async || {
            cluster
                .ask(paused, boss.as_deref(), Method::Range, read.encode_to_vec())
                .await
        };
        eventually("a read", async || read().await.ok()).await;

        // Each round needs its own secret: the grant above allows a read of the previous one.
        let secret = format!("secret {round}");
        cluster.servers[paused].signal("-STOP");
        cluster
            .change_at(other, Method::UserRevokeRole, revoke("boss", "r"))
            .await;
        cluster
            .change_at(other, Method::Put, value(secret.clone()))
            .await;
        cluster.servers[paused].signal("-CONT");
        eventually("a refusal", async || match read().await {
            Ok(answer) => {
                let answer = RangeResponse::decode(&answer[..]).expect("a response");
                assert!(answer.kvs.iter().all(|kv| kv.value != secret));
                None
            }
            Err(refusal) => {
                assert_eq!(letter(&Err(refusal)), 'D');
                Some(())
            }
        })
        .await;
    }
}

async fn next_response(responses: &mut Streaming<WatchResponse>) -> WatchResponse {
    let response = tokio::time::timeout(Duration::from_secs(20), responses.message()).await;
    let response = response.expect("something in time").expect("no error");
    response.expect("the stream goes on")
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn new_watch_on_a_lagging_member_misses_no_later_write() {
    let cluster = Cluster::new("lagging-watch", &LONG_ELECTION_TIMEOUT).await;
    let (paused, other) = cluster.follower().await;
    let mut written = 0;
    for _ in 0..5 {
        cluster.servers[paused].signal("-STOP");
        for _ in 0..20 {
            cluster
                .change_at(other, Method::Put, put("k", 0, false))
                .await;
            written += 1;
        }
        cluster.servers[paused].signal("-CONT");
        // Create several watches at once, as a client does when it reconnects.
        let creates = stream::iter((0..3).map(|_| create(watch("k", ""))));
        let mut client = WatchClient::new(cluster.channels[paused].clone());
        let opened = client.watch(creates.chain(stream::pending())).await;
        let mut responses = opened.expect("a stream").into_inner();
        // As in etcd, the watches may also get older events.
        for _ in 0..3 {
            while !next_response(&mut responses).await.created {}
        }
        cluster
            .change_at(other, Method::Put, put("k", 0, false))
            .await;
        written += 1;
        let mut waiting = vec![0, 1, 2];
        while !waiting.is_empty() {
            let response = next_response(&mut responses).await;
            let last = response.events.last().and_then(|event| event.kv.as_ref());
            if last.expect("an event").version == written {
                waiting.retain(|id| *id != response.watch_id);
            }
        }
    }
}

/// A backup is needed most when the quorum is lost.
#[tokio::test]
#[ignore = "full set: slow"]
async fn root_can_take_a_snapshot_without_quorum() {
    let mut cluster = Cluster::new("lagging-alone", &[]).await;
    cluster
        .change(Method::RoleAdd, AuthRoleAddRequest { name: "r".into() })
        .await;
    cluster
        .change(Method::AuthEnable, AuthEnableRequest {})
        .await;
    let (root, boss) = (
        cluster.login(0, "root").await,
        cluster.login(0, "boss").await,
    );
    cluster
        .change(Method::UserRevokeRole, revoke("boss", "root"))
        .await;
    let ask = async |cluster: &Cluster, token: Option<&str>, method, message: &Vec<u8>| {
        letter(&cluster.ask(0, token, method, message.clone()).await)
    };
    // Make sure that the member has applied the revocation.
    assert_eq!(
        ask(&cluster, boss.as_deref(), Method::Hash, &Vec::new()).await,
        'D'
    );
    for other in &mut cluster.servers[1..] {
        other.kill();
    }
    let saved = &locally_checked_requests()[..3];
    for (method, message) in saved {
        let ask = async |token| ask(&cluster, token, *method, message).await;
        let results = tokio::join!(ask(None), ask(boss.as_deref()), ask(root.as_deref()));
        assert_eq!(results, ('E', 'D', '.'), "{}", method.path());
    }
    assert!(
        cluster.servers[0]
            .log()
            .contains("no quorum: checking permissions")
    );
}
