//! The History service and `--keep-history`, on real members.

use std::time::Duration;

use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RangeResponse,
};
use kv_api::kvpb::origin::Kind;
use kv_api::kvpb::origins_request::Change;
use kv_api::kvpb::{Origin, OriginsRequest, RevisionAtRequest, RevisionAtResponse};
use kv_client::{Client, Config};

use crate::harness::{LONG_REQUESTS, Server, TempDir};

async fn connect(server: &Server) -> Client {
    let config = Config::new([server.client_url()]);
    Client::connect(config).await.expect("a client")
}

async fn put(client: &Client, key: &str, value_bytes: usize, lease: i64) -> i64 {
    let request = PutRequest {
        key: key.into(),
        value: std::iter::repeat_with(|| fastrand::u8(..))
            .take(value_bytes)
            .collect(),
        lease,
        ..PutRequest::default()
    };
    let response = client.kv().put(request).await.expect("a put");
    response.header.expect("a header").revision
}

async fn get(client: &Client, key: &str, revision: i64) -> Result<RangeResponse, String> {
    let request = RangeRequest {
        key: key.into(),
        revision,
        ..RangeRequest::default()
    };
    let response = client.kv().range(request).await;
    response.map_err(|error| error.message().to_string())
}

async fn compact(client: &Client, revision: i64) -> Result<(), String> {
    let physical = true;
    let done = (client
        .kv()
        .compact(CompactionRequest { revision, physical }))
    .await;
    done.map(drop).map_err(|error| error.message().to_string())
}

async fn origin(client: &Client, key: &str, revision: i64) -> Origin {
    let key = key.into();
    let changes = vec![Change { key, revision }];
    let response = client.origins(OriginsRequest { changes }).await;
    response.expect("origins").origins.remove(0)
}

async fn revision_at(client: &Client, wall_time_ms: i64) -> RevisionAtResponse {
    let response = client.revision_at(RevisionAtRequest { wall_time_ms }).await;
    response.expect("a revision")
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn all_members_report_the_same_origin_for_each_kind_of_change() {
    let dir = TempDir::new("origins");
    let servers = Server::start_cluster(dir.path(), 3, &[]);
    let mut clients = Vec::new();
    for server in &servers {
        clients.push(connect(server).await);
    }
    for (id, ttl) in [(7, 1000), (8, 1000)] {
        let granted = clients[0]
            .lease()
            .grant(LeaseGrantRequest { id, ttl })
            .await;
        granted.expect("a lease");
    }
    assert_eq!(put(&clients[0], "a", 1, 0).await, 2);
    put(&clients[1], "b", 1, 7).await;
    let delete = DeleteRangeRequest {
        key: "a".into(),
        ..Default::default()
    };
    clients[2].kv().delete(delete).await.expect("a deletion");
    let revoked = clients[1]
        .lease()
        .revoke(LeaseRevokeRequest { id: 7 })
        .await;
    revoked.expect("a revocation");
    let short = LeaseGrantRequest { id: 9, ttl: 3 };
    clients[0].lease().grant(short).await.expect("a lease");
    put(&clients[0], "c", 1, 9).await;
    while get(&clients[0], "c", 0).await.expect("a range").count > 0 {}

    let mut previous_ms = 1;
    for (key, revision, kind, address, lease) in [
        ("a", 2, Kind::Put, "127.0.0.1", 0),
        ("b", 3, Kind::Put, "127.0.0.1", 0),
        ("a", 4, Kind::Delete, "127.0.0.1", 0),
        ("b", 5, Kind::LeaseRevoke, "127.0.0.1", 7),
        ("c", 7, Kind::LeaseExpiry, "", 9),
    ] {
        let found = origin(&clients[0], key, revision).await;
        assert_eq!(
            (found.kind(), &found.address[..], found.lease),
            (kind, address, lease)
        );
        assert!(found.wall_time_ms >= previous_ms, "{found:?}");
        previous_ms = found.wall_time_ms;
        for client in &clients[1..] {
            assert_eq!(origin(client, key, revision).await, found);
        }
    }
    assert_eq!(origin(&clients[0], "b", 2).await, Origin::default());
    assert_eq!(revision_at(&clients[2], previous_ms).await.revision, 7);
    assert_eq!(revision_at(&clients[2], previous_ms - 1).await.revision, 6);
}

#[tokio::test]
async fn current_version_keeps_its_origin_after_a_compaction_and_a_restart() {
    let dir = TempDir::new("origins-compacted");
    let mut server = Server::start(dir.path(), &[LONG_REQUESTS]);
    let client = connect(&server).await;
    for key in ["old", "old", "new"] {
        put(&client, key, 1, 0).await;
    }
    let before = origin(&client, "old", 3).await;
    compact(&client, 4).await.expect("a compaction");
    server.kill();
    server.restart();
    let client = connect(&server).await;
    assert_eq!(before.kind(), Kind::Put);
    assert_eq!(origin(&client, "old", 3).await, before);
    assert_eq!(origin(&client, "old", 2).await, Origin::default());
    let early = revision_at(&client, 1).await;
    assert_eq!((early.revision, early.oldest_revision), (0, 4));
}

#[tokio::test]
async fn compaction_keeps_the_period_of_keep_history_and_removes_the_rest() {
    let dir = TempDir::new("keep-history");
    let mut server = Server::start(dir.path(), &[LONG_REQUESTS, "--keep-history=1h"]);
    let client = connect(&server).await;
    for _ in 2..=5 {
        put(&client, "k", 1, 0).await;
    }
    assert_eq!(compact(&client, 5).await, Ok(()));
    assert_eq!(get(&client, "k", 2).await.expect("kept").count, 1);
    let future = compact(&client, 6).await.unwrap_err();
    assert!(future.contains("future revision"), "{future}");

    // The restart takes longer than the new period.
    server.kill();
    server.add_flag("--keep-history=1ms".into());
    server.restart();
    let client = connect(&server).await;
    assert_eq!(compact(&client, 4).await, Ok(()));
    let error = get(&client, "k", 3).await.unwrap_err();
    assert!(error.contains("compacted"), "{error}");
    assert!(get(&client, "k", 4).await.is_ok());
    assert_eq!(compact(&client, 4).await, Err(error));
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn keep_history_yields_before_the_quota_is_reached() {
    let dir = TempDir::new("keep-history-quota");
    let flags = [
        LONG_REQUESTS,
        "--keep-history=1h",
        "--quota-backend-bytes=33554432",
    ];
    let server = Server::start(dir.path(), &flags);
    let client = connect(&server).await;
    let mut revision = 0;
    for _ in 0..20 {
        revision = put(&client, "k", 200_000, 0).await;
    }
    compact(&client, revision).await.expect("a compaction");
    assert!(get(&client, "k", 1).await.is_ok());
    // The member has to complete the postponed compaction by itself. These puts fill 80 % of the quota.
    for _ in 0..115 {
        put(&client, "k", 200_000, 0).await;
    }
    let compacted = async { while get(&client, "k", 1).await.is_ok() {} };
    let compacted = tokio::time::timeout(Duration::from_secs(60), compacted).await;
    compacted.expect("a compaction");
    assert_eq!(revision_at(&client, 1).await.oldest_revision, revision);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn keep_history_yields_before_the_index_fills_the_memory() {
    let dir = TempDir::new("keep-history-memory");
    let flags = [
        LONG_REQUESTS,
        "--keep-history=1h",
        "--memory-limit=300MiB",
        "--unsafe-no-fsync",
    ];
    let server = Server::start(dir.path(), &flags);
    let client = connect(&server).await;
    put(&client, "k", 1, 0).await;
    let revision = put(&client, "k", 1, 0).await;
    compact(&client, revision).await.expect("a compaction");
    assert!(get(&client, "k", 1).await.is_ok());
    // These keys take slightly more than a third of the limit. Deleted keys stay in the index.
    for number in 0..106 {
        let key = format!("{number:03}").repeat(333_333);
        put(&client, &key, 0, 0).await;
        let request = DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        };
        client.kv().delete(request).await.expect("a deletion");
    }
    let compacted = async { while get(&client, "k", 1).await.is_ok() {} };
    let compacted = tokio::time::timeout(Duration::from_secs(60), compacted).await;
    compacted.expect("a compaction");
    assert!(server.log().contains("the index uses a third"));
}
