//! `kv bench` reports correct measurements.

use std::collections::HashMap;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, RangeRequest, WatchRequest,
};
use kv_client::{Client, Config, Keys};
use kv_net::rpc::body::{Body, refuse};
use kv_net::rpc::{Encoding, Method, head, message};
use kv_net::{Bound, Remote, RequestBody, Service, Settings, Url};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::codec::BufferSettings;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;

use crate::harness::{Server, TempDir, binary, free_port, inject_delay_async};

const MAX_MESSAGE_BYTES: usize = 64 << 20;

type Arguments<'a> = &'a [&'a str];

/// Runs the program under `name`, which selects the output format: that of `kv bench` or of etcd's `benchmark`.
fn call(name: &str, endpoint: &str, words: &[&str]) -> Output {
    let mut command = Command::new(binary());
    command.arg0(name);
    if name == "kv" {
        command.arg("bench");
    }
    let output = command
        .arg(format!("--endpoints={endpoint}"))
        .args(words)
        .stdin(Stdio::null())
        .output();
    output.expect("the program runs")
}

/// Returns the output of a run that must succeed.
fn bench(name: &str, endpoint: &str, words: &[&str]) -> String {
    let output = call(name, endpoint, words);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{words:?}: {errors}");
    String::from_utf8(output.stdout).expect("text")
}

/// Returns the JSON results of a run, by request name.
fn figures(endpoint: &str, words: &[&str]) -> HashMap<String, Value> {
    let printed = bench("kv", endpoint, &[&["-w", "json"][..], words].concat());
    let lines = printed
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"));
    let named = lines.map(|line: Value| (line["name"].as_str().expect("a name").to_string(), line));
    named.collect()
}

/// Returns a latency percentile in milliseconds.
fn latency(figures: &HashMap<String, Value>, name: &str, percentile: &str) -> f64 {
    let latency = &figures[name]["latency_ms"][percentile];
    latency
        .as_f64()
        .unwrap_or_else(|| panic!("{name}: {figures:?}"))
}

/// Replaces numbers with `0` and removes histogram bars, so that the result is the same in every run.
fn shape(report: &str) -> String {
    let mut out = String::new();
    for c in report.chars().filter(|c| *c != '∎') {
        match c {
            '0'..='9' if out.ends_with('0') => {}
            '0'..='9' => out.push('0'),
            c => out.push(c),
        }
    }
    out.replace("0.0", "0")
}

/// The expected result of [`shape`]. A report has seven percentiles from 100 requests on, and eight from 1,000 on.
fn report(percentiles: usize) -> String {
    let summary = "\nSummary:\n  Total:\t0 secs.\n  Slowest:\t0 secs.\n  Fastest:\t0 secs.\n  Average:\t0 secs.\n  \
                   Stddev:\t0 secs.\n  Requests/sec:\t0\n\nResponse time histogram:\n";
    let distribution = "\nLatency distribution:\n";
    let each = "  0% in 0 secs.\n";
    format!(
        "{summary}{}{distribution}{}",
        "  0 [0]\t|\n".repeat(11),
        each.repeat(percentiles)
    )
}

#[tokio::test]
async fn only_the_name_benchmark_repeats_a_value() {
    let dir = TempDir::new("bench-values");
    let server = Server::start(dir.path(), &["--unsafe-no-fsync"]);
    let client = crate::harness::client::connect(&server.client_url()).await;
    for (name, distinct) in [("kv", 20), ("benchmark", 1)] {
        for load in [&["put", "--sequential-keys"][..], &["txn-put"]] {
            let words = [load, &["--total=20", "--key-space-size=20"]].concat();
            bench(name, &server.client_url(), &words);
            let all = RangeRequest {
                key: vec![0],
                range_end: vec![0],
                ..Default::default()
            };
            let kvs = client.kv().range(all).await.expect("the keys").kvs;
            let deleted = client.kv().delete(Keys::all().deletion()).await;
            deleted.expect("no keys are left");
            let values = std::collections::HashSet::<_>::from_iter(kvs.iter().map(|kv| &kv.value));
            assert_eq!(values.len(), distinct, "{name} {load:?}");
        }
    }
}

#[tokio::test]
async fn each_connection_has_a_client_by_default() {
    let dir = TempDir::new("bench-clients");
    let server = Server::start(dir.path(), &["--unsafe-no-fsync"]);
    let (address, _stop) = FaultyProxy::start(&server, Behaviour::Slow).await;
    let words = ["put", "--conns=100", "--total=100"];
    let figures = on_blocking_thread(move || figures(&address, &words)).await;
    // With one client, the latencies cannot add up to more than the duration.
    let seconds = figures["put"]["seconds"].as_f64().expect("a duration");
    let sum = 100.0 * latency(&figures, "put", "mean") / 1000.0;
    assert!(sum > 1.5 * seconds, "{figures:?}");
}

#[test]
#[ignore = "full set: slow"]
fn each_etcd_benchmark_command_prints_its_report() {
    let dir = TempDir::new("bench-reports");
    let server = Server::start(dir.path(), &["--unsafe-no-fsync"]);
    let (few, report) = (report(7), report(8));
    let total = "--total=1500";
    let many = ["--put-total=150", "--streams=2"];
    let cases: &[(Arguments<'_>, String)] = &[
        (&["put", total, "--key-space-size=9"], format!("{report}\n")),
        (
            &["put", total, "--sequential-keys", "--conns=2"],
            format!("{report}\n"),
        ),
        (
            &["txn-put", total, "--txn-ops=3", "--key-space-size=9"],
            format!("{report}\n"),
        ),
        (
            &["range", "a", total],
            format!("bench with linearizable range\n{report}"),
        ),
        (
            &["range", "a", "z", total, "--consistency=s"],
            format!("bench with serializable range\n{report}"),
        ),
        (
            &["range", "--prefix", total, "--paginate", "--keys-only"],
            format!("bench with linearizable range\n{report}"),
        ),
        (
            &["range", "--prefix", total, "--stream"],
            format!("bench with linearizable range\n{report}"),
        ),
        (
            &["txn-mixed", "a", "--total=5000"],
            format!(
                "bench with linearizable range\nTotal Read Ops: 0\nDetails:{report}\nTotal Write Ops: 0\nDetails:{report}\n"
            ),
        ),
        (
            &[
                "stm",
                total,
                "--keys=5",
                "--keys-per-txn=2",
                "--isolation=s",
            ],
            report.clone(),
        ),
        (
            &[
                "stm",
                "--total=150",
                "--stm-locker=lock-client",
                "--isolation=c",
            ],
            few.clone(),
        ),
        (
            &["stm", "--total=150", "--stm-locker=lock-rpc"],
            few.clone(),
        ),
        (&["lease-keepalive", total], report.clone()),
        (
            &["watch", many[0], many[1], "--watch-per-stream=600"],
            format!("Watch creation summary:\n{report}Watch events received summary:\n{report}"),
        ),
        (
            &[
                "watch-latency",
                "--put-total=1500",
                "--put-rate=3000",
                many[1],
                "--prevkv",
            ],
            format!("\nPut summary:\n{report}\nWatch events summary:\n{report}"),
        ),
        (&["mvcc", "put", total, "--txn", "--txn-ops=2"], {
            let restored = r#"{"level":"info","msg":"kvstore restored","current-rev":0}"#;
            format!("{restored}\n{report}")
        }),
    ];
    for (words, wanted) in cases {
        let words = [*words, &["--clients=20"]].concat();
        let printed = bench("benchmark", &server.client_url(), &words);
        assert_eq!(&shape(&printed), wanted, "{words:?}: {printed}");
    }
    // Check only the heading of the `watch-get` report, because its number of reads depends on the speed of the
    // watchers.
    for watchers in ["--watchers=1", "--watchers=300"] {
        let printed = bench("benchmark", &server.client_url(), &["watch-get", watchers]);
        assert!(
            printed.starts_with("Get during watch summary:\n\nSummary:\n"),
            "{printed}"
        );
    }
    let sampled = bench(
        "benchmark",
        &server.client_url(),
        &["put", total, "--sample"],
    );
    let (_, rows) = sampled.split_once("AVG-THROUGHPUT\n").expect("a table");
    let done = rows
        .lines()
        .filter_map(|row| row.rsplit(',').next()?.parse::<u64>().ok());
    assert_eq!(done.sum::<u64>(), 1500, "{sampled}");
}

#[test]
fn usage_errors_match_those_of_etcd() {
    let cases: &[(Arguments<'_>, i32, &str)] = &[
        (
            &["put", "--key-space-size=0"],
            1,
            "expected positive --key-space-size, got (0)\n",
        ),
        (
            &["range", "a", "--paginate", "--limit=1"],
            1,
            "--paginate and --limit are mutually exclusive\n",
        ),
        (
            &["range"],
            1,
            "Usage:\n  benchmark range key [end-range] [flags]\n",
        ),
        (
            &["nothing"],
            255,
            "Error: unknown command \"nothing\" for \"benchmark\"\n",
        ),
        (
            &["put", "--mix=put=1"],
            255,
            "Error: unknown flag: --mix\nUsage:\n  benchmark put [flags]\n",
        ),
        (
            &["put", "--total=x"],
            255,
            "Error: invalid argument \"x\" for \"--total\" flag: strconv.ParseInt",
        ),
    ];
    for (words, code, wanted) in cases {
        let output = call("benchmark", "127.0.0.1:1", words);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.starts_with(wanted), "{words:?}: {stderr}");
        assert_eq!(output.status.code(), Some(*code), "{words:?}");
    }
}

/// A proxy that forwards calls to a server and injects delays.
struct FaultyProxy {
    client: Client,
    behaviour: Behaviour,
    /// The time of the first call.
    start: OnceLock<Instant>,
    calls: Mutex<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Behaviour {
    /// Each call is delayed by 50 ms, and every tenth by 1.5 s.
    Slow,
    /// No call is answered between one and two seconds after the first call.
    Stalling,
    /// Events are delayed by one second.
    LateEvents,
}

impl FaultyProxy {
    /// Starts the proxy. Returns its address and a token that stops it.
    async fn start(server: &Server, behaviour: Behaviour) -> (String, CancellationToken) {
        let config = Config::new([server.client_url()]);
        let proxy = FaultyProxy {
            client: Client::connect(config).await.expect("a client"),
            behaviour,
            start: OnceLock::new(),
            calls: Mutex::new(0),
        };
        let address = format!("127.0.0.1:{}", free_port());
        let url = Url::parse(&format!("http://{address}")).expect("an address");
        let bound = Bound::bind(&url, false).expect("a free port");
        let settings = Settings {
            is_essential: false,
            max_concurrent_streams: u32::MAX,
            keepalive_interval: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            http1: true,
            http2: true,
            tls: None,
        };
        let stop = CancellationToken::new();
        tokio::spawn(kv_net::serve(
            bound,
            Arc::new(proxy),
            settings,
            stop.clone(),
        ));
        (address, stop)
    }

    /// Counts a call and returns true once in `every` calls.
    fn is_nth_call(&self, every: usize) -> bool {
        let mut calls = self.calls.lock();
        *calls += 1;
        calls.is_multiple_of(every)
    }

    async fn wait(&self) {
        let start = self.start.get_or_init(Instant::now);
        let delay = match self.behaviour {
            Behaviour::Slow if self.is_nth_call(10) => Duration::from_millis(1500),
            Behaviour::Slow => Duration::from_millis(50),
            Behaviour::Stalling if start.elapsed().as_secs() == 1 => {
                Duration::from_secs(2).saturating_sub(start.elapsed())
            }
            _ => return,
        };
        inject_delay_async(delay).await;
    }

    async fn unary(
        &self,
        method: Method,
        request: Request<RequestBody>,
        remote: &Remote,
    ) -> Response<Body> {
        let (head, mut body) = request.into_parts();
        let asked = message::receive_frame(&mut body, MAX_MESSAGE_BYTES, remote)
            .await
            .expect("a message");
        self.wait().await;
        let answer = self.client.relay(method, &head.headers, &asked).await;
        let (head, body) = answer.expect("an answer").into_parts();
        let answer = body.collect().await.expect("all of it");
        let trailers = answer.trailers().cloned();
        let bytes = answer.to_bytes();
        let body = Full::new(bytes).with_trailers(async move { trailers.map(Ok) });
        Response::from_parts(head, Body::forwarded(body.map_err(|never| match never {})))
    }

    /// Forwards one watch stream and delays its responses for [`Behaviour::LateEvents`].
    fn watch(self: &Arc<Self>, request: Request<RequestBody>) -> Response<Body> {
        let decoder = ProstDecoder::<WatchRequest>::new(BufferSettings::default());
        let mut requests =
            Streaming::new_request(decoder, request.into_body(), None, Some(MAX_MESSAGE_BYTES));
        let (answers, stream) = mpsc::unbounded_channel();
        let (output, mut events) = kv_client::Output::new(1000, 1 << 30);
        let proxy = self.clone();
        tokio::spawn(async move {
            let watch = proxy.client.watch();
            loop {
                tokio::select! {
                    request = requests.message() => match request.ok().flatten().and_then(|request| request.request_union) {
                        Some(RequestUnion::CreateRequest(request)) => {
                            watch.feed(request, output.clone()).expect("a watch");
                        }
                        Some(RequestUnion::CancelRequest(request)) => watch.remove(request.watch_id),
                        Some(RequestUnion::ProgressRequest(_)) => watch.request_progress(),
                        None => return,
                    },
                    Some(response) = events.recv() => {
                        let response = response.expect("no error");
                        if proxy.behaviour == Behaviour::LateEvents {
                            let (answers, delay) = (answers.clone(), Duration::from_secs(1));
                            tokio::spawn(async move {
                                inject_delay_async(delay).await;
                                let _ = answers.send(response);
                            });
                            continue;
                        }
                        let _ = answers.send(response);
                    }
                }
            }
        });
        let frames =
            tokio_stream::StreamExt::map(UnboundedReceiverStream::new(stream), |response| {
                message::encode(&response, Encoding::Identity).map(Frame::data)
            });
        head::reply(Encoding::Identity).map(|()| Body::forwarded(StreamBody::new(frames)))
    }
}

impl Service for FaultyProxy {
    async fn call(&self, request: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        match Method::find(request.uri().path()) {
            Some(Method::Watch) => Arc::new(self.for_stream()).watch(request),
            Some(method) => self.unary(method, request, &remote).await,
            None => refuse(&Status::unimplemented("")),
        }
    }
}

impl FaultyProxy {
    /// Returns a copy with its own call counter, for a stream that outlives the call.
    fn for_stream(&self) -> FaultyProxy {
        FaultyProxy {
            client: self.client.clone(),
            behaviour: self.behaviour,
            start: self.start.clone(),
            calls: Mutex::new(0),
        }
    }
}

/// Runs `work` on a blocking thread, so that the proxy's tasks keep running.
async fn on_blocking_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("no panic")
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn mixed_load_measures_each_request_type_and_deletes_its_keys() {
    let dir = TempDir::new("bench-mix");
    let server = Server::start(dir.path(), &["--unsafe-no-fsync"]);
    let url = server.client_url();
    let words = [
        "--mix=put=40,get=40,range=10,watch=10",
        "--key-space-size=20",
        "--clients=8",
        "--total=2000",
        "--zipf=1",
    ];
    let measured = on_blocking_thread(move || figures(&url, &words)).await;
    for name in ["put", "get", "range", "watch", "put-to-watch"] {
        assert_eq!(measured[name]["errors"], serde_json::json!({}), "{name}");
    }
    assert_eq!(
        measured["put"]["requests"],
        measured["put-to-watch"]["requests"]
    );
    let client = crate::harness::client::connect(&server.client_url()).await;
    let all = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..Default::default()
    };
    assert_eq!(client.kv().range(all).await.expect("a range").count, 0);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn latencies_match_injected_delays() {
    let dir = TempDir::new("bench-delays");
    let server = Server::start(dir.path(), &[]);

    let (address, stop) = FaultyProxy::start(&server, Behaviour::Slow).await;
    let slow = on_blocking_thread(move || {
        figures(&address, &["range", "a", "--total=200", "--clients=10"])
    })
    .await;
    stop.cancel();
    let at = |percentile| latency(&slow, "range", percentile);
    assert!(at("min") >= 50.0 && at("p50") < 1000.0, "{slow:?}");
    assert!(at("p95") >= 1500.0, "{slow:?}");

    let (address, stop) = FaultyProxy::start(&server, Behaviour::LateEvents).await;
    let words = [
        "watch-latency",
        "--put-total=100",
        "--streams=2",
        "--watchers-per-stream=1",
    ];
    let late = on_blocking_thread(move || figures(&address, &words)).await;
    stop.cancel();
    assert!(
        latency(&late, "watch-latency-watch", "min") >= 1000.0,
        "{late:?}"
    );
    assert!(
        latency(&late, "watch-latency-put", "min") < 1000.0,
        "{late:?}"
    );
}

/// A one-second stall delays all requests that were due in that second. A tool that waits for each response never sends
/// them, and so does not count them (coordinated omission).
#[tokio::test]
#[ignore = "full set: slow"]
async fn fixed_rate_latencies_avoid_coordinated_omission() {
    let dir = TempDir::new("bench-stall");
    let server = Server::start(dir.path(), &[]);
    let words = ["put", "--rate=200", "--total=600"];
    let (address, stop) = FaultyProxy::start(&server, Behaviour::Stalling).await;
    let open = on_blocking_thread(move || figures(&address, &words)).await;
    stop.cancel();
    // The stall delayed a third of the requests, on average by half a second, so the 90th percentile must show it.
    assert!(latency(&open, "put", "p90") > 300.0, "{open:?}");

    let (address, stop) = FaultyProxy::start(&server, Behaviour::Stalling).await;
    let closed = on_blocking_thread(move || bench("benchmark", &address, &words)).await;
    stop.cancel();
    let row = closed
        .lines()
        .find_map(|line| line.strip_prefix("  90% in "));
    let row = row.and_then(|row| row.split(' ').next()?.parse::<f64>().ok());
    assert!(row.is_some_and(|seconds| seconds < 0.3), "{closed}");
}

#[test]
#[ignore = "full set: slow"]
fn json_report_has_the_resource_usage_of_the_member() {
    let dir = TempDir::new("bench-usage");
    let server = Server::start(dir.path(), &[]);
    let measured = figures(&server.client_url(), &["put", "--total=500"]);
    let cpu = &measured["put"]["members"][0]["cpu_seconds"];
    assert!(cpu.as_f64().is_some(), "{measured:?}");
}

#[tokio::test]
async fn benchmark_authenticates_as_the_given_user() {
    let dir = TempDir::new("bench-user");
    // A login times out after two seconds, so use the cheapest bcrypt cost.
    let server = Server::start(dir.path(), &["--bcrypt-cost=4"]);
    let client = Client::connect(Config::new([server.client_url()]))
        .await
        .expect("a client");
    let user = AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    client.auth().user_add(user).await.expect("a user");
    let role = AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    client.auth().user_grant_role(role).await.expect("a role");
    client
        .auth()
        .enable(AuthEnableRequest {})
        .await
        .expect("authentication");
    let url = server.client_url();
    let (anonymous, root) = on_blocking_thread(move || {
        let words = ["put", "--total=10"];
        let root = [&words[..], &["--user=root:secret"]].concat();
        (bench("benchmark", &url, &words), bench("kv", &url, &root))
    })
    .await;
    assert!(
        anonymous.contains("  [10]\tetcdserver: user name is empty\n"),
        "{anonymous}"
    );
    assert!(root.contains("Requests/sec"), "{root}");
}
