//! Starts, kills, stops and restarts real members on loopback.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use crate::harness::files::files_below;
use crate::harness::process::{Process, signal};
use crate::harness::{binary, eventually, wait_until, wait_within};

/// The log line that shows that a server accepts requests.
const READY: &str = "ready to serve client requests";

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
        if ports.end <= PORTS.end && ports.all(is_free) {
            return port as u16;
        }
    }
}

/// The probe must not listen. A child of another test inherits it until `exec`, and would keep the port in use.
fn is_free(port: u32) -> bool {
    let probe = tokio::net::TcpSocket::new_v4().expect("a socket");
    probe.set_reuseaddr(true).expect("a socket option");
    probe.bind(([127, 0, 0, 1], port as u16).into()).is_ok()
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
    process: Option<Process>,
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
            process: None,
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
        self.process.as_ref().expect("a running server").pid()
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

    /// Runs the member's command with `--init`, also beside the running member.
    pub fn init(&self) -> std::process::Output {
        self.run_with("--init")
    }

    /// Runs the member's command with a flag that makes it exit.
    pub fn run_with(&self, flag: &str) -> std::process::Output {
        let mut command = Command::new(binary());
        command
            .args(["server", flag])
            .args(self.flags())
            .args(&self.args);
        command.output().expect("the program runs")
    }

    /// Starts the process and does not wait.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "already running");
        // Keep the log of the previous run, to help with debugging a failure.
        let _ = fs::rename(self.log_path(), self.dir.join("server.log.old"));
        let program = binary().to_string_lossy().into_owned();
        let mut words = self.wrapper.iter().chain([&program]);
        let mut command = Command::new(words.next().expect("a program"));
        command.args(words).arg("server");
        command.args(self.flags()).args(&self.args);
        self.process = Some(Process::spawn(&mut command, self.log_path()));
    }

    fn flags(&self) -> Vec<String> {
        let client = self.client_url();
        let peer = self.peer_url();
        // On two cores, the default would serve clients on the main thread, which hardly any real server does.
        let threads = std::env::var("THREADS").unwrap_or("3".into());
        vec![
            format!("--threads={threads}"),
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
            if self.log().contains(READY) {
                Ok(Ok(()))
            } else {
                self.exited().map(Err).ok_or_else(|| self.tail())
            }
        })
    }

    /// Returns the exit status if the process has ended. The server can then be started again.
    fn exited(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.exited()?;
        self.process = None;
        Some(status)
    }

    /// Waits up to `within` for the process to exit by itself.
    pub fn wait_exit(&mut self, within: Duration) -> ExitStatus {
        wait_within(within, "the server exits", || {
            self.exited().ok_or_else(|| self.tail())
        })
    }

    /// Asserts that a start fails, logs `reason`, and changes no byte in the data directory.
    pub fn assert_refuses(&mut self, reason: &str) {
        let before = self.data();
        self.spawn();
        let status = self.wait_ready_or_end().expect_err(reason);
        assert!(
            !status.success() && self.log().contains(reason),
            "{}",
            self.tail()
        );
        assert_eq!(self.data(), before, "{reason}");
    }

    /// Returns the checksum of each file in the data directory, except for the reserve of disk space.
    pub fn data(&self) -> Vec<(PathBuf, u32)> {
        let mut files = files_below(&self.data_dir());
        files.retain(|path| !path.ends_with(".reserve"));
        let checksum = |path: &Path| crc32c::crc32c(&fs::read(path).expect("a file"));
        Vec::from_iter(files.iter().map(|path| (path.clone(), checksum(path))))
    }

    /// Ends the process with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Ends the process with SIGTERM and waits for it.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal("-TERM");
        self.wait_exit(Duration::from_secs(60))
    }

    /// Sends the process a signal, such as `-STOP`.
    pub fn signal(&self, name: &str) {
        signal(name, self.pid());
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
