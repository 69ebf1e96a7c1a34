//! Tests of a single server process: invalid flags, startup, basic client requests and shutdown.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::lease_client::LeaseClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::range_request::SortTarget;
use kv_api::etcdserverpb::watch_client::WatchClient;
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::etcdserverpb::{
    CompactionRequest, HashRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, StatusRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use kv_api::healthpb::HealthCheckRequest;
use kv_api::healthpb::health_client::HealthClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use crate::harness::http::{get, http, metric};
use crate::harness::{Server, TempDir, binary, block_on, eventually, wait_until, wait_within};

/// Service managers and shells set a soft limit of 1024 open files, which a process has to raise itself.
#[test]
#[cfg(target_os = "linux")]
fn open_file_limit_is_raised_to_the_hard_limit() {
    let dir = TempDir::new("files");
    let words = ["sh", "-c", "ulimit -S -n 200; exec \"$@\"", "sh"];
    let words = words.map(String::from).to_vec();
    let mut server = Server::prepare(dir.path(), &[]).behind(words);
    server.restart();
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", server.pid()));
    let limits = limits.expect("the limits of a process");
    let files = limits
        .lines()
        .find(|line| line.starts_with("Max open files"));
    let words: Vec<&str> = files.expect("a limit").split_whitespace().collect();
    assert_eq!(words[3], words[4], "{limits}");
}

#[test]
fn hash_changes_with_the_data_and_not_with_a_restart() {
    let dir = TempDir::new("hash");
    let mut server = Server::start(dir.path(), &[]);
    let hash = |server: &Server| {
        block_on(async {
            let mut maintenance = MaintenanceClient::new(server.channel());
            let response = maintenance.hash(HashRequest {}).await;
            response.expect("a hash").into_inner().hash
        })
    };
    let empty = hash(&server);
    block_on(async { put(&server.channel(), "a", "1").await });
    let written = hash(&server);
    assert_ne!(written, empty);
    server.stop();
    server.restart();
    assert_eq!(hash(&server), written);
}

/// The `sync` program waits for every disk of the machine, including slow or dead ones, so it must never be run.
#[test]
fn stream_limit_of_zero_allows_calls() {
    let dir = TempDir::new("zero-streams");
    let server = Server::start(dir.path(), &["--max-concurrent-streams=0"]);
    block_on(eventually("two writes on one connection", async || {
        let channel = server.channel();
        let writes = async { put(&channel, "a", "1").await < put(&channel, "a", "2").await };
        tokio::time::timeout(Duration::from_secs(5), writes).await == Ok(true)
    }));
}

#[test]
fn the_sync_program_is_never_run() {
    let dir = TempDir::new("disks");
    let (sync, ran) = (dir.path().join("sync"), dir.path().join("ran"));
    let script = format!("#!/bin/sh\n: > '{}'\n", ran.display());
    std::fs::write(&sync, script).expect("a program");
    std::fs::set_permissions(&sync, PermissionsExt::from_mode(0o755)).expect("a program");
    let path = format!("PATH={}", dir.path().display());
    let mut server = Server::prepare(dir.path(), &[]).behind(vec!["env".into(), path]);
    server.restart();
    server.stop();
    let defrag = Command::new(binary())
        .args(["utl", "defrag", "--data-dir"])
        .arg(server.data_dir())
        .env("PATH", dir.path())
        .status();
    assert!(defrag.expect("it runs").success());
    assert!(!ran.exists());
}

fn run(args: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(binary());
    // Invoked as `etcd`, the program prints etcd's messages.
    command.arg0("etcd").args(args);
    command.envs(variables.iter().copied());
    command.output().expect("the server ends by itself")
}

async fn put(channel: &Channel, key: &str, value: &str) -> i64 {
    let request = PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    };
    let put = KvClient::new(channel.clone()).put(request).await;
    let header = put.expect("a put").into_inner().header;
    header.expect("a header").revision
}

fn range(key: &str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }
}

/// Both directions of a watch stream.
struct Watch {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    async fn open(channel: &Channel) -> Watch {
        let (requests, stream) = mpsc::channel(16);
        // A response with past events holds up to 1,000 revisions, which can exceed the default size limit.
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(1 << 30);
        let opened = client.watch(ReceiverStream::new(stream)).await;
        Watch {
            requests,
            responses: opened.expect("a stream").into_inner(),
        }
    }

    async fn create(&mut self, key: &str, start_revision: i64) {
        let request = WatchCreateRequest {
            key: key.into(),
            start_revision,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(request)),
        };
        self.requests.send(request).await.expect("an open stream");
    }

    async fn next(&mut self) -> WatchResponse {
        let message = self.responses.message().await;
        message.expect("no error").expect("another response")
    }
}

#[test]
fn calls_belong_to_the_flow_of_their_user_and_priority() {
    let dir = TempDir::new("priorities");
    let rules = "--priority=prefix:/leases/=high,user:root=low";
    let server = Server::start(dir.path(), &[rules, "--bcrypt-cost=4"]);
    let script = "kv user add root:secret && kv user grant-role root root && kv auth enable &&
        export ETCDCTL_USER=root:secret && kv put /leases/a b && kv put /pods/a b &&
        lease=$(kv lease grant 600 | cut -d' ' -f2) && kv lease keep-alive --once $lease";
    let at = server.client_url();
    let line = format!("export ETCDCTL_ENDPOINTS={at} ETCDCTL_COMMAND_TIMEOUT=60s; {script}");
    let output = crate::harness::shell::run(&line, false);
    assert!(output.status.success(), "{output:?}");
    let calls = |client: &str, priority: &str| {
        let name = format!(r#"kv_client_calls_total{{client="{client}",priority="{priority}"}}"#);
        metric(&server, &name)
    };
    assert_eq!(calls("user:root", "high"), 1.0);
    // The other put, the grant and the stream of renewals.
    assert_eq!(calls("user:root", "low"), 3.0);
    get(&server, "/livez");
    assert!(calls("127.0.0.1", "high") >= 1.0);
}

/// `kv top` uses these counters to show the busiest clients.
#[test]
fn grpc_and_http_calls_are_counted_per_client() {
    let dir = TempDir::new("callers");
    let server = Server::start(dir.path(), &[]);
    let calls = || {
        metric(
            &server,
            r#"kv_client_calls_total{client="127.0.0.1",priority="normal"}"#,
        )
    };
    let before = calls();
    let question = "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 12\r\n\r\n{\"key\":\"YQ\"}";
    http(&server, question);
    let asked = Command::new(binary())
        .args(["get", "a"])
        .env("ETCDCTL_ENDPOINTS", server.client_url())
        .status();
    assert!(asked.expect("it runs").success());
    // The third call is the request for the metrics.
    assert_eq!(calls(), before + 3.0);
}

#[test]
fn invalid_flags_give_etcds_exit_codes_and_messages() {
    let cases: &[(&[&str], i32, &str)] = &[
        (
            &["--no-such-flag"],
            2,
            "flag provided but not defined: -no-such-flag\nUsage:",
        ),
        (&["--log-level=bad"], 2, "unrecognized level: \"bad\""),
        (&["serve"], 1, r#""error":"\"serve\" is not a valid flag""#),
        (
            &["--heartbeat-interval=0"],
            1,
            "--heartbeat-interval must be >0 (set to 0ms)",
        ),
        (
            &[
                "--listen-client-urls=https://127.0.0.1:1",
                "--advertise-client-urls=https://127.0.0.1:1",
            ],
            1,
            "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 with HTTPS scheme",
        ),
        (
            &["--config-file=no-such.yml"],
            1,
            "open no-such.yml: no such file or directory",
        ),
    ];
    for (args, code, text) in cases {
        let output = run(args, &[]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(*code), "{args:?}: {stderr}");
        assert!(stderr.contains(text), "{args:?}: {stderr}");
    }
    let output = run(&["--name=b"], &[("ETCD_NAME", "")]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr.contains(r#""level":"fatal""#)
            && stderr.contains(r#""environment-variable":"ETCD_NAME""#)
    );
}

#[test]
fn version_and_help_are_printed() {
    let version = run(&["--version"], &[]);
    assert!(version.stdout.starts_with(b"etcd Version: 3.7.5\n"));
    assert!(version.status.success());
    let help = run(&["--help"], &[]);
    let stdout = String::from_utf8_lossy(&help.stdout).into_owned();
    assert!(stdout.contains("\n  --snapshot-count '10000'\n"));
    assert!(help.status.success());
}

#[test]
fn startup_log_has_the_lines_that_tools_wait_for() {
    let dir = TempDir::new("server-log");
    let mut server = Server::start(dir.path(), &[]);
    server.stop();
    let log = server.log();
    let at = |text: &str| {
        log.find(text)
            .unwrap_or_else(|| panic!("{text} is missing:\n{log}"))
    };
    let order = [
        "\"msg\":\"Running: \"",
        "starting an etcd server",
        "published local member to cluster through raft",
        "ready to serve client requests",
        "serving client traffic",
        "received signal; shutting down",
        "closing etcd server",
        "closed etcd server",
    ];
    assert!(order.map(at).is_sorted(), "{log}");
    for line in log.lines() {
        assert!(
            line.starts_with("{\"level\":\"") && line.contains("\"ts\":\""),
            "{line}"
        );
    }
    assert!(
        log.contains("\"snapshot-catchup-entries\":5000")
            && log.contains("\"v2-deprecation\":\"write-only\"")
    );
}

#[test]
fn sigterm_closes_streams_with_unavailable_and_ends_the_process() {
    let dir = TempDir::new("server-stop");
    let mut server = Server::start(dir.path(), &[]);
    block_on(async {
        let channel = server.channel();
        let mut watch = Watch::open(&channel).await;
        watch.create("a", 0).await;
        assert!(watch.next().await.created);
        let start = Instant::now();
        // Stop on a blocking thread, so that the client connection can still respond during the shutdown.
        let stopped = tokio::task::spawn_blocking(move || server.stop()).await;
        let status = stopped.expect("an end");
        assert_eq!(status.signal(), Some(15));
        assert!(start.elapsed() < Duration::from_secs(6));
        let end = watch.responses.message().await;
        assert_eq!(
            end.err().map(|status| status.code()),
            Some(Code::Unavailable)
        );
    });
}

#[test]
fn keys_leases_and_history_survive_a_restart() {
    let dir = TempDir::new("server-restart");
    let mut server = Server::start(dir.path(), &[]);
    let lease = block_on(async {
        let channel = server.channel();
        put(&channel, "a", "1").await;
        put(&channel, "a", "2").await;
        let grant = LeaseGrantRequest { ttl: 500, id: 0 };
        let granted = LeaseClient::new(channel).lease_grant(grant).await;
        granted.expect("a lease").into_inner().id
    });
    server.stop();
    server.restart();
    block_on(async {
        let channel = server.channel();
        let found = KvClient::new(channel.clone()).range(range("a")).await;
        let found = found.expect("a range").into_inner();
        assert_eq!(found.kvs[0].value, "2");
        let asked = LeaseTimeToLiveRequest {
            id: lease,
            keys: false,
        };
        let left = LeaseClient::new(channel.clone())
            .lease_time_to_live(asked)
            .await;
        assert_eq!(left.expect("an answer").into_inner().granted_ttl, 500);
        let mut watch = Watch::open(&channel).await;
        watch.create("a", 1).await;
        assert!(watch.next().await.created);
        assert_eq!(watch.next().await.events.len(), 2);
        let mut maintenance = MaintenanceClient::new(channel);
        let status = maintenance.status(StatusRequest {}).await;
        assert_eq!(status.expect("a status").into_inner().version, "3.7.5");
    });
}

#[test]
fn closed_watch_streams_leak_no_watchers() {
    let dir = TempDir::new("server-watches");
    let server = Server::start(dir.path(), &[]);
    block_on(async {
        let channel = server.channel();
        for _ in 0..10 {
            let mut watch = Watch::open(&channel).await;
            for first in (0..1000).step_by(50) {
                for key in first..first + 50 {
                    watch.create(&format!("k{key}"), 0).await;
                }
                for _ in 0..50 {
                    assert!(watch.next().await.created);
                }
            }
        }
    });
    let gone = |name| move || metric(&server, name) == 0.0;
    wait_within(
        Duration::from_secs(15),
        "no watcher is left",
        gone("etcd_debugging_mvcc_watcher_total"),
    );
}

#[test]
#[ignore = "full set: slow"]
fn unread_watch_streams_use_bounded_memory() {
    let dir = TempDir::new("server-unread");
    let flags = ["--value-cache-bytes=1000000", "--unsafe-no-fsync"];
    let server = Server::start(dir.path(), &flags);
    let resident = |server: &Server| metric(server, "process_resident_memory_bytes");
    block_on(async {
        let channel = server.channel();
        let mut unread = Vec::new();
        for _ in 0..50 {
            // Use one connection per watch: an unread stream would block the others on its connection.
            let mut watch = Watch::open(&server.channel()).await;
            watch.create("big", 0).await;
            assert!(watch.next().await.created);
            unread.push(watch);
        }
        let value = "v".repeat(10_000);
        let before = resident(&server);
        for _ in 0..3000 {
            put(&channel, "big", &value).await;
        }
        // 30 MB were written; fifty copies of them would be 1.5 GB.
        let grown = resident(&server) - before;
        assert!(grown < 400e6, "grew by {grown} bytes");
        let mut last = unread.pop().expect("a watch");
        let mut seen = 0;
        while seen < 3000 {
            seen += last.next().await.events.len();
        }
    });
}

#[test]
fn one_port_serves_grpc_and_http() {
    let dir = TempDir::new("server-port");
    let server = Server::start(dir.path(), &[]);
    let health = get(&server, "/health");
    assert!(health.starts_with("HTTP/1.1 200 OK\r\n"), "{health}");
    assert!(health.ends_with("\r\n\r\n{\"health\":\"true\",\"reason\":\"\"}"));
    assert!(get(&server, "/nosuch").ends_with("404 page not found\n"));
    let refused = http(&server, "GET /version HTTP/1.1\r\n\r\n");
    assert!(
        refused.starts_with("HTTP/1.1 400 Bad Request: missing required Host header\r\n"),
        "{refused}"
    );
    assert!(http(&server, "GET /version HTTP/1.0\r\n\r\n").starts_with("HTTP/1.0 200 OK"));
    block_on(async {
        let mut health = HealthClient::new(server.channel());
        let answer = health.check(HealthCheckRequest::default()).await;
        assert_eq!(answer.expect("an answer").into_inner().status, 1);
        let unknown = HealthCheckRequest {
            service: "x".into(),
        };
        let refusal = health.check(unknown).await.err();
        assert_eq!(refusal.map(|status| status.code()), Some(Code::NotFound));
    });
}

#[test]
fn godebug_http2debug_logs_request_headers() {
    let dir = TempDir::new("server-headers");
    let shown = ["env", "GODEBUG=http2debug=2"].map(String::from).to_vec();
    let mut server = Server::prepare(dir.path(), &[]).behind(shown);
    server.restart();
    block_on(async { put(&server.channel(), "a", "1").await });
    let authority = server.client_url().replace("http://", "");
    let line = format!("http2: decoded hpack field header field \":authority\" = {authority:?}\n");
    wait_until("the log has the header", || server.log().contains(&line));
}

#[test]
fn range_stream_sorts_like_range() {
    let dir = TempDir::new("server-stream");
    let server = Server::start(dir.path(), &[]);
    block_on(async {
        let channel = server.channel();
        for at in 0..30 {
            put(&channel, &format!("k{at:02}"), &format!("{:02}", 29 - at)).await;
        }
        let request = RangeRequest {
            range_end: "l".into(),
            sort_target: SortTarget::Value.into(),
            ..range("k")
        };
        let mut kv = KvClient::new(channel);
        let ranged = kv.range(request.clone()).await.expect("a range");
        let mut stream = kv.range_stream(request).await.expect("a stream");
        let whole = stream.get_mut().message().await.expect("no error");
        let whole = whole.expect("a message").range_response;
        assert_eq!(whole.as_ref(), Some(ranged.get_ref()));
        assert_eq!(whole.expect("a response").kvs[0].key, "k29");
        let end = stream.get_mut().message().await.expect("no error");
        assert!(end.is_none());
    });
}

#[test]
fn oversized_requests_get_the_errors_of_etcd_and_grpc_go() {
    let dir = TempDir::new("server-large");
    let server = Server::start(dir.path(), &["--max-request-bytes=1000"]);
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        let mut refusal = async |bytes: usize| {
            let request = PutRequest {
                key: "k".into(),
                value: vec![7; bytes],
                ..PutRequest::default()
            };
            let status = kv.put(request).await.expect_err("a refusal");
            (status.code(), status.message().to_string())
        };
        assert_eq!(
            refusal(2000).await,
            (
                Code::InvalidArgument,
                "etcdserver: request is too large".into()
            )
        );
        let (code, message) = refusal(600_000).await;
        assert_eq!(code, Code::ResourceExhausted);
        assert_eq!(
            message,
            "grpc: received message larger than max (600007 vs. 525288)"
        );
    });
}

#[test]
fn lease_expiry_deletes_attached_keys() {
    let dir = TempDir::new("server-lease");
    let server = Server::start(dir.path(), &[]);
    block_on(async {
        let channel = server.channel();
        let mut leases = LeaseClient::new(channel.clone());
        let mut ids = Vec::new();
        for _ in 0..2 {
            let granted = leases
                .lease_grant(LeaseGrantRequest { ttl: 6, id: 0 })
                .await;
            ids.push(granted.expect("a lease").into_inner().id);
        }
        let mut kv = KvClient::new(channel);
        for (key, lease) in [("kept", ids[0]), ("gone", ids[1])] {
            let request = PutRequest {
                key: key.into(),
                lease,
                ..PutRequest::default()
            };
            kv.put(request).await.expect("a put");
        }
        let (requests, stream) = mpsc::channel(1);
        let answers = leases.lease_keep_alive(ReceiverStream::new(stream)).await;
        let mut answers = answers.expect("a stream").into_inner();
        eventually("the lease without renewals expires", async || {
            let keep = LeaseKeepAliveRequest { id: ids[0] };
            requests.send(keep).await.expect("an open stream");
            let answer = answers.message().await.expect("no error");
            assert_eq!(answer.expect("an answer").ttl, 6);
            let found = kv.range(range("gone")).await.expect("a range").into_inner();
            found.count == 0
        })
        .await;
        let found = kv.range(range("kept")).await.expect("a range").into_inner();
        assert_eq!(found.count, 1);
    });
}

#[test]
fn generated_lease_id_skips_ids_in_use() {
    let dir = TempDir::new("server-lease-id");
    let server = Server::start(dir.path(), &[]);
    block_on(async {
        let mut leases = LeaseClient::new(server.channel());
        let mut grant = async |id| {
            let granted = leases.lease_grant(LeaseGrantRequest { ttl: 500, id });
            granted.await.expect("a lease").into_inner().id
        };
        let first = grant(0).await;
        // Take the next IDs explicitly.
        assert_eq!(grant(first + 1).await, first + 1);
        assert_eq!(grant(first + 2).await, first + 2);
        let other = grant(0).await;
        assert!(
            other > 0 && !(first..=first + 2).contains(&other),
            "{other}"
        );
    });
}

#[test]
#[ignore = "full set: slow"]
fn physical_compaction_responds_after_it_finishes() {
    let dir = TempDir::new("server-compact");
    let server = Server::start(dir.path(), &[]);
    block_on(async {
        let channel = server.channel();
        let mut last = 0;
        for at in 0..500 {
            last = put(&channel, "k", &at.to_string()).await;
        }
        let mut kv = KvClient::new(channel);
        let request = CompactionRequest {
            revision: last,
            physical: true,
        };
        kv.compact(request).await.expect("a compaction");
        let old = RangeRequest {
            revision: last - 1,
            ..range("k")
        };
        let refusal = kv.range(old).await.expect_err("a refusal");
        assert_eq!(refusal.code(), Code::OutOfRange);
    });
    wait_until("the compaction is logged", || {
        server.log().contains("finished scheduled compaction")
    });
}

#[test]
fn rejected_physical_compaction_waits_for_the_previous_one() {
    let dir = TempDir::new("server-compact-again");
    let slowly = [
        "--compaction-batch-limit=1",
        "--compaction-sleep-interval=10ms",
    ];
    let server = Server::start(dir.path(), &slowly);
    block_on(async {
        let channel = server.channel();
        let mut revision = 0;
        for at in 0..30 {
            revision = put(&channel, "k", &at.to_string()).await;
        }
        let mut kv = KvClient::new(channel);
        let request = |physical| CompactionRequest { revision, physical };
        kv.compact(request(false)).await.expect("a compaction");
        let refusal = kv.compact(request(true)).await.expect_err("a refusal");
        assert_eq!(refusal.code(), Code::OutOfRange);
    });
    let gone = metric(&server, "etcd_debugging_mvcc_db_compaction_keys_total");
    assert!(gone >= 29.0, "{gone} of 29 records");
}
