//! The API of `kv console`. tests/console/ tests the page in a browser.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::{AlarmRequest, PutRequest, RequestOp, TxnRequest, request_op};
use kv_api::fence::{Fence, Stage};
use kv_net::{Dialer, Page, Url};
use serde_json::{Value, json};

use crate::harness::shell::Fixture;
use crate::harness::{Server, TempDir, ask_until, binary, block_on};

const WRITES: [&str; 6] = [
    "put",
    "delete",
    "undo/apply",
    "move-leader",
    "compact",
    "disarm",
];

/// Sends requests as the page does.
#[derive(Clone)]
struct Browser {
    url: String,
    token: Option<String>,
}

impl Browser {
    /// Sends a POST if there is a body. `headers` replace those of the page.
    fn send(&self, path: &str, headers: &[(&'static str, &str)], body: Option<String>) -> Page {
        let url = Url::parse(&self.url).unwrap();
        let mut request = Request::builder()
            .method(if body.is_some() { "POST" } else { "GET" })
            .uri(path)
            .header("host", url.address())
            .header("origin", &self.url)
            .header("content-type", "application/json");
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let mut request = request
            .body(Full::new(Bytes::from(body.unwrap_or_default())))
            .unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let (runtime, target) = (kv_runtime::threads::runtime().unwrap(), url.target());
        runtime
            .block_on(Dialer::default().fetch(&target, request, Duration::from_secs(120)))
            .unwrap()
    }

    fn call(&self, name: &str, params: Value) -> Value {
        let page = self.send(
            &format!("/console/api/{name}"),
            &[],
            Some(params.to_string()),
        );
        serde_json::from_slice(&page.body).unwrap_or_else(|_| panic!("{}", page.text()))
    }

    #[track_caller]
    fn ok(&self, name: &str, params: Value) -> Value {
        let answer = self.call(name, params);
        assert!(answer["error"].is_null(), "{name}: {answer}");
        answer
    }

    #[track_caller]
    fn fails(&self, code: &str, name: &str, params: Value) {
        let answer = self.call(name, params);
        assert_eq!(answer["error"]["code"], code, "{name}: {answer}");
    }

    /// Follows the cursor, and returns the items of all pages.
    fn all(&self, name: &str, mut params: Value, field: &str) -> Vec<Value> {
        let mut items = Vec::new();
        loop {
            let page = self.ok(name, params.clone());
            items.extend(page[field].as_array().unwrap().clone());
            if page["cursor"].is_null() {
                return items;
            }
            params["cursor"] = page["cursor"].clone();
        }
    }

    /// Plans an undo, and adds what is needed to apply that plan.
    fn preview(&self, undo: &mut Value) -> Value {
        let plan = self.ok("undo/plan", undo.clone());
        for field in ["revision", "fingerprint"] {
            undo[field] = plan[field].clone();
        }
        plan
    }

    fn create(&self, key: &str, text: &str) -> Value {
        self.ok(
            "put",
            json!({ "key": key, "text": text, "mod_revision": 0 }),
        )["revision"]
            .clone()
    }
}

/// A `kv console` process.
struct Local(Child, Browser);

impl Local {
    fn start(server: &Server, flags: &[&str]) -> Local {
        let mut command = kv(server, "console --port=0");
        let mut child = command
            .args(flags)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let line = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .next()
            .unwrap()
            .unwrap();
        let (url, token) = line.split_once("/console/#token=").unwrap();
        let token = Some(token.to_string());
        let url = url.into();
        Local(child, Browser { url, token })
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn kv(server: &Server, words: &str) -> Command {
    let mut command = Command::new(binary());
    command
        .args(words.split(' '))
        .arg(format!("--endpoints={}", server.client_url()));
    command.args(["--command-timeout=60s", "--dial-timeout=60s"]);
    command
}

fn run(server: &Server, words: &str) -> String {
    let output = kv(server, words).output().unwrap();
    assert!(output.status.success(), "{words}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Enables authentication. Alice can write below `/app/` and read below `/shared/`.
fn add_users(server: &Server) {
    for words in [
        "put /secret value",
        "put /shared/a value",
        "user add root:pw",
        "user grant-role root root",
        "user add alice:pw",
        "role add dev",
        "role grant-permission dev readwrite /app/ --prefix",
        "role grant-permission dev read /shared/ --prefix",
        "user grant-role alice dev",
        "auth enable",
    ] {
        run(server, words);
    }
}

/// Returns these fields of each item.
fn pick(items: &[Value], fields: &[&str]) -> Value {
    let row = |item: &Value| Value::from_iter(fields.iter().map(|field| item[field].clone()));
    items.iter().map(row).collect()
}

#[test]
fn console_is_read_only_without_the_write_flag() {
    let dir = TempDir::new("console");
    let server = Server::start(dir.path(), &[]);
    let local = Local::start(&server, &[]);
    let browser = &local.1;
    let page = browser.send("/console/", &[], None);
    assert!(page.status == 200 && page.text().contains("<html"));
    let policy = page.headers["content-security-policy"].to_str().unwrap();
    assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"));
    assert_eq!(browser.ok("session", json!({}))["write"], false);
    for name in WRITES {
        browser.fails(
            "read_only",
            name,
            json!({ "key": "a", "text": "b", "mod_revision": 0 }),
        );
    }
    assert_eq!(run(&server, "get a"), "");
}

#[test]
fn other_sites_and_other_local_users_are_rejected() {
    let dir = TempDir::new("console");
    let server = Server::start(dir.path(), &[]);
    let local = Local::start(&server, &["--write"]);
    let put = json!({ "key": "a", "text": "b", "mod_revision": 0 });
    let browser = &local.1;
    let cases: [(&[_], u16); 5] = [
        (
            &[("host", "evil.example"), ("origin", "http://evil.example")],
            403,
        ),
        (&[("origin", "http://evil.example")], 403),
        (&[("origin", "http://127.0.0.1:1")], 403),
        (&[("origin", "null")], 403),
        (&[("content-type", "text/plain")], 400),
    ];
    for (headers, status) in cases {
        let page = browser.send("/console/api/put", headers, Some(put.to_string()));
        assert_eq!(page.status, status, "{headers:?}");
        assert!(!page.headers.contains_key("access-control-allow-origin"));
    }
    assert_eq!(browser.send("/console/api/disarm", &[], None).status, 400);
    assert_eq!(
        browser.send("/console/../Cargo.toml", &[], None).status,
        404
    );
    for token in [None, Some(String::new()), Some("0".repeat(32))] {
        Browser {
            token,
            ..local.1.clone()
        }
        .fails("token", "put", put.clone());
    }
    assert_eq!(run(&server, "get a"), "");
}

#[test]
fn calls_have_only_the_permissions_of_their_user() {
    let dir = TempDir::new("console");
    let server = Server::start(dir.path(), &["--bcrypt-cost=4"]);
    add_users(&server);
    let anonymous = Local::start(&server, &[]);
    let secret = json!({
        "key": "/secret", "query": "s", "after": 1, "to": 1, "revision": 2, "fingerprint": "0",
    });
    let reads = [
        "tree",
        "search",
        "usage",
        "get",
        "history",
        "log",
        "undo/plan",
        "access",
    ];
    for name in reads
        .iter()
        .chain(&["session", "members", "doctor", "leases", "changes"])
    {
        anonymous.1.fails("login", name, secret.clone());
    }
    let local = Local::start(&server, &["--write", "--user=alice:pw"]);
    let alice = &local.1;
    for name in reads.iter().chain(&["changes", "undo/apply", "compact"]) {
        alice.fails("denied", name, secret.clone());
    }
    alice.fails(
        "denied",
        "put",
        json!({ "key": "/shared/b", "text": "", "mod_revision": 0 }),
    );
    alice.fails(
        "denied",
        "delete",
        json!({ "prefix": "/shared/", "revision": 99 }),
    );
    let session = alice.ok("session", json!({}));
    assert_eq!(
        pick(&[session], &["root", "prefixes"]),
        json!([[false, ["/app/", "/shared/"]]])
    );
    alice.create("/app/a", "1");
    let origin = &alice.ok("get", json!({ "key": "/app/a" }))["origin"];
    assert_eq!(
        (&origin["user"], &origin["address"]),
        (&json!("alice"), &json!("127.0.0.1"))
    );

    let root = Local::start(&server, &["--user=root:pw"]);
    let access = root.1.ok("access", json!({}));
    assert_eq!(
        access["users"][0],
        json!({ "name": "alice", "roles": ["dev"] })
    );
    let permissions = access["roles"][0]["permissions"].as_array().unwrap();
    let wanted = json!([
        ["readwrite", "prefix", "/app/"],
        ["read", "prefix", "/shared/"]
    ]);
    assert_eq!(pick(permissions, &["type", "kind", "key"]), wanted);
}

#[test]
fn writes_fail_if_the_data_has_changed_and_keep_the_lease() {
    let dir = TempDir::new("console");
    let server = Server::start(dir.path(), &[]);
    let local = Local::start(&server, &["--write"]);
    let browser = &local.1;
    let granted = run(&server, "lease grant 600");
    let lease = granted.split(' ').nth(1).unwrap();
    run(&server, &format!("put /a/1 old --lease={lease}"));
    let put = |seen| json!({ "key": "/a/1", "base64": "/wA=", "mod_revision": seen });
    browser.fails("conflict", "put", put(0));
    assert_eq!(browser.ok("put", put(2))["revision"], 3);
    browser.fails("conflict", "put", put(2));
    browser.fails("conflict", "delete", put(2));
    browser.fails(
        "conflict",
        "delete",
        json!({ "prefix": "/a/", "revision": 2 }),
    );
    browser.fails("invalid", "delete", json!({ "revision": 3 }));
    browser.fails(
        "invalid",
        "put",
        json!({ "key": "/a/1", "text": "unguarded" }),
    );
    let read = browser.ok("get", json!({ "key": "/a/1" }));
    assert_eq!(read["value"]["base64"], "/wA=");
    assert_eq!(read["entry"]["lease"], lease.trim_start_matches('0'));
    let leases = browser.all("leases", json!({}), "items");
    assert_eq!(
        pick(&leases, &["granted", "keys"]),
        json!([[600, ["/a/1"]]])
    );
    assert_eq!(
        browser.ok("delete", json!({ "prefix": "/a/", "revision": 3 }))["deleted"],
        1
    );
}

#[test]
#[ignore = "full set: slow"]
fn a_large_prefix_is_checked_and_deleted() {
    let dir = TempDir::new("console");
    let flags = ["--unsafe-no-fsync", "--max-txn-ops=20000"];
    let server = Server::start(dir.path(), &flags);
    let put = |number: u32| RequestOp {
        request: Some(request_op::Request::RequestPut(PutRequest {
            key: format!("p/{number}").into(),
            ..Default::default()
        })),
    };
    kv_runtime::threads::runtime().unwrap().block_on(async {
        // This channel sends no keepalive pings, which a debug build may not answer during such a transaction.
        let mut kv = KvClient::new(server.channel());
        for first in (0..100_000).step_by(20_000) {
            let request = TxnRequest {
                success: (first..first + 20_000).map(put).collect(),
                ..Default::default()
            };
            kv.txn(request).await.unwrap();
        }
    });
    let local = Local::start(&server, &["--write"]);
    let browser = &local.1;
    assert_eq!(browser.create("p/z", ""), 7);
    browser.fails(
        "conflict",
        "delete",
        json!({ "prefix": "p/", "revision": 6 }),
    );
    let deletion = browser.ok("delete", json!({ "prefix": "p/", "revision": 7 }));
    assert_eq!(deletion["deleted"], 100_001);
}

#[test]
fn folders_have_exact_counts_for_every_page_size() {
    let dir = TempDir::new("console");
    let server = Server::start(dir.path(), &["--unsafe-no-fsync"]);
    let local = Local::start(&server, &["--write"]);
    let browser = &local.1;
    let keys = [
        r"\x00",
        "a",
        "a/",
        "a//b",
        "a/1",
        "a/2::x",
        "a/2::y",
        "a0",
        "b/1",
        r"\xff\xff1",
        r"\xff\xff2",
    ];
    for key in keys {
        browser.create(
            key,
            if key == "b/1" {
                "a large Value, the largest of all keys"
            } else {
                ""
            },
        );
    }
    let cases = [
        (
            "",
            "/",
            json!([
                [r"\x00", null],
                ["a", null],
                ["a/", 5],
                ["a0", null],
                ["b/", 1],
                [keys[9], null],
                [keys[10], null]
            ]),
        ),
        (
            "a/",
            "/",
            json!([
                ["", null],
                ["/", 1],
                ["1", null],
                ["2::x", null],
                ["2::y", null]
            ]),
        ),
        ("a/2", "::", json!([["::", 2]])),
        ("a/2", "", json!([["::x", null], ["::y", null]])),
        (r"\xff", r"\xff", json!([[r"\xff", 2]])),
        ("none", "/", json!([])),
    ];
    for (prefix, separator, wanted) in cases {
        for limit in [1, 2, 3, 200] {
            let params = json!({ "prefix": prefix, "separator": separator, "limit": limit });
            let items = browser.all("tree", params, "items");
            assert_eq!(
                pick(&items, &["name", "count"]),
                wanted,
                "{prefix} {separator} {limit}"
            );
        }
    }
    let found = |params| pick(&browser.all("search", params, "items"), &["key"]);
    assert_eq!(
        found(json!({ "prefix": "a/", "query": "B" })),
        json!([["a//b"]])
    );
    assert_eq!(found(json!({ "query": "value" })), json!([]));
    assert_eq!(
        found(json!({ "query": "value", "values": true })),
        json!([["b/1"]])
    );
    let usage = browser.all("usage", json!({}), "items");
    assert_eq!(
        pick(&usage[..2], &["key", "count", "bytes"]),
        json!([["b/", 1, 41], ["a/", 5, 21]])
    );
}

#[test]
fn undo_fails_if_a_lease_has_ended_since_the_preview() {
    let dir = TempDir::new("console");
    let server = Server::start(dir.path(), &["--unsafe-no-fsync"]);
    let local = Local::start(&server, &["--write"]);
    let granted = run(&server, "lease grant 1000");
    let lease = granted.split(' ').nth(1).expect("an ID");
    run(&server, &format!("put /lock held --lease={lease}"));
    run(&server, "del /lock");
    let mut undo = json!({ "prefix": "/", "revert": 3, "without_lease": true });
    assert_eq!(local.1.preview(&mut undo)["creates"], 1);
    run(&server, &format!("lease revoke {lease}"));
    local.1.fails("conflict", "undo/apply", undo);
    assert_eq!(run(&server, "get /lock"), "");
}

#[test]
#[ignore = "full set: slow"]
fn a_deletion_is_found_in_the_log_and_undone() {
    let dir = TempDir::new("console");
    let server = Server::start(dir.path(), &["--unsafe-no-fsync"]);
    let local = Local::start(&server, &["--write"]);
    let browser = &local.1;
    let before =
        Vec::from_iter((0..60).map(|number| browser.create(&format!("/a/{number}"), "old"))).pop();
    run(&server, "del /a/ --prefix");
    let live = browser.ok("changes", json!({ "prefix": "/a/", "after": before }));
    let deletions = browser.all("log", json!({ "deletes": true }), "commits");
    assert_eq!(live["commits"], json!(deletions));
    assert_eq!(
        pick(&deletions, &["revision", "deleted", "prefix"]),
        json!([[62, 60, "/a/"]])
    );
    assert_eq!(browser.all("log", json!({}), "commits").len(), 61);

    let mut undo = json!({ "prefix": "/a/", "revert": 62 });
    browser.preview(&mut undo);
    browser.create("/a/7", "new");
    browser.fails("conflict", "undo/apply", undo.clone());
    let plan = browser.preview(&mut undo);
    assert_eq!(
        pick(&[plan], &["creates", "skipped_count"]),
        json!([[59, 1]])
    );
    undo["id"] = "1f".into();
    assert_eq!(browser.ok("undo/apply", undo)["applied"], 59);
    for (id, applied) in [("1f", 59), ("2f", 0)] {
        assert_eq!(
            browser.ok("undo/progress", json!({ "id": id }))["applied"],
            applied
        );
    }
    let versions = browser.all("history", json!({ "key": "/a/8" }), "versions");
    let wanted = json!([["create", "old"], ["delete", null], ["create", "old"]]);
    assert_eq!(pick(&versions, &["type", "preview"]), wanted);
    let compacted = browser.ok("compact", json!({ "revision": 63 }));
    assert_eq!(compacted["oldest_revision"], 63);
    let live = browser.ok("changes", json!({ "after": 1 }));
    assert_eq!(pick(&[live], &["skipped", "after"]), json!([[true, 64]]));
    browser.fails(
        "compacted",
        "undo/plan",
        json!({ "prefix": "/a/", "to": 61 }),
    );
}

#[test]
fn large_requests_are_rejected() {
    let dir = TempDir::new("console");
    let server = Server::start(dir.path(), &[]);
    let local = Local::start(&server, &["--write"]);
    let browser = &local.1;
    let put = |bytes| json!({ "key": "a", "text": "x".repeat(bytes), "mod_revision": 0 });
    browser.fails("too_large", "put", put(3 << 20));
    let page = browser.send("/console/api/tree", &[], Some(" ".repeat((4 << 20) + 1)));
    assert_eq!(page.status, 413);
}

#[test]
#[ignore = "full set: slow"]
fn a_restarted_member_that_has_forgotten_the_token_causes_a_new_login() {
    let dir = TempDir::new("console");
    let mut servers = Server::start_cluster(dir.path(), 3, &["--bcrypt-cost=4"]);
    add_users(&servers[0]);
    let others = [1, 2].map(|at| format!("--endpoints={}", servers[at].client_url()));
    let local = Local::start(&servers[0], &["--user=root:pw", &others[0], &others[1]]);
    let all_answer = |report: &Value| report["summary"].to_string().contains("3 of 3");
    ask_until(|| local.1.call("members", json!({})), all_answer);
    servers[2].stop();
    servers[2].restart();
    ask_until(|| local.1.call("members", json!({})), all_answer);
}

#[test]
fn an_advertised_loopback_address_gets_credentials_only_if_it_is_named() {
    let dir = TempDir::new("console");
    let servers = Server::start_cluster(dir.path(), 2, &["--bcrypt-cost=4"]);
    add_users(&servers[0]);
    let local = Local::start(&servers[0], &["--user=root:pw"]);
    // The other member's error shows that the request had no token.
    let other = servers[1].client_url();
    let wanted = format!("({other}): etcdserver: user name is empty");
    let is_hidden = |report: &Value| report["findings"].to_string().contains(&wanted);
    ask_until(|| local.1.call("members", json!({})), is_hidden);
    let doctor = |words: &str| {
        let output = kv(&servers[0], words).output().unwrap();
        (
            output.status.success(),
            String::from_utf8(output.stdout).unwrap(),
        )
    };
    ask_until(
        || doctor("doctor --user=root:pw -w json"),
        |(is_ok, report)| *is_ok && report.contains("hidden-members"),
    );
    ask_until(
        || {
            doctor(&format!(
                "doctor --user=root:pw -w json --endpoints={other}"
            ))
        },
        |(is_ok, report)| *is_ok && !report.contains("hidden-members"),
    );
}

#[test]
fn long_keys_and_repeated_fields_give_small_responses() {
    let dir = TempDir::new("console");
    let server = Server::start(dir.path(), &["--unsafe-no-fsync"]);
    let local = Local::start(&server, &["--write"]);
    let browser = &local.1;
    for number in 0..4 {
        browser.create(&format!("{number}{}", "k".repeat(600_000)), "");
    }
    let page = browser.ok("tree", json!({}));
    assert!(page["items"].as_array().unwrap().len() == 1 && page["cursor"].is_string());
    assert!(browser.ok("log", json!({})).to_string().len() < 20_000);
    // A Pod whose metadata has the field `generation` three times.
    browser.create(
        "pod",
        "k8s\0\n\t\n\x02v1\x12\x03Pod\x12\x08\n\x068\x018\x028\x03",
    );
    let text = &browser.ok("get", json!({ "key": "pod" }))["value"]["text"];
    assert_eq!(
        text,
        r#"{"apiVersion":"v1","kind":"Pod","metadata":{"generation":3}}"#
    );
}

#[test]
fn the_leader_can_be_moved_and_a_dead_member_is_reported_and_avoided() {
    let dir = TempDir::new("console");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let first = Local::start(&servers[0], &["--write"]);
    let (member, local) = (&first.1, Local::start(&servers[2], &[]));
    let members = |browser: &Browser| browser.ok("members", json!({}));
    let cluster = ask_until(|| members(member), |cluster| cluster["leader"].is_string());
    let target = usize::from(cluster["members"][0]["role"] == "leader");
    let id = &cluster["members"][target]["id"];
    ask_until(
        || member.call("move-leader", json!({ "id": id })),
        |reply| reply["error"].is_null(),
    );
    let is_measured = |member: &Value| {
        member["role"] == "leader" && member["memory"].is_number() && member["lag"].is_number()
    };
    ask_until(
        || members(&local.1),
        |cluster| is_measured(&cluster["members"][target]),
    );

    servers[2].kill();
    let is_lost = |cluster: &Value| cluster["members"][2]["problem"] == "connection refused";
    let cluster = ask_until(|| members(member), is_lost);
    assert!(
        cluster["findings"]
            .to_string()
            .contains("m2 does not answer"),
        "{cluster}"
    );

    // This console's only endpoint is the dead member.
    let has_keys = |tree: &Value| tree["total"] == 0;
    ask_until(|| local.1.call("tree", json!({})), has_keys);
    let cluster = ask_until(|| members(&local.1), is_lost);
    assert_eq!(cluster["members"][2]["name"], "m2");

    servers.iter_mut().for_each(Server::kill);
    let error = &local.1.call("tree", json!({}))["error"];
    assert_eq!(error["code"], "unavailable");
    assert!(
        error["message"]
            .to_string()
            .contains(&servers[2].client_port().to_string()),
        "{error}"
    );
    servers[1].spawn();
    servers[2].restart();
    ask_until(|| local.1.call("tree", json!({})), has_keys);
}

#[test]
fn only_etcdctl_disarms_the_fence_of_a_migration() {
    let member = Fixture::new(1);
    let server = &member.servers[0];
    let console = Local::start(server, &["--write"]);
    let raise = |request| {
        let raised = async {
            MaintenanceClient::new(server.channel())
                .alarm(request)
                .await
        };
        block_on(raised).unwrap();
    };
    let fence = Fence::new(Stage::Retired, 1).request(AlarmAction::Activate);
    let other = AlarmRequest {
        member_id: 9,
        ..fence
    };

    raise(fence);
    raise(other);
    assert_eq!(console.1.ok("disarm", json!({}))["cleared"], 1);

    raise(other);
    member.check(&[
        ("kv alarm disarm", 1, "memberID:9 "),
        ("kv alarm disarm", 1, "kv adopt follow --cut-over"),
        ("kv put a 1", 1, "corrupt cluster"),
        (
            r#"eval "$(kv alarm disarm 2>&1 | sed -n 's/.*:  //p')""#,
            0,
            "alarm:CORRUPT",
        ),
        ("kv put a 1", 0, "OK"),
    ]);
}
