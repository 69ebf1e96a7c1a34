//! The JSON gateway and its WebSockets, including clients that are malicious or disconnect.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::harness::{Server, TempDir, wait_within};

fn connect(server: &Server) -> TcpStream {
    let address = ("127.0.0.1", server.client_port());
    let stream = TcpStream::connect(address).expect("a connection");
    let timeout = Some(Duration::from_secs(20));
    stream.set_read_timeout(timeout).expect("a time-out");
    stream
}

fn post(path: &str, body: &str) -> String {
    let length = body.len();
    format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// Reads until `text` has arrived, and returns everything read.
fn read_to(stream: &mut TcpStream, text: &str) -> String {
    let mut read = Vec::new();
    while !read.windows(text.len()).any(|part| part == text.as_bytes()) {
        let mut byte = [0; 1];
        let count = stream.read(&mut byte).unwrap_or_default();
        let so_far = String::from_utf8_lossy(&read);
        assert!(count > 0, "no {text} in {so_far}");
        read.push(byte[0]);
    }
    String::from_utf8_lossy(&read).into_owned()
}

fn ask(server: &Server, request: &str) -> String {
    let mut stream = connect(server);
    let request = request.replacen("Host: x", "Host: x\r\nConnection: close", 1);
    stream.write_all(request.as_bytes()).expect("a request");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    answer
}

/// The value of a metric without labels.
fn metric(server: &Server, name: &str) -> String {
    let page = ask(server, "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n");
    let mut lines = page.lines();
    let found = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    found.expect("a metric").trim().to_string()
}

#[test]
fn watch_ends_when_its_client_disconnects() {
    let dir = TempDir::new("gateway-watch");
    let server = Server::start(dir.path(), &[]);
    let streams = || metric(&server, "etcd_debugging_mvcc_watch_stream_total");
    let paths = [
        post("/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#),
        post("/v3/watch", r#"{"create_request":{"key":"Yg=="}}"#),
    ];
    let clients = paths.iter().map(|request| {
        let mut stream = connect(&server);
        stream.write_all(request.as_bytes()).expect("a request");
        read_to(&mut stream, "200 OK");
        stream
    });
    let clients: Vec<TcpStream> = clients.collect();
    assert_eq!(streams(), "2");
    drop(clients);
    wait_within(Duration::from_secs(10), "no stream is left", || {
        streams() == "0"
    });
}

/// Encodes a masked WebSocket frame, as a client sends it.
fn frame(opcode: u8, text: &str) -> Vec<u8> {
    let mask = [1, 2, 3, 4];
    let length = u8::try_from(text.len()).expect("a short text");
    assert!(length < 126);
    let mut frame = vec![0x80 | opcode, 0x80 | length];
    frame.extend_from_slice(&mask);
    let masked = text.bytes().zip(mask.iter().cycle());
    frame.extend(masked.map(|(byte, mask)| byte ^ mask));
    frame
}

fn read_frame(stream: &mut TcpStream) -> (u8, Vec<u8>) {
    let mut head = [0; 2];
    stream.read_exact(&mut head).expect("a frame");
    let length = match head[1] {
        126 => {
            let mut length = [0; 2];
            stream.read_exact(&mut length).expect("a length");
            u16::from_be_bytes(length).into()
        }
        length => usize::from(length),
    };
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).expect("a payload");
    (head[0], payload)
}

const HANDSHAKE: &str = "HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

fn upgrade(server: &Server, path: &str) -> TcpStream {
    let mut stream = connect(server);
    let request = format!("GET {path} {HANDSHAKE}");
    stream.write_all(request.as_bytes()).expect("a request");
    let head = read_to(&mut stream, "\r\n\r\n");
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    assert!(head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
    stream
}

#[test]
fn stream_messages_keep_their_order_regardless_of_size() {
    let dir = TempDir::new("gateway-long");
    let server = Server::start(dir.path(), &[]);
    let blanks = " ".repeat(300_000);
    let renewals = format!(r#"{{"ID":"7"{blanks}}}{{"ID":"8"}}"#);
    let answer = ask(&server, &post("/v3/lease/keepalive", &renewals));
    let found = ["7", "8"].map(|id| answer.find(&format!(r#""ID":"{id}""#)));
    assert!(found[0].is_some() && found[0] < found[1], "{answer}");
}

#[test]
fn a_websocket_carries_both_directions() {
    const TEXT: u8 = 1;
    let dir = TempDir::new("gateway-socket");
    let server = Server::start(dir.path(), &[]);
    let mut stream = upgrade(&server, "/v3/watch");
    let mut send = |text: &str| stream.write_all(&frame(TEXT, text)).expect("a message");
    send(r#"{"create_request":{"key":"YQ=="}}"#);
    let mut expect_message = |wanted: &str| {
        let (head, payload) = read_frame(&mut stream);
        let text = String::from_utf8_lossy(&payload);
        assert!(head == 0x81 && text.contains(wanted), "{head:x} {text}");
    };
    expect_message(r#""created":true"#);
    let put = ask(
        &server,
        &post("/v3/kv/put", r#"{"key":"YQ==","value":"MQ=="}"#),
    );
    assert!(put.contains(r#""revision":"2""#), "{put}");
    expect_message(r#""value":"MQ==""#);
    let mut send = |opcode, text: &str| stream.write_all(&frame(opcode, text)).expect("a message");
    send(TEXT, r#"{"cancel_request":{}}"#);
    send(9, "there?");
    let mut frames = [read_frame(&mut stream), read_frame(&mut stream)];
    frames.sort();
    assert!(String::from_utf8_lossy(&frames[0].1).contains(r#""canceled":true"#));
    assert_eq!(frames[1], (0x8a, b"there?".to_vec()));
    stream.write_all(&frame(8, "")).expect("a message");
    assert_eq!(read_frame(&mut stream).0, 0x88);

    // After a unary call, the server closes the WebSocket.
    let mut stream = upgrade(&server, "/v3/kv/range");
    let ask = frame(TEXT, r#"{"key":"YQ=="}"#);
    stream.write_all(&ask).expect("a message");
    let (_, payload) = read_frame(&mut stream);
    assert!(String::from_utf8_lossy(&payload).contains(r#""count":"1""#));
    assert_eq!(read_frame(&mut stream), (0x88, vec![0x03, 0xe8]));
}

/// Returns the server's peak resident memory in MiB.
fn peak_memory_mib(server: &Server) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid()));
    let status = status.expect("a process");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<usize>().ok());
    kilobytes.expect("a size") / 1024
}

#[test]
#[ignore = "full set: slow"]
fn oversized_bodies_are_rejected_with_bounded_memory() {
    let dir = TempDir::new("gateway-endless");
    let server = Server::start(dir.path(), &[]);
    let before = peak_memory_mib(&server);
    let chunk = vec![b'a'; 1 << 20];
    let begins = [
        ("POST /v3/kv/put", r#"{"key":""#, "429"),
        ("POST /v3/watch", r#"{"x":""#, "429"),
        ("POST /v3/kv/range", "[[[[", "429"),
    ];
    for (request, begin, status) in begins {
        let mut stream = connect(&server);
        let head =
            format!("{request} HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000000\r\n\r\n{begin}");
        stream.write_all(head.as_bytes()).expect("a request");
        let mut sent = 0;
        // Keep sending until the server closes the connection, which must happen long before the end of the body.
        while sent < 1000 {
            match stream.write_all(&chunk) {
                Ok(()) => sent += 1,
                Err(error) => {
                    let gone = [ErrorKind::BrokenPipe, ErrorKind::ConnectionReset];
                    assert!(gone.contains(&error.kind()), "{error}");
                    break;
                }
            }
        }
        assert!(sent < 100, "{request}: {sent} MB were taken");
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        let answer = String::from_utf8_lossy(&answer);
        // The response may be lost if unread request data causes a connection reset.
        assert!(
            answer.is_empty() || answer.contains(status),
            "{request}: {answer}"
        );
    }
    let grown = peak_memory_mib(&server) - before;
    assert!(grown < 64, "{grown} MB more");
    let put = ask(&server, &post("/v3/kv/put", r#"{"key":"YQ=="}"#));
    assert!(put.starts_with("HTTP/1.1 200 "), "{put}");
}

#[test]
fn permissions_are_enforced_over_http() {
    let dir = TempDir::new("gateway-token");
    let server = Server::start(dir.path(), &["--bcrypt-cost=4"]);
    let steps = [
        ("/v3/kv/put", r#"{"key":"YQ==","value":"MQ=="}"#),
        ("/v3/auth/user/add", r#"{"name":"root","password":"r"}"#),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/role/add", r#"{"name":"reader"}"#),
        (
            "/v3/auth/role/grant",
            r#"{"name":"reader","perm":{"key":"YQ=="}}"#,
        ),
        ("/v3/auth/user/add", r#"{"name":"u","password":"p"}"#),
        ("/v3/auth/user/grant", r#"{"user":"u","role":"reader"}"#),
        ("/v3/auth/enable", "{}"),
    ];
    for (path, body) in steps {
        let answer = ask(&server, &post(path, body));
        assert!(answer.starts_with("HTTP/1.1 200 "), "{path}: {answer}");
    }
    let login = post("/v3/auth/authenticate", r#"{"name":"u","password":"p"}"#);
    let login = ask(&server, &login);
    let token = login.split(r#""token":""#).nth(1);
    let token = token.and_then(|rest| rest.split('"').next());
    let token = format!("Authorization: Bearer {}\r\n", token.expect("a token"));
    let request = |path: &str, body: &str, header: &str| {
        let request = post(path, body).replacen("\r\n", &format!("\r\n{header}"), 1);
        let mut stream = connect(&server);
        stream.write_all(request.as_bytes()).expect("a request");
        stream
    };
    let (a, b) = (r#"{"key":"YQ=="}"#, r#"{"key":"Yg=="}"#);
    let all = r#"{"key":"AA==","range_end":"AA=="}"#;
    let cases = [
        ("/v3/kv/range", a, &token[..], "200"),
        ("/v3/kv/range", a, "", "400"),
        ("/v3/kv/range", a, "Authorization: wrong\r\n", "401"),
        ("/v3/kv/range", b, &token, "403"),
        ("/v3/kv/range", all, &token, "403"),
        ("/v3/kv/put", a, &token, "403"),
        ("/v3/kv/deleterange", a, &token, "403"),
    ];
    for (path, body, header, status) in cases {
        let line = read_to(&mut request(path, body, header), "\r\n");
        assert_eq!(&line[9..12], status, "{path} {body} {header}");
    }
    for (key, is_denied) in [(a, false), (b, true)] {
        let create = format!(r#"{{"create_request":{key}}}"#);
        let answer = read_to(&mut request("/v3/watch", &create, &token), "}\n");
        assert!(answer.contains(r#""created":true"#), "{answer}");
        assert_eq!(answer.contains("permission denied"), is_denied, "{answer}");
    }
    // The peer port does not bypass authentication either.
    for header in ["", &token] {
        let mut stream = TcpStream::connect(("127.0.0.1", server.peer_port())).expect("a member");
        let request = format!("POST /members/promote/1 HTTP/1.1\r\nHost: x\r\n{header}\r\n");
        stream.write_all(request.as_bytes()).expect("a request");
        assert_eq!(&read_to(&mut stream, "\r\n")[9..12], "500", "{header}");
    }
}

#[test]
fn proclaim_without_a_lease_attaches_a_new_lease() {
    let dir = TempDir::new("gateway-proclaim");
    let server = Server::start(dir.path(), &[]);
    let call = |path: &str, body: &str| {
        let answer = ask(&server, &post(path, body));
        let start = answer.find('{').unwrap_or_else(|| panic!("{answer}"));
        let parsed: serde_json::Value = serde_json::from_str(answer[start..].trim()).expect("JSON");
        parsed
    };
    call("/v3/lease/grant", r#"{"TTL":60,"ID":77}"#);
    let won = call("/v3/election/campaign", r#"{"name":"ZQ==","lease":77}"#);
    let mut leader = won["leader"].clone();
    leader.as_object_mut().expect("a leader").remove("lease");
    let again = serde_json::json!({ "leader": leader, "value": "Yg==" });
    call("/v3/election/proclaim", &again.to_string());
    let key = serde_json::json!({ "key": leader["key"] });
    let found = call("/v3/kv/range", &key.to_string());
    let lease = found["kvs"][0]["lease"].as_str().expect("a lease");
    assert!(lease != "77" && lease != "0", "{lease}");
}

#[test]
fn wildcard_address_accepts_ipv6_too() {
    let dir = TempDir::new("gateway-everywhere");
    let mut server = Server::prepare(dir.path(), &[]);
    let port = server.client_port();
    server.add_flag(format!("--listen-client-urls=http://0.0.0.0:{port}"));
    server.restart();
    if std::net::TcpListener::bind("[::1]:0").is_err() {
        return println!("this machine has one kind alone");
    }
    let mut stream = TcpStream::connect(("::1", port)).expect("a connection");
    let request = "GET /health HTTP/1.0\r\n\r\n";
    stream.write_all(request.as_bytes()).expect("a request");
    assert_eq!(&read_to(&mut stream, "\r\n")[9..12], "200");
}

#[test]
#[ignore = "full set: slow"]
fn space_freed_by_compaction_is_usable_at_once() {
    let dir = TempDir::new("gateway-room");
    let server = Server::start(dir.path(), &["--quota-backend-bytes=8000000"]);
    let put = serde_json::json!({ "key": "YQ==", "value": "YWJj".repeat(50_000) }).to_string();
    let call = |path: &str, body: &str| ask(&server, &post(path, body));
    for round in 0..3 {
        let mut puts = 0;
        let refusal = loop {
            let answer = call("/v3/kv/put", &put);
            if !answer.starts_with("HTTP/1.1 200 ") {
                break answer;
            }
            puts += 1;
        };
        assert!(refusal.contains("database space exceeded"), "{refusal}");
        assert!(puts > 10, "{puts} puts in round {round}");
        let newest = call("/v3/kv/range", r#"{"key":"YQ==","keys_only":true}"#);
        let newest = newest.split(r#""mod_revision":""#).nth(1);
        let newest = newest.and_then(|rest| rest.split('"').next());
        let compaction = serde_json::json!({ "revision": newest, "physical": true });
        call("/v3/kv/compaction", &compaction.to_string());
        call("/v3/maintenance/defragment", "{}");
        let raised = call("/v3/maintenance/alarm", "{}");
        let member = raised.split(r#""memberID":""#).nth(1);
        let member = member.and_then(|rest| rest.split('"').next());
        let disarm = serde_json::json!({ "action": 2, "alarm": 1, "memberID": member });
        call("/v3/maintenance/alarm", &disarm.to_string());
    }
}
