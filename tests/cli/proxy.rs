//! A proxy is not the cluster: the tools recognize it, and it reports the state of its members.

use std::time::{Duration, Instant};

use kv_client::Config;
use kv_context::side::Side;

use crate::harness::client::TIMEOUT;
use crate::harness::http::get_at;
use crate::harness::proxy::{NOTIFIED, Proxy};
use crate::harness::shell::Fixture;
use crate::harness::tls::{Authority, named};
use crate::harness::{TempDir, ask_until, eventually, free_port, wait_until};

/// A proxy lists itself, or passes the real member list through.
const LISTS: [&str; 2] = ["--advertise-client-url=ITSELF", "--advertise-client-url="];

/// Returns a free address, and the words that start a proxy of `cluster` there.
fn plan_proxy(cluster: &Fixture) -> (String, String) {
    let address = format!("127.0.0.1:{}", free_port());
    let member = cluster.servers[0].client_url();
    let words = format!("proxy --endpoints={member} --listen-addr={address}");
    (address, words)
}

#[test]
fn no_archive_or_copy_is_made_through_a_namespace() {
    let cluster = Fixture::new(1);
    for list in LISTS {
        let proxy = Proxy::before(
            &cluster.servers[0],
            cluster.dir(),
            &[list, "--namespace=app/"],
        );
        let at = &proxy.address;
        for line in [
            format!("kv archive run store --endpoints={at}"),
            format!("kv adopt follow --from={at}"),
            format!("kv adopt follow --from=$ETCDCTL_ENDPOINTS --to={at}"),
        ] {
            cluster.check(&[(&line, 1, "connect to the members")]);
        }
    }
    assert_eq!(cluster.sh("ls store"), (0, String::new()));

    let plain = Proxy::before(&cluster.servers[0], cluster.dir(), &[]);
    let archiver = cluster.spawn(&format!("archive run store --endpoints={}", plain.address));
    ask_until(|| archiver.log(), |log| log.contains("has passed"));
}

/// A full etcd 3.4.16 answers any transaction with its NOSPACE alarm.
#[tokio::test]
async fn check_for_a_namespace_sends_no_transaction_to_a_member() {
    let cluster = Fixture::new(1);
    let url = cluster.servers[0].client_url();
    let config = Config::new([&url]);
    eventually("the member", async || Side::connect(&config).await).await;

    let page = config.endpoint(&url).http_get("/metrics", TIMEOUT).await;
    let page = page.expect("the metrics");
    let has_calls = |method: &str| {
        let series = format!("grpc_server_started_total{{grpc_method=\"{method}\"");
        let is_used = |line: &str| line.starts_with(&series) && !line.ends_with(" 0");
        page.text().lines().any(is_used)
    };
    assert!(has_calls("Range") && !has_calls("Txn"));
}

#[test]
fn copy_ends_when_its_proxy_returns_with_a_namespace() {
    let source = Fixture::new(1);
    let copy = Fixture::new(1);
    let (address, words) = plan_proxy(&source);
    let plain = source.spawn(&words);
    source.check(&[(&format!("kv put app/old 1 --endpoints={address}"), 0, "OK")]);

    let follow = copy.spawn(&format!(
        "adopt follow --from={address} --command-timeout=60s"
    ));
    ask_until(
        || copy.sh("kv get app/old").1,
        |shown| shown.contains("app/old"),
    );
    drop(plain);
    let _namespaced = source.spawn(&format!("{words} --namespace=app/"));
    source.check(&[("kv put app/new 1", 0, "OK")]);

    ask_until(
        || follow.log(),
        |log| log.contains("connect to the members"),
    );
    assert_eq!(copy.sh("kv get new"), (0, String::new()));
}

#[tokio::test]
async fn copy_gets_no_events_if_a_namespace_appears_before_its_watch() {
    let source = Fixture::new(1);
    let (address, words) = plan_proxy(&source);
    let config = Config {
        request_timeout: Some(TIMEOUT),
        ..Config::new([&address])
    };
    let plain = source.spawn(&words);
    let side = eventually("the proxy", async || Side::connect(&config).await).await;

    drop(plain);
    let _namespaced = source.spawn(&format!("{words} --namespace=app/"));
    eventually("a new connection", async || side.revision().await).await;

    let refusal = side.watch_from(1).await.err().expect("no watch");
    let text = refusal.to_string();
    assert!(text.contains("connect to the members"), "{text}");
}

#[test]
fn copy_to_etcd_ends_when_the_proxy_of_etcd_returns_with_a_namespace() {
    let source = Fixture::new(1);
    let copy = Fixture::new(1);
    let (address, words) = plan_proxy(&copy);
    let plain = copy.spawn(&words);
    copy.check(&[(&format!("kv get a --endpoints={address}"), 0, "")]);

    let from = source.servers[0].client_url();
    let follow = source.spawn(&format!(
        "adopt follow --from={from} --to={address} --to-etcd --command-timeout=60s"
    ));
    ask_until(|| follow.log(), |log| log.contains("Equal at revision"));
    drop(plain);
    let _namespaced = copy.spawn(&format!("{words} --namespace=app/"));
    source.check(&[("kv put app/new 1", 0, "OK")]);

    ask_until(
        || follow.log(),
        |log| log.contains("connect to the members"),
    );
    assert_eq!(copy.sh("kv get --prefix app/"), (0, String::new()));
}

/// A busy machine can delay any run, so one fast run is enough.
#[test]
fn health_of_a_server_that_hangs_ends_at_the_command_timeout() {
    let cluster = Fixture::new(1);
    cluster.servers[0].signal("-STOP");
    wait_until("a run ends in time", || {
        let start = Instant::now();
        cluster.check(&[("kv endpoint health --command-timeout=200ms", 1, "unhealthy")]);
        start.elapsed() < Duration::from_secs(1)
    });
}

#[test]
fn proxy_is_recognized_while_its_member_hangs() {
    let cluster = Fixture::new(1);
    let proxy = Proxy::before(&cluster.servers[0], cluster.dir(), &[]);
    cluster.servers[0].signal("-STOP");

    let line = format!(
        "kv endpoint health --command-timeout=2s --endpoints={}",
        proxy.address
    );
    ask_until(|| cluster.sh(&line).1, |shown| shown.contains("is a proxy"));
}

#[test]
fn tools_about_members_recognize_a_proxy() {
    let cluster = Fixture::new(1);
    let proxy = Proxy::before(&cluster.servers[0], cluster.dir(), &[]);
    let hidden = "members cannot be seen through the proxy";
    for (command, code, wanted) in [
        ("put a 1", 0, "OK"),
        ("doctor", 1, hidden),
        ("health", 1, hidden),
        ("defrag --cluster", 1, hidden),
        ("top", 1, hidden),
        ("adopt plan", 1, hidden),
        ("member remove m0", 1, hidden),
        ("move-leader 1", 1, hidden),
        ("member list", 0, "lists proxies"),
    ] {
        cluster.check(&[(
            &format!("kv {command} --endpoints={}", proxy.address),
            code,
            wanted,
        )]);
    }
}

#[test]
fn doctor_does_not_call_members_dead_that_only_the_proxy_reaches() {
    let cluster = Fixture::with_flags(1, &["--advertise-client-urls=http://127.0.0.1:1"]);
    let proxy = Proxy::before(&cluster.servers[0], cluster.dir(), &[LISTS[1]]);
    let doctor = || {
        cluster
            .sh(&format!("kv doctor --endpoints={}", proxy.address))
            .1
    };
    let report = ask_until(doctor, |report| report.contains("answers through it"));
    assert!(
        !report.contains("broken") && !report.contains("1 of 1"),
        "{report}"
    );
}

#[test]
fn proxy_logs_each_outage_of_a_member_once() {
    let mut cluster = Fixture::new(1);
    cluster.servers[0].kill();
    let proxy = Proxy::before(&cluster.servers[0], cluster.dir(), &[]);
    let series = format!(
        "kv_proxy_endpoint_up{{endpoint=\"{}\"}}",
        cluster.servers[0].client_url()
    );
    let wait_for = |state: u8, logged: &str| {
        let metrics = || get_at(proxy.port(), "/proxy/metrics");
        ask_until(metrics, |page| page.contains(&format!("{series} {state}")));
        ask_until(|| proxy.log(), |log| log.contains(logged))
    };

    wait_for(0, "connection refused");
    cluster.servers[0].restart();
    let log = wait_for(1, "reachable again");
    assert_eq!(log.matches("connection refused").count(), 1, "{log}");

    cluster.servers[0].signal("-STOP");
    wait_for(0, "no answer within");
    cluster.servers[0].signal("-CONT");
    wait_for(1, "reachable again");
}

#[test]
fn metrics_stay_with_one_member() {
    let cluster = Fixture::new(2);
    let proxy = Proxy::in_front_of(&cluster.servers, cluster.dir(), &[]);
    ask_until(
        || proxy.log(),
        |log| log.matches("connected to the member").count() == 2,
    );
    let member = || {
        let page = get_at(proxy.port(), "/metrics");
        let id = page.lines().find(|line| line.starts_with("etcd_server_id"));
        id.expect("an ID").to_string()
    };

    // On a busy machine, a member can miss a probe.
    let first = member();
    assert!((0..16).all(|_| member() == first) || proxy.log().contains("no answer within"));
}

#[test]
fn proxy_warns_of_its_expired_certificates() {
    let dir = TempDir::new("proxy-expiry");
    let [cert, key] = ["crt", "key"].map(|name| format!("{}/{name}", dir.path().display()));
    let mut params = named("", &["127.0.0.1"]);
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    Authority::new("ca").sign(params, &cert, &key);

    for flags in [
        ["--cert-file", &cert, "--key-file", &key],
        ["--cert", &cert, "--key", &key],
    ] {
        let flags = [&flags[..], &["--endpoints=127.0.0.1:1"]].concat();
        Proxy::start(dir.path(), &flags, "TLS certificate has expired");
    }
}

#[test]
fn gateway_serves_a_member_that_has_just_returned() {
    let mut cluster = Fixture::new(1);
    let endpoints = format!("--endpoints={}", cluster.servers[0].client_url());
    let gateway = Proxy::start(
        cluster.dir(),
        &["gateway", &endpoints, "--retry-delay=1h"],
        NOTIFIED,
    );

    cluster.servers[0].kill();
    let _client = std::net::TcpStream::connect(&gateway.address).expect("the gateway");
    wait_until("the member has failed", || {
        gateway.log().contains("deactivated")
    });

    cluster.servers[0].restart();
    assert!(get_at(gateway.port(), "/version").contains("etcdserver"));
}
