//! Common calls through the client library, to a member or a proxy.

use std::time::Duration;

use kv_api::etcdserverpb::{PutRequest, WatchCreateRequest};
use kv_client::{Client, Config, Watcher};

use crate::harness::Server;

/// A timeout long enough for a slow machine. A passing test never waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn connect(address: &str) -> Client {
    let config = Config {
        dial_timeout: TIMEOUT,
        request_timeout: Some(TIMEOUT),
        ..Config::new([address])
    };
    Client::connect(config).await.expect("a client")
}

pub async fn put(client: &Client, key: &str) -> i64 {
    let request = PutRequest {
        key: key.into(),
        value: key.into(),
        ..Default::default()
    };
    let response = client.kv().put(request).await.expect("a put");
    response.header.expect("a header").revision
}

/// Watches the prefix `a` from `start_revision`, or from now if that is 0.
pub async fn watch(client: &Client, start_revision: i64) -> Watcher {
    let request = WatchCreateRequest {
        key: b"a".to_vec(),
        range_end: b"b".to_vec(),
        start_revision,
        ..Default::default()
    };
    client.watch().create(request).await.expect("a watch")
}

/// Returns the revisions of at least `count` next events.
pub async fn revisions(watcher: &mut Watcher, count: usize) -> Vec<i64> {
    let mut seen = Vec::new();
    while seen.len() < count {
        let response = tokio::time::timeout(TIMEOUT, watcher.next()).await;
        let response = response.unwrap_or_else(|_| panic!("no more after {seen:?}"));
        let response = response.expect("an open watch").expect("no error");
        assert!(!response.canceled, "{response:?} after {seen:?}");
        let events = response.events.into_iter().filter_map(|event| event.kv);
        seen.extend(events.map(|kv| kv.mod_revision));
    }
    seen
}

/// Returns the value of one of a member's metrics.
pub async fn metric(server: &Server, name: &str) -> f64 {
    let endpoint = Config::new([server.client_url()]).endpoint(&server.client_url());
    let text = endpoint.http_get("/metrics", TIMEOUT).await;
    let text = text.expect("a page").text();
    let line = text
        .lines()
        .find(|line| line.starts_with(&format!("{name} ")));
    let value = line.and_then(|line| line.rsplit(' ').next());
    value.expect("a value").parse().expect("a number")
}

/// Reads the key `a` through the JSON gateway.
pub async fn read_in_json(address: &str) -> http::Response<hyper::body::Incoming> {
    let question = http_body_util::Full::<bytes::Bytes>::from(r#"{"key":"YQ=="}"#);
    let request = http::Request::post("/v3/kv/range").body(question);
    let endpoint = Config::new([address]).endpoint(address);
    let answer = endpoint.forward(request.expect("a request"));
    let answer = tokio::time::timeout(TIMEOUT, answer).await;
    answer.expect("in time").expect("an answer")
}
