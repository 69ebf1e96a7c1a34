//! Clients of the gRPC proxy see the same behaviour as clients of a member, also when the member fails.

use std::fs;
use std::path::Path;

use futures_util::StreamExt;
use kv_api::authpb::{Permission, permission};
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, CompactionRequest,
    DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest, MemberListRequest, PutRequest, RangeRequest, StatusRequest,
    WatchCreateRequest,
};
use kv_client::{Client, Config, Endpoint, Output};
use kv_net::Dialer;
use kv_net::tls::Options;

use crate::harness::client::{TIMEOUT, connect, metric, put, read_in_json, revisions, watch};
use crate::harness::process::signal;
use crate::harness::proxy::{NOTIFIED, OWN_ADDRESS, Proxy};
use crate::harness::{Server, TempDir, eventually, eventually_within, free_port};

/// Waits until the proxy has received the client's pending requests. The proxy answers MemberList itself, even if the
/// cluster is down.
async fn wait_until_received(client: &Client) {
    // Call twice, because the first call may overtake requests that are about to be sent.
    for _ in 0..2 {
        let members = client.cluster().list(MemberListRequest::default()).await;
        members.expect("members");
    }
}

#[tokio::test]
async fn forwards_unary_and_streaming_calls() {
    let dir = TempDir::new("proxy-calls");
    let server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &[]);
    let client = proxy.client().await;
    let revision = put(&client, "a").await;
    let range = RangeRequest {
        key: b"a".to_vec(),
        ..Default::default()
    };
    let read = client.kv().range(range.clone()).await.expect("a range");
    assert_eq!(read.kvs[0].mod_revision, revision);
    let streamed = client.kv().range_stream(range).await.expect("a stream");
    assert_eq!(streamed.kvs, read.kvs);
    let status = client.maintenance().status(StatusRequest {}).await;
    assert_eq!(status.expect("a status").version, "3.7.5");
    for (format, is_bbolt) in [(None, true), (Some("kv"), false)] {
        let snapshot = client.maintenance().snapshot(format).await;
        let (mut snapshot, mut file) = (snapshot.expect("a snapshot"), Vec::new());
        while let Some(piece) = snapshot.next().await.expect("a whole snapshot") {
            file.extend(piece.blob);
        }
        assert_eq!(kv_storage::disk::is_bbolt(&file), is_bbolt);
    }
    let refused = client.kv().put(PutRequest::default()).await;
    let refused = refused.expect_err("no key").to_string();
    assert_eq!(refused, "etcdserver: key is not provided");
    // MemberList returns the proxy's address, so that clients that sync their endpoints keep using the proxy.
    let request = MemberListRequest::default();
    let members = client.cluster().list(request).await.expect("members");
    assert_eq!(members.members[0].client_urls, ["127.0.0.1:23790"]);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn watchers_of_the_same_range_share_one_upstream_watch() {
    let dir = TempDir::new("proxy-share");
    let server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &[]);
    let clients = [proxy.client().await, proxy.client().await];
    let mut watchers = Vec::new();
    for number in 0..40 {
        watchers.push(watch(&clients[number % 2], 0).await);
    }
    let mut written = Vec::new();
    for number in 0..100 {
        written.push(put(&clients[0], &format!("a{number}")).await);
    }
    for watcher in &mut watchers {
        assert_eq!(revisions(watcher, written.len()).await, written);
    }
    // A watcher that starts at an older revision gets the same events.
    let mut late = watch(&clients[1], written[50]).await;
    assert_eq!(revisions(&mut late, 50).await, written[50..]);
    let name = "etcd_debugging_mvcc_watcher_total";
    eventually("one watch", async || metric(&server, name).await == 1.0).await;
    drop((watchers, late));
    eventually("no watch", async || metric(&server, name).await == 0.0).await;
}

#[tokio::test]
async fn shared_watch_answers_progress_requests() {
    let dir = TempDir::new("proxy-progress");
    let server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &[]);
    let client = proxy.client().await;
    let _other = watch(&client, 0).await;
    let request = WatchCreateRequest {
        key: b"a".to_vec(),
        range_end: b"b".to_vec(),
        ..Default::default()
    };
    let stream = client.watch();
    let mut watcher = stream.create(request).await.expect("a watch");
    for quiet in [true, false] {
        let mut revision = 1;
        if !quiet {
            put_elsewhere(&client).await;
            revision = 2;
        }
        let asking = eventually_within(TIMEOUT, "a progress notification", async || {
            stream.request_progress();
            false
        });
        let receiving = async {
            loop {
                let response = watcher.next().await.expect("open").expect("no error");
                assert!(response.events.is_empty());
                if response.header.expect("a header").revision == revision {
                    break;
                }
            }
        };
        tokio::select! {
            () = asking => {}
            () = receiving => {}
        }
    }
}

/// Watchers with different start revisions run during writes, while the member is killed and restarted. Each watcher
/// must see every change once, in order.
#[tokio::test]
async fn watchers_get_each_event_once_across_member_restarts() {
    let dir = TempDir::new("proxy-judge");
    let mut server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &[]);
    let writer = proxy.client().await;
    let mut written = vec![put(&writer, "a").await];
    let mut watchers = Vec::new();
    for round in 0..4 {
        for from in [0, written[0], written[written.len() / 2]] {
            let first = match from {
                0 => written.len(),
                _ => written
                    .iter()
                    .position(|revision| *revision == from)
                    .expect("written"),
            };
            watchers.push((first, watch(&proxy.client().await, from).await));
        }
        let (acknowledge, acknowledged) = std::sync::mpsc::channel();
        let crash = tokio::task::spawn_blocking(move || {
            // Kill the member while writes are in progress.
            for _ in 0..3 {
                acknowledged
                    .recv_timeout(TIMEOUT)
                    .expect("a successful put");
            }
            server.kill();
            server.restart();
            server
        });
        while !crash.is_finished() {
            let request = PutRequest {
                key: format!("a{round}").into(),
                ..Default::default()
            };
            // A failed put may still have been applied, so the expected revisions are read from the history.
            if writer.kv().put(request).await.is_ok() {
                let _ = acknowledge.send(());
            }
            put_elsewhere(&writer).await;
        }
        server = crash.await.expect("a server again");
        written = history(&server, written[0]).await;
    }
    written.push(put(&writer, "a").await);
    assert!(written.len() > 10);
    for (number, (first, watcher)) in watchers.iter_mut().enumerate() {
        let seen = revisions(watcher, written.len() - *first).await;
        assert_eq!(seen, written[*first..], "watcher {number}");
    }
}

/// Advances the revision without changing the watched range.
async fn put_elsewhere(client: &Client) {
    let request = PutRequest {
        key: b"elsewhere".to_vec(),
        ..Default::default()
    };
    let _ = client.kv().put(request).await;
}

/// Returns the revisions of all changes since `from`, read directly from the member.
async fn history(server: &Server, from: i64) -> Vec<i64> {
    let client = connect(&server.client_url()).await;
    let last = put(&client, "a").await;
    let mut watcher = watch(&client, from).await;
    let mut seen = Vec::new();
    while seen.last() != Some(&last) {
        seen.extend(revisions(&mut watcher, 1).await);
    }
    seen
}

#[tokio::test]
async fn compacted_watch_is_cancelled_with_the_compact_revision() {
    let dir = TempDir::new("proxy-compact");
    let server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &[]);
    let client = proxy.client().await;
    let first = put(&client, "a").await;
    let revision = put(&client, "a").await;
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    client.kv().compact(request).await.expect("a compaction");
    let mut watcher = watch(&client, first).await;
    let response = watcher.next().await.expect("the end").expect("no error");
    assert!(response.canceled);
    assert_eq!(response.compact_revision, revision);
}

#[tokio::test]
async fn pending_lease_renewals_survive_a_member_restart() {
    let dir = TempDir::new("proxy-lease");
    let mut server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &[]);
    let client = proxy.client().await;
    let mut leases = Vec::new();
    for _ in 0..20 {
        let grant = LeaseGrantRequest { ttl: 60, id: 0 };
        let id = client.lease().grant(grant).await.expect("a lease").id;
        let mut renewing = KeepAliveStream::open(&client);
        assert_eq!(renewing.renew(id).await, Ok(60));
        leases.push((id, renewing));
    }
    // The member receives one more renewal per lease, and is killed before it responds.
    server.signal("-STOP");
    let renewals = leases
        .into_iter()
        .map(|(id, mut renewing)| tokio::spawn(async move { renewing.renew(id).await }));
    let renewals: Vec<_> = renewals.collect();
    wait_until_received(&client).await;
    server = tokio::task::spawn_blocking(move || {
        server.kill();
        server.restart();
        server
    })
    .await
    .expect("a server again");
    for renewal in renewals {
        assert_eq!(renewal.await.expect("no panic"), Ok(60));
    }
    let renewed = metric(&server, "etcd_debugging_lease_renewed_total").await;
    assert!(renewed >= 20.0, "{renewed} since the start");
}

#[tokio::test]
async fn clients_see_only_their_namespace() {
    let dir = TempDir::new("proxy-namespace");
    let server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &["--namespace", "app/"]);
    let (inside, outside) = (proxy.client().await, connect(&server.client_url()).await);
    let mut watchers = [watch(&inside, 0).await, watch(&inside, 0).await];
    put(&outside, "a-outside").await;
    let grant = LeaseGrantRequest { ttl: 60, id: 0 };
    let lease = inside.lease().grant(grant).await.expect("a lease").id;
    let request = PutRequest {
        key: b"a".to_vec(),
        lease,
        ..Default::default()
    };
    inside.kv().put(request.clone()).await.expect("a put");
    let other = PutRequest {
        key: b"of the same lease".to_vec(),
        ..request
    };
    outside.kv().put(other).await.expect("a put");
    for watcher in &mut watchers {
        let response = watcher.next().await.expect("open").expect("no error");
        assert_eq!(response.events[0].kv.as_ref().expect("a pair").key, "a");
    }
    let request = LeaseTimeToLiveRequest {
        id: lease,
        keys: true,
    };
    let keys = inside
        .lease()
        .time_to_live(request)
        .await
        .expect("a lease")
        .keys;
    assert_eq!(keys, [b"a".to_vec()]);
    let everything = DeleteRangeRequest {
        key: vec![0],
        range_end: vec![0],
        prev_kv: true,
    };
    let deleted = inside
        .kv()
        .delete(everything.clone())
        .await
        .expect("a delete");
    assert_eq!(deleted.prev_kvs[0].key, "a");
    let rest = outside.kv().delete(everything).await.expect("a delete");
    assert_eq!(rest.prev_kvs[0].key, "a-outside");
}

fn range(serializable: bool) -> RangeRequest {
    RangeRequest {
        key: b"a".to_vec(),
        serializable,
        ..Default::default()
    }
}

#[tokio::test]
async fn proxies_register_and_deregister_in_the_member_list() {
    let dir = TempDir::new("proxy-registry");
    let server = Server::start(dir.path(), &[]);
    let start = |name: &str| {
        let words = [
            "--resolver-prefix=proxies",
            // The TTL is longer than the wait below, so an expiry cannot hide a missing deregistration.
            "--resolver-ttl=600",
            "--advertise-client-url",
            name,
        ];
        Proxy::before(&server, dir.path(), &words)
    };
    let (one, two) = (start("one:1"), start("two:2"));
    let client = one.client().await;
    let known = async || {
        let members = client.cluster().list(MemberListRequest::default()).await;
        let members = members.expect("members").members.into_iter();
        members
            .flat_map(|member| member.client_urls)
            .collect::<Vec<_>>()
    };
    eventually("both", async || known().await == ["one:1", "two:2"]).await;
    let entry = RangeRequest {
        key: "proxies/one:1".into(),
        ..Default::default()
    };
    let entry = client.kv().range(entry).await.expect("the entry");
    let value = String::from_utf8_lossy(&entry.kvs[0].value);
    assert!(value.starts_with(r#"{"Op":0,"Addr":"one:1","#), "{value}");
    signal("-TERM", two.pid());
    eventually("one alone", async || known().await == ["one:1"]).await;

    // A proxy that ends leaves the registration of its successor.
    let version = async || {
        let entry = RangeRequest::one("proxies/three:3");
        let kvs = client.kv().range(entry).await.expect("the entry").kvs;
        kvs.first().map(|kv| kv.version)
    };
    let old = start("three:3");
    eventually("the old proxy", async || version().await == Some(1)).await;
    let _successor = start("three:3");
    eventually("its successor", async || version().await == Some(2)).await;
    signal("-TERM", old.pid());
    eventually("the old lease is revoked", async || {
        client.lease().list().await.expect("leases").leases.len() == 2
    })
    .await;
    assert_eq!(version().await, Some(2));
}

#[tokio::test]
async fn serves_health_and_metrics_of_cluster_and_proxy() {
    let dir = TempDir::new("proxy-pages");
    let mut server = Server::start(dir.path(), &[]);
    let address = format!("127.0.0.1:{}", free_port());
    let proxy = Proxy::before(
        &server,
        dir.path(),
        &["--metrics-addr", &format!("http://{address}")],
    );
    let page = async |address: &str, path: &str| {
        let endpoint: Endpoint = Config::new([address]).endpoint(address);
        let page = endpoint.http_get(path, TIMEOUT).await;
        page.expect("a page").text()
    };
    for address in [&proxy.address, &address] {
        eventually("a healthy cluster", async || {
            page(address, "/health").await == r#"{"health":"true","reason":""}"#
        })
        .await;
        let members = page(address, "/metrics").await;
        assert!(members.contains("\netcd_server_has_leader 1\n"));
        let own = page(address, "/proxy/metrics").await;
        assert!(own.contains("\netcd_grpc_proxy_watchers_coalescing_total 0\n"));
        assert!(!own.contains("etcd_server_"));
        let own = kv_client::Metrics::parse(&own);
        for name in ["process_resident_memory_bytes", "process_open_fds"] {
            assert!(own.get(name) > Some(0.0), "{name}");
        }
    }
    // The metrics address serves no API calls.
    assert_eq!(read_in_json(&address).await.status(), 405);
    let client = connect(&address).await;
    let keys = client.kv();
    let put = keys.put(PutRequest::default());
    assert!(
        put.await
            .is_err_and(|error| !error.to_string().contains("key is not provided"))
    );
    let answer = read_in_json(&proxy.address).await;
    let answer = http_body_util::BodyExt::collect(answer.into_body()).await;
    let answer = answer.expect("a body").to_bytes();
    assert!(
        answer.starts_with(br#"{"header":{"cluster_id":"#),
        "{answer:?}"
    );
    server.kill();
    let health = page(&address, "/health").await;
    assert!(
        health.starts_with(r#"{"health":"false","reason":"GET ERROR:"#),
        "{health}"
    );
}

#[tokio::test]
async fn proxy_health_check_works_with_and_without_tls() {
    let dir = TempDir::new("proxy-health");
    let server = Server::start(dir.path(), &[]);
    let data = format!("--data-dir={}", dir.path().display());
    let name = format!("--advertise-client-url={OWN_ADDRESS}");
    for words in [&[&*name][..], &[&*name, "--auto-tls", &*data]] {
        let proxy = Proxy::before(&server, dir.path(), words);
        let config = Config {
            tls: words.len() > 1,
            dialer: Dialer::new(Options {
                skip_verify: true,
                ..Options::default()
            }),
            ..Config::new([&*proxy.address])
        };
        let endpoint = config.endpoint(&proxy.address);
        eventually(&format!("a healthy proxy with {words:?}"), async || {
            let page = endpoint.http_get("/proxy/health", TIMEOUT).await;
            page.expect("a page").text() == r#"{"health":"true","reason":""}"#
        })
        .await;
    }
    let key = fs::read_to_string(dir.path().join("fixtures/proxy/key.pem")).expect("a key");
    assert!(key.starts_with("-----BEGIN EC PRIVATE KEY-----"));
}

#[tokio::test]
async fn tcp_gateway_forwards_to_a_reachable_endpoint() {
    let dir = TempDir::new("proxy-gateway");
    let server = Server::start(dir.path(), &[]);
    let closed_port = format!("127.0.0.1:{}", free_port());
    let endpoints = format!("{closed_port},{}", server.client_url());
    let words = ["gateway", "--endpoints", &endpoints];
    let gateway = Proxy::start(dir.path(), &words, NOTIFIED);
    for _ in 0..3 {
        put(&gateway.client().await, "a").await;
    }
}

const PASSWORD: &str = "secret";

/// Starts a server with authentication enabled, whose user `reader` may read the prefix `a`. Also returns a client for
/// `root`.
async fn start_with_auth(dir: &Path, flags: &[&str]) -> (Server, Client) {
    let server = Server::start(dir, &[&["--bcrypt-cost=4"], flags].concat());
    let client = connect(&server.client_url()).await;
    let auth = client.auth();
    for name in ["root", "reader"] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        auth.user_add(user).await.expect("a user");
        let role = AuthRoleAddRequest { name: name.into() };
        auth.role_add(role).await.expect("a role");
        let grant = AuthUserGrantRoleRequest {
            user: name.into(),
            role: name.into(),
        };
        auth.user_grant_role(grant).await.expect("a grant");
    }
    let grant = AuthRoleGrantPermissionRequest {
        name: "reader".into(),
        perm: Some(Permission {
            perm_type: permission::Type::Read as i32,
            key: b"a".to_vec(),
            range_end: b"b".to_vec(),
        }),
    };
    auth.role_grant_permission(grant).await.expect("a grant");
    auth.enable(AuthEnableRequest {}).await.expect("it is on");
    let root = login(&client, "root").await;
    (server, root)
}

async fn login(client: &Client, name: &str) -> Client {
    let login = AuthenticateRequest {
        name: name.into(),
        password: PASSWORD.into(),
    };
    let token = client.auth().authenticate(login).await.expect("a token");
    client.with_token(Some(token.token.parse().expect("text")))
}

#[tokio::test]
async fn revoked_permission_ends_reads_and_shared_watches() {
    let dir = TempDir::new("proxy-rights");
    let (server, root) = start_with_auth(dir.path(), &[]).await;
    let proxy = Proxy::before(&server, dir.path(), &[]);
    put(&root, "a").await;
    let reader = login(&proxy.client().await, "reader").await;
    let mut watchers = [watch(&reader, 0).await, watch(&reader, 0).await];
    for _ in 0..10 {
        let found = reader.kv().range(range(true)).await.expect("a range");
        assert_eq!(found.count, 1);
    }
    let written = put(&root, "a").await;
    for watcher in &mut watchers {
        assert_eq!(revisions(watcher, 1).await, [written]);
    }
    let revoke = AuthUserRevokeRoleRequest {
        name: "reader".into(),
        role: "reader".into(),
    };
    root.auth().user_revoke_role(revoke).await.expect("revoked");
    for serializable in [true, false] {
        let refused = reader.kv().range(range(serializable)).await;
        assert!(refused.is_err_and(|error| error.is(ApiError::PermissionDenied)));
    }
    put(&root, "a").await;
    for watcher in &mut watchers {
        let ended = tokio::time::timeout(TIMEOUT, watcher.next()).await;
        let ended = ended.expect("in time").expect("an end").expect("no error");
        assert!(ended.canceled && ended.events.is_empty(), "{ended:?}");
        assert!(ended.cancel_reason.ends_with("permission denied"));
    }
}

/// One keep-alive stream, on which the test sends renewals one at a time.
struct KeepAliveStream {
    asks: tokio::sync::mpsc::Sender<LeaseKeepAliveRequest>,
    answers: futures_util::stream::BoxStream<'static, kv_client::Result<LeaseKeepAliveResponse>>,
}

impl KeepAliveStream {
    fn open(client: &Client) -> KeepAliveStream {
        let (asks, requests) = tokio::sync::mpsc::channel(1);
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        KeepAliveStream {
            asks,
            answers: client.lease().renewals(requests),
        }
    }

    async fn renew(&mut self, id: i64) -> kv_client::Result<i64> {
        let ask = LeaseKeepAliveRequest { id };
        self.asks.send(ask).await.expect("an open stream");
        let answer = tokio::time::timeout(TIMEOUT, self.answers.next()).await;
        let answer = answer.expect("in time").expect("an answer");
        answer.map(|answer| answer.ttl)
    }
}

#[tokio::test]
async fn renewals_extend_a_token_and_fail_once_it_has_expired() {
    let dir = TempDir::new("proxy-token");
    let (server, root) = start_with_auth(dir.path(), &["--auth-token-ttl=5"]).await;
    let grant = LeaseGrantRequest { ttl: 60, id: 7 };
    root.lease().grant(grant).await.expect("a lease");

    let proxy = Proxy::before(&server, dir.path(), &[]);
    let busy = login(&proxy.client().await, "reader").await;
    let idle = login(&proxy.client().await, "reader").await;
    let mut busy_stream = KeepAliveStream::open(&busy);
    let mut idle_stream = KeepAliveStream::open(&idle);
    // The second renewal opens the proxy's shared stream.
    for _ in 0..2 {
        assert_eq!(busy_stream.renew(7).await, Ok(60));
        assert_eq!(idle_stream.renew(7).await, Ok(60));
    }

    // Polling the token would extend it. So wait for a lease that has the same TTL and starts later.
    let root = login(&connect(&server.client_url()).await, "root").await;
    let control = LeaseGrantRequest { ttl: 5, id: 8 };
    root.lease().grant(control).await.expect("a lease");
    eventually("the control lease expires", async || {
        assert_eq!(busy_stream.renew(7).await, Ok(60));
        metric(&server, "etcd_debugging_server_lease_expired_total").await >= 1.0
    })
    .await;

    busy.kv().range(range(false)).await.expect("a valid token");
    let refused = idle.kv().range(range(false)).await;
    assert!(refused.is_err_and(|error| error.is(ApiError::InvalidAuthToken)));
    for mut stream in [idle_stream, KeepAliveStream::open(&idle)] {
        let refused = stream.renew(7).await;
        assert!(refused.is_err_and(|error| error.is(ApiError::InvalidAuthToken)));
    }
}

#[tokio::test]
async fn client_keeps_its_lease_alive_after_its_jwt_has_expired() {
    let dir = TempDir::new("proxy-jwt");
    let key = dir.path().join("key");
    fs::write(&key, "a secret of some length").expect("a file");
    let flag = format!(
        "--auth-token=jwt,sign-method=HS256,ttl=3s,priv-key={}",
        key.display()
    );
    let (server, _) = start_with_auth(dir.path(), &[&flag]).await;
    let proxy = Proxy::before(&server, dir.path(), &[]);

    let outlasts = async |endpoint: String| {
        let config = Config {
            user: Some("root".into()),
            password: Some(PASSWORD.into()),
            ..Config::new([endpoint])
        };
        let leases = Client::connect(config).await.expect("a client").lease();
        let lease = leases.grant(LeaseGrantRequest { ttl: 12, id: 0 }).await;

        // The second renewal is due after 4 s, when the token has expired.
        let mut renewals = leases.keep_alive(lease.expect("a lease").id);
        for _ in 0..2 {
            assert_eq!(renewals.next().await.expect("a renewal").ttl, 12);
        }
    };
    tokio::join!(
        outlasts(server.client_url()),
        outlasts(proxy.address.clone())
    );
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn slow_watcher_blocks_no_other_and_misses_no_event() {
    let dir = TempDir::new("proxy-slow");
    let server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &[]);
    let writer = proxy.client().await;
    let (slow, quick) = (proxy.client().await, proxy.client().await);
    let request = WatchCreateRequest {
        key: b"a".to_vec(),
        ..Default::default()
    };
    // The slow client buffers only one response.
    let (output, mut unread) = Output::new(1, 1 << 20);
    let slow = slow.watch();
    slow.feed(request, output).expect("a watch");
    let created = unread.recv().await.expect("open").expect("no error");
    assert!(created.created);
    let mut quick = watch(&quick, 0).await;
    let mut written = Vec::new();
    // Write more than can be in flight to a client, plus several times the history that the proxy keeps per range.
    for _ in 0..200 {
        let request = PutRequest {
            key: b"a".to_vec(),
            value: vec![7; 64 << 10],
            ..Default::default()
        };
        let answer = writer.kv().put(request).await.expect("a put");
        let revision = answer.header.expect("a header").revision;
        assert_eq!(revisions(&mut quick, 1).await, [revision]);
        written.push(revision);
    }
    let mut seen = Vec::new();
    while seen.len() < written.len() {
        let response = tokio::time::timeout(TIMEOUT, unread.recv()).await;
        let response = response.expect("in time").expect("open").expect("no error");
        let events = response.events.into_iter().filter_map(|event| event.kv);
        seen.extend(events.map(|kv| kv.mod_revision));
    }
    assert_eq!(seen, written);
}
