//! etcd's v2 API, and the discovery and proxy features that v2 clients rely on.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::harness::process::peak;
use crate::harness::v2::{ask, poll, send};
use crate::harness::{LONG_REQUESTS, Server, TempDir, binary};

/// Starts a member that finds its peers through a discovery service.
fn spawn_with_discovery(dir: &Path, number: usize, flags: &[String]) -> Server {
    let mut server = Server::prepare_member(dir, number, &["--initial-cluster="]);
    flags.iter().for_each(|flag| server.add_flag(flag.clone()));
    server.spawn();
    server
}

#[test]
fn v2_and_v3_discovery_form_a_cluster() {
    let dir = TempDir::new("v2-registry");
    let registry = Server::start(dir.path(), &[]);
    let url = registry.client_url();
    ask(&registry, "PUT /v2/keys/new/_config/size", "value=2");
    let size = "/_etcd/registry/new/_config/size";
    let put = Command::new(binary())
        .args(["ctl", "--endpoints", &url, "put", size, "2"])
        .status();
    assert!(put.expect("kv ctl runs").success());
    let kinds = [
        vec![format!("--discovery={url}/v2/keys/new")],
        vec![
            format!("--discovery-endpoints={url}"),
            "--discovery-token=new".to_string(),
        ],
    ];
    for flags in kinds {
        let dir = TempDir::new("v2-found");
        let mut members = [0, 1].map(|number| spawn_with_discovery(dir.path(), number, &flags));
        for member in &mut members {
            assert_eq!(member.wait_ready_or_end(), Ok(()), "{flags:?}");
        }
        let list = poll(&members[1], "GET /v2/members", r#""name":"m0""#);
        assert!(list.contains(r#""name":"m1""#), "{list}");
        let mut late = spawn_with_discovery(dir.path(), 2, &flags);
        assert!(!late.wait_exit(Duration::from_secs(60)).success());
        assert!(
            late.log().contains("discovery: cluster is full"),
            "{flags:?}"
        );
    }
}

#[test]
fn only_quorum_reads_need_a_quorum() {
    let dir = TempDir::new("v2-quorum");
    let mut members = Server::start_cluster(dir.path(), 2, &[]);
    ask(&members[0], "PUT /v2/keys/k", "value=stored");
    members[1].kill();
    let read = |query| ask(&members[0], &format!("GET /v2/keys/k?{query}"), "");
    assert!(read("quorum=false&sorted=false").contains("stored"));
    assert!(read("%71uorum=true").contains(r#""errorCode":300"#));
}

#[test]
fn watcher_is_removed_when_it_fires_or_disconnects() {
    let dir = TempDir::new("v2-wait");
    let mut server = Server::start(dir.path(), &[]);
    let waiting: Vec<TcpStream> = (0..20)
        .map(|number| {
            let head = format!("GET /v2/keys/k{}?wait=true", number % 2);
            send(&server, &head, "").expect("a connection")
        })
        .collect();
    poll(&server, "GET /v2/stats/store", r#""watchers":20}"#);
    poll(&server, "GET /metrics", "_store_watchers 20\n");
    ask(&server, "PUT /v2/keys/k1", "value=new");
    let mut waiting = waiting.into_iter();
    let (mut left, mut received) = (Vec::new(), 0);
    while let (Some(first), Some(mut second)) = (waiting.next(), waiting.next()) {
        let mut answer = String::new();
        second.read_to_string(&mut answer).expect("an answer");
        received += usize::from(answer.contains(r#""value":"new""#));
        left.push(first);
    }
    assert_eq!(received, 10);
    left.truncate(1);
    poll(&server, "GET /v2/stats/store", r#""watchers":1}"#);
    // A waiting watch does not delay the shutdown.
    server.stop();
    let mut rest = String::new();
    left[0].read_to_string(&mut rest).expect("the end");
}

#[test]
fn v2_proxy_forwards_requests() {
    let dir = TempDir::new("v2-proxy");
    let server = Server::start(dir.path(), &[]);
    let own = dir.path().join("proxy");
    std::fs::create_dir_all(&own).expect("a directory");
    let cluster = format!("--initial-cluster=default={}", server.peer_url());
    let mut proxy = Server::prepare(&own, &["--proxy=on", "--proxy-dial-timeout=0", &cluster]);
    proxy.spawn();
    poll(&proxy, "GET /v2/config/local/proxy", &server.client_url());
    assert!(proxy.log().contains("successfully notified init daemon"));
    let answer = ask(&proxy, "PUT /v2/keys/a", "value=1");
    assert!(answer.starts_with("HTTP/1.1 201"), "{answer}");
    let mut waiting = send(&proxy, "GET /v2/keys/a?wait=true", "").expect("a connection");
    poll(&server, "GET /v2/stats/store", r#""watchers":1}"#);
    ask(&server, "PUT /v2/keys/a", "value=2");
    let mut received = String::new();
    waiting.read_to_string(&mut received).expect("an answer");
    assert!(received.contains(r#""value":"2""#), "{received}");
    drop(server);
    let answer = ask(&proxy, "GET /v2/keys/a", "");
    assert!(
        answer.contains("unable to get response from 1 endpoint(s)"),
        "{answer}"
    );
}

#[test]
fn v2_proxy_applies_cors_and_the_host_whitelist() {
    let dir = TempDir::new("v2-proxy-origins");
    let flags = [
        "--proxy=on",
        "--cors=http://good:80",
        "--host-whitelist=good",
    ];
    let mut proxy = Server::prepare(dir.path(), &flags);
    proxy.spawn();
    poll(&proxy, "GET /metrics", "403");

    for (headers, status) in [
        ("Host: good", "200"),
        ("Host: good\r\nOrigin: http://good:80", "200"),
        ("Host: good\r\nOrigin: http://other:80", "403"),
        ("Host: other", "403"),
    ] {
        let request = format!(
            "GET /v2/config/local/proxy HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n"
        );
        let answer = crate::harness::http::http(&proxy, &request);
        assert_eq!(answer.split(' ').nth(1), Some(status), "{headers}");
    }
}

#[test]
fn extreme_ttls_and_indexes_are_handled() {
    let dir = TempDir::new("v2-numbers");
    let server = Server::start(dir.path(), &[]);
    ask(&server, "PUT /v2/keys/a", "value=1");
    let cases = [
        (
            "PUT /v2/keys/a?ttl=1000000000000000000",
            r#""errorCode":202"#,
        ),
        ("PUT /v2/keys/a?ttl=-1", r#""errorCode":202"#),
        ("PUT /v2/keys/a?ttl=9000000000", r#""ttl":9000000000"#),
        (
            "PUT /v2/keys/a?prevIndex=18446744073709551615",
            r#""errorCode":101"#,
        ),
        (
            "PUT /v2/keys/a?prevIndex=18446744073709551616",
            r#""errorCode":203"#,
        ),
        (
            "GET /v2/keys/a?wait=true&waitIndex=99999999999999999999",
            r#""errorCode":203"#,
        ),
    ];
    for (request, part) in cases {
        let answer = ask(&server, request, "");
        assert!(answer.contains(part), "{request}: {answer}");
    }
    // Watch from a v2 index that is never reached. The watch costs only its slot, which is freed when the client
    // disconnects.
    let waiting = send(
        &server,
        "GET /v2/keys/a?wait=true&waitIndex=18446744073709551615",
        "",
    );
    poll(&server, "GET /v2/stats/store", r#""watchers":1}"#);
    drop(waiting);
    poll(&server, "GET /v2/stats/store", r#""watchers":0}"#);
}

/// One client announces a body of 1 GiB. Many others announce a size just within the limit and never finish it.
#[test]
#[ignore = "full set: slow"]
fn large_forms_use_bounded_memory() {
    const GIGABYTE: usize = 1 << 30;
    let dir = TempDir::new("v2-forms");
    let server = Server::start(dir.path(), &["--memory-limit=768MiB"]);
    let begin = |length: usize| {
        let mut stream = TcpStream::connect(("127.0.0.1", server.client_port())).expect("a server");
        let head = format!(
            "PUT /v2/keys/a HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-www-form-urlencoded\r\nContent-Length: {length}\r\n\r\nvalue="
        );
        stream.write_all(head.as_bytes()).expect("sent");
        stream
    };
    let piece = vec![b'a'; 1 << 20];
    let mut long = begin(GIGABYTE);
    let sent = (0..GIGABYTE / piece.len()).take_while(|_| long.write_all(&piece).is_ok());
    assert!(sent.count() < 100, "the server takes all of it");
    let many: Vec<TcpStream> = (0..200)
        .map(|_| {
            let mut stream = begin(10 << 20);
            // The write fails if the server rejects the request.
            let _ = (0..9).try_for_each(|_| stream.write_all(&piece));
            stream
        })
        .collect();
    let answer = ask(&server, "PUT /v2/keys/a", "value=1");
    assert!(answer.starts_with("HTTP/1.1 201"), "{answer}");
    let peak = peak(&server);
    assert!(peak < GIGABYTE, "{peak} bytes");
    drop(many);
}

/// Each write stores 1 MB of paths. A deletion of their directory copies all of them at once.
#[test]
#[ignore = "full set: slow"]
fn new_keys_are_rejected_before_their_deletion_exceeds_the_memory_limit() {
    let dir = TempDir::new("v2-paths");
    let server = Server::start(dir.path(), &["--memory-limit=256MiB", LONG_REQUESTS]);
    let path = "a".repeat(10_000) + &"/a".repeat(96);
    let put = |number: usize| ask(&server, &format!("PUT /v2/keys/d/{number}{path}"), "");
    let mut answers = (0..500).map(put);
    let refused = answers.find(|answer| !answer.starts_with("HTTP/1.1 201"));
    let refused = refused.expect("a rejected write");
    assert!(
        refused.to_lowercase().contains("too many requests"),
        "{refused}"
    );
    let deleted = ask(&server, "DELETE /v2/keys/d?recursive=true", "");
    assert!(deleted.starts_with("HTTP/1.1 200"), "{deleted}");
}

#[test]
fn form_may_have_a_large_value_but_a_limited_number_of_fields() {
    let dir = TempDir::new("v2-long");
    let server = Server::start(dir.path(), &[]);
    let value = "a".repeat(300_000);
    let put = ask(&server, "PUT /v2/keys/a", &format!("value={value}"));
    assert!(put.starts_with("HTTP/1.1 201") && put.contains(&value));
    let refused = ask(&server, "PUT /v2/keys/a", &"&a".repeat(1 << 20));
    assert!(refused.contains(r#""errorCode":210"#), "{refused}");
}

#[test]
fn key_may_start_with_the_api_prefix() {
    let dir = TempDir::new("v2-like-the-api");
    let server = Server::start(dir.path(), &[]);
    for (path, value) in [("x", "one"), ("v2/keys/x", "other")] {
        let put = ask(
            &server,
            &format!("PUT /v2/keys/{path}"),
            &format!("value={value}"),
        );
        assert!(!put.contains("prevNode"), "{put}");
    }
    let found = ask(&server, "GET /v2/keys/x", "");
    assert!(found.contains(r#""value":"one""#), "{found}");
}

#[test]
fn path_that_is_both_long_and_deep_is_rejected() {
    let dir = TempDir::new("v2-deep");
    let server = Server::start(dir.path(), &[]);
    let long = format!("PUT /v2/keys/{}", "k".repeat(20_000));
    let refused = ask(&server, &format!("{long}{}", "/a".repeat(90)), "value=1");
    assert!(refused.contains("use a shorter path"), "{refused}");
    let put = ask(&server, &format!("{long}/a"), "value=1");
    assert!(put.starts_with("HTTP/1.1 201"), "{put}");
}

#[test]
#[ignore = "full set: slow"]
fn large_roles_and_long_lists_of_them_are_served() {
    let dir = TempDir::new("v2-roles");
    let server = Server::start(dir.path(), &[]);
    let put = |name: &str, field: &str, pattern: &str| {
        let json = format!(r#"{{"role":"{name}","{field}":{{"kv":{{"read":["{pattern}"]}}}}}}"#);
        ask(&server, &format!("PUT /v2/auth/roles/{name}"), &json)
    };
    let expect = |answer: String, status: &str| {
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{answer:.300}"
        );
    };
    let long = "a".repeat(60_000);
    expect(put("r", "permissions", &long), "201");
    expect(put("r", "grant", &"b".repeat(10_000)), "200");
    expect(ask(&server, "GET /v2/auth/roles", ""), "200");
    for number in 0..70 {
        expect(put(&format!("r{number}"), "permissions", &long), "201");
    }
    expect(ask(&server, "GET /v2/auth/roles", ""), "200");
    expect(ask(&server, "GET /v2/auth/roles/r", ""), "200");
}

#[test]
fn a_snapshot_does_not_bypass_v2_authentication() {
    let dir = TempDir::new("v2-snapshot");
    let server = Server::start(dir.path(), &["--bcrypt-cost=4"]);
    let snapshot = || ask(&server, "POST /v3/maintenance/snapshot", "{}");
    assert!(snapshot().contains("blob"));
    let root = r#"{"user":"root","password":"x"}"#;
    assert!(ask(&server, "PUT /v2/auth/users/root", root).starts_with("HTTP/1.1 201"));
    assert!(ask(&server, "PUT /v2/auth/enable", "").starts_with("HTTP/1.1 200"));
    let with = |value| {
        format!("POST /v3/maintenance/snapshot HTTP/1.1\r\nAuthorization: {value}\r\nX-Ignored:")
    };
    assert!(ask(&server, &with("Basic cm9vdDp4"), "{}").contains("blob"));
    // This token names a log entry that is not applied yet.
    let forged = with("aaaaaaaaaaaaaaaa.99999999999");
    for head in [
        "POST /v3/maintenance/snapshot",
        &forged,
        &with("Basic cm9vdDp5"),
        "POST /v3/auth/enable",
        "POST /v3/cluster/member/add",
    ] {
        let answer = ask(&server, head, r#"{"peerURLs":["http://127.0.0.1:1"]}"#);
        assert!(answer.contains("could expose the v2 keys"), "{answer:.300}");
    }
}

/// Starts a member with v2 authentication, on which anonymous clients may write `/queue` and `/drop/*`, and read
/// only the directory `/drop`.
fn with_limited_guest(dir: &TempDir) -> Server {
    let server = Server::start(dir.path(), &["--bcrypt-cost=4"]);
    let guest =
        r#"{"role":"guest","permissions":{"kv":{"write":["/queue","/drop/*"],"read":["/drop"]}}}"#;
    for (path, body) in [
        ("keys/queue/job", "value=1"),
        ("keys/drop/k", "value=secret"),
        ("auth/users/root", r#"{"user":"root","password":"x"}"#),
        ("auth/roles/guest", guest),
        ("auth/enable", ""),
    ] {
        let answer = ask(&server, &format!("PUT /v2/{path}"), body);
        assert!(answer.starts_with("HTTP/1.1 20"), "{answer}");
    }
    server
}

#[test]
fn ttl_of_a_directory_needs_the_permission_to_write_its_keys() {
    let dir = TempDir::new("v2-directory-ttl");
    let server = with_limited_guest(&dir);
    for (head, form, status) in [
        ("PUT /v2/keys/queue", "prevExist=true&ttl=0", "401"),
        (
            "PUT /v2/keys/queue",
            "prevExist=true&ttl=9&refresh=true",
            "401",
        ),
        ("POST /v2/keys/queue", "value=2&ttl=9", "201"),
        ("PUT /v2/keys/drop/directory", "dir=true&ttl=9", "201"),
    ] {
        let answer = ask(&server, head, form);
        assert!(answer[9..].starts_with(status), "{head} {form}: {answer}");
    }
}

#[test]
fn response_does_not_show_a_value_that_the_client_may_not_read() {
    let dir = TempDir::new("v2-write-only");
    let server = with_limited_guest(&dir);
    let listed = ask(&server, "GET /v2/keys/drop", "");
    assert!(
        listed.contains("/drop/k") && !listed.contains("secret"),
        "{listed}"
    );
    for (form, status) in [
        ("value=x&prevValue=guess", "412"),
        ("ttl=99&refresh=true", "200"),
        ("value=x", "200"),
    ] {
        let answer = ask(&server, "PUT /v2/keys/drop/k", form);
        assert!(answer[9..].starts_with(status), "{form}: {answer}");
        assert!(!answer.contains("secret"), "{form}: {answer}");
    }
}

#[test]
fn enabling_v2_authentication_does_not_open_a_cluster_with_v3_authentication() {
    let dir = TempDir::new("v2-after-v3");
    let server = Server::start(dir.path(), &["--bcrypt-cost=4"]);
    let v3 = |path, body| ask(&server, &format!("POST /v3/auth/{path}"), body);
    let root = r#"{"name":"root","password":"x"}"#;
    v3("user/add", root);
    v3("user/grant", r#"{"user":"root","role":"root"}"#);
    v3("enable", "{}");
    let login = v3("authenticate", root);
    let (_, token) = login.split_once(r#""token":""#).expect("a token");
    let (token, _) = token.split_once('"').expect("its end");
    for (path, body) in [
        ("users/root", r#"{"user":"root","password":"x"}"#),
        ("enable", ""),
    ] {
        let head = format!("PUT /v2/auth/{path} HTTP/1.1\r\nAuthorization: {token}\r\nX-Ignored:");
        let answer = ask(&server, &head, body);
        assert!(answer.starts_with("HTTP/1.1 20"), "{answer}");
    }
    let grant = r#"{"role":"guest","grant":{"kv":{"write":["/public"]}}}"#;
    let as_root =
        "PUT /v2/auth/roles/guest HTTP/1.1\r\nAuthorization: Basic cm9vdDp4\r\nX-Ignored:";
    ask(&server, as_root, grant);
    for (key, status) in [("k", "401"), ("public", "201")] {
        let answer = ask(&server, &format!("PUT /v2/keys/{key}"), "value=1");
        assert!(answer[9..].starts_with(status), "{answer}");
    }
}
