//! Tests of specific attacks on authentication.
//!
//! The matrix of all methods and all callers is in `auth_matrix.rs`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http::uri::PathAndQuery;
use kv_api::etcdserverpb::*;
use kv_net::rpc::Method;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::harness::auth::{PASSWORD, World};
use crate::harness::files::files_below;
use crate::harness::rpc::{RawCodec, call, create, letter, login, put, range, watch};
use crate::harness::{Server, TempDir, scaled};

#[tokio::test]
async fn password_change_invalidates_tokens() {
    let world = World::new().await;
    let read = range("app/a", "").encode_to_vec();
    let read =
        async |token| letter(&call(&world.channel, Method::Range, token, read.clone()).await);
    let (changed, other) = (world.token("reader"), world.token("owner"));
    assert_eq!((read(changed).await, read(other).await), ('.', '.'));
    world.change_password("reader").await;
    assert_eq!((read(changed).await, read(other).await), ('T', '.'));
}

/// Opens a watch as this user and returns the responses that follow the `created` response.
async fn open_watch(world: &World, name: &str) -> tonic::Streaming<Vec<u8>> {
    let mut grpc = Grpc::new(world.channel.clone());
    grpc.ready().await.expect("a connection");
    let create = create(watch("app/", "app0")).encode_to_vec();
    let mut request = Request::new(stream::iter([create]).chain(stream::pending()));
    let token = world
        .token(name)
        .expect("a user")
        .parse()
        .expect("a header value");
    request.metadata_mut().insert("token", token);
    let path = PathAndQuery::from_static(Method::Watch.path());
    let opened = grpc.streaming(request, path, RawCodec).await;
    let mut responses = opened.expect("a stream").into_inner();
    let created = next(&mut responses).await.expect("a response");
    assert!(created.created && !created.canceled, "{created:?}");
    responses
}

async fn next(responses: &mut tonic::Streaming<Vec<u8>>) -> Result<WatchResponse, Status> {
    let next = tokio::time::timeout(Duration::from_secs(20), responses.message());
    let message = next.await.expect("something in time")?;
    let message = message.expect("the stream goes on");
    Ok(WatchResponse::decode(&message[..]).expect("a response"))
}

#[tokio::test]
async fn watch_is_cancelled_when_its_permission_is_revoked() {
    let world = World::new().await;
    let mut loser = open_watch(&world, "reader").await;
    let mut other = open_watch(&world, "owner").await;
    world.ask(Method::Put, put("app/a", 0, false)).await;
    assert_eq!(next(&mut loser).await.expect("an event").events.len(), 1);
    let revoke = AuthUserRevokeRoleRequest {
        name: "reader".into(),
        role: "reader".into(),
    };
    world.ask(Method::UserRevokeRole, revoke).await;
    world.ask(Method::Put, put("app/b", 0, false)).await;
    let ended = next(&mut loser).await.expect("an end");
    assert!(ended.canceled && ended.events.is_empty(), "{ended:?}");
    let expected = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(ended.cancel_reason, expected);
    for _ in 0..2 {
        assert_eq!(next(&mut other).await.expect("an event").events.len(), 1);
    }
}

/// The client has to authenticate again with the new password.
#[tokio::test]
async fn password_change_closes_watch_streams() {
    let world = World::new().await;
    let mut stream = open_watch(&world, "owner").await;
    world.change_password("owner").await;
    world.ask(Method::Put, put("app/a", 0, false)).await;
    let ended = next(&mut stream).await.expect_err("the end of the stream");
    assert_eq!(ended.code(), tonic::Code::Unavailable);
}

/// The v2 API must not bypass the authentication of the v3 API.
#[tokio::test]
async fn v2_member_removal_requires_v3_root() {
    let world = World::new().await;
    let ask = |line: &str, caller: Option<&str>, body: &str| {
        let caller = caller.map(|caller| format!("Authorization: {caller}\r\n"));
        let request = format!(
            "{line} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}\r\n{}\r\n{body}",
            body.len(),
            caller.unwrap_or_default()
        );
        let address = ("127.0.0.1", world.server.client_port());
        let mut stream = TcpStream::connect(address).expect("a connection");
        stream.write_all(request.as_bytes()).expect("a request");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("an answer");
        let status = answer.split(' ').nth(1).map(str::to_string);
        status.expect("a status")
    };
    let removal = "DELETE /v2/members/1";
    for (caller, status) in [
        (None, "401"),
        (world.token("owner"), "401"),
        (world.token("forged"), "401"),
        (world.token("root"), "404"),
    ] {
        assert_eq!(ask(removal, caller, ""), status, "{caller:?}");
    }
    // A v2 root user cannot remove a member either: any client may have created it before v3 authentication was on.
    let (root, user) = (world.token("root"), r#"{"user":"root","password":"p"}"#);
    assert_eq!(ask("PUT /v2/auth/users/root", root, user), "201");
    assert_eq!(ask("PUT /v2/auth/enable", root, ""), "200");
    let basic = Some("Basic cm9vdDpw");
    assert_eq!(ask("GET /v2/auth/users", basic, ""), "200");
    assert_eq!(ask(removal, basic, ""), "401");
}

/// Regression test: permission for one key once allowed a watch on all keys after it.
#[tokio::test]
async fn permission_for_one_key_allows_no_range_watch() {
    let world = World::new().await;
    let single = world.caller("single").expect("a caller");
    let watch = async |end| {
        let request = create(watch("app/a", end)).encode_to_vec();
        letter(&single.call(Method::Watch, request).await)
    };
    assert_eq!(watch("").await, '.');
    for end in ["\0", "app/b", "app/a\0\0"] {
        assert_eq!(watch(end).await, 'D', "{end:?}");
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn passwords_are_never_stored_or_logged() {
    const SECRETS: [&str; 3] = ["Canary-one-7f3a", "Canary-two-7f3a", "Canary-bad-7f3a"];
    let mut world = World::new().await;
    let user = AuthUserAddRequest {
        name: "canary".into(),
        password: SECRETS[0].into(),
        ..Default::default()
    };
    world.ask(Method::UserAdd, user).await;
    world
        .ask(Method::Authenticate, login("canary", SECRETS[0]))
        .await;
    let password = AuthUserChangePasswordRequest {
        name: "canary".into(),
        password: SECRETS[1].into(),
        ..Default::default()
    };
    world.ask(Method::UserChangePassword, password).await;
    let answer = world
        .ask(Method::Authenticate, login("canary", SECRETS[1]))
        .await;
    let token = AuthenticateResponse::decode(&answer[..])
        .expect("a response")
        .token;
    let wrong = login("canary", SECRETS[2]).encode_to_vec();
    let wrong = call(&world.channel, Method::Authenticate, None, wrong).await;
    assert_eq!(letter(&wrong), '!');
    world.server.stop();

    let (letters, _) = token.split_once('.').expect("a simple token");
    let mut files = files_below(&world.server.data_dir());
    assert!(!files.is_empty());
    files.push(world.server.log_path());
    for file in files {
        let bytes = std::fs::read(&file).expect("a file");
        let has = |text: &str| {
            bytes
                .windows(text.len())
                .any(|part| part == text.as_bytes())
        };
        for secret in SECRETS {
            let code = BASE64_STANDARD.encode(secret);
            assert!(
                !has(secret) && !has(&code),
                "{secret} in {}",
                file.display()
            );
        }
        // Tokens are in the Raft log, but must not be in the server's text log.
        assert!(file != world.server.log_path() || !has(letters));
    }
}

#[tokio::test]
async fn names_and_passwords_are_limited_in_length_only() {
    let world = World::new().await;
    let add = async |name: &str, password: &str| {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            ..Default::default()
        };
        let added = call(
            &world.channel,
            Method::UserAdd,
            world.token("root"),
            user.encode_to_vec(),
        );
        added.await.map_err(|status| status.message().to_string())
    };
    let log_in = async |name: &str, password: &str| {
        let request = login(name, password).encode_to_vec();
        letter(&call(&world.channel, Method::Authenticate, None, request).await)
    };
    let good = [
        ("\u{fc}ml\u{e4}ut \u{1f511}", "\u{fc} \u{1f511}"),
        ("line\nbreak\u{1b}[31m", "\n"),
        ("zero\0", ""),
        ("../../root", "%s%n'; --"),
        (&"n".repeat(5000), &"p".repeat(72)),
    ];
    for (name, password) in good {
        add(name, password).await.expect("a user");
        assert_eq!(log_in(name, password).await, '.', "{name:?}");
        assert_eq!(log_in(name, &format!("x{password}")).await, '!', "{name:?}");
    }
    let bad = [
        ("", "p", "etcdserver: user name is empty"),
        (
            "long",
            &"p".repeat(73),
            "bcrypt: password length exceeds 72 bytes",
        ),
        (
            "longer",
            &"p".repeat(1 << 20),
            "bcrypt: password length exceeds 72 bytes",
        ),
    ];
    for (name, password, expected) in bad {
        assert_eq!(
            add(name, password).await,
            Err(expected.to_string()),
            "{}",
            name.len()
        );
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn failed_logins_do_not_delay_reads() {
    let world = World::new().await;
    let attempts = scaled(1000);
    let started = AtomicU64::new(0);
    let channels: Vec<Channel> = (0..64).map(|_| world.server.channel()).collect();
    let attacks = channels.iter().map(|channel| async {
        let mut refused = 0;
        loop {
            let attempt = started.fetch_add(1, Ordering::Relaxed);
            if attempt >= attempts {
                return refused;
            }
            let name = ["root", "owner", "nosuch"][attempt as usize % 3];
            let wrong = login(name, &format!("guess {attempt}")).encode_to_vec();
            let answer = call(channel, Method::Authenticate, None, wrong).await;
            assert_eq!(letter(&answer), '!');
            refused += 1;
        }
    });
    let owner = world.caller("owner").expect("a caller");
    let read = range("app/a", "").encode_to_vec();
    let others = async {
        let mut reads = Vec::new();
        while started.load(Ordering::Relaxed) < attempts {
            let start = Instant::now();
            assert_eq!(letter(&owner.call(Method::Range, read.clone()).await), '.');
            reads.push(start.elapsed());
        }
        reads
    };
    let (refused, reads) = tokio::join!(join_all(attacks), others);
    let slowest = reads.iter().max().copied().unwrap_or_default();
    println!("{attempts} wrong logins; the slowest read took {slowest:?}");
    assert_eq!(refused.into_iter().sum::<u64>(), attempts);
    // Allow a tenth of the reads to be slow, because a pause of the whole machine can delay single reads.
    let slow = reads.iter().filter(|took| **took > Duration::from_secs(1));
    let (slow, all) = (slow.count(), reads.len());
    assert!(slow <= all / 10, "{slow} of {all} reads were slow");
    world.login("reader").await;
}

#[tokio::test]
async fn jwt_is_rejected_after_password_change_or_user_deletion() {
    let dir = TempDir::new("auth-signed");
    let key = dir.path().join("key");
    std::fs::write(&key, "a secret of some length").expect("a file");
    let flag = format!(
        "--auth-token=jwt,sign-method=HS512,priv-key={}",
        key.display()
    );
    let server = Server::start(dir.path(), &["--bcrypt-cost=4", &flag]);
    let channel = server.channel();
    let ask = async |method, token: Option<&str>, request: Vec<u8>| {
        let answer = call(&channel, method, token, request).await;
        answer.map_err(|status| status.message().to_string())
    };
    let log_in = async |name: &str, password: &str| {
        let answer = ask(
            Method::Authenticate,
            None,
            login(name, password).encode_to_vec(),
        )
        .await;
        AuthenticateResponse::decode(&answer.expect("a token")[..])
            .expect("a response")
            .token
    };
    for name in ["root", "boss"] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        ask(Method::UserAdd, None, user.encode_to_vec())
            .await
            .expect("a user");
        let grant = AuthUserGrantRoleRequest {
            user: name.into(),
            role: "root".into(),
        };
        ask(Method::UserGrantRole, None, grant.encode_to_vec())
            .await
            .expect("a role");
    }
    ask(Method::AuthEnable, None, Vec::new())
        .await
        .expect("users that matter");
    let (root, boss) = (
        log_in("root", PASSWORD).await,
        log_in("boss", PASSWORD).await,
    );
    let (read, grant) = (
        range("k", "").encode_to_vec(),
        LeaseGrantRequest { id: 0, ttl: 60 }.encode_to_vec(),
    );
    let calls = [
        (Method::Range, &read),
        (Method::LeaseGrant, &grant),
        (Method::Status, &Vec::new()),
        (Method::UserList, &Vec::new()),
    ];
    for (method, request) in calls {
        ask(method, Some(&boss), request.clone())
            .await
            .expect("an answer");
    }
    let password = AuthUserChangePasswordRequest {
        name: "boss".into(),
        password: "new".into(),
        ..Default::default()
    };
    ask(
        Method::UserChangePassword,
        Some(&root),
        password.encode_to_vec(),
    )
    .await
    .expect("a password");
    for (method, request) in calls {
        let refused = ask(method, Some(&boss), request.clone()).await;
        assert_eq!(
            refused,
            Err("etcdserver: revision of auth store is old".into()),
            "{}",
            method.path()
        );
    }
    let boss = log_in("boss", "new").await;
    let delete = AuthUserDeleteRequest {
        name: "boss".into(),
    }
    .encode_to_vec();
    ask(Method::UserDelete, Some(&root), delete)
        .await
        .expect("a removal");
    for (method, request) in calls {
        let refused = ask(method, Some(&boss), request.clone()).await;
        let expected = match method {
            Method::Range => "etcdserver: revision of auth store is old",
            _ => "etcdserver: user name not found",
        };
        assert_eq!(refused, Err(expected.into()), "{}", method.path());
    }
}
