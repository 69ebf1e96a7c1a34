//! The log of administrative changes and denied requests, for gRPC, the JSON gateway and the v2 API.

use std::time::Instant;

use ::kv_client::{Client, Config};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::*;
use kv_api::kvpb::FollowRequest;
use kv_api::kvpb::follow_request::Step;
use kv_net::rpc::Method;
use prost::Message;
use serde_json::Value;

use crate::harness::auth::{PASSWORD, World};
use crate::harness::http::http;
use crate::harness::rpc::{create, login, put, watch};
use crate::harness::{Server, TempDir, v2, wait_until};

const CHANGE: &str = "administrative request";
const DENIAL: &str = "denied a request";

/// Returns the lines with this message, as `action|target|user|result`.
fn lines(server: &Server, message: &str) -> Vec<String> {
    let log = server.log();
    let lines = log
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let describe = |line: Value| {
        let field = |name: &str| line[name].as_str().expect(name).to_string();
        assert!(field("address").starts_with("127.0.0.1:"), "{line}");
        ["action", "target", "user", "result"].map(field).join("|")
    };
    lines
        .filter(|line| line["msg"] == message)
        .map(describe)
        .collect()
}

/// Waits for a line, and asserts that it is the only such line.
fn expect(server: &Server, message: &str, wanted: &str) {
    let count = wait_until(wanted, || {
        let lines = lines(server, message);
        let count = lines.iter().filter(|line| *line == wanted).count();
        (count > 0).then_some(count).ok_or(lines.join("\n"))
    });
    assert_eq!(count, 1, "{wanted}");
}

fn request(server: &Server, head: &str, authorization: &str, body: &str) {
    let length = body.len();
    let headers = format!(
        "Host: x\r\nConnection: close\r\nAuthorization: {authorization}\r\nContent-Length: {length}"
    );
    http(
        server,
        &format!("{head} HTTP/1.1\r\n{headers}\r\n\r\n{body}"),
    );
}

#[tokio::test]
async fn changes_and_denials_are_logged_with_their_user_and_without_secrets() {
    let world = World::new().await;
    let (server, root) = (&world.server, world.token("root").expect("a token"));
    let alarm = AlarmRequest {
        action: AlarmAction::Deactivate as i32,
        member_id: 0xab,
        alarm: AlarmType::Nospace as i32,
    };
    world.ask(Method::Alarm, AlarmRequest::default()).await;
    world.ask(Method::Alarm, alarm).await;
    world.ask(Method::Snapshot, SnapshotRequest {}).await;
    let removal = MemberRemoveRequest { id: 0xcd }.encode_to_vec();
    let caller = |name| world.caller(name).expect("a caller");
    assert!(
        caller("root")
            .call(Method::MemberRemove, removal.clone())
            .await
            .is_err()
    );
    let user = format!(r#"{{"name":"bob","password":"{PASSWORD}"}}"#);
    request(server, "POST /v3/auth/user/add", root, &user);
    for line in [
        "UserGrantRole|reader role=reader||ok",
        "RoleGrantPermission|reader READ key=app/ range-end=app0||ok",
        "UserChangePassword|former|root|ok",
        "Alarm|DEACTIVATE NOSPACE member=ab|root|ok",
        "Snapshot||root|ok",
        "MemberRemove|cd|root|etcdserver: member not found",
        "UserAdd|bob|root|ok",
    ] {
        expect(server, CHANGE, line);
    }
    let is_read = |line: &String| line.starts_with("Authenticate") || line.contains("GET");
    assert!(!lines(server, CHANGE).iter().any(is_read));

    let follow = FollowRequest {
        source: 0xef,
        revision: 1,
        step: Some(Step::Users(Default::default())),
    };
    let followed = caller("root").call(Method::Follow, follow.encode_to_vec());
    assert!(followed.await.is_err());
    wait_until("the line of a migration", || {
        let is_logged = |line: &String| line.starts_with("Follow|users source=ef|root|");
        lines(server, CHANGE).iter().any(is_logged)
    });

    let write = put("app/a", 0, false).encode_to_vec();
    for (method, message) in [
        (Method::Put, write.clone()),
        (Method::MemberRemove, removal),
        (Method::Watch, create(watch("z", "")).encode_to_vec()),
    ] {
        assert!(caller("reader").call(method, message).await.is_err());
        let line = format!("{}||reader|etcdserver: permission denied", method.name());
        expect(server, DENIAL, &line);
    }
    let guess = login("root", "a wrong guess").encode_to_vec();
    assert!(
        caller("nobody")
            .call(Method::Authenticate, guess)
            .await
            .is_err()
    );
    let failed = "etcdserver: authentication failed, invalid user ID or password";
    expect(server, DENIAL, &format!("Authenticate||root|{failed}"));

    let start = Instant::now();
    for _ in 0..200 {
        assert!(
            caller("forged")
                .call(Method::Put, write.clone())
                .await
                .is_err()
        );
    }
    let guess = login("reader", "a wrong guess").encode_to_vec();
    let guessed = caller("nobody").call(Method::Authenticate, guess).await;
    assert!(guessed.is_err());
    expect(server, DENIAL, &format!("Authenticate||reader|{failed}"));

    // The log keeps the order, so this line follows all denials.
    world.ask(Method::AuthDisable, AuthDisableRequest {}).await;
    expect(server, CHANGE, "AuthDisable||root|ok");
    let minutes = start.elapsed().as_secs() as usize / 60 + 2;
    assert!(lines(server, DENIAL).len() <= 60 * minutes);

    let log = server.log();
    let tokens = world
        .callers
        .iter()
        .filter_map(|caller| caller.token.as_deref());
    for secret in tokens.chain([PASSWORD, "a wrong guess"]) {
        assert!(!log.contains(secret), "{secret} is in the log:\n{log}");
    }
}

#[tokio::test]
async fn mark_of_a_probe_hides_no_denied_read_or_write() {
    let world = World::new().await;
    let config = Config::new([world.server.client_url()]);
    let client = Client::connect(config).await.expect("a client");
    let probe = client.as_probe();

    assert!(probe.maintenance().status(StatusRequest {}).await.is_err());
    assert!(client.maintenance().status(StatusRequest {}).await.is_err());
    assert!(probe.kv().range(RangeRequest::one("a")).await.is_err());
    assert!(probe.kv().put(put("a", 0, false)).await.is_err());
    for action in ["Put", "Range", "Status"] {
        let line = format!("{action}|||etcdserver: user name is empty");
        expect(&world.server, DENIAL, &line);
    }
}

#[test]
fn v2_changes_and_denials_are_logged() {
    // `root:secret` and `root:wrong`.
    let (right, wrong) = ("Basic cm9vdDpzZWNyZXQ=", "Basic cm9vdDp3cm9uZw==");
    let dir = TempDir::new("audit-v2");
    let server = Server::start(dir.path(), &["--enable-v2", "--bcrypt-cost=4"]);
    let root = r#"{"user":"root","password":"secret"}"#;
    v2::ask(&server, "PUT /v2/auth/users/root", root);
    v2::ask(&server, "PUT /v2/auth/enable", "");
    request(
        &server,
        "PUT /v2/auth/roles/app",
        right,
        r#"{"role":"app"}"#,
    );
    // Other denials do not crowd out the wrong password.
    for _ in 0..70 {
        v2::ask(&server, "GET /v2/auth/users", "");
    }
    request(&server, "GET /v2/keys/a", wrong, "");
    expect(&server, CHANGE, "PUT|/v2/auth/users/root||ok");
    expect(&server, CHANGE, "PUT|/v2/auth/roles/app|root|ok");
    expect(&server, DENIAL, "GET|/v2/keys/a|root|401");
    let log = server.log();
    assert!(!log.contains("secret") && !log.contains("cm9vdDp"), "{log}");
}
