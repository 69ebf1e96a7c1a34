//! What clients see while a member has no leader: during an election, or without a quorum.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{MoveLeaderRequest, StatusRequest};
use kv_client::Client;

use crate::harness::client::{TIMEOUT, connect, put, revisions, watch};
use crate::harness::cluster::{leader, member_id};
use crate::harness::proxy::Proxy;
use crate::harness::{Server, TempDir, eventually};

/// An election ends within this timeout even on a busy machine.
const ELECTION_TIMEOUT: &str = "--election-timeout=4000";

/// Opens one watch after another at each client and reads an old event, until `election` is over.
async fn watch_during(clients: &[Client], election: impl Future<Output = ()>) {
    let is_over = &Cell::new(false);
    let watching = clients.iter().map(|client| async move {
        while !is_over.get() {
            revisions(&mut watch(client, 1).await, 1).await;
        }
    });
    let election = async {
        election.await;
        is_over.set(true);
    };
    tokio::join!(join_all(watching), election);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn successful_election_ends_no_watch_that_requires_a_leader() {
    let dir = TempDir::new("invisible-election");
    let mut servers = Server::start_cluster(dir.path(), 3, &[ELECTION_TIMEOUT]);
    let proxy = Proxy::in_front_of(&servers, dir.path(), &[]);
    let first = leader(&servers).await;
    servers.swap(0, first);
    let old = put(&connect(&servers[0].client_url()).await, "a").await;

    let mut clients = Vec::new();
    let mut watchers = Vec::new();
    for address in [
        servers[0].client_url(),
        servers[1].client_url(),
        proxy.address.clone(),
    ] {
        let client = connect(&address).await.with_required_leader();
        watchers.push(watch(&client, old + 1).await);
        clients.push(client);
    }

    let target_id = member_id(&servers[2]).await.expect("an ID");
    watch_during(&clients, async {
        let request = MoveLeaderRequest { target_id };
        let moved = clients[0].maintenance().move_leader(request).await;
        moved.expect("a new leader");
        put(&clients[1], "other").await;
    })
    .await;

    watch_during(&clients, async {
        servers[2].kill();
        leader(&servers[..2]).await;
    })
    .await;

    let written = put(&clients[0], "a").await;
    for watcher in &mut watchers {
        assert_eq!(revisions(watcher, 1).await, [written]);
    }
}

/// Kills one of two members. Returns a client of the other, once that reports no leader.
async fn lose_quorum(servers: &mut [Server]) -> Client {
    let client = connect(&servers[0].client_url()).await;
    put(&client, "a").await;

    servers[1].kill();
    eventually("no leader", async || {
        let status = client.maintenance().status(StatusRequest {}).await;
        status.expect("a status").leader == 0
    })
    .await;
    client
}

async fn assert_watch_is_rejected(client: &Client) {
    // An admitted watch would first get the event of `lose_quorum`.
    let mut watcher = watch(&client.with_required_leader(), 1).await;
    let response = tokio::time::timeout(TIMEOUT, watcher.next()).await;
    let response = response.expect("in time").expect("a response");
    let error = response.expect_err("a rejection");
    assert!(error.is(ApiError::NoLeader), "{error}");
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn member_without_quorum_rejects_watches_that_require_a_leader() {
    let dir = TempDir::new("required-leader");
    let mut servers = Server::start_cluster(dir.path(), 2, &[]);
    let proxy = Proxy::in_front_of(&servers, dir.path(), &[]);

    let client = lose_quorum(&mut servers).await;
    assert_watch_is_rejected(&client).await;
    assert_watch_is_rejected(&proxy.client().await).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn snapshot_does_not_wait_for_a_leader_that_is_long_gone() {
    let dir = TempDir::new("prompt-snapshot");
    let mut servers = Server::start_cluster(dir.path(), 2, &[ELECTION_TIMEOUT]);
    let client = lose_quorum(&mut servers).await;
    // The rejection comes when the member no longer expects an election to succeed.
    assert_watch_is_rejected(&client).await;

    let first_chunk = async {
        let chunks = client.maintenance().snapshot(None).await;
        chunks.expect("a stream").next().await.expect("no error")
    };
    // A wait for the quorum would take 12 s.
    let first_chunk = tokio::time::timeout(Duration::from_secs(10), first_chunk).await;
    assert!(first_chunk.expect("in time").is_some());
}
