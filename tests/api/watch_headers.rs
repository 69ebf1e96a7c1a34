//! A client that resumes after the revision in the header of a watch response misses no event.

use futures_util::future::join_all;
use kv_api::etcdserverpb::watch_create_request::FilterType;
use kv_api::etcdserverpb::{DeleteRangeRequest, PutRequest, WatchCreateRequest};
use kv_client::Client;

use crate::harness::client::{TIMEOUT, connect, put};
use crate::harness::proxy::Proxy;
use crate::harness::{Server, TempDir};

/// Writes more revisions than one slice of history has.
async fn put_others(client: &Client) {
    for _ in 0..11 {
        join_all((0..100).map(|_| put(client, "other"))).await;
    }
}

/// Reads one response of each watch, and starts the next watch after its header, until a header has the revision `now`.
/// Returns the revisions of all events.
async fn resume_by_header(client: &Client, mut request: WatchCreateRequest, now: i64) -> Vec<i64> {
    let mut seen = Vec::new();
    let mut responses = 0;
    while request.start_revision <= now {
        let watcher = client.watch().create(request.clone()).await;
        let mut watcher = watcher.expect("a watch");
        let response = tokio::time::timeout(TIMEOUT, watcher.next()).await;
        let response = response.expect("the last response has the current revision, as in etcd");
        let response = response.expect("an open watch").expect("no error");

        request.start_revision = response.header.expect("a header").revision + 1;
        let events = response.events.into_iter().filter_map(|event| event.kv);
        seen.extend(events.map(|kv| kv.mod_revision));
        responses += 1;
    }

    assert!(responses > 1, "one header passed everything after {seen:?}");
    seen
}

async fn delete(client: &Client, key: &str) -> i64 {
    let request = DeleteRangeRequest {
        key: key.into(),
        ..Default::default()
    };
    let response = client.kv().delete(request).await.expect("a deletion");
    response.header.expect("a header").revision
}

fn from_the_start() -> WatchCreateRequest {
    WatchCreateRequest {
        key: b"a".to_vec(),
        range_end: b"b".to_vec(),
        start_revision: 1,
        ..Default::default()
    }
}

#[tokio::test]
async fn header_passes_no_event_among_many_other_revisions() {
    let dir = TempDir::new("sparse-history");
    let server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &[]);
    let client = connect(&server.client_url()).await;

    let mut all = vec![put(&client, "a1").await, put(&client, "a2").await];
    for key in ["a1", "a2"] {
        all.push(delete(&client, key).await);
        put_others(&client).await;
    }
    let now = put(&client, "other").await;

    for client in [client, proxy.client().await] {
        assert_eq!(resume_by_header(&client, from_the_start(), now).await, all);

        let deletions = WatchCreateRequest {
            filters: vec![FilterType::Noput as i32],
            ..from_the_start()
        };
        assert_eq!(resume_by_header(&client, deletions, now).await, all[2..]);
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn header_passes_no_event_that_exceeds_the_size_of_a_response() {
    let dir = TempDir::new("large-history");
    let server = Server::start(dir.path(), &[]);
    let proxy = Proxy::before(&server, dir.path(), &[]);
    let client = connect(&server.client_url()).await;

    for _ in 0..20 {
        let request = PutRequest {
            key: b"a".to_vec(),
            value: "v".repeat(1 << 20).into(),
            ..Default::default()
        };
        client.kv().put(request).await.expect("a put");
    }
    let now = put(&client, "other").await;

    for client in [client, proxy.client().await] {
        let request = WatchCreateRequest {
            fragment: true,
            prev_kv: true,
            ..from_the_start()
        };
        let seen = resume_by_header(&client, request, now).await;
        assert_eq!(seen, Vec::from_iter(2..now));
    }
}
