//! Tries every route of every listener without credentials, and compares what is open with a short list.
//!
//! In the lists, `+` marks what etcd 3.7 does not open, and `json:` a method of the JSON gateway.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;

use http_body_util::BodyExt;
use kv_api::json;
use kv_net::rpc::{Method, paths};
use kv_net::tls::Options;
use kv_net::{Dialer, Url};
use tonic::Code;

use crate::harness::proxy::{NOTIFIED, OWN_ADDRESS, Proxy};
use crate::harness::shell::{run, text};
use crate::harness::tls::{Authority, TIMEOUT, files, secure};
use crate::harness::{Server, TempDir, free_port, rpc};

const PROBES: &str = "/health /livez /readyz /metrics";
const STATUS_PAGES: &str = "/version /debug/vars";
const PROXY_PROBES: &str = "/health /metrics /proxy/health /proxy/metrics";
const FORWARDED_PAGES: &str = "+/version +/livez +/readyz";

/// The calls that need no user. `Observe` sends no data: as in etcd, its error just does not name the cause.
const CALLS: &str = "Authenticate AuthStatus Observe HealthCheck HealthList HealthWatch json:Authenticate json:AuthStatus json:Observe";

/// The member list of a proxy has only the proxy itself.
const PROXY_CALLS: &str = "Authenticate AuthStatus Observe MemberList \
    +HealthCheck +HealthList +HealthWatch +json:Authenticate +json:AuthStatus +json:Observe";

/// A peer port without certificates gives root access. `/raft/wire` replaces etcd's `/raft/stream`.
const PEER_PAGES: &str = "/version /members /members/hashkv /members/promote/1 /downgrade/enabled /leases /raft/probing +/raft/wire";

/// Pages that no listener opens below.
const CLOSED_PAGES: &str = "/ /new /kv/empty /debug/pprof/ /debug/requests /config/local/log /v3beta/kv/range /v2/keys /v2/keys/k \
    /v2/members /v2/members/leader /v2/machines /v2/stats/self /v2/stats/store /v2/stats/leader /v2/auth/enable /v2/auth/users \
    /v2/auth/roles /v2/config/local/proxy";

fn routes(lists: &[&str]) -> BTreeSet<String> {
    let words = lists.iter().flat_map(|list| list.split_whitespace());
    words
        .map(|word| word.trim_start_matches('+').into())
        .collect()
}

/// Returns a request in JSON that is valid, because validation precedes the check of permissions.
fn request(method: Method) -> &'static str {
    use Method::*;
    match method {
        Range | RangeStream | Put | DeleteRange | Unlock => r#"{"key":"aw=="}"#,
        Txn => r#"{"compare":[{"key":"aw=="}]}"#,
        Watch => r#"{"create_request":{"key":"aw=="}}"#,
        MemberAdd => r#"{"peerURLs":["http://127.0.0.1:1"]}"#,
        Proclaim | Resign => r#"{"leader":{"key":"aw==","name":"aw==","lease":1}}"#,
        UserAdd | UserGet | RoleAdd => r#"{"name":"root"}"#,
        _ => "{}",
    }
}

fn is_denial(text: &str) -> bool {
    text.contains("user name is empty") || text.contains("permission denied")
}

/// Returns a dialer without a certificate.
fn anonymous() -> Dialer {
    Dialer::new(Options {
        skip_verify: true,
        ..Options::default()
    })
}

async fn in_time<T>(request: impl Future<Output = T>) -> T {
    tokio::time::timeout(3 * TIMEOUT, request)
        .await
        .expect("a response")
}

async fn is_page_open(url: &str, verb: &str, path: &str, body: &'static str) -> bool {
    let target = Url::parse(url).expect("a URL").target();
    let mut request = Dialer::request(&target, path, body.into()).expect("a request");
    *request.method_mut() = verb.parse().expect("a method");

    let Ok(response) = in_time(anonymous().send(&target, request)).await else {
        return false;
    };
    let is_closed = matches!(
        response.status().as_u16(),
        401 | 403 | 404 | 405 | 415 | 501
    );

    // A stream may never end, so read only its start.
    let start = response
        .into_body()
        .frame()
        .await
        .and_then(|frame| frame.ok()?.into_data().ok());
    !is_closed && !is_denial(&String::from_utf8_lossy(&start.unwrap_or_default()))
}

async fn is_call_open(url: &str, method: Method) -> bool {
    let declared = json::find_method(method.path());
    let encode = |input| json::read(&input, request(method).as_bytes(), 0).expect("a request");
    let message = declared
        .map(|method| encode(method.input()))
        .unwrap_or_default();

    let channel = rpc::secure_channel(url, anonymous());
    let Err(status) = in_time(rpc::call(&channel, method, None, message)).await else {
        return true;
    };
    let is_http_error = status.source().is_some() || status.message().contains("status");
    !is_http_error && status.code() != Code::Unimplemented && !is_denial(status.message())
}

async fn open_routes(url: &str) -> BTreeSet<String> {
    let mut open = BTreeSet::new();
    for path in routes(&[PROBES, STATUS_PAGES, PROXY_PROBES, PEER_PAGES, CLOSED_PAGES]) {
        for verb in ["GET", "POST", "PUT", "DELETE"] {
            let body = if verb == "POST" {
                request(Method::Range)
            } else {
                ""
            };
            if is_page_open(url, verb, &path, body).await {
                open.insert(path.clone());
            }
        }
    }

    for (path, method) in paths::PATHS {
        if is_page_open(url, "POST", path, request(*method)).await {
            open.insert(format!("json:{method:?}"));
        }
    }

    for method in Method::ALL {
        if is_call_open(url, *method).await {
            open.insert(format!("{method:?}"));
        }
    }
    open
}

/// Takes the name of each listener, its URL, and the lists of its open routes.
async fn assert_open(listeners: &[(&str, &str, &[&str])]) {
    let mut differences = String::new();
    for (name, url, lists) in listeners {
        let open = open_routes(url).await;
        let listed = routes(lists);
        if open != listed {
            differences += &format!(
                "{name} opens {:?}, and closes {:?}\n",
                &open - &listed,
                &listed - &open
            );
        }
    }
    assert!(differences.is_empty(), "{differences}");
}

fn plain_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

fn with_tls(url: String) -> String {
    url.replace("http:", "https:")
}

fn sh(dir: &Path, line: &str) {
    let output = run(&format!("cd {}; {line}", dir.display()), false);
    assert!(output.status.success(), "{}", text(&output));
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn users_close_all_but_the_listed_routes() {
    let dir = TempDir::new("open-users");
    let metrics = plain_url();
    let server = Server::start(
        dir.path(),
        &["--bcrypt-cost=4", "--listen-metrics-urls", &metrics],
    );
    let kv = format!(
        "kv --command-timeout=60s --endpoints={}",
        server.client_url()
    );
    sh(
        dir.path(),
        &format!("{kv} user add root:pw && {kv} auth enable"),
    );

    let proxy_metrics = plain_url();
    let proxy = Proxy::before(
        &server,
        dir.path(),
        &[
            "--metrics-addr",
            &proxy_metrics,
            "--advertise-client-url",
            OWN_ADDRESS,
        ],
    );
    let proxy_url = format!("http://{}", proxy.address);

    assert_open(&[
        (
            "client",
            &server.client_url(),
            &[PROBES, STATUS_PAGES, CALLS],
        ),
        ("peer", &server.peer_url(), &[PEER_PAGES]),
        ("metrics", &metrics, &[PROBES]),
        (
            "proxy",
            &proxy_url,
            &[PROXY_PROBES, FORWARDED_PAGES, PROXY_CALLS],
        ),
        ("proxy metrics", &proxy_metrics, &[PROXY_PROBES]),
    ])
    .await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn certificates_close_all_but_the_listed_routes() {
    let dir = TempDir::new("open-certificates");
    let authority = Authority::new("ours");
    let own = files(dir.path(), "", &authority, &authority);

    let health = plain_url();
    let metrics = plain_url();
    let mut server = Server::prepare(dir.path(), &["--enable-grpc-gateway=false"]);
    let client = with_tls(server.client_url());
    let peer = with_tls(server.peer_url());
    secure(&mut server, &own);
    server.add_flag(format!("--listen-client-http-urls={health}"));
    server.add_flag(format!("--listen-metrics-urls={metrics}"));
    server.add_flag(format!("--initial-cluster=default={peer}"));
    server.restart();

    let proxy_metrics = plain_url();
    let flags = [
        ["--endpoints", &client],
        ["--cert", &own.cert],
        ["--key", &own.key],
        ["--cacert", &own.trusted_ca],
        ["--cert-file", &own.cert],
        ["--key-file", &own.key],
        ["--trusted-ca-file", &own.trusted_ca],
        ["--metrics-addr", &proxy_metrics],
        ["--advertise-client-url", OWN_ADDRESS],
    ];
    let proxy = Proxy::start(dir.path(), flags.as_flattened(), NOTIFIED);

    assert_open(&[
        ("client", &client, &[]),
        ("peer", &peer, &[]),
        ("health", &health, &[PROBES, STATUS_PAGES]),
        ("metrics", &metrics, &[PROBES]),
        ("proxy", &format!("https://{}", proxy.address), &[]),
        ("proxy metrics", &proxy_metrics, &[PROXY_PROBES]),
    ])
    .await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn cluster_key_closes_all_but_the_listed_routes() {
    let dir = TempDir::new("open-key");
    sh(dir.path(), "kv cert init cluster.key");

    let client = with_tls(plain_url());
    let peer = with_tls(plain_url());
    let metrics = plain_url();
    let flags = [
        [
            "--cluster-key-file",
            &format!("{}/cluster.key", dir.path().display()),
        ],
        ["--listen-client-urls", &client],
        ["--advertise-client-urls", &client],
        ["--listen-peer-urls", &peer],
        ["--initial-advertise-peer-urls", &peer],
        ["--initial-cluster", &format!("default={peer}")],
        ["--listen-metrics-urls", &metrics],
    ];
    let _server = Server::start(dir.path(), flags.as_flattened());

    assert_open(&[
        ("client", &client, &[]),
        ("peer", &peer, &[]),
        ("metrics", &metrics, &[PROBES]),
    ])
    .await;
}
