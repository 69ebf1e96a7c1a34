//! Fuzzes HTTP requests and configuration files, and tests clients that read or write too slowly. Well-behaved clients
//! must be served throughout.
//!
//! `SCALE` multiplies the duration, and `SEED` repeats a run.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use fastrand::Rng;
use kv_server::{Config, config_file};

use crate::harness::container::Container;
use crate::harness::http::metric;
use crate::harness::{Server, TempDir, inject_delay, scaled, test_seed, wait_until};

/// Fragments that are inserted at random positions of a request or a file.
const FRAGMENTS: &[&[u8]] = &[
    b"\r\n",
    b"\r\n\r\n",
    b"\n",
    b"\0",
    b" ",
    b"%",
    b"%00",
    b"%2e%2e/",
    b"../",
    b"//",
    b"?",
    b"&",
    b"#",
    b"\"",
    b"\\",
    b"\\u0000",
    b"\\ud800",
    b"{",
    b"}",
    b"[",
    b"]",
    b":",
    b",",
    b"-",
    b"null",
    b"true",
    b"1e999",
    b"-0",
    b"18446744073709551616",
    b"9223372036854775808",
    b"\xff\xfe",
    b"Content-Length: 5\r\n",
    b"Transfer-Encoding: chunked\r\n",
    b"Connection: upgrade\r\n",
    b"Expect: 100-continue\r\n",
    b"&a ",
    b"*a ",
    b"<<: ",
    b"!!binary ",
    b"- ",
    b"\t",
];

/// Makes one to three random changes: inserts, deletes, repeats, truncates or replaces bytes.
fn mutate(random: &mut Rng, text: &[u8]) -> Vec<u8> {
    let mut text = text.to_vec();
    for _ in 0..random.usize(1..4) {
        let at = random.usize(..=text.len());
        let end = (at + random.usize(..20)).min(text.len());
        match random.u32(..8) {
            0 => drop(text.drain(at..end)),
            1 => {
                let again = text[at..end].repeat(random.usize(1..50));
                text.splice(at..at, again);
            }
            2 => text.truncate(at),
            3 if at < text.len() => text[at] = random.u8(..),
            4 => {
                let fragment = FRAGMENTS[random.usize(..FRAGMENTS.len())];
                text.splice(at..at, fragment.repeat(random.usize(1..3000)));
            }
            _ => {
                let fragment = FRAGMENTS[random.usize(..FRAGMENTS.len())];
                text.splice(at..end, fragment.iter().copied());
            }
        }
    }
    text
}

fn with_body(line: &str, body: &str) -> String {
    let length = body.len();
    format!("{line} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// Valid requests for every kind of endpoint. None of them stops the server.
fn requests() -> Vec<String> {
    let calls = [
        ("/v3/kv/put", r#"{"key":"YQ==","value":"Yg==","lease":"0"}"#),
        (
            "/v3/kv/range",
            r#"{"key":"AA==","range_end":"AA==","limit":3,"sort_order":"DESCEND"}"#,
        ),
        (
            "/v3/kv/txn",
            r#"{"compare":[{"key":"YQ==","target":"VALUE","value":"Yg=="}],"success":[{"requestPut":{"key":"YQ==","value":"Yw=="}}],"failure":[{"request_range":{"key":"YQ=="}}]}"#,
        ),
        ("/v3/kv/deleterange", r#"{"key":"Yg==","prevKv":true}"#),
        ("/v3/lease/grant", r#"{"TTL":100,"ID":0}"#),
        ("/v3/lease/keepalive", r#"{"ID":"7"}"#),
        ("/v3/lease/leases", "{}"),
        ("/v3/maintenance/status", "{}"),
        ("/v3/maintenance/hashkv", r#"{"revision":"1"}"#),
        (
            "/v3/watch",
            r#"{"create_request":{"key":"YQ==","start_revision":"1"}}"#,
        ),
        ("/v3/lock/lock", r#"{"name":"bA=="}"#),
        ("/v3/auth/status", "{}"),
    ];
    let calls = calls.map(|(path, body)| with_body(&format!("POST {path}"), body));
    let plain = [
        "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\ne\r\n{\"key\":\"YQ==\"}\r\n0\r\n\r\n",
        "GET /readyz?verbose&exclude=non_learner HTTP/1.1\r\nHost: x\r\n\r\n",
        "GET /metrics HTTP/1.1\r\nHost: x\r\nAccept-Encoding: gzip\r\n\r\n",
        "GET /debug/vars HTTP/1.0\r\n\r\n",
        "GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
            Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n\x01\x02\x03",
        "GET /v2/keys/a?recursive=true&sorted=true HTTP/1.1\r\nHost: x\r\n\r\n",
        "PUT /v2/keys/a?ttl=100 HTTP/1.1\r\nHost: x\r\nContent-Length: 7\r\n\
            Content-Type: application/x-www-form-urlencoded\r\n\r\nvalue=1",
        "OPTIONS * HTTP/1.1\r\nHost: x\r\nOrigin: http://a.example\r\n\r\n",
    ];
    let plain = plain.into_iter().map(String::from);
    calls.into_iter().chain(plain).collect()
}

fn connect(server: &Server) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", server.client_port()));
    let stream = stream.expect("the server runs");
    let timeout = Some(Duration::from_secs(30));
    stream.set_read_timeout(timeout).expect("a time-out");
    stream.set_write_timeout(timeout).expect("a time-out");
    stream
}

/// Puts a key as a well-behaved client. Panics if that takes over 30 seconds.
fn put(server: &Server, key: &str, value: &str) {
    let mut stream = connect(server);
    let [key, value] = [key, value].map(|text| BASE64_STANDARD.encode(text));
    let body = format!(r#"{{"key":"{key}","value":"{value}"}}"#);
    let request = with_body("POST /v3/kv/put", &body);
    stream.write_all(request.as_bytes()).expect("a request");
    let mut head = [0; 15];
    stream.read_exact(&mut head).expect("an answer");
    assert!(
        head.starts_with(b"HTTP/1.1 20"),
        "{}",
        String::from_utf8_lossy(&head)
    );
}

/// Returns the server's peak resident memory in MiB.
fn peak_memory_mib(server: &Server) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid()));
    let status = status.expect("the server runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let size = line.and_then(|line| line.split_whitespace().next()?.parse::<usize>().ok());
    size.expect("a size") >> 10
}

#[test]
fn mutated_requests_do_not_affect_other_clients() {
    let dir = TempDir::new("scrambled");
    let mut server = Server::start(dir.path(), &[]);
    let seconds = scaled(2);
    let seed = test_seed();
    put(&server, "before", "");
    let before = peak_memory_mib(&server);
    let end = Instant::now() + Duration::from_secs(seconds);
    // A slow server gets an extra minute to send the minimum number of responses that the test requires.
    let latest = end + Duration::from_secs(60);
    let answered = std::thread::scope(|scope| {
        let clients = (0..4).map(|client| {
            let server = &server;
            scope.spawn(move || {
                let (mut random, requests) = (Rng::with_seed(seed + client), requests());
                let mut answered = 0;
                while Instant::now() < end || answered < 6 && Instant::now() < latest {
                    let request = &requests[random.usize(..requests.len())];
                    let request = mutate(&mut random, request.as_bytes());
                    let mut stream = connect(server);
                    // Ignore write errors: the server rejects some requests before they are complete. Streams never
                    // end, so read only briefly.
                    let _ = stream.write_all(&request);
                    let _ = stream.shutdown(Shutdown::Write);
                    let timeout = Some(Duration::from_millis(50));
                    stream.set_read_timeout(timeout).expect("a time-out");
                    let mut answer = [0; 4096];
                    answered += usize::from(stream.read(&mut answer).is_ok_and(|read| read > 0));
                }
                answered
            })
        });
        let clients: Vec<_> = clients.collect();
        let mut honest = 0;
        while Instant::now() < end {
            // The memory of a sorted range grows with the number of keys, so that must not depend on the duration.
            put(&server, &format!("key{}", honest % 1000), "value");
            honest += 1;
        }
        println!("{honest} puts beside them");
        let answered = clients
            .into_iter()
            .map(|client| client.join().expect("a client"));
        answered.sum::<usize>()
    });
    assert!(answered > 20, "{answered} answers");
    let grown = peak_memory_mib(&server) - before;
    assert!(grown < 200, "grew by {grown} MiB");
    let log = server.log();
    assert!(!log.contains("panic"), "{log}");
    // A restart shows that all log entries can be decoded.
    server.kill();
    server.restart();
    put(&server, "after", "");
}

#[test]
fn watch_and_lock_call_end_with_a_client_that_sent_extra_bytes() {
    let dir = TempDir::new("extra-bytes");
    let server = Server::start(dir.path(), &[]);
    let call = |path: &str, body: &str| {
        let request = with_body(&format!("POST /v3/{path}"), body) + "\r\n";
        let mut stream = connect(&server);
        stream.write_all(request.as_bytes()).expect("a request");
        stream
    };
    let watchers = || metric(&server, "etcd_debugging_mvcc_watcher_total");
    let keys = || metric(&server, "etcd_debugging_mvcc_keys_total");

    let lease = call("lease/grant", r#"{"TTL":1000,"ID":7}"#);
    lease.peek(&mut [0]).expect("an answer");
    let _holder = call("lock/lock", r#"{"name":"bA==","lease":7}"#);
    wait_until("the lock is held", || keys() == 1.0);

    let lease = call("lease/grant", r#"{"TTL":1000,"ID":8}"#);
    lease.peek(&mut [0]).expect("an answer");
    let waiter = call("lock/lock", r#"{"name":"bA==","lease":8}"#);
    let watcher = call("watch", r#"{"create_request":{"key":"YQ=="}}"#);
    wait_until("both calls wait", || keys() == 2.0 && watchers() == 2.0);

    for stream in [&waiter, &watcher] {
        stream.shutdown(Shutdown::Write).expect("an open socket");
    }
    wait_until("both calls end", || keys() == 1.0 && watchers() == 0.0);
}

#[test]
#[ignore = "full set: slow"]
fn mutated_config_files_are_accepted_or_rejected_with_a_reason() {
    let dir = TempDir::new("scrambled-settings");
    let path = dir.path().join("kv.yaml");
    let example = include_str!("../../packaging/kv.yaml")
        .replace("# client-tr", "client-tr")
        .replace("# peer-tr", "peer-tr");
    let seed = test_seed();
    let mut random = Rng::with_seed(seed);
    let (mut good, mut refused) = (0, 0);
    for _ in 0..3000 {
        let settings = mutate(&mut random, example.as_bytes());
        std::fs::write(&path, &settings).expect("a file");
        let checked = config_file::load(&path).and_then(|typed| Config::check(&typed).map(|_| ()));
        match checked.map_err(|reason| reason.text) {
            Ok(()) => good += 1,
            Err(reason) => {
                assert!(!reason.is_empty(), "{}", String::from_utf8_lossy(&settings));
                refused += 1;
            }
        }
    }
    assert!(
        good > 0 && refused > 0,
        "{good} were good, {refused} refused"
    );
}

#[test]
#[ignore = "full set: slow"]
fn slow_clients_block_no_writes_and_use_bounded_memory() {
    const CLIENTS: usize = 40;
    let member = Container::start("scrambled-slow", 512, &["--value-cache-bytes=1000000"]);
    let server = &member.server;
    let megabyte = "v".repeat(1 << 20);

    // Two kinds of watchers that never read, and two kinds of requests that are never completed.
    let requests = [
        with_body("POST /v3/watch", r#"{"create_request":{"key":"bGFyZ2U="}}"#),
        with_body(
            "POST /v3/watch",
            r#"{"create_request":{"key":"bA==","range_end":"bQ=="}}"#,
        ),
        "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{".to_string(),
        "GET /health HTT".to_string(),
    ];
    let open = |number: usize| {
        let mut stream = connect(server);
        let request = &requests[number % requests.len()];
        stream.write_all(request.as_bytes()).expect("a request");
        stream
    };
    let mut slow: Vec<TcpStream> = (0..CLIENTS).map(open).collect();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // The clients with an incomplete body keep sending one byte at a time.
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                for stream in slow.iter_mut().skip(2).step_by(4) {
                    let _ = stream.write_all(b" ");
                }
                inject_delay(Duration::from_millis(100));
            }
        });
        // Each of the 20 watchers gets 60 MiB to read.
        (0..60).for_each(|_| put(server, "large", &megabyte));
        done.store(true, Ordering::Relaxed);
    });
    member.assert_fits();
}
