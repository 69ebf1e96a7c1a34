//! Tests of the client library against real servers that are killed and restarted.

use std::time::Duration;

use kv_api::etcdserverpb::cluster_client::ClusterClient;
use kv_api::etcdserverpb::{
    LeaseGrantRequest, LeaseTimeToLiveRequest, MemberAddRequest, PutRequest, RangeRequest,
    WatchCreateRequest,
};
use kv_client::{Client, Config, QueueEntry, Session, Watcher};
use tokio::io::AsyncReadExt;

use crate::harness::{Server, TempDir, eventually, initial_cluster};

/// A timeout that is long enough for a slow machine. A passing test never waits this long.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn connect(server: &Server) -> Client {
    let config = Config {
        dial_timeout: TIMEOUT,
        request_timeout: Some(TIMEOUT),
        ..Config::new([server.client_url()])
    };
    Client::connect(config).await.expect("a client")
}

async fn put(client: &Client, key: &str) -> i64 {
    let request = PutRequest {
        key: key.into(),
        value: key.into(),
        ..Default::default()
    };
    let response = client.kv().put(request).await.expect("a put");
    response.header.expect("a header").revision
}

async fn watch_all(client: &Client) -> Watcher {
    let request = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        ..Default::default()
    };
    client.watch().create(request).await.expect("a watch")
}

/// Kills and restarts a server on a blocking thread, so that the client's tasks keep running.
async fn kill_and_restart(mut server: Server) -> Server {
    let bounced = tokio::task::spawn_blocking(move || {
        server.kill();
        server.restart();
        server
    });
    bounced.await.expect("a server again")
}

/// Returns the revisions of at least `count` next events.
async fn revisions(watcher: &mut Watcher, count: usize) -> Vec<i64> {
    let mut seen = Vec::new();
    while seen.len() < count {
        let response = tokio::time::timeout(TIMEOUT, watcher.next()).await;
        let response = response.expect("events in time").expect("an open watch");
        let events = response.expect("no error").events.into_iter();
        seen.extend(
            events
                .filter_map(|event| event.kv)
                .map(|kv| kv.mod_revision),
        );
    }
    seen
}

#[tokio::test]
async fn watch_resumes_after_a_server_restart() {
    let dir = TempDir::new("client-watch");
    let mut server = Server::start(dir.path(), &[]);
    let client = connect(&server).await;
    let mut watcher = watch_all(&client).await;
    let mut written = Vec::new();
    for round in 0..3 {
        for key in 0..5 {
            written.push(put(&client, &format!("{round}-{key}")).await);
        }
        // Some events are read before the server is killed, and the others after.
        let seen = revisions(&mut watcher, 3).await;
        assert_eq!(seen, written[..seen.len()], "round {round}");
        written.drain(..seen.len());
        server = kill_and_restart(server).await;
    }
    written.push(put(&client, "last").await);
    let seen = revisions(&mut watcher, written.len()).await;
    assert_eq!(seen, written);
}

#[tokio::test]
async fn progress_request_is_answered_after_a_restart_without_writes() {
    let dir = TempDir::new("client-progress");
    let server = Server::start(dir.path(), &[]);
    let client = connect(&server).await;
    let request = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        ..Default::default()
    };
    let stream = client.watch();
    let mut watcher = stream.create(request).await.expect("a watch");
    let last = put(&client, "a").await;
    assert_eq!(revisions(&mut watcher, 1).await, [last]);
    let _server = kill_and_restart(server).await;
    let asking = eventually("a progress notification", async || {
        stream.request_progress();
        false
    });
    let progress = tokio::select! {
        () = asking => None,
        progress = tokio::time::timeout(TIMEOUT, watcher.next()) => progress.expect("an answer in time"),
    };
    let progress = progress.expect("an open watch").expect("no error");
    assert!(progress.events.is_empty(), "{progress:?}");
    assert_eq!(progress.header.expect("a header").revision, last);
}

#[tokio::test]
async fn lease_is_renewed_until_its_handle_is_dropped() {
    let dir = TempDir::new("client-lease");
    let server = Server::start(dir.path(), &[]);
    let client = connect(&server).await;
    let renewed = async || {
        let grant = LeaseGrantRequest { ttl: 6, id: 0 };
        let id = client.lease().grant(grant).await.expect("a lease").id;
        let mut handle = client.lease().keep_alive(id);
        let renewal = tokio::time::timeout(TIMEOUT, handle.next()).await;
        assert_eq!(renewal.expect("in time").expect("a lease").ttl, 6);
        (id, handle)
    };
    let (kept, _handle) = renewed().await;
    let (dropped, handle) = renewed().await;
    drop(handle);
    let ttl = async |id| {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let answer = client.lease().time_to_live(request).await;
        answer.expect("an answer").ttl
    };
    eventually("the lease expires", async || ttl(dropped).await == -1).await;
    // The renewed lease must still exist. It is the older one, so without renewals it would have expired first.
    assert!(ttl(kept).await >= 0);
}

#[tokio::test]
async fn retried_lock_request_keeps_its_queue_position() {
    let dir = TempDir::new("client-lock");
    let server = Server::start(dir.path(), &[]);
    let client = connect(&server).await;
    let session = async || {
        let session = Session::open(&client, TIMEOUT).await;
        session.expect("a session")
    };
    let queue = async |session: &Session| {
        let turn = QueueEntry::queue(session, b"lock", b"").await;
        turn.expect("a queue position")
    };
    let (first, second) = (session().await, session().await);
    let mut holder = queue(&first).await;
    holder.wait_until_first().await.expect("the lock is free");
    let waiting = queue(&second).await;
    // Retry as if the response to the first request had been lost.
    let mut again = queue(&second).await;
    assert_eq!(again.revision(), waiting.revision());
    let others = async {
        for _ in 0..20 {
            put(&client, "other").await;
        }
    };
    tokio::select! {
        turn = again.wait_until_first() => panic!("two hold the lock: {turn:?}"),
        () = others => {}
    }
    holder.leave().await.expect("given up");
    let turn = tokio::time::timeout(TIMEOUT, again.wait_until_first()).await;
    let own = turn.expect("in time").expect("the lock").kvs;
    assert_eq!(own[0].key, again.key());
}

#[tokio::test]
async fn namespace_prefix_is_visible_only_on_the_server() {
    let dir = TempDir::new("client-namespace");
    let server = Server::start(dir.path(), &[]);
    let client = connect(&server).await;
    let inside = client.with_namespace("app/");
    let mut watcher = watch_all(&inside).await;
    put(&client, "other").await;
    put(&inside, "a").await;
    let everything = |client: &Client| {
        let request = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            ..Default::default()
        };
        let kv = client.kv();
        async move {
            let response = kv.range(request).await.expect("a range");
            response
                .kvs
                .into_iter()
                .map(|kv| kv.key)
                .collect::<Vec<_>>()
        }
    };
    assert_eq!(everything(&inside).await, ["a"]);
    assert_eq!(everything(&client).await, ["app/a", "other"]);
    let response = watcher
        .next()
        .await
        .expect("an open watch")
        .expect("no error");
    let event = response.events[0].kv.clone().expect("a pair");
    assert_eq!(event.key, "a");
}

#[tokio::test]
async fn calls_wait_for_a_server_until_their_deadline() {
    let dir = TempDir::new("client-wait");
    let mut server = Server::prepare(dir.path(), &[]);
    let client = connect(&server).await;
    let short_timeout = client.with_timeout(Some(Duration::from_millis(100)));
    let request = PutRequest {
        key: b"a".to_vec(),
        ..Default::default()
    };
    let error = short_timeout
        .kv()
        .put(request)
        .await
        .expect_err("no server");
    assert_eq!(error, kv_client::Error::DeadlineExceeded);
    let starting = tokio::task::spawn_blocking(move || {
        server.restart();
        server
    });
    let revision = put(&client, "a").await;
    assert_eq!(revision, 2);
    drop(starting.await);
}

/// A client with a revoked certificate sees the server close the connection after the handshake: in TLS 1.3, the
/// client's side succeeds first.
#[tokio::test]
async fn calls_keep_waiting_if_the_server_closes_after_the_handshake() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
    let listener = listener.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let close_connections = async {
        let mut connections = 0;
        loop {
            let (mut connection, _) = listener.accept().await.expect("a connection");
            let mut words = [0; 24];
            connection.read_exact(&mut words).await.expect("HTTP/2");
            connections += 1;
            if connections == 3 {
                return;
            }
        }
    };
    let client = Client::connect(Config::new([address])).await;
    let client = client.expect("a client");
    let request = PutRequest {
        key: b"a".to_vec(),
        ..Default::default()
    };
    let keys = client.kv();
    tokio::select! {
        () = close_connections => {}
        answer = keys.put(request) => panic!("the call ended without a server: {answer:?}"),
    }
}

#[tokio::test]
async fn keep_alive_continues_on_another_endpoint_if_a_learner_rejects_it() {
    let dir = TempDir::new("keep-alive-learner");
    let voters = Server::start_cluster(dir.path(), 1, &[]);
    let mut learner = Server::prepare_member(dir.path(), 1, &["--initial-cluster-state=existing"]);
    learner.add_flag(initial_cluster([&voters[0], &learner]));
    let addition = MemberAddRequest {
        peer_urls: vec![learner.peer_url()],
        is_learner: true,
    };
    let mut members = ClusterClient::new(voters[0].channel());
    members.member_add(addition).await.expect("a learner");
    learner.restart();

    let grant = LeaseGrantRequest { ttl: 600, id: 7 };
    let granted = connect(&voters[0]).await.lease().grant(grant).await;
    granted.expect("a lease");
    let config = Config {
        dial_timeout: TIMEOUT,
        ..Config::new([learner.client_url(), voters[0].client_url()])
    };
    let client = Client::connect(config).await.expect("a client");
    // New streams go to the endpoints in turn.
    for _ in 0..4 {
        assert!(client.lease().keep_alive(7).next().await.is_some());
    }
}
