//! Test helpers that wait for conditions, and that start, kill, stop and restart real servers on loopback.

pub mod fuse_disk;

use std::fmt::Debug;
use std::fmt::Display;
use std::fs;
use std::fs::File;
use std::net::TcpListener;
use std::path::Path;
use std::path::PathBuf;
use std::process::Child;
use std::process::Command;
use std::process::ExitStatus;
use std::process::Stdio;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;

use tonic::transport::Channel;
use tonic::transport::Endpoint;

pub use kv_runtime::testing::seed::test_seed;

/// The log line that shows that a server accepts requests.
const READY: &str = "ready to serve client requests";

/// Returns the program under test: `KV_BIN`, or the one built with the tests.
pub fn binary() -> PathBuf {
    std::env::var_os("KV_BIN").map_or_else(|| env!("CARGO_BIN_EXE_kv").into(), PathBuf::from)
}

/// The number in an environment variable, if it is set.
pub fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    let parsed = text.parse();
    Some(parsed.unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

/// Ports below the kernel's ephemeral range, so that outgoing connections and binds to port 0 never take them.
const PORTS: std::ops::Range<u32> = 13_000..22_000;

/// Returns a port that is currently free. Successive calls return different ports.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// Returns the first of `count` consecutive free ports.
pub fn free_ports(count: u32) -> u16 {
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    // Concurrent test processes start at different offsets.
    let first = std::process::id().wrapping_mul(997);
    loop {
        let next = first.wrapping_add(GIVEN.fetch_add(count, Ordering::Relaxed));
        let port = PORTS.start + next % (PORTS.end - PORTS.start);
        let mut ports = port..port + count;
        let is_free = |port: u32| TcpListener::bind(("127.0.0.1", port as u16)).is_ok();
        if ports.end <= PORTS.end && ports.all(is_free) {
            return port as u16;
        }
    }
}

/// A temporary directory for one test. It is kept if the test fails.
pub struct TempDir(PathBuf);

impl TempDir {
    pub fn new(name: &str) -> TempDir {
        // Tests that seed their threads get equal random numbers. The counter keeps their directories apart.
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let suffix = fastrand::u32(..).wrapping_add(CREATED.fetch_add(1, Ordering::Relaxed));
        let unique = format!("kv-{name}-{}-{suffix}", std::process::id());
        let path = std::env::temp_dir().join(unique);
        fs::create_dir_all(&path).expect("a temporary directory");
        TempDir(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

/// Returns the `--initial-cluster` flag for these servers, named `m0`, `m1` and so on.
pub fn initial_cluster<'a>(servers: impl IntoIterator<Item = &'a Server>) -> String {
    let members = servers.into_iter().enumerate();
    let cluster: Vec<String> = members
        .map(|(number, server)| format!("m{number}={}", server.peer_url()))
        .collect();
    format!("--initial-cluster={}", cluster.join(","))
}

/// Raises the request timeout (5 s plus two election timeouts) from 7 s to 45 s. The first election is not delayed by
/// it.
pub const LONG_REQUESTS: &str = "--election-timeout=20000";

/// The default limit for a wait. Tests wait for log lines, and some lines are logged only once a minute.
const WAIT_LIMIT: Duration = Duration::from_secs(180);

/// The result of checking a condition. `true`, `Some` and `Ok` end the wait.
pub trait Check {
    type Value;

    /// Returns the awaited value, or what a timeout should report about this check.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Check for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Check for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Check for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// Blocks until `check` succeeds, and returns its value. On timeout, panics with `what` and the last error.
#[track_caller]
pub fn wait_until<C: Check>(what: &str, check: impl FnMut() -> C) -> C::Value {
    wait_within(WAIT_LIMIT, what, check)
}

/// Like [`wait_until`], for a test whose rule includes the time limit.
#[track_caller]
pub fn wait_within<C: Check>(
    limit: Duration,
    what: &str,
    mut check: impl FnMut() -> C,
) -> C::Value {
    let start = Instant::now();
    loop {
        match check().into_result() {
            Ok(value) => return value,
            Err(last) => assert!(start.elapsed() < limit, "timed out: {what}\n{last}"),
        }
        // The pause is short, because some tests kill a process in a phase that lasts only milliseconds.
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Like [`wait_until`], but returns the wanted answer, and reports the last answer on timeout.
#[track_caller]
pub fn ask_until<T: Debug>(mut ask: impl FnMut() -> T, is_wanted: impl Fn(&T) -> bool) -> T {
    wait_until("the wanted answer", || match ask() {
        answer if is_wanted(&answer) => Ok(answer),
        answer => Err(format!("{answer:#?}")),
    })
}

/// The async form of [`wait_until`].
pub async fn eventually<C: Check>(what: &str, check: impl AsyncFnMut() -> C) -> C::Value {
    eventually_within(WAIT_LIMIT, what, check).await
}

/// The async form of [`wait_within`]. It also cancels a check that hangs.
pub async fn eventually_within<C: Check>(
    limit: Duration,
    what: &str,
    mut check: impl AsyncFnMut() -> C,
) -> C::Value {
    let (deadline, mut last) = (Instant::now() + limit, String::new());
    while let Ok(checked) = tokio::time::timeout_at(deadline.into(), check()).await {
        match checked.into_result() {
            Ok(value) => return value,
            Err(error) => last = error,
        }
        if Instant::now() >= deadline {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out: {what}\n{last}")
}

/// Sleeps as part of the scenario: a slow disk, network or client, or the random moment of a fault. Never use it to
/// wait for a result.
pub fn inject_delay(delay: Duration) {
    std::thread::sleep(delay);
}

/// The async form of [`inject_delay`].
pub async fn inject_delay_async(delay: Duration) {
    tokio::time::sleep(delay).await;
}

/// Returns the state of the main thread of a process: `S` while it waits, `T` if it is stopped, and `Z` if it has ended.
pub fn process_state(pid: u32) -> char {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("a process");
    let (_, after_name) = stat.rsplit_once(") ").expect("a name in parentheses");
    after_name.chars().next().expect("a state")
}

/// Ends this process with a failure if it still runs after `limit`.
pub fn exit_after(limit: Duration) {
    std::thread::spawn(move || {
        std::thread::sleep(limit);
        eprintln!("still running after {limit:?}");
        std::process::exit(1);
    });
}

/// A server process, with its ports, data directory and log file.
pub struct Server {
    dir: PathBuf,
    args: Vec<String>,
    /// A command that wraps the program, such as `nsenter`.
    wrapper: Vec<String>,
    client_port: u16,
    peer_port: u16,
    /// The advertised peer port. It differs from `peer_port` if a proxy is in between.
    gate: u16,
    child: Option<Child>,
}

impl Server {
    /// Starts a server on free ports with its data under `dir`, and waits until it is ready.
    pub fn start(dir: &Path, args: &[&str]) -> Server {
        let mut server = Server::prepare(dir, args);
        server.restart();
        server
    }

    /// Chooses ports and flags without starting the process.
    pub fn prepare(dir: &Path, args: &[&str]) -> Server {
        let peer_port = free_port();
        Server {
            dir: dir.to_path_buf(),
            args: args.iter().map(|arg| arg.to_string()).collect(),
            wrapper: Vec::new(),
            client_port: free_port(),
            peer_port,
            gate: peer_port,
            child: None,
        }
    }

    /// Starts members that form one cluster, each with its data under its own directory below `dir`.
    pub fn start_cluster(dir: &Path, members: usize, args: &[&str]) -> Vec<Server> {
        let prepared = (0..members).map(|number| Server::prepare_member(dir, number, args));
        Server::found(prepared.collect())
    }

    /// Prepares member `m<number>`, with its data below `dir`.
    pub fn prepare_member(dir: &Path, number: usize, args: &[&str]) -> Server {
        let name = format!("m{number}");
        let own = dir.join(&name);
        fs::create_dir_all(&own).expect("a directory for a member");
        let mut server = Server::prepare(&own, args);
        server.add_flag(format!("--name={name}"));
        server
    }

    /// Starts prepared members as a new cluster.
    pub fn found(mut servers: Vec<Server>) -> Vec<Server> {
        let cluster = initial_cluster(&servers);
        for server in &mut servers {
            server.add_flag(cluster.clone());
            server.spawn();
        }
        for server in &mut servers {
            if let Err(status) = server.wait_ready_or_end() {
                panic!("a member ended with {status}:\n{}", server.tail());
            }
        }
        servers
    }

    /// Runs the program through a wrapper command, such as `nsenter` with its flags.
    pub fn behind(mut self, wrapper: Vec<String>) -> Server {
        self.wrapper = wrapper;
        self
    }

    /// Advertises another peer port, such as that of a proxy. Call this before the first start.
    pub fn set_advertised_peer_port(&mut self, port: u16) {
        self.gate = port;
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub fn log_path(&self) -> PathBuf {
        self.dir.join("server.log")
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Waits until the log contains `text`.
    pub async fn logged(&self, text: &str) {
        eventually(text, async || self.log().contains(text)).await;
    }

    pub fn client_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    pub fn peer_port(&self) -> u16 {
        self.peer_port
    }

    /// The advertised peer URL.
    pub fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.gate)
    }

    pub fn client_port(&self) -> u16 {
        self.client_port
    }

    /// Adds a flag for the next start. If a flag is repeated, the last value is used.
    pub fn add_flag(&mut self, flag: String) {
        self.args.push(flag);
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("a running server").id()
    }

    /// Starts the process with the same flags and waits until it is ready.
    pub fn restart(&mut self) {
        self.spawn();
        if let Err(status) = self.wait_ready_or_end() {
            panic!(
                "the server ended with {status} before it was ready:\n{}",
                self.tail()
            );
        }
    }

    /// Starts the process and does not wait.
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "already running");
        // Keep the log of the previous run, to help with debugging a failure.
        let _ = fs::rename(self.log_path(), self.dir.join("server.log.old"));
        let log = File::create(self.log_path()).expect("a log file");
        let program = binary().to_string_lossy().into_owned();
        let mut words = self.wrapper.iter().chain([&program]);
        let child = Command::new(words.next().expect("a program"))
            .args(words)
            .arg("server")
            .args(self.flags())
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("the server starts");
        self.child = Some(child);
    }

    fn flags(&self) -> Vec<String> {
        let client = self.client_url();
        let peer = self.peer_url();
        vec![
            format!("--data-dir={}", self.data_dir().display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls=http://127.0.0.1:{}", self.peer_port),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=default={peer}"),
        ]
    }

    /// Waits until the server accepts requests. Returns the exit status as the error if it exits first.
    pub fn wait_ready_or_end(&mut self) -> Result<(), ExitStatus> {
        wait_until("the server is ready or exits", || {
            match self.log().contains(READY) {
                true => Ok(Ok(())),
                false => self.exited().map(Err).ok_or_else(|| self.tail()),
            }
        })
    }

    /// Returns the exit status if the process has ended. The server can then be started again.
    fn exited(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("a child to ask")?;
        self.child = None;
        Some(status)
    }

    /// Waits up to `within` for the process to exit by itself.
    pub fn wait_exit(&mut self, within: Duration) -> ExitStatus {
        wait_within(within, "the server exits", || {
            self.exited().ok_or_else(|| self.tail())
        })
    }

    /// Ends the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("a process to kill");
            child.wait().expect("a process to reap");
        }
    }

    /// Ends the process with SIGTERM and waits for it.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal("-TERM");
        self.wait_exit(Duration::from_secs(60))
    }

    /// Sends the process a signal, such as `-STOP`.
    pub fn signal(&self, signal: &str) {
        let pid = self.pid().to_string();
        let sent = Command::new("kill").args([signal, &pid]).status();
        assert!(sent.expect("kill runs").success(), "no process {pid}");
    }

    /// Returns a channel that connects on first use.
    pub fn channel(&self) -> Channel {
        Endpoint::from_shared(self.client_url())
            .expect("a valid URL")
            // Without a timeout, a hanging test would not show which call hangs.
            .timeout(Duration::from_secs(300))
            .connect_lazy()
    }

    fn tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}
